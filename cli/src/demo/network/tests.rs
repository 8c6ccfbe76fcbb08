//! Tests the network of `cli demo` against the real kernel, which requires root. The namespaces are anonymous
//! and disappear with each test.
//!
//! ```text
//!   a: eth0 10.9.0.1/24 --- near | br0 | near --- eth0 10.9.0.2/24 :b
//!                               (hub)
//! ```
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::process::{Command, Stdio};

use futures_util::TryStreamExt;
use netlink_packet_route::address::AddressAttribute;
use netlink_packet_route::link::{LinkAttribute, LinkMessage};
use weft_test_support::wait::{LONG, ONE_TRY, SILENCE, TIMEOUT, eventually};

use super::DemoNetwork;
use super::device::Cidr;
use super::hosts::{DockerBridge, GATEWAY};
use super::namespace::DemoNamespace;
use super::probe::{ping, tcp_exchange};
use crate::demo::leftovers::processes_in;

const A: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 1);
const B: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 2);

/// Waits until echoes come back: a bridge forwards to a new port only after a moment.
fn wait_until_reachable(net: &DemoNamespace, to: Ipv4Addr) {
    let answers = || net.run(|| ping(to, 1, 8, ONE_TRY)).unwrap().unwrap().is_complete();
    eventually(&format!("an echo from {to}"), TIMEOUT, || answers().then_some(()));
}

/// Returns the namespaces `hub`, `a` and `b`, connected as in the diagram above.
fn pair() -> (DemoNamespace, DemoNamespace, DemoNamespace) {
    let hub = DemoNamespace::new("hub").unwrap();
    let a = DemoNamespace::new("a").unwrap();
    let b = DemoNamespace::new("b").unwrap();
    hub.add_bridge("br0", 1400).unwrap();
    for (net, port_name, address) in [(&a, "near-a", A), (&b, "near-b", B)] {
        hub.add_veth("br0", port_name, net, "eth0", 1400).unwrap();
        net.add_address("eth0", Cidr { address, prefix_len: 24 }).unwrap();
    }
    (hub, a, b)
}

#[test]
#[ignore = "needs root: tests/run"]
fn bridged_namespaces_communicate_without_adding_host_devices() {
    let before = host_devices();
    let (hub, a, b) = pair();
    // The largest payload is the MTU minus the IPv4 and ICMP headers.
    let max_payload = usize::from(1400_u16 - 28);
    wait_until_reachable(&a, B);
    let echoes = a.run(|| ping(B, 3, max_payload, TIMEOUT)).unwrap().unwrap();
    assert!(echoes.is_complete(), "{echoes:?}");
    tcp_exchange(&b, &a, B, 300_000, TIMEOUT).unwrap();
    let device = device(&a, "eth0");
    assert_eq!((device.mtu, device.addresses), (1400, vec![Cidr { address: A, prefix_len: 24 }]));
    let names: Vec<String> = devices(&hub).into_iter().map(|device| device.name).collect();
    assert_eq!(names, ["lo", "br0", "near-a", "near-b"]);
    // Other programs may create devices on the host, so only check that none of this test's devices appeared.
    let ours = ["br0", "near-a", "near-b"].map(String::from);
    assert!(host_devices().difference(&before).all(|name| !ours.contains(name)));
}

#[test]
#[ignore = "needs root: tests/run"]
fn probes_report_timeouts_missing_routes_and_bind_errors() {
    let (_hub, a, b) = pair();
    let nobody = Ipv4Addr::new(10, 9, 0, 77);
    let echoes = a.run(|| ping(nobody, 1, 8, SILENCE)).unwrap().unwrap();
    assert_eq!((echoes.sent, echoes.median()), (1, None));
    let unreachable = a.run(|| ping(Ipv4Addr::new(192, 0, 2, 1), 1, 8, TIMEOUT)).unwrap();
    assert!(unreachable.is_err(), "no route, yet {unreachable:?}");
    let refused = tcp_exchange(&b, &a, A, 1, TIMEOUT).unwrap_err();
    assert!(format!("{refused:#}").contains("listen on 10.9.0.1"), "{refused:#}");
}

