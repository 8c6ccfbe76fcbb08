//! Schedules the commands that a member proposes without a client request. The leader proposes the expiry of
//! v2 keys and v3 leases, the cluster version, the token secret, and consistency checks. Every member
//! proposes alarms about itself.
//!
//! The leader also tracks its [promises](super::lease_answers): lease renewals that it has acknowledged from
//! memory and must still write to the log.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::{Now, ReplicaSettings, StateBusy};
use crate::keyspace::v3::request::V3Op;
use crate::keyspace::v3::stored::LeaseTimes;
use crate::state_machine::membership::ClusterApi;
use crate::wire::command::Command;

/// How often the leader proposes the expiry of v2 keys. etcd uses the same period.
const EXPIRE_PERIOD: Duration = Duration::from_millis(500);
/// The maximum number of nodes that one `Expire` entry removes. Applying such an entry takes about 10 ms,
/// during which the state is locked.
pub const EXPIRE_BATCH_SIZE: u32 = 1000;
/// How often the leader records its clock in a lease checkpoint, if those are enabled. A leader change
/// extends a lease by at most this period.
const LEASE_CHECKPOINT_PERIOD: Duration = Duration::from_secs(5);
/// How often a member proposes an alarm until the applied state shows it.
const ALARM_PERIOD: Duration = Duration::from_secs(1);

/// The timers and in-flight proposals of the commands that a member proposes on its own.
#[derive(Debug)]
pub(super) struct MaintenanceScheduler {
    cluster_version: &'static str,
    expire_batch_size: u32,
    last_expire: Instant,
    expiry: Option<Expiry>,
    check_period: Option<Duration>,
    last_check: Instant,
    last_alarm: Instant,
    /// Whether this leader has proposed the cluster version, or has found it in the applied state.
    has_version: bool,
    leases: LeaseProposals,
    has_lease_checkpoints: bool,
    last_lease_checkpoint: Instant,
    lease_restart_delay: Duration,
    /// The start of the round in which this member has learned of the term, or has won its election.
    before_term: Instant,
    /// The index of the last entry that may contain a token secret.
    secret_index: u64,
}

/// The lease operations that this leader has proposed or promised in its term.
#[derive(Debug, Default)]
struct LeaseProposals {
    /// The last index when this term began. The timestamps in later entries come from this leader's clock.
    term_start_index: u64,
    /// The index of the entry with which this leader restarts the TTLs of all leases, or 0 if there were
    /// none. No lease expires before that.
    restart_index: Option<u64>,
    /// The index of the last entry about leases.
    proposed: u64,
    /// The time of each [promised](super::lease_answers) renewal that is not in the log yet, by lease.
    promised: BTreeMap<i64, i64>,
    /// The promised renewals that were proposed together with the entry at `proposed`.
    logged: BTreeMap<i64, i64>,
    /// The time in the entry at `proposed`, if it expires leases.
    expiry_ns: Option<i64>,
}

impl LeaseProposals {
    /// Whether all leases in the state at `applied` run by this leader's clock.
    fn are_restarted(&self, applied: u64) -> bool {
        self.restart_index.is_some_and(|index| index <= applied)
    }
}

/// An `Expire` entry that is proposed and not applied yet.
#[derive(Debug)]
struct Expiry {
    index: u64,
    now_ns: i64,
}

impl MaintenanceScheduler {
    pub(super) fn new(settings: &ReplicaSettings, now: Instant) -> MaintenanceScheduler {
        MaintenanceScheduler {
            cluster_version: settings.cluster_version,
            expire_batch_size: settings.expire_batch_size,
            last_expire: now,
            expiry: None,
            check_period: settings.check_period,
            last_check: now,
            last_alarm: now,
            has_version: false,
            leases: LeaseProposals::default(),
            has_lease_checkpoints: settings.lease_checkpoints,
            last_lease_checkpoint: now,
            lease_restart_delay: settings.lease_restart_delay,
            before_term: now,
            secret_index: 0,
        }
    }

