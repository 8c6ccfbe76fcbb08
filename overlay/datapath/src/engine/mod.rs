//! Starts and stops the worker threads of the user-space data path. There is one worker for each queue of the
//! TAP device, and it moves packets between that queue and its UDP sockets. The same workers carry VXLAN
//! (`vxlan`), and the layer 3 tunnels of the `udp` backend and the built-in WireGuard ([`ip_tunnel`]).

pub mod ip_tunnel;
mod outbox;
pub mod packet_io;
mod spin;
mod vxlan;
mod worker;

use std::fmt;
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use overlay_types::{Mtu, Vni, VtepMac};
use tracing::{error, info, warn};

use self::ip_tunnel::{Codec, IpTunnel};
use self::packet_io::Sockets;
use self::vxlan::{Common, Vxlan};
use self::worker::{Shared, Worker};
use crate::capture::Capture;
use crate::counters::Counters;
use crate::kernel::socket::{ReceiveSocket, TransmitSocket};
use crate::kernel::tap::{Tap, TapOffloads};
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
}

struct Handle {
    /// The thread returns its queue, unless it has failed.
    thread: JoinHandle<Option<Queue>>,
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
        let mut engine = Engine { workers: Vec::with_capacity(queues.len()), stop: Arc::default() };
        for (number, queue) in queues.into_iter().enumerate() {
            let common = Common { table: table.clone(), capture: capture.clone() };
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
            engine.spawn(move |shared| {
                pin(number, cpu);
                // Create the worker on its own thread, so that its memory is local to its CPU.
                let vxlan = Vxlan::new(encap, decap, port, common, shared.counters.clone());
                Worker::new(queue.tap, queue.sockets, vxlan, shared).run(spin)
            })?;
        }
        info!(workers = engine.workers.len(), "data path running");
        Ok(engine)
    }

    /// Starts one worker for a layer 3 tunnel, between a TUN device and a UDP socket.
    ///
    /// # Errors
    /// Fails if a thread or an eventfd cannot be created.
    pub fn start_ip_tunnel(
        (tun, offloads): (Tap, TapOffloads),
        (receive, transmit): (ReceiveSocket, TransmitSocket),
        codec: Box<dyn Codec>,
    ) -> io::Result<Engine> {
        let mut engine = Engine { workers: Vec::new(), stop: Arc::default() };
        engine.spawn(move |shared| {
            let tunnel = IpTunnel::new(codec, offloads, transmit.supports_gso());
            Worker::new(tun, Sockets { receive, transmit: vec![transmit] }, tunnel, shared).run_on_events()
        })?;
        Ok(engine)
    }

    fn spawn(
        &mut self,
        work: impl FnOnce(Shared) -> io::Result<(Tap, Sockets)> + Send + 'static,
    ) -> io::Result<()> {
        let number = self.workers.len();
        let counters = Arc::new(Counters::default());
        let wake = Arc::new(EventFd::new()?);
        let shared = Shared { stop: self.stop.clone(), counters: counters.clone(), wake: wake.clone() };
        let thread = thread::Builder::new().name(format!("datapath-{number}")).spawn(move || {
            let outcome = work(shared).map(|(tap, sockets)| Queue { tap, sockets });
            outcome
                .inspect_err(|error| {
                    error!(worker = number, "a worker of the data path has stopped: {error}");
                })
                .ok()
        })?;
        self.workers.push(Handle { thread, wake, counters });
        Ok(())
    }

    /// Wakes the workers. The worker of a layer 3 tunnel then calls [`Codec::flush`].
    pub fn wake(&self) {
        for worker in &self.workers {
            worker.wake.wake();
        }
    }

    /// Stops and joins the workers, and returns their queues, which buffer packets from now on. The result is
    /// empty if any worker has failed.
    pub fn stop(&mut self) -> Vec<Queue> {
        self.stop.store(true, Ordering::Relaxed);
        self.wake();
        let workers = self.workers.len();
        // A panic has been reported by its thread.
        let queues: Vec<Queue> =
            self.workers.drain(..).filter_map(|worker| worker.thread.join().ok()?).collect();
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
