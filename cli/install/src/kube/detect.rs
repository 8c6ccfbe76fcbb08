//! Detects, for `cli kube`, which pod network a cluster has, whether Weft can replace it, and which tool
//! manages it. This module performs no I/O.

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use cli_common::{
    kube::{condition, items, text},
    section::english_list,
};
use overlay_api::config::{self, Command, Config};
use overlay_api::protection::{ACKNOWLEDGED_ANNOTATION, Acknowledgements, RECORD_ANNOTATION, Record};
use serde_json::Value;

use super::name;

/// The container names that identify other pod networks, each with the network's name.
const OTHER_NETWORKS: [(&str, &str); 10] = [
    ("calico-node", "Calico"),
    ("cilium-agent", "Cilium"),
    ("weave", "Weave Net"),
    ("kube-router", "kube-router"),
    ("kindnet-cni", "kindnet"),
    ("antrea-agent", "Antrea"),
    ("aws-node", "the VPC CNI of AWS"),
    ("cni-server", "Kube-OVN"),
    ("ovnkube-node", "OVN-Kubernetes"),
    ("azure-cns", "Azure CNI"),
];

/// The labels and annotations that identify controllers which revert manual changes to an object.
const CONTROLLERS: [(&str, &str); 7] = [
    ("argocd.argoproj.io/tracking-id", "Argo CD"),
    ("argocd.argoproj.io/instance", "Argo CD"),
    ("helm.toolkit.fluxcd.io/name", "Flux"),
    ("kustomize.toolkit.fluxcd.io/name", "Flux"),
    ("addon.kops.k8s.io/name", "kOps"),
    ("objectset.rio.cattle.io/hash", "the deploy controller of k3s, RKE2 or Fleet"),
    ("config.k8s.io/owning-inventory", "the tool that has applied it, such as Talos or kpt"),
];

/// The names under which such controllers appear in `managedFields`. Argo CD before 3.0 leaves no other
/// reliable trace, because many charts also set its label `app.kubernetes.io/instance`.
const FIELD_MANAGERS: [(&str, &str); 4] = [
    ("argocd-controller", "Argo CD"),
    ("argocd-application-controller", "Argo CD"),
    ("kustomize-controller", "Flux"),
    ("helm-controller", "Flux"),
];

/// The properties of a Node that the installer needs.
#[derive(Debug, Clone, Default)]
#[expect(clippy::struct_excessive_bools, reason = "the fields are independent properties of a Node")]
pub(super) struct KubeNode {
    pub(super) name: String,
    /// Whether the Node's kubelet reports its status. A Node without a pod network is up, although it is not
    /// ready.
    pub(super) is_up: bool,
    pub(super) is_ready: bool,
    /// Whether the kubelet reports that its runtime has no CNI configuration.
    pub(super) lacks_network: bool,
    pub(super) is_linux: bool,
    pub(super) has_control_plane: bool,
    pub(super) pod_cidrs: Vec<String>,
    /// Whether a daemon has written flannel's annotations.
    pub(super) is_announced: bool,
    /// Whether a daemon has ever used the Node's podCIDR, even if the Node is no longer announced.
    pub(super) had_flannel: bool,
    /// The arguments of k3s, if the Node runs it.
    pub(super) k3s: Option<Vec<String>>,
    /// overlayd's record of the protections that it has used on the Node.
    pub(super) protection: Record,
    pub(super) acknowledged: Acknowledgements,
}

impl KubeNode {
    pub(super) fn read(node: &Value) -> Self {
        let labels = &node["metadata"]["labels"];
        let annotations = &node["metadata"]["annotations"];
        let record =
            annotations.as_object().into_iter().flatten().find(|(key, _)| key.ends_with(RECORD_ANNOTATION));
        Self {
            name: name(node).to_owned(),
            is_up: ["True", "False"].contains(&text(&condition(node, "Ready")["status"])),
            is_ready: condition(node, "Ready")["status"] == "True",
            lacks_network: condition(node, "Ready")["status"] == "False"
                && text(&condition(node, "Ready")["message"]).contains("NetworkReady=false"),
            is_linux: labels["kubernetes.io/os"] != "windows",
            has_control_plane: labels.get("node-role.kubernetes.io/control-plane").is_some(),
            pod_cidrs: string_list(&node["spec"]["podCIDRs"]),
            is_announced: annotations["flannel.alpha.coreos.com/kube-subnet-manager"] == "true",
            had_flannel: annotations["flannel.alpha.coreos.com/backend-type"].is_string(),
            k3s: serde_json::from_str(text(&annotations["k3s.io/node-args"])).ok(),
            protection: record
                .and_then(|(_, json)| serde_json::from_str(text(json)).ok())
                .unwrap_or_default(),
            acknowledged: Acknowledgements::parse(text(&annotations[ACKNOWLEDGED_ANNOTATION])),
        }
    }
}

