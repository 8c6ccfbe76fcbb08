//! Encodes the responses of the discovery API in the format of the Docker Engine API. This module performs no
//! I/O.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use overlay_api::containers::Health;
use overlay_api::wire::mesh::reach::{Port, Protocol};
use serde::Serialize;
use serde_json::{Value, json};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::view::{Action, Entry, Event, NETWORK};

/// The API version that clients negotiate. Docker 29.0's client refuses older ones.
pub(super) const API_VERSION: &str = "1.44";
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// An element of the response to `GET /containers/json`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Summary<'a> {
    id: &'a str,
    names: [String; 1],
    /// The creation time as Unix time, or 0 if it is unknown.
    created: i64,
    /// The image is not shared, but Docker's Python SDK needs the field.
    image: Value,
    labels: BTreeMap<&'a str, &'a str>,
    ports: Vec<SummaryPort>,
    state: &'static str,
    status: &'static str,
    host_config: HostConfig,
    network_settings: NetworkSettings,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct SummaryPort {
    private_port: u16,
    r#type: Protocol,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct HostConfig {
    network_mode: &'static str,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct NetworkSettings {
    networks: BTreeMap<&'static str, Endpoint>,
}

#[derive(Serialize)]
struct Endpoint {
    #[serde(rename = "NetworkID")]
    network: &'static str,
    #[serde(rename = "IPAddress")]
    ipv4: String,
    #[serde(rename = "GlobalIPv6Address")]
    ipv6: String,
}

fn networks(entry: &Entry) -> BTreeMap<&'static str, Endpoint> {
    let text = |address: Option<IpAddr>| address.map_or_default(|address| address.to_string());
    [(NETWORK, Endpoint { network: NETWORK, ipv4: text(entry.ipv4), ipv6: text(entry.ipv6) })].into()
}

/// Returns Docker's health status, or `None` if the container has no health check.
pub(super) fn health(entry: &Entry) -> Option<&'static str> {
    match entry.listing.health {
        Health::Starting => Some("starting"),
        Health::Healthy => Some("healthy"),
        Health::Unhealthy => Some("unhealthy"),
        Health::Unchecked => None,
    }
}

/// Appends one element of the container list to `out`.
pub(super) fn append_summary(entry: &Entry, out: &mut Vec<u8>) {
    let port = |port: &Port| SummaryPort { private_port: port.number, r#type: port.protocol };
    let created = entry.listing.created.as_ref().and_then(|text| OffsetDateTime::parse(text, &Rfc3339).ok());
    let status = match entry.listing.health {
        Health::Starting => "Up (health: starting)",
        Health::Healthy => "Up (healthy)",
        Health::Unhealthy => "Up (unhealthy)",
        Health::Unchecked => "Up",
    };

    let summary = Summary {
        id: &entry.id,
        names: [format!("/{}", entry.name)],
        created: created.map_or(0, OffsetDateTime::unix_timestamp),
        image: Value::Null,
        labels: entry.labels(),
        ports: entry.listing.ports.iter().map(port).collect(),
        state: "running",
        status,
        host_config: HostConfig { network_mode: NETWORK },
        network_settings: NetworkSettings { networks: networks(entry) },
    };
    serde_json::to_writer(out, &summary).expect("a container is always serializable as JSON");
}

pub(super) fn inspection(entry: &Entry) -> Value {
    let ports = |value: Value| -> Value {
        entry
            .listing
            .ports
            .iter()
            .map(|port| (format!("{}/{}", port.number, port.protocol), value.clone()))
            .collect()
    };
    let mut state = json!({"Status": "running", "Running": true});
    if let Some(health) = health(entry) {
        state["Health"] = json!({"Status": health});
    }
    json!({
        "Id": entry.id,
        "Name": format!("/{}", entry.name),
        "Created": entry.listing.created,
        "Image": null,
        "State": state,
        "Config": {"Labels": entry.labels(), "ExposedPorts": ports(json!({}))},
        "HostConfig": HostConfig { network_mode: NETWORK },
        "NetworkSettings": {"Networks": networks(entry), "Ports": ports(Value::Null)},
    })
}

/// Returns one line of the event stream. `time` is the time since the Unix epoch.
pub(super) fn event(Event { action, entry, .. }: &Event, time: Duration) -> String {
    let action = match action {
        Action::Start => "start",
        Action::Die => "die",
        Action::HealthStatus => &format!("health_status: {}", health(entry).unwrap_or("healthy")),
    };
    let event = json!({
        "Type": "container",
        "Action": action,
        "Actor": {"ID": entry.id, "Attributes": {"name": entry.name}},
        "scope": "local",
        "status": action,
        "id": entry.id,
        "time": time.as_secs(),
        "timeNano": u64::try_from(time.as_nanos()).unwrap_or_default(),
    });
    format!("{event}\n")
}

pub(super) fn version() -> Value {
    json!({
        "Platform": {"Name": "Weft discovery API"},
        "Version": VERSION,
        "ApiVersion": API_VERSION,
        "MinAPIVersion": "1.24",
        "Os": "linux",
    })
}

pub(super) fn info() -> Value {
    json!({
        "Name": "weft", "ServerVersion": VERSION, "OSType": "linux", "Swarm": {"LocalNodeState": "inactive"},
    })
}

pub(super) fn network() -> Value {
    json!({"Id": NETWORK, "Name": NETWORK, "Driver": "weft", "Scope": "global", "Labels": {}})
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use overlay_api::containers::discovery::Version;
    use overlay_api::containers::engine::parse_inspect;
    use overlay_api::containers::{List, Runtime, Text};

    use super::*;

    #[test]
    fn creation_time_status_and_image_have_the_form_that_clients_expect() {
        let response = json!({
            "Id": "a".repeat(64), "Name": "/web", "Created": "2023-11-14T22:13:20.123456789Z",
            "Image": "private",
            "State": {"Status": "running", "Health": {"Status": "starting"}},
            "Config": {"Labels": {"traefik.enable": "true"}},
            "NetworkSettings": {"Networks": {"weft": {"IPAddress": "10.1.1.2"}}},
        });
        let running = parse_inspect(response.to_string().as_bytes(), Runtime::Docker).unwrap().unwrap();
        let prefixes = "traefik.".parse().unwrap();
        let metadata = [(running.container.id.clone(), running.metadata)].into();
        let version = Version { boot: Text::lossy("boot"), time_ms: 1 };
        let list =
            List::new(vec![running.container], Vec::new()).with_listings(&prefixes, &metadata, version);
        let entry =
            Entry::all_of(&list.containers[0], "10.1.1.0/24".parse().unwrap(), None, &prefixes).remove(0);

        let mut summary = Vec::new();
        append_summary(&entry, &mut summary);
        let summary: Value = serde_json::from_slice(&summary).unwrap();
        assert_eq!(summary["Created"], 1_700_000_000);
        assert_eq!(summary["Status"], "Up (health: starting)");
        assert_eq!(summary.get("Image"), Some(&Value::Null));
        assert_eq!(inspection(&entry)["Created"], response["Created"]);
        assert_eq!(inspection(&entry).get("Image"), Some(&Value::Null));
    }
}
