//! `cli store`: inspects a running store through its members, or a data directory by executing the `store`
//! binary.

use std::convert::Infallible;
use std::ffi::OsString;
use std::io::Write;
use std::path::PathBuf;

use anyhow::Result;
use clap::{Args, Subcommand};
use cli_common::{connect::StoreArgs, exit::Exit, output::TextOrJson, store_binary::exec_store};

use super::clients::{self, ClientsArgs};
use super::usage::{self, UsageArgs};

/// Inspect a store's clients, its size or its data directory
#[derive(Debug, Args)]
pub struct StoreCommandArgs {
    #[command(subcommand)]
    command: StoreCommand,
}

impl StoreCommandArgs {
    /// Returns the connection options, if the command connects to the store.
    pub fn store_mut(&mut self) -> Option<&mut StoreArgs> {
        match &mut self.command {
            StoreCommand::Clients(args) => Some(&mut args.store),
            StoreCommand::Usage(args) => Some(&mut args.store),
            StoreCommand::Dump { .. } => None,
        }
    }
}

#[derive(Debug, Subcommand)]
enum StoreCommand {
    Clients(ClientsArgs),
    Usage(UsageArgs),
    /// Print all keys in a data directory with their remaining TTLs
    #[command(after_help = "\
Examples:
  cli store dump /var/lib/etcd
  cli store dump /var/lib/etcd -o json | jq -r 'select(.api == \"v2\") | .key'
  cli store dump --hidden /var/lib/etcd

The directory is not modified, and the store may be running. The output includes hidden v2 keys, and any \
writes at the end of the Raft log that were never acknowledged.

Exit codes: 0 printed; 1 failed; 2 usage")]
    Dump {
        /// Data directory of the store
        #[arg(value_name = "DIR")]
        dir: PathBuf,
        /// Directory of the Raft log, if it is separate from the data directory
        #[arg(long, value_name = "DIR")]
        wal_dir: Option<PathBuf>,
        /// Output format: text, or one JSON object per line
        #[arg(short, long, value_enum, default_value = "text")]
        output: TextOrJson,
        /// Print only hidden v2 keys, whose names begin with _. DIR can then also be an etcd data directory
        #[arg(long, conflicts_with = "output")]
        hidden: bool,
    },
}

pub fn run(args: StoreCommandArgs, out: &mut dyn Write) -> Result<Exit> {
    match args.command {
        StoreCommand::Clients(args) => clients::run(&args, out),
        StoreCommand::Usage(args) => usage::run(&args, out),
        StoreCommand::Dump { dir, wal_dir, output, hidden } => match dump(dir, wal_dir, output, hidden)? {},
    }
}

fn dump(dir: PathBuf, wal_dir: Option<PathBuf>, output: TextOrJson, hidden: bool) -> Result<Infallible> {
    let output = match output {
        TextOrJson::Text => "--output=text",
        TextOrJson::Json => "--output=json",
    };
    let mut store_args: Vec<OsString> = vec!["dump".into(), output.into()];
    if hidden {
        store_args.push("--hidden".into());
    }
    if let Some(wal_dir) = wal_dir {
        store_args.extend(["--wal-dir".into(), wal_dir.into()]);
    }
    store_args.extend(["--".into(), dir.into()]);
    exec_store(&store_args)
}
