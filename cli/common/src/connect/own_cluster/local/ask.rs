//! Finds the daemons on this host, and receives their [settings](weft_common::local_settings).
//!
//! Any user can create a socket with a daemon's name, or start the real binary with other flags. So only the
//! kernel's word about the listening process counts: it must run as root or as a daemon's account, and not in
//! a container that shares the host's network.

use std::collections::BTreeSet;
use std::fs;
use std::io::Read as _;
use std::net::SocketAddr;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::thread;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, UnixAddr, sockopt};
use nix::unistd::{Uid, User};
use overlay_types::sockets;
use weft_common::local_settings::{Daemon, LocalSettings};

use crate::connect::DEFAULT_DIAL_TIMEOUT;

/// The accounts of the packaged units, and the account of the distributions' etcd units.
const ACCOUNTS: [&str; 3] = ["weft-store", "weft-overlay", "etcd"];
const MAX_MESSAGE_BYTES: u64 = 64 << 10;
/// How often sockets with a full backlog are tried, and the delay between the attempts.
const ATTEMPTS: usize = 50;
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// A trusted daemon on this host.
#[derive(Debug, Clone)]
pub(super) struct Found {
    pub(super) pid: i32,
    pub(super) is_root: bool,
    /// `None` if the daemon has not answered, for example because it is suspended.
    pub(super) settings: Option<LocalSettings>,
}

/// Asks all trusted daemons of one kind in this network namespace.
pub(super) fn daemons(daemon: Daemon) -> Vec<Found> {
    let mut names = socket_names(daemon);
    let mut found = Vec::new();
    for _ in 0..ATTEMPTS {
        // Another process may be flooding a daemon's socket in order to hide it.
        let mut busy = BTreeSet::new();
        for name in names {
            match connect(&name) {
                Ok(stream) => found.extend(receive(&stream)),
                Err(Errno::EAGAIN) => drop(busy.insert(name)),
                Err(_) => {}
            }
        }
        if busy.is_empty() {
            break;
        }
        names = busy;
        thread::sleep(RETRY_DELAY);
    }
    found
}

/// Asks the daemons as a user other than root, who cannot find out whether they run in a container.
///
/// The result only shows that a daemon uses a store, and must not direct a command. So it has only endpoints.
pub(super) fn unverified_daemons(daemon: Daemon) -> Vec<Found> {
    let ask = |name: &String| {
        let stream = connect(name).ok()?;
        let listener = socket::getsockopt(&stream, sockopt::PeerCredentials).ok()?;
        if !is_trusted(Uid::from_raw(listener.uid())) {
            return None;
        }
        let settings = LocalSettings { endpoints: read(&stream)?.endpoints, ..LocalSettings::default() };
        Some(Found { pid: listener.pid(), is_root: false, settings: Some(settings) })
    };
    socket_names(daemon).iter().filter_map(ask).collect()
}

/// Asks the overlayd processes that would be trusted if they did not run in a container.
pub(super) fn overlayds_in_containers() -> Vec<Found> {
    let ask = |name: &String| {
        let stream = connect(name).ok()?;
        let listener = socket::getsockopt(&stream, sockopt::PeerCredentials).ok()?;
        if !is_trusted(Uid::from_raw(listener.uid())) || shares_root_directory(listener.pid()) {
            return None;
        }
        Some(Found { pid: listener.pid(), is_root: false, settings: Some(read(&stream)?) })
    };
    socket_names(Daemon::Overlayd).iter().filter_map(ask).collect()
}

/// Returns the TCP addresses on which processes listen, each with its user.
pub(super) fn listeners() -> Vec<(SocketAddr, Uid)> {
    let table = ["tcp", "tcp6"].map(socket_table).concat();
    let listening = table.lines().filter_map(sockets::parse).filter(|socket| socket.is_listening);
    listening.map(|socket| (socket.address, Uid::from_raw(socket.uid))).collect()
}

fn socket_table(name: &str) -> String {
    let table = fs::read(format!("/proc/thread-self/net/{name}")).unwrap_or_default();
    String::from_utf8_lossy(&table).into_owned()
}

fn socket_names(daemon: Daemon) -> BTreeSet<String> {
    let table = socket_table("unix");
    let names = table.lines().filter_map(|line| line.rsplit_once(" @")).map(|(_, name)| name);
    names.filter(|name| name.starts_with(daemon.socket_prefix())).map(str::to_owned).collect()
}

/// Connects without blocking, so that a process that accepts no connections cannot stall the command.
fn connect(name: &str) -> nix::Result<UnixStream> {
    let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
    let client = socket::socket(AddressFamily::Unix, SockType::Stream, flags, None)?;
    socket::connect(client.as_raw_fd(), &UnixAddr::new_abstract(name.as_bytes())?)?;
    Ok(client.into())
}

/// Reads the settings. Returns `None`, without reading anything, unless the listener is trusted.
fn receive(stream: &UnixStream) -> Option<Found> {
    let listener = socket::getsockopt(stream, sockopt::PeerCredentials).ok()?;
    let uid = Uid::from_raw(listener.uid());
    if !is_trusted(uid) || !shares_root_directory(listener.pid()) {
        return None;
    }

    Some(Found { pid: listener.pid(), is_root: uid.is_root(), settings: read(stream) })
}

fn read(stream: &UnixStream) -> Option<LocalSettings> {
    stream.set_nonblocking(false).ok()?;
    stream.set_read_timeout(Some(DEFAULT_DIAL_TIMEOUT)).ok()?;
    let mut message = Vec::new();
    stream.take(MAX_MESSAGE_BYTES).read_to_end(&mut message).ok()?;
    LocalSettings::decode(&message)
}

pub(super) fn is_trusted(uid: Uid) -> bool {
    uid.is_root() || User::from_uid(uid).ok().flatten().is_some_and(|user| ACCOUNTS.contains(&&*user.name))
}

/// Returns whether a process has the same `/`. That holds in systemd's sandboxes, but not in a container,
/// whose root user is not the host's administrator, and whose paths mean other files.
pub(super) fn shares_root_directory(pid: i32) -> bool {
    let identity = |path: &str| fs::metadata(path).ok().map(|directory| (directory.dev(), directory.ino()));
    identity(&format!("/proc/{pid}/root")).is_some_and(|theirs| Some(theirs) == identity("/"))
}
