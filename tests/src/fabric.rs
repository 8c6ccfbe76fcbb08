//! Builds a simulated network from network namespaces: hosts on one underlay, each with containers behind a
//! bridge. Also injects packet loss, and checks connectivity with ping and TCP.
//!
//! ```text
//!   fabric namespace:  br0 192.168.31.1/24
//!                     /         |          \            veth pairs
//!   host namespaces: eth0 .63  eth0 .65   eth0 .66      default route via .1
//!                               |          |
//!                            docker0    docker0         bridge, the overlay subnet's first address
//!                               |          |
//!   container namespaces:     eth0       eth0           default route via docker0
//! ```

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::command::{self, Output};
use crate::ns::Namespace;
use crate::process::Process;
use crate::programs;
use crate::wait::{ONE_TRY, SOON, wait_for};

/// The underlay's router, which is the bridge itself.
pub const ROUTER: Ipv4Addr = Ipv4Addr::new(192, 168, 31, 1);

/// The addresses of the three hosts in the etcd and flannel tutorial.
pub const HOSTS: [Ipv4Addr; 3] =
    [Ipv4Addr::new(192, 168, 31, 63), Ipv4Addr::new(192, 168, 31, 65), Ipv4Addr::new(192, 168, 31, 66)];

/// The iptables rules that dockerd 20 installs with `--ip-masq=false`.
const DOCKER_RULES: &str = "*nat
:DOCKER - [0:0]
-A PREROUTING -m addrtype --dst-type LOCAL -j DOCKER
-A DOCKER -i docker0 -j RETURN
COMMIT
*filter
:FORWARD DROP [0:0]
:DOCKER - [0:0]
:DOCKER-USER - [0:0]
:DOCKER-ISOLATION-STAGE-1 - [0:0]
:DOCKER-ISOLATION-STAGE-2 - [0:0]
-A FORWARD -j DOCKER-USER
-A FORWARD -j DOCKER-ISOLATION-STAGE-1
-A FORWARD -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A FORWARD -o docker0 -j DOCKER
-A FORWARD -i docker0 ! -o docker0 -j ACCEPT
-A FORWARD -i docker0 -o docker0 -j ACCEPT
-A DOCKER-ISOLATION-STAGE-1 -i docker0 ! -o docker0 -j DOCKER-ISOLATION-STAGE-2
-A DOCKER-ISOLATION-STAGE-1 -j RETURN
-A DOCKER-ISOLATION-STAGE-2 -o docker0 -j DROP
-A DOCKER-ISOLATION-STAGE-2 -j RETURN
-A DOCKER-USER -j RETURN
COMMIT
";

/// The rules of a home router, which changes source ports and admits only replies.
pub const HOME_ROUTER_RULES: &str = "table ip home {
    chain out { type nat hook postrouting priority 100; oifname eth0 masquerade random; }
    chain through { type filter hook forward priority 0; iifname eth0 ct state != { established, related } \
        drop; }
    chain own { type filter hook input priority 0; iifname eth0 drop; }
}";

/// Features for [`Fabric::set_offloads`] with which packets are segmented to the MTU and coalesced again
/// (GRO), as with physical NICs.
pub const NIC_LIKE_OFFLOADS: &str =
    "tso off tx-udp_tnl-segmentation off tx-udp_tnl-csum-segmentation off tx-udp-segmentation off gro on";

/// Returns the number of bytes that a device has sent.
///
/// # Errors
/// Fails if there is no such device.
pub fn sent_bytes(ns: &Namespace, device: &str) -> Result<u64> {
    let links: Value =
        serde_json::from_str(ns.run("ip", &format!("-json -stats link show {device}"))?.ok()?)?;
    links[0]["stats64"]["tx"]["bytes"].as_u64().context("ip shows no counter")
}

/// An underlay with hosts on it.
#[derive(Debug)]
pub struct Fabric {
    /// The hosts, in the order of the addresses given.
    pub hosts: Vec<Host>,
    /// The namespace of the underlay's bridge. It also acts as the external network that masqueraded traffic
    /// reaches.
    pub outside: Namespace,
}

/// One host on the underlay.
#[derive(Debug)]
pub struct Host {
    pub ns: Namespace,
    /// Address of its `eth0`.
    pub address: Ipv4Addr,
    /// The name of the veth peer of `eth0`, which is a port of the underlay's bridge.
    pub port: String,
}

