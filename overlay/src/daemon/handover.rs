//! Bridges the time between the exit of one overlayd process and the start of the next.
//!
//! Before the daemon or the fallback server exits, it passes its DNS sockets and the socket that owns the
//! isolation tables to a child, `weft-handover`. That process answers DNS queries until the next one fetches
//! the sockets.
//!
//! systemd's file descriptor store cannot hold the owner of the tables. A stop empties the store, and after a
//! downgrade nothing would remove the socket from it, so the tables could never be changed again.

use std::env;
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use nix::libc::AF_NETLINK;
use overlay_api::config::Config;
use overlay_datapath::kernel::shared_files::{fetch, is_trusted, receive_files, send_files};
use overlay_types::Vni;
use socket2::SockRef;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use crate::catalog::Catalog;
use crate::dns::{DnsService, EXIT_CHECK_INTERVAL, Role};
use crate::host::handover::{TIMEOUT, socket_name};
use crate::host::saved_config::read_config;
use crate::isolation::owner;
use crate::leases::load_snapshot;

/// The number of seconds for which the process waits. Only a unit with `KillMode=process` should set it.
const VARIABLE: &str = "WEFT_HANDOVER_SEC";
const PROCESS_NAME: &str = "weft-handover";
/// How long the process keeps answering while its successor loads the saved records.
const OVERLAP: Duration = Duration::from_millis(300);

/// Returns how long the handover process waits, or `None` if the handover is disabled.
fn lifetime() -> Option<Duration> {
    env::var(VARIABLE).ok()?.parse().ok().filter(|seconds| *seconds > 0).map(Duration::from_secs)
}

fn saved_vni(config: &Config) -> Option<Vni> {
    read_config(&config.persistent_file("config.json")).map(|network| network.backend.vni())
}

fn is_netlink(file: &OwnedFd) -> bool {
    SockRef::from(file).domain().is_ok_and(|domain| domain == AF_NETLINK.into())
}

/// Takes over the isolation tables from the handover process, if one runs, and returns its DNS sockets.
pub(super) fn take_over(config: &Config) -> Vec<OwnedFd> {
    let fetched = saved_vni(config).and_then(|vni| fetch(&socket_name(vni), TIMEOUT).ok());
    let (mut owners, sockets): (Vec<_>, _) = fetched.into_iter().flatten().partition(is_netlink);

    if lifetime().is_some()
        && config.dns.is_some()
        && let Err(error) = owner::keep(owners.pop())
    {
        debug!("the isolation tables cannot be handed over: {error}");
    }
    sockets
}

/// Starts the handover process, if it is enabled. Returns whether it now answers the DNS queries.
pub(super) async fn hand_over(config: &Config, dns: &DnsService) -> bool {
    // A host without a snapshot is leaving its cluster, so no process will follow.
    if lifetime().is_none() || load_snapshot(config).is_none() {
        return false;
    }
    let Some(vni) = saved_vni(config) else { return false };

    let mut files = dns.sockets();
    files.extend(owner::socket().and_then(|socket| socket.as_fd().try_clone_to_owned().ok()));
    if files.is_empty() {
        return false;
    }

    let started = spawn_blocking(move || spawn(vni, files)).await.unwrap_or_else(|panic| Err(panic.into()));
    if let Err(error) = &started {
        warn!("DNS may pause until overlayd starts again, because {PROCESS_NAME} has not started: {error}");
    }
    started.is_ok()
}

fn spawn(vni: Vni, mut files: Vec<OwnedFd>) -> io::Result<()> {
    files.push(UnixListener::bind_addr(&SocketAddr::from_abstract_name(socket_name(vni))?)?.into());
    let (mut ours, theirs) = UnixStream::pair()?;
    send_files(&ours, &files)?;

    // This link still leads to the running release after an upgrade has replaced the file.
    Command::new("/proc/self/exe")
        .arg0(PROCESS_NAME)
        .args(env::args_os().skip(1))
        .env_remove("NOTIFY_SOCKET")
        .env_remove(weft_common::watchdog::VARIABLE)
        .stdin(OwnedFd::from(theirs))
        .spawn()?;

    ours.set_read_timeout(Some(TIMEOUT))?;
    ours.read_exact(&mut [0])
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
        nix::sys::prctl::set_name(&std::ffi::CString::new(PROCESS_NAME)?)?;
        let mut parent = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        let mut files = receive_files(parent.as_fd())?;
        let listener = UnixListener::from(files.pop().ok_or(io::ErrorKind::UnexpectedEof)?);

        let sockets = files.iter().filter(|file| !is_netlink(file)).map(OwnedFd::try_clone);
        let sockets = sockets.collect::<io::Result<_>>()?;
        let catalog = Catalog::start_read_only(config);
        let dns = DnsService::start(config, catalog.as_ref(), Role::Fallback, &mut Vec::new(), sockets);
        // The sockets are still needed if the parent has stopped waiting.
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
