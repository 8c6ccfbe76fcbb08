//! Parses responses of the Docker Engine API, which podman also implements, into entries of the host's
//! container list. This module performs no I/O: `cli watch-containers` sends the requests.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::libc;
use nix::sys::signal::Signal;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::discovery::{Metadata, traefik};
use super::inspect::{Config, Endpoint, HostConfig, InspectedContainer, NetworkSettings, State};
pub use super::inspect::{FullId, InvalidResponse};
use super::mounts::Mount;
use super::{
    ALLOW, Compose, Condition, Container, Health, IMAGE, INTERNAL, LocalNames, NETWORKS, Name, Network,
    OWN_DNS, REVISION, Runtime, Text, health_check, looks_generated,
};
use crate::wire::dns::ZONE;
use crate::wire::mesh::reach::Port;

/// The maximum number of a container's own DNS servers. libc uses no more either.
const MAX_DNS_SERVERS: usize = 3;
/// The maximum number of published ports in a container's record.
const MAX_HOST_PORTS: usize = 32;
/// The newest API version that this module supports (Docker 29.0).
const NEWEST: ApiVersion = ApiVersion(1, 52);

/// An Engine API version, as its major and minor number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "String")]
pub struct ApiVersion(pub u16, pub u16);

/// A running container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Running {
    pub container: Container,
    pub metadata: Arc<Metadata>,
    /// The PID of the container's init process.
    pub pid: u32,
    /// The number of times that the restart policy has started the container.
    pub restarts: u64,
    /// The time of the last start, in the format of RFC 3339.
    pub started_at: Option<String>,
    /// The signal that the runtime sends to stop the container.
    stop_signal: Option<i32>,
}

impl Running {
    /// Returns whether `signal` stops the container. Other signals, such as SIGHUP, only make it reload its
    /// configuration.
    pub fn is_stopped_by(&self, signal: i32) -> bool {
        signal == libc::SIGKILL || self.stop_signal == Some(signal)
    }
}

/// Chooses the API version from the response to `GET /version`: the server's supported version that is
/// closest to ours.
///
/// # Errors
/// Fails if the response has an unexpected format.
pub fn negotiate(json: &[u8]) -> Result<ApiVersion, InvalidResponse> {
    #[derive(Deserialize)]
    struct Versions {
        #[serde(rename = "ApiVersion")]
        newest: ApiVersion,
        #[serde(rename = "MinAPIVersion")]
        oldest: Option<ApiVersion>,
    }
    let Versions { newest, oldest } = parse(json, "its version")?;
    Ok(oldest.map_or(NEWEST, |oldest| oldest.max(NEWEST)).min(newest))
}

/// Returns the possible paths of podman's database, given the response to `GET /info`. Which files exist
/// depends on the podman version.
pub fn podman_database(info: &[u8]) -> Vec<PathBuf> {
    let info: serde_json::Value = serde_json::from_slice(info).unwrap_or_default();
    let root = info["DockerRootDir"].as_str().map(Path::new);
    root.iter()
        .flat_map(|root| ["libpod/bolt_state.db", "db.sql", "db.sql-wal"].map(|file| root.join(file)))
        .collect()
}

/// Returns the container IDs in a response to `GET /containers/json`. That response does not include aliases.
///
/// # Errors
/// Fails if the response has an unexpected format.
pub fn listed_ids(json: &[u8]) -> Result<Vec<FullId>, InvalidResponse> {
    #[derive(Deserialize)]
    struct Listed {
        #[serde(rename = "Id")]
        id: FullId,
    }
    let listed: Option<Vec<Listed>> = parse(json, "a list of containers")?;
    Ok(listed.into_iter().flatten().map(|listed| listed.id).collect())
}

