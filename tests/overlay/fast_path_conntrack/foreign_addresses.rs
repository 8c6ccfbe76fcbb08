//! Tests containers that also have addresses outside the overlay, as with Docker's own IPv6 network. The
//! traffic of those addresses must take the slow path, with the host's own conntrack timeouts.

use std::io::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use weft_tests::fabric::{Fabric, HOSTS, ROUTER, ping};
use weft_tests::flows::connection::Connection;
use weft_tests::flows::{Path, Ports};
use weft_tests::nodes::{Overlay, datapath_status};
use weft_tests::ns::Namespace;
use weft_tests::process::Process;
use weft_tests::programs;
use weft_tests::testbed::{A, DUAL_STACK};
use weft_tests::wait::{SOON, TIMEOUT, wait_for};

use super::player::FAULT_RULES;
use crate::fast_path_rules::conntrack_entry;

/// The container's addresses outside the overlay.
const FOREIGN: [&str; 2] = ["10.88.0.2", "fd00:d::2"];
/// The kernel's default timeout for unacknowledged data.
const OWN_SECONDS: u32 = 300;

#[test]
fn foreign_addresses_take_the_slow_path_on_an_ipv4_overlay() -> Result<()> {
    check(r#"{"Network": "172.17.0.0/16", "Backend": {"Type": "vxlan"}}"#)
}

#[test]
fn foreign_addresses_take_the_slow_path_on_an_ipv6_overlay() -> Result<()> {
    check(
        r#"{"EnableIPv4": false, "EnableIPv6": true, "IPv6Network": "fd00:17::/48",
            "Backend": {"Type": "vxlan"}}"#,
    )
}

#[test]
fn foreign_addresses_take_the_slow_path_on_a_dual_stack_overlay() -> Result<()> {
    check(DUAL_STACK)
}

fn check(network_config: &str) -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..1])?;
    fabric.add_ipv6()?;
    fabric.outside.nft(FAULT_RULES)?;
    let host = &fabric.hosts[A];
    host.ns.nft("table inet published { chain pre { type nat hook prerouting priority -101; }; }")?;
    // Conntrack must already be on for both families, because overlayd writes no policy that turns it on.
    host.ns.nft(&format!("add rule inet published pre tcp dport 9 dnat ip to {}", FOREIGN[0]))?;
    host.ns.nft(&format!("add rule inet published pre tcp dport 9 dnat ip6 to {}", FOREIGN[1]))?;
    host.add_docker0("10.88.0.1/24", 1400)?;
    let mut container = host.add_container("box", "10.88.0.1/24", 1400)?;
    host.add_ipv6(&mut container, "fd00:d::1/64")?;
    let neighbour = host.add_neighbour(&container)?;

    // overlayd tells its programs about the bridge's neighbours, so make these addresses neighbours first.
    let foreign: [IpAddr; 2] = [FOREIGN[0].parse()?, FOREIGN[1].parse()?];
    for address in foreign {
        wait_for("the container's echo", SOON, || ping(&host.ns, address, 56))?;
    }

    let overlay = Overlay::new(&fabric, network_config)?;
    let (_daemon, gateways) = start_overlayd(&overlay, &host.ns)?;
    let mut in_overlay: Vec<IpAddr> = Vec::new();
    for gateway in gateways {
        let address = gateway.replace("1/", "2/");
        host.ns.ip(&format!("address add {gateway} dev docker0"))?;
        container.ns.ip(&format!("address add {address} dev eth0"))?;
        neighbour.ns.ip(&format!("address add {} dev eth0", gateway.replace("1/", "3/")))?;
        in_overlay.push(address.split('/').next().context("no address")?.parse()?);
    }

    let status_socket = overlay.file("overlayd.sock");
    let mut visitor = Visitor { fabric: &fabric, container: &container.ns, status_socket, port: 7000 };
    for address in foreign {
        // The fast path is on, and takes the traffic between the overlay's addresses.
        for &address in &in_overlay {
            let connection = Connection::open(Path { from: &neighbour.ns, to: &container.ns, address })?;
            wait_for("packets to take the fast path", SOON, || {
                let count = visitor.fast_path_packets(&connection)?;
                ensure!(count > 1000, "only {count} packets of {address}");
                Ok(())
            })?;
        }

        let connection = Connection::open(Path { from: &neighbour.ns, to: &container.ns, address })?;
        let count = visitor.fast_path_packets(&connection)?;
        ensure!(count < 20, "{count} packets from the neighbour to {address} took the fast path");

        let mut connection = visitor.connect(address)?;
        let count = visitor.fast_path_packets(&connection)?;
        ensure!(count < 20, "{count} packets of {address} took the fast path");

        let client_port = connection.client.local_addr()?.port();
        fabric.outside.nft(&format!("add element inet faults vanished {{ {client_port} }}"))?;
        connection.server.write_all(b"anybody there?")?;
        wait_for("the host's own timeout", SOON, || {
            let (state, seconds) = conntrack_entry(&host.ns, address, visitor.port)?;
            ensure!((OWN_SECONDS - 120..=OWN_SECONDS).contains(&seconds), "{state} for {seconds} s");
            Ok(())
        })?;
    }
    Ok(())
}

