//! Tests the registry's format, the allocation of addresses, and the identity of instances.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use proptest::prelude::*;

use super::Registry;
use super::deployment::Deployment;
use super::pool::{Obstacle, Pool};
use super::ports::PortMapping;
use super::single::{Instance, Single};
use crate::config::network::NetworkConfig;
use crate::containers::{Name, Text};
use crate::dns::records;

fn name(text: &str) -> Name {
    text.parse().unwrap()
}

fn pool(settings: &str, obstacles: &[&str]) -> Pool {
    let config = NetworkConfig::parse(&format!(r#"{{"Network": "10.1.0.0/16"{settings}}}"#)).unwrap();
    let obstacle =
        |subnet: &&str| Obstacle { network: subnet.parse().unwrap(), description: "a LAN".to_owned() };
    Pool::new(&config, obstacles.iter().map(obstacle).collect())
}

fn names(count: usize) -> BTreeSet<Name> {
    (0..count).map(|number| name(&format!("s{number}.shop"))).collect()
}

fn with_services(pool: &Pool, count: usize) -> Registry {
    let mut registry = Registry::default();
    pool.add_while_free(&mut registry, &names(count));
    registry
}

fn refusal(pool: &Pool, mut registry: Registry) -> String {
    pool.add(&mut registry, &name("web.blog"));
    pool.allocate(&mut registry).unwrap_err().to_string()
}

#[test]
fn advice_for_a_full_range_makes_room_for_a_thousand_services() {
    let before = with_services(&pool("", &[]), 1000);
    let error = refusal(&pool("", &[]), before.clone());
    assert!(error.contains("all 253") && error.contains("config SubnetMax=10.1.251.0`"), "{error}");
    let mut after = before.clone();
    pool(r#", "SubnetMax": "10.1.251.0""#, &[]).add_while_free(&mut after, &names(1000));
    assert_eq!(after.assigned().map(|entry| entry.1.addresses[0]).collect::<BTreeSet<_>>().len(), 1000);
    assert!(before.assigned().all(|(name, service)| after.services[name] == *service));
}

#[test]
fn leasable_and_occupied_subnets_are_never_used() {
    let error = refusal(&pool(r#", "SubnetMin": "10.1.0.0""#, &[]), Registry::default());
    assert!(error.contains("hosts may lease every subnet"), "{error}");
    let error = refusal(&pool("", &["10.1.0.128/25", "10.1.253.0/24"]), Registry::default());
    assert!(error.contains("overlaps 10.1.0.128/25, a LAN") && error.contains("=10.1.253.0`"), "{error}");
    let registry = with_services(&pool(r#", "SubnetMin": "10.1.2.0""#, &["10.1.0.128/25"]), 1);
    assert_eq!(registry.services["s0.shop"].addresses, [IpAddr::from([10, 1, 1, 2])]);
}

#[test]
fn enabling_ipv6_adds_an_address_and_keeps_the_first() {
    let mut registry = with_services(&pool("", &[]), 1);
    let dual = pool(r#", "EnableIPv6": true, "IPv6Network": "fd00:17::/48""#, &[]);
    assert!(!dual.has_served(&registry));
    dual.allocate(&mut registry).unwrap();
    assert!(dual.has_served(&registry));
    assert_eq!(format!("{:?}", registry.services["s0.shop"].addresses), "[10.1.0.2, fd00:17::2]");
}

#[test]
fn records_are_persistent_and_mean_nothing_to_the_dns_parsers() {
    let mut registry = with_services(&pool("", &[]), 2);
    registry.version = Some("7".to_owned());
    registry.projects.insert(name("10.1.2.0-24"));
    registry.add(name("s0.shop")).published.insert("80:8080".parse().unwrap());
    registry.remove(&name("s1.shop"));
    registry.deployments.insert(name("shop"), Deployment { generation: 1, ..Deployment::default() });
    let all = registry.to_records();
    assert_eq!(Registry::parse(&all), registry);
    assert!(records::hosts(&all).is_empty());
    for (key, value) in &all {
        assert!(records::is_persistent(key) && key.split('/').count() == 3, "{key}");
        assert!(records::container(key, value).is_none() && records::services(key, value).count() == 0);
    }
}

#[test]
fn another_clusters_backup_takes_no_address_from_a_running_service() {
    let pool = pool("", &[]);
    let mut running = Registry::default();
    pool.add_while_free(&mut running, &[name("web.blog")].into());
    let backup = with_services(&pool, 2);
    let mut merged = running.after_restore(&backup, false);
    pool.allocate(&mut merged).unwrap();
    assert_eq!(merged.services["web.blog"], running.services["web.blog"]);
    assert_eq!(merged.services["s1.shop"], backup.services["s1.shop"]);
    assert_eq!(merged.services["s0.shop"].addresses, [IpAddr::from([10, 1, 0, 4])]);
}

#[test]
fn restore_keeps_the_current_deployments_and_fills_gaps_from_the_backup() {
    let registry = |version: &str, projects: &[&str], deployments: &[(&str, u64)]| Registry {
        version: Some(version.to_owned()),
        projects: projects.iter().map(|project| name(project)).collect(),
        deployments: deployments
            .iter()
            .map(|&(project, generation)| (name(project), Deployment { generation, ..Deployment::default() }))
            .collect(),
        ..Registry::default()
    };
    let backup = registry("3", &["shop", "blog", "removed"], &[("shop", 1), ("blog", 1), ("removed", 1)]);
    let running = registry("9", &["shop", "blog"], &[("shop", 5)]);
    assert_eq!(
        running.after_restore(&backup, true),
        registry("9", &["shop", "blog"], &[("shop", 5), ("blog", 1)])
    );
}

#[test]
fn ports_with_an_address_are_stored_in_their_own_field() {
    let stored = r#"{"addresses":[],"state":"assigned","published":["80:1/tcp"],"bound":["192.0.2.1:81:1/tcp","10.0.0.0/24:82:1/tcp","[fd00::1]:83:1/udp"]}"#;
    let service: super::Service = serde_json::from_str(stored).unwrap();
    assert_eq!(service.published.len(), 4);
    assert_eq!(serde_json::to_string(&service).unwrap(), stored);
}

#[test]
fn port_mappings_are_parsed_strictly() {
    assert_eq!("514:5514/UDP".parse::<PortMapping>().unwrap().to_string(), "514:5514/udp");
    for text in [
        "",
        "80",
        "0:80",
        "80:0",
        "80:65536",
        "127.0.0.1:80:80",
        "[fe80::1]:80:80",
        "fd00::1:80:80",
        "web1:80:80",
        "80-81:80-81",
        "80:80/sctp",
    ] {
        assert!(text.parse::<PortMapping>().is_err(), "{text}");
    }
}

#[test]
fn superseded_host_is_recognized_by_its_subnet_or_its_name() {
    let instance = |subnet: u8, hostname, replica, id| Instance {
        subnet: format!("10.1.{subnet}.0/24").parse().unwrap(),
        hostname: Text::lossy(hostname),
        replica,
        id: Text::lossy(id),
    };
    let mut single = Single::default();
    for active in [instance(1, "web1", 1, "a"), instance(2, "web2", 1, "b"), instance(2, "web2", 2, "c")] {
        single.activate(active);
    }
    for (other, is_active, is_superseded) in [
        (instance(1, "web1", 2, "new"), false, true),
        (instance(9, "web1", 1, "new"), false, true),
        (instance(1, "renamed", 1, "new"), false, true),
        (instance(2, "web2", 1, "b"), false, true),
        (instance(2, "web2", 1, "new"), false, false),
        (instance(3, "web3", 1, "new"), false, false),
        (instance(2, "web2", 2, "new"), true, false),
        (instance(2, "renamed", 2, "c"), true, false),
        (instance(2, "web1", 2, "new"), false, true),
    ] {
        assert_eq!(
            (single.is_active(&other), single.is_superseded(&other)),
            (is_active, is_superseded),
            "{other:?}"
        );
    }
}

proptest! {
    /// The pool has five addresses for eight services.
    #[test]
    fn an_address_changes_its_owner_only_if_it_is_removed_and_no_other_is_free(
        steps in prop::collection::vec((0..8, any::<bool>()), 0..60),
    ) {
        let pool = pool(r#", "SubnetLen": 29"#, &[]);
        let mut registry = Registry::default();
        let mut owners = BTreeMap::<IpAddr, Name>::new();
        for (number, is_added) in steps {
            let service = name(&format!("web.project{number}"));
            let mut wanted = registry.clone();
            if is_added {
                pool.add_while_free(&mut wanted, &[service.clone()].into());
                prop_assert!(wanted.get(service.as_str()).is_some() || wanted.assigned().count() == 5);
            } else {
                wanted.remove(&service);
            }
            for (name, record) in wanted.assigned() {
                let address = record.addresses[0];
                prop_assert!(owners.iter().all(|(old, owner)| owner != name || *old == address));
                if let Some(owner) = owners.insert(address, name.clone()).filter(|owner| owner != name) {
                    prop_assert!(owners.len() == 5 && registry.get(owner.as_str()).is_none());
                }
            }
            for (key, value) in registry.changes_to(&wanted) {
                registry.apply(&key, value.as_deref());
                let all: Vec<_> = registry.services.values().flat_map(|service| &service.addresses).collect();
                prop_assert_eq!(all.iter().collect::<BTreeSet<_>>().len(), all.len());
            }
            prop_assert_eq!(&registry, &wanted);
        }
    }
}

#[test]
fn host_stays_superseded_however_often_the_active_instance_changes() {
    let instance = |host: u32, replica: u32| Instance {
        subnet: format!("10.1.{host}.0/24").parse().unwrap(),
        hostname: Text::lossy(&format!("web{host}")),
        replica,
        id: Text::lossy(&format!("id-{host}-{replica}")),
    };
    let mut single = Single::default();
    for host in 1..=3 {
        for replica in 1..=20 {
            single.activate(instance(host, replica));
        }
    }

    assert_eq!(serde_json::json!(single)["superseded"].as_array().unwrap().len(), 3 * 8);
    for replica in 1..=20 {
        assert!(single.is_superseded(&instance(1, replica)));
        assert!(single.is_superseded(&instance(2, replica)));
    }
}