/// Returns the container names in a response to `GET /containers/json`.
///
/// # Errors
/// Fails if the response has an unexpected format.
pub fn listed_names(json: &[u8]) -> Result<BTreeSet<Name>, InvalidResponse> {
    #[derive(Deserialize)]
    struct Listed {
        #[serde(rename = "Names")]
        names: Option<Vec<String>>,
    }
    let listed: Option<Vec<Listed>> = parse(json, "a list of containers")?;
    let names = listed.into_iter().flatten().filter_map(|listed| listed.names).flatten();
    Ok(names.filter_map(|name| name.trim_start_matches('/').parse().ok()).collect())
}

/// Returns the Compose services that the containers in a response to `GET /containers/json` belong to or
/// depend on.
///
/// # Errors
/// Fails if the response has an unexpected format.
pub fn listed_services(json: &[u8]) -> Result<BTreeSet<Name>, InvalidResponse> {
    let listed: Option<Vec<Config>> = parse(json, "a list of containers")?;
    Ok(listed
        .into_iter()
        .flatten()
        .filter_map(|container| container.labels)
        .flat_map(|labels| services(&labels))
        .collect())
}

/// Returns the Compose services that a newly created container belongs to or depends on, given a line from
/// `GET /events`. Compose creates all containers of a project before it starts any.
pub fn created_services(line: &[u8]) -> Vec<Name> {
    services(&created_labels(line))
}

/// Returns whether a line from `GET /events` reports the creation of a container with a boolean label, such
/// as [`INTERNAL`].
pub fn creates_with_flag(line: &[u8], label: &str) -> bool {
    has_flag(&created_labels(line), label)
}

/// Returns whether a response to `GET /containers/json` has a container with this boolean label.
///
/// # Errors
/// Fails if the response has an unexpected format.
pub fn lists_with_flag(json: &[u8], label: &str) -> Result<bool, InvalidResponse> {
    let listed: Option<Vec<Config>> = parse(json, "a list of containers")?;
    Ok(listed
        .into_iter()
        .flatten()
        .filter_map(|container| container.labels)
        .any(|labels| has_flag(&labels, label)))
}

/// Any value but `false` counts, so that a typing error does not grant egress. In [`ALLOW`], `false` is a
/// name.
fn has_flag(labels: &BTreeMap<String, String>, label: &str) -> bool {
    labels.get(label).is_some_and(|value| label == ALLOW || !value.eq_ignore_ascii_case("false"))
}

fn created_labels(line: &[u8]) -> BTreeMap<String, String> {
    let event: serde_json::Value = serde_json::from_slice(line).unwrap_or_default();
    let is_creation = event["Type"] == "container" && event["Action"] == "create";
    let labels = is_creation.then(|| BTreeMap::<String, String>::deserialize(&event["Actor"]["Attributes"]));
    labels.and_then(Result::ok).unwrap_or_default()
}

fn services(labels: &BTreeMap<String, String>) -> Vec<Name> {
    let Some(Compose { project, service, .. }) = compose(labels) else { return Vec::new() };
    // The label looks like `db:service_started:false,cache:service_healthy:false`.
    let dependencies =
        labels.get("com.docker.compose.depends_on").into_iter().flat_map(|list| list.split(','));
    let all = dependencies.filter_map(|need| need.split(':').next()).chain([service.as_str()]);
    all.filter_map(|service| format!("{service}.{project}").parse().ok()).collect()
}

/// Returns the container whose names or addresses may have changed, given a line from `GET /events`.
pub fn affected_container(line: &[u8]) -> Option<FullId> {
    let event: serde_json::Value = serde_json::from_slice(line).ok()?;
    let actor = &event["Actor"];
    let action = event["Action"].as_str()?;
    let id = match (event["Type"].as_str()?, action) {
        // Each health check emits three `exec` events.
        ("container", _) if action.starts_with("exec") => return None,
        ("container", _) => &actor["ID"],
        // The actor ID is the container in podman, but the network in Docker.
        ("network", "connect" | "disconnect") => actor["Attributes"].get("container").unwrap_or(&actor["ID"]),
        _ => return None,
    };
    id.as_str()?.to_owned().try_into().ok()
}

