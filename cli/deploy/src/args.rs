//! The command lines of `cli deploy` and the other commands for projects.

pub(crate) mod ingress;
mod volume;

use std::{
    io::{self, IsTerminal as _},
    path::PathBuf,
    time::Duration,
};

use clap::{Args, Subcommand, ValueHint};
use cli_common::{connect::duration, output::TextOrJson, shortfall::AcceptArgs};
use cli_protocol::projects::MAX_LOG_LINES;
use overlay_api::containers::Name;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

pub(crate) use self::volume::{
    BackupArgs, PruneArgs, RestoreArgs, RunScheduleArgs, ScheduleArgs, SnapshotsArgs, VerifyArgs,
    VolumeCommand,
};

const CHANGE_CODES: &str =
    "Exit codes: 0 done, or nothing to do; 1 incomplete; 2 usage; 3 nothing was changed";

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run or update a Compose project on the cluster
    #[command(after_help = "\
Examples:
  cli deploy shop --host web1      the project in the directory shop, on one host
  cli deploy shop                  an update, or a project whose services have x-hosts
  cli deploy --rollback shop       the previous release

The command shows a plan, asks for confirmation, and replaces one replica of a service at a time. If a \
replica fails, it restores the previous release. It is safe to rerun. See `cli help deployment`.

Exit codes: 0 done, or nothing to do; 1 a replica has failed, a domain does not work, or the deployment is \
    incomplete; 2 usage; 3 nothing was changed")]
    Deploy(Box<DeployArgs>),
    /// Remove a project's containers and service addresses, and keep its volumes
    #[command(after_help = CHANGE_CODES)]
    Undeploy(UndeployArgs),
    /// List the containers of Compose projects, including stopped, missing and one-off ones
    #[command(after_help = "\
Exit codes: 0 success; 1 a replica's host has not responded, or there is no such project; 2 usage")]
    Ps(PsArgs),
    /// Print the logs of a service's replicas, merged by time
    #[command(after_help = "\
Examples:
  cli logs web.shop
  cli logs -f shop      all services of the project, including replicas that start later

Exit codes: 0 success; 1 a replica's host has not responded, or there is no such replica; 2 usage")]
    Logs(LogsArgs),
    /// Run a command in a replica of a service
    #[command(after_help = "\
Examples:
  cli exec web.shop sh
  cli exec db.shop pg_dump -U postgres >dump.sql

Exit codes: that of the command; 1 no replica is running; 2 usage; 255 the connection has failed")]
    Exec(ExecArgs),
    /// Run a command in a one-off container of a service
    #[command(after_help = "\
Examples:
  cli run web.shop ./manage.py migrate
  cli run -e DEBUG=1 web.shop sh

The container has the settings, volumes and isolation of the current release. It gets no traffic, and is \
    removed afterwards.
Stopped dependencies are started first, and keep running. Write this command's options before the service.

Exit codes: that of the command; 1 it cannot be started; 2 usage; 255 the connection has failed")]
    Run(RunArgs),
    /// Stop services until they are started or deployed again
    #[command(after_help = CHANGE_CODES)]
    Stop(StopArgs),
    /// Start stopped services, and those that they depend on
    #[command(after_help = CHANGE_CODES)]
    Start(StartArgs),
    /// Replace the replicas of services, one at a time
    #[command(after_help = CHANGE_CODES)]
    Restart(StartArgs),
    /// Reach a service from this machine's loopback address
    #[command(after_help = "\
Examples:
  cli port-forward db.shop 5432
  cli port-forward web.shop 8000:80      port 8000 of this machine leads to port 80

The local port stays open during a deployment, a host's reboot or a lost connection.

Exit codes: 1 no replica listens on the port, or the local one is taken; 2 usage")]
    PortForward(ForwardArgs),
    /// List, back up, restore and delete the data of projects
    #[command(subcommand)]
    Volume(VolumeCommand),
    /// Serve the domains of services over HTTPS
    #[command(subcommand)]
    Ingress(ingress::IngressCommand),
}

/// The options that select the cluster.
#[derive(Debug, Default, Args)]
pub(crate) struct ClusterArgs {
    /// Inventory file [default: weft.hosts in this directory or above it, or else the selected cluster's]
    #[arg(long, value_name = "FILE")]
    pub(crate) list: Option<PathBuf>,
}

/// The options of the commands that change a project.
#[derive(Debug, Default, Args)]
pub(crate) struct ChangeArgs {
    /// Leave this host as it is, for example because it is down. Repeatable
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    pub(crate) skip: Vec<String>,
    #[command(flatten)]
    pub(crate) accepted: AcceptArgs,
    /// Skip the confirmation prompt
    #[arg(long, short)]
    pub(crate) yes: bool,
    /// Output format. With json, the command never prompts for confirmation
    #[arg(long, short, value_enum, default_value = "text", value_name = "FORMAT")]
    pub(crate) output: TextOrJson,
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
}

