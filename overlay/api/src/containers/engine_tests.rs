//! Tests the Engine API parser with responses recorded from Docker and podman.
//!
//! The recordings cover the following containers, in this order. The last one was recorded only with Docker.
//!
//! ```text
//! run --name My_App.v2 -l com.docker.compose.project=(a command and an escape sequence)
//!     -l com.docker.compose.service=x
//! run --name cache --network weft --network-alias kv
//! run --name onhost --network host
//! run --name side --network container:cache, and the same after `kill`
//! compose up: project shop, service db with a health check, in the default and weft networks
//!     (alias Orders in weft)
//! ```
#![allow(clippy::unwrap_used, reason = "tests")]

use serde_json::{Value, json};

use super::*;

const DOCKER_20: &str = include_str!("../../../tests/engines/docker-20.10.txt");
const DOCKER_28: &str = include_str!("../../../tests/engines/docker-28.5.txt");
const PODMAN_4: &str = include_str!("../../../tests/engines/podman-4.3.txt");
const PODMAN_5: &str = include_str!("../../../tests/engines/podman-5.8.txt");

fn responses<'a>(recorded: &'a str, kind: &str) -> Vec<&'a [u8]> {
    let lines = recorded.lines().filter_map(|line| line.split_once(' '));
    lines.filter(|(line_kind, _)| *line_kind == kind).map(|(_, response)| response.as_bytes()).collect()
}

fn summary(response: &[u8]) -> String {
    let Some(Running { container, pid, .. }) = parse_inspect(response, Runtime::Docker).unwrap() else {
        return "stopped".to_owned();
    };
    assert!(pid > 1);
    let names: Vec<String> = container.names().keys().map(ToString::to_string).collect();
    let addresses: Vec<String> = container.addresses().map(|address| address.to_string()).collect();
    format!("{} at [{}] {:?}", names.join(" "), addresses.join(" "), container.condition.health)
}

#[test]
fn all_runtimes_yield_the_same_container_entries() {
    for (recorded, bridge_prefix, count) in
        [(DOCKER_20, "172.17", 6), (DOCKER_28, "172.17", 6), (PODMAN_4, "10.88", 5), (PODMAN_5, "10.88", 5)]
    {
        let wanted = [
            &format!("my_app.v2 at [{bridge_prefix}.0.2] Unchecked"),
            "cache kv at [10.1.2.130] Unchecked",
            "onhost at [] Unchecked",
            "side at [] Unchecked",
            "stopped",
            "1.db.shop db.shop orders shop-db-1 at [172.18.0.2 10.1.2.131] Healthy",
        ];
        assert_eq!(
            responses(recorded, "inspect").into_iter().map(summary).collect::<Vec<_>>(),
            wanted[..count]
        );
        assert_eq!(listed_ids(responses(recorded, "list")[0]).unwrap().len(), count - 1);
    }
}

#[test]
fn host_ports_are_those_that_are_published_on_all_addresses() {
    let mut response: serde_json::Value = serde_json::from_slice(responses(DOCKER_28, "inspect")[0]).unwrap();
    response["NetworkSettings"]["Ports"] = json!({
        "8080/tcp": [{"HostIp": "0.0.0.0", "HostPort": "80"}, {"HostIp": "::", "HostPort": "80"}],
        "5514/udp": [{"HostIp": "", "HostPort": "514"}],
        "5432/tcp": [{"HostIp": "127.0.0.1", "HostPort": "5432"}],
        "9000/tcp": null,
    });
    let running = parse_inspect(response.to_string().as_bytes(), Runtime::Docker).unwrap().unwrap();
    assert_eq!(json!(running.container)["host_ports"], json!(["80", "514/udp"]));
}

#[test]
fn services_are_known_before_they_run() {
    let labels = json!({
        "com.docker.compose.project": "shop", "com.docker.compose.service": "web",
        "com.docker.compose.container-number": "1",
        "com.docker.compose.depends_on": "db:service_started:false,a b:x,",
    });
    let wanted = ["db.shop", "web.shop"].map(|name| name.parse::<Name>().unwrap());
    let listing = json!([{"Labels": labels}, {"Labels": null}]).to_string();
    assert_eq!(listed_services(listing.as_bytes()).unwrap(), wanted.clone().into());
    let event =
        |action| json!({"Type": "container", "Action": action, "Actor": {"Attributes": labels}}).to_string();
    assert_eq!(created_services(event("create").as_bytes()), wanted);
    assert!(created_services(event("destroy").as_bytes()).is_empty());
}

