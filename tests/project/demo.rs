//! Tests `cli demo`. It must succeed as root and as an unprivileged user. It must leave nothing behind,
//! whether it finishes, is interrupted by a signal, or its outer or inner process gets SIGKILL. With `--keep`
//! it must stay up until `--down`.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use weft_tests::demo::{DemoScene, NOBODY};
use weft_tests::manual::block;
use weft_tests::older_kernel::without_tunnel_programs;
use weft_tests::process::Process;
use weft_tests::wait::{PATIENCE, SOON, wait_for};
use weft_tests::{command, ns, programs};

/// Starts a demo and waits until the stores are running, which is when there is the most to tear down.
fn begun(scene: &DemoScene) -> Result<Process> {
    let mut demo = scene.start()?;
    demo.wait_until("a store to run", PATIENCE, |_| {
        let all = scene.processes();
        ensure!(all.iter().any(|(_, line)| line.contains("store ")), "{all:?}");
        Ok(())
    })?;
    Ok(demo)
}

/// Checks that `command` exits with 1 and prints all of `why` to stderr.
fn refused(mut command: Command, why: &[&str]) -> Result<()> {
    let out = command::run_with(&mut command, b"", PATIENCE)?;
    out.exits(1)?;
    for part in why {
        ensure!(out.stderr.contains(part), "no `{part}` said by {out}");
    }
    Ok(())
}

#[test]
#[ignore = "needs root: tests/run"]
fn the_demo_succeeds_and_leaves_nothing() -> Result<()> {
    programs::require_root()?;
    let scene = DemoScene::new()?;
    let mut demo = scene.start()?;
    let status = demo.wait_exit(PATIENCE)?;
    ensure!(status.success(), "cli demo: {status}\n{}", demo.log());
    let log = demo.log();
    ensure!(log.contains("refused by the label weft.allow="), "no refusal shown:\n{log}");
    ensure!(log.contains("cluster is healthy"), "no health shown:\n{log}");
    for address in ["192.168.31.65", "192.168.31.66"] {
        ensure!(log.contains(address), "no {address} shown:\n{log}");
    }
    // The demo prints figures only if the hosts' counters show that the packets took the fast path first and
    // the slow path afterwards.
    let last = log.lines().last().unwrap_or_default();
    let figures = last.split(' ').filter(|word| word.parse::<u64>().is_ok_and(|trips| trips > 0));
    ensure!(last.contains(" with the fast path, ") && figures.count() == 2, "nothing measured:\n{log}");
    scene.nothing_is_left()
}

#[test]
#[ignore = "needs root: tests/run"]
fn the_demo_also_succeeds_with_the_kernels_data_path() -> Result<()> {
    programs::require_root()?;
    let scene = DemoScene::new()?;
    let mut demo = scene.start_with(&["--datapath", "kernel", "--verbose"])?;
    let status = demo.wait_exit(PATIENCE)?;
    let log = demo.log();
    ensure!(status.success(), "cli demo --datapath kernel: {status}\n{log}");
    ensure!(log.contains("-datapath=kernel"), "overlayd did not get the flag:\n{log}");
    ensure!(log.ends_with("The fast path was not measured: only --datapath rust has it.\n"), "{log}");
    scene.nothing_is_left()
}

#[test]
#[ignore = "needs root: tests/run"]
fn on_a_kernel_without_the_programs_the_demo_says_so_and_succeeds() -> Result<()> {
    programs::require_root()?;
    let scene = DemoScene::new()?;
    let mut demo = without_tunnel_programs(|| scene.start())?;
    let status = demo.wait_exit(PATIENCE)?;
    let log = demo.log();
    ensure!(status.success(), "cli demo: {status}\n{log}");
    let why = log
        .lines()
        .last()
        .and_then(|last| last.strip_prefix("The fast path was not measured: host1 has none: "));
    ensure!(why.is_some_and(|why| why != "."), "no reason:\n{log}");
    scene.nothing_is_left()
}

