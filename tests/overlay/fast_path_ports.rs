//! Tests the eBPF fast path at the containers' bridge ports: with tc qdiscs, replaced containers, mirrored
//! packets, and containers that act as routers.

#![allow(clippy::disallowed_methods, reason = "the checks depend on the real send times of datagrams")]

use std::net::Ipv4Addr;
use std::slice;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weft_tests::fabric::{Fabric, HOSTS, NIC_LIKE_OFFLOADS, ROUTER};
use weft_tests::fast_path::{
    self, check_not_taken, in_a_second, received_by, tcx_programs, through, wait_listed, wait_taken,
};
use weft_tests::flows::connection::Connection;
use weft_tests::flows::stamped::{FlowOptions, SAMPLE_SIZE, StampedFlow, wait_for_arrivals};
use weft_tests::flows::udp::UdpReceiver;
use weft_tests::flows::{Path, Ports};
use weft_tests::ns::Namespace;
use weft_tests::testbed::{A, B, RUST, Testbed, VXLAN};
use weft_tests::wait::{SOON, wait_for};

const TBF: &str = "root tbf rate 80mbit burst 1mb latency 1s";

/// Checks that, starting one second from now, the flow's datagrams pass the device's `tbf` qdisc.
pub(crate) fn check_passes_qdisc(host: &Namespace, device: &str, flow: &StampedFlow) -> Result<()> {
    let queued = || -> Result<u64> {
        let out = host.run("tc", &format!("-s -j qdisc show dev {device} root"))?;
        let queues: Value = serde_json::from_str(out.ok()?)?;
        ensure!(queues[0]["kind"] == "tbf", "{out}");
        queues[0]["packets"].as_u64().with_context(|| format!("{out}"))
    };
    flow.arrivals_after(in_a_second())?;
    let before = queued()?;
    wait_for_arrivals(slice::from_ref(flow))?;
    let passed = queued()? - before;
    ensure!(
        passed >= SAMPLE_SIZE as u64,
        "{passed} of {SAMPLE_SIZE} datagrams have passed the qdisc of {device}"
    );
    Ok(())
}

#[test]
fn qdiscs_added_while_flows_run_receive_their_packets() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let testbed = Testbed::ipv4_with_docker(&fabric, VXLAN, &[RUST, RUST])?;
    let flows = testbed.flows_on_the_fast_path(FlowOptions::default())?;
    let outgoing = &flows[0];
    let incoming = &flows[1];
    let node = &testbed.nodes[A];
    let host = &fabric.hosts[A].ns;
    let port = testbed.containers[A].port();
    let tc = |args: &str| host.run("tc", args)?.ok().map(drop);

    tc(&format!("qdisc add dev {port} {TBF}"))?;
    wait_listed(node, "shaped_ports", &port)?;
    check_passes_qdisc(host, &port, incoming)?;
    tc(&format!("qdisc del dev {port} root"))?;
    testbed.wait_on_the_fast_path(&flows).context("without the port's qdisc")?;

    // A container's outgoing traffic is shaped on an IFB device. Without TCX, the filter uses the `clsact`
    // qdisc that overlayd added to the port.
    host.ip("link add ifb9 up type ifb")?;
    tc(&format!("qdisc add dev ifb9 {TBF}"))?;
    if tcx_programs(host, &port)?.is_some() {
        tc(&format!("qdisc add dev {port} ingress"))?;
    }
    tc(&format!(
        "filter add dev {port} ingress pref 900 u32 match u32 0 0 action mirred egress redirect dev ifb9"
    ))?;
    wait_listed(node, "shaped_ports", &port)?;
    check_passes_qdisc(host, "ifb9", outgoing)?;
    tc(&format!("filter del dev {port} ingress pref 900"))?;
    if tcx_programs(host, &port)?.is_some() {
        tc(&format!("qdisc del dev {port} ingress"))?;
    }
    testbed.wait_on_the_fast_path(&flows).context("without the port's filter")?;

    // The fast path can send packets through the overlay device, but not through the bridge.
    for (device, flow, stays_on) in [("docker0", incoming, false), ("flannel.1", outgoing, true)] {
        tc(&format!("qdisc add dev {device} {TBF}"))?;
        wait_for("the status to name the qdisc", SOON, || {
            let status = fast_path::status(node)?;
            let is_reported = status["reason"].as_str().is_some_and(|reason| reason.contains(device));
            ensure!(status["on"] == stays_on && is_reported, "{status}");
            Ok(())
        })?;
        check_passes_qdisc(host, device, flow)?;
        if stays_on {
            testbed.wait_on_the_fast_path(&flows)?;
        } else {
            check_not_taken(&through(slice::from_ref(node)), || wait_for_arrivals(&flows))?;
        }
        tc(&format!("qdisc del dev {device} root"))?;
        testbed.wait_on_the_fast_path(&flows).with_context(|| format!("without the qdisc of {device}"))?;
    }

    // The fast path does not bypass the uplink's qdisc.
    tc(&format!("qdisc add dev eth0 {TBF}"))?;
    check_passes_qdisc(host, "eth0", outgoing)?;
    testbed.wait_on_the_fast_path(&flows).context("with a qdisc at the uplink")
}

