//! The Prometheus metrics for applying committed Raft entries and for disk work: checkpoints, snapshots,
//! backups, hashes, defragmentation and compaction.

use std::time::{Duration, Instant};

use prometheus::{Histogram, HistogramVec, IntCounter, IntGauge};

use super::factory::{Buckets, MetricFactory};
use crate::os::clock::{self, now, wall_clock};

const WRITE_BUCKETS: Buckets = (0.001, 14);
const HASH_BUCKETS: Buckets = (0.01, 15);
const APPLY_BUCKETS: Buckets = (0.0001, 20);
/// The apply duration above which etcd counts an entry as slow.
const SLOW: Duration = Duration::from_millis(100);

/// Records how long committed entries take to apply. Only the apply thread uses it, so it can cache the
/// histogram for each set of labels.
#[derive(Debug, Clone)]
pub struct ApplyTimes {
    all: HistogramVec,
    slow: IntCounter,
    cached: Vec<(CommandLabel, Histogram)>,
}

/// The API and name of a command, and whether it has succeeded.
type CommandLabel = ((&'static str, &'static str), bool);

impl ApplyTimes {
    pub(super) fn new(factory: &MetricFactory) -> ApplyTimes {
        ApplyTimes {
            all: factory.histograms(
                "etcd_server_apply_duration_seconds",
                "Time that committed entries took to be applied.",
                &["op", "success", "version"],
                Some(APPLY_BUCKETS),
            ),
            slow: factory.counter("etcd_server_slow_apply_total", "Entries that took more than 100 ms."),
            cached: Vec::new(),
        }
    }

    /// Records an applied entry. `name` is the API version and the name of its command.
    pub fn add(&mut self, name: (&'static str, &'static str), is_success: bool, took: Duration) {
        self.slow.inc_by(u64::from(took > SLOW));
        let key = (name, is_success);
        let at = self.cached.iter().position(|(known, _)| *known == key).unwrap_or_else(|| {
            let (version, op) = name;
            let success = if is_success { "true" } else { "false" };
            self.cached.push((key, self.all.with_label_values(&[op, success, version])));
            self.cached.len() - 1
        });
        self.cached[at].1.observe(took.as_secs_f64());
    }
}

/// The metrics of a member's disk operations.
#[derive(Debug)]
pub struct DiskWork {
    /// The duration of writes of the applied state.
    pub state_writes: Histogram,
    /// The time to make the state durable, so that the Raft log can be truncated.
    saves: Histogram,
    /// The part of that time that is spent in syncing the state's files.
    syncs: Histogram,
    /// The time to install a snapshot from the leader.
    pub installs: Histogram,
    /// Whether a snapshot is being installed.
    pub is_installing: IntGauge,
    /// The duration of backups, until the client has received all data.
    pub backups: Histogram,
    /// The time to hash the current v3 keyspace.
    pub hashes: Histogram,
    /// The time to hash the v3 keyspace at a given revision.
    pub past_hashes: Histogram,
    defragmentations: Histogram,
    is_defragmenting: IntGauge,
    compaction: CompactionWork,
}

/// The metrics for removing compacted revisions, first from memory and then from disk.
#[derive(Debug)]
struct CompactionWork {
    /// How long each step blocks other threads. Both of etcd's histograms get the same samples, because keys
    /// and their records are removed in the same steps.
    pauses: [Histogram; 2],
    totals: Histogram,
    removed: IntCounter,
    last: IntGauge,
}

