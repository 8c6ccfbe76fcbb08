//! The testbed: two pairs of hosts with Docker's rules, and a container on each host.
//!
//! ```text
//!   container - docker0 - flannel's set-up - eth0 === eth0 - flannel's set-up - docker0 - container
//!   container - docker0 - overlayd, store  - eth0 === eth0 - overlayd         - docker0 - container
//! ```
//!
//! A veth pair joins two hosts directly, because the work of a bridge between them would count as theirs.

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
use weft_tests::older_kernel::without_tunnel_programs;
use weft_tests::process::Process;
use weft_tests::stage::SubnetEnv;
use weft_tests::wait::{PATIENCE, wait_for};
use weft_tests::{command, http, programs};

use super::DatapathBenchArgs;
use crate::by_hand;

/// What a veth sends is cut to the MTU first, and what arrives is joined again if it can be.
const LIKE_CARDS: &str =
    "tso off tx-udp_tnl-segmentation off tx-udp_tnl-csum-segmentation off tx-udp-segmentation off gro on";
/// Those of `packaging/overlayd.service`. The kernel adds barriers against speculation to the programs of a process that has no more.
const CAPABILITIES: &str = "--bounding-set=-all,+net_admin,+net_raw,+bpf";

/// Makes two hosts with Docker's rules, on an underlay with this MTU.
///
/// # Errors
/// When not root, or a device or rule cannot be made.
pub(super) fn hosts(mtu: u32, stay_whole: bool) -> Result<[Host; 2]> {
    let host = |last| -> Result<Host> {
        Ok(Host {
            ns: Namespace::new("host")?,
            address: Ipv4Addr::new(192, 168, 31, last),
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
        if !stay_whole {
            ns.run("ethtool", &format!("-K eth0 {LIKE_CARDS}"))?.ok()?;
        }
        ns.sysctl("net/bridge/bridge-nf-call-iptables", "1").context("run `modprobe br_netfilter`")?;
        let mut restore = ns.command(programs::tool("iptables-restore")?)?;
        command::run_with(&mut restore, include_bytes!("../../hosts/docker.rules"), PATIENCE)?.ok()?;
    }
    Ok(hosts)
}

/// The containers and daemons on both pairs of hosts.
pub(super) struct Testbed<'h> {
    flannel_hosts: &'h [Host; 2],
    flannel: [Container; 2],
    rust: [Node; 2],
    _store: Cluster<'h>,
}

impl<'h> Testbed<'h> {
    /// Sets up both pairs, and waits until their containers reach each other.
    ///
    /// # Errors
    /// When something does not start, or a path carries nothing.
    pub(super) fn new(
        args: &DatapathBenchArgs,
        mtu: u32,
        [theirs, ours]: &'h [[Host; 2]; 2],
    ) -> Result<Self> {
        let flannel = by_hand::flannel(theirs.each_ref(), &args.backend, mtu)?;
        let mut store = Cluster::single(&ours[0].ns, Server::Weft, ours[0].address)?;
        store.start()?;
        let config = json!({"Network": "172.17.0.0/16", "Backend": {"Type": args.backend}});
        store.members[0].endpoint().set(CONFIG_KEY, &config.to_string())?;
        let node = |host| Node::start(args, host, ours[0].address);
        let rust = [node(&ours[0])?, node(&ours[1])?];
        let testbed = Self { flannel_hosts: theirs, flannel, rust, _store: store };
        for path in testbed.paths() {
            // Linux's default, whatever this machine has: BBR sends from timers, which no thread's time includes.
            for ns in [path.from, path.to] {
                let routes = ns.ip("route show")?;
                for route in routes.lines().filter(|route| route.contains("dev eth0")) {
                    ns.ip(&format!("route change {} congctl cubic", route.replace("linkdown", "")))?;
                }
            }
            wait_for("the first echo", Duration::from_secs(15), || ping(path.from, path.address, 56))?;
        }
        for (node, peer) in testbed.rust.iter().zip(testbed.rust.iter().rev()) {
            wait_for("the shortcut at the container's port", Duration::from_secs(15), || {
                let status = node.shortcut()?;
                // Before Linux 6.6 a port gets it only after its first packets.
                ping(&node.container.ns, peer.container.address, 56)?;
                ensure!(status["on"] != true || status["ports"][0].is_string(), "overlayd says {status}");
                Ok(())
            })?;
        }
        Ok(testbed)
    }

    /// Between flannel's containers, between overlayd's, and between flannel's hosts.
    pub(super) fn paths(&self) -> [Path<'_>; 3] {
        let (flannel, hosts) = (&self.flannel, self.flannel_hosts);
        let [from, to] = self.rust.each_ref().map(|node| &node.container);
        [
            Path { from: &flannel[0].ns, to: &flannel[1].ns, address: flannel[1].address.into() },
            Path { from: &from.ns, to: &to.ns, address: to.address.into() },
            Path { from: &hosts[0].ns, to: &hosts[1].ns, address: hosts[1].address.into() },
        ]
    }

    /// The packets that both overlayd have counted so far, sent and received: those on the shortcut, and the others.
    ///
    /// # Errors
    /// When one does not answer.
    pub(super) fn packets(&self) -> Result<[f64; 2]> {
        let both = [self.rust[0].shortcut()?, self.rust[1].shortcut()?];
        let shares = || both.iter().flat_map(|status| [&status["sent"], &status["received"]]);
        Ok(["shortcut", "ordinary"].map(|way| shares().filter_map(|share| share[way].as_f64()).sum()))
    }

    /// Why packets cannot take the shortcut, if an overlayd says so.
    ///
    /// # Errors
    /// When one does not answer.
    pub(super) fn obstacle(&self) -> Result<Option<String>> {
        let both = [self.rust[0].shortcut()?, self.rust[1].shortcut()?];
        Ok(both
            .iter()
            .filter_map(|status| status["reason"].as_str())
            .find(|it| !it.is_empty())
            .map(str::to_owned))
    }
}

/// An overlayd, and the container on its host.
struct Node {
    container: Container,
    socket: PathBuf,
    _process: Process,
    _folder: TempDir,
}

impl Node {
    fn start(args: &DatapathBenchArgs, host: &Host, store: Ipv4Addr) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let (env, log) = (folder.path().join("subnet.env"), folder.path().join("log"));
        let mut command = host.ns.command(programs::tool("setpriv")?)?;
        command.args((!args.root).then_some(CAPABILITIES)).arg(programs::ours("overlayd")?);
        command.args([
            format!("-etcd-endpoints=http://{store}:2379"),
            format!("-subnet-file={}", env.display()),
        ]);
        command.args(["-iface=eth0", "-ip-masq"]).args(args.flags());
        let spawn = || Process::spawn("overlayd", command, &log);
        let mut process = if args.workers { without_tunnel_programs(spawn) } else { spawn() }?;
        process.wait_for_log("ready subnet", PATIENCE)?;
        let SubnetEnv { bip, mtu, .. } = SubnetEnv::read(&env)?;
        host.add_docker0(&bip, mtu)?;
        let container = host.add_container("box", &bip, mtu)?;
        Ok(Self {
            container,
            socket: folder.path().join("overlayd.sock"),
            _process: process,
            _folder: folder,
        })
    }

    /// That part of its status; null if it has no shortcut.
    fn shortcut(&self) -> Result<Value> {
        let request = http::Request { target: "/v1/datapath", ..Default::default() };
        let reply = http::send_unix(&self.socket, &request, Duration::from_secs(5))?;
        ensure!(reply.status == 200, "overlayd's status: {} {}", reply.status, reply.text());
        Ok(reply.json()?["shortcut"].clone())
    }
}
