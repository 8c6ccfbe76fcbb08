//! `cli backup`: saves all keys of a running store to a single file. Verifying and restoring such a file is
//! delegated to the `store` binary.

use std::ffi::OsString;
use std::io::{self, Write};
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::{Args, Subcommand};
use cli_common::{
    backup::{backup_file, rotation},
    connect::{self, StoreArgs},
    exit::Exit,
    output::TextOrJson,
    runtime, store_binary,
};

/// Save, verify and restore backups of the store
#[derive(Debug, Args)]
pub struct BackupArgs {
    #[command(subcommand)]
    pub command: BackupCommand,
}

#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Save a point-in-time backup of a running store
    #[command(after_help = "\
Examples:
  cli backup save /var/backups/store-$(date +%F).db

A backup contains the keys of both APIs with their TTLs, but not the member list. etcd can also restore it, \
except for the v2 keys. An existing FILE is replaced only once the new backup is complete. The file is \
readable only by its owner.

If authentication is enabled, only root can save a backup. Each API has its own root user: if both APIs \
require authentication and the passwords differ, pass the v2 credentials with --v2-username.

Exit codes: 0 saved; 1 failed; 2 usage")]
    Save {
        /// File to write
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Root credentials for the v2 API, if they differ from --username
        #[arg(long, value_name = "NAME[:PASSWORD]")]
        v2_username: Option<String>,
        #[command(flatten)]
        store: StoreArgs,
    },
    /// Save a backup to a directory, verify it and delete the oldest backups
    #[command(after_help = "\
Examples:
  cli backup rotate /var/backups/weft
  cli backup rotate --keep 24 /srv/hourly

Backups are named store-DATE-TIME.db, and other files are never deleted. A backup must leave 512 MiB of disk \
space free, or its own size if that is larger. Older backups, except the newest, are deleted to make room. \
The store must have a quorum. The latest backup is recorded in the keys /weft/backup and /weft/backup/HOST, \
which `cli health` reads.

Exit codes: 0 saved, or not due; 1 failed; 2 usage")]
    Rotate {
        /// Backup directory. It is created if it does not exist
        #[arg(value_name = "DIR")]
        folder: PathBuf,
        /// Number of backups to keep
        #[arg(long, value_name = "NUMBER", default_value = "7")]
        keep: NonZeroUsize,
        /// Skip the backup if the newest one is younger than this duration, such as 23h
        #[arg(long, value_name = "DURATION", value_parser = connect::duration)]
        min_age: Option<Duration>,
        #[command(flatten)]
        store: StoreArgs,
    },
    /// Verify a backup and summarize its contents
    #[command(after_help = "\
Examples:
  cli backup status store.db
  cli backup status --newest etcd01 etcd02 etcd03

With --newest, each directory must have been copied after its member has stopped, and that member must not \
have run since. The command fails unless the directories belong to a majority of one cluster's members.

Exit codes: 0 verified; 1 failed; 2 usage")]
    Status {
        /// A backup, an etcd snapshot, or the data directory of a stopped store or etcd
        #[arg(value_name = "FILE", required_unless_present = "newest")]
        file: Option<PathBuf>,
        /// Compare the data directories of stopped etcd members, and print the one that has every
        /// acknowledged write
        #[arg(long, value_name = "DIR", num_args = 1..)]
        #[arg(conflicts_with_all = ["file", "skip_hash_check", "output"])]
        newest: Vec<PathBuf>,
        /// Accept a file that has no checksum because it was copied from an etcd data directory
        #[arg(long)]
        skip_hash_check: bool,
        /// Output format
        #[arg(short, long, value_enum, default_value = "text", value_name = "FORMAT")]
        output: TextOrJson,
    },
    /// Restore a backup into a member's data directory for a new cluster
    #[command(after_help = "\
Examples:
  cli backup restore store.db --name=etcd01 --data-dir=/var/lib/etcd \\
    --initial-advertise-peer-urls=https://192.168.31.63:2380 \\
    --initial-cluster=etcd01=https://192.168.31.63:2380,etcd02=https://192.168.31.65:2380