#[derive(Debug, Default, Args)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub struct DeployArgs {
    /// The project's directory [default: the current directory]. With --rollback, the project's name will do
    #[arg(value_name = "DIR", conflicts_with = "file")]
    pub(crate) directory: Option<PathBuf>,
    /// The host of new services that have no x-hosts. Repeatable
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    pub(crate) host: Vec<String>,
    /// Update only this service, and those that it depends on. Repeatable
    #[arg(long, value_name = "SERVICE", value_delimiter = ',')]
    pub(crate) service: Vec<String>,
    /// With --service, leave the services that it depends on as they are
    #[arg(long, requires = "service")]
    pub(crate) no_deps: bool,
    /// Restore the previous release
    #[arg(long, conflicts_with_all = ["host", "pull", "recreate", "service"])]
    pub(crate) rollback: bool,
    /// Pull and build the images even if the hosts have them
    #[arg(long)]
    pub(crate) pull: bool,
    /// Replace this service's replicas even if nothing has changed. Repeatable
    #[arg(long, value_name = "SERVICE", value_delimiter = ',')]
    pub(crate) recreate: Vec<String>,
    /// Start this service with the data that its host has, even if that is empty or a copy, and move none.
    /// A path lets services move away from that system directory. Repeatable
    #[arg(long, value_name = "SERVICE|PATH", value_delimiter = ',')]
    pub(crate) accept_data: Vec<String>,
    /// Succeed even if a domain responds with errors or has lost its page, as with a maintenance page
    #[arg(long)]
    pub(crate) accept_errors: bool,
    /// Make no backup before a job, a change of an image, or a rollback
    #[arg(long)]
    pub(crate) no_backup: bool,
    /// Read only this Compose file. Repeatable [default: the files that `docker compose` would read]
    #[arg(long, short, value_name = "FILE")]
    pub(crate) file: Vec<PathBuf>,
    /// The project's name [default: as in Compose]
    #[arg(long, short, value_name = "NAME")]
    pub(crate) project_name: Option<String>,
    /// Enable a Compose profile. Repeatable
    #[arg(long, value_name = "NAME")]
    pub(crate) profile: Vec<String>,
    /// Read variables from this file instead of .env. Repeatable
    #[arg(long, value_name = "FILE")]
    pub(crate) env_file: Vec<PathBuf>,
    #[command(flatten)]
    pub(crate) timing: Timing,
    #[command(flatten)]
    pub(crate) change: ChangeArgs,
}

#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct Timing {
    /// How long a new replica may take to serve its x-domains, and without a health check to listen on its
    /// predecessor's ports
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = duration)]
    pub(crate) port_timeout: Duration,
    /// How long a drained replica keeps running even without connections [default: 3s if a client may have
    /// cached its address]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub(crate) drain_wait: Option<Duration>,
}

#[derive(Debug, Args)]
pub struct StopArgs {
    /// A project (shop), or services of one project (web.shop)
    #[arg(value_name = "NAME", required = true)]
    pub(crate) names: Vec<Name>,
    #[command(flatten)]
    pub(crate) change: ChangeArgs,
}

#[derive(Debug, Args)]
pub struct StartArgs {
    /// Succeed even if a domain responds with errors
    #[arg(long)]
    pub(crate) accept_errors: bool,
    /// Leave the services that these depend on, or that restart with them, as they are
    #[arg(long)]
    pub(crate) no_deps: bool,
    #[command(flatten)]
    pub(crate) timing: Timing,
    #[command(flatten)]
    pub(crate) selection: StopArgs,
}

#[derive(Debug, Args)]
pub struct ForwardArgs {
    /// A service, such as db.shop
    #[arg(value_name = "SERVICE")]
    pub(crate) name: Name,
    /// The service's TCP port, and the local one if that differs. The local port 0 means any free one
    #[arg(value_name = "[LOCAL:]PORT", value_parser = port_pair)]
    pub(crate) ports: (u16, u16),
    /// Use a replica on this host
    #[arg(long, value_name = "HOST")]
    pub(crate) host: Option<String>,
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
}

#[derive(Debug, Args)]
pub struct UndeployArgs {
    /// The project's name
    pub(crate) project: Name,
    #[command(flatten)]
    pub(crate) change: ChangeArgs,
}

#[derive(Debug, Args)]
pub struct PsArgs {
    /// A project (shop), or a service (web.shop) [default: all projects]
    #[arg(value_name = "PROJECT")]
    pub(crate) name: Option<Name>,
    /// Output format
    #[arg(long, short, value_enum, default_value = "text", value_name = "FORMAT")]
    pub(crate) output: TextOrJson,
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
}

