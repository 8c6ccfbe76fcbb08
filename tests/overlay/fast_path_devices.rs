//! Tests that the eBPF fast path never bypasses a device on which another program filters packets or has
//! disabled an offload.

use anyhow::{Context, Result, ensure};
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::fast_path::{
    for_a_second, in_a_second, tcx_programs, through, wait_blocker_reported, wait_taken,
};
use weft_tests::flows::payload_filter;
use weft_tests::flows::stamped::{FlowOptions, SAMPLE_SIZE, wait_for_arrivals};
use weft_tests::flows::udp::SocketPair;
use weft_tests::ns::Namespace;
use weft_tests::testbed::{A, B, RUST, Testbed, VXLAN};
use weft_tests::vxlan::CapturedDatagram;
use weft_tests::wait::{SOON, wait_for};

#[test]
fn a_tc_filter_sees_every_packet() -> Result<()> {
    check_scripted_filters(payload_filter::tc_filter, true)
}

#[test]
fn a_netdev_chain_sees_every_packet() -> Result<()> {
    check_scripted_filters(payload_filter::netdev_chain, false)
}

#[test]
fn a_tcx_program_sees_every_packet() -> Result<()> {
    let has_tcx = tcx_programs(&Namespace::new("any")?, "lo")?.is_some();
    ensure!(has_tcx, "this test attaches a TCX program, so it needs Linux 6.6 or later");
    check_filters(payload_filter::tcx_program, |_, _link| Ok(()), true)
}

fn check_scripted_filters(scripts: fn(&str, &str) -> [String; 2], sees_redirected: bool) -> Result<()> {
    let add = |host: &Namespace, device: &str, side: &str| {
        let [add, remove] = scripts(device, side);
        host.sh(&add).map(|()| remove)
    };
    check_filters(add, |host, remove| host.sh(&remove), sees_redirected)
}

/// Attaches a filter to each device and direction of a host in turn while flows are running, and checks that
/// it takes effect. `sees_redirected` says whether this kind of filter sees packets that a BPF program
/// redirects to its device.
fn check_filters<T>(
    add: impl Fn(&Namespace, &str, &str) -> Result<T>,
    remove: impl Fn(&Namespace, T) -> Result<()>,
    sees_redirected: bool,
) -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let testbed = Testbed::ipv4_with_docker(&fabric, VXLAN, &[RUST, RUST])?;
    let host = &fabric.hosts[A].ns;
    let port = testbed.containers[A].port();
    let outgoing = SocketPair::new(testbed.path(A, B))?.with_long_timeout()?;
    let incoming = SocketPair::new(testbed.path(B, A))?.with_long_timeout()?;
    for side in ["ingress", "egress"] {
        for (device, faces_containers) in
            [(&*port, true), ("flannel.1", false), ("docker0", true), ("eth0", false)]
        {
            // Adding a qdisc briefly stops a device. Add `clsact` now, or overlayd would do so while the
            // flows run.
            host.sh("tc qdisc replace dev flannel.1 clsact; tc qdisc replace dev eth0 clsact")?;
            let pair = if faces_containers == (side == "ingress") { &outgoing } else { &incoming };
            let describe = || format!("the filter at the {side} of {device}");
            wait_taken(&through(&testbed.nodes), || pair.exchange([payload_filter::BYTES; SAMPLE_SIZE]))
                .with_context(|| format!("before {}", describe()))?;
            let added = add(host, device, side)?;
            for_a_second(|| pair.exchange([payload_filter::BYTES])).with_context(describe)?;
            // The fast path does not bypass the uplink's egress filter, so overlayd need not report it.
            if (device, side, sees_redirected) != ("eth0", "egress", true) {
                wait_blocker_reported(&testbed.nodes[A], device).with_context(describe)?;
            }
            payload_filter::check_enforced(pair).with_context(describe)?;
            remove(host, added)?;
        }
    }
    Ok(())
}

#[test]
fn ingress_qdisc_on_the_overlay_device_causes_no_packet_loss() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut testbed = Testbed::ipv4_with_docker(&fabric, VXLAN, &[RUST, RUST])?;
    let host = &fabric.hosts[A].ns;
    let flows = testbed.flows_on_the_fast_path(FlowOptions::default())?;
    // overlayd may restore its `clsact` qdisc between these commands, so retry.
    wait_for("the ingress qdisc", SOON, || {
        host.sh("printf 'qdisc %s dev flannel.1 %s\\n' replace clsact del clsact add ingress | tc -batch -")
    })?;
    let since = in_a_second();
    flows[0].arrivals_after(since)?;
    testbed.nodes[A].stop()?;
    testbed.nodes[A].start()?;
    wait_for_arrivals(&flows)?;
    flows.iter().try_for_each(|flow| flow.check_lossless_since(since))?;
    host.sh("tc qdisc show dev flannel.1 | grep 'qdisc ingress'")
}

/// Disabling this offload is flannel's workaround for NICs that corrupt checksums inside tunnels.
#[test]
fn checksums_are_computed_in_software_when_the_overlay_device_has_offload_disabled() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let testbed = Testbed::ipv4_with_docker(&fabric, VXLAN, &[RUST, RUST])?;
    let flows = testbed.flows_on_the_fast_path(FlowOptions::default())?;
    let next = || CapturedDatagram::capture(&fabric.outside, HOSTS[A], flows[0].target.port());
    wait_for("a checksum that is offloaded to the NIC", SOON, || {
        ensure!(!next()?.had_complete_checksum, "checksums are computed even without the workaround");
        Ok(())
    })?;
    fabric.hosts[A].ns.sh("ethtool -K flannel.1 tx-checksum-ip-generic off")?;
    wait_blocker_reported(&testbed.nodes[A], "flannel.1")?;
    flows[0].arrivals_after(in_a_second())?;
    for _ in 0..SAMPLE_SIZE {
        ensure!(next()?.had_complete_checksum, "a checksum is offloaded to the NIC");
    }
    Ok(())
}
