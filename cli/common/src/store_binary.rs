//! Runs the `store` binary for the `cli` commands that work on data directories and backups, because only
//! that binary implements their formats.

use std::convert::Infallible;
use std::env;
use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use anyhow::{Context, Result};

use crate::connect::own_cluster::member_binary;

/// Replaces this process with the `store` binary, which is looked up next to the current executable and then
/// in `PATH`. Failing that, it is the binary of a running member, which may be installed as `etcd`.
pub fn exec_store(args: &[OsString]) -> Result<Infallible> {
    let program = program();
    let error = Command::new(&program).args(args).exec();
    Err(error).with_context(|| cannot_run(&program))
}

/// Runs `store` and returns its standard output. Returns `None` if it fails, in which case it has printed the
/// reason to standard error.
pub fn store_stdout(args: &[OsString]) -> Result<Option<Vec<u8>>> {
    let output = run_store(args, Stdio::inherit())?;
    Ok(output.status.success().then_some(output.stdout))
}

/// Runs `store` to completion, with its standard error connected to `stderr`.
pub fn run_store(args: &[OsString], stderr: Stdio) -> Result<Output> {
    let program = program();
    let output = Command::new(&program).args(args).stdin(Stdio::null()).stderr(stderr).output();
    output.with_context(|| cannot_run(&program))
}

fn program() -> PathBuf {
    let sibling = env::current_exe().ok().and_then(|cli| Some(cli.parent()?.join("store")));
    let installed =
        sibling.into_iter().chain([PathBuf::from("store")]).find_map(|path| which::which(path).ok());
    installed.or_else(member_binary).unwrap_or_else(|| PathBuf::from("store"))
}

fn cannot_run(program: &Path) -> String {
    format!(
        "cannot run {}: install the `store` binary in the directory of `cli`, or in a directory in PATH",
        program.display()
    )
}
