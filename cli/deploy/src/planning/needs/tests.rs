#![allow(clippy::unwrap_used, reason = "tests")]

use cli_protocol::projects::{Container, Phase, release::Release};
use serde_json::{Value, from_value, json};

use super::*;
use crate::planning::{HostState, records};

const HOSTS: [&str; 5] = ["web1", "web2", "web3", "web4", "web5"];

/// Returns a completed deployment on four hosts, of which only web1 responds.
fn deployed(services: &Value) -> (History, World) {
    let release: Release = from_value(json!({"services": services})).unwrap();
    let mut world = World {
        hosts: [("web1".to_owned(), HostState::default())].into(),
        skipped: names(&HOSTS[1..4]),
        current: Some(release.clone()),
        ..World::default()
    };
    world.record = records::deployment(&release, &world, 4);
    (History { generation: 4, current: Some(release), ..History::default() }, world)
}

fn names(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

fn hosts(needs: Needs) -> Vec<String> {
    needs.into_keys().collect()
}

fn voters(hosts: usize, locked: u32, without_docker: u32) -> Vec<Voter<'static>> {
    let has = |set: u32, index: usize| set & (1 << index) != 0;
    let counted = (0..hosts).filter(|index| !has(without_docker, *index));
    counted
        .map(|index| Voter { name: HOSTS[index], is_store: index == 1, is_locked: has(locked, index) })
        .collect()
}

#[test]
fn two_commands_with_a_majority_share_a_lock_whatever_each_reaches() {
    for hosts in 1..=HOSTS.len() {
        let sets = || 0..1_u32 << hosts;
        for without_docker in sets() {
            let passes = |reached: &u32| has_majority(&voters(hosts, *reached, reached & without_docker));
            let passing: Vec<u32> = sets().filter(passes).collect();
            for (one, other) in passing.iter().flat_map(|one| passing.iter().map(move |other| (one, other))) {
                assert_ne!(one & other & !without_docker, 0, "{hosts} hosts: {one:b} and {other:b}");
            }
        }
    }
}

#[test]
fn one_host_may_be_down_unless_it_is_the_store_of_two() {
    assert!(has_majority(&voters(3, 0b101, 0)));
    assert!(has_majority(&voters(2, 0b10, 0)));
    assert!(!has_majority(&voters(2, 0b01, 0)));
}

#[test]
fn every_host_is_needed_while_the_records_may_be_incomplete() {
    let (history, world) = deployed(&json!({"web": {"replicas": {"web1": 1}}}));
    assert_eq!(doubt(Some(&history), &world), None);

    assert!(doubt(None, &world).unwrap().contains("newest history"));
    assert!(doubt(Some(&History { phase: Phase::Unfinished, ..history.clone() }), &world).is_some());
    assert!(doubt(Some(&History { phase: Phase::Restoring, ..history.clone() }), &world).is_some());
    assert!(doubt(Some(&history), &World::default()).unwrap().contains("no record"));
}

#[test]
fn services_need_the_hosts_of_their_replicas_in_any_record() {
    let (mut history, mut world) = deployed(&json!({
        "web": {"replicas": {"web1": 1}},
        "idle": {"replicas": {"web2": 0}},
        "migrate": {"replicas": {"web2": 1}, "is_job": true},
        "db": {"replicas": {"web2": 1}},
    }));
    history.previous = deployed(&json!({"web": {"replicas": {"web4": 1}}})).0.current;
    let selected = names(&["web", "idle", "migrate"]);
    assert_eq!(hosts(of_services(&selected, &history, &world)), ["web1"]);

    world.record.services.get_mut("web").unwrap().replicas.insert("web3".to_owned(), 1);
    assert_eq!(hosts(of_services(&selected, &history, &world)), ["web1", "web3"]);

    // A rollback has begun.
    history.generation += 1;
    assert_eq!(hosts(of_services(&selected, &history, &world)), ["web1", "web3", "web4"]);
}

#[test]
fn dependency_needs_its_other_hosts_only_until_a_replica_runs() {
    let (history, mut world) = deployed(&json!({"cache": {"replicas": {"web1": 1, "web2": 1}}}));
    assert_eq!(hosts(of_dependencies(&names(&["cache"]), &history, &world)), ["web1", "web2"]);

    let running = Container { service: "cache".to_owned(), ..Container::default() };
    world.hosts.get_mut("web1").unwrap().survey.containers.push(running);
    assert!(of_dependencies(&names(&["cache"]), &history, &world).is_empty());
}

#[test]
fn one_off_container_avoids_a_dead_host_unless_it_would_get_other_data() {
    let volume = json!([{"target": "/data", "data": {"volume": "data"}, "is_writable": false}]);
    let replicas = json!({"web0": 1, "web1": 1});
    let (_, mut world) =
        deployed(&json!({"web": {"replicas": replicas}, "shard": {"replicas": replicas, "mounts": volume}}));
    world.skipped.insert("web0".to_owned());

    assert_eq!(one_off_host("web", |_| true, &world).unwrap(), "web1");
    assert_eq!(one_off_host("web", |host| host == "web0", &world).unwrap(), "web0");
    assert_eq!(one_off_host("shard", |_| true, &world).unwrap(), "web0");
    assert_eq!(one_off_host("shard", |host| host != "web0", &world).unwrap(), "web1");
}

#[test]
fn data_needs_its_current_hosts_and_those_where_a_file_may_be_written() {
    let file = |is_writable| json!([{"target": "/a", "data": {"path": "/a"}, "is_writable": is_writable}]);
    let (_, mut world) = deployed(&json!({
        "reader": {"replicas": {"web2": 1}, "copies": file(false)},
        "writer": {"replicas": {"web3": 1}, "copies": file(true)},
    }));
    let record = json!({"current": {"web1": "born"}, "outdated": {"web4": "changed"}});
    world.ledger = from_value(json!({"version": 1, "data": {"shop_data": record}})).unwrap();
    assert_eq!(hosts(of_data(&world)), ["web1", "web3"]);

    // The backup is older than a move from web4.
    let saved: Vec<Item> = volumes::items(&world.ledger)
        .into_iter()
        .map(|item| Item { host: "web4".to_owned(), ..item })
        .collect();
    assert_eq!(hosts(of_restore(&saved, &BTreeMap::new(), &world)), ["web1", "web3"]);

    world.ledger.data.clear();
    assert_eq!(hosts(of_restore(&saved, &BTreeMap::new(), &world)), ["web3", "web4"]);
    assert_eq!(hosts(of_restore(&saved, &[(None, "web2".to_owned())].into(), &world)), ["web2", "web3"]);
}
