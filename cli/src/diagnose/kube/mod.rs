//! What `cli health` and `cli ping-mesh` need of a cluster whose subnets come from Kubernetes. They talk to the API server alone.
//!
//! | file | job |
//! |---|---|
//! | this one | the options; reads the Nodes and the network config |
//! | [`nodes`] | which Nodes are in the network, and why the others are not |
//! | [`ask`] | asks the Nodes' overlayd, as [`overlay::api::mailbox`] describes |
//! | [`pods`] | why pods get no network |

pub(crate) mod ask;
pub(crate) mod nodes;
pub(crate) mod pods;

use std::{path::PathBuf, time::Duration};

use clap::Args;
use overlay::api::{
    config::Prefix,
    kube::{self, Access, AccessError, ApiError, Client},
};
use serde_json::Value;

use self::nodes::{ListedNode, Members};
use super::picture::Picture;
use crate::common::{exit::Exit, output::quoted};

const CONFIG_MAP: &str = "kube-flannel-cfg";
/// Where flannel's manifests put it: those of today, and older ones.
const NAMESPACES: [&str; 2] = ["kube-flannel", "kube-system"];

/// How to reach Kubernetes.
#[derive(Debug, Args)]
#[command(next_help_heading = "Kubernetes options")]
pub(crate) struct KubeArgs {
    /// Ask this Kubernetes cluster instead of the store, where overlayd runs with -kube-subnet-mgr
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath, conflicts_with_all = ["endpoints", "prefix"])]
    kubeconfig: Option<PathBuf>,
    /// File with the network config [default: net-conf.json in the config map kube-flannel-cfg]
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath, requires = "kubeconfig")]
    net_config_path: Option<PathBuf>,
    /// overlayd's option of this name [default: flannel.alpha.coreos.com]
    #[arg(long, value_name = "PREFIX", value_parser = Prefix::parse, requires = "kubeconfig")]
    kube_annotation_prefix: Option<Prefix>,
}

impl KubeArgs {
    pub(crate) fn is_given(&self) -> bool {
        self.kubeconfig.is_some()
    }
}

/// Why nothing can be said of the cluster.
#[derive(Debug, thiserror::Error)]
pub(crate) enum KubeError {
    #[error(transparent)]
    Access(#[from] AccessError),
    #[error("--net-config-path {}: {source}", path.display())]
    File { path: PathBuf, source: std::io::Error },
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error(
        "the Kubernetes API at {server} has not answered within {limit:?}; raise --total-timeout to wait longer"
    )]
    Slow { server: String, limit: Duration },
    #[error(
        "there is no ConfigMap {CONFIG_MAP} with a net-conf.json in {}: apply the DaemonSet, or name overlayd's network config with --net-config-path",
        NAMESPACES.join(" or ")
    )]
    NoConfig,
    #[error("{0}, or name overlayd's network config with --net-config-path")]
    ConfigRefused(ApiError),
    #[error("the network config net-conf.json is invalid: {0}")]
    Config(String),
}

impl KubeError {
    pub(crate) fn exit(&self) -> Exit {
        match self {
            Self::Access(_) | Self::File { .. } => Exit::Usage,
            Self::Api(_) | Self::Slow { .. } | Self::NoConfig | Self::ConfigRefused(_) | Self::Config(_) => {
                Exit::Failure
            }
        }
    }
}

/// The API server, and how long each request to it may take.
pub(crate) struct Api {
    pub(crate) client: Client,
    limit: Duration,
}

impl Api {
    async fn in_time<T>(&self, request: impl Future<Output = Result<T, ApiError>>) -> Result<T, KubeError> {
        let slow = |_| KubeError::Slow { server: self.client.server().to_owned(), limit: self.limit };
        Ok(tokio::time::timeout(self.limit, request).await.map_err(slow)??)
    }

    /// What `read` keeps of all objects of a kind that `selector` selects.
    async fn list<T>(
        &self,
        kind: &str,
        selector: &str,
        read: impl Fn(&Value) -> Option<T>,
    ) -> Result<Vec<T>, KubeError> {
        let (mut all, mut next) = (Vec::new(), String::new());
        loop {
            let (selector, page) = (kube::escape(selector), kube::escape(&next));
            let path = format!("/api/v1/{kind}?limit=500&fieldSelector={selector}&continue={page}");
            let page: Value = self.in_time(self.client.get(&path)).await?;
            let items = page["items"]
                .as_array()
                .ok_or_else(|| ApiError::Unreadable(format!("it is no list of {kind}")))?;
            all.extend(items.iter().filter_map(&read));
            next = text(&page["metadata"]["continue"]);
            if next.is_empty() {
                return Ok(all);
            }
        }
    }

    async fn network_config(&self) -> Result<String, KubeError> {
        for namespace in NAMESPACES {
            let path = format!("/api/v1/namespaces/{namespace}/configmaps/{CONFIG_MAP}");
            match self.in_time(self.client.get::<Value>(&path)).await {
                Ok(map) => {
                    return map["data"]["net-conf.json"]
                        .as_str()
                        .map(str::to_owned)
                        .ok_or(KubeError::NoConfig);
                }
                Err(KubeError::Api(error)) if error.code() == Some(404) => {}
                Err(KubeError::Api(error)) if error.code() == Some(403) => {
                    return Err(KubeError::ConfigRefused(error));
                }
                Err(error) => return Err(error),
            }
        }
        Err(KubeError::NoConfig)
    }
}

/// A string of an object; empty if there is none.
fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// The condition of this type in the status of a Node or a pod; `null` if there is none.
fn condition<'a>(object: &'a Value, kind: &str) -> &'a Value {
    let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
    conditions.find(|condition| condition["type"] == kind).unwrap_or(&Value::Null)
}

/// A cluster as its API server shows it.
pub(crate) struct Cluster {
    pub(crate) api: Api,
    pub(crate) picture: Picture,
    pub(crate) nodes: Vec<ListedNode>,
    pub(crate) members: Members,
}

impl Cluster {
    /// Each request may take `limit`.
    pub(crate) async fn read(args: &KubeArgs, limit: Duration) -> Result<Self, KubeError> {
        let api = Api { client: Client::new(Access::find(args.kubeconfig.as_deref(), None, None)?)?, limit };
        let written = match &args.net_config_path {
            Some(path) => std::fs::read_to_string(path)
                .map_err(|source| KubeError::File { path: path.clone(), source })?,
            None => api.network_config().await?,
        };
        let (config, config_text) =
            kube::network_config(&written).map_err(|error| KubeError::Config(quoted(&error.to_string())))?;
        let nodes = api.list("nodes", "", ListedNode::read).await?;
        let members = Members::of(&nodes, &config, &args.kube_annotation_prefix.clone().unwrap_or_default());
        Ok(Self { api, picture: Picture::of_kubernetes(config, config_text, &members), nodes, members })
    }
}