    /// Forgets the in-flight proposals when the term or the leader changes, because they may never be
    /// committed. `last` is the last index of the log, and `before` is an instant in the previous term.
    pub(super) fn reset(&mut self, last: u64, before: Instant) {
        self.before_term = before;
        self.has_version = false;
        self.expiry = None;
        self.secret_index = last;
        self.leases = LeaseProposals { term_start_index: last, ..LeaseProposals::default() };
    }

    /// Returns the next `Expire` command, if one is due. `next_expiry` is the earliest expiry time of any
    /// key.
    ///
    /// A command is due every [`EXPIRE_PERIOD`] while any key has an expiry time. It is due at once if the
    /// last `Expire` entry reached its batch size and left expired keys behind. In that case the command
    /// reuses the timestamp of that entry, so that the series of batches ends even if the clock jumps.
    pub(super) fn expire(&mut self, now: Now, applied: u64, next_expiry: Option<i64>) -> Option<Command> {
        if self.expiry.as_ref().is_some_and(|expiry| expiry.index > applied) {
            return None;
        }

        let previous_ns = self.expiry.take().map(|expiry| expiry.now_ns);
        let next_expiry = next_expiry?;
        let now_ns = match previous_ns {
            Some(previous_ns) if next_expiry <= previous_ns => previous_ns,
            _ if now.monotonic - self.last_expire >= EXPIRE_PERIOD => now.wall_ns,
            _ => return None,
        };

        self.last_expire = now.monotonic;
        Some(Command::Expire { now_ns, most: self.expire_batch_size })
    }

    /// Records that an `Expire` command with the time `now_ns` was proposed at `index`.
    pub(super) fn record_expiry_proposed(&mut self, index: u64, now_ns: i64) {
        self.expiry = Some(Expiry { index, now_ns });
    }

    /// Whether an `Expire` entry is in flight. When it is applied, another one may be due.
    pub(super) fn is_expiring(&self) -> bool {
        self.expiry.is_some()
    }

    /// Returns the lease operations that are due, to be proposed together and in this order. `next_expiry` is
    /// when the next lease expires, and `lease_checkpoint` is the time of the last lease checkpoint.
    pub(super) fn leases(
        &mut self,
        now: Now,
        applied: u64,
        (next_expiry, lease_checkpoint): (Option<i64>, Option<i64>),
    ) -> Vec<V3Op> {
        // The applied state is out of date while entries of an earlier term, or about leases, are unapplied.
        if applied < self.leases.term_start_index.max(self.leases.proposed) {
            return Vec::new();
        }

        let Some(ends_ns) = next_expiry else {
            // There is no lease to restart or renew.
            self.leases.restart_index.get_or_insert(0);
            self.leases.promised.clear();
            return Vec::new();
        };

        if self.leases.restart_index.is_none() {
            // Renewals of this term may be in flight, with timestamps from this leader's clock. They must not
            // be treated as older than the lease checkpoint.
            let term = now.monotonic - self.before_term;
            let term_ns = i64::try_from(term.as_nanos()).unwrap_or(i64::MAX);
            let began_ns = now.steady_ns.saturating_sub(term_ns);
            return match lease_checkpoint {
                Some(at_ns) if self.has_lease_checkpoints => vec![V3Op::ResumeLeases(at_ns.min(began_ns))],
                // The previous leader may still be making promises.
                _ if term < self.lease_restart_delay => Vec::new(),
                _ => vec![V3Op::RestartLeases(())],
            };
        }

        if self.has_lease_checkpoints && now.monotonic - self.last_lease_checkpoint >= LEASE_CHECKPOINT_PERIOD
        {
            self.last_lease_checkpoint = now.monotonic;
            return vec![V3Op::CheckpointLeases(())];
        }

        // The promised renewals come first, so that those leases do not expire.
        let mut ops: Vec<V3Op> = self.leases.promised.keys().copied().map(V3Op::RenewLease).collect();
        if ends_ns <= now.steady_ns {
            ops.push(V3Op::ExpireLeases(self.expire_batch_size));
        }
        ops
    }

