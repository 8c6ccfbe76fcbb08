//! Unit tests of the answers that depend on the client's project, service and labels.

use overlay_api::containers::health_check::OwnName;
use overlay_api::containers::{Container, Health, List, Text};
use overlay_api::services::Registry;
use serde_json::{Value, json};
use simple_dns::rdata::RData;
use simple_dns::{Packet, TYPE};

use super::answer::{Decision, decide, should_wait_for_address, should_wait_for_list};
use super::tests::{container, ip, lease, published, query, replica, resolve, resolve_a, services_of, table};
use crate::catalog::table::{Origin, Table, Upstream, Upstreams};

const HOST: &str = "10.1.1.1";
const CLIENT: &str = "10.1.1.2";
const REPLICA: &str = "10.1.1.3";
const UNLISTED: &str = "10.1.1.99";

fn client() -> Container {
    Container { asks_overlayd: true, ..replica("shop", "web", 1, CLIENT) }
}

fn db(host: u8) -> Container {
    let mut db = replica("shop", "db", 1, &format!("10.1.{host}.3"));
    db.networks[0].aliases = ["sql", "sql.example.org"].map(|alias| alias.parse().unwrap()).into();
    db.local.hostname = "pg".parse().ok();
    Container { id: Text::lossy(&format!("id{host}")), asks_overlayd: true, ..db }
}

fn register(table: &mut Table, registry: Value) {
    let registry: Registry = serde_json::from_value(registry).unwrap();
    table.apply_all(Registry::default().changes_to(&registry));
    table.set_origin(Origin::Store);
}

#[track_caller]
fn expect(table: &Table, client: &str, names: &str, expected: &str) {
    for name in names.split(' ') {
        assert_eq!(resolve_a(table, client, name), expected, "{name} for {client}");
    }
}

#[test]
fn shared_names_resolve_to_the_stable_address_even_without_replicas() {
    let shared = "db db.shop db.weft db.weft.internal db.shop.weft.internal db.weft-short.internal sql \
        sql.example.org";
    let mut running = table(&[client(), db(1)], vec![(2, vec![db(2)])]);
    let mut stopped = table(&[client()], vec![]);
    stopped.set_records(&services_of(2, vec![db(2)]));
    for table in [&mut running, &mut stopped] {
        register(
            table,
            json!({
                "services": {
                    "db.shop": {"addresses": ["10.1.0.2", "fd00::2"]},
                    "new.shop": {"addresses": ["10.1.0.3"]},
                },
            }),
        );
        expect(table, CLIENT, shared, "10.1.0.2");
        expect(table, CLIENT, "new", "10.1.0.3");
        expect(table, HOST, "db.shop sql", "10.1.0.2");
        assert_eq!(resolve(table, CLIENT, "db", TYPE::AAAA, None), "fd00::2");
        assert_eq!(resolve(table, HOST, "2.0.1.10.in-addr.arpa", TYPE::PTR, None), "db.shop.weft.internal");
        for (name, waits) in [
            ("new", true),
            ("db.shop", true),
            ("tasks.db", true),
            ("sql.example.org", true),
            ("example.org", false),
        ] {
            assert_eq!(should_wait_for_list(&query(name, TYPE::A), ip(UNLISTED), table), waits, "{name}");
        }
    }
    let individual = "tasks.db tasks.db.shop tasks.db.shop.weft.internal shop-db-1 1.db.shop pg";
    expect(&running, REPLICA, shared, "10.1.1.3 10.1.2.3");
    expect(&running, CLIENT, individual, "10.1.1.3 10.1.2.3");
    expect(&stopped, CLIENT, individual, "NoError");
    expect(&running, HOST, "tasks.db tasks.example.org", "forwarded: NameError");
}

#[test]
fn only_its_id_leads_other_clients_to_an_inactive_instance() {
    let mut local = [client(), db(1)];
    local[0].local.links.insert(("orders".parse().unwrap(), "shop-db-1".parse().unwrap()));
    for (container, address) in local.iter_mut().zip(["172.19.0.2", "172.19.0.3"]) {
        container
            .networks
            .push(serde_json::from_value(json!({"name": "back", "addresses": [address]})).unwrap());
    }
    let mut table = table(&local, vec![(2, vec![db(2)])]);
    let active = json!({"subnet": lease(2).subnet, "hostname": "web", "replica": 1, "id": "id2"});
    register(
        &mut table,
        json!({"services": {"db.shop": {"addresses": ["10.1.0.2"], "single": {"active": active}}}}),
    );
    expect(&table, CLIENT, "db sql shop-db-1 1.db.shop 1.db pg orders db.back pg.weft", "10.1.0.2");
    expect(&table, HOST, "shop-db-1 1.db.shop", "10.1.0.2");
    expect(&table, CLIENT, "tasks.db", "10.1.2.3");
    expect(&table, REPLICA, "db tasks.db", "10.1.1.3 10.1.2.3");
    expect(&table, HOST, "id1", REPLICA);
}

