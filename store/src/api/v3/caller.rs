//! The context of a call: its client, and the helpers that every service needs.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etcd_proto::etcdserverpb::ResponseHeader;
use futures_util::StreamExt;
use futures_util::stream::unfold;
use hyper::http::request::Parts;
use prost::Message;
use prost_reflect::MessageDescriptor;
use tokio::time::{sleep, timeout};

use super::large::make_apart;
use super::messages::{EncodedAnswers, encode, to_json};
use crate::api::admission::memory::{Reservation, holding_memory};
use crate::api::admission::places::StreamPlace;
use crate::api::admission::slots::ConnectionState;
use crate::api::context::ApiContext;
use crate::api::grpc_status::{GrpcCode, GrpcStatus};
use crate::api::identity::Credentials;
use crate::api::node_access::{Node, NodeRefusal};
use crate::api::permit::{Permit, node_refusal};
use crate::auth::UserRefusal;
use crate::auth::access::{Api, Rpc, Who};
use crate::consensus::replica::ProposalMemory;
use crate::keyspace::v3::read::LoadCost;
use crate::keyspace::v3::request::{V3Answer, V3Op};
use crate::shared::SharedState;
use crate::shared::limits::{INLINE_GET_BYTES, LEAST_WAIT, MAX_FORM_BYTES, UNCOUNTED_BYTES};
use crate::state_machine::OVER_QUOTA;
use crate::state_machine::membership::ClusterApi;

/// The most keys that the client's own task reads from disk. Larger reads move to another thread.
const INLINE_READS: usize = 16;

/// The client of a call.
#[derive(Clone)]
pub(super) struct Caller {
    pub(super) api: Arc<ApiContext>,
    pub(super) from: SocketAddr,
    pub(super) connection: Arc<ConnectionState>,
    /// Its credentials.
    pub(super) shown: Credentials,
    /// As which user it acts; empty if it gives no name, or none is needed. Each watch asks anew: [`Caller::user_now`].
    pub(super) user: String,
    /// Who may make this call.
    pub(super) who: Who,
    /// The call fails when this member knows no leader.
    pub(super) needs_leader: bool,
    /// The message type of the response, if that is sent as JSON.
    pub(super) json: Option<MessageDescriptor>,
}

impl Caller {
    /// The client at `from`, with what it says in the head of the call, if it may make that.
    ///
    /// # Errors
    /// It may not; its token is not valid; or it needs a leader, and this member knows of none.
    pub(super) async fn admit(
        api: &Arc<ApiContext>,
        from: SocketAddr,
        connection: Arc<ConnectionState>,
        rpc: &Rpc,
        parts: &Parts,
    ) -> Result<Caller, GrpcStatus> {
        let shown = Credentials::new(from, parts);
        if shown.node().is_some() && !rpc.is_for_nodes {
            return Err(node_refusal(api, from, NodeRefusal::Request));
        }
        // An expired token is ignored in calls that need no user, because the client may be asking for a new one.
        let is_open = matches!(rpc.who, Who::Anybody | Who::Watcher);
        let user =
            if is_open { String::new() } else { api.identities.v3_user(api.handle.shared(), &shown)? };
        let needs_leader = parts.headers.get("hasleader").is_some_and(|value| value == "true");
        let caller = Caller {
            api: Arc::clone(api),
            from,
            connection,
            shown,
            user,
            who: rpc.who,
            needs_leader,
            json: None,
        };
        caller.check_may(rpc.who).await?;
        if needs_leader && caller.shared().leadership.borrow().0.leader == 0 {
            return Err(GrpcStatus::no_leader());
        }
        Ok(caller)
    }

    pub(super) fn shared(&self) -> &Arc<SharedState> {
        self.api.handle.shared()
    }

    /// Whether the v3 keyspace can be used.
    ///
    /// # Errors
    /// Not yet: some member may be of the first release.
    pub(super) fn check_capable(&self) -> Result<(), GrpcStatus> {
        let why = match self.shared().api() {
            ClusterApi::V3 => return Ok(()),
            ClusterApi::V2 => {
                "v3 API refused: a member is of the first release, which has none; the leader's log names it; upgrade it"
            }
            ClusterApi::Undecided => {
                "v3 API refused: the members have not agreed on the cluster's version yet"
            }
        };
        self.api.admission.log_client_error(self.from, why, "etcdserver: not capable");
        Err(GrpcStatus::new(GrpcCode::Unavailable, "etcdserver: not capable"))
    }

