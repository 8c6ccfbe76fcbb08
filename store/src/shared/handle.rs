//! The handle through which API handlers use this member: it proposes commands to the Raft thread, makes
//! reads linearizable, and reads keys.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, TrySendError};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::memory_status::PendingGrowth;
use super::read_group::{ReadGroup, ReadReady};
use super::{ProposalResult, SharedState};
use crate::consensus::replica::{LeaseQuery, LeaseTtl, Proposal, ProposalMemory, ProposalQueueFull};
use crate::keyspace::v2::{Event, FrozenNode, TreeError};
use crate::keyspace::v3;
use crate::keyspace::v3::request::V3Op;
use crate::os::clock::now;
use crate::shared::inputs::Input;
use crate::state_machine::{CommandResponse, Growth, MEMORY_FULL, MemberChange, MemberRefusal, max_growth};
use crate::wire::command::{Command, CommandWithId, RequestId};
use crate::wire::v2::ApiError;
use crate::wire::v2_request::Get;

const MISMATCHED_RESPONSE: &str = "etcdserver: the response belongs to another request";
/// The maximum unused capacity in the buffer of an encoded command.
const SPARE_BYTES: usize = 1 << 10;

/// The number of writes or reads in a row that must have had no other beside them before the member counts as
/// quiet. The first request of a burst is alone too, but should share its message with the rest.
const QUIET_AFTER_REQUESTS: u64 = 4;

/// The member as the API sees it; cheap to clone.
#[derive(Clone)]
pub struct MemberHandle {
    shared: Arc<SharedState>,
    inputs: SyncSender<Input>,
    next_request_number: Arc<AtomicU64>,
    /// The number of the last write that found another one in progress.
    last_concurrent: Arc<AtomicU64>,
    reads: Arc<Mutex<RecentReads>>,
    timeout: Duration,
    election: Duration,
}

#[derive(Default)]
struct RecentReads {
    /// The newest group of reads. The Raft thread owns the group, so its reads fail if that thread stops.
    newest: Weak<ReadGroup>,
    /// The number of reads in a row that found no other one in progress.
    alone: u64,
}

/// Returns the request timeout: five seconds plus two election timeouts, as in etcd.
pub fn request_timeout(election: Duration) -> Duration {
    Duration::from_secs(5) + 2 * election
}

impl MemberHandle {
    /// Creates a handle. `incarnation` must be chosen at random on every start, so that request IDs never
    /// repeat.
    pub fn new(
        shared: Arc<SharedState>,
        inputs: SyncSender<Input>,
        incarnation: u32,
        election: Duration,
    ) -> MemberHandle {
        let next_request_number = Arc::new(AtomicU64::new(u64::from(incarnation) << 32));
        MemberHandle {
            shared,
            inputs,
            next_request_number,
            last_concurrent: Arc::default(),
            reads: Arc::default(),
            timeout: request_timeout(election),
            election,
        }
    }

    pub fn shared(&self) -> &Arc<SharedState> {
        &self.shared
    }

    /// Returns the request timeout.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// The election timeout.
    pub fn election(&self) -> Duration {
        self.election
    }

    /// Replicates a command of any kind but v3 requests and membership changes. `ttl_ns` is the time to live
    /// of the node that it writes, if any.
    ///
    /// # Errors
    /// Fails if the tree rejects the operation, or if [`MemberHandle::replicate`] fails.
    pub async fn propose(
        &self,
        command: Command,
        ttl_ns: Option<i64>,
        memory: ProposalMemory,
    ) -> Result<Option<Arc<Event>>, ApiError> {
        match self.replicate(command, ttl_ns, memory).await? {
            CommandResponse::V2(response) => Ok(response?),
            CommandResponse::V3(_) | CommandResponse::Members(_) => Err(ApiError::raft(MISMATCHED_RESPONSE)),
        }
    }

    /// Replicates a request of the v3 API on behalf of `user`: empty for an anonymous client, `None` for the
    /// store itself.
    ///
    /// # Errors
    /// Fails for a client's write during the `CORRUPT` alarm, or if [`MemberHandle::replicate`] fails. A
    /// rejection by the keyspace is returned in the inner `Result`.
    pub async fn propose_v3(
        &self,
        op: V3Op,
        user: Option<String>,
        memory: ProposalMemory,
    ) -> Result<Result<v3::request::V3Response, v3::V3Refusal>, ApiError> {
        // Checked before proposing, because members of earlier releases apply whatever is in the log.
        if user.is_some() && op.is_blocked_by_corruption() && self.shared.is_corrupt() {
            return Err(ApiError::corrupt());
        }

        // The leader writes its clock into a v3 request that is proposed with any time to live.
        let ttl_ns = if op.needs_time() { Some(0) } else { None };
        let request = v3::request::V3Request { user, ..v3::request::V3Request::internal(0, op) };
        let command = Command::V3(Box::new(request));
        match self.replicate(command, ttl_ns, memory).await? {
            CommandResponse::V3(response) => Ok(response),
            CommandResponse::V2(_) | CommandResponse::Members(_) => Err(ApiError::raft(MISMATCHED_RESPONSE)),
        }
    }

