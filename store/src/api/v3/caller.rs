//! Defines [`Caller`], the context of one v3 call. It identifies the client, and has the helpers that every
//! service needs: access checks, replication, response headers and encoding.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use etcd_proto::etcdserverpb::ResponseHeader;
use futures_util::stream::{poll_fn, unfold};
use futures_util::{FutureExt, StreamExt};
use hyper::http::request::Parts;
use prost::Message;
use prost_reflect::MessageDescriptor;
use tokio::time::timeout;

use super::large::encode_blocking;
use super::messages::{EncodedResponses, encode, to_json};
use crate::api::admission::memory::{ClientMemory, Reservation, with_reservation};
use crate::api::admission::permits::{CONNECTION_FULL, StreamLimit, StreamPermit};
use crate::api::admission::slots::ConnectionState;
use crate::api::authorize::{AccessCheck, ReadKind, check_v3_reader, check_v3_writer, worker_refusal};
use crate::api::context::ApiContext;
use crate::api::grpc_status::{GrpcCode, GrpcStatus};
use crate::api::identity::Credentials;
use crate::api::worker_access::{WorkerHost, WorkerRefusal};
use crate::auth::UserRefusal;
use crate::auth::access::{AccessLevel, Api, Rpc};
use crate::consensus::replica::ProposalMemory;
use crate::keyspace::v3::request::{V3Op, V3Response};
use crate::shared::SharedState;
use crate::shared::limits::{INLINE_GET_BYTES, UNCOUNTED_BYTES};
use crate::state_machine::OVER_QUOTA;
use crate::state_machine::membership::ClusterApi;

/// The client of a call.
#[derive(Clone)]
pub(super) struct Caller {
    pub(super) api: Arc<ApiContext>,
    pub(super) from: SocketAddr,
    pub(super) connection: Arc<ConnectionState>,
    /// The client's credentials.
    pub(super) credentials: Credentials,
    /// The client's user name. It is empty if the client sent none or none is needed. Each new watch
    /// authenticates again with [`Caller::current_user`].
    pub(super) user: String,
    /// The access level that this call requires.
    pub(super) level: AccessLevel,
    /// Whether the call fails when this member knows of no leader.
    pub(super) needs_leader: bool,
    /// The message type of the response, if that is sent as JSON.
    pub(super) json: Option<MessageDescriptor>,
}

impl Caller {
    /// Authenticates the client at `from` from the request headers, and authorizes it for `rpc`.
    ///
    /// # Errors
    /// The client is not authorized, its token is invalid, or it requires a leader and this member knows of
    /// none.
    pub(super) async fn admit(
        api: &Arc<ApiContext>,
        from: SocketAddr,
        connection: Arc<ConnectionState>,
        rpc: &Rpc,
        parts: &Parts,
    ) -> Result<Caller, GrpcStatus> {
        let credentials = Credentials::new(from, parts);
        if credentials.worker_host().is_some() && !rpc.is_for_workers {
            return Err(worker_refusal(api, from, WorkerRefusal::Request));
        }
        // An expired token is ignored in calls that need no user, because the client may be asking for a new
        // one.
        let is_open = matches!(rpc.level, AccessLevel::Anybody | AccessLevel::Watcher);
        let user = if is_open {
            String::new()
        } else {
            api.authenticator.v3_user(api.handle.shared(), &credentials)?
        };
        let needs_leader = parts.headers.get("hasleader").is_some_and(|value| value == "true");
        let caller = Caller {
            api: Arc::clone(api),
            from,
            connection,
            credentials,
            user,
            level: rpc.level,
            needs_leader,
            json: None,
        };
        caller.check_access(rpc.level).await?;
        if caller.shared().is_v2_auth_enabled() && rpc.needs_other_user() {
            check_v3_reader(api, &caller.credentials, ReadKind::Once).await?;
        }
        if needs_leader && caller.shared().leadership.borrow().0.leader == 0 {
            return Err(GrpcStatus::no_leader());
        }
        Ok(caller)
    }

    pub(super) fn shared(&self) -> &Arc<SharedState> {
        self.api.handle.shared()
    }

    /// Checks that the cluster supports the v3 keyspace.
    ///
    /// # Errors
    /// The leader has not set the cluster's version yet.
    pub(super) fn check_capable(&self) -> Result<(), GrpcStatus> {
        if self.shared().api() == ClusterApi::V3 {
            return Ok(());
        }

        let why = "rejected a v3 call: the members have not agreed on the cluster's version yet";
        self.api.admission.log_client_error(self.from, why, "etcdserver: not capable");
        Err(GrpcStatus::new(GrpcCode::Unavailable, "etcdserver: not capable"))
    }

