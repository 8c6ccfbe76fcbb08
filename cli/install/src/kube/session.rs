//! The steps that the commands of `cli kube` share: inspect the cluster, show a plan, ask for confirmation,
//! and write objects.

use std::{cell::Cell, io::Write as _, time::Duration};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use cli_common::{
    kube::{Api, text},
    output::print_stderr,
    section::count,
};
use cli_ssh::screen::Screen;
use hyper::Method;
use overlay_api::{
    config::{Config, network::NetworkConfig},
    protection::{Protection, Protections},
};
use overlay_kube::{Node, RunningBackends, running_network_config};
use serde_json::{Value, json};

use super::{
    CommonArgs, collection,
    detect::{self, KubeNode, containers},
    installed::Installed,
    manifest, path, pod_security, protection,
    rollout::Rollout,
};

/// The context of one run of `install`, `uninstall` or `acknowledge`.
pub(super) struct Session<'a> {
    pub(super) api: &'a Api,
    pub(super) screen: &'a Screen,
    pub(super) args: &'a CommonArgs,
    /// Whether the cluster has been changed, apart from probe pods.
    pub(super) has_changed: Cell<bool>,
}

impl Session<'_> {
    /// Returns the Nodes and the DaemonSet of flannel or Weft, if there is one, and describes them.
    pub(super) async fn inspect(&self) -> Result<(Vec<KubeNode>, Option<Installed>)> {
        let nodes = self.nodes().await?;
        let sets = self.daemon_sets().await?;
        self.print(&format!("Kubernetes at {}: {}", self.api.client.server(), count(nodes.len(), "Node")));
        let found = detect::daemon_set(&sets, &nodes, self.args.cluster.daemonset.as_deref())?;
        let installed = found.and_then(Installed::read);
        if let Some(installed) = &installed {
            self.print(&installed.describe());
        }
        Ok((nodes, installed))
    }

    /// Runs `acknowledge`. It refuses a protection that is enabled, because that would cover a later
    /// downgrade.
    pub(super) async fn acknowledge(&self, ended: &Protections) -> Result<()> {
        let sets = self.daemon_sets().await?;
        let runs_in_pods = sets.iter().any(|set| Installed::read(set).is_some());
        if runs_in_pods
            && let Some(installed) = detect::daemon_set(&sets, &[], self.args.cluster.daemonset.as_deref())?
                .and_then(Installed::read)
        {
            self.print(&installed.describe());
            let network = self.network(&installed, &*detect::settings(installed.container())?).await?;
            let mut enabled = network.as_ref().map_or_default(Protection::in_config);
            enabled
                .extend(installed.enforces_policies(&installed.current).then_some(Protection::NetworkPolicy));
            if let Some(protection) = enabled.intersection(ended).next() {
                bail!("{protection} is enabled: restart the pods that run without it, or turn it off first");
            }
        }
        self.acknowledge_on_nodes(ended).await?;
        for protection in ended {
            self.print(&format!("acknowledged: {}", protection.loss()));
        }
        Ok(())
    }

    pub(super) async fn acknowledge_on_nodes(&self, ended: &Protections) -> Result<()> {
        let nodes = self.nodes().await?;
        self.has_changed.set(true);
        protection::acknowledge(self.api, &nodes, ended).await
    }

    /// Prints a message. With `--dry-run` it goes to stderr, so that stdout contains only the objects.
    pub(super) fn print(&self, text: &str) {
        if self.args.dry_run { text.lines().for_each(print_stderr) } else { self.screen.print(text) }
    }

    pub(super) fn rollout(&self, set: Value, daemon: usize, sets_condition: bool) -> Rollout<'_> {
        let container = text(&containers(&set["spec"]["template"])[daemon]["name"]).to_owned();
        let pod_timeout = Duration::from_secs(self.args.timeout);
        Rollout {
            api: self.api,
            screen: self.screen,
            daemon_set: set.into(),
            container,
            sets_condition,
            pod_timeout,
        }
    }

    /// Reads and checks the network config, if it is in a ConfigMap.
    pub(super) async fn network(
        &self,
        installed: &Installed,
        settings: &Config,
    ) -> Result<Option<NetworkConfig>> {
        let file = settings.kube.as_ref().and_then(|kube| kube.net_config.to_str()).unwrap_or_default();
        let Some((map, key)) =
            detect::config_source(&installed.current.template, installed.container(), file)
        else {
            self.print("  its network config is not in a ConfigMap, and is not checked");
            return Ok(None);
        };
        let config_map =
            self.api.find(&format!("/api/v1/namespaces/{}/configmaps/{map}", installed.namespace())).await?;
        let config_map = config_map.with_context(|| {
            format!("its ConfigMap {map} is missing, so no new pod of the DaemonSet would start")
        })?;

        let prefix = settings.kube.as_ref().map_or_default(|kube| kube.prefix.clone());
        let read = |node: &Value| serde_json::from_value::<Node>(node.clone()).ok();
        let mut running = RunningBackends::default();
        for node in self.api.list("/api/v1/nodes", &[], read).await? {
            running.count(&node, &prefix);
        }

        let (network, _) = running_network_config(text(&config_map["data"][key]), running)
            .map_err(|error| anyhow!("overlayd does not accept {key} of the ConfigMap {map}: {error}"))?;
        let ranges: Vec<String> = network.networks().map(|range| range.to_string()).collect();
        self.print(&format!("  network {} over {}", ranges.join(" and "), network.backend.name()));
        Ok(Some(network))
    }

    /// Fails for this reason. A dry run only prints it.
    pub(super) fn refuse(&self, reason: &str) -> Result<()> {
        ensure!(self.args.dry_run, "{reason}");
        self.print(reason);
        Ok(())
    }

    pub(super) async fn check_pod_security(&self, set: &Value) -> Result<()> {
        pod_security::violation(self.api, set).await?.map_or(Ok(()), |reason| self.refuse(&reason))
    }

    /// Shows the plan and asks for confirmation. In a dry run, prints the `objects` and returns `false`.
    pub(super) fn confirm(&self, plan: &[String], objects: Vec<Value>) -> Result<bool> {
        self.print(&format!("to do\n  {}", plan.join("\n  ")));
        if self.args.dry_run {
            let list = json!({
                "apiVersion": "v1",
                "kind": "List",
                "items": objects.into_iter().map(without_server_fields).collect::<Value>(),
            });
            writeln!(std::io::stdout(), "{list:#}")?;
            return Ok(false);
        }
        match if self.args.yes { Some(true) } else { self.screen.confirm()? } {
            Some(true) => Ok(true),
            Some(false) => bail!("the plan was declined"),
            None => bail!("cannot ask for confirmation. Add --yes to continue"),
        }
    }

    /// Creates an object, or patches the existing object of that name with whatever it lacks.
    pub(super) async fn ensure(&self, object: &Value) -> Result<Value> {
        let written = match self.api.find(&path(object)).await? {
            None => self.api.send(Method::POST, &collection(object), Some(object)).await?,
            Some(existing) => match manifest::additive_patch(&existing, object) {
                Some(patch) => self.api.send(Method::PATCH, &path(object), Some(&patch)).await?,
                None => existing,
            },
        };
        self.has_changed.set(true);
        Ok(written)
    }

    async fn daemon_sets(&self) -> Result<Vec<Value>> {
        Ok(self.api.list("/apis/apps/v1/daemonsets", &[], |daemon_set| Some(daemon_set.clone())).await?)
    }

    pub(super) async fn nodes(&self) -> Result<Vec<KubeNode>> {
        Ok(self.api.list("/api/v1/nodes", &[], |node| Some(KubeNode::read(node))).await?)
    }
}

/// Cancels `work` on Ctrl-C, so that the caller can still delete the probe pods.
pub(super) async fn interruptible<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::select! {
        outcome = Box::pin(work) => outcome,
        _ = tokio::signal::ctrl_c() => Err(anyhow!("interrupted. Run the same command again to resume")),
    }
}

/// Strips the status and metadata that the API server adds to an object.
fn without_server_fields(mut object: Value) -> Value {
    if let Some(metadata) = object["metadata"].as_object_mut() {
        metadata.retain(|key, _| ["name", "namespace", "labels", "annotations"].contains(&key.as_str()));
    }
    object.as_object_mut().and_then(|fields| fields.remove("status"));
    object
}