/// Converts a JSON array to a list of strings.
pub(super) fn string_list(list: &Value) -> Vec<String> {
    items(list).iter().map(|word| text(word).to_owned()).collect()
}

/// Returns the value of `flag` in an argument list.
pub(super) fn flag<'a>(args: &'a [String], flag: &str) -> Option<&'a str> {
    args.iter().enumerate().find_map(|(at, argument)| match argument.strip_prefix(flag)? {
        "" => args.get(at + 1).map(String::as_str),
        rest => rest.strip_prefix('='),
    })
}

pub(super) fn full_name(object: &Value) -> String {
    format!("{}/{}", text(&object["metadata"]["namespace"]), name(object))
}

pub(super) fn containers(template: &Value) -> &[Value] {
    items(&template["spec"]["containers"])
}

/// Returns the name of a container's image, without its registry, tag and digest.
pub(super) fn image_name(container: &Value) -> &str {
    base_name(text(&container["image"])).split([':', '@']).next().unwrap_or_default()
}

fn base_name(path: &str) -> &str {
    path.rsplit_once('/').map_or(path, |(_, name)| name)
}

fn is_daemon(program: &str) -> bool {
    matches!(base_name(program), "flanneld" | "overlayd")
}

/// Returns the name of the flag in an argument such as `--name=value`.
fn flag_name(argument: &str) -> Option<&str> {
    argument.strip_prefix('-')?.trim_start_matches('-').split('=').next()
}

/// Returns the index of the container that runs flanneld or overlayd. It is not enough that a container
/// mentions them, as log collectors and exporters do.
pub(super) fn daemon_index(template: &Value) -> Option<usize> {
    let has_image = |container: &Value| matches!(image_name(container), "flannel" | "weft");
    let runs_directly = |container: &Value| match container["command"][0].as_str() {
        Some(program) => is_daemon(program),
        None => {
            has_image(container)
                || string_list(&container["args"])
                    .iter()
                    .any(|argument| flag_name(argument) == Some("kube-subnet-mgr"))
        }
    };
    let runs_through_wrapper = |container: &Value| {
        let line = [string_list(&container["command"]), string_list(&container["args"])].concat().join(" ");
        let words = || line.split([' ', '\t', '\n', ';']);
        let has_flag = words().any(|word| matches!(flag_name(word), Some("kube-subnet-mgr" | "ip-masq")));
        // Two of the three signs must agree.
        let signs = [has_image(container), words().any(is_daemon), has_flag];
        signs.into_iter().filter(|sign| *sign).count() >= 2
    };
    let all = containers(template);
    all.iter().position(runs_directly).or_else(|| all.iter().position(runs_through_wrapper))
}

