//! The Docker Engine API's response to `GET /containers/ID/json`, which `docker inspect` prints. Many fields
//! are optional, because Go encodes empty collections as `null`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

pub use super::mounts::Mount;

/// A response that does not have the expected format. serde's message is omitted, because it may quote a
/// container's environment.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("its answer is not {0}")]
pub struct InvalidResponse(pub(super) &'static str);

/// A full container ID. It has exactly 64 hexadecimal digits, so it is safe to use in a URL.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "String")]
pub struct FullId(String);

impl FullId {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the short ID that `docker ps` shows.
    pub fn short(&self) -> &str {
        &self.0[..12]
    }
}

impl TryFrom<String> for FullId {
    type Error = InvalidResponse;

    fn try_from(text: String) -> Result<Self, InvalidResponse> {
        let is_id = text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_id.then_some(Self(text)).ok_or(InvalidResponse("the ID of a container"))
    }
}

/// A container, running or not. It does not implement `Debug`, because its environment may contain secrets.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct InspectedContainer {
    pub id: FullId,
    pub(super) name: String,
    pub(super) created: Option<String>,
    pub(super) args: Option<Vec<String>>,
    #[serde(rename = "Image")]
    pub image_id: Option<String>,
    pub state: State,
    #[serde(default)]
    pub restart_count: u64,
    pub config: Option<Config>,
    pub host_config: Option<HostConfig>,
    pub mounts: Option<Vec<Mount>>,
    pub(super) network_settings: Option<NetworkSettings>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct State {
    pub status: String,
    #[serde(default)]
    pub exit_code: i64,
    /// Why the last start has failed.
    #[serde(default)]
    pub error: String,
    #[serde(default)]
    pub(super) pid: u32,
    pub started_at: Option<String>,
    pub health: Option<HealthCheck>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct HealthCheck {
    pub status: Option<String>,
    pub log: Option<Vec<CheckResult>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CheckResult {
    pub start: String,
    pub output: String,
}

/// The durations are in nanoseconds. Zero stands for Docker's default.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HealthCheckConfig {
    pub test: Option<Vec<String>>,
    pub interval: i64,
    pub timeout: i64,
    pub start_period: i64,
    pub retries: i64,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Config {
    pub healthcheck: Option<HealthCheckConfig>,
    pub shell: Option<Vec<String>>,
    /// The environment may contain secrets, and must not be passed on.
    pub(super) env: Option<Vec<String>>,
    pub(super) hostname: Option<String>,
    pub image: Option<String>,
    pub volumes: Option<BTreeMap<String, Value>>,
    pub labels: Option<BTreeMap<String, String>>,
    pub exposed_ports: Option<BTreeMap<String, Value>>,
    #[serde(default)]
    pub(super) stop_signal: Value,
    /// The grace period in seconds. A negative one is unlimited.
    pub stop_timeout: Option<i64>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HostConfig {
    pub network_mode: Option<String>,
    pub ipc_mode: Option<String>,
    pub pid_mode: Option<String>,
    pub binds: Option<Vec<String>>,
    pub mounts: Option<Vec<RequestedMount>>,
    pub volumes_from: Option<Vec<String>>,
    pub(super) dns: Option<Vec<String>>,
    pub(super) auto_remove: bool,
    pub restart_policy: Value,
    pub log_config: Value,
    pub port_bindings: Option<BTreeMap<String, Option<Vec<PortBinding>>>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RequestedMount {
    pub target: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PortBinding {
    host_ip: String,
    pub host_port: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct NetworkSettings {
    pub(super) networks: Option<BTreeMap<String, Endpoint>>,
    pub(super) ports: Option<BTreeMap<String, Value>>,
}

/// A container's attachment to a network. It is also saved to disk while that network is replaced.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Endpoint {
    #[serde(rename = "NetworkID", default)]
    pub network: String,
    #[serde(rename = "IPAddress", default)]
    address: String,
    #[serde(rename = "Gateway", default)]
    pub gateway: String,
    #[serde(rename = "IPAMConfig")]
    pub fixed: Option<FixedAddresses>,
    /// All other fields, such as aliases, links and driver options.
    #[serde(flatten)]
    pub other: Map<String, Value>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct FixedAddresses {
    #[serde(rename = "IPv4Address", default)]
    pub ipv4: String,
    #[serde(rename = "IPv6Address", default)]
    pub ipv6: String,
    #[serde(flatten)]
    pub other: Map<String, Value>,
}

impl InspectedContainer {
    pub fn name(&self) -> &str {
        self.name.trim_start_matches('/')
    }

    pub fn label(&self, name: &str) -> Option<&str> {
        self.config.as_ref()?.labels.as_ref()?.get(name).map(String::as_str)
    }

    pub fn is_running(&self) -> bool {
        self.state.status == "running" || self.is_paused()
    }

    pub fn is_paused(&self) -> bool {
        self.state.status == "paused"
    }

    /// Returns whether Docker deletes the container when it stops (`--rm`).
    pub fn is_temporary(&self) -> bool {
        self.host_config.as_ref().is_some_and(|config| config.auto_remove)
    }

    pub fn endpoint(&self, network: &str) -> Option<&Endpoint> {
        self.endpoints()?.get(network)
    }

    /// Returns whether the container is in a network, and leaves its address there to the runtime.
    pub fn has_dynamic_address(&self, network: &str) -> bool {
        self.endpoint(network).is_some_and(|endpoint| endpoint.fixed_addresses().next().is_none())
    }

    pub fn endpoints(&self) -> Option<&BTreeMap<String, Endpoint>> {
        self.network_settings.as_ref()?.networks.as_ref()
    }

    /// Returns the networks in which the container has an address.
    pub fn networks(&self) -> impl Iterator<Item = &str> {
        let all = self.endpoints().into_iter().flatten();
        all.filter(|(_, endpoint)| !endpoint.address.is_empty()).map(|(name, _)| name.as_str())
    }

    pub fn publishes_at(&self, address: &str) -> bool {
        let Some(config) = &self.host_config else { return false };

        let ports = config.port_bindings.iter().flat_map(BTreeMap::values);
        ports.flatten().flatten().any(|binding| !address.is_empty() && binding.host_ip == address)
    }

    /// Returns the paths on the host that the container mounts.
    pub fn mount_sources(&self) -> impl Iterator<Item = &str> {
        self.mounts.iter().flatten().map(|mount| mount.source.as_str())
    }
}

impl Endpoint {
    pub fn fixed_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let texts = self.fixed.iter().flat_map(|fixed| [&fixed.ipv4, &fixed.ipv6]);
        texts.filter_map(|address| address.parse().ok())
    }

    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        let ipv6 = self.other.get("GlobalIPv6Address").and_then(Value::as_str).unwrap_or_default();
        [self.address.as_str(), ipv6].into_iter().filter_map(|address| address.parse().ok())
    }

    /// Returns the strings of a list such as `Aliases` or `Links`.
    pub fn list(&self, field: &str) -> impl Iterator<Item = &str> {
        let values = self.other.get(field).and_then(Value::as_array);
        values.into_iter().flatten().filter_map(Value::as_str)
    }
}