#[derive(Debug, Args)]
pub struct LogsArgs {
    /// A service (web.shop), or a project (shop)
    #[arg(value_name = "SERVICE")]
    pub(crate) name: Name,
    /// Keep printing new lines
    #[arg(long, short)]
    pub(crate) follow: bool,
    /// The number of earlier lines to print of each replica [default: 200, or 10000 with --since]
    #[arg(long, short = 'n', value_name = "LINES", value_parser = log_lines)]
    pub(crate) tail: Option<usize>,
    /// Print only the lines since a time, such as 2027-01-02T15:04:05Z, or of the last 10m or 2h
    #[arg(long, value_name = "TIME", value_parser = since)]
    pub(crate) since: Option<i64>,
    /// Remove the colours even on a terminal
    #[arg(long)]
    pub(crate) no_color: bool,
    /// Print the time of each line, in UTC
    #[arg(long, short)]
    pub(crate) timestamps: bool,
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
}

/// The options of the commands that start a process in a container.
#[derive(Debug, Args)]
pub(crate) struct ProcessArgs {
    /// Run the command on this host
    #[arg(long, value_name = "HOST")]
    pub(crate) host: Option<String>,
    /// Run the command as this user of the container
    #[arg(long, short, value_name = "USER")]
    pub(crate) user: Option<String>,
    /// Set an environment variable, by default to its value in your shell. Repeatable
    #[arg(long, short, value_name = "NAME[=VALUE]")]
    pub(crate) env: Vec<String>,
    /// Run the command in this directory
    #[arg(long, short, value_name = "DIR")]
    pub(crate) workdir: Option<String>,
    /// Keep standard input open, which is the default
    #[arg(long, short)]
    interactive: bool,
    /// Allocate a terminal if the input is one [default: if the output is one too]
    #[arg(long, short, overrides_with = "no_tty")]
    tty: bool,
    /// Do not allocate a terminal
    #[arg(long, short = 'T', alias = "no-TTY")]
    no_tty: bool,
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
}

impl ProcessArgs {
    pub(crate) fn has_terminal(&self) -> bool {
        !self.no_tty && io::stdin().is_terminal() && (self.tty || io::stdout().is_terminal())
    }
}

#[derive(Debug, Args)]
pub struct RunArgs {
    #[command(flatten)]
    pub(crate) process: ProcessArgs,
    /// Replace the image's entry point
    #[arg(long, value_name = "COMMAND")]
    pub(crate) entrypoint: Option<String>,
    /// Go on without this host, for example because it is down. Repeatable
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    pub(crate) skip: Vec<String>,
    /// Remove the container afterwards, which is the default
    #[arg(long)]
    rm: bool,
    /// Neither start the services that it depends on, nor wait for them
    #[arg(long)]
    pub(crate) no_deps: bool,
    #[command(flatten)]
    pub(crate) timing: Timing,
    /// A service, such as web.shop
    #[arg(value_name = "SERVICE")]
    pub(crate) name: Name,
    /// The command and its arguments, or options for the image's entry point [default: the service's own]
    #[arg(
        value_name = "COMMAND",
        trailing_var_arg = true,
        allow_hyphen_values = true,
        value_hint = ValueHint::CommandWithArguments
    )]
    pub(crate) command: Vec<String>,
}

#[derive(Debug, Args)]
pub struct ExecArgs {
    #[command(flatten)]
    pub(crate) process: ProcessArgs,
    /// A service, such as web.shop
    #[arg(value_name = "SERVICE")]
    pub(crate) name: Name,
    /// The command and its arguments
    #[arg(value_name = "COMMAND", required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    pub(crate) command: Vec<String>,
}

fn port_pair(text: &str) -> anyhow::Result<(u16, u16)> {
    let (local, remote) = text.split_once(':').unwrap_or((text, text));
    Ok((local.parse()?, remote.parse()?))
}

/// Returns nanoseconds since 1970. A time without a zone is in UTC, like those that the command prints.
fn since(text: &str) -> anyhow::Result<i64> {
    let complete = |ending| OffsetDateTime::parse(&format!("{text}{ending}"), &Rfc3339).ok();
    let absolute = ["", "Z", ":00Z", "T00:00:00Z"].into_iter().find_map(complete);
    let unix = || OffsetDateTime::from_unix_timestamp(text.parse().ok()?).ok();
    let relative = || OffsetDateTime::now_utc().checked_sub(duration(text).ok()?.try_into().ok()?);

    let Some(time) = absolute.or_else(unix).or_else(relative) else {
        anyhow::bail!("write a duration such as 10m, or a time such as 2027-01-02T15:04:05Z");
    };
    Ok(time.unix_timestamp_nanos().max(0).try_into()?)
}

fn log_lines(text: &str) -> anyhow::Result<usize> {
    let lines = text.parse()?;
    anyhow::ensure!(
        lines <= MAX_LOG_LINES,
        "the limit is {MAX_LOG_LINES}: run `docker logs` on a host for more"
    );
    Ok(lines)
}