/// Returns the container and the signal of a `kill` event, given a line from `GET /events`.
pub fn parse_kill_event(line: &[u8]) -> Option<(FullId, i32)> {
    let event: serde_json::Value = serde_json::from_slice(line).ok()?;
    (event["Action"] == "kill").then_some(())?;
    Some((affected_container(line)?, signal(event["Actor"]["Attributes"]["signal"].as_str()?)?))
}

/// Parses a signal such as `15`, `SIGTERM`, `TERM` or `SIGRTMIN+3` into its number.
fn signal(text: &str) -> Option<i32> {
    let name = text.to_ascii_uppercase();
    let name = name.trim_start_matches("SIG");
    // Runtimes number real-time signals as glibc does, starting at 34.
    let real_time = || 34_i32.checked_add(name.strip_prefix("RTMIN+")?.parse().ok()?);
    let named = || format!("SIG{name}").parse::<Signal>().ok().map(|signal| signal as i32);
    name.parse().ok().or_else(real_time).or_else(named)
}

fn parse_stop_signal(setting: serde_json::Value) -> Option<i32> {
    match setting {
        serde_json::Value::String(name) if !name.is_empty() => signal(&name),
        // Older podman versions report the signal as a number.
        serde_json::Value::Number(number) => signal(&number.to_string()),
        _ => Some(libc::SIGTERM),
    }
}

