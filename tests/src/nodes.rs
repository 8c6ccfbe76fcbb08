//! Runs overlayd with test-specific flags on the hosts of a [`Fabric`], against a single plaintext store
//! member. It needs no certificates or systemd units.
//!
//! ```text
//!   fabric namespace: one plaintext store member, http://192.168.31.1:2379
//!   host namespaces:  overlayd -etcd-endpoints=http://192.168.31.1:2379 -iface=eth0 FLAGS, docker0
//!   containers:       behind docker0, with the subnet and MTU that overlayd wrote
//! ```

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow};
use serde_json::Value;
use tempfile::TempDir;

use crate::cluster::{Cluster, Server, fake_clock, stopped_clock};
use crate::fabric::{Container, Fabric, Host, ROUTER};
use crate::http;
use crate::notify::NotifySocket;
use crate::older_kernel::without_tc_programs;
use crate::process::Process;
use crate::programs;
use crate::testbed::PORTABLE;
use crate::tutorial_hosts::SubnetEnv;
use crate::v2::MemberEndpoint;
use crate::wait::TIMEOUT;

/// The key that holds the network config.
pub const CONFIG_KEY: &str = "/coreos.com/network/config";

/// Substrings of the warnings that overlayd logs when the store or another host stalls. Tests that expect no
/// warnings ignore these.
pub const STALL_WARNINGS: [&str; 5] = [
    "store-away",
    "Failed to acquire lease, trying again",
    "Error renewing lease",
    "cannot be written to the store",
    "DNS avoids the containers in",
];

/// A store that holds a network config, and a temporary directory for the hosts' files.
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
    /// The host on which overlayd runs.
    pub host: &'f Host,
    /// The contents of `subnet.env` after the last start.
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
    /// Fails if the store does not start or refuses the write.
    pub fn new(fabric: &'f Fabric, network_config: &str) -> Result<Self> {
        let mut store = Cluster::single(&fabric.outside, Server::Weft, ROUTER)?;
        store.start()?;
        store.members[0].endpoint().set(CONFIG_KEY, network_config)?;
        Self::with_store(fabric, store)
    }

    /// Uses a store that already runs on the fabric's router.
    ///
    /// # Errors
    /// Fails if the temporary directory cannot be created.
    pub fn with_store(fabric: &'f Fabric, store: Cluster<'f>) -> Result<Self> {
        Ok(Self { fabric, store, dir: tempfile::tempdir()? })
    }

    /// Returns the store's client endpoint.
    pub fn store(&self) -> MemberEndpoint<'f> {
        self.store.members[0].endpoint()
    }

    /// Returns a path in the overlay's temporary directory.
    pub fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Starts `overlayd` with `flags` on a host, waits until it is ready, and creates `docker0`. A flag of
    /// the form `NAME=VALUE` sets an environment variable.
    ///
    /// # Errors
    /// Fails if overlayd exits or is not ready in time. The error includes the end of its log.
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
    /// Attaches a container to `docker0`, with an address in each of the host's subnets. Call this only once
    /// per host.
    ///
    /// # Errors
    /// Fails if `ip` fails.
    pub fn container(&self, label: &str) -> Result<Container> {
        let mut container = self.host.add_container(label, &self.env.bip, self.env.mtu)?;
        if let Some(bip) = &self.env.ipv6_bip {
            self.host.add_ipv6(&mut container, bip)?;
        }
        Ok(container)
    }

    /// Attaches a container to `docker0` at this IPv4 address.
    ///
    /// # Errors
    /// See [`Self::container`].
    pub fn container_at(&self, label: &str, address: Ipv4Addr) -> Result<Container> {
        self.host.add_container_at(label, &self.env.bip, self.env.mtu, address)
    }

    /// The running daemon.
    ///
    /// # Errors
    /// Fails if it was stopped.
    pub fn process(&mut self) -> Result<&mut Process> {
        let address = self.host.address;
        self.running.as_mut().ok_or_else(|| anyhow!("overlayd on {address} is not running"))
    }

    /// Kills overlayd with SIGKILL.
    ///
    /// # Errors
    /// Fails if it is not running.
    pub fn kill9(&mut self) -> Result<()> {
        self.process()?.kill9()?;
        self.running = None;
        Ok(())
    }

    /// Sends SIGTERM and waits for overlayd to exit, as `systemctl stop` and `systemctl restart` do.
    ///
    /// # Errors
    /// Fails if it is not running, or does not exit in time.
    pub fn stop(&mut self) -> Result<()> {
        self.process()?.terminate(TIMEOUT)?;
        self.running = None;
        Ok(())
    }

    /// Stops overlayd as `systemctl stop` does, which also frees its DNS port.
    ///
    /// # Errors
    /// See [`Self::stop`].
    pub fn stop_unit(&mut self) -> Result<()> {
        self.stop()?;
        self.manager.close_files()
    }

    /// Starts overlayd again after [`Self::kill9`] or [`Self::stop`], with the same flags and files, and
    /// waits until it is ready.
    ///
    /// # Errors
    /// See [`Overlay::node`].
    pub fn start(&mut self) -> Result<()> {
        let (process, env) = start(self.host, &self.dir, &self.flags, &self.manager)?;
        self.running = Some(process);
        self.env = env;
        Ok(())
    }

    /// Like [`Self::start`], but does not wait. Use this while the store is unreachable, because overlayd
    /// cannot become ready then.
    ///
    /// # Errors
    /// Fails if it cannot be started.
    pub fn spawn(&mut self) -> Result<()> {
        self.running = Some(spawn(self.host, &self.dir, &self.flags, &self.manager)?);
        Ok(())
    }

    /// Like [`Self::start`], but with different flags.
    ///
    /// # Errors
    /// See [`Overlay::node`].
    pub fn start_with(&mut self, flags: &[&str]) -> Result<()> {
        self.flags = all_flags(&self.dir, flags);
        self.start()
    }

    /// Restarts overlayd with a frozen wall clock, which later starts also use. Packets that are queued
    /// during a restart then never expire.
    ///
    /// # Errors
    /// See [`Self::stop`] and [`Self::start`].
    pub fn stop_clock(&mut self) -> Result<()> {
        self.stop()?;
        self.flags.extend(stopped_clock()?.iter().map(|(name, value)| format!("{name}={value}")));
        self.start()
    }

    /// Offsets overlayd's wall clock by `ahead_s` seconds, which may be negative, from its next start on.
    ///
    /// # Errors
    /// Fails if `faketime` is not installed.
    pub fn set_clock(&mut self, ahead_s: i64) -> Result<()> {
        self.flags.extend(
            fake_clock(format!("{ahead_s:+}s"))?.iter().map(|(name, value)| format!("{name}={value}")),
        );
        Ok(())
    }

    /// Returns the daemon's data path status, from `GET /v1/datapath` on its status socket.
    ///
    /// # Errors
    /// Fails if the socket is missing or the request fails.
    pub fn datapath_status(&self) -> Result<Value> {
        datapath_status(&self.dir.join("overlayd.sock"))
    }
}

