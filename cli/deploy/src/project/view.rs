//! A typed view of the settings that Weft reads in a resolved project. This module performs no I/O.
//!
//! Compose prints each setting in one form, so the short forms do not occur. The view is only for reading:
//! definitions and their revisions come from the [document](super::document), which also has all other keys.
//! A test checks that each field is named after a key of Compose.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Project {
    pub(crate) name: Option<String>,
    #[serde(deserialize_with = "entries")]
    pub(crate) services: BTreeMap<String, Service>,
    #[serde(deserialize_with = "entries")]
    pub(crate) networks: BTreeMap<String, Network>,
    #[serde(deserialize_with = "entries")]
    pub(crate) volumes: BTreeMap<String, Volume>,
    #[serde(deserialize_with = "entries")]
    pub(crate) secrets: BTreeMap<String, Content>,
    #[serde(deserialize_with = "entries")]
    pub(crate) configs: BTreeMap<String, Content>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Service {
    pub(crate) image: Option<String>,
    pub(crate) build: Option<Build>,
    pub(crate) platform: Option<String>,
    pub(crate) pull_policy: PullPolicy,
    pub(crate) profiles: Vec<String>,
    pub(crate) container_name: Option<String>,
    #[serde(deserialize_with = "entries")]
    pub(crate) labels: BTreeMap<String, String>,
    #[serde(deserialize_with = "entries")]
    pub(crate) depends_on: BTreeMap<String, Dependency>,
    pub(crate) links: Vec<String>,
    pub(crate) healthcheck: Healthcheck,
    restart: Option<String>,
    scale: Option<u64>,
    pub(crate) deploy: Deploy,
    pub(crate) pre_start: Vec<Value>,

    pub(crate) network_mode: Option<String>,
    ipc: Option<String>,
    pid: Option<String>,
    #[serde(deserialize_with = "entries")]
    pub(crate) networks: BTreeMap<String, Attachment>,
    mac_address: Option<String>,
    pub(crate) ports: Vec<Port>,
    pub(crate) expose: Vec<Value>,

    pub(crate) volumes: Vec<Mount>,
    volumes_from: Vec<String>,
    pub(crate) tmpfs: Vec<String>,
    pub(crate) devices: Vec<Value>,
    pub(crate) secrets: Vec<Grant>,
    pub(crate) configs: Vec<Grant>,

    // Compose passes these on as the operator has written them.
    #[serde(rename = "x-hosts")]
    pub(crate) hosts: Value,
    #[serde(rename = "x-publish")]
    pub(crate) publish: Value,
    #[serde(rename = "x-domains")]
    pub(crate) domains: Value,
    #[serde(rename = "x-backup")]
    pub(crate) backup: Value,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Build {
    pub(crate) context: String,
    pub(crate) dockerfile: Option<String>,
    pub(crate) dockerfile_inline: Option<String>,
    pub(crate) additional_contexts: BTreeMap<String, String>,
    pub(crate) args: BTreeMap<String, Value>,
    pub(crate) secrets: Vec<Grant>,
    pub(crate) ssh: Vec<String>,
    pub(crate) pull: bool,
    pub(crate) no_cache: bool,
    pub(crate) no_cache_filter: Vec<String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum PullPolicy {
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
pub(crate) struct Dependency {
    pub(crate) condition: Condition,
    pub(crate) restart: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Condition {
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
pub(crate) struct Healthcheck {
    pub(crate) test: Value,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Deploy {
    replicas: Option<u64>,
    restart_policy: Option<RestartPolicy>,
    pub(crate) update_config: UpdateConfig,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct RestartPolicy {
    condition: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct UpdateConfig {
    pub(crate) order: Option<Order>,
    pub(crate) parallelism: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Order {
    StartFirst,
    StopFirst,
}

/// The settings of a service in one network.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Attachment {
    pub(crate) aliases: Vec<String>,
    ipv4_address: Option<String>,
    ipv6_address: Option<String>,
    link_local_ips: Vec<String>,
    mac_address: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Port {
    pub(crate) host_ip: String,
    published: String,
    pub(crate) target: u32,
    protocol: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Mount {
    #[serde(rename = "type")]
    pub(crate) kind: MountKind,
    /// A path, or the key of a volume. It is empty for an anonymous volume.
    pub(crate) source: String,
    pub(crate) target: String,
    pub(crate) read_only: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum MountKind {
    Bind,
    Volume,
    /// The type `tmpfs`, or one that [`super::keys`] names or refuses.
    #[default]
    #[serde(rename = "tmpfs", other)]
    WithoutData,
}

/// A service's use of a secret or a config.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Grant {
    pub(crate) source: String,
    pub(crate) target: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Network {
    pub(crate) name: String,
    pub(crate) driver: Option<String>,
    pub(crate) external: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Volume {
    pub(crate) name: Option<String>,
    pub(crate) driver: Option<String>,
    pub(crate) driver_opts: Value,
}

/// The origin of a secret or a config.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Content {
    pub(crate) file: Option<String>,
    pub(crate) environment: Option<String>,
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

impl Project {
    /// Reads a document. Null is a project without services.
    pub(crate) fn read(document: &Value) -> Result<Self> {
        let project = Option::deserialize(document).context(
            "the output of `compose config` has a form that this release of Weft cannot read: upgrade Weft",
        )?;
        Ok(project.unwrap_or_default())
    }

    pub(crate) fn contents(&self) -> impl Iterator<Item = &Content> {
        self.secrets.values().chain(self.configs.values())
    }

    /// Returns the environment variables from which secrets and configs take their contents.
    pub(crate) fn content_variables(&self) -> BTreeSet<String> {
        self.contents().filter_map(|content| content.environment.clone()).collect()
    }
}

impl Service {
    /// Returns the number of replicas on each host.
    pub(crate) fn replicas(&self) -> u64 {
        self.deploy.replicas.or(self.scale).unwrap_or(1)
    }

    pub(crate) fn restart_policy(&self) -> &str {
        // Compose ignores `restart` even if the long form has no condition.
        let policy = self.deploy.restart_policy.as_ref().map_or(&self.restart, |long| &long.condition);
        match policy.as_deref() {
            None | Some("none") => "no",
            Some(policy) => policy,
        }
    }

    /// Returns the services whose namespaces or volumes this one joins.
    pub(crate) fn joined(&self) -> BTreeSet<String> {
        let modes = [&self.network_mode, &self.ipc, &self.pid].into_iter().flatten();
        let namespaces = modes.filter_map(|mode| mode.strip_prefix("service:"));

        let services = self.volumes_from.iter().filter(|source| !source.starts_with("container:"));
        let volumes = services.filter_map(|source| source.split(':').next());
        namespaces.chain(volumes).map(str::to_owned).collect()
    }

    pub(crate) fn has_mac_address(&self) -> bool {
        self.mac_address.is_some() || self.networks.values().any(|network| network.mac_address.is_some())
    }

    /// Returns whether the service has an address that two replicas on one host cannot share.
    pub(crate) fn has_fixed_address(&self) -> bool {
        let has_ip = |network: &Attachment| {
            network.ipv4_address.is_some()
                || network.ipv6_address.is_some()
                || !network.link_local_ips.is_empty()
        };
        self.has_mac_address() || self.networks.values().any(has_ip)
    }
}

impl Port {
    /// Returns the host's port or range of ports, unless Docker chooses one freely.
    pub(crate) fn fixed(&self) -> Option<&str> {
        Some(self.published.as_str()).filter(|text| !["", "0"].contains(text))
    }

    pub(crate) fn protocol(&self) -> &str {
        self.protocol.as_deref().unwrap_or("tcp")
    }
}

impl Volume {
    pub(crate) fn device(&self) -> Option<&str> {
        self.driver_opts["device"].as_str()
    }
}
