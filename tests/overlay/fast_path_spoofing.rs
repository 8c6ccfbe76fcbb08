//! Tests that the eBPF fast path admits no packet that the slow path would drop, even if the packet spoofs
//! the addresses and ports of a flow on the fast path.

#![expect(clippy::disallowed_methods, reason = "the checks depend on the real send times of datagrams")]

use std::net::{Ipv4Addr, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::flows::stamped::{FlowOptions, StampedFlow, wait_for_arrivals};
use weft_tests::ns::Namespace;
use weft_tests::testbed::{A, B, HOST_GW, RUST, Testbed, VXLAN, WIREGUARD};
use weft_tests::vxlan::CapturedDatagram;
use weft_tests::wait::{SOON, wait_for};

/// The index of the host without a lease.
const UNKNOWN_PEER: usize = 2;
/// The number of spoofed packets. Sending them takes long enough for a flow's entries to be revalidated
/// twice.
const ATTEMPTS: u64 = 700;

/// Checks that nothing sent by `send` arrives, and that `flow` loses no packet.
fn check_blocked(flow: &StampedFlow, send: impl Fn() -> Result<()>) -> Result<()> {
    let begin = Instant::now();
    for _ in 0..ATTEMPTS {
        send()?;
        thread::sleep(Duration::from_millis(3));
    }
    flow.check_lossless_since(begin)?;
    ensure!(
        flow.foreign() == 0,
        "{} spoofed datagrams were delivered in {ATTEMPTS} attempts",
        flow.foreign()
    );
    Ok(())
}

/// Checks that the packets of `send` do arrive. This is the control that shows that the blocked packets were
/// otherwise valid.
fn check_delivered(flow: &StampedFlow, send: impl Fn() -> Result<()>) -> Result<()> {
    wait_for("the control datagram", SOON, || {
        send()?;
        ensure!(flow.foreign() > 0, "none has arrived");
        Ok(())
    })
}

/// Returns a function that sends a datagram from `ns` with the flow's addresses and ports, and with this TTL.
fn spoofer(ns: &Namespace, flow: &StampedFlow, ttl: u32) -> Result<impl Fn() -> Result<()> + use<>> {
    ns.ip(&format!("address add {} dev lo", flow.source.ip()))?;
    // The sender must not claim the spoofed address in ARP.
    ns.sysctl("net/ipv4/conf/all/arp_ignore", "1")?;
    ns.sysctl("net/ipv4/conf/all/arp_announce", "2")?;
    let source = flow.source;
    let target = flow.target;
    let socket = ns.enter(|| UdpSocket::bind(source))??;
    socket.set_ttl(ttl)?;
    Ok(move || Ok(socket.send_to(&[0; 64], target).map(drop)?))
}

fn mac(ns: &Namespace, device: &str) -> Result<String> {
    let links: Value = serde_json::from_str(&ns.ip(&format!("-j link show dev {device}"))?)?;
    Ok(links[0]["address"].as_str().with_context(|| format!("the address of {device}"))?.to_owned())
}

#[test]
fn container_cannot_bypass_the_rule_for_its_port_by_spoofing() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let testbed = Testbed::ipv4_with_docker(&fabric, VXLAN, &[RUST, RUST])?;
    let node = &testbed.nodes[A];
    let owner = &testbed.containers[A];
    let host = &fabric.hosts[A].ns;
    let others = (1..=3).map(|n| node.container_at("other", Ipv4Addr::from(u32::from(owner.address) + n)));
    let others = others.collect::<Result<Vec<_>>>()?;
    let physdev = format!("DOCKER-USER -m physdev --physdev-in {} -j DROP", others[0].port());
    host.run("iptables", &format!("-I {physdev}"))?.ok()?;
    host.run("ebtables", &format!("-A INPUT -i {} -j DROP", others[1].port()))?.ok()?;
    host.nft(&format!(
        "table bridge guard {{ chain in {{ type filter hook prerouting priority 0; iifname {} drop; }}; }}",
        others[2].port()
    ))?;
    let mut flows = testbed.flows_on_the_fast_path(FlowOptions::default())?;
    // Drop the reverse flow: once the owner's MAC address appears on other ports, the bridge itself would
    // misdeliver it.
    flows.truncate(1);
    let gateway = node.env.bip.split('/').next().unwrap_or_default();
    let mut senders = Vec::new();
    for other in &others {
        other.ns.ip(&format!("link set eth0 address {}", mac(&owner.ns, "eth0")?))?;
        senders.push(spoofer(&other.ns, &flows[0], 64)?);
    }
    for container in others.iter().chain([owner]) {
        container.ns.ip(&format!("neigh replace {gateway} lladdr {} dev eth0", mac(host, "docker0")?))?;
    }
    check_blocked(&flows[0], || senders.iter().try_for_each(|send| send()))?;
    host.run("iptables", &format!("-D {physdev}"))?.ok()?;
    check_delivered(&flows[0], &senders[0])
}