#[test]
fn query_waits_until_a_new_service_has_its_address() {
    let mut table = table(&[client(), db(1)], vec![]);
    let waiting = |table: &Table, client| {
        let names = ["db.weft-short.internal", "db.shop", "sql", "tasks.db", "shop-db-1", "typo"].into_iter();
        names
            .filter(|name| should_wait_for_address(&query(name, TYPE::A), ip(client), table))
            .collect::<Vec<_>>()
    };
    assert!(waiting(&table, CLIENT).is_empty());
    register(&mut table, json!({"projects": ["shop"]}));
    assert_eq!(waiting(&table, CLIENT), ["db.weft-short.internal", "db.shop", "sql"]);
    assert!(waiting(&table, REPLICA).is_empty());
    register(&mut table, json!({"services": {"db.shop": {"addresses": ["10.1.0.2"]}}}));
    assert!(waiting(&table, CLIENT).is_empty());
}

#[test]
fn starting_replica_finds_itself_before_its_peers() {
    let mut own = Container { condition: Health::Starting.into(), ..db(1) };
    own.local.checked_names.insert("db".parse().unwrap(), OwnName::First);
    let table = table(&[client(), own], vec![(2, vec![db(2)]), (3, vec![db(3)])]);
    expect(&table, REPLICA, "db", "10.1.1.3 10.1.2.3 10.1.3.3");
    expect(&table, CLIENT, "db tasks.db", "10.1.2.3 10.1.3.3");
    let Decision::Reply(reply) = decide(&query("db", TYPE::A), ip(REPLICA), &table, &[]) else { panic!() };
    assert!(matches!(
        &Packet::parse(&reply).unwrap().answers[0].rdata,
        RData::A(record) if record.address == 0x0a01_0103
    ));
}

#[test]
fn another_projects_service_has_a_short_name_only_in_a_shared_network() {
    let member =
        |container, networks: &str| Container { member_of: Some(networks.to_owned().into()), ..container };
    let mut impostor = replica("wiki", "api", 1, "10.1.2.6");
    impostor.networks[0].aliases.push("db.shop".parse().unwrap());
    let remote = vec![
        member(replica("blog", "api", 1, "10.1.2.4"), "proxy"),
        member(replica("blog", "db", 1, "10.1.2.5"), "proxy"),
        member(impostor, "_default"),
    ];
    let table = table(&[member(client(), "_default, proxy"), db(1)], vec![(2, remote)]);
    expect(&table, CLIENT, "api api.weft-short.internal", "10.1.2.4");
    expect(&table, CLIENT, "db db.shop", REPLICA);
    expect(&table, REPLICA, "api", "forwarded: NameError");
}

#[test]
fn labels_select_the_upstream_servers() {
    let mut own = client();
    own.local.dns_servers = ["127.0.0.11", HOST, "192.0.2.1"].map(ip).into();
    let guest = Container { is_internal: true, network_of: Some(db(1).id), ..container("sidecar", &[]) };
    let list = List::new(vec![own, db(1), guest, container("plain", &["10.1.1.7"])], vec![]);
    let mut table = table(&list.containers, vec![]);
    table.set_upstreams(Upstreams::new(&list));
    table.expected.internal = true;

    // Without a list, the table has no local containers.
    for containers in [&list.containers[..], &[]] {
        table.set_local(&[lease(1).subnet], containers);
        assert_eq!(table.upstream(ip(CLIENT)), Upstream::Own(vec![ip("192.0.2.1")]));
        assert_eq!(
            [REPLICA, UNLISTED, "10.1.1.7", HOST].map(|client| table.upstream(ip(client))),
            [Upstream::Denied, Upstream::Denied, Upstream::Host, Upstream::Host]
        );
    }
}

#[test]
fn service_that_runs_only_in_a_private_network_keeps_its_private_address() {
    let [mut client, db] = [("web", "172.19.0.2"), ("db", "172.19.0.3")].map(|(service, address)| {
        let mut container = replica("shop", service, 1, address);
        container.networks[0].name = Text::lossy("back");
        container
    });
    client.networks.extend(self::client().networks);
    let mut table = table(&[client, db], vec![]);
    register(&mut table, json!({"services": {"db.shop": {"addresses": ["10.1.0.2"]}}}));
    expect(&table, CLIENT, "db db.shop", "172.19.0.3");
}

