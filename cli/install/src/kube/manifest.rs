//! Builds the Kubernetes objects for a cluster without a pod network from `packaging/kube-weft.yml`, and
//! determines the cluster's pod CIDR. `cli kube install` applies the objects; this module performs no I/O.

use anyhow::{Result, anyhow, bail, ensure};
use cli_common::{
    kube::{CONFIG_MAP, items, text},
    network_config::{Setting, edit},
    section::english_list,
};
use overlay_kube::{Node, network_config};
use overlay_types::{Family, Subnet};
use serde_json::{Value, json};
use weft_common::yaml::documents;

use super::detect::{KubeNode, flag, string_list};

const MANIFEST: &str = include_str!("../../../../packaging/kube-weft.yml");

/// The comment prefix of the manifest lines that are enabled to enforce NetworkPolicies.
const POLICY_LINE_PREFIX: &str = "#policies ";

/// The role with the permissions for NetworkPolicies that is added to a running network. It is separate
/// because Helm or `kubectl apply` may reset the role `weft`, and leave enforcement on.
pub(super) const POLICY_ROLE: &str = "weft-network-policy";

fn manifest(enforces_policies: bool) -> Vec<Value> {
    let text = MANIFEST.replace(POLICY_LINE_PREFIX, if enforces_policies { "" } else { "#" });
    let mut objects = documents(&text).unwrap_or_default();
    for metadata in objects.iter_mut().filter_map(|object| object["metadata"].as_object_mut()) {
        // The manifest has this field only to keep kubectl from overwriting objects.
        metadata.remove("uid");
    }
    objects
}

/// Returns the roles that overlayd needs, and their bindings to a service account.
pub(super) fn roles(namespace: &str, account: &str, enforces_policies: bool) -> Vec<Value> {
    let role = |name: &str, enforces_policies| {
        let mut objects = manifest(enforces_policies);
        objects.retain(|object| text(&object["kind"]).starts_with("ClusterRole"));
        for object in &mut objects {
            object["metadata"]["name"] = name.into();
            if object["kind"] == "ClusterRoleBinding" {
                object["roleRef"]["name"] = name.into();
                object["subjects"] =
                    json!([{"kind": "ServiceAccount", "name": account, "namespace": namespace}]);
            }
        }
        objects
    };
    [role("weft", false), if enforces_policies { role(POLICY_ROLE, true) } else { Vec::new() }].concat()
}

/// Returns the `existing` config of a network whose DaemonSet was deleted, if a new DaemonSet should keep it.
///
/// # Errors
/// Fails if the config does not fit `networks`, and replacing it would end encryption.
pub(super) fn kept_config(
    existing: &str,
    networks: &[Subnet],
    datapath: Option<&str>,
) -> Result<Option<String>> {
    let Ok((config, normalized)) = network_config(existing) else { return Ok(None) };
    if !networks.iter().all(|network| config.networks().any(|configured| configured == *network)) {
        ensure!(
            !config.backend.is_encrypted(),
            "the ConfigMap {CONFIG_MAP} has an encrypted network with a different pod CIDR: correct or \
             delete it"
        );
        return Ok(None);
    }
    let Some(datapath) = datapath else { return Ok(Some(existing.to_owned())) };
    Ok(Some(edit(&normalized, &[Setting("Backend.Datapath".to_owned(), Some(datapath.into()))])?.text))
}

/// Returns all objects to create, with the DaemonSet last.
///
/// # Errors
/// Fails if overlayd would reject `networks`.
pub(super) fn objects(
    image: &str,
    networks: &[Subnet],
    datapath: &str,
    enforces_policies: bool,
) -> Result<Vec<Value>> {
    let network_for = |family| networks.iter().find(|network| network.family() == family);
    let mut config = json!({"Backend": {"Type": "vxlan", "Datapath": datapath}});
    match network_for(Family::V4) {
        Some(network) => config["Network"] = json!(network),
        None => config["EnableIPv4"] = false.into(),
    }
    if let Some(network) = network_for(Family::V6) {
        config["EnableIPv6"] = true.into();
        config["IPv6Network"] = json!(network);
    }
    network_config(&config.to_string()).map_err(|error| anyhow!("the pod CIDR cannot be used: {error}"))?;
    let mut objects = manifest(enforces_policies);
    for object in &mut objects {
        if let Some(file) = object.pointer_mut("/data/net-conf.json") {
            *file = format!("{config}\n").into();
        }
        for kind in ["initContainers", "containers"] {
            let list =
                object.pointer_mut(&format!("/spec/template/spec/{kind}")).and_then(Value::as_array_mut);
            list.into_iter().flatten().for_each(|container| container["image"] = image.into());
        }
    }
    Ok(objects)
}