    /// Takes a permit for a stream. Streams do not end on their own, so they have a separate limit that
    /// leaves capacity for other requests.
    ///
    /// # Errors
    /// The member or the connection has too many streams.
    pub(super) fn take_stream(&self) -> Result<StreamPermit, GrpcStatus> {
        let admission = &self.api.admission;
        self.connection.streams.take(&admission.watches).map_err(|limit| {
            let limit = match limit {
                StreamLimit::Connection => CONNECTION_FULL,
                StreamLimit::Member => "too many requests: this member cannot serve more streams and watches",
            };
            admission.log_limit(self.from, limit);
            GrpcStatus::new(GrpcCode::ResourceExhausted, format!("etcdserver: {limit}"))
        })
    }

    /// Makes a response stream fail when the leader is lost, if the client requires a leader. The client then
    /// switches to another member. The stream also fails when this member is stalled, unless it `renews`
    /// leases, which needs no disk.
    pub(super) fn fail_without_leader(&self, messages: EncodedResponses, renews: bool) -> EncodedResponses {
        if !self.needs_leader {
            return messages;
        }
        // Wait for three election timeouts, as etcd does.
        let shared = Arc::clone(self.shared());
        let grace_period = 3 * self.api.handle.election();
        let lost = Box::pin(async move {
            tokio::select! {
                () = leader_lost(&shared, grace_period) => {}
                () = stalled(&shared), if !renews => {}
            }
        });
        Box::pin(unfold((messages, lost), |(mut messages, mut lost)| async move {
            let message = tokio::select! {
                biased;
                message = messages.next() => message?,
                () = &mut lost => Err(GrpcStatus::no_leader()),
            };
            Some((message, (messages, lost)))
        }))
    }

    /// Makes an endless response stream fail when the member stops, even if it has more messages to send.
    pub(super) fn fail_when_draining(&self, mut messages: EncodedResponses) -> EncodedResponses {
        let connection = Arc::clone(&self.connection);
        let mut draining = Box::pin(async move { connection.draining().await }.fuse());
        Box::pin(poll_fn(move |cx| match draining.poll_unpin(cx) {
            Poll::Ready(()) => Poll::Ready(Some(Err(GrpcStatus::stopped()))),
            Poll::Pending => messages.poll_next_unpin(cx),
        }))
    }

    /// Returns the response header for `revision`.
    #[expect(clippy::unnecessary_wraps, reason = "the header field of every message is optional")]
    pub(super) fn header(&self, revision: i64) -> Option<ResponseHeader> {
        let shared = self.shared();
        let raft_term = shared.leadership.borrow().0.term;
        Some(ResponseHeader {
            cluster_id: shared.cluster_id,
            member_id: shared.member_id,
            revision,
            raft_term,
        })
    }

    /// Returns the response header for the current revision.
    pub(super) fn header_now(&self) -> Option<ResponseHeader> {
        self.header(self.shared().revision())
    }

    /// Fills in a header from the keyspace, which has set only the revision.
    pub(super) fn fill_header(&self, header: &mut Option<ResponseHeader>) {
        *header = self.header(header.map_or(0, |header| header.revision));
    }

    /// Checks that the keyspace may grow.
    ///
    /// # Errors
    /// The keyspace has exceeded its quota on a member.
    pub(super) async fn check_quota(&self) -> Result<(), GrpcStatus> {
        if !self.shared().is_over_quota() {
            if self.api.v3.quota_bytes.is_none_or(|quota| self.shared().keyspace_usage().size <= quota) {
                return Ok(());
            }
            // Boxed, so that the futures of writes stay small.
            Box::pin(self.raise_quota_alarm()).await;
        }
        self.api.admission.log_limit(self.from, OVER_QUOTA);
        Err(GrpcStatus::no_space())
    }

    /// Raises the alarm at once, not at the next measurement, because a refused client lists the alarms next.
    async fn raise_quota_alarm(&self) {
        let shared = self.shared();
        shared.disk.set_over_quota(true);
        let alarm = shared.pending_space_alarm(&*shared.machine.read_async().await);
        if let Some(alarm) = alarm {
            // The write is refused in any case, and the member proposes the alarm again until it is raised.
            let _ = self.api.handle.propose(alarm, None, None).await;
        }
    }

    /// Checks that the client has the access level `level`.
    ///
    /// # Errors
    /// The client is not authorized.
    pub(super) async fn check_access(&self, level: AccessLevel) -> Result<(), GrpcStatus> {
        let shared = self.shared();
        if !shared.is_v3_auth_enabled() && !shared.is_v2_auth_enabled() {
            return Ok(());
        }
        // Boxed, so that the future stays small when authentication is disabled.
        let checked =
            Box::pin(AccessCheck { level, ..self.access_check() }.check(&self.api, &self.user)).await;
        // Anonymous attempts are not logged, because Weft's clients send their password only after a member
        // has asked for it.
        if checked.is_err() && (!self.user.is_empty() || self.credentials.has_password()) {
            self.api.admission.log_refused_user(self.from, &self.user);
        }
        checked
    }

