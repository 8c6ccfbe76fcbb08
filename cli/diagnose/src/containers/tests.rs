//! Tests the output of `cli containers` for given container lists, and how `--forget` and `cli drain` select
//! their targets.
#![allow(clippy::unwrap_used, reason = "tests")]

use overlay_api::{containers::Text, dns::records::HostContainers, published::Published};
use serde_json::{Value, json};

use super::{inventory::Inventory, show};
use crate::ping_mesh::fixtures::{host, lease, subnet};

fn container(name: &str, network: &str, address: Option<&str>, project: Option<&str>) -> Value {
    json!({
        "id": "0123456789ab", "runtime": "docker", "name": name,
        "compose": project.map(|project| json!({"project": project, "service": "db", "replica": 1})),
        "networks": [{"name": network, "addresses": Vec::from_iter(address)}],
    })
}

fn published(number: u8, list: Value) -> HostContainers {
    let hostname = Text::lossy(&format!("web{number}"));
    HostContainers {
        subnet: subnet(number),
        ipv6: None,
        hostname,
        list: serde_json::from_value(list).unwrap(),
    }
}

/// Returns records that consist only of container lists.
fn lists_only(hosts: Vec<HostContainers>) -> Published {
    Published { hosts, ..Published::default() }
}

fn inventory(roster: &[cli_common::hosts::Host]) -> Inventory {
    let web1_list = json!({"containers": [
        container("cache", "bridge", Some("172.17.1.2"), None),
        container("shop-db-1", "weft", Some("172.17.1.130"), Some("shop")),
        container("shop-own-1", "shop_back", Some("172.19.0.2"), Some("shop")),
        container("blog-db-1", "blog_default", Some("172.18.0.2"), Some("blog")),
        container("agent", "host", None, None),
    ]});
    let web2_list = json!({"unreachable": ["podman"], "containers": [
        container("Cache", "bridge", Some("172.17.2.2"), None),
        container("a..b", "bridge", Some("172.17.2.3"), None),
        // An address of the first host's subnet.
        container("stray", "mine", Some("172.17.1.9"), None),
    ]});
    let published = vec![published(1, web1_list), published(2, web2_list), published(3, Value::Null)];
    Inventory::new(&[1, 2, 3, 4].map(lease), lists_only(published), roster)
}

fn text(inventory: &Inventory) -> String {
    let mut out = Vec::new();
    show::print_text(&mut out, inventory).unwrap();
    String::from_utf8(out).unwrap()
}

#[test]
fn table_lists_all_containers_followed_by_findings() {
    let expected = "\
HOST  CONTAINER   ADDRESSES     NAMES
web1  agent       -             (outside the overlay, in the network host)
web1  blog-db-1   -             (outside the overlay, in the network blog_default)
web1  cache       172.17.1.2    cache
web1  shop-db-1   172.17.1.130  shop-db-1 db.shop 1.db.shop
web1  shop-own-1  -             (outside the overlay, in the network shop_back)
web2  Cache       172.17.2.2    cache
web2  a..b        172.17.2.3    0123456789ab
web2  stray       -             (outside the overlay, in the network mine)
containers: 4 in the overlay, 4 outside, 5 problems
  [names-no-list] host4: no list of containers, so they have no names: the host or its overlayd is down, or \
DNS is disabled there. If it is up, run `cli cluster up`
  [names-no-list] web3: no list of containers, so they have no names: weft-containers.service is not \
running; run `systemctl enable --now weft-containers.service` there
  [names-list] web2: podman does not answer, so containers may be missing: `journalctl -u \
      weft-containers.service` there shows the cause
  [container-outside] web2: stray is outside the overlay, so other hosts cannot reach it: start such \
containers with `--network weft`, or run `docker network connect weft NAME`
  [container-outside] web1: the Compose project blog is outside the overlay, so other hosts cannot reach it: \
`cli network compose --isolate --write` writes an override file that attaches it to the overlay
  note: web1 and web2 use the name cache: cache.weft.internal resolves to the containers of all of them
  note: web2: the container 0123456789ab is registered under its ID, because its name is not valid in DNS: \
      it is empty, or has an empty part between dots
";
    assert_eq!(text(&inventory(&[host(4)])), expected);
}

#[test]
fn weft_network_is_suggested_only_on_hosts_that_have_it() {
    let text = text(&inventory(&[]));
    assert!(
        text.contains("`cli network compose --isolate") && text.contains("`docker network connect bridge"),
        "{text}"
    );
    assert!(text.contains("192.168.31.4: no list"), "{text}");
    assert!(!text.contains("--network weft") && !text.contains("cli cluster"), "{text}");
}