/// A container: a namespace behind a host's `docker0`.
#[derive(Debug)]
pub struct Container {
    pub ns: Namespace,
    /// Address of its `eth0`.
    pub address: Ipv4Addr,
    /// The container's IPv6 address, if it has one.
    pub ipv6: Option<Ipv6Addr>,
}

impl Container {
    /// Returns the name of the container's port on the host's bridge.
    pub fn port(&self) -> String {
        format!("veth{}", self.address.octets()[3])
    }
}

impl Fabric {
    /// Builds the underlay with one host per address, MTU 1500.
    ///
    /// # Errors
    /// Fails if not root, or a device cannot be created.
    pub fn new(addresses: &[Ipv4Addr]) -> Result<Self> {
        Self::with_mtu(addresses, 1500)
    }

    /// Builds the underlay with an MTU of `mtu` bytes on every device. The router has the first address of
    /// the hosts' /24 network.
    ///
    /// # Errors
    /// See [`Self::new`].
    pub fn with_mtu(addresses: &[Ipv4Addr], mtu: u32) -> Result<Self> {
        let [a, b, c, _] = addresses.first().unwrap_or(&ROUTER).octets();
        let router = Ipv4Addr::new(a, b, c, 1);

        let outside = Namespace::new("fabric")?;
        outside.ip(&format!("link add br0 mtu {mtu} type bridge forward_delay 0"))?;
        outside.ip(&format!("address add {router}/24 dev br0"))?;
        outside.ip("link set br0 up")?;
        let mut hosts = Vec::new();
        for &address in addresses {
            let last = address.octets()[3];
            let ns = Namespace::new(&format!("host{last}"))?;
            let port = format!("host{last}");
            outside.ip(&format!(
                "link add {port} mtu {mtu} type veth peer name eth0 mtu {mtu} netns {}",
                ns.name()
            ))?;
            outside.ip(&format!("link set {port} master br0 up"))?;
            ns.ip(&format!("address add {address}/24 dev eth0"))?;
            ns.ip("link set eth0 up")?;
            ns.ip(&format!("route add default via {router}"))?;
            hosts.push(Host { ns, address, port });
        }
        Ok(Self { hosts, outside })
    }

    /// Builds the underlay with the three [`HOSTS`].
    ///
    /// # Errors
    /// See [`Self::new`].
    pub fn tutorial() -> Result<Self> {
        Self::new(&HOSTS)
    }

    /// Runs `cli ARGS` on the router, against the store that listens there without TLS.
    ///
    /// # Errors
    /// Fails if `cli` cannot be started, or times out.
    pub fn cli(&self, args: &str) -> Result<Output> {
        command::run(&mut self.cli_command(args)?)
    }

    /// Returns the command that [`Self::cli`] runs.
    ///
    /// # Errors
    /// Fails if `cli` cannot be found.
    pub fn cli_command(&self, args: &str) -> Result<std::process::Command> {
        let mut cli = self.outside.command(programs::ours("cli")?)?;
        cli.env("WEFT_ENDPOINTS", format!("http://{ROUTER}:2379")).args(args.split_whitespace());
        Ok(cli)
    }

    /// Adds an IPv6 address to every host. For example, 192.168.31.63 gets `fd99::63`. The router gets
    /// `fd99::1`.
    ///
    /// # Errors
    /// Fails if `ip` fails or forwarding cannot be turned on.
    pub fn add_ipv6(&self) -> Result<()> {
        self.outside.ip("address add fd99::1/64 dev br0")?;
        for host in &self.hosts {
            host.ns.ip(&format!("address add fd99::{}/64 dev eth0", host.address.octets()[3]))?;
            host.ns.ip("-6 route add default via fd99::1")?;
            host.ns.sysctl("net/ipv6/conf/all/forwarding", "1")?;
        }
        Ok(())
    }

    /// Applies `ethtool -K FEATURES` to both ends of each host's veth pair.
    ///
    /// # Errors
    /// Fails if ethtool fails.
    pub fn set_offloads(&self, features: &str) -> Result<()> {
        for host in &self.hosts {
            host.ns.run("ethtool", &format!("-K eth0 {features}"))?.ok()?;
            self.outside.run("ethtool", &format!("-K {} {features}", host.port))?.ok()?;
        }
        Ok(())
    }

