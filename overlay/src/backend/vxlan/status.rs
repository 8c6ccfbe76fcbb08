//! Holds the engine (the worker threads) of the user-space VXLAN data path, and builds its report for the
//! status socket.

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock to report the uptime")]

use std::sync::{Arc, Mutex};
use std::time::Instant;

use overlay_api::config::DatapathOptions;
use overlay_datapath::capture::Capture;
use overlay_datapath::counters::{DropReason, Snapshot};
use overlay_datapath::engine::{Engine, Queue};
use overlay_datapath::packet::forwarding::{ForwardingTable, SharedTable};
use overlay_datapath::status::{self, Feature, Report, Source};

use crate::backend::status::DeviceStatus;
use crate::host::kernel::device_counts;
use crate::host::system::mutex::lock;

/// The status of the user-space data path. It holds everything that survives a restart of the engine.
pub(super) struct EngineStatus {
    pub(super) device: DeviceStatus,
    pub(super) table: Arc<SharedTable>,
    pub(super) capture: Arc<Capture>,
    settings: status::Settings,
    started_at: Instant,
    workers: Mutex<Workers>,
}

/// The running engine, if there is one, and the accumulated counters of the engines that ran before it.
#[derive(Default)]
struct Workers {
    engine: Option<Engine>,
    tier: status::Tier,
    features: Vec<Feature>,
    past: Vec<Snapshot>,
    queue_drops: QueueDrops,
}

/// Packets that the device dropped because its queue was full.
#[derive(Default)]
struct QueueDrops {
    sum: u64,
    /// The kernel's counter when it was last read.
    last: u64,
}

impl QueueDrops {
    /// Adds the counter's increase. The counter restarts at zero when the device is replaced.
    fn update(&mut self, counter: u64) -> u64 {
        self.sum += counter.checked_sub(self.last).unwrap_or(counter);
        self.last = counter;
        self.sum
    }
}

impl Workers {
    fn totals(&self) -> Vec<Snapshot> {
        let mut all = self.past.clone();
        let counters = self.engine.as_ref().map_or_default(Engine::counters);
        all.resize(all.len().max(counters.len()), Snapshot::default());
        for (sum, counters) in all.iter_mut().zip(counters) {
            sum.add(&counters.snapshot());
        }
        all
    }
}

impl EngineStatus {
    /// Creates a status with no engine and an empty forwarding table.
    pub(super) fn new(device: DeviceStatus, options: &DatapathOptions) -> Self {
        // Exclude the packets that an existing device dropped before this run.
        let queue_drops = QueueDrops { sum: 0, last: kernel_drops(&device.report().device).unwrap_or(0) };
        Self {
            device,
            table: Arc::new(SharedTable::new(ForwardingTable::from_entries([]))),
            capture: Arc::new(Capture::new()),
            settings: status::Settings {
                queues: options.queues,
                spin_us: u64::try_from(options.spin.as_micros()).unwrap_or(u64::MAX),
                cpus: options.cpus.clone(),
                source_check: options.source_check,
                ..status::Settings::default()
            },
            started_at: Instant::now(),
            workers: Mutex::new(Workers { queue_drops, ..Workers::default() }),
        }
    }

    /// Takes over a running engine.
    pub(super) fn start(&self, engine: Engine, tier: status::Tier, features: Vec<Feature>) {
        let mut workers = lock(&self.workers);
        workers.engine = Some(engine);
        workers.tier = tier;
        workers.features = features;
    }

    /// Records why the kernel's VXLAN device is not used.
    pub(super) fn set_reason(&self, reason: &str) {
        reason.clone_into(&mut lock(&self.workers).tier.reason);
    }

    /// Stops the engine, if there is one, and waits for it to exit. Its counters are kept. Returns the queues
    /// from [`Engine::stop`].
    pub(super) fn stop(&self) -> Vec<Queue> {
        let mut workers = lock(&self.workers);
        workers.past = workers.totals();
        workers.engine.take().map_or_default(|mut engine| engine.stop())
    }

    /// Whether an engine runs with all its workers.
    pub(super) fn is_running(&self) -> bool {
        lock(&self.workers).engine.as_ref().is_some_and(Engine::is_running)
    }
}

impl Source for EngineStatus {
    fn report(&self) -> Report {
        let report = self.device.report();
        let (tier, features, counted, queue_drops) = {
            let mut workers = lock(&self.workers);
            let last = workers.queue_drops.last;
            let queue_drops = workers.queue_drops.update(kernel_drops(&report.device).unwrap_or(last));
            (workers.tier.clone(), workers.features.clone(), workers.totals(), queue_drops)
        };
        let engine = status::Engine {
            running: self.is_running(),
            uptime_ms: u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX),
            capturing: self.capture.is_on(),
            settings: self.settings.clone(),
            tier,
            features,
            ..status::Engine::default()
        };
        let engine = engine.with_workers(counted).with_dropped(DropReason::QueueFull, queue_drops);
        Report { engine: Some(engine.with_peers(&self.table.current())), ..report }
    }

    fn capture(&self) -> Option<Arc<Capture>> {
        Some(Arc::clone(&self.capture))
    }
}

/// The kernel's count of packets to peers that the device has dropped; `None` if there is no such device in
/// this thread's network namespace.
fn kernel_drops(device: &str) -> Option<u64> {
    Some(device_counts::read().get(device)?.sent.dropped)
}

/// Returns the kernel's count of packets from peers that a router marked as congested although they are not
/// ECN-capable, or `None` if the device does not exist.
pub(super) fn ecn_mismatches(device: &str) -> Option<u64> {
    Some(device_counts::read().get(device)?.frame_errors)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drop_count_survives_a_recreated_device() {
        let mut queue_drops = QueueDrops { sum: 0, last: 100 };
        let seen: Vec<u64> = [100, 103, 2, 5].into_iter().map(|now| queue_drops.update(now)).collect();
        assert_eq!(seen, [0, 3, 5, 8]);
    }
}