#[test]
fn a_running_flow_follows_its_address_to_the_next_container() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let testbed = Testbed::ipv4_with_docker(&fabric, VXLAN, &[RUST, RUST])?;
    let flows = testbed.flows_on_the_fast_path(FlowOptions::default())?;
    let node = &testbed.nodes[B];
    let host = &fabric.hosts[B].ns;
    let old = &testbed.containers[B];

    // A port that has left the bridge gets nothing, although it is still up.
    host.ip(&format!("link set {} nomaster", old.port()))?;
    flows[0].check_blocked_after(in_a_second())?;
    host.ip(&format!("link set {} master docker0", old.port()))?;
    testbed.wait_on_the_fast_path(&flows).context("after the port rejoined the bridge")?;

    host.ip(&format!("link del {}", old.port()))?;
    let new = node.container_at("new", old.address)?;
    let receiver = UdpReceiver::open_at(&new.ns, (new.address, flows[0].target.port()))?;
    // Without TCX, the fast path is attached to a port only after its container has sent a packet.
    let _back = StampedFlow::start(Path { from: &new.ns, ..testbed.path(B, A) })?;
    wait_taken(&[received_by(node)], || {
        let next =
            |_| wait_for("a datagram for the new container", SOON, || receiver.next()?.context("none"));
        (0..SAMPLE_SIZE).map(next).try_for_each(|datagram| datagram.map(drop))
    })
}

#[test]
fn mirrored_packets_do_not_misdirect_a_flow() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let testbed = Testbed::ipv4_with_docker(&fabric, VXLAN, &[RUST, RUST])?;
    let flows = testbed.flows_on_the_fast_path(FlowOptions::default())?;
    let node = &testbed.nodes[B];
    let receiver = &testbed.containers[B];
    let watcher = node.container_at("watcher", Ipv4Addr::from_bits(receiver.address.to_bits() + 7))?;
    let _back = StampedFlow::start(Path { from: &watcher.ns, ..testbed.path(B, A) })?;
    wait_listed(node, "ports", &watcher.port())?;

    let port = receiver.port();
    let other = watcher.port();
    // The changes accumulate, and the last one makes overlayd detach its programs from the receiver's port.
    for (at, command) in [
        (A, format!("iptables -t mangle -A POSTROUTING -p udp --dport 8472 -j TEE --gateway {ROUTER}")),
        (
            B,
            format!(
                "iptables -t mangle -A FORWARD -d {} -j TEE --gateway {}",
                receiver.address, watcher.address
            ),
        ),
        (B, "ip link set docker0 type bridge ageing_time 0".to_owned()),
        (B, format!("tc qdisc replace dev {port} clsact")),
        (
            B,
            format!(
                "tc filter add dev {port} egress u32 match u32 0 0 action mirred egress mirror dev {other}"
            ),
        ),
    ] {
        let (program, args) = command.split_once(' ').context("a command")?;
        fabric.hosts[at].ns.run(program, args)?.ok()?;
        // Measure only from here, because the kernel briefly stops a device while a qdisc is added.
        let since = Instant::now();
        flows[0].arrivals_after(in_a_second())?;
        flows[0].check_lossless_since(since).context(command)?;
    }
    Ok(())
}

/// The routing container must segment the GSO packets that the host delivers, so their segment size must be
/// correct.
#[test]
fn container_can_forward_packets_received_over_the_fast_path() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let testbed = Testbed::ipv4_with_docker(&fabric, VXLAN, &[RUST, RUST])?;
    let router = &testbed.containers[B];
    let server = Namespace::new("server")?;
    let address = Ipv4Addr::new(10, 9, 0, 2);
    let mtu = testbed.nodes[B].env.mtu;
    router
        .ns
        .ip(&format!("link add lan mtu {mtu} type veth peer name eth0 mtu {mtu} netns {}", server.name()))?;
    for (ns, device, number) in [(&router.ns, "lan", 1), (&server, "eth0", 2)] {
        ns.ip(&format!("address add 10.9.0.{number}/24 dev {device}"))?;
        ns.ip(&format!("link set {device} up"))?;
    }
    server.ip("route add default via 10.9.0.1")?;
    router.ns.run("ethtool", "-K lan tx off")?.ok()?;
    router.ns.sysctl("net/ipv4/ip_forward", "1")?;
    router
        .ns
        .run("iptables", &format!("-t nat -A PREROUTING -i eth0 -p tcp -j DNAT --to-destination {address}"))?
        .ok()?;
    router.ns.nft(
        "table ip refused { chain out { type filter hook output priority 0; icmp type 3 icmp code \
         frag-needed counter; }; }",
    )?;

    let path = Path { from: &testbed.containers[A].ns, to: &server, address: address.into() };
    let connection = Connection::at(
        path,
        Ports { listening: 7000, dialled: Some((router.address, 7000).into()), source: 0 },
    )?;
    for features in ["tso on", NIC_LIKE_OFFLOADS] {
        fabric.set_offloads(features)?;
        wait_taken(&through(&testbed.nodes), || connection.exchange(4 << 20)).context(features)?;
        let refused = router.ns.nft_packet_count("ip refused")?;
        ensure!(refused == 0, "{features}: {refused} packets were too large for the router");
    }
    connection.close()
}