    /// Plugs in or unplugs the host's cable. While it is unplugged, packets are silently lost.
    ///
    /// # Errors
    /// Fails if `ip` fails.
    pub fn set_cable(&self, host: usize, plugged: bool) -> Result<()> {
        let state = if plugged { "up" } else { "down" };
        self.outside.ip(&format!("link set {} {state}", self.hosts[host].port))?;
        Ok(())
    }
}

/// Packet loss, injected by nftables rules in the namespace of the receiving host.
impl Fabric {
    const TABLE: &str = "inet weft-faults";

    /// Drops all packets between the hosts of each pair, in both directions.
    ///
    /// # Errors
    /// Fails if `nft` fails.
    pub fn partition(&self, pairs: &[(usize, usize)]) -> Result<()> {
        self.drop_one_way(&pairs.iter().flat_map(|&(a, b)| [(a, b), (b, a)]).collect::<Vec<_>>())
    }

    /// Drops the packets from the first to the second host of each pair.
    ///
    /// # Errors
    /// Fails if `nft` fails.
    pub fn drop_one_way(&self, pairs: &[(usize, usize)]) -> Result<()> {
        pairs.iter().try_for_each(|&(from, to)| {
            self.drop_input(to, &format!("ip saddr {}", self.hosts[from].address))
        })
    }

    /// Drops the packets to `host` that match an nftables expression, until [`Self::heal_partitions`].
    ///
    /// # Errors
    /// Fails if `nft` fails.
    pub fn drop_input(&self, host: usize, expression: &str) -> Result<()> {
        let table = Self::TABLE;
        self.hosts[host].ns.nft(&format!(
            "table {table} {{\n chain in {{ type filter hook input priority 0; }}\n}}\n\
             add rule {table} in {expression} drop\n"
        ))
    }

    /// Lets all packets through again.
    ///
    /// # Errors
    /// Fails if `nft` fails.
    pub fn heal_partitions(&self) -> Result<()> {
        // Some versions of nft lack `destroy`. Creating the table first ensures that `delete` succeeds.
        let rules = format!("table {0} {{}}\ndelete table {0}\n", Self::TABLE);
        self.hosts.iter().try_for_each(|host| host.ns.nft(&rules))
    }
}

impl Host {
    /// Installs dockerd's firewall rules for IPv4 and IPv6, and enables `br_netfilter` so that they also see
    /// bridged traffic.
    ///
    /// # Errors
    /// Fails if the kernel lacks `br_netfilter`, or the rules are refused.
    pub fn add_docker_rules(&self) -> Result<()> {
        if !Path::new("/proc/sys/net/bridge").exists() {
            self.ns.run("modprobe", "br_netfilter")?.ok()?;
        }
        for program in ["iptables", "ip6tables"] {
            self.ns.sysctl(&format!("net/bridge/bridge-nf-call-{program}"), "1")?;
            self.ns.run_with_input(&format!("{program}-restore"), &["--noflush"], DOCKER_RULES)?;
        }
        Ok(())
    }

    /// Creates `docker0` with the first address of the subnet, as dockerd does with `--bip` and `--mtu`.
    ///
    /// # Errors
    /// Fails if `ip` fails or forwarding cannot be turned on.
    pub fn add_docker0(&self, bip: &str, mtu: u32) -> Result<()> {
        self.ns.ip(&format!("link add docker0 mtu {mtu} type bridge forward_delay 0"))?;
        self.ns.ip(&format!("address add {bip} broadcast + dev docker0"))?;
        self.ns.ip("link set docker0 up")?;
        self.ns.sysctl("net/ipv4/ip_forward", "1")
    }

    /// Attaches a container to `docker0` (see [`Self::add_docker0`]) at the address after the bridge's.
    ///
    /// # Errors
    /// Fails if `ip` fails or `bip` is not `a.b.c.d/len`.
    pub fn add_container(&self, label: &str, bip: &str, mtu: u32) -> Result<Container> {
        let gateway: Ipv4Addr = bip.split('/').next().unwrap_or_default().parse()?;
        self.add_container_at(label, bip, mtu, Ipv4Addr::from(u32::from(gateway) + 1))
    }

