//! The event loop of the raft thread. It feeds inputs to the [`Replica`], which makes all decisions, and
//! performs the resulting I/O.
//!
//! Two threads take turns running this loop and writing the log: see [`raft_pair`](super::raft_pair). The
//! loop never waits for the disk. It writes messages directly to the peers' connections without blocking.
//! Messages that a connection cannot accept immediately go to a bounded queue, and are dropped when that is
//! full, which Raft tolerates.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use parking_lot::RwLockReadGuard;
use raft::eraftpb::MessageType;
use tokio::sync::{OwnedSemaphorePermit, oneshot, watch};
use weft_common::watchdog::Progress;

use super::apply_queue::{ApplyQueue, ApplyThreadGone};
use crate::auth::token::{SECRET_BYTES, TokenSecret};
use crate::consensus::raft_node::{Leadership, RaftNodeError};
use crate::consensus::replica::{
    LeaseQuery, LeaseTtl, Now, ProposalQueueFull, Replica, ReplicaContext, StateBusy,
};
use crate::keyspace::v3::request::V3Response;
use crate::keyspace::v3::stored::LeaseTimes;
use crate::os::clock::{now, now_ns, steady_ns};
use crate::peers::{CancellationCheck, PeerTable, Peers};
use crate::shared::inputs::{Input, NewerMembers, ReceivedState};
use crate::shared::read_group::ReadGroup;
use crate::shared::{MemberView, ProposalResult, SharedState};
use crate::state_machine::membership::ClusterApi;
use crate::state_machine::voters::RoleChange;
use crate::state_machine::{CommandResponse, Machine};
use crate::storage::raft_log::LogStore;
use crate::wire::command::{Command, CommandWithId};
use crate::wire::peer_message::PeerMessage;

/// The state of the raft thread.
pub struct Driver<L: LogStore> {
    replica: Replica<L, Arc<ReadGroup>>,
    peers: Peers,
    shared: Arc<SharedState>,
    members: MemberLinks,
    stopping: bool,
    /// Set if the next round must run at once, without waiting for input.
    due_since: Option<Instant>,
    /// The memory permits of the peers' messages in this round.
    permits: Vec<OwnedSemaphorePermit>,
    /// The snapshots received in this round. Raft decides whether to install one.
    received_snapshots: Vec<ReceivedState>,
    /// The clients that wait for the TTL of a lease, by request number.
    lease_lookups: HashMap<u64, oneshot::Sender<LeaseTtl>>,
    tasks: ApplyQueue,
    progress: Progress,
}

/// The connections and the applied state, as the replica queries them during a round.
struct DriverContext<'a> {
    peers: &'a Peers,
    shared: &'a SharedState,
}

/// The member list, and the peer table that is kept in sync with it.
struct MemberLinks {
    list: watch::Receiver<MemberView>,
    table: Arc<PeerTable>,
    /// The log index of the last member list that came from a peer. The table keeps that list until this
    /// member has applied the index, because its own lists are older until then.
    adopted_index: u64,
}

impl DriverContext<'_> {
    /// Locks the applied state for reading. Fails instead of blocking if it is being modified, because
    /// waiting could delay heartbeats.
    fn machine(&self) -> Result<RwLockReadGuard<'_, Machine>, StateBusy> {
        self.shared.machine.try_read().ok_or(StateBusy)
    }
}

fn time() -> Now {
    Now { monotonic: now(), wall_ns: now_ns(), steady_ns: steady_ns() }
}

/// Returns the check with which the peer links recognize the cancelled writes of this member's clients.
pub fn cancellation_check(shared: &Arc<SharedState>) -> CancellationCheck {
    let shared = Arc::clone(shared);
    Arc::new(move |entry| {
        let id = CommandWithId::decode_id(&entry.data);
        id.is_some_and(|id| id.member == shared.member_id && !shared.is_awaited(id.number))
    })
}

