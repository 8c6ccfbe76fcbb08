//! Tests how `cli overlay datapath` and `/metrics` report the eBPF fast path, and that `--pause` suspends it.

use anyhow::{Context, Result, ensure};
use weft_tests::command;
use weft_tests::fabric::{Fabric, HOSTS, ping, tcp_exchange};
use weft_tests::nodes::Overlay;
use weft_tests::process::Process;
use weft_tests::programs;
use weft_tests::wait::{SOON, wait_for};

#[test]
fn the_fast_path_is_shown_and_paused_with_vxlan() -> Result<()> {
    is_shown_and_paused("vxlan")
}

#[test]
fn the_fast_path_is_shown_and_paused_without_a_tunnel() -> Result<()> {
    is_shown_and_paused("host-gw")
}

fn is_shown_and_paused(backend: &str) -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let config =
        format!(r#"{{"Network": "172.17.0.0/16", "Backend": {{"Type": "{backend}", "Datapath": "rust"}}}}"#);
    let overlay = Overlay::new(&fabric, &config)?;
    let socket = overlay.file("status.sock").display().to_string();
    let flags = [&format!("-status-socket={socket}"), "-healthz-port=8089"];
    let nodes = [overlay.node(0, &flags)?, overlay.node(1, &[])?];
    let containers = [nodes[0].container("box0")?, nodes[1].container("box1")?];
    wait_for("an echo between containers", SOON, || ping(&containers[0].ns, containers[1].address, 56))?;
    let host = &fabric.hosts[0];
    let command = |args: &[&str]| -> Result<_> {
        let mut command = host.ns.command(programs::ours("cli")?)?;
        command.args(["overlay", "datapath", "--socket", &socket]).args(args);
        Ok(command)
    };
    let check_output = |args: &[&str], words: &str| -> Result<()> {
        let out = command::run(&mut command(args)?)?;
        ensure!(out.ok()?.contains(words), "no `{words}` in {out}");
        Ok(())
    };
    let metric = |name: &str| -> Result<u64> {
        let text = host.ns.run("curl", "-s http://127.0.0.1:8089/metrics")?.stdout;
        let number = text.lines().find_map(|line| line.strip_prefix("overlayd_")?.strip_prefix(name));
        Ok(number.with_context(|| format!("no {name} in {text}"))?.trim().parse()?)
    };
    let packets = |direction: &str| {
        metric(&format!(r#"shortcut_packets_total{{direction="{direction}",way="shortcut"}}"#))
    };
    // Runs a transfer, and checks whether its packets take the fast path in both directions.
    let transfer = |expected: bool| -> Result<()> {
        let before = [packets("sent")?, packets("received")?];
        tcp_exchange(&containers[0].ns, &containers[1].ns, containers[1].address)?;
        let after = [packets("sent")?, packets("received")?];
        ensure!(
            [0, 1].map(|index| after[index] > before[index]) == [expected; 2],
            "{before:?}, then {after:?}"
        );
        Ok(())
    };

    let watching = Process::spawn("cli", command(&["--watch"])?, &overlay.file("watch.log"))?;
    wait_for("packets on the fast path", SOON, || transfer(true))?;
    // Retry, because the fast path turns off briefly when overlayd is starved of CPU time.
    wait_for("the fast path to be shown", SOON, || {
        check_output(&[], "\n  fast path on at ")?;
        ensure!(metric("shortcut_on")? == 1 && metric(r#"packets_total{direction="sent"}"#)? > 0);
        Ok(())
    })?;

    check_output(&["--pause", "10m"], "the fast path is paused for 10 min")?;
    transfer(false)?;
    check_output(&[], "fast path OFF: ")?;
    ensure!(metric("shortcut_on")? == 0);
    wait_for("the pause in the rates", SOON, || {
        let log = watching.log();
        ensure!(log.contains("fast path out") && log.ends_with(" off\n"), "{log}");
        Ok(())
    })?;
    check_output(&["--pause", "0"], "no longer paused")?;
    wait_for("the end of the pause", SOON, || transfer(true))?;

    // A new pause replaces the previous one, and expires by itself.
    check_output(&["--pause", "600", "-o", "json"], r#"{"paused_ms":600000}"#)?;
    check_output(&["--pause", "200ms"], "the fast path is paused for")?;
    wait_for("the short pause to end", SOON, || transfer(true))
}
