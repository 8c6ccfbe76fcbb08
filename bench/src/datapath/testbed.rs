//! The testbed of the `datapath` benchmark: two pairs of hosts with Docker's firewall rules, and a container
//! on each host. The first host of each pair has a second container.
//!
//! ```text
//!   container - docker0 - flannel's set-up - eth0 === eth0 - flannel's set-up - docker0 - container
//!   container - docker0 - overlayd, store  - eth0 === eth0 - overlayd         - docker0 - container
//! ```
//!
//! A veth pair connects two hosts directly, because the CPU time of a bridge between them would be included
//! in the results.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;
use weft_tests::cluster::{Cluster, Server};
use weft_tests::fabric::{Container, Host, ping};
use weft_tests::flows::Path;
use weft_tests::nodes::CONFIG_KEY;
use weft_tests::ns::Namespace;
use weft_tests::older_kernel::without_tc_programs;
use weft_tests::process::Process;
use weft_tests::tutorial_hosts::SubnetEnv;
use weft_tests::wait::{SOON, TIMEOUT, wait_for};
use weft_tests::{command, http, programs};

use super::DatapathBenchArgs;
use super::metric::Route;
use crate::baseline;

/// The ethtool settings that make a veth behave like a NIC: it segments outgoing packets to the MTU and
/// coalesces incoming ones (GRO).
const NIC_LIKE_OFFLOADS: &str =
    "tso off tx-udp_tnl-segmentation off tx-udp_tnl-csum-segmentation off tx-udp-segmentation off gro on";
/// The capabilities from `packaging/overlayd.service`. The kernel adds speculation barriers to the eBPF
/// programs of a process that has only these.
const CAPABILITIES: &str = "--bounding-set=-all,+net_admin,+net_raw,+bpf";
/// A script that runs a command with the directory `$0` first on its `PATH`. It also gives the host its own
/// `/run/wireguard`, because the sockets of all hosts have the same name.
const LAUNCHER: &str =
    r#"mkdir -p /run/wireguard; mount -t tmpfs -o mode=755 none /run/wireguard; PATH=$0:$PATH; exec "$@""#;

/// The Service addresses that the first host translates (DNAT) to the remote container and to its own second
/// container.
const SERVICES: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 96, 0, 1), Ipv4Addr::new(10, 96, 0, 2)];
/// An address of the second host, at which all ports of its container are published.
const PUBLISHED: Ipv4Addr = Ipv4Addr::new(192, 168, 31, 76);

/// Creates two hosts with Docker's firewall rules, on an underlay with the given MTU.
///
/// # Errors
/// Fails if not run as root, or if a device or rule cannot be created.
pub(super) fn hosts(mtu: u32, skip_segmentation: bool) -> Result<[Host; 2]> {
    let host = |last_octet| -> Result<Host> {
        Ok(Host {
            ns: Namespace::new("host")?,
            address: Ipv4Addr::new(192, 168, 31, last_octet),
            port: String::new(),
        })
    };
    let hosts = [host(65)?, host(66)?];
    let other = hosts[1].ns.name();
    hosts[0]
        .ns
        .ip(&format!("link add eth0 mtu {mtu} up type veth peer name eth0 mtu {mtu} netns {other}"))?;
    for Host { ns, address, .. } in &hosts {
        ns.ip(&format!("address add {address}/24 dev eth0"))?;
        ns.ip("link set eth0 up")?;
        if !skip_segmentation {
            ns.run("ethtool", &format!("-K eth0 {NIC_LIKE_OFFLOADS}"))?.ok()?;
        }
        ns.sysctl("net/bridge/bridge-nf-call-iptables", "1").context("run `modprobe br_netfilter`")?;
        let mut restore = ns.command(programs::tool("iptables-restore")?)?;
        command::run_with(&mut restore, include_bytes!("../../hosts/docker.rules"), TIMEOUT)?.ok()?;
    }
    Ok(hosts)
}

/// Two hosts with their containers.
struct Pair<'h> {
    hosts: &'h [Host; 2],
    containers: [Container; 2],
    /// The second container on the first host.
    neighbour: Container,
}

impl<'h> Pair<'h> {
    fn new(hosts: &'h [Host; 2], containers: [Container; 2]) -> Result<Self> {
        let neighbour = hosts[0].add_neighbour(&containers[0])?;
        hosts[1].ns.ip(&format!("address add {PUBLISHED}/24 dev eth0"))?;
        for (host, chain, address, to) in [
            (0, "PREROUTING", SERVICES[0], &containers[1]),
            (0, "PREROUTING", SERVICES[1], &neighbour),
            (1, "DOCKER", PUBLISHED, &containers[1]),
        ] {
            hosts[host]
                .ns
                .sh(&format!("iptables -t nat -A {chain} -d {address} -j DNAT --to {}", to.address))?;
        }
        // Force CUBIC, Linux's default congestion control. This machine might use BBR, which sends from
        // timers that no thread's CPU time includes.
        for ns in [&hosts[0].ns, &hosts[1].ns, &containers[0].ns, &containers[1].ns, &neighbour.ns] {
            let routes = ns.ip("route show")?;
            for route in routes.lines().filter(|route| route.contains("dev eth0")) {
                ns.ip(&format!("route change {} congctl cubic", route.replace("linkdown", "")))?;
            }
        }
        let pair = Self { hosts, containers, neighbour };
        wait_for("the first ping replies", SOON, || pair.ping())?;
        Ok(pair)
    }

