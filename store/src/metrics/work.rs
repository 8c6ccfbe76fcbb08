//! Counts what a member does with committed entries, and on disk.

use std::time::{Duration, Instant};

use prometheus::{Histogram, HistogramVec, IntCounter, IntGauge};

use super::make::{Buckets, Maker};
use crate::os::clock::{self, now, wall_clock};

const WRITE_BUCKETS: Buckets = (0.001, 14);
const HASH_BUCKETS: Buckets = (0.01, 15);
const APPLY_BUCKETS: Buckets = (0.0001, 20);
/// From here on etcd calls an entry slow.
const SLOW: Duration = Duration::from_millis(100);

/// How long committed entries take. For the apply thread alone, which keeps the histograms that it has found by their labels.
#[derive(Debug, Clone)]
pub struct ApplyTimes {
    all: HistogramVec,
    slow: IntCounter,
    known: Vec<(CommandLabel, Histogram)>,
}

/// The API and name of a command, and whether it has succeeded.
type CommandLabel = ((&'static str, &'static str), bool);

impl ApplyTimes {
    pub(super) fn new(make: &Maker) -> ApplyTimes {
        ApplyTimes {
            all: make.histograms(
                "etcd_server_apply_duration_seconds",
                "Time that committed entries took to be applied.",
                &["op", "success", "version"],
                Some(APPLY_BUCKETS),
            ),
            slow: make.counter("etcd_server_slow_apply_total", "Entries that took more than 100 ms."),
            known: Vec::new(),
        }
    }

    /// An entry was applied: the API and name of its command, and whether it has succeeded.
    pub fn add(&mut self, name: (&'static str, &'static str), is_success: bool, took: Duration) {
        self.slow.inc_by(u64::from(took > SLOW));
        let key = (name, is_success);
        let at = self.known.iter().position(|(known, _)| *known == key).unwrap_or_else(|| {
            let (version, op) = name;
            let success = if is_success { "true" } else { "false" };
            self.known.push((key, self.all.with_label_values(&[op, success, version])));
            self.known.len() - 1
        });
        self.known[at].1.observe(took.as_secs_f64());
    }
}

#[derive(Debug)]
pub struct DiskWork {
    /// Writes of the applied state.
    pub state_writes: Histogram,
    /// Making the state durable, so that the log can be cut; and the sync alone.
    saves: Histogram,
    syncs: Histogram,
    /// Replacing the state by the leader's.
    pub installs: Histogram,
    /// Whether that is going on.
    pub is_installing: IntGauge,
    /// Backups, until the client has all of them.
    pub backups: Histogram,
    /// Hashes of the v3 keyspace as it is now.
    pub hashes: Histogram,
    /// Those at a revision.
    pub past_hashes: Histogram,
    defragmentations: Histogram,
    is_defragmenting: IntGauge,
    compaction: CompactionWork,
}

/// Removing from memory, and then from disk, what a compaction has made unreadable.
#[derive(Debug)]
struct CompactionWork {
    /// How long others wait: the keys and their records go in the same steps.
    pauses: [Histogram; 2],
    totals: Histogram,
    removed: IntCounter,
    last: IntGauge,
}

