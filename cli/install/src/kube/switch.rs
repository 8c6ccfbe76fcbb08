//! Moves an existing DaemonSet to another state, for both `cli kube install` and `cli kube uninstall`. The
//! DaemonSet is edited in place, and rolled out with [`Rollout`].

use anyhow::{Result, bail, ensure};
use cli_common::{
    kube::{items, text},
    section::{count, english_list},
};
use hyper::Method;
use overlay_api::protection::Protection;
use serde_json::{Value, json};

use super::{
    detect::{self, KubeNode, Manager},
    edit::State,
    installed::Installed,
    manifest, name, path,
    probe::{Outcome, Probes},
    rollout::{Baseline, Rollout},
    session::{Session, interruptible},
};

impl Session<'_> {
    /// Moves an existing DaemonSet to the state `wanted`: confirms the plan, measures the baseline, rolls
    /// out, and cleans up.
    pub(super) async fn change(
        &self,
        installed: &Installed,
        wanted: &State,
        nodes: &[KubeNode],
        is_install: bool,
    ) -> Result<()> {
        let Installed { daemon_set, current, manager, .. } = installed;
        let sets_condition =
            installed.settings().is_ok_and(|settings| settings.kube.is_some_and(|kube| kube.sets_condition));
        let rollout = &self.rollout(daemon_set.clone(), installed.daemon_index, sets_condition);
        let interrupted = State::interrupted(daemon_set);
        let needs_permissions = wanted.record.has_role && self.lacks_permissions(installed, wanted).await?;
        if wanted == current && interrupted.is_none() && !needs_permissions {
            self.print("nothing to do");
            return Ok(());
        }
        let mut plan = current.differences(wanted);
        let values = detect::helm_values(daemon_set, &wanted.template);
        if let Manager::Controller(controller) = manager {
            let text = format!(
                "{controller} would undo the change, so make it there:\n  {}\n\
                 For a chart, these are the values:\n  {}\n\
                 If that tool no longer manages the DaemonSet, see `cli help kubernetes`.",
                plan.join("\n  "),
                values.join("\n  ")
            );
            self.refuse(&text)?;
        }
        self.check_pod_security(&wanted.applied_to(daemon_set, None)).await?;
        let order = if self.args.no_wait { Vec::new() } else { self.switch_order(rollout, nodes).await? };
        let role = if wanted.record.has_role { installed.role(wanted) } else { Vec::new() };
        plan.extend(match (current.record.has_role, wanted.record.has_role) {
            (false, true) => Some(format!(
                "add the ClusterRole weft for the account {}, which lacks permissions that overlayd needs",
                installed.account()
            )),
            (true, false) if !self.args.no_wait => Some("delete the ClusterRole weft".to_owned()),
            _ => None,
        });
        if !role.is_empty() && installed.enforces_policies(wanted) && needs_permissions {
            plan.push(format!(
                "let the ClusterRole {} list and watch pods, namespaces and NetworkPolicies",
                manifest::POLICY_ROLE
            ));
        }
        plan.extend(interrupted.is_some().then(|| "resume the interrupted rollout".to_owned()));
        plan.push(match (order.is_empty(), is_install) {
            (true, _) => "leave it to Kubernetes to replace the pods, without any check".to_owned(),
            (false, true) => format!(
                "try the image on {}. Switch one, and then the others; roll back if a new pod then fails \
                 to reach others",
                count(order.len(), "Node")
            ),
            (false, false) => {
                "switch one Node, and then the others; roll back if flanneld does not start".to_owned()
            }
        });
        if !self.confirm(&plan, [role.clone(), vec![wanted.applied_to(daemon_set, None)]].concat())? {
            return Ok(());
        }
        let before = interrupted.unwrap_or_else(|| current.clone());
        let mut probes = Probes::new(
            self.api,
            &wanted.applied_to(daemon_set, None),
            installed.daemon_index,
            rollout.pod_timeout,
        );
        let switch = async {
            let baseline = if is_install && !order.is_empty() {
                Some(self.baseline(&mut probes, &order).await?)
            } else {
                None
            };
            let mut order = order.clone();
            order.sort_by_key(|node| baseline.as_ref().is_some_and(|baseline| !baseline.works(node)));
            for object in &role {
                self.ensure(object).await?;
            }
            rollout.write(wanted, (!order.is_empty()).then_some(&before)).await?;
            self.has_changed.set(true);
            if order.is_empty() {
                return Ok(true);
            }
            rollout.switch(&before, wanted, &order, baseline.as_ref()).await
        };
        let is_done = interruptible(switch).await;
        if !order.is_empty() {
            probes.remove().await;
        }
        let is_done = is_done?;
        // Keep the roles if there was no rollout, because the pods that Kubernetes has yet to replace still
        // need them.
        if !order.is_empty() {
            self.clean_up(installed, wanted, if is_done { wanted } else { &before }).await?;
        }
        ensure!(
            is_done,
            "the DaemonSet is as it was before. Run the same command again when the fault above is fixed"
        );
        self.print_result(installed, wanted, !order.is_empty(), &values);
        Ok(())
    }

    /// Cleans up after a rollout to `wanted` that has ended in the state `reached`.
    async fn clean_up(&self, installed: &Installed, wanted: &State, reached: &State) -> Result<()> {
        if (wanted.record.has_role || installed.current.record.has_role) && !reached.record.has_role {
            let is_needed = |object: &Value| match name(object) {
                manifest::POLICY_ROLE => installed.enforces_policies(reached),
                // Weft's own manifest and chart depend on the role `weft`.
                _ => reached.runs_weft(installed.daemon_index) && reached.record.images.is_empty(),
            };
            for object in manifest::roles(installed.namespace(), installed.account(), true) {
                if !is_needed(&object) {
                    let _ = self.api.send(Method::DELETE, &path(&object), None).await;
                }
            }
        }
        if installed.enforces_policies(wanted) && !installed.enforces_policies(reached) {
            self.acknowledge_on_nodes(&[Protection::NetworkPolicy].into()).await?;
        }
        Ok(())
    }

    /// Prints the result, and the follow-up steps for a Helm release.
    fn print_result(&self, installed: &Installed, wanted: &State, has_waited: bool, values: &[String]) {
        let namespace = installed.namespace();
        let set = name(&installed.daemon_set);
        let product = if wanted.runs_weft(installed.daemon_index) { "Weft" } else { "flannel" };
        self.screen.print(&if has_waited {
            format!(
                "{product} runs.{}",
                if wanted.record.images.is_empty() {
                    ""
                } else {
                    " `cli kube uninstall` brings flannel back."
                }
            )
        } else if wanted.strategy["type"] == "OnDelete" {
            "The DaemonSet is written. Its strategy is OnDelete, so a Node switches when you delete its \
             pod."
                .to_owned()
        } else {
            format!(
                "The DaemonSet is written. Follow it with: kubectl rollout status -n {namespace} \
                 daemonset/{set}"
            )
        });
        if let Manager::Helm { namespace, release } = &installed.manager {
            if !wanted.runs_weft(installed.daemon_index) {
                // Do not suggest flannel's current images as values: they would stay pinned when a chart
                // upgrade needs newer ones.
                return self.screen.print(&format!(
                    "If you have set Weft's image in the Helm values, remove it from the output of `helm \
                     get values {release} -n {namespace} -o yaml`, and pass the result to `helm upgrade \
                     --reset-values -f`."
                ));
            }
            self.screen.print(&format!(
                "The next Helm upgrade would undo this change. Update the release, using your chart and \
                 its version:\n  helm upgrade {release} CHART -n {namespace} --reuse-values --set-string {}",
                values.join(",")
            ));
            if wanted.has_added_bpf() {
                self.screen.print(
                    "flannel's chart has no value for CAP_BPF, so each Helm upgrade turns the eBPF fast \
                     path off, and the Nodes use the kernel data path. Run `cli kube install` again \
                     afterwards.",
                );
            }
        }
    }

    /// Runs a probe pod with the new image on every Node before anything is changed. Fails if a Node cannot
    /// run the image, or if the switch could not be verified.
    async fn baseline<'p>(&self, probes: &'p mut Probes<'_>, nodes: &[&str]) -> Result<Baseline<'p>> {
        let baseline = self.probe(probes, nodes).await?;
        let lines = |wanted: &dyn Fn(&Outcome) -> bool| baseline.faults(wanted).join("\n  ");
        let without_image = lines(&|outcome| matches!(outcome, Outcome::NoImage(_)));
        ensure!(
            without_image.is_empty(),
            "not every Node can run the image. Correct --image, or import it there:\n  {without_image}"
        );
        let working: Vec<&str> = nodes.iter().copied().filter(|node| baseline.works(node)).collect();
        let faults = lines(&|_| true);
        ensure!(
            !working.is_empty(),
            "pods do not reach each other now, so the switch cannot be checked. --no-wait switches without \
             checks.\n  {faults}"
        );
        self.screen.step(&format!(
            "the image runs, and its pod reaches {}, on {} of {}",
            baseline.describe_reached(&working),
            working.len(),
            count(nodes.len(), "Node")
        ));
        if let Some(first) = self.args.node.as_ref().filter(|node| !baseline.works(node)) {
            bail!(
                "--node {first}: a new pod fails there now, so it cannot show whether the switch works. \
                 Choose another Node, or omit --node.\n  {faults}"
            );
        }
        if !faults.is_empty() {
            self.screen.print(&format!(
                "These checks already fail before the switch, and will not cause a rollback:\n  {faults}"
            ));
        }
        Ok(baseline)
    }

    pub(super) async fn probe<'p>(&self, probes: &'p mut Probes<'_>, nodes: &[&str]) -> Result<Baseline<'p>> {
        self.screen.progress("starting a pod with the image on every Node");
        probes.remove().await;
        // Run the echo servers on the last Nodes, so that the first switched Node is tested against the old
        // daemon.
        let failed = probes.start_peers(&nodes.iter().rev().copied().collect::<Vec<_>>()).await?;
        Baseline::measure(probes, nodes, failed).await
    }

    /// Returns whether the daemon's service account lacks a permission that overlayd needs, according to the
    /// API server. For example, flanneld before 0.21 does not `get` Nodes.
    pub(super) async fn lacks_permissions(&self, installed: &Installed, wanted: &State) -> Result<bool> {
        let namespace = installed.namespace();
        let user = format!("system:serviceaccount:{namespace}:{}", installed.account());
        let groups = [
            "system:authenticated",
            "system:serviceaccounts",
            &format!("system:serviceaccounts:{namespace}"),
        ];
        let role = installed.role(wanted);
        let rules = role.iter().flat_map(|object| items(&object["rules"]));
        for (rule, resource) in rules
            .flat_map(|rule| items(&rule["resources"]).iter().map(move |resource| (rule, text(resource))))
        {
            let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
            for verb in items(&rule["verbs"]) {
                let attributes = json!({
                    "verb": verb,
                    "group": rule["apiGroups"][0],
                    "resource": resource,
                    "subresource": subresource,
                    "name": rule["resourceNames"][0],
                });
                let review =
                    json!({"spec": {"user": user, "groups": groups, "resourceAttributes": attributes}});
                let answer = self.api.send(
                    Method::POST,
                    "/apis/authorization.k8s.io/v1/subjectaccessreviews",
                    Some(&review),
                );
                if answer.await?["status"]["allowed"] != true {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Returns the Nodes to switch, in order: the one given with `--node` first, and control plane Nodes
    /// last.
    async fn switch_order<'n>(&self, rollout: &Rollout<'_>, nodes: &'n [KubeNode]) -> Result<Vec<&'n str>> {
        let with_pod = rollout.nodes().await?;
        let (mut up, down): (Vec<_>, Vec<_>) =
            nodes.iter().filter(|node| with_pod.contains_key(&node.name)).partition(|node| node.is_up);
        if !down.is_empty() {
            self.print(&format!(
                "  down, and switched when they are back: {}",
                english_list(down.iter().map(|node| &*node.name))
            ));
        }
        ensure!(
            !up.is_empty(),
            "no Node that is up runs the DaemonSet, so nothing can be checked. --no-wait writes it anyway"
        );
        let first = self.args.node.as_ref();
        up.sort_by_key(|node| (Some(&node.name) != first, node.has_control_plane));
        if let Some(first) = first {
            ensure!(
                up.first().is_some_and(|node| node.name == *first),
                "--node {first}: no such Node is up and runs the DaemonSet"
            );
        }
        Ok(up.into_iter().map(|node| &*node.name).collect())
    }
}