    /// Attaches a container to `docker0` at `address`. Its MAC address is derived from the IP address, as in
    /// Docker.
    ///
    /// # Errors
    /// See [`Self::add_container`].
    pub fn add_container_at(&self, label: &str, bip: &str, mtu: u32, address: Ipv4Addr) -> Result<Container> {
        let (gateway, length) =
            bip.split_once('/').with_context(|| format!("{bip} is not in CIDR notation"))?;
        let [a, b, c, d] = address.octets();
        let ns = Namespace::new(label)?;
        let veth = format!("veth{}", address.octets()[3]);
        self.ns.ip(&format!(
            "link add {veth} mtu {mtu} type veth peer name eth0 mtu {mtu} \
             address 02:42:{a:02x}:{b:02x}:{c:02x}:{d:02x} netns {}",
            ns.name()
        ))?;
        self.ns.ip(&format!("link set {veth} master docker0 up"))?;
        ns.ip(&format!("address add {address}/{length} dev eth0"))?;
        ns.ip("link set eth0 up")?;
        ns.ip(&format!("route add default via {gateway}"))?;
        Ok(Container { ns, address, ipv6: None })
    }

    /// Attaches another container like `first`, at the next IPv4 and IPv6 address.
    ///
    /// # Errors
    /// Fails if `ip` fails.
    pub fn add_neighbour(&self, first: &Container) -> Result<Container> {
        self.add_neighbour_at(first, 1)
    }

    /// Attaches another container like `first`, at the addresses of `first` plus `offset`.
    ///
    /// # Errors
    /// Fails if `ip` fails.
    pub fn add_neighbour_at(&self, first: &Container, offset: u8) -> Result<Container> {
        let bridge: Value = serde_json::from_str(&self.ns.ip("-j link show docker0")?)?;
        // Pin the bridge's MAC address, or the bridge would adopt the new port's address if that is lower.
        self.ns.ip(&format!(
            "link set docker0 address {}",
            bridge[0]["address"].as_str().context("no address")?
        ))?;
        let mtu = bridge[0]["mtu"].as_u64().context("no MTU")?.try_into()?;
        let [gateway, address] =
            [first.address.to_bits() - 1, first.address.to_bits() + u32::from(offset)].map(Ipv4Addr::from);
        let mut next = self.add_container_at("neighbour", &format!("{gateway}/24"), mtu, address)?;
        if let Some(first) = first.ipv6 {
            let [gateway, address] =
                [first.to_bits() - 1, first.to_bits() + u128::from(offset)].map(Ipv6Addr::from);
            next.ns.ip(&format!("address add {address}/64 dev eth0"))?;
            next.ns.ip(&format!("-6 route add default via {gateway}"))?;
            next.ipv6 = Some(address);
        }
        Ok(next)
    }

    /// Gives `docker0` this IPv6 address, and its container the next one.
    ///
    /// # Errors
    /// Fails if `ip` fails or `bip` is not `address/len`.
    pub fn add_ipv6(&self, container: &mut Container, bip: &str) -> Result<()> {
        let (gateway, length) =
            bip.split_once('/').with_context(|| format!("{bip} is not in CIDR notation"))?;
        let address = Ipv6Addr::from(u128::from(gateway.parse::<Ipv6Addr>()?) + 1);
        self.ns.ip(&format!("address add {bip} dev docker0"))?;
        container.ns.ip(&format!("address add {address}/{length} dev eth0"))?;
        container.ns.ip(&format!("-6 route add default via {gateway}"))?;
        container.ipv6 = Some(address);
        Ok(())
    }
}

/// Pings `to` from inside `from` with the DF bit set. Every echo request must be answered within [`ONE_TRY`].
/// Use this in polling loops, and for paths that must be blocked.
///
/// # Errors
/// Fails if a packet is lost. The error includes the output of `ping`.
pub fn ping(from: &Namespace, to: impl Into<IpAddr>, payload_bytes: u32) -> Result<()> {
    ping_within(from, to.into(), payload_bytes, ONE_TRY.as_secs())
}

/// Like [`ping`], but for a path that must already work. No request is retried, but replies may take up to
/// [`SOON`].
///
/// # Errors
/// See [`ping`].
pub fn ping_with_long_timeout(from: &Namespace, to: impl Into<IpAddr>, payload_bytes: u32) -> Result<()> {
    ping_within(from, to.into(), payload_bytes, SOON.as_secs())
}

