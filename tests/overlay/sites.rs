//! Tests hosts behind NAT and their relays. The store is on the fabric's router.
//!
//! ```text
//! container - home 0 - router --+-- router - home 1 - container
//!                            relays
//! ```

use std::net::{Ipv4Addr, TcpStream, UdpSocket};

use anyhow::{Context as _, Result, ensure};
use weft_tests::fabric::{Container, Fabric, HOME_ROUTER_RULES, Host, ping, tcp_exchange};
use weft_tests::nodes::{Node, Overlay};
use weft_tests::ns::Namespace;
use weft_tests::wait::{SOON, TIMEOUT, wait_for};

use crate::path_monitor::wait_for_health;

const CONFIG: &str =
    r#"{"Network": "172.17.0.0/16", "Backend": {"Type": "wireguard", "PersistentKeepaliveInterval": 25}}"#;
const HOMES: usize = 2;
/// The flags with which `cli cluster` names the address of a host at home.
const AT_HOME: [&str; 3] = ["-iface=192.168.1.11", "-healthz-ip=192.168.1.11", "-healthz-port=9100"];
/// Selects the forwarded packets that open a connection between the homes.
const NEW_CONNECTIONS: &str = "iifname flannel-wg oifname flannel-wg ct state new";

struct Sites<'f> {
    homes: Vec<Node<'f>>,
    relays: Vec<Node<'f>>,
    containers: Vec<Container>,
    overlay: Overlay<'f>,
    _routers: Vec<Namespace>,
}

fn fabric(relays: usize) -> Result<Fabric> {
    Fabric::new(&(11..99).take(HOMES + relays).map(|n| Ipv4Addr::new(192, 168, 31, n)).collect::<Vec<_>>())
}

fn set_lan_address(host: &Host, address: &str) -> Result<()> {
    host.ns.sh(&format!(
        "ip link set eth0 up; ip -4 address flush dev eth0; ip address add {address}/24 dev eth0
        ip route replace default via 192.168.1.1"
    ))
}

/// Inserts a router, which takes over the host's address on the fabric.
fn add_router(host: &Host) -> Result<Namespace> {
    let router = Namespace::new("router")?;
    host.ns.ip(&format!("link set eth0 netns {}", router.name()))?;
    router.ip("link set eth0 up")?;
    router.ip(&format!("address add {}/24 dev eth0", host.address))?;
    router.ip(&format!("link add lan up type veth peer name eth0 netns {}", host.ns.name()))?;
    router.ip("address add 192.168.1.1/24 dev lan")?;
    router.sysctl("net/ipv4/ip_forward", "1")?;
    router.nft(HOME_ROUTER_RULES)?;
    set_lan_address(host, "192.168.1.11")?;
    Ok(router)
}

fn drop_forwarded(relay: &Node<'_>, packets: &str) -> Result<()> {
    relay.host.ns.nft(&format!("add rule inet firewall forward {packets} drop"))
}

impl<'f> Sites<'f> {
    fn start(fabric: &'f Fabric) -> Result<Self> {
        let overlay = Overlay::new(fabric, CONFIG)?;
        let mut relays = Vec::new();
        for (index, host) in fabric.hosts.iter().enumerate().skip(HOMES) {
            host.ns.nft(
                "table inet firewall { chain forward { type filter hook forward priority 0; \
                 iifname flannel-wg oifname flannel-wg udp dport 8474 counter; }; }",
            )?;
            relays.push(overlay.node(index, &[])?);
        }

        let routers = fabric.hosts[..HOMES].iter().map(add_router).collect::<Result<_>>()?;
        let mut homes = Vec::new();
        for index in 0..HOMES {
            let site = format!("-site=home{index}");
            let id = format!("-public-ip=253.77.0.1{index}");
            homes.push(overlay.node(index, &[&AT_HOME[..], &[site.as_str(), id.as_str()]].concat())?);
        }

        let containers = homes.iter().map(|home| home.container("box")).collect::<Result<_>>()?;
        let sites = Self { homes, relays, containers, overlay, _routers: routers };
        sites.wait_until_connected()?;
        Ok(sites)
    }

    fn wait_until_connected(&self) -> Result<()> {
        wait_for("a path between the homes", SOON, || {
            ping(&self.containers[0].ns, self.containers[1].address, 56)
        })
    }

    /// Returns the index of the relay that has forwarded a datagram between the containers.
    fn relay_in_use(&self) -> Result<usize> {
        for relay in &self.relays {
            relay.host.ns.nft(
                "table ip seen; delete table ip seen
                table ip seen { chain c { type filter hook forward priority -1; udp dport 9 counter; }; }",
            )?;
        }
        let to = (self.containers[1].address, 9);
        wait_for("a relayed datagram", SOON, || {
            self.containers[0].ns.enter(|| UdpSocket::bind("0.0.0.0:0")?.send_to(&[], to))??;
            let has_seen =
                |relay: &Node<'_>| relay.host.ns.nft_packet_count("ip seen").is_ok_and(|count| count > 0);
            self.relays.iter().position(has_seen).context("no relay has seen one")
        })
    }
}

