//! Finds the Nodes on which pod network setup fails, for `cli health --kube`.
//!
//! Only the container runtime knows which CNI plugins it can find, so this module reads the runtime's errors
//! from the pods' events.

use std::collections::{BTreeMap, BTreeSet};

use cli_common::{
    kube::{Api, KubeError, condition, text},
    output::quoted,
};
use serde_json::Value;

/// The CNI plugins that flannel's CNI configuration requires on the host.
const STANDARD_PLUGINS: [&str; 4] = ["bridge", "host-local", "loopback", "portmap"];

/// A `FailedCreatePodSandBox` event.
struct Failure {
    pod_uid: String,
    time: String,
    message: String,
}

/// Returns the names of the Nodes on which a pod is still waiting for its sandbox, each with the latest
/// reason.
pub(crate) async fn without_network(api: &Api) -> Result<BTreeMap<String, String>, KubeError> {
    let read = |event: &Value| {
        let pod_uid = text(&event["involvedObject"]["uid"]).to_owned();
        Some(Failure {
            pod_uid,
            time: text(&event["lastTimestamp"]).to_owned(),
            message: text(&event["message"]).to_owned(),
        })
    };
    let mut failures =
        api.list("/api/v1/events", &[("fieldSelector", "reason=FailedCreatePodSandBox")], read).await?;
    if failures.is_empty() {
        return Ok(BTreeMap::new());
    }
    // Events remain for an hour after the fault is fixed, so check that the pods are still waiting.
    let failed: BTreeSet<String> = failures.iter().map(|failure| failure.pod_uid.clone()).collect();
    let read = |pod: &Value| {
        let uid = text(&pod["metadata"]["uid"]).to_owned();
        let is_waiting =
            failed.contains(&uid) && condition(pod, "PodReadyToStartContainers")["status"] != "True";
        is_waiting.then(|| (uid, text(&pod["spec"]["nodeName"]).to_owned()))
    };
    let nodes: BTreeMap<String, String> = api
        .list("/api/v1/pods", &[("fieldSelector", "status.phase=Pending")], read)
        .await?
        .into_iter()
        .collect();
    failures.sort_by(|a, b| a.time.cmp(&b.time));
    Ok(failures
        .iter()
        .filter_map(|failure| {
            Some((nodes.get(&failure.pod_uid)?.clone(), describe_failure(&failure.message)))
        })
        .collect())
}

/// Turns an event's message into a problem description, with a fix if a known plugin is missing.
fn describe_failure(message: &str) -> String {
    match missing_plugin(message) {
        Some(("flannel", directories)) => format!(
            "pods do not start, because the CNI plugin flannel is not in {}: the DaemonSet copies it to \
             /opt/cni/bin, so have the container runtime look there (containerd: bin_dir)",
            quoted(directories)
        ),
        Some((plugin, directories)) if STANDARD_PLUGINS.contains(&plugin) => format!(
            "pods do not start, because the CNI plugin {plugin} is not in {}: install the standard plugins \
             there (containernetworking-plugins)",
            quoted(directories)
        ),
        _ => format!("pods do not start: {}", quoted(message)),
    }
}

/// Extracts the plugin and the directories from `failed to find plugin "bridge" in path [/opt/cni/bin]`.
/// Weft's own plugin omits the brackets.
fn missing_plugin(message: &str) -> Option<(&str, &str)> {
    let (plugin, rest) = message.split_once("failed to find plugin ")?.1.split_once(" in path ")?;
    Some((
        plugin.trim_matches(['"', '\\']),
        rest.trim_start_matches('[').split(']').next()?.split(": ").next()?,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_plugin_is_named_and_other_reasons_are_quoted() {
        let describe = |plugin: &str| {
            describe_failure(&format!(
                r#"failed (add): failed to find plugin "{plugin}" in path [/usr/lib/cni]"#
            ))
        };
        assert!(describe("bridge").contains(r#"plugin bridge is not in "/usr/lib/cni": install"#));
        assert_eq!(
            missing_plugin(r#"failed to find plugin "bridge" in path /a:/b: install"#),
            Some(("bridge", "/a:/b"))
        );
        assert!(describe("flannel").contains("bin_dir"));
        assert!(describe("x: run reboot").starts_with("pods do not start: \"failed"));
    }
}
