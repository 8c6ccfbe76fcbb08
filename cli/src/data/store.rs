//! `cli store`: reads a store's data directory. The program `store` does the work.

use std::convert::Infallible;
use std::env;
use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use anyhow::{Context, Result};
use clap::{Args, Subcommand};

use crate::common::output::TextOrJson;

/// Looks into the data directory of a store
#[derive(Debug, Args)]
pub(crate) struct StoreCommandArgs {
    #[command(subcommand)]
    command: StoreCommand,
}

#[derive(Debug, Subcommand)]
enum StoreCommand {
    /// Prints all keys in a data directory, with their remaining times to live
    #[command(after_help = "\
Examples:
  cli store dump /var/lib/etcd
  cli store dump /var/lib/etcd -o json | jq -r 'select(.api == \"v2\") | .key'
  cli store dump --hidden /var/lib/etcd

The directory is not changed, and the store may be running. Hidden v2 keys are printed too, and so are writes at the end of the raft \
log that were never acknowledged.

Exit codes: 0 printed; 1 failed; 2 usage")]
    Dump {
        /// Data directory of the store
        #[arg(value_name = "DIR")]
        dir: PathBuf,
        /// Directory of the raft log, if the store was given one of its own
        #[arg(long, value_name = "DIR")]
        wal_dir: Option<PathBuf>,
        /// Output format: text, or one JSON object a line
        #[arg(short, long, value_enum, default_value = "text")]
        output: TextOrJson,
        /// Print only hidden v2 keys, whose names begin with _. DIR can also be the data directory of an etcd
        #[arg(long, conflicts_with = "output")]
        hidden: bool,
    },
}

pub(crate) fn run(args: StoreCommandArgs) -> Result<Infallible> {
    let StoreCommand::Dump { dir, wal_dir, output, hidden } = args.command;
    let output = match output {
        TextOrJson::Text => "--output=text",
        TextOrJson::Json => "--output=json",
    };
    let mut words: Vec<OsString> = vec!["dump".into(), output.into()];
    if hidden {
        words.push("--hidden".into());
    }
    if let Some(wal_dir) = wal_dir {
        words.extend(["--wal-dir".into(), wal_dir.into()]);
    }
    words.extend(["--".into(), dir.into()]);
    become_store(&words)
}

/// Replaces this process with the program `store`, from the directory of this one or from `PATH`.
pub(crate) fn become_store(words: &[OsString]) -> Result<Infallible> {
    let program = program();
    let error = Command::new(&program).args(words).exec();
    Err(error).with_context(|| cannot_run(&program))
}

/// Runs the program `store`. Returns what it prints; `None` if it has failed, and said why on standard error.
pub(crate) fn ask_store(words: &[OsString]) -> Result<Option<Vec<u8>>> {
    let done = run_store(words, Stdio::inherit())?;
    Ok(done.status.success().then_some(done.stdout))
}

/// Runs the program `store` to its end, with this standard error.
pub(crate) fn run_store(words: &[OsString], errors: Stdio) -> Result<Output> {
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