#[test]
fn only_a_containers_own_stop_signal_stops_it() {
    let mut response: Value = serde_json::from_slice(responses(DOCKER_20, "inspect")[0]).unwrap();
    let id = response["Id"].clone();
    let parse_event = |action: &str, signal: i32| {
        let actor = json!({"ID": id, "Attributes": {"signal": signal.to_string()}});
        parse_kill_event(
            json!({"Type": "container", "Action": action, "Actor": actor}).to_string().as_bytes(),
        )
    };
    assert_eq!(parse_event("start", 15), None);
    for (setting, stopping) in [
        (json!(null), [9, 15]),
        (json!("SIGQUIT"), [3, 9]),
        (json!("int"), [2, 9]),
        (json!("SIGRTMIN+3"), [9, 37]),
        (json!(3), [3, 9]),
    ] {
        response["Config"]["StopSignal"] = setting.clone();
        let running = parse_inspect(response.to_string().as_bytes(), Runtime::Docker).unwrap().unwrap();
        let stop_signals =
            (1..64).filter(|signal| running.is_stopped_by(parse_event("kill", *signal).unwrap().1));
        assert_eq!(stop_signals.collect::<Vec<_>>(), stopping, "{setting}");
    }
}

#[test]
fn events_yield_the_container_id_and_never_the_network_id() {
    for recorded in [DOCKER_20, DOCKER_28, PODMAN_4, PODMAN_5] {
        let containers = listed_ids(responses(recorded, "list")[0]).unwrap();
        let mut handled = Vec::new();
        for line in responses(recorded, "event") {
            let Some(id) = affected_container(line) else { continue };
            assert!(containers.contains(&id), "{}", line.escape_ascii());
            handled.push(serde_json::from_slice::<Value>(line).unwrap()["Action"].to_string());
        }
        for action in ["start", "die", "rename", "pause", "unpause", "connect", "disconnect"] {
            assert!(handled.contains(&format!("\"{action}\"")), "{action} in {handled:?}");
        }
        assert!(!handled.concat().contains("exec"));
    }
}

