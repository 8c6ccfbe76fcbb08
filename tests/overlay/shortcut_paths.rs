//! What the path between the hosts tells a flow that runs on the shortcut: a lower MTU, and congestion.

#![expect(clippy::disallowed_methods, reason = "datagrams are judged by when they were sent")]

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use weft_tests::fabric::{AS_CARDS, Fabric, HOSTS};
use weft_tests::flows::connection::Connection;
use weft_tests::flows::stamped::Shape;
use weft_tests::scene::{A, B, HOST_GW, RUST, Scene, VXLAN};
use weft_tests::shortcut::{in_a_second, through, wait_taken};

#[test]
fn running_flows_adapt_to_a_lower_mtu_with_vxlan() -> Result<()> {
    flows_adapt(VXLAN)
}

#[test]
fn running_flows_adapt_to_a_lower_mtu_with_host_gw() -> Result<()> {
    flows_adapt(HOST_GW)
}

fn flows_adapt(backend: &str) -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    // A veth passes whole super-frames whatever its MTU.
    fabric.offloads(AS_CARDS)?;
    let scene = Scene::with_docker(&fabric, backend, &[RUST, RUST])?;
    let connections = scene.paths(A, B).map(Connection::open).collect::<Result<Vec<_>>>()?;
    let exchange = || connections.iter().try_for_each(|it| it.exchange(300_000));
    let (host, passages) = (&fabric.hosts[A].ns, through(&scene.nodes));

    let flows = scene.flows_on_the_shortcut(Shape { bytes: 1380, ..Shape::default() })?;
    wait_taken(&passages, exchange)?;
    for host in &fabric.hosts {
        host.ns.ip("link set eth0 mtu 1400")?;
        fabric.outside.ip(&format!("link set {} mtu 1400", host.port))?;
    }
    exchange().context("on an underlay of 1400")?;
    let moment = in_a_second();
    flows.iter().try_for_each(|flow| flow.arrivals_after(moment).map(drop))?;
    drop(flows);

    // These fit the underlay, and not the route.
    let flows = scene.flows_on_the_shortcut(Shape { bytes: 1275, ..Shape::default() })?;
    for flow in &flows[..2] {
        let target = flow.target.ip();
        let route = host.ip(&format!("route get {target}"))?;
        let next: Vec<&str> = route.split(' ').skip_while(|word| *word != "via").take(4).collect();
        host.ip(&format!("route add {target} {} onlink mtu 1290 table 100", next.join(" ")))?;
        host.ip(&format!("-{} rule add to {target} table 100", if target.is_ipv4() { 4 } else { 6 }))?;
    }
    let moment = in_a_second();
    for flow in &flows[..2] {
        flow.arrivals_after(moment)?;
        let known = scene.boxes[A].ns.ip(&format!("route get {}", flow.target.ip()))?;
        ensure!(known.contains(" mtu 1290"), "the container was not told: {known}");
    }
    drop(flows);
    wait_taken(&passages, exchange).context("with a route of 1290")
}

/// RFC 6040: the outer header repeats ECT, and a mark on it goes on inside.
#[test]
fn congestion_marks_of_the_underlay_reach_the_receiver_at_once() -> Result<()> {
    const ECT_0: u8 = 2;
    const CE: u8 = 3;
    let fabric = Fabric::new(&HOSTS[..2])?;
    let scene = Scene::with_docker(&fabric, VXLAN, &[RUST, RUST])?;
    let flows = scene.flows_on_the_shortcut(Shape { tos: ECT_0, ..Shape::default() })?;
    // Twice, since the first marked packet may be one that goes the ordinary way anyhow.
    for (change, expected) in [("-A", CE), ("-D", ECT_0)].repeat(2) {
        for program in ["iptables", "ip6tables"] {
            fabric.outside.sysctl(&format!("net/bridge/bridge-nf-call-{program}"), "1")?;
            let rule = format!("FORWARD -m ecn --ecn-ip-ect {ECT_0} -j TOS --set-tos {CE}/3");
            fabric.outside.run(program, &format!("-t mangle {change} {rule}"))?.ok()?;
        }
        let moment = Instant::now();
        for flow in &flows {
            let arrivals = flow.arrivals_after(moment)?;
            ensure!(arrivals.iter().all(|it| it.tos == expected), "at {}: {arrivals:?}", flow.target);
        }
        flows.iter().try_for_each(|flow| flow.is_whole_since(moment))?;
        if expected == ECT_0 {
            scene.wait_on_the_shortcut(&flows)?;
        }
    }
    Ok(())
}
