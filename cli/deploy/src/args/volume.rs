//! The command line of `cli volume`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use cli_common::output::TextOrJson;
use cli_protocol::projects::backups::{RUN_COMMAND, TimeOfDay};
use overlay_api::containers::Name;

use super::{ChangeArgs, ClusterArgs, PsArgs, Timing};

#[derive(Debug, Subcommand)]
pub enum VolumeCommand {
    /// List the volumes and data directories, with their hosts, sizes, users, backups and old copies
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

The services that write to the data stop while their hosts copy it, unless they have x-backup. \
See `cli help volumes`.

Exit codes: 0 success; 1 the backup or a restart has failed; 2 usage; 3 nothing was saved or stopped")]
    Backup(BackupArgs),
    /// Back up a project's data daily to a restic repository, beginning now
    #[command(after_help = "\
Examples:
  cli volume schedule shop --restic-env restic.env
  cli volume schedule shop --at 02:30,14:30 --keep-daily 14      this stops nothing
  cli volume schedule shop      make a backup now
  cli volume schedule shop --off

The hosts that have the data make the backups, and need restic. The settings that you leave out stay as they \
are. See `cli help volumes`.

Exit codes: 0 success; 1 the schedule is set, but its first backup has failed; 2 usage; 3 nothing was \
changed")]
    Schedule(ScheduleArgs),
    /// List the snapshots of a project's scheduled backups
    #[command(after_help = "Exit codes: 0 success; 1 the repository or a snapshot cannot be read; 2 usage")]
    Snapshots(SnapshotsArgs),
    /// Read a whole backup, verify its checksums, and try loading its dumps
    #[command(after_help = "\
Examples:
  cli volume verify shop                              the newest scheduled backup
  cli volume verify shop --snapshot 4f2a9c1e
  cli volume verify shop shop.tar.gz

No service stops, and no data changes. Each dump is loaded in a temporary container, on the host of its \
service. A file without a dump needs no cluster.

Exit codes: 0 the backup has passed; 1 it is damaged or incomplete, or it cannot be read or loaded; 2 usage")]
    Verify(VerifyArgs),
    /// Replace a project's data with that of a backup
    #[command(after_help = "\
Examples:
  cli volume restore shop                             the newest scheduled backup
  cli volume restore shop --snapshot 4f2a9c1e
  cli volume restore shop shop.tar.gz
  cli volume restore shop --undo                      the data from before the last restore
  cli volume restore shop --missing --host web4       after the loss of a host
  cli volume restore shop --restic-env restic.env --host web2      in a new cluster

The present data stays until all of the backup is unpacked and verified, and its dumps are loaded. It is \
then kept as an old copy. If the images have changed since the backup, the project returns to its release, \
or the restore refuses. See `cli help volumes`.

Exit codes: 0 success; 1 incomplete, a dump is not loaded, or a restart has failed; 2 usage; 3 nothing was \
changed")]
    Restore(RestoreArgs),
    /// Delete a project's old copies, and the data that none of its services uses
    #[command(after_help = "\
After `cli undeploy`, no service uses any of the project's data.

Exit codes: 0 done, or nothing to do; 1 incomplete; 2 usage; 3 nothing was changed")]
    Prune(PruneArgs),
    /// Make this host's part of a scheduled backup
    #[command(name = RUN_COMMAND, hide = true)]
    RunSchedule(RunScheduleArgs),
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
pub(crate) struct SourceArgs {
    /// The project's name
    pub(crate) project: Name,
    /// The archive, which gzip or zstd may have compressed, or - for standard input [default: the newest
    /// scheduled backup]
    #[arg(conflicts_with_all = ["snapshot", "restic_env"])]
    pub(crate) file: Option<PathBuf>,
    /// Use the backup that this snapshot belongs to, instead of the newest one
    #[arg(long, value_name = "ID")]
    pub(crate) snapshot: Option<String>,
    /// The file with the repository's settings [default: those of the project's schedule]
    #[arg(long, value_name = "FILE")]
    pub(crate) restic_env: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct RestoreArgs {
    #[command(flatten)]
    pub(crate) source: SourceArgs,
    /// Restore only the data that the project has lost, for the next `cli deploy`
    #[arg(long)]
    pub(crate) missing: bool,
    /// Return to the data and the release from before the last restore
    #[arg(long, conflicts_with_all = ["file", "snapshot", "restic_env", "missing", "host", "exclude"])]
    pub(crate) undo: bool,
    /// Keep the present release, even if the backup is from another one
    #[arg(long)]
    pub(crate) keep_release: bool,
    /// The host for data that the project does not have now, or only for that from the host OLD. Repeatable
    #[arg(long, value_name = "[OLD=]HOST", value_delimiter = ',')]
    pub(crate) host: Vec<String>,
    /// Leave out this data, as `cli volume list` names it. Repeatable
    #[arg(long, value_name = "DATA")]
    pub(crate) exclude: Vec<String>,
    #[command(flatten)]
    pub(crate) timing: Timing,
    #[command(flatten)]
    pub(crate) change: ChangeArgs,
}

#[derive(Debug, Args)]
pub struct ScheduleArgs {
    /// The project's name
    pub(crate) project: Name,
    /// A file that sets the repository, its password and its credentials, as restic's environment variables
    #[arg(long, value_name = "FILE")]
    pub(crate) restic_env: Option<PathBuf>,
    /// The time of day, in UTC. Repeatable [default: 03:00]
    #[arg(long, value_name = "HH:MM", value_delimiter = ',')]
    pub(crate) at: Vec<TimeOfDay>,
    /// Keep the last backup of this many days [default: 7]
    #[arg(long, value_name = "DAYS")]
    pub(crate) keep_daily: Option<u16>,
    /// Keep the last backup of this many weeks [default: 4]
    #[arg(long, value_name = "WEEKS")]
    pub(crate) keep_weekly: Option<u16>,
    /// Keep the last backup of this many months [default: 6]
    #[arg(long, value_name = "MONTHS")]
    pub(crate) keep_monthly: Option<u16>,
    /// Never delete a backup, as an append-only repository requires
    #[arg(long, conflicts_with_all = ["keep_daily", "keep_weekly", "keep_monthly"])]
    pub(crate) keep_all: bool,
    /// Leave out this data, as `cli volume list` names it, or with '' none. Repeatable
    #[arg(long, value_name = "DATA")]
    pub(crate) exclude: Vec<String>,
    /// End the scheduled backups. The snapshots stay
    #[arg(
        long,
        conflicts_with_all = [
            "restic_env", "at", "keep_daily", "keep_weekly", "keep_monthly", "keep_all", "exclude",
        ]
    )]
    pub(crate) off: bool,
    #[command(flatten)]
    pub(crate) change: ChangeArgs,
}

