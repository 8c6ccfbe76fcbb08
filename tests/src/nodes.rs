//! Overlay nodes with the flags that a test chooses, without the tutorial's certificates and units.
//!
//! ```text
//!   fabric namespace: one store member in the clear, http://192.168.31.1:2379
//!   host namespaces:  overlayd -etcd-endpoints=http://192.168.31.1:2379 -iface=eth0 FLAGS, docker0
//!   containers:       behind docker0, with the subnet and MTU that overlayd wrote
//! ```

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow};
use serde_json::Value;
use tempfile::TempDir;

use crate::cluster::{Cluster, Server, stopped_clock};
use crate::fabric::{Container, Fabric, Host, ROUTER};
use crate::http;
use crate::notify::NotifySocket;
use crate::older_kernel::without_tunnel_programs;
use crate::process::Process;
use crate::programs;
use crate::scene::PORTABLE;
use crate::stage::SubnetEnv;
use crate::v2::MemberEndpoint;
use crate::wait::PATIENCE;

/// The key that holds the network config.
pub const CONFIG_KEY: &str = "/coreos.com/network/config";

/// Words of the warnings that overlayd logs when the store or another host stalls. A test that expects no warning passes over them.
pub const STALL_WARNINGS: [&str; 5] = [
    "store-away",
    "Failed to acquire lease, trying again",
    "Error renewing lease",
    "cannot be written to the store",
    "names avoid the containers in",
];

/// A store with a network config in it, and room for the nodes' files.
#[derive(Debug)]
pub struct Overlay<'f> {
    fabric: &'f Fabric,
    /// One member on the fabric's router.
    pub store: Cluster<'f>,
    dir: TempDir,
}

/// A host with `overlayd` on it.
#[derive(Debug)]
pub struct Node<'f> {
    /// Where it runs.
    pub host: &'f Host,
    /// What `subnet.env` said after the last start.
    pub env: SubnetEnv,
    dir: PathBuf,
    flags: Vec<String>,
    running: Option<Process>,
    /// The service manager, which outlives the daemon.
    manager: NotifySocket,
}

impl<'f> Overlay<'f> {
    /// Starts the store on the fabric's router and writes `network_config` (JSON) to it.
    ///
    /// # Errors
    /// When the store does not start or refuses the write.
    pub fn new(fabric: &'f Fabric, network_config: &str) -> Result<Self> {
        let mut store = Cluster::single(&fabric.outside, Server::Weft, ROUTER)?;
        store.start()?;
        store.members[0].endpoint().set(CONFIG_KEY, network_config)?;
        Self::with_store(fabric, store)
    }

    /// With a store that runs on the fabric's router.
    ///
    /// # Errors
    /// When there is no room for the files.
    pub fn with_store(fabric: &'f Fabric, store: Cluster<'f>) -> Result<Self> {
        Ok(Self { fabric, store, dir: tempfile::tempdir()? })
    }

    /// The store, for keys that a test wants there.
    pub fn store(&self) -> MemberEndpoint<'f> {
        self.store.members[0].endpoint()
    }

    /// A path for a file of a test's own; it goes with the overlay.
    pub fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Starts `overlayd` with `flags` on a host, waits until it is ready and makes `docker0`. `NAME=VALUE` among the flags sets a variable.
    ///
    /// # Errors
    /// When it ends or is not ready in time, with its log's last lines.
    pub fn node(&self, host: usize, flags: &[&str]) -> Result<Node<'f>> {
        let host = &self.fabric.hosts[host];
        let dir = self.dir.path().join(host.address.to_string());
        std::fs::create_dir(&dir)?;
        let all = all_flags(&dir, flags);
        let manager = NotifySocket::bind(&dir.join("notify"))?;
        let (process, env) = start(host, &dir, &all, &manager)?;
        host.add_docker0(&env.bip, env.mtu)?;
        Ok(Node { host, env, dir, flags: all, running: Some(process), manager })
    }
}

