//! A typed view of the settings that Weft reads in a Compose project. This module performs no I/O.
//!
//! Most settings are deserialized from the one form in which Compose prints them. Those that affect the
//! override file may also come straight from the user's files, so `written` reads them in all their forms.
//!
//! The view is only for reading: `cli deploy` takes its definitions and their revisions from the document,
//! which also has all other keys. A test there checks that each field is named after a key of Compose.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

pub(crate) type Settings = BTreeMap<String, Value>;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Project {
    /// The file format version. Compose v1 requires the same version in all files.
    #[serde(skip)]
    pub(crate) version: Option<String>,
    pub name: Option<String>,
    #[serde(deserialize_with = "entries")]
    pub services: BTreeMap<String, Service>,
    #[serde(skip_deserializing)]
    pub networks: BTreeMap<String, Network>,
    #[serde(deserialize_with = "entries")]
    pub volumes: BTreeMap<String, Volume>,
    #[serde(deserialize_with = "entries")]
    pub secrets: BTreeMap<String, Content>,
    #[serde(deserialize_with = "entries")]
    pub configs: BTreeMap<String, Content>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Service {
    pub image: Option<String>,
    pub build: Option<Build>,
    pub platform: Option<String>,
    pub pull_policy: PullPolicy,
    pub profiles: Vec<String>,
    #[serde(deserialize_with = "entries")]
    pub depends_on: BTreeMap<String, Dependency>,
    pub healthcheck: Healthcheck,
    restart: Option<String>,
    scale: Option<u64>,
    pub deploy: Deploy,
    pub pre_start: Vec<Value>,

    ipc: Option<String>,
    pid: Option<String>,
    mac_address: Option<String>,
    pub ports: Vec<Port>,
    pub expose: Vec<Value>,

    pub volumes: Vec<Mount>,
    volumes_from: Vec<String>,
    pub tmpfs: Vec<String>,
    pub devices: Vec<Value>,
    pub secrets: Vec<Grant>,
    pub configs: Vec<Grant>,

    // Compose passes these on as the operator has written them.
    #[serde(rename = "x-hosts")]
    pub hosts: Value,
    #[serde(rename = "x-publish")]
    pub publish: Value,
    #[serde(rename = "x-domains")]
    pub domains: Value,
    #[serde(rename = "x-backup")]
    pub backup: Value,

    #[serde(skip_deserializing)]
    pub container_name: Option<String>,
    #[serde(skip_deserializing)]
    pub(crate) hostname: Option<String>,
    #[serde(skip_deserializing)]
    pub labels: BTreeMap<String, String>,
    #[serde(skip_deserializing)]
    pub network_mode: Option<String>,
    #[serde(skip_deserializing)]
    pub networks: BTreeMap<String, Attachment>,
    #[serde(skip_deserializing)]
    pub links: Vec<String>,
    #[serde(skip_deserializing)]
    pub(crate) external_links: Vec<String>,
    #[serde(skip_deserializing)]
    pub(crate) dns: Vec<String>,
    /// The names of all settings that have a value.
    #[serde(skip)]
    pub(crate) keys: BTreeSet<String>,
    #[serde(skip)]
    pub(crate) has_own_resolv_conf: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Build {
    pub context: String,
    pub dockerfile: Option<String>,
    pub dockerfile_inline: Option<String>,
    pub additional_contexts: BTreeMap<String, String>,
    pub args: BTreeMap<String, Value>,
    pub secrets: Vec<Grant>,
    pub ssh: Vec<String>,
    pub pull: bool,
    pub no_cache: bool,
    pub no_cache_filter: Vec<String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PullPolicy {
    #[default]
    #[serde(alias = "if_not_present")]
    Missing,
    Never,
    Build,
    /// A periodic policy such as `daily` counts as this one, because the hosts do not know when an image was
    /// last pulled.
    #[serde(other)]
    Always,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Dependency {
    pub condition: Condition,
    pub restart: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    #[serde(rename = "service_healthy")]
    Healthy,
    #[serde(rename = "service_completed_successfully")]
    Completed,
    /// The plan names an unknown condition, which counts as this one.
    #[default]
    #[serde(rename = "service_started", other)]
    Started,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Healthcheck {
    pub test: Value,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Deploy {
    replicas: Option<u64>,
    restart_policy: Option<RestartPolicy>,
    pub update_config: UpdateConfig,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct RestartPolicy {
    condition: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct UpdateConfig {
    pub order: Option<Order>,
    pub parallelism: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Order {
    StartFirst,
    StopFirst,
}

/// The settings of a service in one network.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Attachment {
    pub aliases: BTreeSet<Spelling>,
    /// All other settings.
    #[serde(flatten)]
    pub(crate) settings: Settings,
}

/// A value that the override file may have to repeat.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub enum Spelling {
    /// The value as the document has it, with its variables.
    Written(String),
    /// Only the interpolated value is known, which may be secret or differ between hosts.
    Unknown,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Port {
    pub host_ip: String,
    published: String,
    pub target: u32,
    protocol: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Mount {
    #[serde(rename = "type")]
    pub kind: MountKind,
    /// A path, or the key of a volume. It is empty for an anonymous volume.
    pub source: String,
    pub target: String,
    pub read_only: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MountKind {
    Bind,
    Volume,
    /// The type `tmpfs`, or one that `cli deploy` names or refuses.
    #[default]
    #[serde(rename = "tmpfs", other)]
    WithoutData,
}

/// A service's use of a secret or a config.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Grant {
    pub source: String,
    pub target: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize)]
pub struct Network {
    /// The override file discards settings that Weft does not know, so all of them are kept.
    #[serde(flatten)]
    pub(crate) settings: Settings,
    /// The name by which other projects know the network, unless Compose derives it from the project's name.
    #[serde(skip)]
    pub(crate) shared_name: Option<Spelling>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Volume {
    pub name: Option<String>,
    pub driver: Option<String>,
    pub driver_opts: Value,
}

/// The origin of a secret or a config.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Content {
    pub file: Option<String>,
    pub environment: Option<String>,
}

/// Reads a mapping in which null stands for the default, both for itself and for each entry.
fn entries<'de, D, T>(deserializer: D) -> Result<BTreeMap<String, T>, D::Error>
where
    D: Deserializer<'de>,
    T: Default + Deserialize<'de>,
{
    let entries = Option::<BTreeMap<String, Option<T>>>::deserialize(deserializer)?;
    Ok(entries.into_iter().flatten().map(|(key, entry)| (key, entry.unwrap_or_default())).collect())
}

pub(crate) fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        _ => None,
    }
}

impl Project {
    /// Reads a document. Null is a project without services.
    pub fn read(document: &Value) -> Result<Self> {
        let project = Option::deserialize(document).context(
            "the output of `compose config` has a form that this release of Weft cannot read: upgrade Weft",
        )?;

        let mut project: Self = project.unwrap_or_default();
        project.add(document, true);
        Ok(project)
    }

    pub(crate) fn network(&self, key: &str) -> Network {
        self.networks.get(key).cloned().unwrap_or_default()
    }

    /// Returns the service whose network namespace the service `key` uses. That is `key` itself, unless it is
    /// a sidecar.
    pub fn namespace_owner<'a>(&'a self, key: &'a str) -> &'a str {
        let next = |key: &&str| self.services.get(*key)?.network_mode.as_ref()?.strip_prefix("service:");
        std::iter::successors(Some(key), next).take(self.services.len()).last().unwrap_or(key)
    }

    pub fn contents(&self) -> impl Iterator<Item = &Content> {
        self.secrets.values().chain(self.configs.values())
    }

    /// Returns the environment variables from which secrets and configs take their contents.
    pub fn content_variables(&self) -> BTreeSet<String> {
        self.contents().filter_map(|content| content.environment.clone()).collect()
    }
}

impl Service {
    pub(crate) fn has(&self, setting: &str) -> bool {
        self.keys.contains(setting)
    }

    /// Returns the number of replicas on each host.
    pub fn replicas(&self) -> u64 {
        self.deploy.replicas.or(self.scale).unwrap_or(1)
    }

    pub fn restart_policy(&self) -> &str {
        // Compose ignores `restart` even if the long form has no condition.
        let policy = self.deploy.restart_policy.as_ref().map_or(&self.restart, |long| &long.condition);
        match policy.as_deref() {
            None | Some("none") => "no",
            Some(policy) => policy,
        }
    }

    /// Returns the services whose namespaces or volumes this one joins.
    pub fn joined(&self) -> BTreeSet<String> {
        let modes = [&self.network_mode, &self.ipc, &self.pid].into_iter().flatten();
        let namespaces = modes.filter_map(|mode| mode.strip_prefix("service:"));

        let services = self.volumes_from.iter().filter(|source| !source.starts_with("container:"));
        let volumes = services.filter_map(|source| source.split(':').next());
        namespaces.chain(volumes).map(str::to_owned).collect()
    }

    /// Returns the keys of the networks that the service's containers are connected to.
    pub(crate) fn network_keys(&self) -> Vec<&str> {
        if self.network_mode.is_some() || self.has("provider") {
            Vec::new()
        } else if self.networks.is_empty() {
            vec!["default"]
        } else {
            self.networks.keys().map(String::as_str).collect()
        }
    }

    pub fn has_mac_address(&self) -> bool {
        self.mac_address.is_some() || self.networks.values().any(|network| network.has("mac_address"))
    }

    /// Returns whether the service has an address that two replicas on one host cannot share.
    pub fn has_fixed_address(&self) -> bool {
        let has_ip = |network: &Attachment| network.has_fixed_ip() || network.has("link_local_ips");
        self.has_mac_address() || self.networks.values().any(has_ip)
    }
}

impl Attachment {
    fn has(&self, setting: &str) -> bool {
        self.settings.contains_key(setting)
    }

    pub(crate) fn has_fixed_ip(&self) -> bool {
        self.has("ipv4_address") || self.has("ipv6_address")
    }
}

impl Spelling {
    pub fn text(&self) -> Option<&str> {
        if let Self::Written(text) = self { Some(text) } else { None }
    }
}

impl Network {
    pub fn value(&self, setting: &str) -> Option<String> {
        self.settings.get(setting).and_then(scalar)
    }

    pub fn is_on(&self, setting: &str) -> bool {
        let is_true = |text: String| ["true", "yes", "y", "on"].contains(&text.to_ascii_lowercase().as_str());
        self.settings.get(setting).is_some_and(Value::is_object) || self.value(setting).is_some_and(is_true)
    }
}

impl Port {
    /// Returns the host's port or range of ports, unless Docker chooses one freely.
    pub fn fixed(&self) -> Option<&str> {
        Some(self.published.as_str()).filter(|text| !["", "0"].contains(text))
    }

    pub fn protocol(&self) -> &str {
        self.protocol.as_deref().unwrap_or("tcp")
    }
}

impl Volume {
    pub fn device(&self) -> Option<&str> {
        self.driver_opts["device"].as_str()
    }
}
