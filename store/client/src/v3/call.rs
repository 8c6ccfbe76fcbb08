//! The failover and retry policy of the v3 client. It chooses the endpoint for a call, renews credentials,
//! and decides whether a failure moves the call to the next endpoint or is returned to the caller.

use std::{sync::atomic::Ordering, time::Duration};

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
    url::Endpoint,
};

/// The failure of a call to one endpoint.
pub(super) enum FailedCall {
    /// There was no answer.
    Unanswered(NoResponse),
    /// The store answered with an error.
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
        Self::Refused(ClientError::Rpc { code: status.code(), message, endpoint: endpoint.url.clone() })
    }

    /// Converts the failure into the caller's error, when no further endpoint will be tried.
    pub(super) fn into_error(self, endpoint: &Endpoint) -> ClientError {
        match self {
            Self::Refused(error) => error,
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
    /// Tries every endpoint in turn, starting with the preferred one, until one returns a result or a
    /// non-transient error.
    pub(super) async fn read<Q: Clone, A, F>(
        &self,
        request: Q,
        rpc: impl Fn(Channel, Request<Q>) -> F,
    ) -> Result<A, ClientError>
    where
        F: Future<Output = Result<Response<A>, Status>>,
    {
        let mut attempts = Vec::new();
        let mut refused = None;
        for (index, endpoint) in self.http.failover_order() {
            let failed_call = match self.call_across_leader_changes(endpoint, &request, &rpc).await {
                Ok(response) => {
                    self.http.pinned.store(index, Ordering::Relaxed);
                    return Ok(response);
                }
                Err(failed_call) => failed_call,
            };
            let why = match failed_call {
                FailedCall::Unanswered(failure) => failure.why,
                FailedCall::Refused(error) if error.is_unavailable() => {
                    let why = error.to_string();
                    refused = Some(error);
                    why
                }
                FailedCall::Refused(error) => return Err(error),
            };
            tracing::debug!(endpoint = endpoint.url, why, "endpoint failed");
            attempts.push((endpoint.url.clone(), why));
        }
        // Prefer a member's error response, which is more informative than a connection error.
        Err(refused.unwrap_or(ClientError::Unavailable { attempts }))
    }

    /// Works like [`Client::read`], but stops at the first endpoint that may have received the request.
    pub(super) async fn write<Q: Clone, A, F>(
        &self,
        request: Q,
        rpc: impl Fn(Channel, Request<Q>) -> F,
    ) -> Result<A, ClientError>
    where
        F: Future<Output = Result<Response<A>, Status>>,
    {
        let mut attempts = Vec::new();
        for (index, endpoint) in self.http.failover_order() {
            let pin = |index: usize| {
                self.http.pinned.store(index % self.http.endpoints.len(), Ordering::Relaxed);
            };
            match self.call_endpoint(endpoint, &request, self.request_timeout, &rpc).await {
                Ok(response) => {
                    pin(index);
                    return Ok(response);
                }
                Err(FailedCall::Unanswered(NoResponse { sent: false, why })) => {
                    attempts.push((endpoint.url.clone(), why));
                }
                Err(failed_call) => {
                    let error = failed_call.into_error(endpoint);
                    // If the member is unavailable or did not respond, the next request starts at the next
                    // endpoint.
                    let is_unanswered = matches!(error, ClientError::Unanswered { .. });
                    pin(if is_unanswered || error.is_unavailable() { index + 1 } else { index });
                    return Err(error);
                }
            }
        }
        Err(ClientError::Unavailable { attempts })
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
                Err(FailedCall::Refused(error))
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
        let unsent = |why| FailedCall::Unanswered(NoResponse { sent: false, why });
        match with_deadline(deadline, channel.connect()).await {
            None => return Err(unsent("timed out".to_owned())),
            Some(connected) => connected.map_err(|error| unsent(error.to_string()))?,
        }
        let mut renewable_login = self.login.as_ref();
        let mut login = None;
        loop {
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

/// Returns whether neither branch of a transaction writes.
pub(super) fn is_read_only(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).all(|op| match &op.request {
        Some(request_op::Request::RequestTxn(txn)) => is_read_only(txn),
        Some(request_op::Request::RequestPut(_) | request_op::Request::RequestDeleteRange(_)) => false,
        Some(request_op::Request::RequestRange(_)) | None => true,
    })
}