    /// Records that the operations from [`MaintenanceScheduler::leases`] were proposed, the last one at
    /// `index`. `ends_ns` is their timestamp if they expire leases.
    pub(super) fn record_leases_proposed(&mut self, index: u64, ends_ns: Option<i64>) {
        self.leases.logged = std::mem::take(&mut self.leases.promised);
        self.leases.expiry_ns = ends_ns;
        self.leases.proposed = index;
        self.leases.restart_index.get_or_insert(index);
    }

    /// Promises to renew `lease` before this leader expires any lease. `ends_ns` is its expiry time in the
    /// applied state. Returns `false` if an entry that is already in the log may expire it.
    ///
    /// Also returns `false` until this leader has restarted or resumed the TTLs, because the next leader
    /// could resume them from an earlier leader's lease checkpoint, which would lose the renewal.
    pub(super) fn promise(&mut self, lease: i64, ends_ns: i64, applied: u64, now_ns: i64) -> bool {
        if !self.leases.are_restarted(applied) {
            return false;
        }

        // An expiry that this leader has proposed may still end the lease.
        if applied < self.leases.proposed
            && self.leases.expiry_ns.is_some_and(|expiry_ns| ends_ns <= expiry_ns)
            && !self.leases.logged.contains_key(&lease)
        {
            return false;
        }

        self.leases.promised.insert(lease, now_ns);
        true
    }

    /// Returns the remaining time of a lease, including its promised renewals. `times` are those in the
    /// applied state. Returns `None` if it depends on a lease checkpoint from another leader's clock.
    pub(super) fn remaining_ns(
        &self,
        lease: i64,
        times: LeaseTimes,
        applied: u64,
        now_ns: i64,
    ) -> Option<i64> {
        let leases = &self.leases;
        if !leases.are_restarted(applied) {
            return (!self.has_lease_checkpoints).then(|| times.renewed_at(now_ns).remaining_ns(now_ns));
        }

        let logged = leases.logged.get(&lease).filter(|_| applied < leases.proposed);
        let renewed = leases.promised.get(&lease).or(logged).map(|at_ns| times.renewed_at(*at_ns));
        Some(times.remaining_ns(now_ns).max(renewed.map_or(0, |times| times.remaining_ns(now_ns))))
    }

    /// Returns whether an entry with a token secret may be in flight, from this leader or the previous one.
    pub(super) fn is_secret_in_flight(&self, applied: u64) -> bool {
        applied < self.secret_index
    }

    /// Records that a secret was proposed at `index`.
    pub(super) fn record_secret_proposed(&mut self, index: u64) {
        self.secret_index = index;
    }

    /// The next consistency check, if one is due. `next` returns it, or `None` if there is nothing to
    /// compare.
    pub(super) fn check(
        &mut self,
        now: Now,
        next: impl FnOnce() -> Result<Option<Command>, StateBusy>,
    ) -> Option<Command> {
        let period = self.check_period?;
        if now.monotonic - self.last_check < period {
            return None;
        }

        // If the state is locked, the check remains due.
        let next = next().ok()?;
        self.last_check = now.monotonic;
        next
    }

    /// The alarm that this member must raise or clear, if it is time to propose it (again).
    pub(super) fn pending_alarm(
        &mut self,
        now: Now,
        pending_alarm: impl FnOnce() -> Result<Option<Command>, StateBusy>,
    ) -> Option<Command> {
        if now.monotonic - self.last_alarm < ALARM_PERIOD {
            return None;
        }

        let pending_alarm = pending_alarm().ok()?;
        self.last_alarm = now.monotonic;
        pending_alarm
    }

    /// Returns the command that sets the cluster version or raises it to the v3 API, unless such a version is
    /// already applied or proposed. `applied_api` returns the API in the applied state.
    pub(super) fn version(&mut self, applied_api: impl FnOnce() -> ClusterApi) -> Option<Command> {
        if self.has_version || applied_api() == ClusterApi::V3 {
            self.has_version = true;
            return None;
        }
        Some(Command::SetClusterVersion(self.cluster_version.to_owned()))
    }

    /// Records that the command that [`MaintenanceScheduler::version`] returned was proposed.
    pub(super) fn record_version_proposed(&mut self) {
        self.has_version = true;
    }
}
