//! Kubernetes support for `cli health`, `cli ping-mesh` and `cli reach`, for clusters whose subnets come from
//! Kubernetes. The commands connect only to the API server.
//!
//! | Module | Responsibility |
//! |---|---|
//! | this module | defines the options, and reads the Nodes and the network config |
//! | [`nodes`] | determines which Nodes are in the network, and why the others are not |
//! | [`query`] | queries each Node's overlayd, as [`overlay_kube::mailbox`] describes |
//! | [`pods`] | finds out why pods get no network |
//! | [`reach`] | resolves pods and Services for `cli reach` |

pub(crate) mod nodes;
pub(crate) mod pods;
pub(crate) mod query;
pub(crate) mod reach;

use std::{path::PathBuf, time::Duration};

use clap::Args;
use cli_common::{
    kube::{Api, CONFIG_MAP, KubeError},
    output::quoted,
};
use overlay_api::config::Prefix;
use overlay_kube::{RunningBackends, running_network_config};
use serde_json::Value;

use self::nodes::{ListedNode, Membership};
use crate::network_state::NetworkState;

/// The namespaces in which current and older flannel manifests put the `ConfigMap`.
const NAMESPACES: [&str; 2] = ["kube-flannel", "kube-system"];

/// The options for connecting to Kubernetes.
#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Kubernetes options")]
#[group(id = "kubernetes", conflicts_with_all = ["endpoints", "prefix"])]
pub(crate) struct KubeArgs {
    /// Query Kubernetes instead of the store, if overlayd runs with -kube-subnet-mgr. Implied by the other
    /// Kubernetes options
    #[arg(long)]
    kube: bool,
    /// Path of the kubeconfig file [default: KUBECONFIG, or ~/.kube/config]
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    kubeconfig: Option<PathBuf>,
    /// Kubeconfig context to use [default: the current context]
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
    /// File with the network config [default: net-conf.json in the kube-flannel-cfg ConfigMap]
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    net_config_path: Option<PathBuf>,
    /// Prefix of the Node annotations, as passed to overlayd [default: flannel.alpha.coreos.com]
    #[arg(long, value_name = "PREFIX", value_parser = Prefix::parse)]
    kube_annotation_prefix: Option<Prefix>,
}

impl KubeArgs {
    pub(crate) fn is_given(&self) -> bool {
        let Self { kube, kubeconfig, context, net_config_path, kube_annotation_prefix } = self;
        *kube
            || kubeconfig.is_some()
            || context.is_some()
            || net_config_path.is_some()
            || kube_annotation_prefix.is_some()
    }
}

/// Reads `net-conf.json` from flannel's `ConfigMap`.
async fn network_config(api: &Api) -> Result<String, KubeError> {
    let file = |map: &Value| map["data"]["net-conf.json"].as_str().map(str::to_owned);
    for namespace in NAMESPACES {
        match api.find(&format!("/api/v1/namespaces/{namespace}/configmaps/{CONFIG_MAP}")).await {
            Ok(Some(map)) => return file(&map).ok_or(KubeError::NoConfig),
            Ok(None) => {}
            Err(KubeError::Api(error)) if error.code() == Some(403) => {
                return Err(KubeError::ConfigRefused(error));
            }
            Err(error) => return Err(error),
        }
    }
    // A Helm chart can use any namespace. Search all of them last, because that requires more permissions.
    let anywhere = api
        .list("/api/v1/configmaps", &[("fieldSelector", &format!("metadata.name={CONFIG_MAP}"))], file)
        .await;
    anywhere.unwrap_or_default().pop().ok_or(KubeError::NoConfig)
}

/// A connection to the API server, with the Nodes and the network config that were read from it.
pub(crate) struct Cluster {
    pub(crate) api: Api,
    pub(crate) network_state: NetworkState,
    pub(crate) nodes: Vec<ListedNode>,
    pub(crate) members: Membership,
}

impl Cluster {
    /// Connects to the API server, and reads the network config and the Nodes. `timeout` applies to each
    /// request.
    pub(crate) async fn read(args: &KubeArgs, timeout: Duration) -> Result<Self, KubeError> {
        let timeout_hint = "raise --total-timeout to wait longer";
        let api =
            Api::open(args.kubeconfig.as_deref(), args.context.as_deref(), timeout, timeout_hint).await?;
        let raw_config = match &args.net_config_path {
            Some(path) => weft_common::text::read(path)
                .map_err(|source| KubeError::File { path: path.clone(), source })?,
            None => network_config(&api).await?,
        };
        let nodes = api.list("/api/v1/nodes", &[], ListedNode::read).await?;
        let prefix = args.kube_annotation_prefix.clone().unwrap_or_default();
        let mut running = RunningBackends::default();
        for listed in &nodes {
            running.count(&listed.node, &prefix);
        }

        let (config, config_text) = running_network_config(&raw_config, running)
            .map_err(|error| KubeError::Config(quoted(&error.to_string())))?;
        let members = Membership::from_nodes(&nodes, &config, &prefix);
        Ok(Self {
            api,
            network_state: NetworkState::from_kubernetes(config, config_text, &members),
            nodes,
            members,
        })
    }
}