/// Returns whether a DaemonSet's pods run only on Windows.
fn is_for_windows(set: &Value) -> bool {
    let spec = &set["spec"]["template"]["spec"];
    let labels = ["kubernetes.io/os", "beta.kubernetes.io/os"];
    let required = &spec["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
    let terms = items(&required["nodeSelectorTerms"]);
    let selects_windows = |expression: &Value| {
        labels.contains(&text(&expression["key"]))
            && expression["operator"] == "In"
            && string_list(&expression["values"]) == ["windows"]
    };
    spec["os"]["name"] == "windows"
        || labels.into_iter().any(|label| spec["nodeSelector"][label] == "windows")
        || !terms.is_empty()
            && terms.iter().all(|term| items(&term["matchExpressions"]).iter().any(selects_windows))
}

/// Returns the DaemonSet of flannel or Weft, or `None` if the cluster has no pod network. `chosen` is the
/// value of `--daemonset`.
///
/// # Errors
/// Fails if the pod network cannot be replaced, or if the DaemonSet cannot be determined.
pub(super) fn daemon_set<'a>(
    sets: &'a [Value],
    nodes: &[KubeNode],
    chosen: Option<&str>,
) -> Result<Option<&'a Value>> {
    let template = |set: &'a Value| &set["spec"]["template"];
    let is_idle = |set: &Value| {
        set["status"]["observedGeneration"].is_u64() && set["status"]["desiredNumberScheduled"] == 0
    };
    let other_network = |set: &'a Value| {
        let has =
            |wanted: &str| containers(template(set)).iter().any(|container| container["name"] == wanted);
        // Any workload may have such a name, but a pod network also needs the host's network namespace.
        let is_active = template(set)["spec"]["hostNetwork"] == true && !is_idle(set);
        OTHER_NETWORKS
            .into_iter()
            .find(|(container, _)| is_active && has(container))
            .map(|(_, network)| (set, network))
    };
    let mut candidates: Vec<&Value> =
        sets.iter().filter(|set| daemon_index(template(set)).is_some() && !is_for_windows(set)).collect();
    if let Some(chosen) = chosen {
        let all = candidates.iter().map(|set| full_name(set)).collect::<Vec<_>>().join(", ");
        candidates.retain(|set| full_name(set) == chosen);
        ensure!(
            !candidates.is_empty(),
            "--daemonset {chosen}: no such DaemonSet runs flannel. These do: {all}"
        );
    }
    // Early flannel manifests have one DaemonSet for each CPU architecture. Ignore those without pods.
    if candidates.iter().any(|set| !is_idle(set)) {
        candidates.retain(|set| !is_idle(set));
    }
    match candidates[..] {
        [set] if other_network(set).is_some() => bail!(
            "the DaemonSet {} is Canal, in which Calico starts the pods and enforces their policies. Weft \
             cannot replace that. If you need no policies, move the cluster to plain flannel first",
            full_name(set)
        ),
        [set] => return Ok(Some(set)),
        [] => {}
        _ => {
            let all: Vec<String> = candidates.iter().map(|set| full_name(set)).collect();
            bail!(
                "several DaemonSets run flannel: {}. Switch them one at a time with --daemonset",
                all.join(", ")
            );
        }
    }
    if let Some((set, network)) = sets.iter().find_map(other_network) {
        bail!(
            "the pod network is {network} (DaemonSet {}), and Weft replaces only flannel. Drain the Nodes, \
             remove it as its documentation describes, and run this command again",
            full_name(set)
        );
    }
    check_no_host_flannel(nodes).map(|()| None)
}

/// Checks that no flannel runs outside of pods.
fn check_no_host_flannel(nodes: &[KubeNode]) -> Result<()> {
    let k3s: Vec<&Vec<String>> = nodes.iter().filter_map(|node| node.k3s.as_ref()).collect();
    if !k3s.is_empty() {
        ensure!(
            k3s.iter().any(|line| flag(line, "--flannel-backend") == Some("none")),
            "k3s runs flannel inside its own process, where it cannot be replaced. Start all its servers \
             with --flannel-backend=none, restart its agents, put the standard CNI plugins into \
             /opt/cni/bin, and run this command again"
        );
        return Ok(());
    }
    let announced: Vec<&str> =
        nodes.iter().filter(|node| node.is_announced && node.is_linux).map(|node| &*node.name).collect();
    ensure!(
        announced.is_empty(),
        "no DaemonSet runs flannel, but it has announced {}. If it runs as a service on the hosts, replace \
         it there (`cli help migration`). If it was removed, delete its annotation: kubectl annotate nodes \
         --all flannel.alpha.coreos.com/kube-subnet-manager-",
        english_list(announced.iter().copied())
    );
    Ok(())
}

/// Parses the arguments and environment of flanneld's `container` as overlayd would. Values that only the
/// kubelet can expand are omitted.
///
/// # Errors
/// Fails if overlayd would not start with these settings.
pub(super) fn settings(container: &Value) -> Result<Box<Config>> {
    let command = string_list(&container["command"]);
    if let Some(program) = command.first().filter(|program| !is_daemon(program)) {
        bail!(
            "it starts flanneld through {program:?}, so its flags are unknown: make /opt/bin/flanneld the \
             container's command"
        );
    }
    let mut arguments: Vec<String> = Vec::new();
    for argument in command.into_iter().skip(1).chain(string_list(&container["args"])) {
        // Drop each argument that contains a `$(VARIABLE)`. If it is the value of a flag, drop the flag too.
        match (argument.contains("$("), argument.starts_with('-')) {
            (false, _) => arguments.push(argument),
            (true, false) => drop(arguments.pop()),
            (true, true) => {}
        }
    }
    let env = |wanted: &str| {
        let variable = items(&container["env"]).iter().rfind(|variable| variable["name"] == wanted);
        let value =
            variable.and_then(|variable| variable["value"].as_str()).filter(|value| !value.contains("$("));
        value.or((wanted == "NODE_NAME").then_some("node")).map(str::to_owned)
    };
    match config::parse(&arguments, &env).context("overlayd does not accept its flags")? {
        Command::Run(config) => Ok(config),
        _ => Err(anyhow!("its flags do not start the daemon")),
    }
}

