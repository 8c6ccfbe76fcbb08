//! Replaces the pods of the network's DaemonSet: on one Node, and then in growing groups. Goes back if a Node fails.
//!
//! Kubernetes' own rolling update does not do: it trusts a container that has only started, and stalls behind a Node that is down. So the
//! DaemonSet has the strategy `OnDelete` meanwhile, and its earlier state in an annotation, from which an interrupted command goes on.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use cli_common::{
    kube::{Api, KubeError, condition, items, text},
    output::{last_line, quoted},
    section::{count, several},
};
use futures_util::{StreamExt as _, TryStreamExt as _, future::join_all, stream};
use hyper::Method;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{
    edit::State,
    found::KubeNode,
    name, path,
    probe::{Outcome, PAUSE, Probes, in_words, lacks_image},
};
use crate::cluster::screen::Screen;

/// The most Nodes that are worked on at a time.
pub(super) const AT_ONCE: usize = 50;
/// How long a probe tries before the switch, and after it.
const PATIENCE: [Duration; 2] = [Duration::from_secs(5), Duration::from_secs(20)];
const REVISION: &str = "controller-revision-hash";
/// How many Nodes' faults are told.
const TOLD: usize = 5;

const UNFINISHED: &str = "the switch is not finished, and goes on when you run the same command again";

/// How many of so many Nodes may be without their daemon at a time.
fn largest_group(nodes: usize) -> usize {
    (nodes / 10).clamp(1, AT_ONCE)
}

/// The sizes of the groups for so many Nodes: one, and then twice as many each time, up to a tenth of all.
pub(super) fn groups(nodes: usize) -> impl Iterator<Item = usize> {
    let most = largest_group(nodes);
    std::iter::successors(Some(1), move |size| Some(most.min(2 * size)))
}

/// The probes, and what they have found on each Node before the switch.
pub(super) struct Baseline<'a> {
    probes: &'a Probes<'a>,
    pub(super) outcomes: BTreeMap<String, Outcome>,
}

impl<'a> Baseline<'a> {
    /// `known` has the Nodes on which a pod has failed already.
    pub(super) async fn take(
        probes: &'a Probes<'a>,
        nodes: &[&str],
        known: Vec<(String, Outcome)>,
    ) -> Result<Self> {
        let mut outcomes = BTreeMap::from_iter(known);
        let probe =
            async |node: &&str| anyhow::Ok(((*node).to_owned(), probes.run(node, PATIENCE[0]).await?));
        let due = nodes.iter().filter(|node| probes.has_peers() && !outcomes.contains_key(**node));
        let found: Vec<_> = stream::iter(due.map(probe)).buffer_unordered(AT_ONCE).try_collect().await?;
        outcomes.extend(found);
        Ok(Self { probes, outcomes })
    }

    /// Whether a probe can show that the switch harms this Node.
    pub(super) fn works(&self, node: &str) -> bool {
        matches!(self.outcomes.get(node), Some(Outcome::Ran { reached, .. }) if !reached.is_empty())
    }

    /// In words, whom the new pods on these Nodes have reached. A Node that has the only pod that answers has probed itself.
    pub(super) fn reached(&self, nodes: &[&str]) -> &'static str {
        let has_left = |node: &&&str| matches!(self.outcomes.get(**node), Some(Outcome::Ran { reached, .. }) if reached.iter().any(|(at, _)| at != **node));
        match nodes.iter().filter(has_left).count() {
            0 => "a pod on its own Node",
            count if count == nodes.len() => "others",
            _ => "another pod",
        }
    }

    /// A line for each of the first Nodes whose outcome is `wanted` and no full success.
    pub(super) fn faults(&self, wanted: impl Fn(&Outcome) -> bool) -> Vec<String> {
        let outcomes = self.outcomes.iter().filter(|(_, outcome)| wanted(outcome));
        let mut lines: Vec<String> =
            outcomes.filter_map(|(node, it)| Some(format!("{node}: {}", fault(it)?))).collect();
        if lines.len() > TOLD {
            let more = format!("and {} more", lines.len() - TOLD);
            lines.splice(TOLD.., [more]);
        }
        lines
    }

    /// What has worked on `node` and does not now.
    async fn harm(&self, node: &str) -> Result<Option<String>> {
        let Some(Outcome::Ran { reached: before, .. }) = self.outcomes.get(node).filter(|_| self.works(node))
        else {
            return Ok(None);
        };
        let mut now = self.probes.run(node, PATIENCE[1]).await?;
        if let Outcome::Ran { lost, .. } = &mut now {
            lost.retain(|peer| before.contains(peer));
        }
        Ok(fault(&now))
    }
}