#[test]
#[ignore = "needs root: tests/run"]
fn an_interrupted_demo_leaves_nothing() -> Result<()> {
    programs::require_root()?;
    for signal in [Signal::SIGINT, Signal::SIGTERM] {
        let scene = DemoScene::new()?;
        let mut demo = begun(&scene)?;
        demo.signal(signal)?;
        let status = demo.wait_exit(PATIENCE).with_context(|| format!("after {signal}"))?;
        ensure!(
            !status.success(),
            "an interrupted demo must not report success ({status}, {:?})",
            status.signal()
        );
        scene.nothing_is_left().with_context(|| format!("after {signal}\n{}", demo.log()))?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root: tests/run"]
fn a_demo_with_its_outer_half_killed_leaves_nothing() -> Result<()> {
    programs::require_root()?;
    let scene = DemoScene::new()?;
    let mut demo = begun(&scene)?;
    demo.kill9()?;
    scene.nothing_is_left().with_context(|| demo.log())
}

#[test]
#[ignore = "needs root: tests/run"]
fn a_demo_with_its_inner_half_killed_leaves_nothing() -> Result<()> {
    programs::require_root()?;
    let scene = DemoScene::new()?;
    let mut demo = begun(&scene)?;
    scene.kill_stage()?;
    let status = demo.wait_exit(PATIENCE)?;
    ensure!(status.code() == Some(1), "{status}\n{}", demo.log());
    ensure!(demo.log().contains("inner process ended unexpectedly"), "{}", demo.log());
    scene.nothing_is_left().with_context(|| demo.log())
}

#[test]
#[ignore = "needs root: tests/run"]
fn a_kept_demo_stays_up_until_it_is_taken_down() -> Result<()> {
    programs::require_root()?;
    let scene = DemoScene::new()?;
    let mut kept = scene.keep()?;
    kept.runs()?;
    let named: Vec<String> = ns::names().into_iter().filter(|name| name.starts_with("weft-demo-")).collect();
    ensure!(named.len() == 7, "the fabric, three hosts and three containers have names: {named:?}");
    kept.look_around()?;
    let page = block("docs/start/demo.md#keeping-the-cluster-running", 0)?.with("172.17.34.2", kept.pinged()?)?;
    let [keep, route, ping, down] = page.commands()?;
    kept.typed(&format!("{route} && {ping} -c 1 -W {}", SOON.as_secs()))?.ok()?;
    let cli = |line: &str| scene.cli(&line.split(' ').skip(1).collect::<Vec<_>>());

    refused(cli(&keep)?, &["a demo is still up", "cli demo --down"])?;
    // A demo without `--keep` can run alongside the kept one, and does not disturb it.
    let mut second = scene.start()?;
    let status = second.wait_exit(PATIENCE)?;
    ensure!(status.success(), "a demo beside a kept one: {status}\n{}", second.log());
    kept.runs()?;
    kept.look_around()?;

    let out = kept.take_down()?;
    ensure!(out.ok()?.contains("Nothing is left"), "{out}");
    scene.nothing_is_left()?;
    refused(cli(&down)?, &["no demo is up", "cli demo --keep"])
}

#[test]
#[ignore = "needs root: tests/run"]
fn a_kept_demo_that_has_died_is_cleared_away() -> Result<()> {
    programs::require_root()?;
    let scene = DemoScene::new()?;
    // A stale namespace name that is not recorded anywhere must not block the demo.
    fs::write("/run/netns/weft-demo-host1", "")?;
    let mut kept = scene.keep()?;
    scene.kill_stage()?;
    wait_for("the demo's processes to exit", PATIENCE, || {
        let left = scene.processes();
        ensure!(left.is_empty(), "{left:?}");
        Ok(())
    })?;
    let out = kept.take_down()?;
    ensure!(out.ok()?.contains("had already exited"), "{out}");
    scene.nothing_is_left()
}

#[test]
#[ignore = "needs root: tests/run"]
fn a_plain_user_can_run_the_demo() -> Result<()> {
    let scene = DemoScene::of_nobody()?;
    let mut demo = scene.start()?;
    let status = demo.wait_exit(PATIENCE)?;
    // If the kernel forbids this, the demo's output names the setting that is responsible.
    ensure!(status.success(), "cli demo as user {NOBODY}: {status}\n{}", demo.log());
    for shown in [
        "running inside a user namespace",
        "cluster is healthy",
        "mesh is complete",
        "BPF programs need root",
    ] {
        ensure!(demo.log().contains(shown), "no `{shown}`:\n{}", demo.log());
    }
    scene.nothing_is_left()
}

#[test]
#[ignore = "needs root: tests/run"]
fn a_plain_user_can_keep_a_demo_and_take_it_down() -> Result<()> {
    let scene = DemoScene::of_nobody()?;
    let mut kept = scene.keep()?;
    kept.runs()?;
    kept.look_around()?;
    refused(scene.cli(&["demo", "--keep"])?, &["a demo is still up", "cli demo --down"])?;
    let out = kept.take_down()?;
    ensure!(out.ok()?.contains("Nothing is left"), "{out}");
    scene.nothing_is_left()
}

/// The sysctl is changed inside a user namespace, so the machine's own setting is unaffected.
#[test]
#[ignore = "needs root: tests/run"]
fn a_kernel_that_forbids_user_namespaces_is_named() -> Result<()> {
    let scene = DemoScene::new()?;
    let forbid = "echo 0 > /proc/sys/user/max_user_namespaces";
    let without_rights = "exec setpriv --bounding-set=-all --inh-caps=-all";
    let mut shell = Command::new(programs::tool("unshare")?);
    shell.args(["--user", "--map-root-user", "sh", "-c"]).env("TMPDIR", scene.tmp());
    shell.arg(format!("{forbid} && {without_rights} {} demo", programs::ours("cli")?.display()));
    refused(shell, &["user.max_user_namespaces is 0", "run the demo as root"])?;
    scene.nothing_is_left()
}
