//! The failover and retry policy of the v3 client. It chooses the endpoint for a call, renews credentials,
//! and decides whether a failure moves the call to the next endpoint or is returned to the caller.

use std::{collections::VecDeque, time::Duration};

use etcd_proto::etcdserverpb::{TxnRequest, request_op};
use tokio::time::Instant;
use tonic::{Code, Request, Response, Status, metadata::MetadataValue};

use super::{
    Channel, Client,
    login::{wants_new_token, wants_v2_root},
};
use crate::{
    ClientError,
    conn::{NoResponse, with_deadline},
    member_errors::is_v3_rejection,
    url::Endpoint,
};

/// The properties of a call that decide how it fails over.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CallKind {
    /// An idempotent call that never waits for a leader.
    LocalRead,
    /// An idempotent call that needs a leader.
    Read,
    /// A call that must not be applied twice.
    Write,
}

/// The failure of a call to one endpoint.
pub(super) enum FailedCall {
    /// There was no answer.
    Unanswered(NoResponse),
    /// The member cannot serve the call, and has not proposed it.
    Rejected(ClientError),
    /// The store answered with any other error.
    Refused(ClientError),
}

impl FailedCall {
    /// Classifies `status` as a transport failure or as an error response from `endpoint`.
    pub(super) fn new(status: &Status, endpoint: &Endpoint) -> Self {
        let failure =
            std::error::Error::source(status).and_then(|source| source.downcast_ref::<NoResponse>());
        if let Some(NoResponse { sent, why }) = failure {
            return Self::Unanswered(NoResponse { sent: *sent, why: why.clone() });
        }
        // An HTTP server without the gRPC service responds with a plain HTTP error.
        let is_http = status.code() == Code::Unimplemented && status.message().contains("HTTP status code");
        let message = if is_http { NO_V3.to_owned() } else { status.message().to_owned() };
        let error = ClientError::Rpc { code: status.code(), message, endpoint: endpoint.url.clone() };
        if is_v3_rejection(status) { Self::Rejected(error) } else { Self::Refused(error) }
    }

    /// Converts the failure of a login into that of the call, which has not been sent yet.
    fn into_unsent(self) -> Self {
        match self {
            Self::Unanswered(failure) => Self::Unanswered(NoResponse { sent: false, ..failure }),
            Self::Refused(error) if error.is_member_local() => Self::Rejected(error),
            Self::Refused(_) | Self::Rejected(_) => self,
        }
    }

    fn may_be_applied(&self) -> bool {
        matches!(self, Self::Unanswered(NoResponse { sent: true, .. }) | Self::Refused(_))
    }

    /// Converts the failure into the caller's error, when no further endpoint will be tried.
    pub(super) fn into_error(self, endpoint: &Endpoint) -> ClientError {
        match self {
            Self::Rejected(error) | Self::Refused(error) => error,
            Self::Unanswered(NoResponse { sent: true, why }) => {
                ClientError::Unanswered { endpoint: endpoint.url.clone(), why }
            }
            Self::Unanswered(NoResponse { why, .. }) => {
                ClientError::Unavailable { attempts: vec![(endpoint.url.clone(), why)] }
            }
        }
    }
}

/// The error message for a server that speaks HTTP/2 but has no gRPC API.
const NO_V3: &str =
    "the server has no v3 API: it is an etcd before 3.0, or an earlier release of store; use the v2 API";

impl Client {
    /// Tries every endpoint in turn, starting with the preferred one, until one returns a result or an error
    /// that is not member-local. A write stops at the first endpoint that may have applied it.
    ///
    /// A member that is cut off from the others would hold the call until it times out, with an unknown
    /// outcome. Each member is therefore first asked to reject the call if it has no leader. Members that do
    /// so are tried again at the end, and may then wait for an election.
    pub(super) async fn call_with_failover<Q: Clone, A, F>(
        &self,
        kind: CallKind,
        request: Q,
        rpc: impl Fn(Channel, Request<Q>) -> F,
    ) -> Result<A, ClientError>
    where
        F: Future<Output = Result<Response<A>, Status>>,
    {
        let prefers_leader = kind != CallKind::LocalRead && self.http.endpoints.len() > 1;
        let mut remaining: VecDeque<_> =
            self.http.failover_order().map(|(index, _)| (index, prefers_leader)).collect();
        let mut attempts = Vec::new();
        let mut refused = None;
        while let Some((index, needs_leader)) = remaining.pop_front() {
            let endpoint = &self.http.endpoints[index];
            let rpc =
                |channel, request| rpc(channel, if needs_leader { require_leader(request) } else { request });
            let result = if kind == CallKind::Write {
                self.call_endpoint(endpoint, &request, self.request_timeout, &rpc).await
            } else {
                self.call_across_leader_changes(endpoint, &request, &rpc).await
            };
            let why = match result {
                Ok(response) => {
                    self.http.pin(index);
                    return Ok(response);
                }
                Err(FailedCall::Refused(error)) if !error.is_member_local() => {
                    self.http.pin(index);
                    return Err(error);
                }
                Err(failure) if kind == CallKind::Write && failure.may_be_applied() => {
                    self.http.pin(index + 1);
                    return Err(failure.into_error(endpoint));
                }
                Err(FailedCall::Rejected(error)) if needs_leader && error.is_no_leader() => {
                    remaining.push_back((index, false));
                    continue;
                }
                Err(FailedCall::Rejected(error) | FailedCall::Refused(error)) => {
                    refused.insert(error).to_string()
                }
                Err(FailedCall::Unanswered(failure)) => failure.why,
            };
            tracing::debug!(endpoint = endpoint.url, why, "endpoint failed");
            attempts.push((endpoint.url.clone(), why));
        }
        // Prefer a member's error response, which is more informative than a connection error.
        Err(refused.unwrap_or(ClientError::Unavailable { attempts }))
    }

