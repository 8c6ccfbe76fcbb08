//! The testbed: two pairs of hosts with Docker's rules, and a container on each host. The first host of a pair has a second one.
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
use weft_tests::wait::{PATIENCE, SOON, wait_for};
use weft_tests::{command, http, programs};

use super::DatapathBenchArgs;
use super::metric::Route;
use crate::by_hand;

/// What a veth sends is cut to the MTU first, and what arrives is joined again if it can be.
const LIKE_CARDS: &str =
    "tso off tx-udp_tnl-segmentation off tx-udp_tnl-csum-segmentation off tx-udp-segmentation off gro on";
/// Those of `packaging/overlayd.service`. The kernel adds barriers against speculation to the programs of a process that has no more.
const CAPABILITIES: &str = "--bounding-set=-all,+net_admin,+net_raw,+bpf";

/// What the first host translates to the other's container, and to its own second one.
const SERVICES: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 96, 0, 1), Ipv4Addr::new(10, 96, 0, 2)];
/// An address of the second host, at which all ports of its container are published.
const PUBLISHED: Ipv4Addr = Ipv4Addr::new(192, 168, 31, 76);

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

/// Two hosts with their containers.
struct Pair<'h> {
    hosts: &'h [Host; 2],
    boxes: [Container; 2],
    neighbour: Container,
}

impl<'h> Pair<'h> {
    fn new(hosts: &'h [Host; 2], boxes: [Container; 2]) -> Result<Self> {
        let neighbour = hosts[0].add_neighbour(&boxes[0])?;
        hosts[1].ns.ip(&format!("address add {PUBLISHED}/24 dev eth0"))?;
        for (host, chain, address, to) in [
            (0, "PREROUTING", SERVICES[0], &boxes[1]),
            (0, "PREROUTING", SERVICES[1], &neighbour),
            (1, "DOCKER", PUBLISHED, &boxes[1]),
        ] {
            hosts[host]
                .ns
                .sh(&format!("iptables -t nat -A {chain} -d {address} -j DNAT --to {}", to.address))?;
        }
        // Linux's default, whatever this machine has: BBR sends from timers, which no thread's time includes.
        for ns in [&hosts[0].ns, &hosts[1].ns, &boxes[0].ns, &boxes[1].ns, &neighbour.ns] {
            let routes = ns.ip("route show")?;
            for route in routes.lines().filter(|route| route.contains("dev eth0")) {
                ns.ip(&format!("route change {} congctl cubic", route.replace("linkdown", "")))?;
            }
        }
        let pair = Self { hosts, boxes, neighbour };
        wait_for("the first echoes", SOON, || pair.ping())?;
        Ok(pair)
    }

    fn ping(&self) -> Result<()> {
        [&self.boxes[1], &self.neighbour].iter().try_for_each(|to| ping(&self.boxes[0].ns, to.address, 56))
    }

    /// Its address is the one that the client asks for, which the server may not have.
    fn path(&self, route: Route) -> Path<'_> {
        let Self { hosts, boxes: [near, far], neighbour } = self;
        let (from, to, address) = match route {
            Route::Direct => (&near.ns, &far.ns, far.address),
            Route::Service => (&near.ns, &far.ns, SERVICES[0]),
            Route::Local => (&near.ns, &neighbour.ns, neighbour.address),
            Route::LocalService => (&near.ns, &neighbour.ns, SERVICES[1]),
            Route::Published | Route::PublishedOn => (&hosts[0].ns, &far.ns, PUBLISHED),
            Route::Outside | Route::OutsideOn => (&near.ns, &hosts[1].ns, hosts[1].address),
        };
        Path { from, to, address: address.into() }
    }
}

