//! Opens the DNS server's sockets and puts them into systemd's file descriptor store, so that queries queue
//! up in them while overlayd restarts.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::{Arc, Mutex};

use futures_util::FutureExt as _;
use overlay_api::dns::message::Transport;
use overlay_api::wire::mesh::reach::Protocol;
use overlay_api::wire::problem::Code;
use socket2::{Domain, SockRef, Socket, Type};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tracing::info;

use super::server::Server;
use crate::host::handover::SOCKETS_CHANGED;
use crate::host::kernel::listeners;
use crate::host::system::mutex::lock;
use crate::host::system::service_manager;
use crate::problem::Problems;

const BACKLOG: i32 = 128;

/// The kind of overlayd process that serves DNS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Daemon,
    /// The fallback DNS server (`-dns-only`), which runs while the daemon is stopped. It does not warn if
    /// the port is in use, because systemd holds the sockets of a killed daemon for its next start.
    Fallback,
}

/// A copy of a listener's current socket, for the next overlayd process.
pub(super) type SocketCopy = Arc<Mutex<Option<Socket>>>;

/// Manages the UDP or the TCP socket, and the task that serves it.
#[derive(Debug)]
pub(super) struct Listener {
    transport: Transport,
    role: Role,
    /// The socket inherited from the previous overlayd process.
    inherited: Option<Socket>,
    pub(super) copy: SocketCopy,
    /// Whether systemd's file descriptor store may hold a socket for this transport.
    is_in_fd_store: bool,
    address: Option<SocketAddr>,
    task: JoinSet<()>,
    /// The error of the last attempt to listen.
    failure: Option<io::ErrorKind>,
    problems: Problems,
}

impl Listener {
    /// Creates a listener. If `files`, the descriptors passed by systemd, include its socket, takes that
    /// socket. Otherwise it looks among the sockets of the handover process.
    pub(super) fn new(
        transport: Transport,
        role: Role,
        files: &mut Vec<(OwnedFd, String)>,
        handed_over: &mut Vec<OwnedFd>,
    ) -> Self {
        let ours = files.extract_if(.., |(_, name)| name == fd_name(transport));
        let inherited = ours.map(|(file, _)| Socket::from(file)).last();
        let is_in_fd_store = inherited.is_some();

        let has_type =
            |file: &mut OwnedFd| SockRef::from(&*file).r#type().ok() == Some(socket_type(transport));
        let inherited = inherited.or(handed_over.extract_if(.., has_type).map(Socket::from).next());
        Self {
            copy: Arc::new(Mutex::new(inherited.as_ref().and_then(|socket| socket.try_clone().ok()))),
            transport,
            role,
            inherited,
            is_in_fd_store,
            address: None,
            task: JoinSet::new(),
            failure: None,
            problems: Problems::new(Code::NamesServer),
        }
    }

    /// Stops serving and releases the port.
    pub(super) fn close(&mut self) {
        self.inherited = None;
        let copy = lock(&self.copy).take();
        if copy.is_some() {
            SOCKETS_CHANGED.notify_one();
        }
        self.address = None;
        self.failure = None;
        self.task = JoinSet::new();
        self.problems.set(None);
        if std::mem::take(&mut self.is_in_fd_store) {
            service_manager::remove_stored_fds(fd_name(self.transport));
        }
    }

    /// Makes `server` listen at `address` instead of any previous address. Call this periodically: a failure
    /// is reported as a problem until a later call succeeds.
    pub(super) fn listen(&mut self, address: SocketAddr, server: &Arc<Server>) {
        let is_bound_to_address =
            |socket: &Socket| socket.local_addr().is_ok_and(|at| at.as_socket() == Some(address));
        let inherited = self.inherited.take().filter(is_bound_to_address);
        if self.address != Some(address) && inherited.is_none() {
            self.close();
        }
        self.address = Some(address);
        if !self.task.is_empty() {
            return;
        }
        let protocol = protocol(self.transport);
        match inherited.map_or_else(|| self.bind(address), Ok).and_then(|socket| self.serve(socket, server)) {
            Ok(()) => {
                info!("answering DNS queries at {address} ({protocol})");
                self.failure = None;
                self.problems.set(None);
            }
            Err(error) => {
                let previous = self.failure.replace(error.kind());
                if previous == Some(error.kind()) {
                    return;
                }

                if self.role == Role::Fallback && error.kind() == io::ErrorKind::AddrInUse {
                    let holder = self.port_holder(address);
                    info!("waiting for {address} ({protocol}), because {holder} is using that port");
                } else {
                    self.problems.set([self.explain(address, &error)]);
                }
            }
        }
    }