    /// A place for a stream: they do not end by themselves, so some places must remain for requests.
    ///
    /// # Errors
    /// There are too many.
    pub(super) fn take_stream(&self) -> Result<StreamPlace, GrpcStatus> {
        let admission = &self.api.admission;
        self.connection.streams.take(&admission.watches).ok_or_else(|| {
            let limit = "too many requests: this member cannot serve more streams and watches";
            admission.log_limit(self.from, limit);
            GrpcStatus::new(GrpcCode::ResourceExhausted, format!("etcdserver: {limit}"))
        })
    }

    /// The answers of a stream, which ends when there is no leader if the client wants to know: it goes to another member then.
    /// The same happens when this member is stalled, unless the stream `renews` leases, which needs no disk.
    pub(super) fn while_led(&self, messages: EncodedAnswers, renews: bool) -> EncodedAnswers {
        if !self.needs_leader {
            return messages;
        }
        // As long as three elections may take, as in etcd.
        let (shared, patience) = (Arc::clone(self.shared()), 3 * self.api.handle.election());
        let lost = Box::pin(async move {
            tokio::select! {
                () = leader_lost(&shared, patience) => {}
                () = stalled(&shared), if !renews => {}
            }
        });
        Box::pin(unfold((messages, lost), |(mut messages, mut lost)| async move {
            let answer = tokio::select! {
                biased;
                answer = messages.next() => answer?,
                () = &mut lost => Err(GrpcStatus::no_leader()),
            };
            Some((answer, (messages, lost)))
        }))
    }

    /// The header of an answer at a revision.
    #[expect(clippy::unnecessary_wraps, reason = "messages have it so")]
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

    /// The header of an answer that has to do with no revision: the current one.
    pub(super) fn header_now(&self) -> Option<ResponseHeader> {
        let revision = self.shared().machine.read().keyspace.revision();
        self.header(revision)
    }

    /// Completes the header of an answer of the keyspace, which holds the revision.
    pub(super) fn complete(&self, header: &mut Option<ResponseHeader>) {
        *header = self.header(header.map_or(0, |header| header.revision));
    }

