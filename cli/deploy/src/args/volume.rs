//! The command line of `cli volume`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use overlay_api::containers::Name;

use super::{ChangeArgs, PsArgs};

#[derive(Debug, Subcommand)]
pub enum VolumeCommand {
    /// List the volumes and data directories, with their hosts, sizes and users
    #[command(
        alias = "ls",
        after_help = "\
Exit codes: 0 success; 1 some data is missing, or its host has not responded; 2 usage"
    )]
    List(PsArgs),
    /// Save all of a project's data from one point in time, as a tar archive
    #[command(after_help = "\
Examples:
  cli volume backup shop shop.tar
  cli volume backup shop --yes | gzip >shop.tar.gz

The services that write to the data stop while their hosts copy it. See `cli help volumes`.

Exit codes: 0 success; 1 the backup or a restart has failed; 2 usage; 3 nothing was saved or stopped")]
    Backup(BackupArgs),
    /// Replace a project's data with that of a backup
    #[command(after_help = "\
Examples:
  cli volume restore shop shop.tar
  cli volume restore shop shop.tar --host web2      in a new cluster, or after the loss of a host

The present data stays until all of the backup is unpacked and verified. See `cli help volumes`.

Exit codes: 0 success; 1 incomplete, or a restart has failed; 2 usage; 3 nothing was changed")]
    Restore(RestoreArgs),
}

#[derive(Debug, Args)]
pub struct BackupArgs {
    /// The project's name
    pub(crate) project: Name,
    /// The archive to write [default: standard output]
    pub(crate) file: Option<PathBuf>,
    /// Leave out this data, as `cli volume list` names it. Repeatable
    #[arg(long, value_name = "DATA")]
    pub(crate) exclude: Vec<String>,
    #[command(flatten)]
    pub(crate) change: ChangeArgs,
}

#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// The project's name
    pub(crate) project: Name,
    /// The archive, or - for standard input
    pub(crate) file: PathBuf,
    /// The host for data that the project does not have now, or only for that from the host OLD. Repeatable
    #[arg(long, value_name = "[OLD=]HOST", value_delimiter = ',')]
    pub(crate) host: Vec<String>,
    /// Leave out this data, as `cli volume list` names it. Repeatable
    #[arg(long, value_name = "DATA")]
    pub(crate) exclude: Vec<String>,
    #[command(flatten)]
    pub(crate) change: ChangeArgs,
}