    /// Replicates a change of the list of members. Raft's configuration follows it.
    ///
    /// # Errors
    /// Fails if [`MemberHandle::replicate`] fails. A rejection of the change is returned in the inner
    /// `Result`.
    pub async fn change_members(
        &self,
        change: MemberChange,
        memory: ProposalMemory,
    ) -> Result<Result<(), MemberRefusal>, ApiError> {
        match self.replicate(Command::Members(change), None, memory).await? {
            CommandResponse::Members(response) => Ok(response),
            CommandResponse::V2(_) | CommandResponse::V3(_) => Err(ApiError::raft(MISMATCHED_RESPONSE)),
        }
    }

    /// Proposes a command at once. The future waits until this member has applied it; dropping the future
    /// withdraws the command, unless it is already in the log or on its way to the leader.
    ///
    /// # Errors
    /// Returns code 300 if the command was not applied in time. It may still be applied later.
    fn replicate(
        &self,
        command: Command,
        ttl_ns: Option<i64>,
        memory: ProposalMemory,
    ) -> impl Future<Output = Result<CommandResponse, ApiError>> + use<'_> {
        // Submit the command outside the future, so that the future does not keep it in memory.
        let pending = self.submit(command, ttl_ns, memory);
        async move {
            let response = match pending {
                Ok(pending) => self.wait_for_response(pending).await,
                Err(error) => Err(error),
            };
            if response.is_err() {
                self.shared.metrics.failed_writes.inc();
            }
            response
        }
    }

    async fn wait_for_response(&self, mut pending: PendingCommand<'_>) -> Result<CommandResponse, ApiError> {
        match tokio::time::timeout(self.timeout, &mut pending.receiver).await {
            Ok(Ok(response)) => {
                pending.is_answered = true;
                response.map_err(|ProposalQueueFull| ApiError::overloaded())
            }
            Ok(Err(_)) => Err(ApiError::raft("etcdserver: server stopped")),
            Err(_) => Err(self.timed_out(pending.begun)),
        }
    }

    /// Registers a waiter, and sends the command to the raft thread.
    fn submit(
        &self,
        command: Command,
        ttl_ns: Option<i64>,
        memory: ProposalMemory,
    ) -> Result<PendingCommand<'_>, ApiError> {
        if let Some(why) = self.shared.disk.refuses(&command) {
            return Err(ApiError::no_space(&*why));
        }
        let growth = self.admit_growth(&command)?;

        let begun = now();
        let number = self.next_request_number.fetch_add(1, Ordering::Relaxed);
        let (sender, receiver) = oneshot::channel();
        let is_quiet = self.add_waiter(number, sender);
        let pending = PendingCommand {
            shared: &self.shared,
            number,
            receiver,
            begun,
            is_answered: false,
            _memory: memory.clone(),
            _growth: growth,
        };

        let id = RequestId { member: self.shared.member_id, number };
        let renewal = LeaseQuery::from_command(&command);
        let mut data = CommandWithId { id, command }.encode();
        // Memory accounting uses only the length, so release excess capacity.
        if data.capacity() - data.len() > SPARE_BYTES {
            data.shrink_to_fit();
        }

        // The leader has to wake the Raft thread anyway, to write the log.
        let is_inline = is_quiet && (renewal.is_some() || !self.shared.leadership.borrow().0.is_leader);
        let deadline = begun + self.timeout;
        let input = Input::Propose(Box::new(Proposal {
            number,
            data: data.into(),
            ttl_ns,
            deadline,
            renewal,
            memory,
        }));
        if is_inline { self.run_or_send(input) } else { self.send_input(input) }?;
        Ok(pending)
    }

    /// Checks that the members have memory for what a command adds to the data.
    fn admit_growth(&self, command: &Command) -> Result<Option<PendingGrowth<'_>>, ApiError> {
        // A lease renewal must not wait for the state's lock below.
        let bytes = max_growth(command);
        if bytes == 0 {
            return Ok(None);
        }

        let memory = &self.shared.memory;
        if memory.refuses_growth() {
            let is_accepted = memory.accepts_during_alarm(self.shared.machine.read().growth(command));
            return if is_accepted { Ok(None) } else { Err(ApiError::no_space(MEMORY_FULL)) };
        }

        let pending = memory.add_pending(bytes);
        if pending.is_none() && self.shared.machine.read().growth(command) == Growth::Ordinary {
            return Err(ApiError::busy("the pending writes could fill this member's memory"));
        }
        Ok(pending)
    }

    /// Registers the client of a write. Returns whether the recent writes have come one at a time.
    fn add_waiter(&self, number: u64, sender: oneshot::Sender<ProposalResult>) -> bool {
        let mut waiters = self.shared.waiters.lock();
        if !waiters.is_empty() {
            self.last_concurrent.store(number, Ordering::Relaxed);
        }
        waiters.insert(number, sender);
        number.saturating_sub(self.last_concurrent.load(Ordering::Relaxed)) > QUIET_AFTER_REQUESTS
    }

    /// Returns once a read of this member's state shows everything acknowledged before the call.
    ///
    /// # Errors
    /// Code 300 if no quorum responded within `limit` or the request timeout.
    pub async fn linearize(&self, limit: Option<Duration>) -> Result<(), ApiError> {
        let begun = now();
        let metrics = &self.shared.metrics;
        let mut ready = self.join_reads().inspect_err(|_| metrics.failed_reads.inc())?;

        let served = async { ready.wait_for(|is_served| *is_served).await.map(drop) };
        match tokio::time::timeout(limit.unwrap_or(self.timeout), served).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(ApiError::raft("etcdserver: server stopped")),
            Err(_) => {
                metrics.slow_reads.inc();
                Err(self.timed_out(begun))
            }
        }
    }

    /// Asks the leader for the TTL of a lease. Returns `None` if it does not know the lease, or does not
    /// answer soon.
    pub async fn look_up_lease(&self, lease: i64) -> Option<LeaseTtl> {
        let number = self.next_request_number.fetch_add(1, Ordering::Relaxed);
        let (sender, receiver) = oneshot::channel();
        self.run_or_send(Input::LookUpLease { number, lease, sender }).ok()?;
        receiver.await.ok()
    }

    /// Joins the group of reads whose ReadIndex request is not sent yet, or starts a new group.
    fn join_reads(&self) -> Result<ReadReady, ApiError> {
        let mut reads = self.reads.lock();
        if let Some(newest) = reads.newest.upgrade() {
            reads.alone = 0;
            if let Some(ready) = newest.join() {
                return Ok(ready);
            }
        } else {
            reads.alone += 1;
        }

        let (group, ready) = ReadGroup::begin();
        let new_group = Arc::downgrade(&group);
        // Send under the lock, so that no read joins a group that the Raft thread's queue then rejects.
        let input = Input::Read(group);
        if reads.alone > QUIET_AFTER_REQUESTS { self.run_or_send(input) } else { self.send_input(input) }?;
        reads.newest = new_group;
        Ok(ready)
    }

    /// Transfers leadership from this member to `to`. Returns whether `to` leads within two election
    /// timeouts.
    pub async fn transfer_leadership(&self, to: u64) -> bool {
        let mut leadership = self.shared.leadership.subscribe();
        let sent = self.send_input(Input::TransferLeadership(Some(vec![to])));
        if sent.is_err() {
            return false;
        }

        let leads = leadership.wait_for(|(current, _)| current.leader == to);
        tokio::time::timeout(2 * self.election, leads).await.is_ok_and(|led| led.is_ok())
    }

    fn run_or_send(&self, input: Input) -> Result<(), ApiError> {
        self.shared.try_run_inline(input).or_else(|input| self.send_input(input))
    }

    fn send_input(&self, input: Input) -> Result<(), ApiError> {
        self.inputs.try_send(input).map_err(|error| match error {
            TrySendError::Full(_) => ApiError::overloaded(),
            TrySendError::Disconnected(_) => ApiError::raft("etcdserver: server stopped"),
        })
    }

    fn timed_out(&self, begun: Instant) -> ApiError {
        let (leadership, since) = *self.shared.leadership.borrow();
        // Assume that the previous leader failed two election timeouts before the current one took over.
        let lost = since.checked_sub(2 * self.election).unwrap_or(since);
        let began_during_failover = leadership.leader != 0 && begun > lost && begun < since;

        ApiError::raft(if began_during_failover {
            "etcdserver: request timed out, possibly due to previous leader failure"
        } else {
            "etcdserver: request timed out"
        })
    }

    /// Returns the tree's index and an immutable copy of a node. The lock is held only for the lookup.
    ///
    /// # Errors
    /// Fails if the key does not exist or one of its ancestors is a file.
    pub fn read_node(&self, get: &Get) -> Result<(u64, FrozenNode), TreeError> {
        let machine = self.shared.machine.read();
        Ok((machine.tree.index(), machine.tree.get(&get.path, get.recursive)?))
    }
}

