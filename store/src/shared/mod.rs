//! The state that the threads of a member share with its client and peer ports.
//!
//! Request handlers propose commands and read keys through the [`handle`], within the [`limits`].
//! [`disk_space`] measures the free space. [`disk_status`] holds the disk alarm, and [`memory_status`] the
//! alarm for data that fills the memory. [`event_queue`] queues the
//! events for v2 watches, and [`watch_inbox`] and [`watch_outbox`] those for v3 watches. [`stats`] and
//! [`watch_totals`] hold counters. [`inputs`] defines the messages to the Raft thread, and [`read_group`]
//! batches linearizable reads into one such message. [`state_lock`] guards the replicated state.

pub mod disk_space;
pub mod disk_status;
pub mod event_queue;
pub mod handle;
pub mod inputs;
pub(crate) mod limits;
pub mod memory_status;
pub mod read_group;
pub mod state_lock;
pub mod stats;
pub mod watch_inbox;
pub mod watch_outbox;
pub mod watch_totals;

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use hyper::header::HeaderValue;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use self::disk_status::DiskStatus;
use self::event_queue::EventSender;
use self::inputs::{InlineRounds, Input, ReceivedState};
use self::memory_status::MemoryStatus;
use self::state_lock::StateLock;
use self::stats::StoreStats;
use self::watch_inbox::WatchInbox;
use crate::auth::Users;
use crate::auth::access::AuthEnabled;
use crate::auth::token::TokenSecret;
use crate::consensus::raft_node::Leadership;
use crate::consensus::replica::ProposalQueueFull;
use crate::keyspace::v2::{Hub, users};
use crate::keyspace::v3::lease::LeaseView;
use crate::metrics::Metrics;
use crate::os::clock::{now, now_ns, wall_clock};
use crate::state_machine::membership::{ClusterApi, Member};
use crate::state_machine::voters::{RoleChange, Voters};
use crate::state_machine::{AlarmKind, CommandResponse, Machine};
use crate::storage::checkpoint::MemberIdentity;
use crate::storage::raft_log::progress::AppendProgress;
use crate::storage::segments::{self, ArchiveSize, DiskArchive};
use crate::storage::snapshot::Snapshot;
use crate::tls::RevocationList;
use crate::wire::command::Command;
use crate::wire::version::EtcdVersion;

/// A copy of the membership in the applied state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberView {
    /// All members, including those that are being removed.
    pub members: Vec<Member>,
    /// The voters and learners.
    pub voters: Voters,
    /// The members that are being removed.
    pub leaving: Vec<u64>,
    /// The changes that raft's configuration still needs.
    pub steps: Vec<RoleChange>,
    /// Set once this member knows that it was removed. It holds the ID of the member that reported the
    /// removal, which may be this member.
    pub removed_by: Option<u64>,
}

/// The disk usage of an empty v3 keyspace: one block for its directory.
const EMPTY_BYTES: u64 = 4096;