#[test]
#[ignore = "needs root: tests/run"]
fn errors_name_the_namespace_and_the_device() {
    let net = DemoNamespace::new("lonely").unwrap();
    let missing = format!("{:#}", net.set_up("eth7").unwrap_err());
    assert!(missing.contains("lonely") && missing.contains("eth7"), "{missing}");
    let route = format!("{:#}", net.add_default_route(GATEWAY.address).unwrap_err());
    assert!(route.contains("lonely") && route.contains("192.168.31.1"), "{route}");
    let sysctl = format!("{:#}", net.sysctl("net/ipv4/no_such_thing", "1").unwrap_err());
    assert!(sysctl.contains("lonely") && sysctl.contains("no_such_thing"), "{sysctl}");
}

#[test]
#[ignore = "needs root: tests/run"]
fn spawned_process_runs_in_the_namespace_until_killed() {
    let net = DemoNamespace::new("host").unwrap();
    let inode = BTreeSet::from([net.to_ref().unwrap().inode]);
    let mut child =
        net.spawn(Command::new("sleep").arg(LONG.as_secs().to_string()).stdin(Stdio::null())).unwrap();
    let found = processes_in(&inode);
    assert!(found.iter().any(|process| process.starts_with(&format!("{} ", child.id()))), "{found:?}");
    child.kill().unwrap();
    child.wait().unwrap();
    assert_eq!(processes_in(&inode), Vec::<String>::new());
    let missing = net.spawn(&mut Command::new("/no/such/program")).unwrap_err();
    assert!(format!("{missing:#}").contains("/no/such/program"), "{missing:#}");
}

#[test]
#[ignore = "needs root: tests/run"]
fn demo_network_connects_hosts_to_the_fabric_and_containers_to_hosts() {
    let network = DemoNetwork::build().unwrap();
    assert_eq!(network.namespaces().unwrap().len(), 7);
    let first = &network.hosts[0];
    let second = &network.hosts[1];
    wait_until_reachable(&first.namespace, second.host.address);
    let text = "FLANNEL_SUBNET=172.17.71.1/24\nFLANNEL_MTU=1450\n";
    let bridge = DockerBridge::from_subnet_env(text).unwrap();
    first.connect_container(&bridge).unwrap();
    let inside = device(&first.container, "eth0");
    assert_eq!((inside.mtu, inside.addresses), (1450, vec![bridge.container()]));
    // The container reaches its host's fabric address through docker0.
    let uplink = first.host.address;
    wait_until_reachable(&first.container, uplink);
    // Without an overlay, the fabric has no return route to a container.
    let lost = first.container.run(|| ping(GATEWAY.address, 1, 8, SILENCE)).unwrap().unwrap();
    assert_eq!(lost.median(), None);
}

/// A device as the kernel lists it.
#[derive(Debug)]
struct KernelDevice {
    index: u32,
    name: String,
    mtu: u32,
    addresses: Vec<Cidr>,
}

/// The devices of a namespace in the kernel's order.
fn devices(net: &DemoNamespace) -> Vec<KernelDevice> {
    net.netlink(async |handle| {
        let links: Vec<LinkMessage> = handle.link().dump().execute().try_collect().await?;
        let mut devices: Vec<KernelDevice> = links.iter().map(read_device).collect();
        let addresses: Vec<_> = handle.address().dump().execute().try_collect().await?;
        for message in addresses {
            let prefix_len = message.header.prefix_len;
            let local = message.attributes.iter().find_map(|attribute| match attribute {
                AddressAttribute::Local(IpAddr::V4(address)) => Some(*address),
                _ => None,
            });
            let device = devices.iter_mut().find(|device| device.index == message.header.index);
            if let (Some(address), Some(device)) = (local, device) {
                device.addresses.push(Cidr { address, prefix_len });
            }
        }
        Ok(devices)
    })
    .unwrap()
}

fn read_device(message: &LinkMessage) -> KernelDevice {
    let mut device =
        KernelDevice { index: message.header.index, name: String::new(), mtu: 0, addresses: Vec::new() };
    for attribute in &message.attributes {
        match attribute {
            LinkAttribute::IfName(name) => device.name.clone_from(name),
            LinkAttribute::Mtu(bytes) => device.mtu = *bytes,
            _ => {}
        }
    }
    device
}

fn device(net: &DemoNamespace, name: &str) -> KernelDevice {
    devices(net).into_iter().find(|device| device.name == name).unwrap()
}

fn host_devices() -> BTreeSet<String> {
    nix::net::if_::if_nameindex()
        .unwrap()
        .iter()
        .map(|device| device.name().to_string_lossy().into_owned())
        .collect()
}
