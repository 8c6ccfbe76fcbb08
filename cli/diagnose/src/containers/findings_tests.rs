//! Tests which problems `cli health` finds in the hosts' container records.
#![allow(clippy::unwrap_used, reason = "tests")]

use overlay_api::{containers::List, dns::records, published::Published};
use serde_json::{Value, json};

use super::{findings::Findings, inventory::Inventory};
use crate::ping_mesh::fixtures::lease;

/// Returns a list with one replica of `db.shop`, which has these additional fields.
fn running(mut fields: Value) -> Value {
    fields["id"] = json!("shop-db-1");
    fields["runtime"] = json!("docker");
    fields["compose"] = json!({"project": "shop", "service": "db", "replica": 1});
    if fields["networks"].is_null() {
        fields["networks"] = json!([{"name": "weft", "addresses": ["172.17.HOST.2"]}]);
    }
    json!({"containers": [fields]})
}

fn deployed(record: &Value) -> Value {
    json!({"deployments": {"shop": {"services": {"db": record}}}})
}

/// Checks the only finding for the hosts web1, web2 and so on. An empty text stands for no finding.
#[track_caller]
fn assert_finding(registry: &Value, lists: &[&Value], expected: &str) {
    let mut all = records::Records::new();
    let mut leases = Vec::new();
    for (number, list) in (1..).zip(lists) {
        let list = List::parse(list.to_string().replace("HOST", &format!("{number}")).as_bytes()).unwrap();
        all.extend(records::for_host(&lease(number).name(), &format!("web{number}"), Some(&list)));
        leases.push(lease(number));
    }

    let registry = serde_json::from_value(registry.clone()).unwrap();
    let published = Published { hosts: records::hosts(&all), registry, ..Published::default() };
    let findings = Findings::from_inventory(&Inventory::new(&leases, published, &[]));
    let mut out = Vec::new();
    findings.problems.print(&mut out, "").unwrap();
    let text = String::from_utf8(out).unwrap();

    assert!(text.contains(expected), "{text}");
    assert_eq!(findings.problems.lines().len(), usize::from(!expected.is_empty()), "{text}");
    assert_eq!(findings.notes, [""; 0]);
}

#[test]
fn crashing_and_unhealthy_replicas_are_reported_but_starting_and_drained_ones_are_not() {
    let registry = &json!({});
    let crashing = &json!({"containers": [], "restarting": {"db.shop": 1}});
    let unhealthy = &running(json!({"health": "unhealthy"}));
    let starting = &running(json!({"health": "starting"}));
    let restarted = &running(json!({"health": "starting", "has_crashed": true}));
    let recovered = &running(json!({"health": "healthy", "has_crashed": true}));
    let drained = &running(json!({"health": "unhealthy", "is_withdrawn": true, "own_health": "healthy"}));

    assert_finding(
        registry,
        &[crashing, restarted],
        "[service-down] db.shop: 0/2 replicas are available (2 restarting)",
    );
    assert_finding(registry, &[recovered, unhealthy], "[service-degraded] db.shop: 1/2");
    assert_finding(registry, &[recovered, unhealthy], "(1 unhealthy). `docker compose logs` on web2 ");
    assert_finding(registry, &[starting, drained, recovered], "");
}

#[test]
fn running_replica_is_unavailable_if_it_keeps_crashing_or_has_lost_its_network() {
    let ready = &running(json!({}));
    for (fields, cause) in [
        (json!({"keeps_crashing": true}), "(1 restarting). `docker compose logs` on web2 "),
        (json!({"keeps_crashing": true, "health": "healthy"}), "(1 restarting)"),
        (json!({"networks": []}), "(1 disconnected from the network)"),
        (json!({"networks": [], "member_of": "_default"}), "(1 disconnected from the network)"),
        (json!({"networks": [], "network_of": "vpn"}), ""),
    ] {
        assert_finding(&json!({}), &[ready, &running(fields)], cause);
    }
}

#[test]
fn deployed_services_are_compared_with_their_record() {
    let two = &deployed(&json!({"replicas": {"web1": 1, "web2": 1}}));
    let empty = &json!({"containers": []});
    let ready = &running(json!({}));

    assert_finding(two, &[empty, empty], "[service-down] db.shop: 0/2");
    assert_finding(two, &[ready, empty], "[service-degraded] db.shop: 1/2");
    assert_finding(two, &[ready, &running(json!({"networks": [{"name": "host"}]}))], "");
    assert_finding(two, &[ready, ready, &running(json!({"health": "unhealthy"}))], "");
    assert_finding(&deployed(&json!({"replicas": {"web1": 1}, "is_job": true})), &[empty], "");
    assert_finding(&deployed(&json!({"data_hosts": ["web1"]})), &[empty], "");
}

