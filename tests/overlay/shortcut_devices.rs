//! Tests that the eBPF fast path never bypasses a device on which another program filters packets or has
//! disabled an offload.

use anyhow::{Context, Result, ensure};
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::flows::sieve;
use weft_tests::flows::stamped::{ENOUGH, Shape, arrive};
use weft_tests::flows::udp::SocketPair;
use weft_tests::ns::Namespace;
use weft_tests::scene::{A, B, RUST, Scene, VXLAN};
use weft_tests::shortcut::{for_a_second, in_a_second, tcx_programs, through, wait_named, wait_taken};
use weft_tests::vxlan::Recorded;
use weft_tests::wait::{SOON, wait_for};

#[test]
fn a_tc_filter_sees_every_packet() -> Result<()> {
    scripted_sieves_hold(sieve::tc_filter, true)
}

#[test]
fn a_netdev_chain_sees_every_packet() -> Result<()> {
    scripted_sieves_hold(sieve::netdev_chain, false)
}

#[test]
fn a_tcx_program_sees_every_packet() -> Result<()> {
    let has_tcx = tcx_programs(&Namespace::new("any")?, "lo")?.is_some();
    ensure!(has_tcx, "this test attaches a TCX program, so it needs Linux 6.6 or later");
    sieves_hold(sieve::tcx_program, |_, _link| Ok(()), true)
}

fn scripted_sieves_hold(scripts: fn(&str, &str) -> [String; 2], sees_redirected: bool) -> Result<()> {
    let add = |host: &Namespace, device: &str, side: &str| {
        let [add, remove] = scripts(device, side);
        host.sh(&add).map(|()| remove)
    };
    sieves_hold(add, |host, remove| host.sh(&remove), sees_redirected)
}

/// Attaches a filter to each device and direction of a host in turn while flows are running, and checks that
/// it takes effect. `sees_redirected` says whether this kind of filter sees packets that a BPF program
/// redirects to its device.
fn sieves_hold<T>(
    add: impl Fn(&Namespace, &str, &str) -> Result<T>,
    remove: impl Fn(&Namespace, T) -> Result<()>,
    sees_redirected: bool,
) -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let scene = Scene::ipv4_with_docker(&fabric, VXLAN, &[RUST, RUST])?;
    let (host, port) = (&fabric.hosts[A].ns, scene.boxes[A].port());
    let (leaving, coming) =
        (SocketPair::new(scene.path(A, B))?.patient()?, SocketPair::new(scene.path(B, A))?.patient()?);
    for side in ["ingress", "egress"] {
        for (device, faces_containers) in
            [(&*port, true), ("flannel.1", false), ("docker0", true), ("eth0", false)]
        {
            // Adding a qdisc briefly stops a device. Add `clsact` now, or overlayd would do so while the
            // flows run.
            host.sh("tc qdisc replace dev flannel.1 clsact; tc qdisc replace dev eth0 clsact")?;
            let pair = if faces_containers == (side == "ingress") { &leaving } else { &coming };
            let place = || format!("the filter at the {side} of {device}");
            wait_taken(&through(&scene.nodes), || pair.exchange([sieve::BYTES; ENOUGH]))
                .with_context(|| format!("before {}", place()))?;
            let added = add(host, device, side)?;
            for_a_second(|| pair.exchange([sieve::BYTES])).with_context(place)?;
            // The fast path does not bypass the uplink's egress filter, so overlayd need not report it.
            if (device, side, sees_redirected) != ("eth0", "egress", true) {
                wait_named(&scene.nodes[A], device).with_context(place)?;
            }
            sieve::holds(pair).with_context(place)?;
            remove(host, added)?;
        }
    }
    Ok(())
}

#[test]
fn an_ingress_queue_at_the_overlays_device_cuts_nobody_off() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut scene = Scene::ipv4_with_docker(&fabric, VXLAN, &[RUST, RUST])?;
    let (host, flows) = (&fabric.hosts[A].ns, scene.flows_on_the_shortcut(Shape::default())?);
    // overlayd may put its clsact back in between.
    wait_for("the ingress qdisc", SOON, || {
        host.sh("printf 'qdisc %s dev flannel.1 %s\\n' replace clsact del clsact add ingress | tc -batch -")
    })?;
    let since = in_a_second();
    flows[0].arrivals_after(since)?;
    scene.nodes[A].stop()?;
    scene.nodes[A].start()?;
    arrive(&flows)?;
    flows.iter().try_for_each(|flow| flow.is_whole_since(since))?;
    host.sh("tc qdisc show dev flannel.1 | grep 'qdisc ingress'")
}

/// Disabling this offload is flannel's workaround for NICs that corrupt checksums inside tunnels.
#[test]
fn checksums_are_done_where_the_overlays_device_must_not_leave_them_to_the_card() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let scene = Scene::ipv4_with_docker(&fabric, VXLAN, &[RUST, RUST])?;
    let flows = scene.flows_on_the_shortcut(Shape::default())?;
    let next = || Recorded::take(&fabric.outside, HOSTS[A], flows[0].target.port());
    wait_for("a checksum that is offloaded to the NIC", SOON, || {
        ensure!(!next()?.was_summed, "checksums are computed even without the workaround");
        Ok(())
    })?;
    fabric.hosts[A].ns.sh("ethtool -K flannel.1 tx-checksum-ip-generic off")?;
    wait_named(&scene.nodes[A], "flannel.1")?;
    flows[0].arrivals_after(in_a_second())?;
    for _ in 0..ENOUGH {
        ensure!(next()?.was_summed, "a checksum is offloaded to the NIC");
    }
    Ok(())
}
