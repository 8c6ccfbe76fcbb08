//! Tests `cli demo`. It must succeed as root and as an unprivileged user. It must leave nothing behind,
//! whether it finishes, is interrupted by a signal, or its outer or inner process gets SIGKILL. With `--keep`
//! it must stay up until `--down`.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use weft_tests::demo::{DemoFixture, NOBODY};
use weft_tests::manual::block;
use weft_tests::older_kernel::without_tc_programs;
use weft_tests::process::Process;
use weft_tests::wait::{SOON, TIMEOUT, wait_for};
use weft_tests::{command, ns, programs};

/// Starts a demo and waits until the stores are running, which is when there is the most to tear down.
fn start_until_stores_run(fixture: &DemoFixture) -> Result<Process> {
    let mut demo = fixture.start()?;
    demo.wait_until("a store to run", TIMEOUT, |_| {
        let all = fixture.processes();
        ensure!(all.iter().any(|(_, line)| line.contains("store ")), "{all:?}");
        Ok(())
    })?;
    Ok(demo)
}

/// Checks that `command` exits with 1 and prints all of `why` to stderr.
fn check_fails(mut command: Command, why: &[&str]) -> Result<()> {
    let out = command::run_with(&mut command, b"", TIMEOUT)?;
    out.exits(1)?;
    for part in why {
        ensure!(out.stderr.contains(part), "`{part}` is missing from {out}");
    }
    Ok(())
}

#[test]
#[ignore = "needs root: tests/run"]
fn the_demo_succeeds_and_leaves_nothing() -> Result<()> {
    programs::require_root()?;
    let fixture = DemoFixture::new()?;
    let mut demo = fixture.start()?;
    let status = demo.wait_exit(TIMEOUT)?;
    ensure!(status.success(), "cli demo: {status}\n{}", demo.log());
    let log = demo.log();
    ensure!(log.contains("refused by the label weft.allow="), "no refusal shown:\n{log}");
    ensure!(log.contains("nothing listens"), "no flows shown:\n{log}");
    ensure!(log.contains("cluster is healthy"), "no health shown:\n{log}");
    for address in ["192.168.31.65", "192.168.31.66"] {
        ensure!(log.contains(address), "no {address} shown:\n{log}");
    }
    // The demo prints figures only if the hosts' counters show that the packets took the fast path first and
    // the slow path afterwards.
    let last = log.lines().last().unwrap_or_default();
    let figures = last.split(' ').filter(|word| word.parse::<u64>().is_ok_and(|trips| trips > 0));
    ensure!(last.contains(" with the fast path, ") && figures.count() == 2, "nothing measured:\n{log}");
    fixture.check_no_leftovers()
}

#[test]
#[ignore = "needs root: tests/run"]
fn the_demo_also_succeeds_with_the_kernels_data_path() -> Result<()> {
    programs::require_root()?;
    let fixture = DemoFixture::new()?;
    let mut demo = fixture.start_with(&["--datapath", "kernel", "--verbose"])?;
    let status = demo.wait_exit(TIMEOUT)?;
    let log = demo.log();
    ensure!(status.success(), "cli demo --datapath kernel: {status}\n{log}");
    ensure!(log.contains("-datapath=kernel"), "overlayd did not get the flag:\n{log}");
    ensure!(log.ends_with("The fast path was not measured: only --datapath rust has it.\n"), "{log}");
    fixture.check_no_leftovers()
}

#[test]
#[ignore = "needs root: tests/run"]
fn the_demo_also_succeeds_with_encryption() -> Result<()> {
    programs::require_root()?;
    let fixture = DemoFixture::new()?;
    let mut demo = fixture.start_with(&["--encrypt"])?;
    let status = demo.wait_exit(TIMEOUT)?;
    let log = demo.log();
    ensure!(status.success(), "cli demo --encrypt: {status}\n{log}");
    ensure!(log.contains("encrypted on 6 of 6 paths") && log.contains(" with the fast path, "), "{log}");
    fixture.check_no_leftovers()
}

#[test]
#[ignore = "needs root: tests/run"]
fn encrypted_demo_succeeds_without_a_firewall_tool() -> Result<()> {
    programs::require_root()?;
    let fixture = DemoFixture::new()?;
    let mut demo = fixture.cli(&["demo", "--encrypt"])?;

    let out = command::run_with(demo.env("PATH", "/nonexistent"), b"", TIMEOUT)?;
    let log = out.ok()?;
    ensure!(log.contains("skipped: the hosts' health") && log.contains("mesh is complete"), "{out}");
    fixture.check_no_leftovers()
}

#[test]
#[ignore = "needs root: tests/run"]
fn demo_succeeds_and_explains_when_the_kernel_rejects_the_bpf_programs() -> Result<()> {
    programs::require_root()?;
    let fixture = DemoFixture::new()?;
    let mut demo = without_tc_programs(|| fixture.start())?;
    let status = demo.wait_exit(TIMEOUT)?;
    let log = demo.log();
    ensure!(status.success(), "cli demo: {status}\n{log}");
    let why = log
        .lines()
        .last()
        .and_then(|last| last.strip_prefix("The fast path was not measured: host1 has none: "));
    ensure!(why.is_some_and(|why| why != "."), "no reason:\n{log}");
    fixture.check_no_leftovers()
}