fn fault(outcome: &Outcome) -> Option<String> {
    match outcome {
        Outcome::Ran { lost, .. } if lost.is_empty() => None,
        Outcome::Ran { lost, .. } => {
            let lost: Vec<String> =
                lost.iter().map(|(node, address)| format!("{address} on {node}")).collect();
            Some(format!("a new pod there does not reach {}", lost.join(", ")))
        }
        Outcome::NoImage(why) | Outcome::NoPod(why) => Some(why.clone()),
    }
}

/// Runs `check` for these Nodes, so many `at_once`. Returns a line for each of the first that fail.
async fn faults_of(
    nodes: &[&str],
    at_once: usize,
    check: impl AsyncFn(&str) -> Result<Option<String>>,
) -> Result<Vec<String>> {
    let line = async |node: &&str| anyhow::Ok(check(node).await?.map(|why| format!("{node}: {why}")));
    let faults: Vec<_> = stream::iter(nodes.iter().map(line)).buffer_unordered(at_once).try_collect().await?;
    Ok(faults.into_iter().flatten().take(TOLD).collect())
}

pub(super) struct Rollout<'a> {
    pub(super) api: &'a Api,
    pub(super) screen: &'a Screen,
    /// The DaemonSet, as it was read or written last.
    pub(super) set: RefCell<Value>,
    /// The name of the daemon's container.
    pub(super) container: String,
    /// Whether the daemon sets its Node's condition `NetworkUnavailable` when it has started.
    pub(super) sets_condition: bool,
    /// How long a pod may take to start.
    pub(super) limit: Duration,
}