/// State that the threads and the API share.
pub struct SharedState {
    pub member_id: u64,
    pub cluster_id: u64,
    /// The cluster id in hex, for response headers.
    pub cluster_header: HeaderValue,
    pub name: String,
    /// The version of etcd that this member reports.
    pub reported_version: EtcdVersion,
    /// The time at which this member started.
    pub started: SystemTime,
    /// The replicated state. Only one thread at a time applies entries to it.
    pub machine: StateLock<Machine>,
    /// The v2 watchers. Lock order: after `machine`.
    pub hub: Mutex<Hub<EventSender>>,
    /// The queue to the watch thread, for v3 watches.
    pub watches: Arc<WatchInbox>,
    /// The clients that wait for a proposal, by request number.
    pub waiters: Mutex<HashMap<u64, oneshot::Sender<ProposalResult>>>,
    /// See [`SharedState::try_run_inline`]. It is set once the Raft thread exists.
    pub inline_rounds: OnceLock<Arc<dyn InlineRounds>>,
    /// A snapshot that the apply thread took for the raft thread.
    pub snapshot: Mutex<Option<Snapshot>>,
    /// The states from the leader's snapshots, waiting for the apply thread to install them.
    pub received_states: Mutex<Vec<ReceivedState>>,
    /// The membership, for threads that must not wait for the lock of `machine`.
    pub members: watch::Sender<MemberView>,
    /// Index of the last applied entry.
    pub applied: AtomicU64,
    /// Whether the Raft thread has reads that wait for more entries to be applied, and must be woken when
    /// they are.
    pub reads_wait: AtomicBool,
    /// See [`SharedState::api`].
    api: AtomicU8,
    /// See [`SharedState::is_v3_auth_enabled`] and [`SharedState::is_v2_auth_enabled`].
    is_v3_auth_enabled: AtomicBool,
    is_v2_auth_enabled: AtomicBool,
    /// See [`SharedState::token_secret`].
    token_secret: AtomicU8,
    /// See [`SharedState::is_over_quota`].
    is_over_quota: AtomicBool,
    /// See [`SharedState::is_corrupt`].
    is_corrupt: AtomicBool,
    /// See [`SharedState::is_stalled`].
    is_stalled: AtomicBool,
    /// See [`SharedState::set_unwritten_bytes`].
    unwritten: AtomicU64,
    /// See [`SharedState::revision`].
    revision: AtomicI64,
    /// See [`SharedState::users`].
    users: Mutex<Arc<Users>>,
    /// See [`SharedState::v2_user`].
    v2_users: Mutex<BTreeMap<String, users::V2User>>,
    /// See [`SharedState::has_v3_keys`].
    has_v3_keys: AtomicBool,
    /// See [`SharedState::read_lease`].
    leases: Mutex<BTreeMap<i64, LeaseView>>,
    /// The earliest v3 lease expiry, or `i64::MAX` for none. See [`SharedState::next_lease_expiry`].
    next_lease_expiry: AtomicI64,
    /// The time of the last lease checkpoint, or 0 for none.
    lease_checkpoint: AtomicI64,
    /// When the next key expires, in nanoseconds of Unix time; `i64::MAX` for never: see
    /// [`SharedState::next_expiry`].
    next_expiry: AtomicI64,
    /// The current leader and term, and the time at which the leader last changed.
    pub leadership: watch::Sender<(Leadership, Instant)>,
    /// The certificates that this member refuses.
    pub revoked: Arc<RevocationList>,
    /// The disk alarm.
    pub disk: Arc<DiskStatus>,
    /// The memory alarm.
    pub memory: MemoryStatus,
    /// The progress of writing the Raft log to disk.
    pub log: Arc<AppendProgress>,
    /// How far the leader's clock is ahead of this member's, in nanoseconds.
    pub leader_ahead_ns: AtomicI64,
    /// The error that currently prevents the checkpoint from being written, if any.
    pub checkpoint_error: Mutex<Option<String>>,
    /// The v3 keyspace on disk.
    pub archive: Mutex<Option<Arc<DiskArchive>>>,
    /// Counters of the v2 API.
    pub stats: StoreStats,
    /// Counters for Prometheus.
    pub metrics: Metrics,
}

impl SharedState {
    /// Creates the shared state of a member that starts with `machine` and knows of no leader yet.
    pub fn new(identity: MemberIdentity, name: String, machine: Machine) -> SharedState {
        let watches = Arc::new(WatchInbox::new(machine.keyspace.revision()));
        let shared = SharedState {
            member_id: identity.member_id,
            cluster_id: identity.cluster_id,
            cluster_header: HeaderValue::from_str(&format!("{:x}", identity.cluster_id))
                .expect("hex digits are a valid header value"),
            name,
            reported_version: EtcdVersion::DEFAULT,
            started: wall_clock(),
            reads_wait: AtomicBool::new(false),
            api: AtomicU8::default(),
            is_v3_auth_enabled: AtomicBool::default(),
            token_secret: AtomicU8::default(),
            is_v2_auth_enabled: AtomicBool::default(),
            is_over_quota: AtomicBool::default(),
            is_corrupt: AtomicBool::default(),
            is_stalled: AtomicBool::default(),
            unwritten: AtomicU64::default(),
            revision: AtomicI64::default(),
            users: Mutex::default(),
            v2_users: Mutex::default(),
            has_v3_keys: AtomicBool::default(),
            leases: Mutex::default(),
            next_lease_expiry: AtomicI64::default(),
            lease_checkpoint: AtomicI64::default(),
            next_expiry: AtomicI64::default(),
            members: watch::Sender::default(),
            applied: AtomicU64::default(),
            machine: StateLock::new(machine),
            hub: Mutex::default(),
            watches,
            waiters: Mutex::default(),
            inline_rounds: OnceLock::new(),
            snapshot: Mutex::default(),
            received_states: Mutex::default(),
            leadership: watch::Sender::new((Leadership::default(), now())),
            revoked: Arc::default(),
            disk: Arc::default(),
            memory: MemoryStatus::default(),
            log: Arc::default(),
            leader_ahead_ns: AtomicI64::default(),
            checkpoint_error: Mutex::default(),
            archive: Mutex::default(),
            stats: StoreStats::default(),
            metrics: Metrics::default(),
        };
        shared.publish_new_state(&shared.machine.read());
        shared
    }