fn ping_within(from: &Namespace, to: IpAddr, payload_bytes: u32, seconds: u64) -> Result<()> {
    static NEXT_ID: AtomicU16 = AtomicU16::new(1);
    // With a reused ICMP identifier, conntrack would treat the requests as established, and they would pass
    // rules that block new connections.
    let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
    // Send the first request alone: until conntrack knows the identifier, it drops all but one of the packets
    // that arrive together. Then send the rest at once, with a long interval, because after any reply `ping`
    // waits only one interval for the last one.
    for count in ["-c 1", &format!("-c 3 -l 3 -i {seconds}")] {
        let out =
            from.run("ping", &format!("-n -e {id} -M do {count} -W {seconds} -s {payload_bytes} {to}"))?;
        let text = out.ok()?;
        ensure!(text.contains(" 0% packet loss"), "{out}");
    }
    Ok(())
}

/// Pings `to` until the process is dropped, so that a capture has packets however late it begins.
///
/// # Errors
/// Fails if `ping` cannot be started.
pub fn keep_pinging(from: &Namespace, to: impl Into<IpAddr>) -> Result<Process> {
    let mut command = from.command(programs::tool("ping")?)?;
    command.args(["-n", "-q", "-i", "0.05"]).arg(to.into().to_string());
    Process::spawn("ping", command, Path::new("/dev/null"))
}

/// Sends 1 MiB over TCP from `client` to a server inside `server` at `address`, which sends its length back.
/// Returns the source address that the server saw.
///
/// # Errors
/// Fails if the connection or the transfer fails, or stalls for [`SOON`].
pub fn tcp_exchange(client: &Namespace, server: &Namespace, address: Ipv4Addr) -> Result<IpAddr> {
    exchange_within(client, server, address, SOON)
}

/// Like [`tcp_exchange`], but for polling loops: connecting times out after [`ONE_TRY`]. A NAT rule never
/// applies to a connection that began before the rule existed, so only a new connection can succeed.
///
/// # Errors
/// See [`tcp_exchange`].
pub fn try_tcp_exchange(client: &Namespace, server: &Namespace, address: Ipv4Addr) -> Result<IpAddr> {
    exchange_within(client, server, address, ONE_TRY)
}

fn exchange_within(
    client: &Namespace,
    server: &Namespace,
    address: Ipv4Addr,
    connect_timeout: Duration,
) -> Result<IpAddr> {
    const SIZE: usize = 1 << 20;
    let listener = server.enter(|| TcpListener::bind((address, 0)))??;
    listener.set_nonblocking(true)?;
    let target = listener.local_addr()?;
    // Connect before the server starts to wait, so that a refused connection is reported immediately.
    let connected = client
        .enter(|| TcpStream::connect_timeout(&target, connect_timeout))?
        .with_context(|| format!("connecting to {target}"))?;
    std::thread::scope(|scope| {
        let serving = scope.spawn(move || -> Result<IpAddr> {
            let (mut stream, peer) = wait_for("a TCP connection", SOON, || Ok(listener.accept()?))?;
            stream.set_nonblocking(false)?;
            stream.set_read_timeout(Some(SOON))?;
            let mut got = vec![0_u8; SIZE];
            stream.read_exact(&mut got).context("reading on the server")?;
            ensure!(got.iter().all(|&b| b == 0x5a), "the data was corrupted in transit");
            stream.write_all(&u32::try_from(got.len())?.to_be_bytes())?;
            Ok(peer.ip())
        });
        let send = |mut stream: TcpStream| -> Result<u32> {
            stream.set_read_timeout(Some(SOON))?;
            stream.set_write_timeout(Some(SOON))?;
            stream.write_all(&vec![0x5a; SIZE]).context("sending")?;
            let mut length = [0_u8; 4];
            stream.read_exact(&mut length).context("reading the answer")?;
            Ok(u32::from_be_bytes(length))
        };
        let answer = send(connected);
        let source = serving.join().map_err(|_| anyhow::anyhow!("the TCP server panicked"))?;
        let answer = answer.with_context(|| format!("TCP to {target}"))?;
        ensure!(usize::try_from(answer)? == SIZE, "the server counted {answer} bytes of {SIZE}");
        source
    })
}