fn check_homes_leave_relay_that_drops(packets: &str) -> Result<()> {
    let fabric = fabric(2)?;
    let sites = Sites::start(&fabric)?;
    let faulty = wait_for("established heartbeats", TIMEOUT, || {
        let relay = sites.relay_in_use()?;
        ensure!(sites.relays[relay].host.ns.nft_packet_count("inet firewall")? >= 50);
        Ok(relay)
    })?;

    drop_forwarded(&sites.relays[faulty], packets)?;
    wait_for("the other relay", TIMEOUT, || {
        ensure!(sites.relay_in_use()? != faulty);
        Ok(())
    })?;
    tcp_exchange(&sites.containers[0].ns, &sites.containers[1].ns, sites.containers[1].address)?;
    ensure!(sites.relay_in_use()? != faulty, "the homes have returned");
    Ok(())
}

#[test]
fn homes_leave_a_relay_that_drops_new_connections_except_pings() -> Result<()> {
    check_homes_leave_relay_that_drops(&format!("{NEW_CONNECTIONS} meta l4proto != icmp"))
}

#[test]
fn homes_leave_a_relay_that_drops_large_packets() -> Result<()> {
    check_homes_leave_relay_that_drops("ip length > 1300")
}

#[test]
fn homes_leave_a_relay_that_drops_a_fifth_of_all_packets() -> Result<()> {
    // A regular pattern never loses the heartbeats of three rounds, which would move the path too.
    check_homes_leave_relay_that_drops("numgen inc mod 5 0")
}

#[test]
fn only_relay_that_drops_new_connections_is_reported() -> Result<()> {
    let fabric = fabric(1)?;
    let sites = Sites::start(&fabric)?;
    let relay = &sites.relays[0];
    wait_for_health(&fabric, 0, "cluster is healthy")?;

    drop_forwarded(relay, &format!("{NEW_CONNECTIONS} meta l4proto tcp"))?;
    wait_for_health(&fabric, 1, "drops TCP between containers")?;
    drop_forwarded(relay, NEW_CONNECTIONS)?;
    wait_for_health(&fabric, 1, "[path-tunnel]")?;

    relay.host.ns.nft("delete table inet firewall")?;
    wait_for_health(&fabric, 0, "cluster is healthy")
}

#[test]
fn rebooted_relay_starts_the_handshakes_itself() -> Result<()> {
    let fabric = fabric(1)?;
    let mut sites = Sites::start(&fabric)?;
    let relay = &mut sites.relays[0];
    let file = sites.overlay.file(&format!("{}/overlayd.endpoints.json", relay.host.address));
    let saved = wait_for("both endpoints in the file", SOON, || {
        ensure!(std::fs::read_to_string(&file)?.matches("192.168.31.").count() == HOMES);
        Ok(())
    });

    // The homes would start their own after 15 s. The first byte of an initiation is 1.
    fabric.drop_input(HOMES, "udp dport 51820 @th,64,8 1")?;
    relay.kill9()?;
    relay.host.ns.ip("link delete flannel-wg")?;
    relay.start()?;
    sites.wait_until_connected().and(saved)
}

#[test]
fn home_rejoins_after_its_address_changes() -> Result<()> {
    let fabric = fabric(1)?;
    let mut sites = Sites::start(&fabric)?;
    let host = &fabric.hosts[0];
    let lease = format!("get /coreos.com/network/subnets/{}-24", sites.homes[0].env.base);

    for (address, is_rebooted) in [("192.168.1.14", false), ("192.168.1.15", true)] {
        if is_rebooted {
            sites.homes[0].stop()?;
            host.ns.ip("link delete flannel-wg")?;
        }
        set_lan_address(host, address)?;
        if is_rebooted {
            sites.homes[0].start()?;
        }

        wait_for("the new address in the lease", SOON, || {
            let out = fabric.cli(&lease)?;
            ensure!(out.ok()?.contains(address), "{out}");
            Ok(())
        })?;
        sites.wait_until_connected()?;
        host.ns.enter(|| TcpStream::connect((address, 9100)))??;
        wait_for_health(&fabric, 0, "cluster is healthy")?;
    }
    Ok(())
}

#[test]
fn clone_of_a_home_does_not_take_its_lease() -> Result<()> {
    let fabric = fabric(1)?;
    let mut sites = Sites::start(&fabric)?;
    let [original, clone] = [&fabric.hosts[0], &fabric.hosts[1]];
    sites.homes[1].stop()?;
    clone.ns.ip("link delete flannel-wg")?;
    set_lan_address(clone, "192.168.1.14")?;
    for name in ["overlayd.wgkey", "subnet.env"] {
        let [from, to] =
            [original, clone].map(|host| sites.overlay.file(&format!("{}/{name}", host.address)));
        std::fs::copy(from, to)?;
    }

    let started = sites.homes[1].start_with(&[AT_HOME[0], "-site=home0", "-public-ip=253.77.0.10"]);
    let error = format!("{:#}", started.err().context("the clone has joined")?);
    ensure!(error.contains("another host advertises"), "{error}");
    wait_for("the original", SOON, || ping(&sites.relays[0].host.ns, sites.containers[0].address, 56))
}