/// Parses the response to `GET /containers/ID/json`. Returns `None` if the container is not running.
///
/// # Errors
/// Fails if the response has an unexpected format.
pub fn parse_inspect(json: &[u8], runtime: Runtime) -> Result<Option<Running>, InvalidResponse> {
    let InspectedContainer {
        id,
        name,
        created,
        args,
        state,
        restart_count,
        config,
        host_config,
        mounts,
        network_settings,
        ..
    } = parse(json, "a container")?;
    let health = match (state.status.as_str(), state.health.and_then(|health| health.status).as_deref()) {
        ("paused", _) | ("running", Some("unhealthy")) => Health::Unhealthy,
        ("running", Some("healthy")) => Health::Healthy,
        ("running", Some("starting")) => Health::Starting,
        // Only podman has the `stopping` state.
        ("running" | "stopping", _) => Health::Unchecked,
        _ => return Ok(None),
    };
    let Config { hostname, healthcheck, env, labels, exposed_ports, stop_signal, .. } =
        config.unwrap_or_default();
    let mut labels = labels.unwrap_or_default();
    let ports = exposed_ports.iter().chain(network_settings.iter().flat_map(|settings| &settings.ports));
    let ports = ports.flatten().filter_map(|(port, _)| port.parse().ok()).collect();
    let host_ports = network_settings.as_ref().map_or_default(NetworkSettings::host_ports);
    let metadata = Arc::new(Metadata { created, health, labels: labels.clone(), ports });
    let name = name.trim_start_matches('/');
    let compose = compose(&labels);
    let automatic = [name, id.short(), compose.as_ref().map_or("", |compose| compose.service.as_str())];
    let HostConfig { network_mode, dns, auto_remove, restart_policy, .. } = host_config.unwrap_or_default();
    let restarts = restart_policy["Name"].as_str().is_some_and(|policy| !["", "no"].contains(&policy));
    let is_temporary = auto_remove || compose.is_none() && !restarts && looks_generated(name);
    // For a container that shares a network namespace, podman reports the owner's networks and aliases, which
    // must be ignored.
    let mode = network_mode.unwrap_or_default();
    let network_of = mode.strip_prefix("container:").map(|owner| match FullId::try_from(owner.to_owned()) {
        Ok(id) => Text::lossy(id.short()),
        Err(_) => Text::lossy(owner),
    });
    let endpoints = network_settings.and_then(|all| all.networks).filter(|_| network_of.is_none());
    let endpoints = endpoints.unwrap_or_default();
    let has_address = endpoints.values().any(|endpoint| endpoint.addresses().next().is_some());
    let dns = dns.iter().flatten().filter(|_| has_flag(&labels, OWN_DNS));
    let local = LocalNames {
        hostname: hostname
            .as_ref()
            .filter(|hostname| has_address && *hostname != id.short())
            .and_then(|hostname| hostname.parse().ok()),
        links: endpoints.values().flat_map(Endpoint::links).collect(),
        checked_names: BTreeMap::new(),
        dns_servers: dns.filter_map(|server| server.parse().ok()).take(MAX_DNS_SERVERS).collect(),
    };
    let mut networks: Vec<Network> = endpoints
        .into_iter()
        .map(|(name, endpoint)| endpoint.network(&name, &automatic, id.short(), hostname.as_deref()))
        .collect();
    if networks.is_empty() && matches!(mode.as_str(), "host" | "none") {
        networks.push(Network { name: Text::lossy(&mode), addresses: Vec::new(), aliases: Vec::new() });
    }
    let mounts = mounts.unwrap_or_default();
    let id = Text::lossy(id.short());
    let name = Some(Text::lossy(name));
    let allow = labels.remove(ALLOW).map(Into::into);
    let misspelt_label = labels.keys().find(|key| allow.is_none() && resembles_allow(key));
    let unknown_label = labels.keys().find(|key| is_unknown_label(key) && Some(*key) != misspelt_label);
    let [test, args, env] =
        [healthcheck.and_then(|healthcheck| healthcheck.test), args, env].map(Option::unwrap_or_default);
    let mut container = Container {
        compose,
        condition: Condition { health, is_withdrawn: state.status == "stopping", is_cooling_down: false },
        is_temporary,
        has_crashed: restart_count > 0,
        has_local_data: mounts.iter().any(Mount::holds_local_data),
        asks_overlayd: mounts.iter().any(Mount::is_our_resolv_conf),
        allow,
        member_of: labels.get(NETWORKS).cloned().map(Into::into),
        is_internal: has_flag(&labels, INTERNAL),
        misspelt_label: misspelt_label.map(|key| Text::lossy(key)),
        unknown_label: unknown_label.map(|key| Text::lossy(key)),
        uses_discovery: mounts.iter().any(Mount::is_discovery_api),
        constraint_keys: traefik::constraint_keys(&args, &env),
        enables_traefik: has_flag(&labels, "traefik.enable"),
        network_of,
        local,
        host_ports,
        ..Container::new(id, runtime, name, networks)
    };
    container.local.checked_names = health_check::checked_names(&container, &test, &args, &env);

    let stop_signal = parse_stop_signal(stop_signal);
    let State { pid, started_at, .. } = state;
    Ok(Some(Running { container, metadata, pid, restarts: restart_count, started_at, stop_signal }))
}

/// Returns the Compose service of a container that waits to be restarted, given the response to
/// `GET /containers/ID/json`.
pub fn restarting_service(json: &[u8]) -> Option<Name> {
    let inspected: InspectedContainer = serde_json::from_slice(json).ok()?;
    if inspected.state.status != "restarting" {
        return None;
    }
    compose(&inspected.config?.labels?)?.service_name()
}

fn is_unknown_label(key: &str) -> bool {
    key.to_ascii_lowercase().starts_with("weft.")
        && ![ALLOW, NETWORKS, INTERNAL, OWN_DNS, REVISION, IMAGE].contains(&key)
}

/// Returns whether a label's key was probably meant to be [`ALLOW`]. In a Compose list of labels, a colon
/// instead of `=` makes the value part of the key.
fn resembles_allow(key: &str) -> bool {
    let key = key.trim().to_ascii_lowercase();
    // Be stricter outside our own prefix, because `web.allow` may belong to another program.
    let max_typos = if key.starts_with("weft") { 2 } else { 1 };
    key.starts_with(ALLOW) || strsim::osa_distance(&key, ALLOW) <= max_typos
}

