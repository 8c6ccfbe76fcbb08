//! Edits flannel's pod template so that it runs Weft, for `cli kube install`, and reverts the edits for
//! `uninstall`. This module performs no I/O.
//!
//! Weft's image has the same file paths as flannel's, so only the images have to change. The user's own
//! settings are preserved, including those made after the switch. Throughout this file, `daemon` is the index
//! of the container that runs flanneld or overlayd.

use std::collections::BTreeMap;

use cli_common::kube::{items, text};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::detect::{containers, image_name, string_list};

/// The DaemonSet annotation that holds the [`ChangeRecord`].
pub(super) const RECORD_ANNOTATION: &str = "weft/changes";
/// The DaemonSet annotation that holds the previous [`State`] during a rollout.
pub(super) const BEFORE_ANNOTATION: &str = "weft/before-rollout";

const DAEMON_PATH: &str = "/opt/bin/flanneld";
/// The commands that flannel's init containers run. Weft's image provides them too.
const INSTALLERS: [&str; 2] = ["cp", "/opt/bin/install-conf"];
pub(super) const DATAPATH: &str = "FLANNELD_DATAPATH";
pub(super) const NETWORK_POLICY: &str = "FLANNELD_NETWORK_POLICY";
/// The host mounts that the Rust data path needs, as `(volume name, host path, container path)`.
const MOUNTS: [(&str, &str, &str); 2] =
    [("weft-tun", "/dev/net/tun", "/dev/net/tun"), ("weft-sysctl", "/proc/sys/net", "/host/proc/sys/net")];

/// The changes that `install` has made, so that `uninstall` can revert them. Later releases read this format.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ChangeRecord {
    /// Weft's image.
    image: String,
    /// flannel's original images, keyed by container name. Empty if flannel has never run here.
    pub(super) images: BTreeMap<String, String>,
    /// The original path of flanneld, if it differed from [`DAEMON_PATH`].
    program: Option<String>,
    /// The items that were added to lists, each with the path of its list. Paths are relative to the daemon's
    /// container, except for `volumes`.
    added: Vec<(String, Value)>,
    /// Whether the `weft` role was created.
    pub(super) has_role: bool,
}

/// The parts of a DaemonSet that `cli kube` writes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct State {
    pub(super) template: Value,
    pub(super) strategy: Value,
    pub(super) record: ChangeRecord,
}

fn annotation<T: serde::de::DeserializeOwned>(set: &Value, key: &str) -> Option<T> {
    serde_json::from_str(set["metadata"]["annotations"][key].as_str()?).ok()
}

impl State {
    /// Reads the current state. During a rollout, it contains the user's update strategy instead of the
    /// temporary `OnDelete`.
    pub(super) fn from_daemon_set(set: &Value) -> Self {
        let strategy = match Self::interrupted(set) {
            Some(before) => before.strategy,
            None => set["spec"]["updateStrategy"].clone(),
        };
        Self {
            template: set["spec"]["template"].clone(),
            strategy,
            record: annotation(set, RECORD_ANNOTATION).unwrap_or_default(),
        }
    }

    /// Returns the state from before an unfinished rollout, if there is one.
    pub(super) fn interrupted(set: &Value) -> Option<Self> {
        annotation(set, BEFORE_ANNOTATION)
    }

    /// Returns a copy of `set` with this state applied. If `before` is given, it is saved in an annotation
    /// and the strategy becomes `OnDelete`, so that Kubernetes replaces no pod by itself.
    pub(super) fn applied_to(&self, set: &Value, before: Option<&Self>) -> Value {
        let mut set = set.clone();
        set["spec"]["template"] = self.template.clone();
        set["spec"]["updateStrategy"] =
            if before.is_some() { json!({"type": "OnDelete"}) } else { self.strategy.clone() };

        let mut annotations = set["metadata"]["annotations"].as_object().cloned().unwrap_or_default();
        annotations.remove(RECORD_ANNOTATION);
        if self.record != ChangeRecord::default() {
            annotations.insert(RECORD_ANNOTATION.to_owned(), json!(self.record).to_string().into());
        }
        annotations.remove(BEFORE_ANNOTATION);
        if let Some(before) = before {
            annotations.insert(BEFORE_ANNOTATION.to_owned(), json!(before).to_string().into());
        }
        set["metadata"]["annotations"] = annotations.into();
        set
    }