#[test]
fn host_without_a_lease_cannot_replay_a_peers_packets() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let testbed = Testbed::ipv4_with_docker(&fabric, VXLAN, &[RUST, RUST])?;
    let flows = testbed.flows_on_the_fast_path(FlowOptions::default())?;
    let recorded = CapturedDatagram::capture(&fabric.outside, HOSTS[A], flows[0].target.port())?;
    let before = testbed.dropped(B, "spoofed_source")?;
    check_blocked(&flows[0], recorded.repeater(&fabric.hosts[UNKNOWN_PEER].ns)?)?;
    wait_for("the drop counter", SOON, || {
        let counted = testbed.dropped(B, "spoofed_source")? - before;
        ensure!(counted == ATTEMPTS, "{counted} of {ATTEMPTS}");
        Ok(())
    })?;
    check_delivered(&flows[0], recorded.repeater(&fabric.hosts[A].ns)?)
}

#[test]
fn unencrypted_packets_are_dropped_with_wireguard() -> Result<()> {
    check_unencapsulated_packets_are_blocked(WIREGUARD)
}

#[test]
fn unencapsulated_packets_do_not_bypass_a_rule_that_blocks_their_sender() -> Result<()> {
    [VXLAN, HOST_GW]
        .iter()
        .try_for_each(|backend| check_unencapsulated_packets_are_blocked(backend).context(*backend))
}

fn check_unencapsulated_packets_are_blocked(backend: &str) -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let testbed = Testbed::ipv4_with_docker(&fabric, backend, &[RUST, RUST])?;
    let host = &fabric.hosts[B].ns;
    let unknown_peer = &fabric.hosts[UNKNOWN_PEER].ns;
    let set_rp_filter = |mode| {
        ["all", "eth0"]
            .iter()
            .try_for_each(|device| host.sysctl(&format!("net/ipv4/conf/{device}/rp_filter"), mode))
    };
    set_rp_filter("0")?;
    let rule = format!("DOCKER-USER -m mac --mac-source {} -j DROP", mac(unknown_peer, "eth0")?);
    // In an encrypted network, overlayd's own filter drops these packets.
    if backend != WIREGUARD {
        host.run("iptables", &format!("-I {rule}"))?.ok()?;
    }
    fabric.outside.nft(&format!(
        "table bridge plain {{ chain in {{ type filter hook prerouting priority 0; \
         iifname != {} ip saddr 172.17.0.0/16 counter; }}; }}",
        fabric.hosts[UNKNOWN_PEER].port
    ))?;
    let flows = testbed.flows_on_the_fast_path(FlowOptions::default())?;
    unknown_peer.ip(&format!("route add {} via {}", flows[0].target.ip(), HOSTS[B]))?;
    let send = spoofer(unknown_peer, &flows[0], 63)?;
    check_blocked(&flows[0], &send)?;
    wait_for_arrivals(&flows)?;
    let unencapsulated = fabric.outside.nft_packet_count("bridge plain")?;
    ensure!(
        (unencapsulated > 0) == (backend == HOST_GW),
        "the hosts have sent {unencapsulated} packets outside a tunnel"
    );

    if backend == WIREGUARD {
        let incoming = host.run("nft", "list chain ip overlayd-tunnel-only prerouting")?;
        let mut counters = incoming.ok()?.split("counter packets ").skip(1);
        ensure!(counters.any(|count| !count.starts_with('0')), "no packet reached the filter: {incoming}");
        return Ok(());
    }
    host.run("iptables", &format!("-D {rule}"))?.ok()?;
    check_delivered(&flows[0], &send)
}
