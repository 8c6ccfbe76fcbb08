//! The etcdctl 3 and etcdutl commands that Weft does not implement. They are recognized so that the error can
//! suggest an alternative.

use std::ffi::OsString;

use clap::{Args, Subcommand};

/// The unsupported top-level commands of etcdctl.
#[derive(Debug, Subcommand)]
pub(super) enum UnsupportedCommand {
    #[command(hide = true)]
    Downgrade(IgnoredArgs),
    #[command(hide = true)]
    Migrate(IgnoredArgs),
}

impl UnsupportedCommand {
    /// Returns the command's name and the suggested alternative.
    pub(super) fn alternative(&self) -> (&'static str, &'static str) {
        match self {
            Self::Downgrade(_) => (
                "downgrade",
                "to roll the store back, see `cli help upgrading`; for etcd, use its own etcdctl",
            ),
            Self::Migrate(_) => ("migrate", "use the etcdctl of etcd 3.4"),
        }
    }
}

/// Returns the suggested alternative to an unsupported etcdutl command.
pub(super) fn etcdutl_alternative(command: &str) -> &'static str {
    match command {
        "backup" | "migrate" => "`cli backup restore` accepts any etcd data directory directly",
        "defrag" => "start the store, and run `cli defrag`",
        _ => {
            "use `etcdutl snapshot restore`, `snapshot status` or `hashkv`; `cli store dump` prints the keys \
             in a data directory"
        }
    }
}

/// The remaining arguments, which are ignored.
#[derive(Debug, Args)]
#[command(disable_help_flag = true)]
pub(super) struct IgnoredArgs {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    _words: Vec<OsString>,
}