/// The containers and daemons on both pairs of hosts.
pub(super) struct Testbed<'h> {
    /// flannel's, and overlayd's.
    pairs: [Pair<'h>; 2],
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
        flag: Option<&str>,
        [theirs, ours]: &'h [[Host; 2]; 2],
    ) -> Result<Self> {
        let flannel = by_hand::flannel(theirs.each_ref(), &args.backend, mtu)?;
        let mut store = Cluster::single(&ours[0].ns, Server::Weft, ours[0].address)?;
        store.start()?;
        let config = json!({"Network": "172.17.0.0/16", "Backend": {"Type": args.backend}});
        store.members[0].endpoint().set(CONFIG_KEY, &config.to_string())?;
        let node = |host| Node::start(args, flag, host, ours[0].address);
        let ((first, near), (second, far)) = (node(&ours[0])?, node(&ours[1])?);
        let pairs = [Pair::new(theirs, flannel)?, Pair::new(ours, [near, far])?];
        for (node, last_port) in [(&first, 1), (&second, 0)] {
            wait_for("the shortcut at the containers' ports", SOON, || {
                let status = node.shortcut()?;
                // Before Linux 6.6 a port gets it only after its first packets.
                pairs[1].ping()?;
                ensure!(
                    status["on"] != true || status["ports"][last_port].is_string(),
                    "overlayd says {status}"
                );
                Ok(())
            })?;
        }
        Ok(Self { pairs, rust: [first, second], _store: store })
    }

    /// The route with flannel's set-up, the same with overlayd, and between flannel's hosts.
    pub(super) fn paths(&self, route: Route) -> [Path<'_>; 3] {
        let [from, to] = self.pairs[0].hosts;
        let hosts = Path { from: &from.ns, to: &to.ns, address: to.address.into() };
        [self.pairs[0].path(route), self.pairs[1].path(route), hosts]
    }

    /// Empties the hosts' connection tables, whose entries would slow the next turns down.
    ///
    /// # Errors
    /// When `conntrack` is missing.
    pub(super) fn forget_connections(&self) -> Result<()> {
        let mut hosts = self.pairs.iter().flat_map(|pair| pair.hosts);
        hosts.try_for_each(|host| host.ns.run("conntrack", "-F")?.ok().map(drop))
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

/// An overlayd.
struct Node {
    socket: PathBuf,
    _process: Process,
    _folder: TempDir,
}

impl Node {
    /// Returns it with a container on its host.
    fn start(
        args: &DatapathBenchArgs,
        flag: Option<&str>,
        host: &Host,
        store: Ipv4Addr,
    ) -> Result<(Self, Container)> {
        let folder = tempfile::tempdir()?;
        let (env, log) = (folder.path().join("subnet.env"), folder.path().join("log"));
        let mut command = host.ns.command(programs::tool("setpriv")?)?;
        command.args((!args.root).then_some(CAPABILITIES)).arg(programs::ours("overlayd")?);
        command.args([
            format!("-etcd-endpoints=http://{store}:2379"),
            format!("-subnet-file={}", env.display()),
        ]);
        command.args(["-iface=eth0", "-ip-masq"]).args(args.flags()).args(flag);
        let spawn = || Process::spawn("overlayd", command, &log);
        let mut process = if args.workers { without_tunnel_programs(spawn) } else { spawn() }?;
        process.wait_for_log("ready subnet", PATIENCE)?;
        let SubnetEnv { bip, mtu, .. } = SubnetEnv::read(&env)?;
        host.add_docker0(&bip, mtu)?;
        let container = host.add_container("box", &bip, mtu)?;
        let socket = folder.path().join("overlayd.sock");
        Ok((Self { socket, _process: process, _folder: folder }, container))
    }

    /// That part of its status; null if it has no shortcut.
    fn shortcut(&self) -> Result<Value> {
        let request = http::Request { target: "/v1/datapath", ..Default::default() };
        let reply = http::send_unix(&self.socket, &request, Duration::from_secs(5))?;
        ensure!(reply.status == 200, "overlayd's status: {} {}", reply.status, reply.text());
        Ok(reply.json()?["shortcut"].clone())
    }
}