    /// Whether the keyspace may grow.
    ///
    /// # Errors
    /// It takes as much of a member's disk as it may.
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
        let alarm = shared.disk.pending_alarm(shared.member_id, &shared.machine.read().alarms);
        if let Some(alarm) = alarm {
            // The write is refused in any case, and the member proposes the alarm again until it is raised.
            let _ = self.api.handle.propose(alarm, None, None).await;
        }
    }

    /// Checks that the client is one of those who may do something.
    ///
    /// # Errors
    /// It is not.
    pub(super) async fn check_may(&self, who: Who) -> Result<(), GrpcStatus> {
        let shared = self.shared();
        if !shared.requires_users() && !shared.requires_v2_users() {
            return Ok(());
        }
        // Boxed, so that the future stays small for a store without users.
        let checked = Box::pin(Permit { who, ..self.permit() }.check(&self.api, &self.user)).await;
        // Our clients send their password only when a member asks for it.
        if checked.is_err() && (!self.user.is_empty() || self.shown.has_password()) {
            self.api.admission.log_refused_user(self.from, &self.user);
        }
        checked
    }

    /// Makes a check if the client is a node.
    ///
    /// # Errors
    /// Its refusal.
    pub(super) fn check_node(
        &self,
        check: impl FnOnce(Node<'_>) -> Result<(), NodeRefusal>,
    ) -> Result<(), GrpcStatus> {
        self.shown.node().map_or(Ok(()), check).map_err(|refusal| node_refusal(&self.api, self.from, refusal))
    }

    /// The client, and the row of the table for its call.
    pub(super) fn permit(&self) -> Permit<'_> {
        Permit { shown: &self.shown, asked: Api::V3, who: self.who }
    }

    /// A client that shows nothing of itself.
    #[cfg(test)]
    pub(super) fn anonymous(api: ApiContext, from: SocketAddr) -> Caller {
        let (parts, ()) = hyper::Request::new(()).into_parts();
        let shown = Credentials::new(from, &parts);
        let activity = crate::api::admission::activity::Activity::plain(crate::os::clock::now());
        Caller {
            api: Arc::new(api),
            from,
            connection: ConnectionState::new(0, activity),
            shown,
            user: String::new(),
            who: Who::Anybody,
            needs_leader: false,
            json: None,
        }
    }

    /// Waits in turn for memory for a request that has arrived and is to be parsed.
    pub(super) async fn hold(&self, bytes: usize) -> Reservation {
        if bytes <= UNCOUNTED_BYTES {
            return Reservation::default();
        }
        // Boxed, so that the futures of small calls stay small.
        Box::pin(self.api.admission.parts(self.from).reserve(bytes)).await
    }

    /// As which user the client acts now: its token may have ended since the call began. `is_in_use` keeps it from being idle.
    ///
    /// # Errors
    /// It has.
    pub(super) fn user_now(&self, is_in_use: bool) -> Result<String, UserRefusal> {
        self.api.identities.v3_user_of_stream(self.shared(), &self.shown, is_in_use)
    }

    /// Replicates a request, when it is its turn.
    ///
    /// # Errors
    /// It is too large, the keyspace's refusal, or replication failed.
    pub(super) async fn propose(&self, op: V3Op) -> Result<V3Answer, GrpcStatus> {
        let memory = self.api.reserve_write(self.from, self.checked_len(&op)?).await;
        // The member may have stalled meanwhile.
        self.check_not_stalled()?;
        self.propose_with(op, memory?).await
    }

    /// The size of a write that can be proposed.
    ///
    /// # Errors
    /// It is too large, or this member is stalled.
    pub(super) fn checked_len(&self, op: &V3Op) -> Result<usize, GrpcStatus> {
        let bytes = op.encoded_len();
        if bytes > self.api.v3.max_request_bytes {
            return Err(GrpcStatus::too_large());
        }
        self.check_not_stalled().map(|()| bytes)
    }

    /// Replicates a request that has its memory.
    ///
    /// # Errors
    /// The keyspace's refusal, or replication failed.
    pub(super) async fn propose_with(
        &self,
        op: V3Op,
        memory: ProposalMemory,
    ) -> Result<V3Answer, GrpcStatus> {
        Ok(self.api.handle.propose_v3(op, Some(self.user.clone()), memory).await??)
    }

    /// Returns once this member has everything that was acknowledged before.
    ///
    /// # Errors
    /// No quorum has answered in time.
    pub(super) async fn linearize(&self) -> Result<(), GrpcStatus> {
        self.check_not_stalled()?;
        Ok(self.api.handle.linearize(None).await?)
    }

    /// Refuses at once what would time out, in the words after which etcd's clients try another member.
    fn check_not_stalled(&self) -> Result<(), GrpcStatus> {
        if self.shared().is_stalled() { Err(GrpcStatus::no_leader()) } else { Ok(()) }
    }

    /// An answer as it is sent. A large one waits until there is memory for it.
    ///
    /// # Errors
    /// Those of [`Caller::write`].
    pub(super) async fn encode<M: Message + Clone + 'static>(
        &self,
        message: &M,
    ) -> Result<Bytes, GrpcStatus> {
        let bytes = message.encoded_len();
        if bytes <= UNCOUNTED_BYTES {
            return self.write(message);
        }
        if self.json.is_some() && bytes > INLINE_GET_BYTES {
            // The copy shares the keys and values.
            let (caller, message) = (self.clone(), message.clone());
            return Box::pin(make_apart(
                &self.api,
                self.from,
                bytes,
                Arc::new(move || caller.write(&message)),
            ))
            .await;
        }
        let reserved = self.api.admission.answers(self.from).reserve(bytes).await;
        Ok(holding_memory(self.write(message)?, reserved))
    }

    /// Loads the values that a read has selected. Returns the answer as it is sent.
    ///
    /// # Errors
    /// Those of `load`, and of [`Caller::write`].
    pub(super) async fn encode_loaded<M: Message + Clone + 'static>(
        &self,
        work: LoadCost,
        load: impl Fn(&Caller) -> Result<M, GrpcStatus> + Send + Sync + 'static,
    ) -> Result<Bytes, GrpcStatus> {
        if work.bytes <= INLINE_GET_BYTES && work.reads <= INLINE_READS {
            return self.encode(&load(self)?).await;
        }
        let making = self.clone();
        // Boxed, so that the futures of small reads stay small.
        Box::pin(make_apart(
            &self.api,
            self.from,
            work.bytes,
            Arc::new(move || making.write(&load(&making)?)),
        ))
        .await
    }

    /// The answer to a completed write as it is sent. Clients that read nothing may hold all memory for answers, and its client would take
    /// the write for failed. So after a short wait, the memory for requests may count it instead.
    ///
    /// # Errors
    /// Those of [`Caller::write`].
    pub(super) async fn encode_written<M: Message + Clone + 'static>(
        &self,
        message: &M,
    ) -> Result<Bytes, GrpcStatus> {
        let bytes = message.encoded_len();
        if bytes <= UNCOUNTED_BYTES {
            return self.write(message);
        }
        let as_request = async move {
            sleep(LEAST_WAIT).await;
            // Base64 adds a third.
            let bytes = if self.json.is_some() { bytes / 3 * 4 } else { bytes };
            self.api.admission.forms(self.from).reserve(bytes).await
        };
        let either = async move {
            tokio::select! {
                biased;
                sent = self.encode(message) => sent,
                share = as_request, if bytes <= MAX_FORM_BYTES => Ok(holding_memory(self.write(message)?, share)),
            }
        };
        // Boxed, so that the futures of small writes stay small.
        Box::pin(either).await
    }

    /// An answer as it is sent, whatever memory it takes. A large one takes a while as JSON.
    ///
    /// # Errors
    /// It cannot be told as JSON: a fault of this member.
    pub(super) fn write(&self, message: &impl Message) -> Result<Bytes, GrpcStatus> {
        let sent = encode(message);
        match &self.json {
            None => Ok(sent),
            Some(kind) => to_json(kind, &sent).map(Bytes::from),
        }
    }
}

