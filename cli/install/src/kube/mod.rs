//! `cli kube`: installs overlayd as the pod network of a Kubernetes cluster, or restores flannel. It connects
//! only to the API server.
//!
//! | Module | Responsibility |
//! |---|---|
//! | this module | defines the command line |
//! | [`install`], [`uninstall`] | plan the two commands |
//! | [`session`] | inspects the cluster, shows a plan, and asks for confirmation |
//! | [`switch`] | applies a plan to an existing DaemonSet |
//! | [`installed`] | describes that DaemonSet |
//! | [`detect`] | detects what is installed, and who manages it |
//! | [`other_network`] | detects a pod network that runs outside Kubernetes |
//! | [`edit`] | changes flannel's pod template, and reverts the changes |
//! | [`manifest`] | builds the objects for a cluster without a network |
//! | [`pod_security`] | checks that the namespace allows the DaemonSet's pods |
//! | [`rollout`] | replaces the DaemonSet's pods, and rolls back on failure |
//! | [`protection`] | acknowledges that a protection has ended |
//! | [`probe`] | runs pods that test pod-to-pod connectivity |
//!
//! `detect`, `edit`, `installed`, `manifest` and `other_network` perform no I/O.

mod detect;
mod edit;
mod install;
mod installed;
mod manifest;
mod other_network;
mod pod_security;
mod probe;
mod protection;
mod rollout;
mod session;
mod switch;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests;
mod uninstall;

use std::{net::IpAddr, path::PathBuf, time::Duration};

use anyhow::Result;
use clap::{Args, Subcommand};
use cli_common::{
    exit::Exit,
    kube::{Api, text},
    output::{OutputFormat, print_stderr, with_causes},
    runtime::with_runtime,
};
use cli_ssh::screen::Screen;
use overlay_api::protection::Protection;
use overlay_types::Subnet;
use serde_json::Value;

use self::session::Session;

/// The timeout of one request to the API server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const TIMEOUT_HINT: &str = "check that it is reachable and not overloaded, and run the same command again";

const EXIT_CODES: &str =
    "Exit codes: 0 done; 1 failed (the output describes the cluster's state); 2 usage; 3 nothing was changed";

/// Switch a Kubernetes cluster from flannel to Weft, or back
#[derive(Debug, Args)]
pub struct KubeCommandArgs {
    #[command(subcommand)]
    command: KubeCommand,
}

#[derive(Debug, Subcommand)]
enum KubeCommand {
    /// Install or upgrade the pod network, replacing flannel Node by Node
    #[command(after_help = format!("\
Examples:
  cli kube install --image localhost/weft:{0}
  cli kube install --image localhost/weft:{0} --datapath rust
  cli kube install --image localhost/weft:{0} --dry-run

The command shows its plan and asks for confirmation. Then it checks that every Node can run the image, \
switches one Node, and checks that a new pod there reaches pods on other Nodes. It repeats this for the \
remaining Nodes, and rolls back if a check fails. Run it again to resume after an interruption. See `cli \
help kubernetes`.

{EXIT_CODES}", env!("CARGO_PKG_VERSION")))]
    Install(InstallArgs),
    /// Restore flannel as it was before `install`
    #[command(after_help = EXIT_CODES)]
    Uninstall(CommonArgs),
    /// Accept that encryption or the enforcement of NetworkPolicies has ended
    #[command(after_help = format!("\
Examples:
  cli kube acknowledge encryption

Nodes report the error protection-ended if they lose a protection that no command turned off by name. This \
command resolves the error on all Nodes. It does not cover a later loss. See `cli help security`.

{EXIT_CODES}"))]
    Acknowledge {
        /// The protections that have ended
        #[arg(required = true, value_name = "PROTECTION")]
        #[arg(value_parser = cli_common::protection::name_parser())]
        ended: Vec<Protection>,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Run the connectivity test inside a probe pod of `install`
    #[command(hide = true)]
    Probe {
        /// Seconds for which each address is retried
        #[arg(long = "patience", default_value_t = 0)]
        timeout: u64,
        /// Addresses to connect to. Without any, run the echo server for other probes
        #[arg(num_args = 0..=probe::MAX_ADDRESSES)]
        addresses: Vec<IpAddr>,
    },
}

#[derive(Debug, Args)]
struct InstallArgs {
    /// Weft's container image, under the name that the Nodes use
    #[arg(long, value_parser = parse_image)]
    image: String,
    /// Data path; rust uses the eBPF fast path whatever the firewall rules are, and kernel never does. The
    /// fast path needs a capability and two mounts [default: unchanged; in place of flannel, the fast path is
    /// used wherever no rule needs every packet]
    #[arg(long, value_name = "PATH", value_parser = ["rust", "kernel"])]
    datapath: Option<String>,
    /// Enforce the cluster's NetworkPolicies, and allow overlayd to read pods and namespaces [default:
    /// unchanged]
    #[arg(long)]
    network_policy: bool,
    /// Stop enforcing NetworkPolicies
    #[arg(long, conflicts_with = "network_policy")]
    no_network_policy: bool,
    /// Pod CIDR for a cluster without a pod network; separate IPv4 and IPv6 with a comma [default: from the
    /// control plane]
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    network: Vec<Subnet>,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(Debug, Default, Args)]
struct CommonArgs {
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    /// Print the resulting objects without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Only write the objects: Kubernetes replaces the pods, and nothing is checked
    #[arg(long)]
    no_wait: bool,
    /// Node to switch first [default: a Node outside the control plane]
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Seconds that a pod may take to start, including the image pull
    #[arg(long, value_name = "SECONDS", default_value_t = 180)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=3600))]
    timeout: u64,
    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(Debug, Clone, Default, Args)]
struct ClusterArgs {
    /// flannel's DaemonSet, if there are several
    #[arg(long, value_name = "NAMESPACE/NAME")]
    daemonset: Option<String>,
    /// Path of the kubeconfig file [default: KUBECONFIG, or ~/.kube/config]
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    kubeconfig: Option<PathBuf>,
    /// Kubeconfig context to use [default: the current context]
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
}

/// Validates an image name. It must be safe in a shell, because it appears in commands that are printed for
/// the user.
fn parse_image(text: &str) -> Result<String, &'static str> {
    let is_shell_safe = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-/:@".contains(&byte));
    if is_shell_safe && text.starts_with(|first: char| first.is_ascii_alphanumeric()) {
        Ok(text.to_owned())
    } else {
        Err("write it as REGISTRY/NAME:TAG")
    }
}