    /// Returns the body of `/version`, which both ports serve.
    pub fn version_body(&self) -> String {
        self.reported_version.body(&self.machine.read().membership.version)
    }

    /// Returns whether a client still waits for the proposal with this request number.
    pub fn is_awaited(&self, number: u64) -> bool {
        self.waiters.lock().contains_key(&number)
    }

    /// Handles an input on this thread if the Raft thread is idle. Under load, the queue is better, because
    /// its inputs share a round and its messages.
    ///
    /// # Errors
    /// Returns the input if it must be queued.
    pub fn try_run_inline(&self, input: Input) -> Result<(), Input> {
        match self.inline_rounds.get() {
            Some(rounds) => rounds.try_run(input),
            None => Err(input),
        }
    }

    /// Publishes the list of members, if it has changed.
    pub fn publish_members(&self, machine: &Machine) {
        let membership = &machine.membership;
        self.members.send_if_modified(|view| {
            let is_removed =
                membership.member(self.member_id).is_none() && machine.is_removed(self.member_id);
            let new_view = MemberView {
                members: membership.members().cloned().collect(),
                voters: membership.voters.clone(),
                leaving: membership.ids().into_iter().filter(|id| machine.is_removed(*id)).collect(),
                steps: machine.pending_role_changes(),
                removed_by: view.removed_by.or(is_removed.then_some(self.member_id)),
            };
            let begins_to_vote = |id: &&u64| new_view.voters.voters.contains(id);
            let promoted = view.voters.learners.iter().filter(begins_to_vote).count() as u64;
            self.metrics.promotions.inc_by(if self.leadership.borrow().0.is_leader { promoted } else { 0 });
            let has_changed = *view != new_view;
            *view = new_view;
            has_changed
        });
    }

    /// Publishes everything about a state that has been loaded, or has come from a snapshot.
    pub fn publish_new_state(&self, machine: &Machine) {
        let users = machine.keyspace.share_users();
        let leases = machine.keyspace.leases().iter().map(|(id, lease)| (id, lease.view(&users))).collect();
        *self.leases.lock() = leases;
        self.publish_revision(machine.keyspace.revision());
        self.publish_members(machine);
        self.publish_v2_users(machine);
        self.publish_state(machine);
    }

    /// Publishes the leases that have changed. This must precede [`SharedState::publish_state`].
    pub fn publish_leases(&self, machine: &mut Machine) {
        for (id, lease) in machine.keyspace.take_unpublished_leases() {
            // The lock is taken for each lease, because the Raft thread must not wait for all of them.
            let mut leases = self.leases.lock();
            match lease {
                Some(lease) => leases.insert(id, lease),
                None => leases.remove(&id),
            };
        }
    }

    /// Calls `read` with a lease of the applied state, if that exists. It does not wait for an entry that is
    /// being applied.
    pub fn read_lease<T>(&self, id: i64, read: impl FnOnce(&LeaseView) -> T) -> Option<T> {
        self.leases.lock().get(&id).map(read)
    }

    /// Publishes the revision of the v3 keyspace, before any client can learn of it in another way.
    pub fn publish_revision(&self, revision: i64) {
        self.revision.store(revision, Ordering::Release);
    }

    /// Returns the revision of the v3 keyspace. It does not wait for an entry that is being applied.
    pub fn revision(&self) -> i64 {
        self.revision.load(Ordering::Acquire)
    }

    /// Publishes the users and roles of the v3 API.
    pub fn publish_users(&self, machine: &Machine) {
        *self.users.lock() = machine.keyspace.share_users();
    }

    /// Publishes the users of the v2 API.
    pub fn publish_v2_users(&self, machine: &Machine) {
        *self.v2_users.lock() = users::V2Users(&machine.tree).all();
    }