#[test]
fn json_has_container_details_and_list_status_of_each_host() {
    let mut out = Vec::new();
    show::json(&mut out, &inventory(&[])).unwrap();
    let json: Value = serde_json::from_slice(&out).unwrap();
    let lists: Vec<&Value> = json["hosts"].as_array().unwrap().iter().map(|host| &host["list"]).collect();
    assert_eq!(json!(lists), json!(["missing", "complete", "incomplete", "missing"]));
    let expected = json!({
        "host": "web1", "id": "0123456789ab", "name": "shop-db-1", "runtime": "docker", "health": "unchecked",
        "withdrawn": false,
        "project": "shop", "service": "db", "networks": ["weft"], "in_overlay": true,
        "names": ["shop-db-1", "db.shop", "1.db.shop"], "addresses": ["172.17.1.130"],
        "outside_addresses": [],
    });
    assert_eq!(json["containers"][3], expected);
    assert_eq!(json["containers"][1]["outside_addresses"], json!(["172.18.0.2"]));
}

#[test]
fn a_container_in_the_right_network_is_not_told_to_join_it() {
    for (network, fix) in [("bridge", "default network does not have"), ("weft", "`cli network show`")] {
        let list = json!({"containers": [container("db", network, Some("172.17.9.2"), Some("shop"))]});
        let text = text(&Inventory::new(&[lease(1)], lists_only(vec![published(1, list)]), &[host(1)]));
        assert!(text.contains(fix) && !text.contains("compose.yaml"), "{text}");
    }
}

#[test]
fn weft_resolv_conf_outside_the_overlay_produces_a_note() {
    let mut private = container("worker", "shop_back", Some("172.19.0.2"), Some("shop"));
    private["asks_overlayd"] = json!(true);
    let text = text(&Inventory::new(
        &[lease(1)],
        lists_only(vec![published(1, json!({"containers": [private]}))]),
        &[],
    ));
    assert!(text.contains("note: web1: worker cannot resolve names if its networks are internal"), "{text}");
}

#[test]
fn short_name_shadowed_by_docker_dns_produces_a_note() {
    let service = |name: &str, address: &str, project: &str, service: &str| {
        let mut container = container(name, "weft", Some(address), Some(project));
        container["compose"]["service"] = json!(service);
        container
    };
    let web1_list = json!({"containers": [
        service("shop-pg-1", "172.17.1.130", "shop", "pg"),
        container("db", "bridge", Some("172.17.1.2"), None),
    ]});
    let mut web2_list = json!({"containers": [
        service("shop-db-1", "172.17.2.130", "shop", "db"),
        service("shop-worker-1", "172.17.2.131", "shop", "worker"),
        service("blog-pg-1", "172.17.2.132", "blog", "pg"),
    ]});
    let notes = |web2_list: &Value| {
        let lists = vec![published(1, web1_list.clone()), published(2, web2_list.clone())];
        super::Findings::from_inventory(&Inventory::new(&[1, 2].map(lease), lists_only(lists), &[])).notes
    };
    let expected = [
        "web2: db can resolve to shop-db-1 in the weft network: use db.weft.internal for the container of \
         that name, or give the clients the volume /etc/weft/resolv.conf:/etc/resolv.conf:ro",
        "web2: pg can resolve to blog-pg-1 for the project shop: use pg.shop for its own service, \
         or give the clients the volume /etc/weft/resolv.conf:/etc/resolv.conf:ro",
        "web1: while the host of db.shop is down, db can resolve to another container for the project shop: \
         use db.shop",
    ];
    assert_eq!(notes(&web2_list), expected);
    for container in web2_list["containers"].as_array_mut().unwrap() {
        container["asks_overlayd"] = json!(true);
    }
    assert_eq!(notes(&web2_list), expected[2..]);
}