    fn ping(&self) -> Result<()> {
        [&self.containers[1], &self.neighbour]
            .iter()
            .try_for_each(|to| ping(&self.containers[0].ns, to.address, 56))
    }

    /// Returns the endpoints of `route`. The client connects to the returned address, which differs from the
    /// server's address under DNAT.
    fn path(&self, route: Route) -> Path<'_> {
        let Self { hosts, containers: [local, remote], neighbour } = self;
        let (from, to, address) = match route {
            Route::Direct => (&local.ns, &remote.ns, remote.address),
            Route::Service => (&local.ns, &remote.ns, SERVICES[0]),
            Route::Local => (&local.ns, &neighbour.ns, neighbour.address),
            Route::LocalService => (&local.ns, &neighbour.ns, SERVICES[1]),
            Route::Published => (&hosts[0].ns, &remote.ns, PUBLISHED),
            Route::Outside => (&local.ns, &hosts[1].ns, hosts[1].address),
        };
        Path { from, to, address: address.into() }
    }
}

/// How overlayd runs on a pair of hosts.
#[derive(Clone, Copy)]
pub(super) struct Setup<'a> {
    pub(super) backend: &'a str,
    pub(super) overlayd: &'a std::path::Path,
    pub(super) flags: &'a [&'a str],
    /// The binary that overlayd finds as `wireguard-go`.
    pub(super) wireguard_go: Option<&'a std::path::Path>,
    /// Whether overlayd has all capabilities, and not only those of the packaged service.
    pub(super) is_root: bool,
    pub(super) blocks_ebpf: bool,
}

/// A pair of hosts with overlayd, and their store.
pub(super) struct Network<'h> {
    pair: Pair<'h>,
    daemons: [Daemon; 2],
    _store: Cluster<'h>,
}

impl<'h> Network<'h> {
    /// Starts the store and the daemons, and waits until the containers reach each other.
    ///
    /// # Errors
    /// Fails if a component does not start, or if the containers cannot reach each other.
    pub(super) fn start(setup: &Setup<'_>, hosts: &'h [Host; 2]) -> Result<Self> {
        let mut store = Cluster::single(&hosts[0].ns, Server::Weft, hosts[0].address)?;
        store.start()?;
        let backend = match setup.backend {
            "direct" => json!({"Type": "vxlan", "DirectRouting": true, "StrictDirectRouting": true}),
            name => json!({"Type": name}),
        };
        let config = json!({"Network": "172.17.0.0/16", "Backend": backend});
        store.members[0].endpoint().set(CONFIG_KEY, &config.to_string())?;
        let (first, local) = Daemon::start(setup, &hosts[0], hosts[0].address)?;
        let (second, remote) = Daemon::start(setup, &hosts[1], hosts[0].address)?;
        let pair = Pair::new(hosts, [local, remote])?;
        // `last_port` is the index of the host's last container port. The first host has two containers.
        for (node, last_port) in [(&first, 1), (&second, 0)] {
            wait_for("the fast path on the containers' ports", SOON, || {
                let status = node.fast_path_status()?;
                // Before Linux 6.6, the fast path is attached to a port only after the port's first packets.
                pair.ping()?;
                ensure!(
                    status["on"] != true || status["ports"][last_port].is_string(),
                    "overlayd reports {status}"
                );
                Ok(())
            })?;
        }
        Ok(Self { pair, daemons: [first, second], _store: store })
    }

    pub(super) fn path(&self, route: Route) -> Path<'_> {
        self.pair.path(route)
    }

    fn fast_path_statuses(&self) -> Result<[Value; 2]> {
        Ok([self.daemons[0].fast_path_status()?, self.daemons[1].fast_path_status()?])
    }
}

/// The containers and daemons on both pairs of hosts.
pub(super) struct Testbed<'h> {
    flannel: Pair<'h>,
    rust: Network<'h>,
}