    /// Returns a user of the v2 API. It does not wait for an entry that is being applied.
    pub fn v2_user(&self, name: &str) -> Option<users::V2User> {
        self.v2_users.lock().get(name).cloned()
    }

    /// Whether the v3 keyspace has any key. It does not wait for an entry that is being applied.
    pub fn has_v3_keys(&self) -> bool {
        self.has_v3_keys.load(Ordering::Acquire)
    }

    /// Copies the values that other threads read without the lock of `machine`.
    pub fn publish_state(&self, machine: &Machine) {
        self.set_unwritten_bytes(machine.keyspace.records().unwritten_bytes());
        self.memory.update(self.member_id, machine);
        self.api.store(machine.membership.api() as u8, Ordering::Release);
        self.publish_users(machine);
        self.has_v3_keys.store(!machine.keyspace.is_empty(), Ordering::Release);
        self.is_v3_auth_enabled.store(machine.keyspace.users().is_enabled, Ordering::Release);
        self.token_secret.store(machine.keyspace.users().token_secret() as u8, Ordering::Release);
        self.is_v2_auth_enabled.store(users::V2Users(&machine.tree).is_auth_enabled(), Ordering::Release);
        self.is_over_quota.store(machine.alarms.is_over_quota(), Ordering::Release);
        self.is_corrupt.store(machine.alarms.any(AlarmKind::Corrupt), Ordering::Release);
        self.next_lease_expiry
            .store(machine.keyspace.leases().next_expiry().unwrap_or(i64::MAX), Ordering::Release);
        self.lease_checkpoint.store(machine.keyspace.leases().checkpoint().unwrap_or(0), Ordering::Release);
        self.next_expiry.store(machine.tree.next_expiry().unwrap_or(i64::MAX), Ordering::Release);
        self.applied.store(machine.applied.index, Ordering::SeqCst);
    }

    /// Returns the command that raises or clears this member's `NOSPACE` alarm, if `machine` is out of date.
    pub fn pending_space_alarm(&self, machine: &Machine) -> Option<Command> {
        self.disk.pending_alarm(self.member_id, &machine.alarms, self.memory.is_full())
    }

    /// Returns the size of the v3 keyspace on disk and the part in use, including unwritten changes. The size
    /// is never 0, because clients and dashboards divide by it.
    pub fn keyspace_usage(&self) -> ArchiveSize {
        let unwritten = self.unwritten.load(Ordering::Relaxed);
        let ArchiveSize { size, in_use } =
            self.archive.lock().as_ref().map_or_default(|archive| archive.usage());
        let free = size.saturating_sub(in_use);
        let size = (size + unwritten).max(EMPTY_BYTES);
        ArchiveSize { size, in_use: size - free }
    }

    /// Records how many bytes of the v3 keyspace are not on disk yet.
    pub fn set_unwritten_bytes(&self, bytes: usize) {
        self.unwritten.store(bytes as u64, Ordering::Relaxed);
    }

    /// Waits until the last compaction has been written to disk. Until then, the compacted revisions count as
    /// space in use.
    ///
    /// This waits for a slow disk and for the responses that still read that history. It returns early if the
    /// disk cannot be written, because it may need the space that a defragmentation frees.
    pub async fn wait_for_compaction(&self) {
        const POLL: Duration = Duration::from_millis(50);
        let compacted = self.machine.read().keyspace.compacted();
        let is_written = || {
            let archive = self.archive.lock().clone();
            let Some(written) = archive.and_then(|archive| archive.summary()) else { return true };
            written.compacted >= compacted && self.machine.read().keyspace.has_removed(compacted)
        };
        let cannot_write = || self.checkpoint_error.lock().is_some() || self.disk.is_waiting_for_space();
        while !is_written() && !cannot_write() {
            tokio::time::sleep(POLL).await;
        }
    }

    /// Frees the disk space of v3 revisions that a compaction has removed. Takes seconds for a large
    /// keyspace; clients are served meanwhile.
    ///
    /// # Errors
    /// Returns [`segments::Error`]: the disk is full or faulty.
    pub fn defragment(&self) -> Result<(), segments::Error> {
        let archive = self.archive.lock().clone();
        archive.map_or(Ok(()), |archive| self.metrics.disk.defragment(|| archive.defragment()))
    }