#[test]
fn only_services_without_an_address_are_listed_below_the_table_and_can_be_forgotten() {
    let services =
        json!({"hostname": "web2", "services": ["db.shop", "mq.shop", "db.blog"], "former": ["old.blog"]});
    let list = json!({"containers": [container("shop-db-1", "weft", Some("172.17.1.130"), Some("shop"))]});
    let services = [("key".to_owned(), serde_json::from_value(services).unwrap())].into();
    let mut inventory =
        Inventory::new(&[lease(1)], Published { services, ..lists_only(vec![published(1, list)]) }, &[]);
    let down = "permanently:\n  db.blog has run on web2\n  mq.shop has run on web2\n  old.blog has run on \
        web2\ncontainers:";
    assert!(text(&inventory).contains(down), "{}", text(&inventory));
    for (name, wanted) in [
        ("mq.shop", r#"["mq.shop"]"#),
        ("blog", r#"["db.blog","old.blog"]"#),
        ("shop", "db.shop is still running"),
        ("db", "no service, project or container is called db"),
    ] {
        let chosen = super::forget::select_services(&inventory, &name.parse().unwrap());
        let outcome = chosen.map_or_else(|error| error.to_string(), |services| json!(services).to_string());
        assert!(outcome.starts_with(wanted), "{name}: {outcome}");
    }

    inventory.registry.add("db.blog".parse().unwrap());
    let refusal = super::forget::select_services(&inventory, &"blog".parse().unwrap()).unwrap_err();
    assert_eq!(
        refusal.to_string(),
        "db.blog still has a service address, so nothing is forgotten: run `cli service remove blog` first"
    );
}

#[test]
fn drain_selects_a_host_or_one_container() {
    let inventory = inventory(&[]);
    for (name, wanted) in [
        ("web1", "web1 None"),
        ("192.168.31.2", "web2 None"),
        ("shop-db-1", "web1 Some"),
        ("web2/Cache", "web2 Some"),
        ("0123456789ab", "0123456789ab is ambiguous: specify one of web1/cache"),
        ("web2/shop-db-1", "no host or container"),
        ("agent", "no host or container"),
    ] {
        let chosen = super::drain::select_target(&inventory, name);
        let outcome =
            chosen.map_or_else(|error| error.to_string(), |(host, id)| format!("{} {id:?}", host.name));
        assert!(outcome.starts_with(wanted), "{name}: {outcome}");
    }
}

/// Returns the output for hosts that each have label prefixes, and a replica of `db.shop` with labels.
fn text_with_labels(hosts: [(&str, Value); 2]) -> String {
    let host = |(number, (prefixes, labels)): (u8, (&str, Value))| {
        let mut replica = container("shop-db-1", "weft", Some(&format!("172.17.{number}.2")), Some("shop"));
        replica["listings"] = json!([{
            "id": replica["id"], "name": replica["name"], "compose": replica["compose"],
            "health": "healthy", "prefixes": prefixes, "labels": labels, "ports": [],
        }]);
        let summary = json!({
            "prefixes": prefixes, "version": {"boot": "a", "time_ms": 1}, "complete": ["docker"],
            "records": 1, "omitted": 0, "omitted_names": [],
        });
        published(number, json!({"containers": [replica], "discovery": summary}))
    };
    text(&Inventory::new(&[1, 2].map(lease), lists_only((1..).zip(hosts).map(host).collect()), &[]))
}

#[test]
fn differing_labels_are_a_problem_only_if_traefik_removes_something() {
    let beside_first = |prefixes, labels| {
        text_with_labels([("traefik.", json!({"traefik.http.routers.a.rule": "x"})), (prefixes, labels)])
    };
    let protected = json!({"traefik.http.routers.a.rule": "x", "traefik.http.routers.a.middlewares": "y"});
    let conflict = beside_first("traefik.", protected);
    let expected = "[discovery-conflict] web1 and web2: Traefik removes http.routers.a, because its \
                    definitions differ in `middlewares` between web1/shop-db-1 and web2/shop-db-1";
    assert!(conflict.contains(expected), "{conflict}");
    let renamed = beside_first("traefik.", json!({"traefik.http.routers.b.rule": "y"}));
    assert!(!renamed.contains("[discovery") && renamed.contains("replicas of db.shop differ"), "{renamed}");
    let wider = beside_first("traefik.,zone", json!({"Traefik.http.routers.a.Rule": "x", "zone": "2"}));
    assert!(wider.contains("[discovery-api] web1:") && !wider.contains("differ"), "{wider}");
}

#[test]
fn standby_does_not_count_as_a_replacement_for_a_drained_single_instance() {
    let list = |host| {
        json!({
            "containers": [container("shop-db-1", "weft", Some(&format!("172.17.{host}.130")), Some("shop"))],
        })
    };
    let lists = [1, 2].map(|host| published(host, list(host)));
    let inventory = Inventory::new(&[1, 2].map(lease), lists_only(lists.into()), &[]);
    let active = json!({"subnet": subnet(1), "hostname": "web1", "replica": 1, "id": "0123456789ab"});
    let registry = json!({"services": {"db.shop": {"addresses": [], "single": {"active": active}}}});
    let registry = serde_json::from_value(registry).unwrap();
    let entries = inventory.entries();
    let (active, standby) = entries.split_at(1);
    assert_eq!(json!(super::drain::names_without_replica(active, standby, &registry)), json!(["db.shop"]));
    assert!(super::drain::names_without_replica(standby, &[], &registry).is_empty());
}