#[test]
fn second_instance_with_a_volume_is_reported_unless_it_is_declared() {
    let with_volume = running(json!({"has_local_data": true}));
    let both = &[&with_volume; 2];
    let expected =
        "[service-duplicate] db.shop: its clients are divided between 2 separate volumes, on web1 and web2";

    assert_finding(&json!({}), both, expected);
    assert_finding(&deployed(&json!({"replicas": {"web1": 1}})), both, expected);
    assert_finding(&deployed(&json!({"replicas": {"web1": 1, "web2": 1}})), both, "");
    assert_finding(&json!({"services": {"db.shop": {"addresses": [], "is_replicated": true}}}), both, "");
    assert_finding(&json!({}), &both[..1], "");
}

#[test]
fn full_address_pool_is_an_error() {
    let container = |last: u8| {
        let networks = json!([{"name": "weft", "addresses": [format!("172.17.HOST.{last}")]}]);
        json!({"id": format!("c{last}"), "runtime": "docker", "networks": networks})
    };
    for (end, expected) in [(191, "[addresses-low] web1: 61 of"), (192, "[addresses-full] web1: 62 of")] {
        let containers: Vec<Value> = (130..end).map(container).collect();
        assert_finding(&json!({}), &[&json!({"containers": containers})], expected);
    }
}

fn sharing(prefixes: &str, mut list: Value) -> Value {
    list["discovery"] = json!({
        "prefixes": prefixes, "version": {"boot": "a", "time_ms": 1},
        "complete": [], "records": 0, "omitted": 0, "omitted_names": [],
    });
    list
}

#[test]
fn constraint_on_a_label_that_is_not_shared_is_reported() {
    let proxy = |uses_discovery| {
        running(json!({
            "uses_discovery": uses_discovery, "constraint_keys": ["com.docker.compose.project", "tier"],
        }))
    };
    let expected = "[discovery-constraint] web1: the constraint of shop-db-1 tests the label \"tier\"";

    assert_finding(&json!({}), &[&sharing("traefik.", proxy(true))], expected);
    assert_finding(&json!({}), &[&sharing("traefik.,tier", proxy(true))], "");
    assert_finding(&json!({}), &[&sharing("traefik.", proxy(false))], "");
}

#[test]
fn traefik_labels_outside_the_overlay_are_an_error_wherever_the_proxy_runs() {
    let lights = || running(json!({"enables_traefik": true, "networks": [{"name": "host"}]}));
    let expected = "[container-outside] web1: the discovery API omits shop-db-1 despite its Traefik labels";

    assert_finding(&json!({}), &[&sharing("traefik.", lights())], expected);
    assert_finding(&json!({}), &[&sharing("prometheus.", lights())], "");
    assert_finding(&json!({}), &[&lights()], "");
}

#[test]
fn settings_without_an_effect_are_reported() {
    let host = json!([{"name": "host"}]);
    for (list, expected) in [
        (running(json!({"unknown_label": "weft.interal"})), "[no-effect] web1: the label weft.interal"),
        (running(json!({"allow": "shop", "networks": host})), "it uses the host's network"),
        (running(json!({"uses_discovery": true})), "the discovery API, which is disabled"),
        (sharing("traefik.", running(json!({"uses_discovery": true, "enables_traefik": true}))), ""),
    ] {
        assert_finding(&json!({}), &[&list], expected);
    }

    for (name, expected) in [("bd.shop", "[no-effect] bd.shop: its options"), ("db.shop", "")] {
        let registry = json!({"services": {name: {"addresses": [], "published": ["80:80"]}}});
        assert_finding(&registry, &[&running(json!({}))], expected);
    }
}

#[test]
fn domain_without_a_proxy_is_reported_even_if_that_was_stopped_on_purpose() {
    let mut registry = deployed(&json!({"replicas": {"web1": 1}}));
    registry["deployments"]["shop"]["domains"] = json!({"example.com": [{"service": "db.shop", "port": 80}]});
    let ready = &running(json!({}));
    assert_finding(&registry, &[ready], "no host serves example.com: run `cli ingress up HOST`");

    let proxy = json!({"replicas": {"web2": 1}, "is_stopped": true});
    registry["deployments"]["weft-ingress"] = json!({"services": {"proxy": proxy}});
    assert_finding(&registry, &[ready], "no host serves example.com: run `cli start weft-ingress`");
}

#[test]
fn late_ipv6_address_is_reported_unless_the_ports_are_bound() {
    let registry =
        json!({"deployments": {"weft-ingress": {"services": {"proxy": {"replicas": {"web1": 1}}}}}});
    for (has_ipv6, ports, expected) in [
        (true, json!(["443"]), "lose their addresses: run `cli ingress up`"),
        (true, json!([]), ""),
        (false, json!(["443"]), ""),
    ] {
        let mut list = running(json!({"host_ports": ports}));
        list["containers"][0]["compose"] =
            json!({"project": "weft-ingress", "service": "proxy", "replica": 1});
        list["ingress"] = json!({"routes": 0, "has_ipv6": has_ipv6});
        assert_finding(&registry, &[&list], expected);
    }
}