    /// Runs `check` if the client has a worker certificate.
    ///
    /// # Errors
    /// `check` denied the request.
    pub(super) fn check_worker(
        &self,
        check: impl FnOnce(WorkerHost<'_>) -> Result<(), WorkerRefusal>,
    ) -> Result<(), GrpcStatus> {
        self.credentials
            .worker_host()
            .map_or(Ok(()), check)
            .map_err(|refusal| worker_refusal(&self.api, self.from, refusal))
    }

    /// Returns the client's credentials with the access level that its call requires.
    pub(super) fn access_check(&self) -> AccessCheck<'_> {
        AccessCheck { credentials: &self.credentials, api_version: Api::V3, level: self.level }
    }

    /// Returns a caller without credentials.
    #[cfg(test)]
    pub(super) fn anonymous(api: ApiContext, from: SocketAddr) -> Caller {
        let (parts, ()) = hyper::Request::new(()).into_parts();
        let credentials = Credentials::new(from, &parts);
        let activity = crate::api::admission::activity::Activity::plain(crate::os::clock::now());
        Caller {
            api: Arc::new(api),
            from,
            connection: ConnectionState::new(0, activity),
            credentials,
            user: String::new(),
            level: AccessLevel::Anybody,
            needs_leader: false,
            json: None,
        }
    }

    /// Reserves memory for decoding a received request, waiting in the queue if necessary.
    pub(super) async fn reserve_for_decoding(&self, bytes: usize) -> Reservation {
        if bytes <= UNCOUNTED_BYTES {
            return Reservation::default();
        }
        // Boxed, so that the futures of small calls stay small.
        Box::pin(self.api.admission.decode_memory(self.from).reserve(bytes)).await
    }

    /// Authenticates the client again, because its token may have expired since the call began. `is_in_use`
    /// exempts the token from the idle timeout.
    ///
    /// # Errors
    /// The token is no longer valid.
    pub(super) fn current_user(&self, is_in_use: bool) -> Result<String, UserRefusal> {
        self.api.authenticator.v3_user_of_stream(self.shared(), &self.credentials, is_in_use)
    }

    /// Reserves write memory for a request and replicates it.
    ///
    /// # Errors
    /// The request is too large, the keyspace rejected it, or replication failed.
    pub(super) async fn propose(&self, op: V3Op) -> Result<V3Response, GrpcStatus> {
        let memory = self.api.reserve_write(self.from, self.checked_len(&op)?).await;
        // The member may have stalled meanwhile.
        self.check_not_stalled()?;
        self.propose_with(op, memory?).await
    }

    /// Checks that a write can be proposed, and returns its size.
    ///
    /// # Errors
    /// The write is too large, or this member is stalled.
    pub(super) fn checked_len(&self, op: &V3Op) -> Result<usize, GrpcStatus> {
        let bytes = op.encoded_len();
        if bytes > self.api.v3.max_request_bytes {
            return Err(GrpcStatus::too_large());
        }
        self.check_not_stalled().map(|()| bytes)
    }

    /// Replicates a request whose memory is already reserved.
    ///
    /// # Errors
    /// Fails if the keyspace rejected the request, or replication failed.
    pub(super) async fn propose_with(
        &self,
        op: V3Op,
        memory: ProposalMemory,
    ) -> Result<V3Response, GrpcStatus> {
        if !matches!(op, V3Op::Users(_)) {
            check_v3_writer(&self.api, &self.credentials).await?;
        }

        // This member may not have applied the entry that enables authentication yet.
        let certified = self.credentials.only_certificate_name().filter(|_| self.user.is_empty());
        let user = certified.unwrap_or(&self.user).to_owned();
        Ok(self.api.propose_v3(op, user, memory).await??)
    }

    /// Waits until this member has applied every write that was acknowledged before the call.
    ///
    /// # Errors
    /// Fails if a quorum did not respond in time.
    pub(super) async fn linearize(&self) -> Result<(), GrpcStatus> {
        self.check_not_stalled()?;
        Ok(self.api.linearize().await?)
    }

    /// Fails immediately on a stalled member, where the request would time out. The error makes etcd's
    /// clients try another member.
    fn check_not_stalled(&self) -> Result<(), GrpcStatus> {
        if self.shared().is_stalled() { Err(GrpcStatus::no_leader()) } else { Ok(()) }
    }

    /// Returns this connection's view of the memory for responses.
    pub(super) fn response_memory(&self) -> ClientMemory {
        self.api.admission.response_memory(self.from, self.connection.id)
    }

