//! Runs the DNS server for overlayd's entire lifetime. It follows this host's subnet, and `resolv.conf`.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{fs, io};

use futures_util::FutureExt as _;
use nix::net::if_::if_nametoindex;
use overlay_api::config::{Config, DnsOptions};
use overlay_api::dns::message::Transport;
use overlay_api::dns::resolvers::Resolvers;
use overlay_api::wire::dns::{PORT, REPLICA_LOOKUPS_FILE};
use overlay_api::wire::problem::Code;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::info;
use weft_common::watchdog::Progress;

use super::listener::{Listener, Role, SocketCopy};
use super::server::Server;
use super::upstream_check;
use crate::catalog::Catalog;
use crate::host::system::file_watch::FileWatch;
use crate::host::system::mutex::lock;
use crate::host::system::tick::until_tick;
use crate::problem::Problems;

/// How often a port that is in use is tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How often `resolv.conf` is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a stop waits for the answers to the queries that have already been read.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// A handle to the server's current sockets.
pub(crate) struct DnsSockets([SocketCopy; 2]);

impl DnsSockets {
    pub(crate) fn copies(&self) -> Vec<OwnedFd> {
        self.0.iter().filter_map(|socket| Some(lock(socket).as_ref()?.try_clone().ok()?.into())).collect()
    }
}

/// The running DNS server and its background tasks.
#[derive(Debug)]
pub(crate) struct DnsService {
    server: Arc<Server>,
    sockets: [SocketCopy; 2],
    tasks: JoinSet<()>,
}

impl DnsService {
    /// Starts the service, reusing any DNS sockets among `files`, the descriptors passed by systemd, or those
    /// that were `handed_over`. If DNS is disabled, tells systemd to close those sockets and returns `None`.
    pub(crate) fn start(
        config: &Config,
        catalog: Option<&Catalog>,
        role: Role,
        files: &mut Vec<(OwnedFd, String)>,
        mut handed_over: Vec<OwnedFd>,
    ) -> Option<Self> {
        let mut listeners = [Transport::Udp, Transport::Tcp]
            .map(|transport| Listener::new(transport, role, files, &mut handed_over));
        let Some((options, catalog)) = config.dns.clone().zip(catalog) else {
            listeners.iter_mut().for_each(Listener::close);
            return None;
        };

        let server = Arc::new(Server::new(catalog, config.subnet_file.with_file_name(REPLICA_LOOKUPS_FILE)));
        let sockets = listeners.each_ref().map(|listener| Arc::clone(&listener.copy));
        let settings = HostSettings {
            resolv_conf: FileWatch::new(&options.resolv_conf),
            options,
            resolver_problems: Problems::new(Code::NamesServer),
            listeners,
            server: Arc::clone(&server),
        };

        let mut tasks = JoinSet::new();
        tasks.spawn(settings.follow().boxed());
        let checked = Arc::clone(&server);
        tasks.spawn(async move { upstream_check::run(&checked.forwarder, &checked.resolvers).await });
        Some(Self { server, sockets, tasks })
    }

    pub(crate) fn sockets(&self) -> DnsSockets {
        DnsSockets(self.sockets.clone())
    }

    /// Leaves new queries to another process that has the same sockets. A read that has begun still
    /// completes.
    pub(crate) fn stop_reading(&self) {
        self.server.is_reading.store(false, Ordering::Relaxed);
    }

    /// Answers the pending queries, and stops the tasks. systemd keeps the sockets for the next start.
    pub(crate) async fn stop(mut self) {
        self.stop_reading();
        timeout(DRAIN_TIMEOUT, self.server.pending.closed()).await.ok();
        self.tasks.shutdown().await;
    }
}

/// Applies the host's subnet and name servers to the server.
struct HostSettings {
    options: DnsOptions,
    resolv_conf: FileWatch,
    resolver_problems: Problems,
    listeners: [Listener; 2],
    server: Arc<Server>,
}

impl HostSettings {
    async fn follow(mut self) {
        let mut table = self.server.table.clone();
        let mut previous = None;
        let progress = Progress::expect("the configuration of the DNS server");
        loop {
            progress.advance();
            let ip = table.borrow().server_address();
            let address = ip.map(|ip| SocketAddr::new(ip, PORT));
            if self.resolv_conf.has_changed() || address != previous {
                self.read_resolvers(address);
            }
            previous = address;

            // Start the listeners last, because queries may already be queued in their sockets.
            for listener in &mut self.listeners {
                match address {
                    Some(address) => listener.listen(address, &self.server),
                    None => listener.close(),
                }
            }

            let has_failed = self.listeners.iter().any(Listener::has_failed);
            tokio::select! {
                () = sleep(if has_failed { RETRY_INTERVAL } else { until_tick(POLL_INTERVAL) }) => {}
                Ok(_) = table.wait_for(|table| table.server_address() != ip) => {}
            }
        }
    }

    fn read_resolvers(&mut self, own_address: Option<SocketAddr>) {
        let path = self.resolv_conf.path.display();
        let (text, unreadable) = match fs::read(&self.resolv_conf.path) {
            Ok(text) => (text, None),
            Err(error) if error.kind() == io::ErrorKind::NotFound => (Vec::new(), None),
            Err(error) => (Vec::new(), Some(format!("{path} cannot be read: {error}"))),
        };
        let resolvers =
            Resolvers::parse(&text, &self.options.upstream, own_address, |name| if_nametoindex(name).ok());
        let no_upstream =
            resolvers.servers.is_empty().then(|| "overlayd itself is the only name server".to_owned());
        let why = unreadable.filter(|_| self.options.upstream.is_empty()).or(no_upstream);
        self.resolver_problems.set(why.map(|why| {
            format!(
                "containers cannot resolve external names, because {why}: set another name server in \
                 {path} or with -dns-upstream"
            )
        }));
        if self.server.resolvers.send_replace(resolvers.clone()).servers != resolvers.servers {
            info!("forwarding other DNS queries to {:?}", resolvers.servers);
        }
    }
}