/// Returns the ConfigMap and the key that are mounted at `file` in `container`.
pub(super) fn config_source<'a>(
    template: &'a Value,
    container: &'a Value,
    file: &'a str,
) -> Option<(&'a str, &'a str)> {
    items(&container["volumeMounts"]).iter().find_map(|mount| {
        let rest = file.strip_prefix(text(&mount["mountPath"]).trim_end_matches('/'))?;
        let key = if rest.is_empty() { mount["subPath"].as_str()? } else { rest.strip_prefix('/')? };
        let map = &items(&template["spec"]["volumes"])
            .iter()
            .find(|volume| volume["name"] == mount["name"])?["configMap"];
        let renamed = items(&map["items"]).iter().find(|item| item["path"] == key);
        Some((map["name"].as_str()?, renamed.map_or(key, |item| text(&item["key"]))))
    })
}

/// The tool that manages a DaemonSet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Manager {
    Unmanaged,
    /// Helm, which leaves the objects unchanged until the next `helm upgrade` of this release.
    Helm {
        namespace: String,
        release: String,
    },
    /// A controller that reverts changes automatically.
    Controller(String),
}

impl Manager {
    pub(super) fn detect(set: &Value) -> Self {
        let metadata = &set["metadata"];
        let label_or_annotation =
            |key: &str| metadata["labels"][key].as_str().or(metadata["annotations"][key].as_str());
        let owner = items(&metadata["ownerReferences"])
            .first()
            .map(|owner| format!("the {} {}", text(&owner["kind"]), text(&owner["name"])));
        let known =
            CONTROLLERS.into_iter().find(|(key, _)| label_or_annotation(key).is_some()).map(|(_, name)| name);
        let addons = (label_or_annotation("addonmanager.kubernetes.io/mode") == Some("Reconcile"))
            .then_some("the addon manager");
        let writer = FIELD_MANAGERS
            .into_iter()
            .find(|(manager, _)| {
                items(&metadata["managedFields"]).iter().any(|entry| entry["manager"] == *manager)
            })
            .map(|(manager, name)| format!("{name} (the field manager {manager})"));
        if let Some(controller) = owner.or(known.or(addons).map(str::to_owned)).or(writer) {
            return Self::Controller(controller);
        }
        match label_or_annotation("meta.helm.sh/release-namespace")
            .zip(label_or_annotation("meta.helm.sh/release-name"))
        {
            Some((namespace, release)) => {
                Self::Helm { namespace: namespace.to_owned(), release: release.to_owned() }
            }
            None => Self::Unmanaged,
        }
    }
}

/// Returns the Helm values that make a chart use the images of `template`. flannel's chart has used two keys
/// for the plugin image, and ignores the one that it does not know, so both are set.
pub(super) fn helm_values(set: &Value, template: &Value) -> Vec<String> {
    let image = daemon_index(template).map_or_default(|at| text(&containers(template)[at]["image"]));
    if set["metadata"]["labels"]["app.kubernetes.io/name"] == "weft" {
        return vec![format!("image={image}")];
    }
    let plugin = items(&template["spec"]["initContainers"])
        .iter()
        .find(|container| container["name"] == "install-cni-plugin");
    let plugin = plugin.map_or(image, |container| text(&container["image"]));
    let values = |(key, image): (&str, &str)| {
        let (repository, tag) =
            image.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).unwrap_or((image, "latest"));
        [format!("flannel.{key}.repository={repository}"), format!("flannel.{key}.tag={tag}")]
    };
    [("image", image), ("image_cni", plugin), ("flannel_cni.image", plugin)]
        .into_iter()
        .flat_map(values)
        .collect()
}