#[derive(Debug, Args)]
pub struct SnapshotsArgs {
    /// The project's name
    pub(crate) project: Name,
    /// The file with the repository's settings [default: those of the project's schedule]
    #[arg(long, value_name = "FILE")]
    pub(crate) restic_env: Option<PathBuf>,
    /// Output format
    #[arg(long, short, value_enum, default_value = "text", value_name = "FORMAT")]
    pub(crate) output: TextOrJson,
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
}

#[derive(Debug, Args)]
pub struct VerifyArgs {
    #[command(flatten)]
    pub(crate) source: SourceArgs,
    /// Load no dump. A file then needs no cluster
    #[arg(long)]
    pub(crate) checksums_only: bool,
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
}

#[derive(Debug, Args)]
pub struct PruneArgs {
    /// The project's name
    pub(crate) project: Name,
    /// Keep this data and its old copies, as `cli volume list` names it. Repeatable
    #[arg(long, value_name = "DATA")]
    pub(crate) exclude: Vec<String>,
    #[command(flatten)]
    pub(crate) change: ChangeArgs,
}

#[derive(Debug, Args)]
pub struct RunScheduleArgs {
    /// The project's name
    pub(crate) project: Name,
    /// Only record how the backup has ended, from the variables that systemd sets
    #[arg(long)]
    pub(crate) ended: bool,
}