/// Returns the data path status of the daemon at this status socket.
///
/// # Errors
/// See [`Node::datapath_status`].
pub fn datapath_status(socket: &Path) -> Result<Value> {
    let request = http::Request { target: "/v1/datapath", ..Default::default() };
    let reply = http::send_unix(socket, &request, TIMEOUT)?;
    anyhow::ensure!(reply.status == 200, "GET /v1/datapath: {} {}", reply.status, reply.text());
    reply.json()
}

fn all_flags(dir: &Path, flags: &[&str]) -> Vec<String> {
    let common = [
        format!("-etcd-endpoints=http://{ROUTER}:2379"),
        "-ip-masq".to_owned(),
        format!("-subnet-file={}", dir.join("subnet.env").display()),
    ];
    let iface = (!flags.iter().any(|flag| flag.starts_with("-iface="))).then(|| "-iface=eth0".to_owned());
    common.into_iter().chain(iface).chain(flags.iter().map(|&flag| flag.to_owned())).collect()
}

/// Starts overlayd and waits until it is ready. If the flags include [`PORTABLE`], an older kernel is
/// simulated.
fn start(host: &Host, dir: &Path, flags: &[String], manager: &NotifySocket) -> Result<(Process, SubnetEnv)> {
    let start = || start_and_wait(host, dir, flags, manager);
    let is_portable = PORTABLE.iter().all(|flag| flags.iter().any(|given| given == flag));
    if is_portable { without_tc_programs(start) } else { start() }
}

fn start_and_wait(
    host: &Host,
    dir: &Path,
    flags: &[String],
    manager: &NotifySocket,
) -> Result<(Process, SubnetEnv)> {
    let mut process = spawn(host, dir, flags, manager)?;
    process.wait_until("READY=1", TIMEOUT, |_| manager.ready())?;
    Ok((process, SubnetEnv::read(&dir.join("subnet.env"))?))
}

pub(crate) fn is_variable(flag: &str) -> bool {
    flag.starts_with(|first: char| first.is_ascii_uppercase()) && flag.contains('=')
}

fn spawn(host: &Host, dir: &Path, flags: &[String], manager: &NotifySocket) -> Result<Process> {
    // Give each host its own /run/wireguard, because WireGuard's control socket has the same name on all.
    let sockets = dir.join("wireguard");
    std::fs::create_dir_all(&sockets)?;
    let mounts = "mkdir -p /run/wireguard && mount --bind \"$0\" /run/wireguard && exec \"$@\"";
    let mut command = host.ns.command(programs::tool("unshare")?)?;
    command.args(["--mount", "--propagation", "private", "sh", "-c", mounts]).arg(&sockets);
    let (flags, variables): (Vec<_>, Vec<_>) = flags.iter().partition(|flag| !is_variable(flag));
    command
        .arg(programs::ours("overlayd")?)
        .args(flags)
        .envs(variables.iter().filter_map(|variable| variable.split_once('=')));
    let command = manager.service(command)?;
    let name = format!("overlayd-{}", host.address);
    Process::spawn(&name, command, &dir.join("overlayd.log"))
}