/// A proposed command. Dropping it removes its waiter.
struct PendingCommand<'a> {
    shared: &'a SharedState,
    number: u64,
    receiver: oneshot::Receiver<ProposalResult>,
    begun: Instant,
    /// Whether a response has arrived, in which case its sender has already removed the waiter.
    is_answered: bool,
    /// The memory reservation. It is held until the response, so that a follower does not forward writes
    /// faster than the cluster applies them.
    _memory: ProposalMemory,
    _growth: Option<PendingGrowth<'a>>,
}

impl Drop for PendingCommand<'_> {
    fn drop(&mut self) {
        if !self.is_answered {
            self.shared.waiters.lock().remove(&self.number);
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::task::{Context, Poll, Waker};

    use super::*;
    use crate::keyspace::v2::TreeOp;
    use crate::state_machine::Machine;
    use crate::state_machine::membership::{Member, Membership};
    use crate::storage::checkpoint::MemberIdentity;

    #[tokio::test]
    async fn a_queued_command_keeps_its_memory_when_its_client_disconnects() {
        let member = Member::bootstrap("n1", &["http://localhost:2380".to_owned()], "t");
        let machine = Machine::bootstrap(Membership::bootstrap(vec![member]));
        let identity = MemberIdentity { cluster_id: 1, member_id: 2 };
        let shared = Arc::new(SharedState::new(identity, "test".to_owned(), machine));
        let (inputs, queue) = std::sync::mpsc::sync_channel(16);
        let handle = MemberHandle::new(Arc::clone(&shared), inputs, 1, Duration::from_secs(1));
        let memory = Arc::new(());
        let op = TreeOp::Delete { path: "/1/a".to_owned(), dir: false, recursive: false };
        let mut request = Box::pin(handle.propose(Command::V2(op), None, Some(memory.clone())));
        assert!(request.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        drop(request);
        assert!(shared.waiters.lock().is_empty());
        assert_eq!(Arc::strong_count(&memory), 2);
        queue.try_iter().for_each(drop);
        assert_eq!(Arc::strong_count(&memory), 1);
    }

    #[tokio::test]
    async fn corrupt_alarm_rejects_client_writes() {
        let member = Member::bootstrap("n1", &["http://localhost:2380".to_owned()], "t");
        let id = member.id;
        let mut machine = Machine::bootstrap(Membership::bootstrap(vec![member]));
        let kind = crate::state_machine::AlarmKind::Corrupt;
        let text = "differs".to_owned();
        let command = Command::Alarm { member: id, kind, raise: true, text };
        let entry = CommandWithId { id: RequestId { member: 0, number: 0 }, command }.encode();
        machine.apply(crate::state_machine::Position { index: 9, term: 1 }, &entry).unwrap();
        let identity = MemberIdentity { cluster_id: 1, member_id: id };
        let shared = Arc::new(SharedState::new(identity, "test".to_owned(), machine));
        let (inputs, _queue) = std::sync::mpsc::sync_channel(16);
        let handle = MemberHandle::new(shared, inputs, 1, Duration::from_secs(1));
        let refusal = |op, user: Option<&str>| {
            let request = std::pin::pin!(handle.propose_v3(op, user.map(str::to_owned), None));
            match request.poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(Err(error)) => Some(error.cause),
                _ => None,
            }
        };
        let put = || v3::request::V3Op::Put(etcd_proto::etcdserverpb::PutRequest::default());
        assert_eq!(refusal(put(), Some("")).as_deref(), Some("etcdserver: corrupt cluster"));
        assert_eq!(refusal(v3::request::V3Op::RenewLease(1), Some("")), None);
        assert_eq!(refusal(put(), None), None, "internal writes must still be accepted");
    }

    #[test]
    fn reads_wake_the_raft_thread_once_until_it_asks_the_leader() {
        let member = Member::bootstrap("n1", &["http://localhost:2380".to_owned()], "t");
        let machine = Machine::bootstrap(Membership::bootstrap(vec![member]));
        let identity = MemberIdentity { cluster_id: 1, member_id: 2 };
        let shared = Arc::new(SharedState::new(identity, "test".to_owned(), machine));
        let (inputs, queue) = std::sync::mpsc::sync_channel(16);
        let handle = MemberHandle::new(shared, inputs, 1, Duration::from_secs(1));
        let early = [handle.join_reads().unwrap(), handle.clone().join_reads().unwrap()];
        let Ok(Input::Read(group)) = queue.try_recv() else { panic!("no read") };
        assert!(queue.try_recv().is_err());
        crate::consensus::replica::ReadWaiter::close(&group);
        let late = handle.join_reads().unwrap();
        group.serve();
        assert!(early.iter().all(|ready| *ready.borrow()) && !*late.borrow());
        drop(queue);
        assert!(late.has_changed().is_err(), "the read must fail when the raft thread stops");
    }
}