    /// Encodes a response for the wire. A large response waits until there is memory for it.
    ///
    /// # Errors
    /// See [`Caller::serialize`].
    pub(super) async fn encode<M: Message + Clone + 'static>(
        &self,
        message: &M,
    ) -> Result<Bytes, GrpcStatus> {
        let bytes = message.encoded_len();
        if bytes <= UNCOUNTED_BYTES {
            return self.serialize(message);
        }
        if self.json.is_some() && bytes > INLINE_GET_BYTES {
            // The copy shares the keys and values.
            let caller = self.clone();
            let message = message.clone();
            return Box::pin(encode_blocking(
                &self.api,
                self.response_memory(),
                bytes,
                Arc::new(move || caller.serialize(&message)),
            ))
            .await;
        }
        let reserved = self.response_memory().reserve(bytes).await;
        Ok(with_reservation(self.serialize(message)?, reserved))
    }

    /// Serializes a response without reserving memory. Converting a large response to JSON is slow.
    ///
    /// # Errors
    /// The message cannot be converted to JSON, which is an internal error.
    pub(super) fn serialize(&self, message: &impl Message) -> Result<Bytes, GrpcStatus> {
        let encoded = encode(message);
        match &self.json {
            None => Ok(encoded),
            Some(descriptor) => to_json(descriptor, &encoded).map(Bytes::from),
        }
    }
}

/// Returns when this member is stalled.
async fn stalled(shared: &SharedState) {
    // The sender is part of `shared`, so it cannot be gone.
    let _ = shared.leadership.subscribe().wait_for(|_| shared.is_stalled()).await;
}

/// Returns when this member has had no leader for `grace_period`.
async fn leader_lost(shared: &SharedState, grace_period: Duration) {
    let mut leadership = shared.leadership.subscribe();
    loop {
        if leadership.wait_for(|now| now.0.leader == 0).await.is_err() {
            // The member is stopping and will close the connection.
            return std::future::pending().await;
        }
        let leader_found = pin!(leadership.wait_for(|now| now.0.leader != 0));
        if timeout(grace_period, leader_found).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::identity::ClientCertificate;
    use crate::api::testing;
    use crate::shared::inputs::Input;
    use crate::wire::command::{Command, CommandWithId};

    #[tokio::test]
    async fn write_names_the_user_of_its_certificate_before_authentication_is_applied() -> anyhow::Result<()>
    {
        let (api, queue) = testing::member(testing::machine());
        let from = SocketAddr::from(([192, 0, 2, 1], 1));
        let anonymous = Caller::anonymous(api, from);
        let issued = rcgen::generate_simple_self_signed([])?;
        let identity = pki::identity::CertificateIdentity::from_der(issued.cert.der())?;
        let certificate = Arc::new(ClientCertificate { name: Some("root".to_owned()), identity });

        for (header, expected) in [("accept", "root"), ("token", "")] {
            let request = hyper::Request::builder().header(header, "x").extension(Arc::clone(&certificate));
            let credentials = Credentials::new(from, &request.body(())?.into_parts().0);
            let caller = Caller { credentials, ..anonymous.clone() };
            assert!(caller.propose_with(V3Op::RevokeLease(1), None).now_or_never().is_none());

            let Input::Propose(proposal) = queue.try_recv()? else { anyhow::bail!("no proposal") };
            let command = CommandWithId::decode(&proposal.data)?.command;
            assert!(matches!(command, Command::V3(request) if request.user.as_deref() == Some(expected)));
        }
        Ok(())
    }

    #[tokio::test]
    async fn stalled_member_rejects_calls_except_lease_renewals() {
        let (api, queue) = testing::member(testing::machine());
        let from = SocketAddr::from(([192, 0, 2, 1], 1));
        let caller = Caller { needs_leader: true, ..Caller::anonymous(api, from) };
        caller.shared().leadership.send_modify(|now| now.0.leader = 7);
        let [mut watch, mut renewals] = [false, true]
            .map(|renews| caller.fail_without_leader(Box::pin(futures_util::stream::pending()), renews));
        assert!(watch.next().now_or_never().is_none());
        caller.shared().set_stalled(true);
        let is_unavailable = |status: GrpcStatus| matches!(status.code, GrpcCode::Unavailable);
        assert!(watch.next().now_or_never().flatten().and_then(Result::err).is_some_and(is_unavailable));
        assert!(caller.linearize().await.is_err_and(is_unavailable));
        assert!(caller.propose(V3Op::RevokeLease(1)).await.is_err_and(is_unavailable));
        assert_eq!(queue.try_iter().count(), 0);
        assert!(renewals.next().now_or_never().is_none());
        assert!(caller.propose_with(V3Op::RenewLease(1), None).now_or_never().is_none());
        assert_eq!(queue.try_iter().count(), 1);
    }
}