impl ReplicaContext for DriverContext<'_> {
    fn is_connected(&self, member: u64) -> bool {
        self.peers.is_connected(member)
    }

    fn next_expiry(&self) -> Option<i64> {
        self.shared.next_expiry()
    }

    fn next_lease_end(&self) -> Option<i64> {
        self.shared.next_lease_expiry()
    }

    fn lease_checkpoint(&self) -> Option<i64> {
        self.shared.lease_checkpoint()
    }

    fn lease(&self, query: &LeaseQuery) -> Option<LeaseTimes> {
        self.shared.read_lease(query.lease(), |lease| query.permitted_times(lease))?
    }

    fn is_restricted(&self, user: &str) -> bool {
        self.shared.users().is_restricted(user)
    }

    fn is_awaited(&self, number: u64) -> bool {
        self.shared.is_awaited(number)
    }

    fn missing_secret(&self) -> Option<Vec<u8>> {
        if self.shared.token_secret() == TokenSecret::Valid {
            return None;
        }
        Some(rand::random::<[u8; SECRET_BYTES]>().to_vec())
    }

    fn api(&self) -> ClusterApi {
        self.shared.api()
    }

    fn pending_role_changes(&self) -> Vec<RoleChange> {
        self.shared.members.borrow().steps.clone()
    }

    fn next_consistency_check(&self) -> Result<Option<Command>, StateBusy> {
        Ok(self.machine()?.checks.next())
    }

    fn pending_alarm(&self) -> Result<Option<Command>, StateBusy> {
        let machine = self.machine()?;
        let me = self.shared.member_id;
        let corruption = machine.checks.pending_alarm(me, &machine.alarms);
        Ok(corruption.or_else(|| self.shared.pending_space_alarm(&machine)))
    }
}

impl<L: LogStore> Driver<L> {
    /// Creates the driver. `replica` must be at the applied index of `shared`.
    pub fn new(
        replica: Replica<L, Arc<ReadGroup>>,
        (peers, table): (Peers, Arc<PeerTable>),
        tasks: ApplyQueue,
        shared: Arc<SharedState>,
    ) -> Driver<L> {
        let members = MemberLinks { list: shared.members.subscribe(), table, adopted_index: 0 };
        Driver {
            replica,
            peers,
            shared,
            members,
            stopping: false,
            due_since: None,
            permits: Vec::new(),
            received_snapshots: Vec::new(),
            lease_lookups: HashMap::new(),
            tasks,
            progress: Progress::expect("the raft thread"),
        }
    }

    pub fn log(&self) -> &L {
        self.replica.log()
    }

    /// Sends the messages whose entries have become durable.
    ///
    /// # Errors
    /// Returns [`RaftNodeError`]; the member must stop.
    pub fn handle_log_progress(&mut self) -> Result<(), RaftNodeError> {
        let (messages, is_due) = self.replica.poll_log(now_ns())?;
        self.due_since = is_due.then(now);
        self.send(messages);
        Ok(())
    }

    fn send(&mut self, messages: Vec<PeerMessage>) {
        for message in messages.iter().filter(|message| message.is_raft(MessageType::MsgSnapshot)) {
            self.shared.metrics.transfers.sent.begin(message.recipient());
        }
        if !messages.is_empty() {
            self.peers.send(messages);
        }
    }

    /// Returns when the next round is due even without input.
    pub fn next_round(&self) -> Instant {
        self.due_since.unwrap_or_else(|| self.replica.next_tick())
    }