FLAGS are passed to the store binary. The flags above, --initial-cluster-token and --wal-dir can also be set \
with their ETCD_ environment variables. Before you start the members, run this command on each member's host \
with the same file and the same --initial-cluster.

If clients watch v3 keys, as Kubernetes does, add --bump-revision=1000000000 --mark-compacted on every host. \
This raises the revision by that amount, so clients never see it decrease, and makes them read all keys \
again.

Exit codes: 0 restored; 1 failed, nothing was changed; 2 usage")]
    Restore {
        /// A backup, an etcd snapshot, or the data directory of a stopped store or etcd, followed by flags
        /// for the store binary. Add --skip-hash-check for a file that was copied from an etcd data directory
        #[arg(
            value_name = "FILE [FLAGS]",
            required = true,
            trailing_var_arg = true,
            allow_hyphen_values = true
        )]
        words: Vec<OsString>,
    },
}

impl BackupCommand {
    /// Returns the connection options, if the subcommand connects to the store.
    pub fn store_mut(&mut self) -> Option<&mut StoreArgs> {
        match self {
            BackupCommand::Save { store, .. } | BackupCommand::Rotate { store, .. } => Some(store),
            BackupCommand::Status { .. } | BackupCommand::Restore { .. } => None,
        }
    }
}

/// Returns a hint to use `cli backup save` if the arguments look like `etcdctl backup` (which copies etcd's
/// files) or `etcdctl snapshot save`.
pub fn hint(args: &[OsString]) -> Option<String> {
    let is_etcdctl_syntax = args.iter().any(|word| word.to_string_lossy().starts_with("--backup-dir"));
    let is_etcdctl_syntax = is_etcdctl_syntax || args.windows(2).any(|pair| pair == ["snapshot", "save"]);
    is_etcdctl_syntax.then(|| "to back up a running store, run `cli backup save FILE`".to_owned())
}

/// Runs the command. For `status` and `restore`, this process is replaced by the `store` binary.
pub fn run(args: BackupArgs) -> Result<Exit> {
    let store_args: Vec<OsString> = match args.command {
        BackupCommand::Save { file, v2_username, store } => {
            let flag = if v2_username.is_some() { "--v2-username" } else { "--username" };
            let username = v2_username.or_else(|| store.username.clone());
            let mut for_v2 = StoreArgs { username, ..store.clone() };
            connect::ask_missing_password(&mut for_v2, "Password for the v2 API: ")?;
            let saved = runtime::with_runtime(store.debug, async {
                let v2 = connect::store(&for_v2).context(flag)?;
                backup_file::save(&file, &connect::store(&store)?, v2.v2()).await
            })??;
            writeln!(io::stdout(), "Saved {} bytes in {}", saved.bytes, file.display())?;
            return Ok(Exit::Success);
        }
        BackupCommand::Rotate { folder, keep, min_age, store } => {
            let summary = runtime::with_runtime(store.debug, async {
                rotation::rotate(&folder, keep.get(), min_age.unwrap_or_default(), &connect::store(&store)?)
                    .await
            })??;
            writeln!(io::stdout(), "{summary}")?;
            return Ok(Exit::Success);
        }
        BackupCommand::Status { file: None, newest, .. } => {
            let command = ["status", "--newest", "--"].map(OsString::from);
            command.into_iter().chain(newest.into_iter().map(OsString::from)).collect()
        }
        BackupCommand::Status { file: Some(file), skip_hash_check, output, .. } => {
            let skip = skip_hash_check.then(|| "--skip-hash-check".into());
            let json = (output == TextOrJson::Json).then(|| "--output=summary".into());
            ["status".into(), file.into()].into_iter().chain(skip).chain(json).collect()
        }
        BackupCommand::Restore { words: store_args } => {
            [OsString::from("restore")].into_iter().chain(store_args).collect()
        }
    };
    match store_binary::exec_store(&store_args)? {}
}