impl DiskWork {
    pub(super) fn new(factory: &MetricFactory) -> DiskWork {
        DiskWork {
            state_writes: factory.histogram(
                "etcd_disk_backend_commit_duration_seconds",
                "Duration of writes of the applied state.",
                WRITE_BUCKETS,
            ),
            saves: factory.histogram(
                "etcd_debugging_snap_save_total_duration_seconds",
                "Time to make the state durable, so that the raft log can be truncated.",
                WRITE_BUCKETS,
            ),
            syncs: factory.histogram(
                "etcd_snap_fsync_duration_seconds",
                "Duration of syncs of the state's files.",
                WRITE_BUCKETS,
            ),
            installs: factory.histogram(
                "etcd_snap_db_save_total_duration_seconds",
                "Time to install a snapshot from the leader.",
                (0.1, 10),
            ),
            is_installing: factory.gauge(
                "etcd_server_snapshot_apply_in_progress_total",
                "Whether a snapshot from the leader is being installed.",
            ),
            backups: factory.histogram(
                "etcd_disk_backend_snapshot_duration_seconds",
                "Duration of backups, until the client has received all data.",
                (0.01, 17),
            ),
            hashes: factory.histogram(
                "etcd_mvcc_hash_duration_seconds",
                "Time to hash the v3 keyspace.",
                HASH_BUCKETS,
            ),
            past_hashes: factory.histogram(
                "etcd_mvcc_hash_rev_duration_seconds",
                "Time to hash the v3 keyspace at a revision.",
                HASH_BUCKETS,
            ),
            defragmentations: factory.histogram(
                "etcd_disk_backend_defrag_duration_seconds",
                "Duration of defragmentations.",
                (0.1, 13),
            ),
            is_defragmenting: factory
                .gauge("etcd_disk_defrag_inflight", "Whether a defragmentation is in progress."),
            compaction: CompactionWork::new(factory),
        }
    }

    /// Records how long it took to make the state durable, and how much of that time the sync took.
    pub fn saved(&self, save_start: Instant, sync_start: Instant) {
        let ended = now();
        self.saves.observe((ended - save_start).as_secs_f64());
        self.syncs.observe((ended - sync_start).as_secs_f64());
    }

    /// Runs `work` and records it as a defragmentation.
    pub fn defragment<T>(&self, work: impl FnOnce() -> T) -> T {
        let _timer = self.defragmentations.start_timer();
        self.is_defragmenting.inc();
        let done = work();
        self.is_defragmenting.dec();
        done
    }

    /// Starts measuring the removal of compacted revisions.
    pub fn compaction(&self) -> Compaction<'_> {
        Compaction { work: &self.compaction, started_at: now(), removed: 0 }
    }
}

impl CompactionWork {
    fn new(factory: &MetricFactory) -> CompactionWork {
        let pauses = [("db", "revisions", 1.0, 13), ("index", "keys", 0.5, 14)].map(
            |(component, items, start, count)| {
                let name = format!("etcd_debugging_mvcc_{component}_compaction_pause_duration_milliseconds");
                let help = format!("Time for which other threads waited while a compaction removed {items}.");
                factory.histogram(&name, &help, (start, count))
            },
        );
        CompactionWork {
            pauses,
            totals: factory.histogram(
                "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
                "Total time that a compaction took to remove revisions.",
                (100.0, 14),
            ),
            removed: factory.counter(
                "etcd_debugging_mvcc_db_compaction_keys_total",
                "Revisions of keys that compactions have removed.",
            ),
            last: factory.gauge(
                "etcd_debugging_mvcc_db_compaction_last",
                "When the last compaction ended, Unix time.",
            ),
        }
    }
}

/// Measures a compaction in progress. Dropping it records the totals, if anything was removed.
#[derive(Debug)]
pub struct Compaction<'a> {
    work: &'a CompactionWork,
    started_at: Instant,
    removed: u64,
}

impl Compaction<'_> {
    /// Records a step that removed this many revisions. Other threads were blocked during the step.
    pub fn step(&mut self, started_at: Instant, removed: usize) {
        self.removed += removed as u64;
        self.work.pauses.iter().for_each(|pauses| pauses.observe(elapsed_ms(started_at)));
    }
}

impl Drop for Compaction<'_> {
    fn drop(&mut self) {
        if self.removed > 0 {
            self.work.totals.observe(elapsed_ms(self.started_at));
            self.work.removed.inc_by(self.removed);
            let seconds = clock::unix_seconds(wall_clock());
            self.work.last.set(i64::try_from(seconds).unwrap_or_default());
        }
    }
}

fn elapsed_ms(started_at: Instant) -> f64 {
    now().duration_since(started_at).as_secs_f64() * 1000.0
}
