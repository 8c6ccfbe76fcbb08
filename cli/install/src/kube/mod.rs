//! `cli kube`: makes overlayd the pod network of a Kubernetes cluster, and takes that back. It talks to the API server alone.
//!
//! | file | job |
//! |---|---|
//! | this one | the command line |
//! | [`commands`] | `install` and `uninstall`: look, show the plan, ask, and go |
//! | [`found`] | what is installed, and who manages it |
//! | [`edit`] | the changes to flannel's pod template, and their inverse |
//! | [`fresh`] | the objects for a cluster without a network |
//! | [`rollout`] | replaces the DaemonSet's pods, and goes back |
//! | [`probe`] | pods that test whether pods reach each other |
//!
//! `found`, `edit` and `fresh` are pure.

mod commands;
mod edit;
mod found;
mod fresh;
mod probe;
mod rollout;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests;

use std::{net::IpAddr, path::PathBuf, time::Duration};

use anyhow::Result;
use clap::{Args, Subcommand};
use cli_common::{
    exit::Exit,
    kube::{Api, text},
    output::{OutputFormat, say, with_causes},
    runtime::with_runtime,
};
use overlay_types::Subnet;
use serde_json::Value;

use self::commands::Session;
use crate::cluster::screen::Screen;

/// How long one request may take.
const REQUEST: Duration = Duration::from_secs(30);
const IF_SLOW: &str = "see whether it is reached and not overloaded, and run the same command again";

const EXIT_CODES: &str = "Exit codes: 0 done; 1 it has failed, and says in what state the cluster is; 2 usage; 3 nothing was changed";

/// Switches a Kubernetes cluster from flannel to Weft, and back
#[derive(Debug, Args)]
pub struct KubeCommandArgs {
    #[command(subcommand)]
    command: KubeCommand,
}

#[derive(Debug, Subcommand)]
enum KubeCommand {
    /// Replaces flannel Node by Node, installs a pod network where there is none, or upgrades
    #[command(after_help = format!("\
Examples:
  cli kube install --image localhost/weft:{0}
  cli kube install --image localhost/weft:{0} --datapath rust
  cli kube install --image localhost/weft:{0} --dry-run

Shows its plan and asks. Then it checks that every Node can run the image, switches one Node, and checks that \
a new pod there reaches pods on others. It does so with the rest, and goes back if a check fails. Run it again \
after an interruption. `cli help kubernetes` says more.

{EXIT_CODES}", env!("CARGO_PKG_VERSION")))]
    Install(InstallArgs),
    /// Brings flannel back as it was before `install`
    #[command(after_help = EXIT_CODES)]
    Uninstall(CommonArgs),
    /// What the pods of `install` run
    #[command(hide = true)]
    Probe {
        /// Seconds for which each address is tried
        #[arg(long, default_value_t = 0)]
        patience: u64,
        /// Without any, it answers other probes
        #[arg(num_args = 0..=probe::MOST_ADDRESSES)]
        addresses: Vec<IpAddr>,
    },
}

#[derive(Debug, Args)]
struct InstallArgs {
    /// Weft's image, as the Nodes find it
    #[arg(long, value_parser = image)]
    image: String,
    /// The data path; rust has the shortcut, and gets a capability and two mounts for it [default: as it is]
    #[arg(long, value_name = "PATH", value_parser = ["rust", "kernel"])]
    datapath: Option<String>,
    /// Enforce the cluster's NetworkPolicies, and let overlayd read pods and namespaces for that [default: as it is]
    #[arg(long)]
    network_policy: bool,
    /// Stop enforcing them
    #[arg(long, conflicts_with = "network_policy")]
    no_network_policy: bool,
    /// The pods' range, for a cluster without a network; both families with a comma [default: the control plane's]
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    network: Vec<Subnet>,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(Debug, Args)]
struct CommonArgs {
    /// Do not ask
    #[arg(long, short)]
    yes: bool,
    /// Print the objects as they would be, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Only write the objects: Kubernetes replaces the pods, and nothing is checked
    #[arg(long)]
    no_wait: bool,
    /// The Node to begin with [default: one without the control plane]
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// flannel's DaemonSet, if there are several
    #[arg(long, value_name = "NAMESPACE/NAME")]
    daemonset: Option<String>,
    /// Seconds that a pod may take to start, with the download of its image
    #[arg(long, value_name = "SECONDS", default_value_t = 180, value_parser = clap::value_parser!(u64).range(1..=3600))]
    timeout: u64,
    /// How to reach the cluster [default: KUBECONFIG, or ~/.kube/config]
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    kubeconfig: Option<PathBuf>,
    /// The kubeconfig's context [default: its current one]
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
}

/// The name also goes into commands that are printed for the user.
fn image(text: &str) -> Result<String, &'static str> {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-/:@".contains(&byte));
    if is_plain && text.starts_with(|first: char| first.is_ascii_alphanumeric()) {
        Ok(text.to_owned())
    } else {
        Err("write it as REGISTRY/NAME:TAG")
    }
}

/// Runs the command, and returns its exit code.
///
/// # Errors
/// A failure after something was changed.
pub fn run(args: &KubeCommandArgs) -> Result<u8> {
    with_runtime(false, run_async(args))?
}

async fn run_async(args: &KubeCommandArgs) -> Result<u8> {
    let (common, install) = match &args.command {
        KubeCommand::Probe { addresses, .. } if addresses.is_empty() => match probe::answer().await? {},
        KubeCommand::Probe { patience, addresses } => {
            return Ok(probe::reach(addresses, Duration::from_secs(*patience)).await);
        }
        KubeCommand::Install(install) => (&install.common, Some(install)),
        KubeCommand::Uninstall(common) => (common, None),
    };
    let api = match Api::open(common.kubeconfig.as_deref(), common.context.as_deref(), REQUEST, IF_SLOW).await
    {
        Ok(api) => api,
        Err(error) => {
            say(format_args!("Error:  {error}"));
            return Ok(error.exit().code());
        }
    };
    let screen = Screen::new(OutputFormat::Simple);
    let session = Session { api: &api, screen: &screen, args: common, has_begun: false.into() };
    match Box::pin(session.run(install)).await {
        Ok(()) => Ok(Exit::Success.code()),
        Err(error) if session.has_begun.get() => Err(error),
        Err(error) => {
            say(format_args!("Nothing was changed: {}", with_causes(&error)));
            Ok(Exit::Unchanged.code())
        }
    }
}

fn name(object: &Value) -> &str {
    text(&object["metadata"]["name"])
}

/// Where the API server has the objects of this one's kind and namespace.
fn collection(object: &Value) -> String {
    let (version, namespace) = (text(&object["apiVersion"]), text(&object["metadata"]["namespace"]));
    let root = if version.contains('/') { "apis" } else { "api" };
    let within = if namespace.is_empty() { String::new() } else { format!("/namespaces/{namespace}") };
    format!("/{root}/{version}{within}/{}s", text(&object["kind"]).to_lowercase())
}

fn path(object: &Value) -> String {
    format!("{}/{}", collection(object), name(object))
}