    /// Returns whether the daemon's container uses Weft's image.
    pub(super) fn runs_weft(&self, daemon: usize) -> bool {
        let container = &containers(&self.template)[daemon];
        let image = text(&container["image"]);
        image == self.record.image
            || image_name(container).starts_with("weft")
            || string_list(&container["args"]).iter().any(|word| word.contains("-saved-subnet-file"))
    }

    /// Sets Weft's `image` on the daemon, and on the init containers that install flannel's CNI plugin and
    /// configuration.
    pub(super) fn set_image(&mut self, daemon: usize, image: &str) {
        let is_switch = !self.runs_weft(daemon);
        let spec = &mut self.template["spec"];
        let old = spec["containers"][daemon]["image"].clone();
        let is_flannel_installer = |container: &Value| {
            let has_flannel_image = container["image"] == old || image_name(container).contains("flannel");
            has_flannel_image && INSTALLERS.contains(&text(&container["command"][0]))
        };
        let mut replace = |container: &mut Value| {
            let old = std::mem::replace(&mut container["image"], image.into());
            if is_switch {
                self.record.images.insert(text(&container["name"]).to_owned(), text(&old).to_owned());
            }
        };

        for container in list_mut(spec, "initContainers") {
            if is_flannel_installer(container) {
                replace(container);
            }
        }

        let container = &mut spec["containers"][daemon];
        replace(container);
        if is_switch
            && let Some(program) = container.pointer_mut("/command/0")
            && *program != DAEMON_PATH
        {
            self.record.program = program.as_str().map(str::to_owned);
            *program = DAEMON_PATH.into();
        }

        if !self.record.images.is_empty() {
            image.clone_into(&mut self.record.image);
        }
    }

    /// Sets an overlayd flag through its environment variable, which flanneld ignores and Helm preserves.
    pub(super) fn set_variable(&mut self, daemon: usize, name: &str, value: &str) {
        let variable = json!({"name": name, "value": value});
        let env = list_mut(&mut self.template["spec"]["containers"][daemon], "env");
        match env.iter_mut().find(|existing| existing["name"] == name) {
            Some(old) => {
                // `undo` finds an added item by its value, so the record must follow the change.
                for (_, item) in &mut self.record.added {
                    if item == old {
                        item.clone_from(&variable);
                    }
                }
                *old = variable;
            }
            None => self.add(daemon, "env", variable),
        }
    }

    /// Returns whether the daemon's container may load eBPF programs.
    fn has_bpf(&self, daemon: usize) -> bool {
        let security = &containers(&self.template)[daemon]["securityContext"];
        security["privileged"] == true || items(&security["capabilities"]["add"]).contains(&json!("BPF"))
    }

    /// Returns whether this or an earlier `install` has added `CAP_BPF`.
    pub(super) fn has_added_bpf(&self) -> bool {
        self.record.added.iter().any(|(_, item)| item == "BPF")
    }

    /// Adds the capability and the mounts that the Rust data path needs, where they are missing.
    pub(super) fn allow_fast_path(&mut self, daemon: usize) {
        let container = containers(&self.template)[daemon].clone();
        if !self.has_bpf(daemon) {
            self.add(daemon, "securityContext/capabilities/add", json!("BPF"));
        }
        for (name, host_path, mount_path) in MOUNTS {
            if !items(&container["volumeMounts"]).iter().any(|mount| mount["mountPath"] == mount_path) {
                self.add(daemon, "volumeMounts", json!({"name": name, "mountPath": mount_path}));
                self.add(
                    daemon,
                    "volumes",
                    json!({"name": name, "hostPath": {"path": host_path, "type": ""}}),
                );
            }
        }
    }