/// Starts overlayd, and returns it with the bridge's address in each of its subnets. The fixture of the other
/// tests needs an IPv4 subnet.
fn start_overlayd(overlay: &Overlay<'_>, host: &Namespace) -> Result<(Process, Vec<String>)> {
    let subnet_file = overlay.file("subnet.env");
    let mut command = host.command(programs::ours("overlayd")?)?;
    command.arg(format!("-etcd-endpoints=http://{ROUTER}:2379")).args(["-iface=eth0", "-ip-masq"]);
    command.arg("-subnet-file").arg(&subnet_file).env("FLANNELD_MONITOR_PATHS", "false");
    let mut daemon = Process::spawn("overlayd", command, &overlay.file("overlayd.log"))?;
    daemon.wait_for_log(": ready subnet=", TIMEOUT)?;

    let variables = std::fs::read_to_string(subnet_file)?;
    let gateways: Vec<_> =
        variables.lines().filter_map(|line| Some(line.split_once("_SUBNET=")?.1.to_owned())).collect();
    ensure!(!gateways.is_empty(), "no subnet in {variables}");
    Ok((daemon, gateways))
}

/// A client outside the overlay, which connects to published ports.
struct Visitor<'a> {
    fabric: &'a Fabric,
    container: &'a Namespace,
    status_socket: PathBuf,
    /// The port of the latest connection.
    port: u16,
}

impl Visitor<'_> {
    /// Publishes another port of this address, and connects to it.
    fn connect(&mut self, address: IpAddr) -> Result<Connection> {
        self.port += 1;
        let port = self.port;
        let (family, host): (_, IpAddr) =
            if address.is_ipv4() { ("ip", HOSTS[A].into()) } else { ("ip6", "fd99::63".parse()?) };
        let rule = format!("add rule inet published pre tcp dport {port} dnat {family} to {address}");
        self.fabric.hosts[A].ns.nft(&rule)?;

        let ports = Ports { listening: port, dialled: Some(SocketAddr::new(host, port)), ..Ports::default() };
        Connection::at(Path { from: &self.fabric.outside, to: self.container, address }, ports)
    }

    /// Exchanges over a thousand packets each way, and returns how many packets took the fast path.
    fn fast_path_packets(&self, connection: &Connection) -> Result<u64> {
        let total = || -> Result<u64> {
            let status = datapath_status(&self.status_socket)?;
            let count = |direction| status["shortcut"][direction]["shortcut"].as_u64();
            let (sent, received) =
                count("sent").zip(count("received")).with_context(|| status.to_string())?;
            Ok(sent + received)
        };

        let before = total()?;
        connection.exchange(1 << 21)?;
        Ok(total()? - before)
    }
}