impl Rollout<'_> {
    /// Writes `state`, unless somebody else has changed the DaemonSet. See [`State::written_to`].
    pub(super) async fn write(&self, state: &State, before: Option<&State>) -> Result<()> {
        loop {
            let set = state.written_to(&self.unchanged().await?, before);
            match self.api.send(Method::PUT, &path(&set), Some(&set)).await {
                // Its status changes all the time.
                Err(KubeError::Api(error)) if error.code() == Some(409) => sleep(PAUSE / 10).await,
                written => {
                    let written = written?;
                    self.disown(&written).await;
                    *self.set.borrow_mut() = written;
                    return Ok(());
                }
            }
        }
    }

    /// The API server notes who has set each field, and refuses another's server-side apply of it. That would be Helm's next upgrade.
    async fn disown(&self, set: &Value) {
        let mut others: Vec<Value> = items(&set["metadata"]["managedFields"]).to_vec();
        others.retain(|entry| entry["manager"] != "weft");
        // An empty list would change nothing.
        others.extend(others.is_empty().then(|| json!({})));
        let patch = json!({"metadata": {"managedFields": others}});
        if let Err(error) = self.api.send(Method::PATCH, &path(set), Some(&patch)).await {
            self.screen.step(&format!(
                "a later `helm upgrade` or server-side apply may need --force-conflicts: {error}"
            ));
        }
    }

    async fn unchanged(&self) -> Result<Value> {
        let last = self.set.borrow().clone();
        let now = self.api.find(&path(&last)).await?.context("somebody has deleted the DaemonSet")?;
        ensure!(
            now["spec"] == last["spec"],
            "somebody else has changed the DaemonSet meanwhile. If that is a controller, give the image to it"
        );
        Ok(now)
    }

    /// The objects of this kind that the DaemonSet has made.
    async fn own<T>(
        &self,
        root: &str,
        kind: &str,
        fields: &str,
        read: impl Fn(&Value) -> T,
    ) -> Result<Vec<T>> {
        let set = self.set.borrow().clone();
        let labels = set["spec"]["selector"]["matchLabels"].as_object().into_iter().flatten();
        let labels =
            labels.map(|(key, value)| format!("{key}={}", text(value))).collect::<Vec<_>>().join(",");
        let path = format!("{root}/namespaces/{}/{kind}", text(&set["metadata"]["namespace"]));
        let is_own = |it: &Value| {
            items(&it["metadata"]["ownerReferences"]).iter().any(|it| it["uid"] == set["metadata"]["uid"])
        };
        let query = [("labelSelector", &*labels), ("fieldSelector", fields)];
        Ok(self.api.list(&path, &query, |it| is_own(it).then(|| read(it))).await?)
    }

    /// The Nodes that have a pod of the DaemonSet, each with the pod's revision.
    pub(super) async fn nodes(&self) -> Result<BTreeMap<String, String>> {
        let read = |pod: &Value| {
            (text(&pod["spec"]["nodeName"]).to_owned(), text(&pod["metadata"]["labels"][REVISION]).to_owned())
        };
        Ok(self
            .own("/api/v1", "pods", "", read)
            .await?
            .into_iter()
            .filter(|(node, _)| !node.is_empty())
            .collect())
    }

    /// The revision of the template, once the DaemonSet's controller has seen that.
    pub(super) async fn revision(&self) -> Result<String> {
        let end = Instant::now() + self.limit;
        loop {
            let set = self.unchanged().await?;
            if set["status"]["observedGeneration"] == set["metadata"]["generation"] {
                let read = |it: &Value| {
                    (it["revision"].as_u64(), text(&it["metadata"]["labels"][REVISION]).to_owned())
                };
                if let Some((_, newest)) =
                    self.own("/apis/apps/v1", "controllerrevisions", "", read).await?.into_iter().max()
                {
                    return Ok(newest);
                }
            }
            ensure!(
                Instant::now() < end,
                "kube-controller-manager does not act on the DaemonSet: see whether it runs"
            );
            sleep(PAUSE / 2).await;
        }
    }

    /// Replaces the pods of these `nodes` in their order, after `wanted` was [written](Self::write) with the state from `before`. Returns
    /// `false` if it has gone back instead.
    ///
    /// # Errors
    /// It has done neither.
    pub(super) async fn switch(
        &self,
        before: &State,
        wanted: &State,
        nodes: &[&str],
        baseline: Option<&Baseline<'_>>,
    ) -> Result<bool> {
        let faults = self.advance(nodes, baseline).await.context(UNFINISHED)?;
        if faults.is_empty() {
            return self.write(wanted, None).await.context(UNFINISHED).map(|()| true);
        }
        self.screen.step(&format!("this does not work, and is taken back:\n  {}", faults.join("\n  ")));
        self.go_back(before, nodes, baseline).await.context("going back has failed").map(|()| false)
    }

    /// Stops at the first group in which Nodes fail, and returns a line for each.
    async fn advance(&self, nodes: &[&str], baseline: Option<&Baseline<'_>>) -> Result<Vec<String>> {
        let revision = self.revision().await?;
        let (mut rest, mut sizes, mut gone) = (nodes, groups(nodes.len()), BTreeSet::new());
        while let Some(size) = sizes.next().filter(|_| !rest.is_empty()) {
            let (group, later) = rest.split_at(size.min(rest.len()));
            self.unchanged().await?;
            self.screen.wait(&format!("switching {}", several(group.iter().copied())));
            let switch = async |node: &&str| match (self.replace(node, &revision).await?, baseline) {
                (None, Some(baseline)) => baseline.harm(node).await,
                (fault, _) => Ok(fault),
            };
            let mut faults = Vec::new();
            for (node, fault) in group.iter().zip(join_all(group.iter().map(switch)).await) {
                match fault? {
                    // The switch may be what takes Nodes down, so this holds neither for the first nor for many.
                    Some(_)
                        if rest.len() < nodes.len()
                            && gone.len() < AT_ONCE.min(nodes.len() / 10 + 1)
                            && !self.is_up(node).await? =>
                    {
                        self.screen.step(&format!("{node} has gone down, and switches when it is back"));
                        gone.insert(*node);
                    }
                    Some(fault) => faults.push(format!("{node}: {fault}")),
                    None => {}
                }
            }
            if !faults.is_empty() {
                faults.truncate(TOLD);
                return Ok(faults);
            }
            rest = later;
            let done: Vec<&str> = group.iter().copied().filter(|node| !gone.contains(node)).collect();
            let seen = match baseline.filter(|it| done.iter().all(|node| it.works(node))) {
                Some(baseline) => {
                    format!("the daemon runs, and a new pod reaches {}", baseline.reached(&done))
                }
                None => "the daemon runs".to_owned(),
            };
            if !done.is_empty() {
                self.screen.step(&format!(
                    "{}: {seen} ({} of {})",
                    several(done.iter().copied()),
                    nodes.len() - rest.len(),
                    nodes.len()
                ));
            }
        }
        Ok(Vec::new())
    }

    async fn go_back(&self, before: &State, nodes: &[&str], baseline: Option<&Baseline<'_>>) -> Result<()> {
        self.write(before, Some(before)).await?;
        let (revision, now) = (self.revision().await?, self.nodes().await?);
        // The last ones first: they are the ones that fail.
        let due: Vec<&str> =
            nodes.iter().rev().copied().filter(|node| now.get(*node) != Some(&revision)).collect();
        let faults = self.wait_for(&due, &revision, largest_group(nodes.len())).await?;
        self.write(before, None).await?;
        if !faults.is_empty() {
            bail!(
                "the DaemonSet is as it was, but its earlier daemon has not come back everywhere:\n  {}",
                faults.join("\n  ")
            );
        }
        self.screen.step(&format!("the earlier daemon runs again on {}", count(due.len(), "Node")));
        let probed: Vec<&str> =
            due.into_iter().filter(|node| baseline.is_some_and(|it| it.works(node))).collect();
        let Some(baseline) = baseline.filter(|_| !probed.is_empty()) else { return Ok(()) };
        // Only now, because a probe also fails for a Node at its other end that has not gone back.
        self.screen.wait("testing whether new pods reach each other again");
        let faults = faults_of(&probed, AT_ONCE, async |node| baseline.harm(node).await).await?;
        ensure!(
            faults.is_empty(),
            "the DaemonSet is as it was, but pods do not reach all that they did. `cli ping-mesh --kube` says more.\n  {}",
            faults.join("\n  ")
        );
        let reached = baseline.reached(&probed);
        self.screen.step(&format!("a new pod reaches {reached} again on {}", count(probed.len(), "Node")));
        Ok(())
    }

    /// Gives these Nodes a running pod of `revision`, so many `at_once`. Returns a line for each of the first that fail.
    pub(super) async fn wait_for(
        &self,
        nodes: &[&str],
        revision: &str,
        at_once: usize,
    ) -> Result<Vec<String>> {
        faults_of(nodes, at_once, async |node| self.replace(node, revision).await).await
    }

    async fn node(&self, name: &str) -> Result<Value> {
        Ok(self.api.find(&format!("/api/v1/nodes/{name}")).await?.unwrap_or_default())
    }

    async fn is_up(&self, node: &str) -> Result<bool> {
        Ok(KubeNode::read(&self.node(node).await?).is_up)
    }

    /// When a daemon has last said that the Node has its network.
    async fn last_start(&self, node: &str) -> Result<Value> {
        Ok(condition(&self.node(node).await?, "NetworkUnavailable")["lastHeartbeatTime"].clone())
    }

    /// Deletes the Node's pod, unless that has `revision`, and waits until the daemon of the new one has started. Returns why it has not.
    async fn replace(&self, node: &str, revision: &str) -> Result<Option<String>> {
        let (end, on_node) = (Instant::now() + self.limit, format!("spec.nodeName={node}"));
        let (mut earlier_start, mut is_replaced) = (Value::Null, false);
        loop {
            let mut why = "Kubernetes has not made its pod".to_owned();
            for pod in self.own("/api/v1", "pods", &on_node, Value::clone).await? {
                let path =
                    format!("/api/v1/namespaces/{}/pods/{}", text(&pod["metadata"]["namespace"]), name(&pod));
                if pod["metadata"]["deletionTimestamp"].is_string() {
                    "its earlier pod has not ended".clone_into(&mut why);
                } else if pod["metadata"]["labels"][REVISION] != revision {
                    (earlier_start, is_replaced) = (self.last_start(node).await?, true);
                    match self.api.send(Method::DELETE, &path, None).await {
                        Err(KubeError::Api(error)) if error.code() == Some(404) => {}
                        deleted => drop(deleted?),
                    }
                } else {
                    match progress(&pod, &self.container, is_replaced) {
                        Progress::Ready
                            if !self.sets_condition || self.last_start(node).await? != earlier_start =>
                        {
                            return Ok(None);
                        }
                        Progress::Ready => "the daemon has not set up the network".clone_into(&mut why),
                        Progress::Waiting(text) => why = text,
                        Progress::Failed(container, why) => {
                            return Ok(Some(why + &self.last_words(&path, &container).await));
                        }
                    }
                    if Instant::now() > end {
                        why += &self.last_words(&path, &self.container).await;
                    }
                }
            }
            if Instant::now() > end {
                return Ok(Some(format!("after {} s, {why}", self.limit.as_secs())));
            }
            sleep(PAUSE).await;
        }
    }

    /// The end of a container's log, to follow a sentence. Going back deletes it.
    async fn last_words(&self, pod: &str, container: &str) -> String {
        for is_previous in [false, true] {
            let path =
                format!("{pod}/log?container={container}&tailLines=1&limitBytes=4096&previous={is_previous}");
            let log =
                tokio::time::timeout(PATIENCE[0], self.api.client.request(Method::GET, &path, None)).await;
            if let Ok(Ok(log)) = log
                && !log.trim_ascii().is_empty()
            {
                return format!(". Its log ends with: {}", last_line(&String::from_utf8_lossy(&log)));
            }
        }
        String::new()
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Progress {
    Ready,
    Waiting(String),
    /// The container, and what has happened to it.
    Failed(String, String),
}

/// How far a pod's `daemon` is. Other containers beside it are not ours to judge. In a pod that `is_new`, a single restart is a failure.
pub(super) fn progress(pod: &Value, daemon: &str, is_new: bool) -> Progress {
    let status = &pod["status"];
    let own = items(&status["containerStatuses"]).iter().find(|it| it["name"] == daemon);
    if own.is_some_and(|own| own["ready"] == true && (!is_new || own["restartCount"] == 0)) {
        return Progress::Ready;
    }
    for container in items(&status["initContainerStatuses"]).iter().chain(own) {
        let name = text(&container["name"]);
        let ends = ["state", "lastState"].map(|when| &container[when]["terminated"]);
        let failure = ends
            .into_iter()
            .find(|it| it["exitCode"].as_u64().is_some_and(|code| code != 0 || name == daemon));
        if let Some(why) = lacks_image(container) {
            return Progress::Failed(name.to_owned(), format!("{name} does not start: {why}"));
        }
        if let Some(end) = failure.filter(|_| container["ready"] != true || name == daemon) {
            return Progress::Failed(
                name.to_owned(),
                format!("{name} has ended with code {}: {}", end["exitCode"], in_words(end)),
            );
        }
    }
    Progress::Waiting(match own {
        Some(own) if own["state"]["running"].is_object() => "the daemon is not ready".to_owned(),
        _ => format!("its pod is {}", quoted(text(&status["phase"]))),
    })
}
