//! `cli kube install`: plans the change of an existing DaemonSet of flannel or Weft. A cluster without a pod
//! network gets the objects of the bundled manifest.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use cli_common::{
    kube::text,
    section::{count, english_list},
};
use overlay_api::{
    config::Config,
    protection::{ACKNOWLEDGED_VARIABLE, Protection},
};
use overlay_types::DatapathChoice;
use serde_json::Value;

use super::{
    InstallArgs,
    detect::{self, KubeNode, containers, full_name},
    edit::{DATAPATH, NETWORK_POLICY, State},
    installed::Installed,
    manifest, name,
    other_network::{self, PodAddress},
    path,
    probe::Probes,
    protection,
    rollout::MAX_CONCURRENCY,
    session::{Session, interruptible},
};

/// How many seconds to wait for every Node to have a podCIDR. A controller manager that has just started
/// needs a few seconds.
const POD_CIDR_TIMEOUT_S: u64 = 30;

impl Session<'_> {
    pub(super) async fn install(&self, args: &InstallArgs) -> Result<()> {
        let (nodes, installed) = self.inspect().await?;
        let Some(installed) = installed else { return self.install_fresh(args, &nodes).await };

        let mut wanted = installed.current.clone();
        self.plan_install(&installed, args, &*installed.settings()?, &mut wanted).await?;
        Box::pin(self.change(&installed, &wanted, &nodes, true)).await
    }

    /// Applies the options of `install` to the target state `wanted`, and rejects those that cannot take
    /// effect.
    async fn plan_install(
        &self,
        installed: &Installed,
        args: &InstallArgs,
        settings: &Config,
        wanted: &mut State,
    ) -> Result<()> {
        let network = self.network(installed, settings).await?;
        let is_configured = |subnet| {
            network.as_ref().is_some_and(|config| config.networks().any(|configured| configured == subnet))
        };
        ensure!(
            args.network.iter().copied().all(is_configured),
            "--network is only for a cluster without a pod network, and cannot change the existing one"
        );
        let replaces_flannel = !wanted.runs_weft(installed.daemon_index);
        wanted.set_image(installed.daemon_index, &args.image);
        if let Some(datapath) = &args.datapath {
            wanted.set_variable(installed.daemon_index, DATAPATH, datapath);
        }
        self.plan_policies(installed, args, wanted).await?;
        let choice = detect::settings(&containers(&wanted.template)[installed.daemon_index])?.datapath.choice;
        let is_chosen = |subnet: &String| choice.is_some_and(|choice| choice.to_string() == *subnet);
        ensure!(
            args.datapath.iter().all(is_chosen),
            "the DaemonSet's own -datapath flag overrides --datapath: remove that flag"
        );
        let needs_fast_path = match choice.or(network.and_then(|config| config.datapath)).unwrap_or_default()
        {
            DatapathChoice::Rust => true,
            // An upgrade gives the pods no further capability.
            DatapathChoice::Auto => replaces_flannel || wanted.has_added_bpf(),
            DatapathChoice::Kernel => false,
        };
        if needs_fast_path {
            wanted.allow_fast_path(installed.daemon_index);
        }
        wanted.record.has_role |=
            settings.kube.is_some() && self.lacks_permissions(installed, wanted).await?;
        Ok(())
    }

    async fn plan_policies(
        &self,
        installed: &Installed,
        args: &InstallArgs,
        wanted: &mut State,
    ) -> Result<()> {
        let was_on = installed.enforces_policies(&installed.current);
        let is_on = args.network_policy || was_on && !args.no_network_policy;
        if is_on != was_on {
            // A rollback must keep the image, because only an overlayd that supports the rules can remove
            // them.
            ensure!(
                text(&installed.container()["image"]) == args.image,
                "the image and NetworkPolicies cannot change together, because a rollback could leave pods \
                 blocked: first change one, and then run the command again"
            );
            wanted.set_variable(installed.daemon_index, NETWORK_POLICY, &is_on.to_string());
            ensure!(
                installed.enforces_policies(wanted) == is_on,
                "the DaemonSet's own -network-policy flag overrides this option: remove that flag"
            );
        }
        if was_on && !is_on {
            // In the pod template, the acknowledgement reaches each Node together with the downgrade.
            let existing =
                detect::settings(installed.container())?.kube.map_or_default(|kube| kube.acknowledged);
            let acknowledged =
                protection::issue(existing, &self.nodes().await?, &[Protection::NetworkPolicy].into());
            wanted.set_variable(installed.daemon_index, ACKNOWLEDGED_VARIABLE, &acknowledged);
        }
        self.print_policies(is_on).await;
        Ok(())
    }

    /// Prints the cluster's NetworkPolicies, and whether they will be enforced.
    async fn print_policies(&self, is_enforced: bool) {
        let name = |policy: &Value| Some(full_name(policy));
        let effect = if is_enforced {
            "overlayd will be configured to enforce them"
        } else {
            "overlayd enforces them only with --network-policy"
        };
        match self.api.list("/apis/networking.k8s.io/v1/networkpolicies", &[], name).await {
            Ok(all) if all.is_empty() => {}
            Ok(all) => {
                self.print(&format!(
                    "  NetworkPolicies {}: {effect}",
                    english_list(all.iter().map(String::as_str))
                ));
            }
            Err(error) => self
                .print(&format!("  NetworkPolicies cannot be listed ({error}). If there are any, {effect}")),
        }
    }

    /// Waits until every Node has a podCIDR. A script may run this command right after `kubeadm join`, before
    /// the controller manager has assigned them.
    async fn wait_for_pod_cidrs(&self, mut nodes: Vec<KubeNode>) -> Result<Vec<KubeNode>> {
        for _ in 0..self.args.timeout.min(POD_CIDR_TIMEOUT_S) {
            if manifest::check_pod_cidrs(&[], &nodes).is_ok() {
                break;
            }
            self.screen.progress("waiting for the Nodes' podCIDRs");
            tokio::time::sleep(Duration::from_secs(1)).await;
            nodes = self.nodes().await?;
        }
        manifest::check_pod_cidrs(&[], &nodes).map(|()| nodes)
    }

    /// Installs Weft in a cluster without a pod network, and checks that pods reach each other.
    async fn install_fresh(&self, args: &InstallArgs, nodes: &[KubeNode]) -> Result<()> {
        // This comes first, because a network with subnets from a store needs no podCIDRs.
        let addresses = self.api.list("/api/v1/pods", &[], |pod| Some(PodAddress::read(pod))).await?;
        other_network::check_absent(nodes, &addresses.concat())?;

        let nodes = &self.wait_for_pod_cidrs(nodes.to_vec()).await?;
        let (networks, source) = if args.network.is_empty() {
            let managers = [("labelSelector", "component=kube-controller-manager")];
            let pods = self
                .api
                .list("/api/v1/namespaces/kube-system/pods", &managers, |pod| Some(pod.clone()))
                .await?;
            let kubeadm = self.api.find("/api/v1/namespaces/kube-system/configmaps/kubeadm-config").await?;
            manifest::pod_range(&pods, &kubeadm.unwrap_or_default(), nodes).context(
                "cannot determine the pod CIDR from the control plane: pass kube-controller-manager's \
                 --cluster-cidr as --network",
            )?
        } else {
            (args.network.clone(), "--network")
        };
        manifest::check_pod_cidrs(&networks, nodes)?;
        let had_policies =
            nodes.iter().any(|node| node.protection.expected.contains(&Protection::NetworkPolicy));
        let enforces_policies = args.network_policy || had_policies && !args.no_network_policy;
        let datapath = args.datapath.as_deref();
        let mut objects =
            manifest::objects(&args.image, &networks, datapath.unwrap_or("rust"), enforces_policies)?;
        let ranges: Vec<String> = networks.iter().map(ToString::to_string).collect();
        self.print(&format!(
            "no pod network\n  the pod CIDR is {}, according to {source}",
            ranges.join(" and ")
        ));
        self.print_policies(enforces_policies).await;
        let mut plan = Vec::new();
        for object in &mut objects {
            if object["kind"] == "ConfigMap"
                && let Some(existing) = self.api.find(&path(object)).await?
                && let Some(config) =
                    manifest::kept_config(text(&existing["data"]["net-conf.json"]), &networks, datapath)?
            {
                object["data"]["net-conf.json"] = config.into();
                plan.push(format!("keep the network config in the ConfigMap {}", name(object)));
            } else {
                plan.push(format!("create the {} {}", text(&object["kind"]), name(object)));
            }
        }
        self.check_pod_security(objects.last().context("the manifest has no DaemonSet")?).await?;
        if !self.confirm(&plan, objects.clone())? {
            return Ok(());
        }
        if had_policies && !enforces_policies {
            self.acknowledge_on_nodes(&[Protection::NetworkPolicy].into()).await?;
        }
        let mut set = Value::Null;
        for object in &objects {
            set = self.ensure(object).await?;
        }
        let up: Vec<&str> =
            nodes.iter().filter(|node| node.is_up && node.is_linux).map(|node| &*node.name).collect();
        if self.args.no_wait || up.is_empty() {
            self.screen.print("The objects are written. `cli health --kube` shows whether they work.");
            return Ok(());
        }
        let rollout = self.rollout(set.clone(), 0, true);
        let mut probes = Probes::new(self.api, &set, 0, rollout.pod_timeout);
        let failure_prefix = "the objects remain installed, but the network does not work";
        let check = async {
            let faults = rollout.ensure_revision(&up, &rollout.revision().await?, MAX_CONCURRENCY).await?;
            ensure!(faults.is_empty(), "{failure_prefix}:\n  {}", faults.join("\n  "));
            self.screen.step(&format!("the daemon runs on {}", count(up.len(), "Node")));
            let probed = self.probe(&mut probes, &up).await?;
            let faults = probed.faults(|_| true);
            ensure!(
                faults.is_empty(),
                "{failure_prefix}. `cli ping-mesh --kube` shows details.\n  {}",
                faults.join("\n  ")
            );
            self.screen.step(&format!("a new pod on each reaches {}", probed.describe_reached(&up)));
            Ok(())
        };
        let outcome = interruptible(check).await;
        probes.remove().await;
        outcome
    }
}
