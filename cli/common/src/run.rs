//! Runs subprocesses for `cli` with a timeout, and captures their output.

use std::{process::Stdio, time::Duration};

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};

use crate::output::last_line;

/// The timeout for a subprocess that only queries state.
pub const SUBPROCESS_TIMEOUT: Duration = Duration::from_secs(10);

/// The exit code and output of a subprocess. Hosts send it to `cli cluster` as JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Output {
    /// The exit code, or `None` if the process was killed by a signal or timed out.
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

/// Runs a program to completion with empty standard input, and kills it after `timeout`.
pub async fn output(command: &[impl AsRef<str>], timeout: Duration) -> Result<Output> {
    let (program, arguments) = command.split_first().context("no program")?;
    let child = tokio::process::Command::new(program.as_ref())
        .args(arguments.iter().map(AsRef::<str>::as_ref))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .with_context(|| program.as_ref().to_owned())?;
    let Ok(finished) = tokio::time::timeout(timeout, child.wait_with_output()).await else {
        return Ok(Output {
            stderr: format!("timed out after {} s", timeout.as_secs()),
            ..Output::default()
        });
    };
    let finished = finished?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Ok(Output {
        code: finished.status.code(),
        stdout: text(&finished.stdout),
        stderr: text(&finished.stderr),
    })
}

/// Runs a program and returns its standard output, or `None` if it fails.
pub async fn try_stdout(command: &[&str]) -> Option<String> {
    let output = output(command, SUBPROCESS_TIMEOUT).await.ok()?;
    (output.code == Some(0)).then_some(output.stdout)
}

/// Runs a program and returns its standard output. If it fails, the last line of its output becomes the
/// error.
pub async fn stdout(command: &[&str], timeout: Duration) -> Result<String> {
    let finished = output(command, timeout).await?;
    ensure!(finished.code == Some(0), "{}", last_line(&(finished.stdout + &finished.stderr)));
    Ok(finished.stdout)
}
