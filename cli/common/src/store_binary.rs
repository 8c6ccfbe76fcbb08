//! Runs the `store` binary, which alone knows the formats of data directories and backups.

use std::convert::Infallible;
use std::env;
use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use anyhow::{Context, Result};

/// Replaces this process with the program `store`, from the directory of this one or from `PATH`.
pub fn become_store(words: &[OsString]) -> Result<Infallible> {
    let program = program();
    let error = Command::new(&program).args(words).exec();
    Err(error).with_context(|| cannot_run(&program))
}

/// Runs the program `store`. Returns what it prints; `None` if it has failed, and said why on standard error.
pub fn ask_store(words: &[OsString]) -> Result<Option<Vec<u8>>> {
    let done = run_store(words, Stdio::inherit())?;
    Ok(done.status.success().then_some(done.stdout))
}

/// Runs the program `store` to its end, with this standard error.
pub fn run_store(words: &[OsString], errors: Stdio) -> Result<Output> {
    let program = program();
    let done = Command::new(&program).args(words).stdin(Stdio::null()).stderr(errors).output();
    done.with_context(|| cannot_run(&program))
}

fn program() -> PathBuf {
    let beside = env::current_exe().ok().and_then(|cli| Some(cli.parent()?.join("store")));
    beside.filter(|path| path.is_file()).unwrap_or_else(|| PathBuf::from("store"))
}

fn cannot_run(program: &Path) -> String {
    format!(
        "cannot run {}: install the program `store` in the directory of `cli`, or in one that PATH names",
        program.display()
    )
}
