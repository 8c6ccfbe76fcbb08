//! Tests how `cli service add` changes the registry, and which requests it refuses.

use clap::Parser;
use overlay_api::{
    containers::List,
    dns::records,
    published::Published,
    services::hosts::{self, BalancerFacts},
};

use super::*;
use crate::ping_mesh::fixtures::lease;

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    args: AddArgs,
}

/// Returns two hosts that each run `db.shop`. The second publishes `facts`.
fn inventory(facts: BalancerFacts) -> Inventory {
    let mut all = records::Records::new();
    for (number, facts) in [(1, BalancerFacts::default()), (2, facts)] {
        let list: List = serde_json::from_value(json!({"containers": [{
            "id": format!("id{number}"), "runtime": "docker", "name": "shop-db-1", "host_ports": ["5432"],
            "compose": {"project": "shop", "service": "db", "replica": 1},
            "networks": [{"name": "weft", "addresses": [format!("172.17.{number}.2")]}],
        }]}))
        .unwrap();
        all.extend(records::for_host(&lease(number).name(), &format!("web{number}"), Some(&list)));
        facts.add_to(&mut all, &lease(number).name());
    }
    let published =
        Published { hosts: records::hosts(&all), service_hosts: hosts::parse(&all), ..Published::default() };
    Inventory::new(&[lease(1), lease(2)], published, &[])
}

/// Runs `cli service add LINE`, and returns its output or its error.
fn add(inventory: &Inventory, registry: &mut Registry, line: &str) -> String {
    let config = NetworkConfig::parse(r#"{"Network": "172.17.0.0/16"}"#).unwrap();
    let mut cluster = Cluster::new(inventory, &config, &[]);
    cluster.reserve(["ssh://root@web1:2222", "fd00::80"].into_iter().filter_map(port_of), "SSH");
    let args = Line::try_parse_from(format!("add {line}").split(' ')).unwrap().args;
    let mut wanted = registry.clone();
    if let Err(error) = edit::add(&cluster, &mut wanted, &args) {
        return format!("refused: {error}");
    }
    *registry = wanted;
    let mut out = Vec::new();
    print(&mut out, &cluster, registry, Some(&args.name), false).unwrap();
    String::from_utf8(out).unwrap().split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn options_are_validated_and_kept_until_they_are_changed() {
    let inventory = inventory(BalancerFacts { metrics_port: Some(9000), ..BalancerFacts::default() });
    let mut registry = Registry::default();
    for (line, expected) in [
        ("shop", "db.shop 172.17.0.2 2/2 - -"),
        ("db.shop --single", "refused: db.shop has several instances (web1/shop-db-1 and web2/shop-db-1)"),
        ("db.shop --instance web3", "refused: no running instance"),
        ("db.shop --instance web2 --publish 80:8080", "[service-instance] db.shop: a second instance"),
        ("shop", "db.shop 172.17.0.2 1/2 80:8080/tcp web2/shop-db-1"),
        ("db.shop --single --publish 80:81", "1/2 80:81/tcp web2/shop-db-1"),
        ("db.shop --instance web1/shop-db-1", "none to web2/shop-db-1 (superseded"),
        ("web.blog --publish 80:80", "refused: db.shop already publishes port 80"),
        ("web.blog --publish 81:80 --publish 81:81", "refused: the options contradict"),
        ("web.blog --publish 22:22", "port 22 for SSH"),
        ("web.blog --publish 2222:22", "port 2222 for SSH"),
        ("web.blog --publish 8472:1/udp", "for the overlay's tunnel"),
        ("web.blog --publish 9000:1", "for overlayd's metrics"),
        ("web.blog --publish 80:80/udp --single", "172.17.0.3 0/0 80:80/udp the first that starts"),
        ("db.shop --no-single --unpublish 80", "db.shop 172.17.0.2 2/2 - -"),
        ("web.blog --publish 5432:1", "refused: the container shop-db-1 on web1 already publishes port 5432"),
        ("db.shop --publish 5432:5432", "2/2 5432:5432/tcp"),
    ] {
        let output = add(&inventory, &mut registry, line);
        assert!(output.contains(expected), "{line}: {output}");
    }
    assert!(registry.get("db.shop").unwrap().is_replicated);
    registry.remove(&"db.shop".parse().unwrap());
    assert!(add(&inventory, &mut registry, "shop").contains("db.shop was removed"));
    registry.remove(&"shop".parse().unwrap());
    assert!(add(&inventory, &mut registry, "shop").contains("db.shop 172.17.0.2"));
}

#[test]
fn overlapping_network_is_refused_first_and_reported_later() {
    let lan =
        BalancerFacts { networks: ["172.17.0.0/25".parse().unwrap()].into(), ..BalancerFacts::default() };
    let expected = "a network of the host web2";
    let faulty = inventory(lan);
    let mut registry = Registry::default();
    let output = add(&faulty, &mut registry, "blog");
    assert!(output.starts_with("refused") && output.contains(expected), "{output}");
    add(&inventory(BalancerFacts::default()), &mut registry, "shop");
    let output = add(&faulty, &mut registry, "db.shop");
    assert!(output.contains("[service-address]") && output.contains(expected), "{output}");
}

#[test]
fn publishing_a_port_says_who_can_reach_it() {
    let inventory = inventory(BalancerFacts::default());
    for (mapping, expected) in [
        ("80:80", "note: IPv6 clients cannot reach"),
        ("80:80", "bypass ufw"),
        ("192.168.31.1:80:80", "2/2 192.168.31.1:80:80/tcp"),
        ("192.168.13.0/24:80:80", "no host advertises an address in 192.168.13.0/24"),
        ("[fd00::1]:80:80", "refused: [fd00::1]:80:80/tcp needs IPv6"),
    ] {
        let output = add(&inventory, &mut Registry::default(), &format!("db.shop --publish {mapping}"));
        assert!(output.contains(expected), "{mapping}: {output}");
    }
}

#[test]
fn port_that_is_published_twice_is_reported_until_one_is_closed() {
    let inventory = inventory(BalancerFacts::default());
    let mut registry = Registry::default();
    add(&inventory, &mut registry, "web.blog --publish 80:8080");
    add(&inventory, &mut registry, "db.shop");
    registry.add("db.shop".parse().unwrap()).published.insert("192.168.31.1:80:80".parse().unwrap());

    let output = add(&inventory, &mut registry, "web.blog");
    assert!(output.contains("80:8080/tcp conflicts with 192.168.31.1:80:80/tcp of db.shop"), "{output}");

    add(&inventory, &mut registry, "db.shop --unpublish 80");
    let output = add(&inventory, &mut registry, "web.blog");
    assert!(!output.contains("[service-address]"), "{output}");
}