/// Returns the cluster's pod CIDRs and the name of the component that specifies them. `pods` are the pods of
/// kube-controller-manager, and `kubeadm` is kubeadm's ConfigMap.
pub(super) fn pod_range(
    pods: &[Value],
    kubeadm: &Value,
    nodes: &[KubeNode],
) -> Option<(Vec<Subnet>, &'static str)> {
    let containers = pods.iter().flat_map(|pod| items(&pod["spec"]["containers"]));
    let mut lines = containers
        .map(|container| [string_list(&container["command"]), string_list(&container["args"])].concat());
    let manager_cidr = lines.find_map(|line| Some(flag(&line, "--cluster-cidr")?.to_owned()));
    let settings = documents(text(&kubeadm["data"]["ClusterConfiguration"])).unwrap_or_default();
    let kubeadm_cidr =
        settings.first().and_then(|settings| Some(settings["networking"]["podSubnet"].as_str()?.to_owned()));
    let server = nodes
        .iter()
        .filter_map(|node| node.k3s.as_ref())
        .find(|line| line.iter().any(|word| word == "server"));
    let k3s_cidr = server.map(|line| flag(line, "--cluster-cidr").unwrap_or("10.42.0.0/16").to_owned());
    let candidates =
        [(manager_cidr, "kube-controller-manager"), (kubeadm_cidr, "kubeadm"), (k3s_cidr, "k3s")];
    candidates.into_iter().find_map(|(text, source)| {
        Some((text?.split(',').map(Node::parse_cidr).collect::<Option<_>>()?, source))
    })
}

/// Checks that every Node has a podCIDR in each of the `networks`.
pub(super) fn check_pod_cidrs(networks: &[Subnet], nodes: &[KubeNode]) -> Result<()> {
    let nodes = || nodes.iter().filter(|node| node.is_linux);
    let without_cidr: Vec<&str> =
        nodes().filter(|node| node.pod_cidrs.is_empty()).map(|node| &*node.name).collect();
    ensure!(
        without_cidr.is_empty(),
        "there is no podCIDR for {}: start kube-controller-manager with --allocate-node-cidrs and \
         --cluster-cidr (kubeadm: podSubnet)",
        english_list(without_cidr.iter().copied())
    );
    for network in networks {
        let is_inside =
            |cidr: &String| Node::parse_cidr(cidr).is_some_and(|subnet| network.contains_subnet(subnet));
        if let Some(KubeNode { name, pod_cidrs, .. }) =
            nodes().find(|node| !node.pod_cidrs.iter().any(is_inside))
        {
            bail!(
                "the Node {name} has {}, and nothing inside {network}: pass the correct range with --network",
                pod_cidrs.join(",")
            );
        }
    }
    Ok(())
}

/// Returns the patch that gives `existing` the data, rules or subjects of `wanted`, or `None` if no patch is
/// needed. The patch never removes a permission.
pub(super) fn additive_patch(existing: &Value, wanted: &Value) -> Option<Value> {
    if let Some(data) = wanted.get("data") {
        return Some(json!({"data": data}));
    }
    let key = ["rules", "subjects"].into_iter().find(|key| wanted.get(key).is_some())?;
    let current = items(&existing[key]);
    let required = items(&wanted[key]);
    let all: Vec<&Value> =
        current.iter().chain(required.iter().filter(|wanted| !current.contains(wanted))).collect();
    let metadata = json!({"resourceVersion": existing["metadata"]["resourceVersion"]});
    (all.len() > current.len()).then(|| json!({"metadata": metadata, key: all}))
}
