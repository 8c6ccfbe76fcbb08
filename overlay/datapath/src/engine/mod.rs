//! Starts and stops the worker threads of the user-space data path. There is one worker for each queue of the
//! TAP device, and it moves packets between that queue and its UDP sockets.

mod outbox;
pub mod packet_io;
mod spin;
mod worker;

use std::fmt;
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use overlay_types::{Mtu, Vni, VtepMac};
use tracing::{error, info, warn};

use self::packet_io::Sockets;
use self::worker::{Common, Worker};
use crate::capture::Capture;
use crate::counters::Counters;
use crate::kernel::tap::Tap;
use crate::kernel::wait::{EventFd, pin_this_thread};
use crate::packet::decap::DecapSettings;
use crate::packet::encap::EncapSettings;
use crate::packet::forwarding::SharedTable;

/// The maximum number of datagrams in one send: `UDP_MAX_SEGMENTS` of kernels before 6.9.
const MAX_SEGMENTS: u16 = 64;

#[derive(Debug, Clone)]
pub struct EngineSettings {
    pub vni: Vni,
    /// The peers' UDP port.
    pub port: u16,
    pub mac: VtepMac,
    pub mtu: Mtu,
    /// How long a worker polls for packets before it sleeps; zero disables polling.
    pub spin: Duration,
    /// The CPUs to which the workers are pinned, round robin. If it is empty, they are not pinned.
    pub cpus: Vec<usize>,
    /// Whether frames must come from a known VTEP's MAC address and that VTEP's underlay address.
    pub source_check: bool,
    /// Whether the sockets support UDP GSO (`UDP_SEGMENT`).
    pub split_bursts: bool,
    /// Whether the TAP accepts UDP super-frames (GSO packets).
    pub udp_super_frames: bool,
}

/// One queue of the TAP device with its sockets. Each worker owns one.
#[derive(Debug)]
pub struct Queue {
    pub tap: Tap,
    pub sockets: Sockets,
}

impl Queue {
    /// Returns the descriptors that must stay open so that packets are queued during a restart, and closes
    /// the others.
    pub fn into_files(self) -> impl Iterator<Item = OwnedFd> {
        std::iter::once(self.tap.into()).chain(self.sockets.receive.into_files())
    }

    pub fn files(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        std::iter::once(self.tap.as_fd()).chain(self.sockets.receive.files())
    }
}

/// The running user-space data path. Dropping it stops and joins the workers, but keeps the device.
pub struct Engine {
    workers: Vec<Handle>,
    stop: Arc<AtomicBool>,
    /// The channel through which stopped workers return their queues.
    returned_queues: Receiver<Queue>,
}

struct Handle {
    thread: JoinHandle<()>,
    wake: Arc<EventFd>,
    counters: Arc<Counters>,
}

impl Engine {
    /// Starts a worker for each queue.
    ///
    /// # Errors
    /// Fails if a thread or an eventfd cannot be created.
    pub fn start(
        settings: &EngineSettings,
        queues: Vec<Queue>,
        table: &Arc<SharedTable>,
        capture: &Arc<Capture>,
    ) -> io::Result<Engine> {
        let (return_queue, returned_queues) = mpsc::channel();
        let mut engine =
            Engine { workers: Vec::with_capacity(queues.len()), stop: Arc::default(), returned_queues };
        for (number, queue) in queues.into_iter().enumerate() {
            let common = Common { table: table.clone(), capture: capture.clone(), stop: engine.stop.clone() };
            let counters = Arc::new(Counters::default());
            let wake = Arc::new(EventFd::new()?);
            let cpu = settings.cpus.get(number % settings.cpus.len().max(1)).copied();
            let encap = EncapSettings {
                vni: settings.vni,
                mtu: settings.mtu,
                mac: settings.mac,
                sockets: u32::try_from(queue.sockets.transmit.len()).unwrap_or(1).max(1),
                segments: if settings.split_bursts { MAX_SEGMENTS } else { 1 },
            };
            let decap = DecapSettings {
                vni: settings.vni,
                mtu: settings.mtu,
                mac: settings.mac,
                source_check: settings.source_check,
                udp_super_frames: settings.udp_super_frames,
            };
            let spin = settings.spin;
            let port = settings.port;
            let shared = (counters.clone(), wake.clone());
            let return_queue = return_queue.clone();
            let name = format!("datapath-{number}");
            let thread = thread::Builder::new().name(name).spawn(move || {
                pin(number, cpu);
                // Create the worker on its own thread, so that its memory is local to its CPU.
                let tap_and_sockets = (queue.tap, queue.sockets);
                let worker = Worker::new(tap_and_sockets, encap, decap, (spin, port), common, shared);
                match worker.run() {
                    // The engine may already have been dropped.
                    Ok((tap, sockets)) => drop(return_queue.send(Queue { tap, sockets })),
                    Err(error) => error!(worker = number, "a worker of the data path has stopped: {error}"),
                }
            })?;
            engine.workers.push(Handle { thread, wake, counters });
        }
        info!(workers = engine.workers.len(), "data path running");
        Ok(engine)
    }

    /// Stops and joins the workers, and returns their queues, which buffer packets from now on. The result is
    /// empty if any worker has failed.
    pub fn stop(&mut self) -> Vec<Queue> {
        self.stop.store(true, Ordering::Relaxed);
        for worker in &self.workers {
            worker.wake.wake();
        }
        let workers = self.workers.len();
        for worker in self.workers.drain(..) {
            let _ = worker.thread.join(); // a panic has been reported by its thread
        }
        let queues: Vec<Queue> = self.returned_queues.try_iter().collect();
        if queues.len() == workers { queues } else { Vec::new() }
    }

    /// Returns `false` once a worker has exited because its device was deleted.
    pub fn is_running(&self) -> bool {
        self.workers.iter().all(|worker| !worker.thread.is_finished())
    }

    /// The counters of each worker.
    pub fn counters(&self) -> Vec<Arc<Counters>> {
        self.workers.iter().map(|worker| worker.counters.clone()).collect()
    }
}

fn pin(worker: usize, cpu: Option<usize>) {
    if let Some(cpu) = cpu
        && let Err(error) = pin_this_thread(cpu)
    {
        warn!(
            worker,
            cpu,
            "flag -datapath-cpus: worker {worker} cannot be pinned to CPU {cpu} and runs unpinned: {error}"
        );
    }
}

impl fmt::Debug for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Engine").field("workers", &self.workers.len()).finish_non_exhaustive()
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.stop();
    }
}