    /// Handles the inputs, and runs a round. Returns `false` if the loop should exit.
    ///
    /// # Errors
    /// Returns [`RaftNodeError`]; the member must stop.
    pub fn round(&mut self, inputs: impl IntoIterator<Item = Input>) -> Result<bool, RaftNodeError> {
        self.progress.advance();
        self.due_since = None;

        // Entries applied since the last round make room in the backlog for these inputs.
        self.update_applied();
        for input in inputs {
            self.handle_input(input);
        }

        self.update_peers();
        let time = time();
        let context = DriverContext { peers: &self.peers, shared: &self.shared };
        let result = self.replica.round(time, &context)?;

        // Send the messages first, so that the peers work in parallel with the rest of this round.
        self.send(result.messages);

        self.shared.leader_ahead_ns.store(self.replica.leader_ahead_ns(), Ordering::Relaxed);
        self.shared.metrics.committed.store(self.replica.committed(), Ordering::Relaxed);
        self.shared.set_stalled(self.replica.is_stalled());
        if self.replica.is_persisted() {
            self.shared.disk.record_write_succeeded();
        }

        let to_install = self
            .received_snapshots
            .drain(..)
            .filter(|state| self.replica.is_install_pending(state.machine.applied.index));
        self.shared.received_states.lock().extend(to_install);
        self.permits.clear();

        if result.is_late {
            self.shared.metrics.late_heartbeats.inc();
        }
        for number in result.refused {
            self.respond(number, Err(ProposalQueueFull));
        }

        for (number, ttl_s) in result.leases.promises {
            self.respond(number, Ok(CommandResponse::V3(Ok(V3Response::Renewed(ttl_s)))));
        }
        for (number, ttl) in result.leases.lookups {
            // A client whose sender is dropped reads the applied state instead.
            if let Some((sender, ttl)) = self.lease_lookups.remove(&number).zip(ttl) {
                let _ = sender.send(ttl);
            }
        }

        if let Some(new) = result.leadership {
            self.publish_leadership(new, time.monotonic);
        }

        let Ok(()) = self.send_tasks() else { return Ok(false) };
        self.poll_apply_thread();
        // Try again, because the apply thread may have drained its queue before it saw that this thread is
        // waiting.
        let Ok(()) = self.send_tasks() else { return Ok(false) };
        // No wake-up follows the entries that this thread has just applied itself.
        self.update_applied();
        Ok(!self.stopping)
    }

    /// Updates the peer links if the list of members has changed.
    fn update_peers(&mut self) {
        if self.shared.applied.load(Ordering::SeqCst) < self.members.adopted_index {
            return;
        }

        if self.members.list.has_changed().unwrap_or(false) {
            let links = self.members.table.update(&self.members.list.borrow_and_update().members);
            self.peers.set_peers(links);
        }
    }

    /// Connects to the members in a peer's list, unless a list at least as new is in use.
    fn adopt_members(&mut self, list: &NewerMembers) {
        let applied = self.shared.applied.load(Ordering::SeqCst);
        if list.index <= applied.max(self.members.adopted_index) {
            return;
        }

        self.members.adopted_index = list.index;
        self.members.list.mark_changed();
        let links = self.members.table.update(&list.members);
        self.peers.set_peers(links);
    }

    fn handle_input(&mut self, input: Input) {
        match input {
            Input::Propose(proposal) => self.replica.propose(*proposal),
            Input::Read(group) => self.replica.read(group),
            Input::LookUpLease { number, lease, sender } => {
                self.lease_lookups.insert(number, sender);
                self.replica.look_up_lease(number, lease);
            }
            Input::Peer(delivery) => {
                self.permits.extend(delivery.permit);
                self.replica.step(delivery.message, time());
            }
            Input::Snapshot(received) => {
                self.replica.step(received.message.into(), time());
                self.received_snapshots.push(received.restored);
            }
            Input::Unreachable(id) => self.replica.report_unreachable(id),
            Input::PeerConnected(id) => self.replica.report_connected(id),
            Input::PeerStopped(id) => self.replica.report_stopped(id),
            Input::SnapshotSent { to, sent } => {
                self.shared.metrics.transfers.sent.end(to, sent);
                self.replica.report_snapshot(to, sent);
            }
            Input::Durable(index) => {
                self.update_applied();
                self.replica.record_durable(index);
            }
            Input::Shrink(index) => {
                self.update_applied();
                self.replica.shrink(index);
            }
            Input::Wake => {}
            Input::TransferLeadership(candidates) => self.replica.transfer_leadership(candidates.as_deref()),
            Input::Removed { by } => self.shared.members.send_modify(|view| view.removed_by = Some(by)),
            Input::NewerMembers(list) => self.adopt_members(&list),
            Input::Stop => self.stopping = true,
        }
    }

    fn respond(&self, number: u64, result: ProposalResult) {
        let waiter = self.shared.waiters.lock().remove(&number);
        if let Some(waiter) = waiter {
            let _ = waiter.send(result);
        }
    }

    fn publish_leadership(&self, new: Leadership, time: Instant) {
        self.shared.leadership.send_modify(|(old, since)| {
            if old.leader != new.leader {
                *since = time;
                if new.leader != 0 {
                    self.shared.metrics.leader_changes.inc();
                }
            }
            *old = new;
        });

        let leader = format!("{:x}", new.leader);
        match (new.leader, new.is_leader) {
            (0, _) => tracing::warn!(term = new.term, "no leader"),
            (_, true) => tracing::info!(term = new.term, "this member leads"),
            (_, false) => tracing::info!(term = new.term, %leader, "following the leader"),
        }
    }