impl Node<'_> {
    /// Attaches a container to `docker0`, with an address of each subnet; one per node.
    ///
    /// # Errors
    /// When `ip` fails.
    pub fn container(&self, label: &str) -> Result<Container> {
        let mut container = self.host.add_container(label, &self.env.bip, self.env.mtu)?;
        if let Some(bip) = &self.env.ipv6_bip {
            self.host.add_ipv6(&mut container, bip)?;
        }
        Ok(container)
    }

    /// The same at this address.
    ///
    /// # Errors
    /// As [`Self::container`].
    pub fn container_at(&self, label: &str, address: Ipv4Addr) -> Result<Container> {
        self.host.add_container_at(label, &self.env.bip, self.env.mtu, address)
    }

    /// The running daemon.
    ///
    /// # Errors
    /// When it was stopped.
    pub fn process(&mut self) -> Result<&mut Process> {
        let address = self.host.address;
        self.running.as_mut().ok_or_else(|| anyhow!("overlayd on {address} is not running"))
    }

    /// `kill -9`.
    ///
    /// # Errors
    /// When it does not run.
    pub fn kill9(&mut self) -> Result<()> {
        self.process()?.kill9()?;
        self.running = None;
        Ok(())
    }

    /// As `systemctl stop` and `systemctl restart` begin: SIGTERM, until it has ended.
    ///
    /// # Errors
    /// When it does not run, or does not end with success.
    pub fn stop(&mut self) -> Result<()> {
        self.process()?.terminate(PATIENCE)?;
        self.running = None;
        Ok(())
    }

    /// Starts it again after [`Self::kill9`] or [`Self::stop`], with the same flags and files, and waits until it is ready.
    ///
    /// # Errors
    /// As [`Overlay::node`].
    pub fn start(&mut self) -> Result<()> {
        let (process, env) = start(self.host, &self.dir, &self.flags, &self.manager)?;
        (self.running, self.env) = (Some(process), env);
        Ok(())
    }

    /// The same without waiting: it does not get ready while the store is away.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn spawn(&mut self) -> Result<()> {
        self.running = Some(spawn(self.host, &self.dir, &self.flags, &self.manager)?);
        Ok(())
    }

    /// [`Self::start`] with other flags.
    ///
    /// # Errors
    /// As [`Overlay::node`].
    pub fn start_with(&mut self, flags: &[&str]) -> Result<()> {
        self.flags = all_flags(&self.dir, flags);
        self.start()
    }

    /// Restarts it with a wall clock that stands still, also in later starts. Packets that wait during a restart then never get too old.
    ///
    /// # Errors
    /// As [`Self::stop`] and [`Self::start`].
    pub fn stop_clock(&mut self) -> Result<()> {
        self.stop()?;
        self.flags.extend(stopped_clock()?.iter().map(|(name, value)| format!("{name}={value}")));
        self.start()
    }

    /// What the daemon says about its data path: `GET /v1/datapath` on its status socket.
    ///
    /// # Errors
    /// When the socket is not there or the answer is no success.
    pub fn datapath_status(&self) -> Result<Value> {
        datapath_status(&self.dir.join("overlayd.sock"))
    }
}

/// What the daemon at this status socket says about its data path.
///
/// # Errors
/// As [`Node::datapath_status`].
pub fn datapath_status(socket: &Path) -> Result<Value> {
    let request = http::Request { target: "/v1/datapath", ..Default::default() };
    let reply = http::send_unix(socket, &request, PATIENCE)?;
    anyhow::ensure!(reply.status == 200, "GET /v1/datapath: {} {}", reply.status, reply.text());
    reply.json()
}

fn all_flags(dir: &Path, flags: &[&str]) -> Vec<String> {
    let always = [
        format!("-etcd-endpoints=http://{ROUTER}:2379"),
        "-ip-masq".to_owned(),
        format!("-subnet-file={}", dir.join("subnet.env").display()),
    ];
    let iface = (!flags.iter().any(|flag| flag.starts_with("-iface="))).then(|| "-iface=eth0".to_owned());
    always.into_iter().chain(iface).chain(flags.iter().map(|&flag| flag.to_owned())).collect()
}

/// With [`PORTABLE`](crate::scene::PORTABLE) among the flags it finds a kernel on which overlayd carries the packets itself.
fn start(host: &Host, dir: &Path, flags: &[String], manager: &NotifySocket) -> Result<(Process, SubnetEnv)> {
    let start = || start_here(host, dir, flags, manager);
    let is_portable = PORTABLE.iter().all(|flag| flags.iter().any(|it| it == flag));
    if is_portable { without_tunnel_programs(start) } else { start() }
}

fn start_here(
    host: &Host,
    dir: &Path,
    flags: &[String],
    manager: &NotifySocket,
) -> Result<(Process, SubnetEnv)> {
    let mut process = spawn(host, dir, flags, manager)?;
    process.wait_until("READY=1", PATIENCE, |_| manager.ready())?;
    Ok((process, SubnetEnv::read(&dir.join("subnet.env"))?))
}

fn is_variable(flag: &str) -> bool {
    flag.starts_with(|first: char| first.is_ascii_uppercase()) && flag.contains('=')
}

fn spawn(host: &Host, dir: &Path, flags: &[String], manager: &NotifySocket) -> Result<Process> {
    // Each host's wireguard-go makes a socket of the same name.
    let sockets = dir.join("wireguard");
    std::fs::create_dir_all(&sockets)?;
    let mounts = "mkdir -p /run/wireguard && mount --bind \"$0\" /run/wireguard && exec \"$@\"";
    let mut command = host.ns.command(programs::tool("unshare")?)?;
    command.args(["--mount", "--propagation", "private", "sh", "-c", mounts]).arg(&sockets);
    let (flags, variables): (Vec<_>, Vec<_>) = flags.iter().partition(|flag| !is_variable(flag));
    command
        .arg(programs::ours("overlayd")?)
        .args(flags)
        .envs(variables.iter().filter_map(|it| it.split_once('=')));
    let command = manager.service(command)?;
    let name = format!("overlayd-{}", host.address);
    Process::spawn(&name, command, &dir.join("overlayd.log"))
}