    /// Returns the object that the path `list` is relative to: the pod spec or the daemon's container.
    fn list_root(&mut self, daemon: usize, list: &str) -> &mut Value {
        let spec = &mut self.template["spec"];
        if list == "volumes" { spec } else { &mut spec["containers"][daemon] }
    }

    /// Appends `item` to the list at the path `list`, and records the change.
    fn add(&mut self, daemon: usize, list: &str, item: Value) {
        let target = list.split('/').fold(self.list_root(daemon, list), |value, key| &mut value[key]);
        *target = items(target).iter().chain([&item]).cloned().collect();
        self.record.added.push((list.to_owned(), item));
    }

    /// Reverts all recorded changes.
    pub(super) fn undo(&mut self, daemon: usize) {
        let ChangeRecord { images, program, added, .. } = std::mem::take(&mut self.record);
        for (list, item) in &added {
            remove(self.list_root(daemon, list), list, item);
        }

        for kind in ["initContainers", "containers"] {
            for container in list_mut(&mut self.template["spec"], kind) {
                if let Some(image) = images.get(text(&container["name"])) {
                    container["image"] = image.as_str().into();
                }
            }
        }
        if let Some(command) = self.list_root(daemon, "").pointer_mut("/command/0")
            && let Some(program) = program
        {
            *command = program.into();
        }
    }

    /// Returns one line for each difference between this state and `wanted`.
    pub(super) fn differences(&self, wanted: &Self) -> Vec<String> {
        let mut lines = Vec::new();
        for kind in ["initContainers", "containers"] {
            for (old, new) in
                items(&self.template["spec"][kind]).iter().zip(items(&wanted.template["spec"][kind]))
            {
                let name = text(&old["name"]);
                for (what, pointer) in [("image", "/image"), ("command", "/command/0")] {
                    if let (Some(old), Some(new)) = (old.pointer(pointer), new.pointer(pointer))
                        && old != new
                    {
                        lines.push(format!("{name}: {what} {} -> {}", text(old), text(new)));
                    }
                }
                for (verb, container, other) in [("remove", old, new), ("add", new, old)] {
                    let other_settings = describe_settings(other);
                    let mut settings = describe_settings(container);
                    settings.retain(|setting| !other_settings.contains(setting));
                    if !settings.is_empty() {
                        lines.push(format!("{name}: {verb} {}", settings.join(", ")));
                    }
                }
            }
        }
        lines
    }
}

/// Describes a container's environment variables, capabilities and mounts.
fn describe_settings(container: &Value) -> Vec<String> {
    let variables = items(&container["env"])
        .iter()
        .map(|variable| format!("{}={}", text(&variable["name"]), text(&variable["value"])));
    let capabilities = items(&container["securityContext"]["capabilities"]["add"])
        .iter()
        .map(|capability| format!("CAP_{}", text(capability)));
    let mounts = items(&container["volumeMounts"])
        .iter()
        .map(|mount| format!("the mount {}", text(&mount["mountPath"])));
    variables.chain(capabilities).chain(mounts).collect()
}

fn list_mut<'a>(object: &'a mut Value, key: &str) -> &'a mut [Value] {
    object.get_mut(key).and_then(Value::as_array_mut).map_or_default(Vec::as_mut_slice)
}

/// Removes `item` from the list at `path`, and then any list or object along the path that has become empty.
fn remove(object: &mut Value, path: &str, item: &Value) {
    let (key, rest) = path.split_once('/').unwrap_or((path, ""));
    let Some(map) = object.as_object_mut() else { return };
    match map.get_mut(key) {
        Some(Value::Array(list)) => list.retain(|existing| existing != item),
        Some(inner) => remove(inner, rest, item),
        None => {}
    }

    let is_empty = |value: &Value| *value == json!([]) || *value == json!({});
    map.retain(|name, value| name != key || !is_empty(value));
}
