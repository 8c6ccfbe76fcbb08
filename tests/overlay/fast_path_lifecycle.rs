//! Tests flows on the eBPF fast path while overlayd exits, hangs, restarts with different flags, or captures
//! packets.

#![expect(clippy::disallowed_methods, reason = "the checks depend on the real send times of datagrams")]

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use weft_tests::command;
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::fast_path::{add_witness, has_programs};
use weft_tests::flows::connection::Connection;
use weft_tests::flows::stamped::{FlowOptions, SAMPLE_SIZE, StampedFlow, wait_for_arrivals};
use weft_tests::nodes::Node;
use weft_tests::ns::Namespace;
use weft_tests::programs;
use weft_tests::testbed::{A, B, HOST_GW, KERNEL, RUST, Testbed, VXLAN};
use weft_tests::wait::{SOON, wait_for};

/// The time after overlayd's last heartbeat at which the fast path must be off. The BPF programs enforce this
/// with the kernel's clock, and the test checks only later packets.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(3);

/// Checks, with the counter of [`add_witness`], that the flows take the slow path.
fn check_slow_path(host: &Namespace, flows: &[StampedFlow]) -> Result<()> {
    let before = host.nft_packet_count("inet witness")?;
    wait_for_arrivals(flows)?;
    let seen = host.nft_packet_count("inet witness")? - before;
    let sent = flows.len() * SAMPLE_SIZE;
    ensure!(seen >= sent, "the host's rules have seen {seen} of {sent} datagrams");
    Ok(())
}

#[test]
fn no_packet_is_lost_when_overlayd_exits_or_hangs_with_vxlan() -> Result<()> {
    nothing_is_lost(VXLAN)
}

#[test]
fn no_packet_is_lost_when_overlayd_exits_or_hangs_with_host_gw() -> Result<()> {
    nothing_is_lost(HOST_GW)
}

fn nothing_is_lost(backend: &str) -> Result<()> {
    type Step = fn(&mut Node<'_>) -> Result<()>;
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut testbed = Testbed::with_docker(&fabric, backend, &[RUST, RUST])?;
    let host = &fabric.hosts[A].ns;
    add_witness(host, "meta l4proto udp")?;
    let connection = Connection::open(testbed.path(A, B))?;
    let flows = testbed.flows_on_the_fast_path(FlowOptions::default())?;
    let [stop, kill, start, freeze, thaw]: [Step; 5] = [
        |node| node.stop(),
        |node| node.kill9(),
        |node| node.start(),
        |node| {
            let daemon = node.process()?;
            daemon.signal(Signal::SIGSTOP)?;
            // Wait until all threads have stopped, because one of them could still write a heartbeat.
            waitpid(Pid::from_raw(daemon.pid().try_into()?), Some(WaitPidFlag::WUNTRACED))?;
            Ok(())
        },
        |node| node.process()?.signal(Signal::SIGCONT),
    ];
    for (name, interrupt, stays_down, resume) in [
        ("restarted", stop, false, start),
        ("killed and started at once", kill, false, start),
        ("stopped", stop, true, start),
        ("killed", kill, true, start),
        ("frozen", freeze, true, thaw),
    ] {
        let begin = Instant::now();
        connection.exchange(300_000)?;
        interrupt(&mut testbed.nodes[A])?;
        if stays_down {
            flows[0].arrivals_after(Instant::now() + HEARTBEAT_TIMEOUT)?;
            check_slow_path(host, &flows).context(name)?;
            connection.exchange(300_000).context(name)?;
        }
        resume(&mut testbed.nodes[A])?;
        testbed.wait_on_the_fast_path(&flows).context(name)?;
        flows.iter().try_for_each(|flow| flow.check_lossless_since(begin)).context(name)?;
    }
    connection.close()
}

#[test]
fn restart_without_the_fast_path_detaches_its_programs() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut testbed = Testbed::ipv4_with_docker(&fabric, VXLAN, &[RUST, RUST])?;
    let host = &fabric.hosts[A].ns;
    let port = testbed.containers[A].port();
    add_witness(host, "meta l4proto udp")?;
    let flows = testbed.flows_on_the_fast_path(FlowOptions::default())?;
    for flags in [&["-datapath=rust", "-datapath-fast-path=false"], KERNEL] {
        for device in [&port, "eth0"] {
            ensure!(has_programs(host, device)?, "{device} has no fast path program");
        }
        // Kill overlayd, so that it cannot clean up.
        testbed.nodes[A].kill9()?;
        testbed.nodes[A].start_with(flags)?;
        let status = testbed.nodes[A].datapath_status()?;
        ensure!(status.get("shortcut").is_none(), "{flags:?}: {status}");
        // overlayd may report readiness before it has detached the programs.
        wait_for("the programs to be detached", SOON, || {
            for device in [&port, "eth0", "docker0"] {
                ensure!(!has_programs(host, device)?, "{flags:?}: {device} still has a program");
            }
            Ok(())
        })?;
        check_slow_path(host, &flows).with_context(|| format!("{flags:?}"))?;
        testbed.nodes[A].stop()?;
        testbed.nodes[A].start_with(RUST)?;
        testbed.wait_on_the_fast_path(&flows).with_context(|| format!("after {flags:?}"))?;
    }
    Ok(())
}

#[test]
fn a_capture_has_every_packet_of_running_flows() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let testbed = Testbed::ipv4_with_docker(&fabric, VXLAN, &[RUST, RUST])?;
    let flows = testbed.flows_on_the_fast_path(FlowOptions::default())?;
    let dir = testbed.overlay.file(&HOSTS[A].to_string());
    let begin = Instant::now();
    let file = dir.join("capture.pcapng");
    let mut cli = fabric.hosts[A].ns.command(programs::ours("cli")?)?;
    cli.args([
        "overlay",
        "datapath",
        "--packets=400",
        &format!("--seconds={}", SOON.as_secs()),
        "--force",
        "--socket",
    ]);
    command::run(cli.arg(dir.join("overlayd.sock")).arg("--pcap").arg(&file))?.ok()?;
    let capture = std::fs::read(file)?;
    for flow in &flows {
        let numbers = flow.numbers_in(&capture);
        let span = numbers.first().zip(numbers.last()).map(|(first, last)| last - first + 1);
        ensure!(
            numbers.len() >= SAMPLE_SIZE && span == Some(numbers.len()),
            "to {}: {numbers:?}",
            flow.target
        );
    }
    testbed.wait_on_the_fast_path(&flows).context("after the capture")?;
    flows.iter().try_for_each(|flow| flow.check_lossless_since(begin))
}
