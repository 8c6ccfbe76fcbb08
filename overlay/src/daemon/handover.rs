//! Bridges the time between the exit of one overlayd process and the start of the next.
//!
//! The daemon and the fallback server share their DNS sockets, and the socket that owns the isolation tables,
//! with a child, `weft-handover`. That process sleeps until its parent stops or is killed. It then answers
//! DNS queries until the next one fetches the sockets.
//!
//! systemd's file descriptor store cannot hold the owner of the tables. A stop empties the store, and after a
//! downgrade nothing would remove the socket from it, so the tables could never be changed again.

use std::env;
use std::io::{self, Write as _};
use std::mem::ManuallyDrop;
use std::num::NonZeroU32;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use nix::libc::AF_NETLINK;
use nix::sys::prctl;
use nix::sys::signal::{SigEvent, SigevNotify, Signal};
use nix::sys::socket::{MsgFlags, recv};
use nix::sys::timer::{Expiration, Timer, TimerSetTimeFlags};
use nix::time::ClockId;
use overlay_api::config::Config;
use overlay_datapath::kernel::shared_files::{fetch, is_trusted, receive_files, send_files};
use overlay_types::Vni;
use socket2::SockRef;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use crate::catalog::Catalog;
use crate::dns::{DnsService, DnsSockets, EXIT_CHECK_INTERVAL, Role};
use crate::host::handover::{SOCKETS_CHANGED, TIMEOUT, socket_name};
use crate::host::kernel::nftables::owner::Nftables;
use crate::host::saved_config::read_config;
use crate::leases::load_snapshot;

/// The number of seconds for which the process waits. Only a unit with `KillMode=process` should set it.
const VARIABLE: &str = "WEFT_HANDOVER_SEC";
const PROCESS_NAME: &str = "weft-handover";
/// With this argument, the process exits successfully. Release 0.7.0 passes it to the binary that has
/// replaced its own, and hands its sockets over only if that succeeds.
const SUPPORT_QUERY: &str = "-supports-handover";
/// The delay before a process that has died is replaced.
const RESPAWN_DELAY: Duration = Duration::from_secs(1);
/// How long the process keeps answering while its successor loads the saved records.
const OVERLAP: Duration = Duration::from_millis(300);

/// Returns how long the handover process waits, or `None` if the handover is disabled.
fn lifetime() -> Option<Duration> {
    let seconds: NonZeroU32 = env::var(VARIABLE).ok()?.parse().ok()?;
    Some(Duration::from_secs(seconds.get().into()))
}

fn saved_vni(config: &Config) -> Option<Vni> {
    read_config(&config.persistent_file("config.json")).map(|network| network.backend.vni())
}

fn is_netlink(file: &OwnedFd) -> bool {
    SockRef::from(file).domain().is_ok_and(|domain| domain == AF_NETLINK.into())
}

/// Takes over the isolation tables from the handover process, if one runs, and returns its DNS sockets.
pub(super) fn take_over(config: &Config, nftables: &Nftables) -> Vec<OwnedFd> {
    let fetched = saved_vni(config).and_then(|vni| fetch(&socket_name(vni), TIMEOUT).ok());
    let (mut owners, sockets): (Vec<_>, _) = fetched.into_iter().flatten().partition(is_netlink);

    if lifetime().is_some()
        && config.dns.is_some()
        && let Err(error) = nftables.keep_socket(owners.pop())
    {
        debug!("the isolation tables cannot be handed over: {error}");
    }
    sockets
}

/// Keeps a handover process ready, with copies of the current sockets.
pub(super) struct Standby {
    stop: oneshot::Sender<()>,
    task: JoinHandle<bool>,
}

impl Standby {
    /// Returns `None` if the handover is disabled.
    pub(super) fn start(dns: &DnsService, nftables: Nftables) -> Option<Self> {
        lifetime()?;
        let (stop, stopping) = oneshot::channel();
        Some(Self { stop, task: tokio::spawn(keep_ready(dns.sockets(), nftables, stopping)) })
    }

    /// Wakes the process, and returns whether it now answers the DNS queries.
    pub(super) async fn hand_over(self) -> bool {
        drop(self.stop);
        matches!(timeout(TIMEOUT, self.task).await, Ok(Ok(true)))
    }
}

async fn keep_ready(sockets: DnsSockets, nftables: Nftables, mut stopping: oneshot::Receiver<()>) -> bool {
    let mut has_warned = false;
    loop {
        match supply_process(&sockets, &nftables, &mut stopping).await {
            // The process exits without a response if no overlayd will take the sockets.
            Ok(mut process) => return process.shutdown().await.is_ok() && process.read_u8().await.is_ok(),
            Err(error) if !has_warned => {
                warn!(
                    "{PROCESS_NAME}, which answers DNS queries during a restart, must be started again: \
                     {error}"
                );
                has_warned = true;
            }
            Err(error) => debug!("{PROCESS_NAME} must be started again: {error}"),
        }

        if timeout(RESPAWN_DELAY, &mut stopping).await.is_ok() {
            return false;
        }
    }
}

