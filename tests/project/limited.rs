//! Tests the timeout wrapper `tests/tools/limited`, which keeps a hanging test from blocking CI forever.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use weft_tests::command;
use weft_tests::process::Process;
use weft_tests::wait::{LONG, TIMEOUT, wait_for};

/// A script that starts three hanging processes: one in the background, one that ignores SIGTERM, and one in
/// its own process group. It writes their PIDs to files.
const HANGS: &str = r#"
    sleep 1001 & echo $! >"$0/a"
    (trap "" TERM; exec sleep 1002) & echo $! >"$0/b"
    set -m; sleep 1003 & echo $! >"$0/c"
    wait
"#;

/// A fake clock for `BASH_ENV`: the `sleep` that implements the timeout returns when this file is removed.
const CLOCK: &str = r#"
    unset BASH_ENV
    sleep() {
        if [ "$1" != "$WEFT_LIMITED" ]; then command sleep "$@"; return; fi
        while [ -e "${BASH_SOURCE[0]}" ]; do command sleep 0.1; done
    }
"#;

fn limited(limit: Duration, script: &str, dir: &Path) -> Command {
    let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tools/limited"));
    // This test may itself be running under `limited`.
    command.env_remove("WEFT_LIMITED").arg(limit.as_secs().to_string()).args(["bash", "-c", script]).arg(dir);
    command
}

/// Returns the PIDs of the processes of [`HANGS`], or an error if they have not all started yet.
fn started(dir: &Path) -> Result<Vec<String>> {
    let pids = ["a", "b", "c"].map(|name| std::fs::read_to_string(dir.join(name)));
    let mut started = Vec::new();
    for pid in pids {
        let pid = pid?.trim().to_owned();
        ensure!(!pid.is_empty(), "not yet written");
        ensure!(std::fs::read(format!("/proc/{pid}/cmdline"))?.starts_with(b"sleep\0"), "still the shell");
        started.push(pid);
    }
    Ok(started)
}

fn check_all_exited(pids: &[String]) -> Result<()> {
    for pid in pids {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        ensure!(status.is_empty() || status.contains("State:\tZ"), "{status}");
    }
    Ok(())
}

#[test]
fn timeout_lists_and_kills_all_descendants() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut command = limited(LONG, HANGS, dir.path());
    let clock = dir.path().join("clock");
    std::fs::write(&clock, CLOCK)?;
    command.env("BASH_ENV", &clock);
    let mut process = Process::spawn("limited", command, &dir.path().join("log"))?;
    let pids = wait_for("the start", TIMEOUT, || started(dir.path()))?;
    std::fs::remove_file(&clock)?;
    let status = process.wait_exit(TIMEOUT)?;
    let log = process.log();
    // 124 is the exit code of timeout(1).
    ensure!(status.code() == Some(124), "{status}\n{log}");
    ensure!(log.contains(&format!("not done after {}s", LONG.as_secs())), "{log}");
    // The script's own text has these words too, but not at the end of a line.
    for sleep in ["sleep 1001 \n", "sleep 1002 \n", "sleep 1003 \n"] {
        ensure!(log.contains(sleep), "{log}");
    }
    check_all_exited(&pids)
}

#[test]
fn exit_code_is_passed_through() -> Result<()> {
    let dir = tempfile::tempdir()?;
    command::run(&mut limited(TIMEOUT, "exit 3", dir.path()))?.exits(3)?;
    command::run(&mut limited(TIMEOUT, "echo done", dir.path()))?.ok()?;
    Ok(())
}

#[test]
fn sigterm_kills_all_descendants() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut process = Process::spawn("limited", limited(LONG, HANGS, dir.path()), &dir.path().join("log"))?;
    let pids = wait_for("the start", TIMEOUT, || started(dir.path()))?;
    process.signal(Signal::SIGTERM)?;
    let status = process.wait_exit(TIMEOUT)?;
    // 143 is 128 + SIGTERM.
    ensure!(status.code() == Some(143), "{status}");
    check_all_exited(&pids).context("after SIGTERM")
}