impl<'h> Testbed<'h> {
    /// Sets up both pairs, and waits until their containers reach each other.
    ///
    /// # Errors
    /// Fails if a component does not start, or if the containers cannot reach each other.
    pub(super) fn new(
        args: &DatapathBenchArgs,
        mtu: u32,
        [flannel_hosts, overlayd_hosts]: &'h [[Host; 2]; 2],
    ) -> Result<Self> {
        let flannel =
            baseline::flannel(flannel_hosts.each_ref(), &args.backend.replace("direct", "host-gw"), mtu)?;
        let flags = args.flags();
        let overlayd = programs::ours("overlayd")?;
        let setup = Setup {
            backend: &args.backend,
            overlayd: &overlayd,
            flags: &flags,
            wireguard_go: None,
            is_root: args.root,
            blocks_ebpf: args.workers,
        };
        let flannel = Pair::new(flannel_hosts, flannel)?;
        Ok(Self { flannel, rust: Network::start(&setup, overlayd_hosts)? })
    }

    /// Returns the three compared paths: `route` with flannel's set-up, `route` with overlayd, and the direct
    /// path between the flannel hosts.
    pub(super) fn paths(&self, route: Route) -> [Path<'_>; 3] {
        let [from, to] = self.flannel.hosts;
        let hosts = Path { from: &from.ns, to: &to.ns, address: to.address.into() };
        [self.flannel.path(route), self.rust.path(route), hosts]
    }

    /// Flushes the hosts' conntrack tables, whose entries would slow down the next measurements.
    ///
    /// # Errors
    /// Fails if `conntrack` is not installed.
    pub(super) fn flush_conntrack(&self) -> Result<()> {
        let mut hosts = self.flannel.hosts.iter().chain(self.rust.pair.hosts);
        hosts.try_for_each(|host| host.ns.run("conntrack", "-F")?.ok().map(drop))
    }

    /// Returns the fast path and slow path packet counts, summed over both daemons and both directions.
    ///
    /// # Errors
    /// Fails if a daemon does not respond.
    pub(super) fn packets(&self) -> Result<[f64; 2]> {
        let both = self.rust.fast_path_statuses()?;
        let shares = || both.iter().flat_map(|status| [&status["sent"], &status["received"]]);
        // The status JSON calls the fast path "shortcut" and the slow path "ordinary".
        Ok(["shortcut", "ordinary"].map(|path| shares().filter_map(|share| share[path].as_f64()).sum()))
    }

    /// Returns the reason why packets cannot take the fast path, if either daemon reports one.
    ///
    /// # Errors
    /// Fails if a daemon does not respond.
    pub(super) fn fast_path_blocker(&self) -> Result<Option<String>> {
        let both = self.rust.fast_path_statuses()?;
        Ok(both
            .iter()
            .filter_map(|status| status["reason"].as_str())
            .find(|reason| !reason.is_empty())
            .map(str::to_owned))
    }
}

/// A running overlayd process and its status socket.
struct Daemon {
    socket: PathBuf,
    _process: Process,
    _dir: TempDir,
}

impl Daemon {
    /// Starts overlayd on `host`, and returns it with a new container on that host.
    fn start(setup: &Setup<'_>, host: &Host, store: Ipv4Addr) -> Result<(Self, Container)> {
        let dir = tempfile::tempdir()?;
        let env = dir.path().join("subnet.env");
        let log = dir.path().join("log");
        if let Some(program) = setup.wireguard_go {
            let program = program.canonicalize().with_context(|| program.display().to_string())?;
            std::os::unix::fs::symlink(program, dir.path().join("wireguard-go"))?;
        }
        let mut command = host.ns.command(programs::tool("unshare")?)?;
        command.args(["--mount", "sh", "-ec", LAUNCHER]).arg(dir.path()).arg(programs::tool("setpriv")?);
        command.args((!setup.is_root).then_some(CAPABILITIES)).arg(setup.overlayd);
        command.args([
            format!("-etcd-endpoints=http://{store}:2379"),
            format!("-subnet-file={}", env.display()),
        ]);
        command.args(["-iface=eth0", "-ip-masq"]).args(setup.flags);
        let spawn = || Process::spawn("overlayd", command, &log);
        let mut process = if setup.blocks_ebpf { without_tc_programs(spawn) } else { spawn() }?;
        process.wait_for_log("ready subnet", TIMEOUT)?;
        let SubnetEnv { bip, mtu, .. } = SubnetEnv::read(&env)?;
        host.add_docker0(&bip, mtu)?;
        let container = host.add_container("box", &bip, mtu)?;
        let socket = dir.path().join("overlayd.sock");
        Ok((Self { socket, _process: process, _dir: dir }, container))
    }

    /// Returns the fast path section of the daemon's status, or null if it has no fast path.
    fn fast_path_status(&self) -> Result<Value> {
        let request = http::Request { target: "/v1/datapath", ..Default::default() };
        let reply = http::send_unix(&self.socket, &request, Duration::from_secs(5))?;
        ensure!(reply.status == 200, "overlayd's status: {} {}", reply.status, reply.text());
        Ok(reply.json()?["shortcut"].clone())
    }
}
