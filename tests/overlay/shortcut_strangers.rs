//! Tests that the eBPF fast path admits no packet that the slow path would drop, even if the packet spoofs
//! the addresses and ports of a flow on the fast path.

#![expect(clippy::disallowed_methods, reason = "datagrams are judged by when they were sent")]

use std::net::{Ipv4Addr, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::flows::stamped::{Shape, Stamped, arrive};
use weft_tests::ns::Namespace;
use weft_tests::scene::{A, B, HOST_GW, RUST, Scene, VXLAN, WIREGUARD};
use weft_tests::vxlan::Recorded;
use weft_tests::wait::{SOON, wait_for};

/// The index of the host without a lease.
const STRANGER: usize = 2;
/// The number of spoofed packets. Sending them takes long enough for a flow's entries to be revalidated
/// twice.
const ATTEMPTS: u64 = 700;

/// Checks that nothing sent by `send` arrives, and that `flow` loses no packet.
fn is_kept_out(flow: &Stamped, send: impl Fn() -> Result<()>) -> Result<()> {
    let begin = Instant::now();
    for _ in 0..ATTEMPTS {
        send()?;
        thread::sleep(Duration::from_millis(3));
    }
    flow.is_whole_since(begin)?;
    ensure!(flow.foreign() == 0, "{} datagrams got in, with {ATTEMPTS} attempts", flow.foreign());
    Ok(())
}

/// Checks that the packets of `send` do arrive. This is the control that shows that the blocked packets were
/// otherwise valid.
fn gets_in(flow: &Stamped, send: impl Fn() -> Result<()>) -> Result<()> {
    wait_for("a datagram that nothing keeps out", SOON, || {
        send()?;
        ensure!(flow.foreign() > 0, "none has come");
        Ok(())
    })
}

/// Returns a function that sends a datagram from `ns` with the flow's addresses and ports, and with this TTL.
fn imitator(ns: &Namespace, flow: &Stamped, ttl: u32) -> Result<impl Fn() -> Result<()> + use<>> {
    ns.ip(&format!("address add {} dev lo", flow.source.ip()))?;
    // The sender must not claim the spoofed address in ARP.
    ns.sysctl("net/ipv4/conf/all/arp_ignore", "1")?;
    ns.sysctl("net/ipv4/conf/all/arp_announce", "2")?;
    let (source, target) = (flow.source, flow.target);
    let socket = ns.enter(|| UdpSocket::bind(source))??;
    socket.set_ttl(ttl)?;
    Ok(move || Ok(socket.send_to(&[0; 64], target).map(drop)?))
}

fn mac(ns: &Namespace, device: &str) -> Result<String> {
    let links: Value = serde_json::from_str(&ns.ip(&format!("-j link show dev {device}"))?)?;
    Ok(links[0]["address"].as_str().with_context(|| format!("the address of {device}"))?.to_owned())
}

#[test]
fn a_container_does_not_get_past_the_rule_for_its_port_with_anothers_addresses() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let scene = Scene::ipv4_with_docker(&fabric, VXLAN, &[RUST, RUST])?;
    let (node, owner, host) = (&scene.nodes[A], &scene.boxes[A], &fabric.hosts[A].ns);
    let others = (1..=3).map(|n| node.container_at("other", Ipv4Addr::from(u32::from(owner.address) + n)));
    let others = others.collect::<Result<Vec<_>>>()?;
    let physdev = format!("DOCKER-USER -m physdev --physdev-in {} -j DROP", others[0].port());
    host.run("iptables", &format!("-I {physdev}"))?.ok()?;
    host.run("ebtables", &format!("-A INPUT -i {} -j DROP", others[1].port()))?.ok()?;
    host.nft(&format!(
        "table bridge guard {{ chain in {{ type filter hook prerouting priority 0; iifname {} drop; }}; }}",
        others[2].port()
    ))?;
    let mut flows = scene.flows_on_the_shortcut(Shape::default())?;
    // Drop the reverse flow: once the owner's MAC address appears on other ports, the bridge itself would
    // misdeliver it.
    flows.truncate(1);
    let gateway = node.env.bip.split('/').next().unwrap_or_default();
    let mut senders = Vec::new();
    for other in &others {
        other.ns.ip(&format!("link set eth0 address {}", mac(&owner.ns, "eth0")?))?;
        senders.push(imitator(&other.ns, &flows[0], 64)?);
    }
    for container in others.iter().chain([owner]) {
        container.ns.ip(&format!("neigh replace {gateway} lladdr {} dev eth0", mac(host, "docker0")?))?;
    }
    is_kept_out(&flows[0], || senders.iter().try_for_each(|send| send()))?;
    host.run("iptables", &format!("-D {physdev}"))?.ok()?;
    gets_in(&flows[0], &senders[0])
}