    /// The leader's clock, in nanoseconds of Unix time. The remaining time to live of a key is computed from
    /// it.
    pub fn leader_now_ns(&self) -> i64 {
        now_ns().saturating_add(self.leader_ahead_ns.load(Ordering::Relaxed))
    }

    /// Returns the earliest v3 lease expiry on the leader's monotonic clock, if there are leases.
    pub fn next_lease_expiry(&self) -> Option<i64> {
        Some(self.next_lease_expiry.load(Ordering::Acquire)).filter(|at| *at < i64::MAX)
    }

    /// Returns the time of the last lease checkpoint, on the clock of the leader that proposed it.
    pub fn lease_checkpoint(&self) -> Option<i64> {
        Some(self.lease_checkpoint.load(Ordering::Acquire)).filter(|at| *at != 0)
    }

    /// Returns the APIs that all members can serve.
    pub fn api(&self) -> ClusterApi {
        let is_current = |api: &ClusterApi| *api as u8 == self.api.load(Ordering::Acquire);
        [ClusterApi::V2, ClusterApi::V3].into_iter().find(is_current).unwrap_or_default()
    }

    /// Whether the v3 API has authentication enabled.
    pub fn is_v3_auth_enabled(&self) -> bool {
        self.is_v3_auth_enabled.load(Ordering::Acquire)
    }

    /// Returns the users and roles of the v3 API. It does not wait for an entry that is being applied.
    pub fn users(&self) -> Arc<Users> {
        Arc::clone(&self.users.lock())
    }

    /// The state of the secret for tokens.
    pub fn token_secret(&self) -> TokenSecret {
        let is_current = |secret: &TokenSecret| *secret as u8 == self.token_secret.load(Ordering::Acquire);
        [TokenSecret::Short, TokenSecret::Missing].into_iter().find(is_current).unwrap_or(TokenSecret::Valid)
    }

    /// Whether the v3 keyspace of some member exceeds its quota.
    pub fn is_over_quota(&self) -> bool {
        self.is_over_quota.load(Ordering::Acquire)
    }

    /// Whether the alarm `CORRUPT` is raised, by a consistency check or by a client.
    pub fn is_corrupt(&self) -> bool {
        self.is_corrupt.load(Ordering::Acquire)
    }

    /// Whether this member cannot serve because of its disk: see
    /// [`Replica::is_stalled`](crate::consensus::replica::Replica::is_stalled).
    pub fn is_stalled(&self) -> bool {
        self.is_stalled.load(Ordering::Acquire)
    }

    /// Publishes whether this member is stalled. A change is logged, and wakes the subscribers of
    /// [`SharedState::leadership`].
    pub fn set_stalled(&self, is_stalled: bool) {
        if self.is_stalled.swap(is_stalled, Ordering::AcqRel) == is_stalled {
            return;
        }
        self.leadership.send_modify(|_| ());
        if is_stalled {
            tracing::warn!("the disk is stalled: sending clients to the other members");
        } else {
            tracing::info!("the disk is responding again: serving clients");
        }
    }

    /// Whether the v2 API has authentication enabled.
    pub fn is_v2_auth_enabled(&self) -> bool {
        self.is_v2_auth_enabled.load(Ordering::Acquire)
    }

    /// Which APIs have authentication enabled.
    pub fn auth_required(&self) -> AuthEnabled {
        AuthEnabled { v2: self.is_v2_auth_enabled(), v3: self.is_v3_auth_enabled() }
    }

    /// Returns the earliest expiry of a v2 key, in nanoseconds of Unix time.
    pub fn next_expiry(&self) -> Option<i64> {
        Some(self.next_expiry.load(Ordering::Acquire)).filter(|at| *at < i64::MAX)
    }
}

/// The result of a proposal: the state machine's response, or a rejection because too many proposals are
/// pending.
pub type ProposalResult = Result<CommandResponse, ProposalQueueFull>;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state_machine::membership::Membership;

    #[test]
    fn empty_keyspace_has_a_nonzero_size_that_is_all_in_use() {
        let machine = Machine::bootstrap(Membership::bootstrap(Vec::new()));
        let shared =
            SharedState::new(MemberIdentity { cluster_id: 1, member_id: 2 }, "test".to_owned(), machine);
        let empty = shared.keyspace_usage();
        assert!(empty.size > 0 && empty.in_use == empty.size);
        shared.set_unwritten_bytes(1 << 20);
        assert_eq!(shared.keyspace_usage().size, 1 << 20);
    }
}