    /// Picks up a snapshot that the apply thread has taken, and its applied index.
    fn poll_apply_thread(&mut self) {
        if let Some(snapshot) = self.shared.snapshot.lock().take() {
            let position = snapshot.applied();
            self.peers.keep_snapshot(snapshot);
            // The snapshot's data is streamed separately, so the Raft message carries none.
            self.replica.provide_snapshot(position, Vec::new());
        }

        self.peers.forget_snapshot_except(self.replica.snapshot_index());
        // Set the flag before reading the applied index, so that the apply thread sees it if it publishes a
        // later index.
        self.shared.reads_wait.store(self.replica.waits_for_apply(), Ordering::SeqCst);
        self.update_applied();
    }

    /// Passes the applied index to the replica, and serves the reads that were waiting for it. The log can be
    /// compacted only up to that index.
    fn update_applied(&mut self) {
        let applied = self.shared.applied.load(Ordering::SeqCst);
        for group in self.replica.record_applied(applied) {
            group.serve();
        }
    }

    /// Submits the replica's tasks until the apply thread's queue is full.
    fn send_tasks(&mut self) -> Result<(), ApplyThreadGone> {
        let waiting = self.replica.tasks();
        while let Some(task) = waiting.pop_front() {
            if let Some(refused) = self.tasks.submit(task)? {
                waiting.push_front(refused);
                break;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::sync::mpsc::sync_channel;

    use super::*;
    use crate::keyspace::v3::request::{GrantLease, V3Op, V3Request};
    use crate::peers::Dialler;
    use crate::state_machine::membership::{Member, Membership};
    use crate::storage::checkpoint::MemberIdentity;

    #[test]
    fn raft_thread_does_not_block_while_the_state_is_locked() {
        let member = Member::bootstrap("n1", &["http://localhost:2380".to_owned()], "t");
        let identity = MemberIdentity { cluster_id: 1, member_id: member.id };
        let machine = Machine::bootstrap(Membership::bootstrap(vec![member]));
        let shared = Arc::new(SharedState::new(identity, "n1".to_owned(), machine));
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let (inputs, _inputs) = sync_channel(1);
        let dialler = Dialler { cluster: 1, me: identity.member_id, ..Dialler::new(None) };
        let peers = Peers::start(Vec::new(), dialler, inputs, runtime.handle().clone(), None);
        let context = DriverContext { peers: &peers, shared: &shared };
        assert_eq!(
            (context.next_consistency_check(), context.pending_alarm(), context.api()),
            (Ok(None), Ok(None), ClusterApi::Undecided)
        );
        // Take the write lock on this thread, so that a blocking read would deadlock.
        let mut machine = shared.machine.write();
        assert_eq!(
            (context.next_consistency_check(), context.pending_alarm()),
            (Err(StateBusy), Err(StateBusy))
        );
        let renewal = LeaseQuery::Renew { lease: 1, user: String::new() };
        for (op, ttl_s) in
            [(V3Op::GrantLease(GrantLease { id: 1, ttl_s: 5 }), Some(5)), (V3Op::RevokeLease(1), None)]
        {
            machine.keyspace.apply(V3Request::internal(0, op)).unwrap();
            shared.publish_leases(&mut machine);
            assert_eq!(context.lease(&renewal).map(|times| times.ttl_s), ttl_s);
        }
        let op = crate::keyspace::v2::TreeOp::Set {
            path: "/1/k".to_owned(),
            dir: false,
            value: String::new(),
            expires_ns: Some(7),
            refresh: false,
        };
        machine.tree.apply(&op).unwrap();
        machine.membership.version = "3.2.0".to_owned();
        assert_eq!(
            (context.next_expiry(), context.api()),
            (None, ClusterApi::Undecided),
            "unpublished changes must not be visible"
        );
        shared.publish_state(&machine);
        assert_eq!((context.next_expiry(), context.api()), (Some(7), ClusterApi::V2));
    }
}