/// Returns when this member is stalled.
async fn stalled(shared: &SharedState) {
    // The sender is part of `shared`, so it cannot be gone.
    let _ = shared.leadership.subscribe().wait_for(|_| shared.is_stalled()).await;
}

/// Returns when this member has known of no leader for so long.
async fn leader_lost(shared: &SharedState, patience: Duration) {
    let mut leadership = shared.leadership.subscribe();
    loop {
        if leadership.wait_for(|now| now.0.leader == 0).await.is_err() {
            // The member stops, and ends the connection.
            return std::future::pending().await;
        }
        let back = pin!(leadership.wait_for(|now| now.0.leader != 0));
        if timeout(patience, back).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::api::testing;

    #[tokio::test]
    async fn a_stalled_member_sends_clients_away_except_for_renewals() {
        let (api, queue) = testing::member(testing::machine());
        let from = SocketAddr::from(([192, 0, 2, 1], 1));
        let caller = Caller { needs_leader: true, ..Caller::anonymous(api, from) };
        caller.shared().leadership.send_modify(|now| now.0.leader = 7);
        let [mut watch, mut renewals] =
            [false, true].map(|renews| caller.while_led(Box::pin(futures_util::stream::pending()), renews));
        assert!(watch.next().now_or_never().is_none());
        caller.shared().note_stalled(true);
        let is_sent_away = |status: GrpcStatus| matches!(status.code, GrpcCode::Unavailable);
        assert!(watch.next().now_or_never().flatten().and_then(Result::err).is_some_and(is_sent_away));
        assert!(caller.linearize().await.is_err_and(is_sent_away));
        assert!(caller.propose(V3Op::RevokeLease(1)).await.is_err_and(is_sent_away));
        assert_eq!(queue.try_iter().count(), 0);
        assert!(renewals.next().now_or_never().is_none());
        assert!(caller.propose_with(V3Op::RenewLease(1), None).now_or_never().is_none());
        assert_eq!(queue.try_iter().count(), 1);
    }
}