impl DiskWork {
    pub(super) fn new(make: &Maker) -> DiskWork {
        DiskWork {
            state_writes: make.histogram(
                "etcd_disk_backend_commit_duration_seconds",
                "Time of writes of the applied state.",
                WRITE_BUCKETS,
            ),
            saves: make.histogram(
                "etcd_debugging_snap_save_total_duration_seconds",
                "Time in which the state was made durable, so that the raft log can be cut.",
                WRITE_BUCKETS,
            ),
            syncs: make.histogram(
                "etcd_snap_fsync_duration_seconds",
                "Time of syncs of the state's files for that.",
                WRITE_BUCKETS,
            ),
            installs: make.histogram(
                "etcd_snap_db_save_total_duration_seconds",
                "Time in which the leader's state was written in the place of this member's.",
                (0.1, 10),
            ),
            is_installing: make.gauge(
                "etcd_server_snapshot_apply_in_progress_total",
                "Whether the leader's state is taking the place of this member's.",
            ),
            backups: make.histogram(
                "etcd_disk_backend_snapshot_duration_seconds",
                "Time of backups, until the client had all of them.",
                (0.01, 17),
            ),
            hashes: make.histogram(
                "etcd_mvcc_hash_duration_seconds",
                "Time of hashes of the v3 keyspace.",
                HASH_BUCKETS,
            ),
            past_hashes: make.histogram(
                "etcd_mvcc_hash_rev_duration_seconds",
                "Time of hashes of the v3 keyspace at a revision.",
                HASH_BUCKETS,
            ),
            defragmentations: make.histogram(
                "etcd_disk_backend_defrag_duration_seconds",
                "Time of defragmentations.",
                (0.1, 13),
            ),
            is_defragmenting: make
                .gauge("etcd_disk_defrag_inflight", "Whether a defragmentation is going on."),
            compaction: CompactionWork::new(make),
        }
    }

    /// The state was made durable: that has `begun` then, and the sync at `syncing`.
    pub fn saved(&self, begun: Instant, syncing: Instant) {
        let ended = now();
        self.saves.observe((ended - begun).as_secs_f64());
        self.syncs.observe((ended - syncing).as_secs_f64());
    }

    /// Carries out a defragmentation.
    pub fn defragment<T>(&self, work: impl FnOnce() -> T) -> T {
        let _timer = self.defragmentations.start_timer();
        self.is_defragmenting.inc();
        let done = work();
        self.is_defragmenting.dec();
        done
    }

    /// Begins to remove what a compaction has made unreadable, if there is anything.
    pub fn compaction(&self) -> Compaction<'_> {
        Compaction { work: &self.compaction, begun: now(), removed: 0 }
    }
}

impl CompactionWork {
    fn new(make: &Maker) -> CompactionWork {
        let pauses =
            [("db", "revisions", 1.0, 13), ("index", "keys", 0.5, 14)].map(|(of, what, start, count)| {
                let name = format!("etcd_debugging_mvcc_{of}_compaction_pause_duration_milliseconds");
                let help = format!("Time for which others waited while a compaction removed {what}.");
                make.histogram(&name, &help, (start, count))
            });
        CompactionWork {
            pauses,
            totals: make.histogram(
                "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
                "Time in which a compaction removed revisions.",
                (100.0, 14),
            ),
            removed: make.counter(
                "etcd_debugging_mvcc_db_compaction_keys_total",
                "Revisions of keys that compactions have removed.",
            ),
            last: make.gauge("etcd_debugging_mvcc_db_compaction_last", "When the last one ended, Unix time."),
        }
    }
}

/// A compaction under way. It counts when it ends, if it has removed anything.
#[derive(Debug)]
pub struct Compaction<'a> {
    work: &'a CompactionWork,
    begun: Instant,
    removed: u64,
}

impl Compaction<'_> {
    /// Records a step that started at `begun` and removed this many revisions. Other threads have waited for it.
    pub fn step(&mut self, begun: Instant, removed: usize) {
        self.removed += removed as u64;
        self.work.pauses.iter().for_each(|pauses| pauses.observe(milliseconds(begun)));
    }
}

impl Drop for Compaction<'_> {
    fn drop(&mut self) {
        if self.removed > 0 {
            self.work.totals.observe(milliseconds(self.begun));
            self.work.removed.inc_by(self.removed);
            let seconds = clock::unix_seconds(wall_clock());
            self.work.last.set(i64::try_from(seconds).unwrap_or_default());
        }
    }
}

fn milliseconds(begun: Instant) -> f64 {
    now().duration_since(begun).as_secs_f64() * 1000.0
}