#[test]
fn unlisted_client_gets_no_guess_for_a_name_that_two_projects_use() {
    let mut cache = replica("blog", "cache", 1, "10.1.2.2");
    cache.networks[0].aliases = ["db", "sql"].map(|alias| alias.parse().unwrap()).into();

    for other in [cache, container("db", &["10.1.2.2"])] {
        let running = table(&[client()], vec![(2, vec![other.clone()]), (3, vec![db(3)])]);
        let mut stopped = table(&[client()], vec![]);
        let mut records = services_of(3, vec![db(3)]);
        records.extend(published(2, vec![other.clone()]));
        stopped.set_records(&records);

        for table in [&running, &stopped] {
            expect(table, UNLISTED, "db db.weft-short.internal db.weft.internal", "ServerFailure");
            expect(table, UNLISTED, other.id.as_str(), "10.1.2.2");
        }
        expect(&running, CLIENT, "db", "10.1.3.3");
        expect(&running, UNLISTED, "db.shop", "10.1.3.3");
        expect(&stopped, HOST, "db", "10.1.2.2");
    }

    let alone = table(&[], vec![(3, vec![db(3)])]);
    expect(&alone, UNLISTED, "sql", "10.1.3.3");
}

#[test]
fn unlisted_client_in_the_weft_network_gets_no_guess_for_a_name_with_one_known_user() {
    let in_weft = "10.1.1.130";
    let mut table = table(&[], vec![(2, vec![container("mq", &["10.1.2.2"])]), (3, vec![db(3)])]);
    expect(&table, in_weft, "mq", "10.1.2.2");

    table.has_named_network = true;
    for (name, address) in [("mq", "10.1.2.2"), ("sql", "10.1.3.3")] {
        assert!(should_wait_for_list(&query(name, TYPE::A), ip(in_weft), &table), "{name}");
        expect(&table, in_weft, &format!("{name} {name}.weft-short.internal"), "ServerFailure");
        expect(&table, UNLISTED, name, address);
    }
    expect(&table, in_weft, "db.shop", "10.1.3.3");
}

#[test]
fn unlisted_client_gets_no_guess_for_a_name_that_is_a_host_name_in_some_project() {
    let other = container("pg", &["10.1.2.2"]);
    let running = table(&[], vec![(2, vec![other.clone()]), (3, vec![db(3)])]);
    let mut stopped = table(&[], vec![]);
    let mut records = services_of(3, vec![db(3)]);
    records.extend(published(2, vec![other]));
    stopped.set_records(&records);

    for table in [&running, &stopped] {
        assert!(should_wait_for_list(&query("pg", TYPE::A), ip(UNLISTED), table));
        expect(table, UNLISTED, "pg", "ServerFailure");
        expect(table, HOST, "pg", "10.1.2.2");
    }
}

#[test]
fn service_with_a_dot_in_its_name_makes_only_that_name_ambiguous() {
    let others = vec![container("db", &["10.1.2.2"]), container("db.x", &["10.1.2.3"])];
    let table = table(&[], vec![(2, others), (3, vec![replica("shop", "db.x", 1, "10.1.3.2")])]);

    assert!(!should_wait_for_list(&query("db", TYPE::A), ip(UNLISTED), &table));
    expect(&table, UNLISTED, "db", "10.1.2.2");

    assert!(should_wait_for_list(&query("db.x", TYPE::A), ip(UNLISTED), &table));
    expect(&table, UNLISTED, "db.x", "ServerFailure");
}

#[test]
fn only_the_proxy_gets_an_unreachable_address_for_a_service_without_replicas() {
    let (local, proxy) = ([client(), replica("weft-ingress", "proxy", 1, "10.1.1.4")], "10.1.1.4");
    let name = "tasks.db.shop.weft.internal";
    expect(&table(&local, vec![(2, vec![db(2)])]), proxy, name, "10.1.2.3");

    let mut stopped = table(&local, vec![]);
    stopped.set_records(&services_of(2, vec![db(2)]));
    expect(&stopped, proxy, &format!("{name} tasks.removed.shop.weft.internal"), "255.255.255.255");
    assert_eq!(resolve_a(&stopped, CLIENT, name), resolve_a(&stopped, proxy, "db.shop.weft.internal"));
}
