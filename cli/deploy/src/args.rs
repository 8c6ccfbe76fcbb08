//! The command lines of `cli deploy`, `undeploy`, `ps`, `logs` and `exec`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use cli_common::{connect::duration, output::TextOrJson};
use cli_protocol::projects::MAX_LOG_LINES;
use overlay_api::containers::Name;

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run or update a Compose project on the cluster
    #[command(after_help = "\
Examples:
  cli deploy shop --host web1      the project in the directory shop, on one host
  cli deploy shop                  an update, or a project whose services have x-hosts
  cli deploy --rollback shop       the previous release

The command shows a plan, asks for confirmation, and replaces one replica of a service at a time. If a replica fails, it restores the \
previous release. It is safe to rerun. See `cli help deployment`.

Exit codes: 0 done, or nothing to do; 1 a replica has failed, or the deployment is incomplete; 2 usage; 3 nothing was changed")]
    Deploy(Box<DeployArgs>),
    /// Remove a project's containers and service addresses, and keep its volumes
    #[command(after_help = "\
Exit codes: 0 done, or nothing to do; 1 incomplete; 2 usage; 3 nothing was changed")]
    Undeploy(UndeployArgs),
    /// List the replicas of Compose projects, including stopped and missing ones
    #[command(after_help = "\
Exit codes: 0 all hosts have responded; 1 a host has not, or there is no such project; 2 usage")]
    Ps(PsArgs),
    /// Print the logs of a service's replicas, merged by time
    #[command(after_help = "\
Examples:
  cli logs web.shop
  cli logs -f shop      all services of the project, including replicas that start later

Exit codes: 0 success; 1 a host has not responded, or there is no such replica; 2 usage")]
    Logs(LogsArgs),
    /// Run a command in a replica of a service
    #[command(after_help = "\
Examples:
  cli exec web.shop sh
  cli exec db.shop pg_dump -U postgres >dump.sql

Exit codes: that of the command; 1 no replica is running; 2 usage; 255 the connection has failed")]
    Exec(ExecArgs),
}

/// The options that select the cluster.
#[derive(Debug, Args)]
pub(crate) struct ClusterArgs {
    /// Inventory file [default: weft.hosts in this directory or above it, or else the selected cluster's]
    #[arg(long, value_name = "FILE")]
    pub(crate) list: Option<PathBuf>,
}

/// The options of the commands that change a project.
#[derive(Debug, Args)]
pub(crate) struct ChangeArgs {
    /// Leave this host as it is, for example because it is down. Repeatable
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    pub(crate) skip: Vec<String>,
    /// Skip the confirmation prompt
    #[arg(long, short)]
    pub(crate) yes: bool,
    /// Output format. With json, the command never prompts for confirmation
    #[arg(long, short, value_enum, default_value = "text", value_name = "FORMAT")]
    pub(crate) output: TextOrJson,
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
}

#[derive(Debug, Args)]
pub struct DeployArgs {
    /// The project's directory [default: the current directory]. With --rollback, the project's name will do
    #[arg(value_name = "DIR", conflicts_with = "file")]
    pub(crate) directory: Option<PathBuf>,
    /// The host of new services that have no x-hosts. Repeatable
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    pub(crate) host: Vec<String>,
    /// Restore the previous release
    #[arg(long, conflicts_with_all = ["host", "pull", "recreate"])]
    pub(crate) rollback: bool,
    /// Pull and build the images even if the hosts have them
    #[arg(long)]
    pub(crate) pull: bool,
    /// Replace this service's replicas even if nothing has changed. Repeatable
    #[arg(long, value_name = "SERVICE", value_delimiter = ',')]
    pub(crate) recreate: Vec<String>,
    /// Start this service with the data that its host has, even if that is empty or a copy. Repeatable
    #[arg(long, value_name = "SERVICE", value_delimiter = ',')]
    pub(crate) accept_data: Vec<String>,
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
    /// How long a new replica without a health check may take to listen on its predecessor's ports
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = duration)]
    pub(crate) port_timeout: Duration,
    /// How long a drained replica keeps running even without connections [default: 3s if a client may have cached its address]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub(crate) drain_wait: Option<Duration>,
    #[command(flatten)]
    pub(crate) change: ChangeArgs,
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
    /// The number of earlier lines to print of each replica
    #[arg(long, short = 'n', value_name = "LINES", default_value_t = 200, value_parser = log_lines)]
    pub(crate) tail: usize,
    /// Print the time of each line, in UTC
    #[arg(long, short)]
    pub(crate) timestamps: bool,
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
}

#[derive(Debug, Args)]
pub struct ExecArgs {
    /// Use a replica on this host
    #[arg(long, value_name = "HOST")]
    pub(crate) host: Option<String>,
    /// Run the command as this user of the container
    #[arg(long, short, value_name = "USER")]
    pub(crate) user: Option<String>,
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
    /// A service, such as web.shop
    #[arg(value_name = "SERVICE")]
    pub(crate) name: Name,
    /// The command and its arguments
    #[arg(value_name = "COMMAND", required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    pub(crate) command: Vec<String>,
}

fn log_lines(text: &str) -> anyhow::Result<usize> {
    let lines = text.parse()?;
    anyhow::ensure!(
        lines <= MAX_LOG_LINES,
        "the limit is {MAX_LOG_LINES}: run `docker logs` on a host for more"
    );
    Ok(lines)
}