/// Starts a handover process, and sends it the sockets after each change. Returns its connection at the stop.
async fn supply_process(
    sockets: &DnsSockets,
    nftables: &Nftables,
    stopping: &mut oneshot::Receiver<()>,
) -> io::Result<tokio::net::UnixStream> {
    let (ours, theirs) = UnixStream::pair()?;
    ours.set_nonblocking(true)?;
    let connection = tokio::net::UnixStream::from_std(ours.try_clone()?)?;

    // This link still leads to the running release after an upgrade has replaced the file.
    let mut child = Command::new("/proc/self/exe")
        .arg0(PROCESS_NAME)
        .env_remove("NOTIFY_SOCKET")
        .env_remove(weft_common::watchdog::VARIABLE)
        .args(env::args_os().skip(1))
        .stdin(OwnedFd::from(theirs))
        .spawn()?;

    loop {
        let mut files = sockets.copies();
        files.extend(nftables.kept_socket());
        if let Err(error) = send_files(&ours, &files) {
            // The end of the connection would wake the process.
            child.kill().await?;
            return Err(error.into());
        }
        drop(files);

        tokio::select! {
            biased;
            () = SOCKETS_CHANGED.notified() => {}
            _ = &mut *stopping => return Ok(connection),
            status = child.wait() => return Err(io::Error::other(status?.to_string())),
        }
    }
}

/// Returns whether another overlayd only asks whether this release supports the handover.
pub fn is_support_query() -> bool {
    env::args_os().eq([PROCESS_NAME, SUPPORT_QUERY])
}

/// Returns whether overlayd has started this process for a handover.
pub fn is_handover_process() -> bool {
    env::args_os().next().is_some_and(|name| name == PROCESS_NAME)
}

/// Runs the handover process until a successor has its sockets, or its lifetime is over.
///
/// # Errors
/// Fails if the standard input does not deliver the sockets.
pub fn run_handover(config: &Config) -> LocalBoxFuture<'_, io::Result<()>> {
    Box::pin(async move {
        // If this process is stopped while it sleeps, it must still notice the end of its parent.
        prctl::set_pdeathsig(Signal::SIGCONT)?;
        prctl::set_name(&std::ffi::CString::new(PROCESS_NAME)?)?;

        let mut parent = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        let files = receive_until_closed(&parent)?;

        // No watchdog covers this process, and if it hung, no successor could change the isolation tables.
        kill_self_after(lifetime().unwrap_or_default() + 2 * TIMEOUT)?;

        // Listen first, because systemd may already be starting the successor.
        let Some(vni) = saved_vni(config) else { return Ok(()) };
        let listener = UnixListener::bind_addr(&SocketAddr::from_abstract_name(socket_name(vni))?)?;
        // A host without a snapshot is leaving its cluster.
        if files.is_empty() || load_snapshot(config).is_none() {
            return Ok(());
        }

        let sockets = files.iter().filter(|file| !is_netlink(file)).map(OwnedFd::try_clone);
        let sockets = sockets.collect::<io::Result<_>>()?;
        let catalog = Catalog::start_read_only(config);
        let dns = DnsService::start(config, catalog.as_ref(), Role::Fallback, &mut Vec::new(), sockets);
        // The sockets are still needed if the parent is gone.
        parent.write_all(&[0]).ok();

        let Ok(successor) = timeout(lifetime().unwrap_or_default(), pass_on(listener, files)).await else {
            return Ok(());
        };
        // `dismiss` waits for the end of this connection.
        let _successor = successor?;

        sleep(OVERLAP).await;
        if let Some(dns) = dns {
            dns.stop_reading();
            // The last read may still return a query that has to be forwarded.
            sleep(EXIT_CHECK_INTERVAL).await;
            dns.stop().await;
        }
        Ok(())
    })
}

/// Has the kernel send SIGKILL, which is the only signal that ends a stopped process.
fn kill_self_after(delay: Duration) -> io::Result<()> {
    let kill = SigEvent::new(SigevNotify::SigevSignal { signal: Signal::SIGKILL, si_value: 0 });

    // Dropping the timer would cancel it.
    let mut timer = ManuallyDrop::new(Timer::new(ClockId::CLOCK_MONOTONIC, kill)?);
    Ok(timer.set(Expiration::OneShot(delay.into()), TimerSetTimeFlags::empty())?)
}

/// Blocks until the parent stops or dies, and returns the last sockets that it has sent.
fn receive_until_closed(parent: &UnixStream) -> io::Result<Vec<OwnedFd>> {
    let mut files = Vec::new();
    while recv(parent.as_raw_fd(), &mut [0], MsgFlags::MSG_PEEK)? > 0 {
        files = receive_files(parent.as_fd())?;
    }
    Ok(files)
}

/// Sends the descriptors to the first trusted client, and returns its connection.
async fn pass_on(listener: UnixListener, files: Vec<OwnedFd>) -> io::Result<UnixStream> {
    listener.set_nonblocking(true)?;
    let listener = tokio::net::UnixListener::from_std(listener)?;
    loop {
        let client = listener.accept().await?.0.into_std()?;
        if is_trusted(&client) && send_files(&client, &files).is_ok() {
            return Ok(client);
        }
    }
}
