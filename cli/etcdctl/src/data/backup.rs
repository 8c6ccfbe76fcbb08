//! `cli backup`: saves all keys of a running store in one file. The program `store` checks and restores such files.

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

/// Saves, checks and restores backups of the store
#[derive(Debug, Args)]
pub struct BackupArgs {
    #[command(subcommand)]
    pub command: BackupCommand,
}

#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Saves all keys of a running store, as they are at one moment
    #[command(after_help = "\
Examples:
  cli backup save /var/backups/store-$(date +%F).db

A backup has the keys of both APIs with their times to live, but not the list of members. etcd can restore it too, except for the keys \
of the v2 API. If FILE exists, it is replaced once the new backup is complete. Only its owner can read it.

If the store requires users, only root can save a backup. If both APIs require them, root needs a password for each: give the one for \
the v2 API with --v2-username if it differs.

Exit codes: 0 saved; 1 failed; 2 usage")]
    Save {
        /// File to write
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// User root of the v2 API and its password, if they differ from --username
        #[arg(long, value_name = "NAME[:PASSWORD]")]
        v2_username: Option<String>,
        #[command(flatten)]
        store: StoreArgs,
    },
    /// Saves a backup in a directory, checks it, and deletes the oldest ones
    #[command(after_help = "\
Examples:
  cli backup rotate /var/backups/weft
  cli backup rotate --keep 24 /srv/hourly

The files are called store-DATE-TIME.db, and no others are deleted. A backup leaves 512 MiB free, or its own size if that is more. Older \
backups give way for that, except the newest. It takes a majority of the members. The keys /weft/backup and /weft/backup/HOST tell `cli health` about the newest.

Exit codes: 0 saved, or not due; 1 failed; 2 usage")]
    Rotate {
        /// Directory of the backups. It is made if it is missing
        #[arg(value_name = "DIR")]
        folder: PathBuf,
        /// How many backups to keep
        #[arg(long, value_name = "NUMBER", default_value = "7")]
        keep: NonZeroUsize,
        /// Save none while the newest is younger than this, such as 23h
        #[arg(long, value_name = "DURATION", value_parser = connect::duration)]
        min_age: Option<Duration>,
        #[command(flatten)]
        store: StoreArgs,
    },
    /// Checks a backup, and shows what is in it
    Status {
        /// A backup, a snapshot of etcd, or the data directory of a stopped store or etcd
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Accept a file without a checksum, which was copied from the data directory of an etcd
        #[arg(long)]
        skip_hash_check: bool,
        /// Output format
        #[arg(short, long, value_enum, default_value = "text", value_name = "FORMAT")]
        output: TextOrJson,
    },
    /// Creates a member's data directory for a new cluster from a backup
    #[command(after_help = "\
Examples:
  cli backup restore store.db --name=etcd01 --data-dir=/var/lib/etcd \\
    --initial-advertise-peer-urls=https://192.168.31.63:2380 \\
    --initial-cluster=etcd01=https://192.168.31.63:2380,etcd02=https://192.168.31.65:2380

FLAGS are flags of the program store. The ETCD_ variables of the flags above, of --initial-cluster-token and of --wal-dir count too. \
Run it \
on every host, with the same file and the same --initial-cluster, before you start the members.

If clients watch v3 keys, as Kubernetes does, add --bump-revision=1000000000 --mark-compacted on every host. The revision of \
the v3 keys is then that much higher than in the backup: clients never see it go back, and read all keys again.

Exit codes: 0 restored; 1 failed, nothing was changed; 2 usage")]
    Restore {
        /// A backup, a snapshot of etcd, or the data directory of a stopped store or etcd; then flags of the program store, and
        /// --skip-hash-check for a file that was copied from the data directory of an etcd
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
    /// The options for the store, if it is asked.
    pub fn store_mut(&mut self) -> Option<&mut StoreArgs> {
        match self {
            BackupCommand::Save { store, .. } | BackupCommand::Rotate { store, .. } => Some(store),
            BackupCommand::Status { .. } | BackupCommand::Restore { .. } => None,
        }
    }
}

/// What to run instead of `etcdctl backup`, which copies the files of an etcd.
pub fn hint(words: &[OsString]) -> Option<String> {
    let is_etcdctls = words.iter().any(|word| word.to_string_lossy().starts_with("--backup-dir"));
    let is_etcdctls = is_etcdctls || words.windows(2).any(|pair| pair == ["snapshot", "save"]);
    is_etcdctls.then(|| "to back up a running store, run `cli backup save FILE`".to_owned())
}

/// Runs the command. For `status` and `restore`, the program `store` replaces this process.
pub fn run(args: BackupArgs) -> Result<Exit> {
    let words: Vec<OsString> = match args.command {
        BackupCommand::Save { file, v2_username, store } => {
            let flag = if v2_username.is_some() { "--v2-username" } else { "--username" };
            let username = v2_username.or_else(|| store.username.clone());
            let mut for_v2 = StoreArgs { username, ..store.clone() };
            connect::ask_missing_password(&mut for_v2, "Password for the v2 API: ")?;
            let bytes = runtime::with_runtime(store.debug, async {
                let v2 = connect::store(&for_v2).context(flag)?;
                backup_file::save(&file, &connect::store(&store)?, v2.v2()).await
            })??;
            writeln!(io::stdout(), "Saved {bytes} bytes in {}", file.display())?;
            return Ok(Exit::Success);
        }
        BackupCommand::Rotate { folder, keep, min_age, store } => {
            let done = runtime::with_runtime(store.debug, async {
                rotation::rotate(&folder, keep.get(), min_age.unwrap_or_default(), &connect::store(&store)?)
                    .await
            })??;
            writeln!(io::stdout(), "{done}")?;
            return Ok(Exit::Success);
        }
        BackupCommand::Status { file, skip_hash_check, output } => {
            let skip = skip_hash_check.then(|| "--skip-hash-check".into());
            let json = (output == TextOrJson::Json).then(|| "--output=summary".into());
            ["status".into(), file.into()].into_iter().chain(skip).chain(json).collect()
        }
        BackupCommand::Restore { words } => [OsString::from("restore")].into_iter().chain(words).collect(),
    };
    match store_binary::become_store(&words)? {}
}