#[test]
fn negotiation_picks_the_closest_supported_version() {
    let version = |json: &[u8]| negotiate(json).unwrap().to_string();
    assert_eq!(version(responses(DOCKER_20, "version")[0]), "1.41");
    assert_eq!(version(responses(DOCKER_28, "version")[0]), "1.51");
    assert_eq!(version(responses(PODMAN_4, "version")[0]), "1.41");
    assert_eq!(version(br#"{"ApiVersion": "1.60", "MinAPIVersion": "1.44"}"#), "1.52");
    assert_eq!(version(br#"{"ApiVersion": "1.100", "MinAPIVersion": "1.60"}"#), "1.60");
    assert!(negotiate(br#"{"ApiVersion": "1.41/../x"}"#).is_err());
}

/// Returns the recorded inspect response of the Compose container, after applying `change`.
fn modified_response(change: impl FnOnce(&mut Value)) -> Vec<u8> {
    let mut response: Value = serde_json::from_slice(responses(DOCKER_28, "inspect")[5]).unwrap();
    change(&mut response);
    response.to_string().into_bytes()
}

#[test]
fn only_a_replica_has_the_name_of_its_service() {
    let image_labels = json!({"com.docker.compose.project": "shop", "com.docker.compose.service": "db"});
    let started_manually = modified_response(|response| response["Config"]["Labels"] = image_labels);
    let one_off = modified_response(|response| {
        response["Config"]["Labels"]["com.docker.compose.oneoff"] = json!("True");
    });
    for response in [started_manually, one_off] {
        assert!(!summary(&response).contains("db.shop"));
    }
}

#[test]
fn only_explicit_hostnames_and_links_become_local_names() {
    let local = |response: &[u8]| {
        json!(parse_inspect(response, Runtime::Docker).unwrap().map_or_default(|inspected| LocalNames {
            checked_names: BTreeMap::new(),
            ..inspected.container.local
        }))
    };
    for response in [DOCKER_20, DOCKER_28, PODMAN_4, PODMAN_5]
        .into_iter()
        .flat_map(|recording| responses(recording, "inspect"))
    {
        assert_eq!(local(response), json!({}));
    }
    let explicit = modified_response(|response| {
        response["Config"]["Hostname"] = json!("Rabbit1");
        response["NetworkSettings"]["Networks"]["weft"]["Links"] =
            json!(["a:b", "/c:/web/d", "e", "f:f", "g:$(h)", ":", "weft.internal:db"]);
    });
    assert_eq!(local(&explicit), json!({"hostname": "rabbit1", "links": [["b", "a"], ["d", "c"]]}));
}

#[test]
fn health_check_and_own_name_servers_are_read_without_the_environment() {
    let response = modified_response(|response| {
        response["Config"]["Healthcheck"] = json!({"Test": ["CMD-SHELL", "probe $URL"]});
        response["Config"]["Env"] = json!(["URL=http://admin:secret@db.shop/"]);
        response["Config"]["Labels"][OWN_DNS] = json!("true");
        response["HostConfig"]["Dns"] = json!(["192.0.2.1", "invalid"]);
    });
    let local = parse_inspect(&response, Runtime::Docker).unwrap().unwrap().container.local;
    assert_eq!(json!(local), json!({"checked_names": {"db.shop": "only"}, "dns_servers": ["192.0.2.1"]}));
}

#[test]
fn a_host_name_is_an_alias_only_if_it_was_given_as_one() {
    for (index, is_alias) in [(0, true), (2, false)] {
        let response = modified_response(|response| {
            let mut aliases = vec!["db", &response["Id"].as_str().unwrap()[..12]];
            aliases.insert(index, "pg");
            response["NetworkSettings"]["Networks"]["weft"]["Aliases"] = json!(aliases);
            response["Config"]["Hostname"] = json!("pg");
        });
        assert_eq!(summary(&response).contains(" pg "), is_alias);
    }
}

#[test]
fn hostile_labels_and_aliases_give_no_name_and_stay_printable() {
    for hostile in ["$(reboot)\u{1b}[2J", "../../../config", "a\nb", "*", "", &"x".repeat(100_000)] {
        let response = modified_response(|response| {
            response["Config"]["Labels"]["com.docker.compose.project"] = json!(hostile);
            let weft = json!({"IPAddress": "10.1.2.131", "GlobalIPv6Address": hostile, "Aliases": [hostile]});
            response["NetworkSettings"]["Networks"] = json!({hostile: weft});
        });
        assert_eq!(summary(&response), "shop-db-1 at [10.1.2.131] Healthy");
        let container = parse_inspect(&response, Runtime::Docker).unwrap().unwrap().container;
        let json = serde_json::to_string(&container).unwrap();
        assert!(json.len() < 1000 && !json.contains(['\\', '$', '/', '*']), "{json}");
    }
    assert!(
        parse_inspect(
            &modified_response(|response| response["Id"] = json!("../../../info")),
            Runtime::Docker
        )
        .is_err()
    );
}

#[test]
fn misspelt_allow_label_is_recorded() {
    let is_recorded = |labels: Value| {
        let response = modified_response(|response| response["Config"]["Labels"] = labels);
        parse_inspect(&response, Runtime::Docker).unwrap().unwrap().container.misspelt_label.is_some()
    };
    for key in ["weft.alow", "weft.Allow", "weft-allow", "WEFT_ALLOW", "wfet.allow", "weft.allow: shop"] {
        assert!(is_recorded(json!({key: "shop"})), "{key}");
        assert!(!is_recorded(json!({key: "shop", ALLOW: "shop"})), "{key}");
    }
    for key in [ALLOW, "web.allow", "allow", "weft.outside-overlay", ""] {
        assert!(!is_recorded(json!({key: "shop"})), "{key}");
    }
}

#[test]
fn only_writable_local_volumes_and_data_directories_are_local_data() {
    for (kind, driver, target, is_writable, expected) in [
        ("volume", "local", "/srv", true, true),
        ("volume", "local", "/srv", false, false),
        ("volume", "rclone", "/srv", true, false),
        ("bind", "", "/var/lib/postgresql/data", true, true),
        ("bind", "", "/var/lib/docker/containers", true, false),
        ("bind", "", "/app", true, false),
        ("tmpfs", "", "/data", true, false),
    ] {
        let mounts = json!([{"Type": kind, "Driver": driver, "Destination": target, "RW": is_writable}]);
        let response = modified_response(|response| response["Mounts"] = mounts);
        let container = parse_inspect(&response, Runtime::Docker).unwrap().unwrap().container;
        assert_eq!(container.has_local_data, expected, "{kind} {driver} {target} {is_writable}");
    }
}

#[test]
fn unknown_labels_with_our_prefix_are_recorded() {
    for (key, expected) in [
        ("weft.interal", true),
        ("Weft.networks", true),
        ("weft.alow", false),
        (REVISION, false),
        (OWN_DNS, false),
        ("tier", false),
    ] {
        let response = modified_response(|response| response["Config"]["Labels"] = json!({key: "true"}));
        let container = parse_inspect(&response, Runtime::Docker).unwrap().unwrap().container;
        assert_eq!(container.unknown_label.is_some(), expected, "{key}");
    }
}

#[test]
fn keys_of_a_traefik_constraint_are_recorded_without_their_values() {
    let constraint = r#"!Label(`tier`, `a="b"`) && (LabelRegex( "example.com/zone", `(a|b)`))"#;
    for (args, env) in [
        (json!([format!("--providers.Docker.constraints={constraint}")]), json!([])),
        (json!(["--providers.docker.constraints", constraint]), json!([])),
        (json!([]), json!([format!("TRAEFIK_PROVIDERS_DOCKER_CONSTRAINTS={constraint}")])),
    ] {
        let response = modified_response(|response| {
            response["Args"] = args;
            response["Config"]["Env"] = env;
            response["Mounts"] = json!([{"Source": "/run/weft/docker"}]);
        });
        let container = parse_inspect(&response, Runtime::Docker).unwrap().unwrap().container;
        assert!(container.uses_discovery);
        assert_eq!(json!(container.constraint_keys), json!(["tier", "example.com/zone"]));
    }
}