#[test]
fn a_host_without_a_lease_does_not_get_in_by_repeating_a_peers_packets() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let scene = Scene::ipv4_with_docker(&fabric, VXLAN, &[RUST, RUST])?;
    let flows = scene.flows_on_the_shortcut(Shape::default())?;
    let recorded = Recorded::take(&fabric.outside, HOSTS[A], flows[0].target.port())?;
    let before = scene.dropped(B, "spoofed_source")?;
    is_kept_out(&flows[0], recorded.repeater(&fabric.hosts[STRANGER].ns)?)?;
    wait_for("the count of what was dropped", SOON, || {
        let counted = scene.dropped(B, "spoofed_source")? - before;
        ensure!(counted == ATTEMPTS, "{counted} of {ATTEMPTS}");
        Ok(())
    })?;
    gets_in(&flows[0], recorded.repeater(&fabric.hosts[A].ns)?)
}

#[test]
fn plain_packets_do_not_get_past_wireguard() -> Result<()> {
    plain_packets_are_kept_out(WIREGUARD)
}

#[test]
fn plain_packets_do_not_get_past_a_rule_against_their_host() -> Result<()> {
    [VXLAN, HOST_GW].iter().try_for_each(|backend| plain_packets_are_kept_out(backend).context(*backend))
}

fn plain_packets_are_kept_out(backend: &str) -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let scene = Scene::ipv4_with_docker(&fabric, backend, &[RUST, RUST])?;
    let (host, stranger) = (&fabric.hosts[B].ns, &fabric.hosts[STRANGER].ns);
    let filter_sources = |mode| {
        ["all", "eth0"].iter().try_for_each(|it| host.sysctl(&format!("net/ipv4/conf/{it}/rp_filter"), mode))
    };
    filter_sources("0")?;
    let rule = format!("DOCKER-USER -m mac --mac-source {} -j DROP", mac(stranger, "eth0")?);
    // In an encrypted network, overlayd's own filter drops these packets.
    if backend != WIREGUARD {
        host.run("iptables", &format!("-I {rule}"))?.ok()?;
    }
    fabric.outside.nft(&format!(
        "table bridge plain {{ chain in {{ type filter hook prerouting priority 0; \
         iifname != {} ip saddr 172.17.0.0/16 counter; }}; }}",
        fabric.hosts[STRANGER].port
    ))?;
    let flows = scene.flows_on_the_shortcut(Shape::default())?;
    stranger.ip(&format!("route add {} via {}", flows[0].target.ip(), HOSTS[B]))?;
    let send = imitator(stranger, &flows[0], 63)?;
    is_kept_out(&flows[0], &send)?;
    arrive(&flows)?;
    let plain = fabric.outside.counted("bridge plain")?;
    ensure!((plain > 0) == (backend == HOST_GW), "the hosts have sent {plain} packets outside a tunnel");

    if backend == WIREGUARD {
        let dropped = host.counted("ip overlayd-tunnel-only")?;
        ensure!(dropped > 0, "the packets have not come as far as the filter");
        return Ok(());
    }
    host.run("iptables", &format!("-D {rule}"))?.ok()?;
    gets_in(&flows[0], &send)
}