/// Reads the Compose labels. Any container inherits the `project` and `service` labels from an image that
/// Compose built, so this also requires `oneoff` or `container-number`, which only containers started by
/// Compose have.
fn compose(labels: &BTreeMap<String, String>) -> Option<Compose> {
    let label = |name: &str| labels.get(&format!("com.docker.compose.{name}"));
    let replica = match label("oneoff") {
        Some(one_off) if one_off.eq_ignore_ascii_case("true") => None,
        _ => Some(label("container-number")?.parse().ok()?),
    };
    Some(Compose {
        project: Text::lossy(label("project")?),
        service: Text::lossy(label("service")?),
        replica,
    })
}

fn parse<T: DeserializeOwned>(json: &[u8], what: &'static str) -> Result<T, InvalidResponse> {
    serde_json::from_slice(json).map_err(|_| InvalidResponse(what))
}

impl NetworkSettings {
    /// Returns the ports that are published on all of the host's addresses.
    fn host_ports(&self) -> BTreeSet<Port> {
        let parse = |port: &str, binding: &serde_json::Value| {
            let is_wildcard = matches!(binding["HostIp"].as_str(), None | Some("" | "0.0.0.0" | "::"));
            let number = binding["HostPort"].as_str().filter(|_| is_wildcard)?.parse().ok()?;
            Some(Port { number, ..port.parse::<Port>().ok()? })
        };
        let mut ports = BTreeSet::new();
        for (port, bindings) in self.ports.iter().flatten() {
            ports
                .extend(bindings.as_array().into_iter().flatten().filter_map(|binding| parse(port, binding)));
        }
        ports.into_iter().take(MAX_HOST_PORTS).collect()
    }
}

impl Endpoint {
    /// Returns the links as `(alias, container)` pairs. The API formats each as `CONTAINER:ALIAS` or
    /// `/CONTAINER:/OWNER/ALIAS`. A link to [`ZONE`] only makes Docker forward the alias to overlayd.
    fn links(&self) -> impl Iterator<Item = (Name, Name)> {
        let name = |path: &str| path.rsplit('/').next()?.parse::<Name>().ok();
        let links = self.list("Links").filter_map(|link| link.split_once(':'));
        links
            .filter_map(move |(container, alias)| name(alias).zip(name(container)))
            .filter(|(alias, container)| alias != container && container.as_str() != ZONE)
    }

    /// Converts the endpoint to a [`Network`] with only the user's aliases. Older runtimes append the ID and
    /// then the hostname to those aliases.
    fn network(self, name: &str, automatic: &[&str], id: &str, hostname: Option<&str>) -> Network {
        let aliases: Vec<&str> = self.list("Aliases").collect();
        let (user_aliases, added) =
            aliases.split_at(aliases.iter().position(|alias| *alias == id).unwrap_or(aliases.len()));
        let added = added.iter().filter(|alias| Some(**alias) != hostname);
        let chosen = user_aliases.iter().chain(added).filter(|alias| !automatic.contains(alias));
        Network {
            name: Text::lossy(name),
            addresses: self.addresses().collect(),
            aliases: chosen.filter_map(|alias| alias.parse::<Name>().ok()).collect(),
        }
    }
}

impl TryFrom<String> for ApiVersion {
    type Error = InvalidResponse;

    fn try_from(text: String) -> Result<Self, InvalidResponse> {
        let numbers = |(major, minor): (&str, &str)| Some(Self(major.parse().ok()?, minor.parse().ok()?));
        text.split_once('.').and_then(numbers).ok_or(InvalidResponse("a version"))
    }
}

impl fmt::Display for ApiVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0, self.1)
    }
}

#[cfg(test)]
#[path = "engine_tests.rs"]
mod tests;