#[test]
#[ignore = "needs root: tests/run"]
fn an_interrupted_demo_leaves_nothing() -> Result<()> {
    programs::require_root()?;
    for signal in [Signal::SIGINT, Signal::SIGTERM] {
        let fixture = DemoFixture::new()?;
        let mut demo = start_until_stores_run(&fixture)?;
        demo.signal(signal)?;
        let status = demo.wait_exit(TIMEOUT).with_context(|| format!("after {signal}"))?;
        ensure!(
            !status.success(),
            "an interrupted demo must not report success ({status}, {:?})",
            status.signal()
        );
        fixture.check_no_leftovers().with_context(|| format!("after {signal}\n{}", demo.log()))?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root: tests/run"]
fn killing_the_outer_process_leaves_nothing() -> Result<()> {
    programs::require_root()?;
    let fixture = DemoFixture::new()?;
    let mut demo = start_until_stores_run(&fixture)?;
    demo.kill9()?;
    fixture.check_no_leftovers().with_context(|| demo.log())
}

#[test]
#[ignore = "needs root: tests/run"]
fn killing_the_inner_process_leaves_nothing() -> Result<()> {
    programs::require_root()?;
    let fixture = DemoFixture::new()?;
    let mut demo = start_until_stores_run(&fixture)?;
    fixture.kill_inner_process()?;
    let status = demo.wait_exit(TIMEOUT)?;
    ensure!(status.code() == Some(1), "{status}\n{}", demo.log());
    ensure!(demo.log().contains("inner process ended unexpectedly"), "{}", demo.log());
    fixture.check_no_leftovers().with_context(|| demo.log())
}

#[test]
#[ignore = "needs root: tests/run"]
fn a_kept_demo_stays_up_until_it_is_taken_down() -> Result<()> {
    programs::require_root()?;
    let fixture = DemoFixture::new()?;
    let mut kept = fixture.keep()?;
    kept.check_running()?;
    let named: Vec<String> = ns::names().into_iter().filter(|name| name.starts_with("weft-demo-")).collect();
    ensure!(
        named.len() == 7,
        "the fabric, three hosts and three containers must have named namespaces: {named:?}"
    );
    kept.run_suggested_commands()?;
    let page = block("docs/start/demo.md#keeping-the-cluster-running", 0)?
        .with("172.17.34.2", kept.ping_target()?)?;
    let [keep, route, ping, down] = page.commands()?;
    kept.run_in_shell(&format!("{route} && {ping} -c 1 -W {}", SOON.as_secs()))?.ok()?;
    let cli = |line: &str| fixture.cli(&line.split(' ').skip(1).collect::<Vec<_>>());

    check_fails(cli(&keep)?, &["a demo is still up", "cli demo --down"])?;
    // A demo without `--keep` can run alongside the kept one, and does not disturb it.
    let mut second = fixture.start()?;
    let status = second.wait_exit(TIMEOUT)?;
    ensure!(status.success(), "a demo beside a kept one: {status}\n{}", second.log());
    kept.check_running()?;
    kept.run_suggested_commands()?;

    let out = kept.take_down()?;
    ensure!(out.ok()?.contains("Nothing is left"), "{out}");
    fixture.check_no_leftovers()?;
    check_fails(cli(&down)?, &["no demo is up", "cli demo --keep"])
}

#[test]
#[ignore = "needs root: tests/run"]
fn a_kept_demo_that_has_died_is_cleared_away() -> Result<()> {
    programs::require_root()?;
    let fixture = DemoFixture::new()?;
    // A stale namespace name that is not recorded anywhere must not block the demo.
    fs::write("/run/netns/weft-demo-host1", "")?;
    let mut kept = fixture.keep()?;
    fixture.kill_inner_process()?;
    wait_for("the demo's processes to exit", TIMEOUT, || {
        let left = fixture.processes();
        ensure!(left.is_empty(), "{left:?}");
        Ok(())
    })?;
    let out = kept.take_down()?;
    ensure!(out.ok()?.contains("had already exited"), "{out}");
    fixture.check_no_leftovers()
}

#[test]
#[ignore = "needs root: tests/run"]
fn unprivileged_user_can_run_the_demo() -> Result<()> {
    let fixture = DemoFixture::for_nobody()?;
    let mut demo = fixture.start()?;
    let status = demo.wait_exit(TIMEOUT)?;
    // If the kernel forbids this, the demo's output names the setting that is responsible.
    ensure!(status.success(), "cli demo as user {NOBODY}: {status}\n{}", demo.log());
    for expected in [
        "running inside a user namespace",
        "cluster is healthy",
        "mesh is complete",
        "BPF programs need root",
        "refused by the label weft.allow=",
    ] {
        ensure!(demo.log().contains(expected), "no `{expected}`:\n{}", demo.log());
    }
    fixture.check_no_leftovers()
}

#[test]
#[ignore = "needs root: tests/run"]
fn unprivileged_user_can_keep_a_demo_and_take_it_down() -> Result<()> {
    let fixture = DemoFixture::for_nobody()?;
    let mut kept = fixture.keep()?;
    kept.check_running()?;
    kept.run_suggested_commands()?;
    check_fails(fixture.cli(&["demo", "--keep"])?, &["a demo is still up", "cli demo --down"])?;
    let out = kept.take_down()?;
    ensure!(out.ok()?.contains("Nothing is left"), "{out}");
    fixture.check_no_leftovers()
}

/// The sysctl is changed inside a user namespace, so the machine's own setting is unaffected.
#[test]
#[ignore = "needs root: tests/run"]
fn disabled_user_namespaces_are_reported() -> Result<()> {
    let fixture = DemoFixture::new()?;
    let forbid = "echo 0 > /proc/sys/user/max_user_namespaces";
    let drop_capabilities = "exec setpriv --bounding-set=-all --inh-caps=-all";
    let mut shell = Command::new(programs::tool("unshare")?);
    shell.args(["--user", "--map-root-user", "sh", "-c"]).env("TMPDIR", fixture.tmp());
    shell.arg(format!("{forbid} && {drop_capabilities} {} demo", programs::ours("cli")?.display()));
    check_fails(shell, &["user.max_user_namespaces is 0", "run the demo as root"])?;
    fixture.check_no_leftovers()
}
