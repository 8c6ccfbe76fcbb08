//! The commands of etcdctl 3 that do not exist here, and what to use instead.

use std::ffi::OsString;

use clap::{Args, Subcommand};

/// Commands of the first level.
#[derive(Debug, Subcommand)]
pub(super) enum RefusedCommand {
    #[command(hide = true)]
    Completion(IgnoredArgs),
    #[command(hide = true)]
    MakeMirror(IgnoredArgs),
    #[command(hide = true)]
    Migrate(IgnoredArgs),
}

impl RefusedCommand {
    /// The command's name, and what to use instead.
    pub(super) fn instead(&self) -> (&'static str, &'static str) {
        match self {
            Self::Completion(_) => ("completion", "use `cli completions`"),
            Self::MakeMirror(_) => ("make-mirror", "use etcd's own etcdctl"),
            Self::Migrate(_) => ("migrate", "use the etcdctl of etcd 3.4"),
        }
    }
}

/// What to use instead of a command of etcdutl.
pub(super) fn instead_of_etcdutl(command: &str) -> &'static str {
    match command {
        "backup" | "migrate" => "`cli backup restore` takes the data directory of any etcd as it is",
        "completion" => "use `cli completions`",
        "defrag" => "start the store, and run `cli defrag`",
        "hashkv" => {
            "`etcdutl snapshot status` prints a hash of a file, and `cli endpoint hashkv` those of running members"
        }
        _ => {
            "use `etcdutl snapshot restore`, or `etcdutl snapshot status`; `cli store dump` prints the keys in a data directory"
        }
    }
}

/// Whatever follows; it is not looked at.
#[derive(Debug, Args)]
#[command(disable_help_flag = true)]
pub(super) struct IgnoredArgs {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    _words: Vec<OsString>,
}