    /// Calls one endpoint, and retries after "leader changed" errors until the request timeout expires.
    async fn call_across_leader_changes<Q: Clone, A, F>(
        &self,
        endpoint: &Endpoint,
        request: &Q,
        rpc: &impl Fn(Channel, Request<Q>) -> F,
    ) -> Result<A, FailedCall>
    where
        F: Future<Output = Result<Response<A>, Status>>,
    {
        let started_at = Instant::now();
        loop {
            let left = self.request_timeout.map(|limit| limit.saturating_sub(started_at.elapsed()));
            match self.call_endpoint(endpoint, request, left, rpc).await {
                Err(FailedCall::Rejected(error) | FailedCall::Refused(error))
                    if error.is_leader_changed() && left.is_none_or(|left| !left.is_zero()) => {}
                answer => return answer,
            }
        }
    }

    /// Calls the server at `client_url`, without failover.
    pub(super) async fn call_url<Q: Clone, A, F>(
        &self,
        client_url: &str,
        request: Q,
        limit: Option<Duration>,
        rpc: impl Fn(Channel, Request<Q>) -> F,
    ) -> Result<A, ClientError>
    where
        F: Future<Output = Result<Response<A>, Status>>,
    {
        let endpoint = self.http.endpoint(client_url)?;
        self.call_endpoint(&endpoint, &request, limit, &rpc).await.map_err(|lost| lost.into_error(&endpoint))
    }

    /// Calls one endpoint. Retries once with a new token if the token is rejected, and once with the v2
    /// credentials if the store requests them.
    pub(super) async fn call_endpoint<Q: Clone, A, F>(
        &self,
        endpoint: &Endpoint,
        request: &Q,
        limit: Option<Duration>,
        rpc: &impl Fn(Channel, Request<Q>) -> F,
    ) -> Result<A, FailedCall>
    where
        F: Future<Output = Result<Response<A>, Status>>,
    {
        let deadline = limit.map(|limit| Instant::now() + limit);
        let channel = self.channel().only(endpoint.clone());
        channel.connect(deadline).await.map_err(FailedCall::Unanswered)?;
        let mut renewable_login = self.login.as_ref();
        let mut login = None;
        loop {
            // Log in separately, because a write can still fail over if the login fails.
            let Some(token) = with_deadline(deadline, channel.token()).await else {
                channel.evict_connections().await;
                return Err(FailedCall::Unanswered(NoResponse::timed_out()).into_unsent());
            };
            token.map_err(|status| FailedCall::new(&status, endpoint).into_unsent())?;
            let mut attempt = Request::new(request.clone());
            if let Some(login) = &login {
                attempt.metadata_mut().insert("authorization", MetadataValue::clone(login));
            }
            let response = with_deadline(deadline, rpc(channel.clone(), attempt)).await;
            let Some(response) = response else {
                // The timeout may be caused by a dead connection, so do not reuse it.
                channel.evict_connections().await;
                return Err(FailedCall::Unanswered(NoResponse::timed_out()));
            };
            let status = match response {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) => status,
            };
            if login.is_none() && wants_v2_root(&status) {
                login = self.http.basic_auth_metadata();
                if login.is_some() {
                    continue;
                }
            }
            let Some(login) = renewable_login.take() else { return Err(FailedCall::new(&status, endpoint)) };
            if !wants_new_token(&status) && !login.may_now_be_required(&status).await {
                return Err(FailedCall::new(&status, endpoint));
            }
            login.invalidate().await;
        }
    }
}

/// Makes a member without a leader reject the call, or close the stream when it loses its leader.
pub(super) fn require_leader<Q>(mut request: Request<Q>) -> Request<Q> {
    request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
    request
}

/// Returns whether neither branch of a transaction writes.
pub(super) fn is_read_only(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).all(|op| match &op.request {
        Some(request_op::Request::RequestTxn(txn)) => is_read_only(txn),
        Some(request_op::Request::RequestPut(_) | request_op::Request::RequestDeleteRange(_)) => false,
        Some(request_op::Request::RequestRange(_)) | None => true,
    })
}