/// Runs the command, and returns its exit code.
///
/// # Errors
/// Returns an error if the command fails after it has changed the cluster.
pub fn run(args: &KubeCommandArgs) -> Result<u8> {
    with_runtime(false, run_async(args))?
}

async fn run_async(args: &KubeCommandArgs) -> Result<u8> {
    let defaults;
    let common = match &args.command {
        KubeCommand::Probe { addresses, .. } if addresses.is_empty() => {
            match probe::run_echo_server().await? {}
        }
        KubeCommand::Probe { timeout, addresses } => {
            return Ok(probe::run_client(addresses, Duration::from_secs(*timeout)).await);
        }
        KubeCommand::Install(install) => &install.common,
        KubeCommand::Uninstall(common) => common,
        KubeCommand::Acknowledge { cluster, .. } => {
            defaults = CommonArgs { cluster: cluster.clone(), ..CommonArgs::default() };
            &defaults
        }
    };
    let ClusterArgs { kubeconfig, context, .. } = &common.cluster;
    let api = match Api::open(kubeconfig.as_deref(), context.as_deref(), REQUEST_TIMEOUT, TIMEOUT_HINT).await
    {
        Ok(api) => api,
        Err(error) => {
            print_stderr(format_args!("Error:  {error}"));
            return Ok(error.exit().code());
        }
    };
    let screen = Screen::new(OutputFormat::Simple);
    let session = Session { api: &api, screen: &screen, args: common, has_changed: false.into() };
    let outcome = match &args.command {
        KubeCommand::Acknowledge { ended, .. } => session.acknowledge(&ended.iter().copied().collect()).await,
        KubeCommand::Install(install) => Box::pin(session.install(install)).await,
        _ => Box::pin(session.uninstall()).await,
    };
    match outcome {
        Ok(()) => Ok(Exit::Success.code()),
        Err(error) if session.has_changed.get() => Err(error),
        Err(error) => {
            print_stderr(format_args!("Nothing was changed: {}", with_causes(&error)));
            Ok(Exit::Unchanged.code())
        }
    }
}

fn name(object: &Value) -> &str {
    text(&object["metadata"]["name"])
}

/// Returns the API path of the collection for the object's kind and namespace.
fn collection(object: &Value) -> String {
    let version = text(&object["apiVersion"]);
    let namespace = text(&object["metadata"]["namespace"]);
    let root = if version.contains('/') { "apis" } else { "api" };
    let namespace_path =
        if namespace.is_empty() { String::new() } else { format!("/namespaces/{namespace}") };
    format!("/{root}/{version}{namespace_path}/{}s", text(&object["kind"]).to_lowercase())
}

fn path(object: &Value) -> String {
    format!("{}/{}", collection(object), name(object))
}