    /// Returns whether the last attempt to listen has failed.
    pub(super) fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    fn bind(&self, address: SocketAddr) -> io::Result<Socket> {
        let is_tcp = self.transport == Transport::Tcp;
        let socket = Socket::new(Domain::for_address(address), socket_type(self.transport), None)?;
        // The container runtime may create the bridge with this address later.
        match address {
            SocketAddr::V4(_) => socket.set_freebind_v4(true)?,
            SocketAddr::V6(_) => socket.set_freebind_v6(true)?,
        }
        // With UDP, `SO_REUSEADDR` would silently steal queries from a process that listens on all addresses.
        socket.set_reuse_address(is_tcp)?;
        socket.bind(&address.into())?;
        if is_tcp {
            socket.listen(BACKLOG)?;
        }
        Ok(socket)
    }

    fn serve(&mut self, socket: Socket, server: &Arc<Server>) -> io::Result<()> {
        if self.role == Role::Daemon && !self.is_in_fd_store {
            service_manager::store_fds(fd_name(self.transport), &[socket.as_fd()]);
            self.is_in_fd_store = true;
        }
        let copy = socket.try_clone()?;

        let server = Arc::clone(server);
        match self.transport {
            Transport::Udp => self.task.spawn(server.serve_udp(socket)?.boxed()),
            Transport::Tcp => {
                socket.set_nonblocking(true)?;
                self.task.spawn(server.serve_tcp(TcpListener::from_std(socket.into())?).boxed())
            }
        };
        *lock(&self.copy) = Some(copy);
        SOCKETS_CHANGED.notify_one();
        Ok(())
    }

    fn port_holder(&self, address: SocketAddr) -> String {
        let protocol = if self.transport == Transport::Tcp { Protocol::Tcp } else { Protocol::Udp };
        listeners::holder_of(address, protocol)
    }

    fn explain(&self, address: SocketAddr, error: &io::Error) -> String {
        let why = match error.kind() {
            io::ErrorKind::AddrInUse => {
                let fix = "make it listen on other addresses only (for dnsmasq: `bind-interfaces` with \
                    `listen-address`), or stop it";
                format!("{} is using that port: {fix}", self.port_holder(address))
            }
            io::ErrorKind::PermissionDenied => {
                "overlayd is not permitted to bind that port: grant it CAP_NET_BIND_SERVICE".to_owned()
            }
            _ => error.to_string(),
        };
        format!(
            "containers get no DNS answers from overlayd at {address} ({}), because {why}",
            protocol(self.transport)
        )
    }
}

/// Tells systemd, if present, to close the stored DNS sockets. After a failure the daemon may keep failing to
/// start, and the fallback server (`-dns-only`) needs the port in the meantime.
pub fn free_port() {
    for transport in [Transport::Udp, Transport::Tcp] {
        service_manager::remove_stored_fds(fd_name(transport));
    }
}

/// Returns the socket's name in systemd's file descriptor store.
fn fd_name(transport: Transport) -> &'static str {
    match transport {
        Transport::Udp => "weft-dns-udp",
        Transport::Tcp => "weft-dns-tcp",
    }
}

fn socket_type(transport: Transport) -> Type {
    match transport {
        Transport::Udp => Type::DGRAM,
        Transport::Tcp => Type::STREAM,
    }
}

fn protocol(transport: Transport) -> &'static str {
    match transport {
        Transport::Udp => "UDP",
        Transport::Tcp => "TCP",
    }
}
