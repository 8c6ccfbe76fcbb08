//! Unit tests of the DNS modules that perform no I/O. Most tests load container records into a table and
//! check the answers to queries.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use overlay_api::containers::{Container, Health, List, Text};
use overlay_api::dns::message::{Query, Transport, code};
use overlay_api::dns::records::{self, Records};
use overlay_api::dns::resolvers::Resolvers;
use overlay_api::wire::lease::LeaseName;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde_json::json;
use simple_dns::rdata::{OPT, RData};
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE};
use tokio::time::Instant;

use super::admission::Quota;
use super::answer::{Decision, answer_liveness_check, decide, should_wait_for_list};
use super::searches::SearchTracker;
use crate::catalog::table::{Table, Verdict};

const HOST: &str = "10.1.1.1";

pub(crate) fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

pub(crate) fn container(name: &str, addresses: &[&str]) -> Container {
    let networks = json!([{"name": "weft", "addresses": addresses}]);
    serde_json::from_value(
        json!({"id": format!("id-{name}"), "runtime": "docker", "name": name, "networks": networks}),
    )
    .unwrap()
}

pub(crate) fn replica(project: &str, service: &str, number: u32, address: &str) -> Container {
    let compose =
        serde_json::from_value(json!({"project": project, "service": service, "replica": number})).unwrap();
    Container { compose: Some(compose), ..container(&format!("{project}-{service}-{number}"), &[address]) }
}

/// Returns a host's subnet lease name. For example, host 2 has `10.1.2.0/24` and `fd00:2::/64`.
pub(crate) fn lease(host: u8) -> LeaseName {
    LeaseName::parse(&format!("10.1.{host}.0-24&fd00:{host}::-64")).unwrap()
}

pub(super) fn published(host: u8, containers: Vec<Container>) -> Records {
    records::for_host(&lease(host), "web", Some(&List::new(containers, vec![])))
}

/// Builds the table of host 1, whose peers are 2 and 3.
pub(crate) fn table(local: &[Container], remote: Vec<(u8, Vec<Container>)>) -> Table {
    let subnets = |host| [lease(host).subnet, lease(host).ipv6().unwrap()];
    let mut table = Table::default();
    table.set_local(&subnets(1), local);
    table.set_peers([2, 3].into_iter().flat_map(subnets).collect());
    table.set_records(
        &remote.into_iter().flat_map(|(host, containers)| published(host, containers)).collect(),
    );
    table
}

fn message(name: &str, kind: TYPE, edns: Option<u16>) -> Vec<u8> {
    let mut packet = Packet::new_query(7);
    packet.set_flags(PacketFlag::RECURSION_DESIRED);
    packet.questions.push(Question::new(Name::new_unchecked(name), kind.into(), CLASS::IN.into(), false));
    *packet.opt_mut() =
        edns.map(|udp_packet_size| OPT { flags: 0, opt_codes: vec![], udp_packet_size, version: 0 });
    packet.build_bytes_vec().unwrap()
}

pub(crate) fn query(name: &str, kind: TYPE) -> Query {
    Query::parse(&message(name, kind, None), Transport::Udp).unwrap()
}

/// Formats the sorted records of a reply, or its response code if there are none.
pub(crate) fn format_reply(reply: &[u8]) -> String {
    let packet = Packet::parse(reply).unwrap();
    let records = packet.answers.iter().map(|record| match &record.rdata {
        RData::A(a) => std::net::Ipv4Addr::from(a.address).to_string(),
        RData::AAAA(a) => std::net::Ipv6Addr::from(a.address).to_string(),
        RData::PTR(name) => name.0.to_string(),
        other => panic!("{other:?}"),
    });
    let records = Vec::from_iter(records.collect::<BTreeSet<_>>());
    if records.is_empty() { format!("{:?}", packet.rcode()) } else { records.join(" ") }
}

/// Returns the answer that `client` gets if the upstream servers reply with the code `upstream`, or do not
/// reply (`None`).
pub(crate) fn resolve(
    table: &Table,
    client: &str,
    name: &str,
    kind: TYPE,
    upstream: Option<RCODE>,
) -> String {
    let query = query(name, kind);
    match decide(&query, ip(client), table, &["corp.example".to_owned()]) {
        Decision::Reply(reply) => format_reply(&reply),
        Decision::Forward(fallback) => {
            format!(
                "forwarded: {}",
                format_reply(&fallback.choose(upstream.map(|code| query.reply_with_code(code))))
            )
        }
    }
}

pub(crate) fn resolve_a(table: &Table, client: &str, name: &str) -> String {
    resolve(table, client, name, TYPE::A, Some(RCODE::NameError))
}

#[test]
fn direct_client_resolves_containers_in_its_private_network() {
    let with_network = |mut container: Container, network: &str, address: &str| {
        let network = json!({
            "name": network, "addresses": [address], "aliases": [format!("{}.example", container.id)],
        });
        container.networks.push(serde_json::from_value(network).unwrap());
        container
    };
    let private = |container, network, address| {
        with_network(Container { networks: vec![], ..container }, network, address)
    };
    let web = with_network(replica("shop", "web", 1, "10.1.1.130"), "back", "172.19.0.2");
    let local = [
        Container { asks_overlayd: true, ..web },
        with_network(replica("shop", "api", 1, "10.1.1.131"), "back", "172.19.0.3"),
        private(replica("shop", "db", 1, HOST), "back", "172.19.0.4"),
        private(container("cache", &[]), "other", "172.20.0.2"),
    ];
    let remote = vec![
        container("db", &["10.1.2.2"]),
        container("example.com", &["10.1.2.3"]),
        replica("shop", "api", 1, "10.1.2.130"),
    ];
    let table = table(&local, vec![(2, remote)]);
    for (name, expected) in [
        ("db", "172.19.0.4"),
        ("shop-db-1", "172.19.0.4"),
        ("id-shop-db-1.example", "172.19.0.4"),
        ("api", "10.1.1.131 10.1.2.130"),
        ("db.weft-short.internal", "172.19.0.4"),
        ("db.weft.internal", "10.1.2.2"),
        ("api.shop.weft-short.internal", "10.1.1.131 10.1.2.130"),
        ("example.com.weft-short.internal", "NameError"),
        ("id-db", "10.1.2.2"),
        ("cache", "forwarded: NameError"),
    ] {
        assert_eq!(resolve_a(&table, "10.1.1.130", name), expected, "{name}");
    }
    assert_eq!(resolve_a(&table, "10.1.1.131", "db.shop"), "172.19.0.4");
    assert_eq!(
        resolve_a(&table, "172.19.0.4", "db.shop"),
        "forwarded: NameError",
        "a client outside the overlay must not resolve short names"
    );
    for client in ["10.1.1.132", "172.19.0.9"] {
        assert!(should_wait_for_list(&query("cache.weft-short.internal", TYPE::A), ip(client), &table));
    }
}

#[test]
fn direct_client_resolves_the_names_that_its_runtime_would() {
    let direct_client = |container, local| Container {
        asks_overlayd: true,
        local: serde_json::from_value(local).unwrap(),
        ..container
    };
    let mut on_docker0 = container("git", &["10.1.1.2"]);
    on_docker0.networks[0].name = Text::lossy("bridge");
    let mut web =
        direct_client(replica("shop", "web", 1, "10.1.1.130"), json!({"links": [["orders", "shop-db-1"]]}));
    let mut db = direct_client(replica("shop", "db", 1, "10.1.1.131"), json!({"hostname": "pg1"}));
    for (container, address) in [(&mut web, "172.19.0.2"), (&mut db, "172.19.0.3")] {
        container
            .networks
            .push(serde_json::from_value(json!({"name": "Back", "addresses": [address]})).unwrap());
    }
    let local = [
        web,
        db,
        direct_client(replica("shop", "mq", 1, "10.1.1.132"), json!({"hostname": "rabbit"})),
        direct_client(replica("blog", "mq", 1, "10.1.1.133"), json!({"hostname": "rabbit"})),
        container("cache", &["10.1.1.134"]),
        container("api.example.com", &["10.1.1.135"]),
        on_docker0,
    ];
    let remote = vec![
        container("wiki", &["10.1.2.2"]),
        container("orders", &["10.1.2.3"]),
        container("rabbit", &["10.1.2.4"]),
    ];
    let table = table(&local, vec![(2, remote)]);
    for (name, expected) in [
        ("orders.weft-short.internal", "172.19.0.3"),
        ("pg1.weft-short.internal", "172.19.0.3"),
        ("rabbit.weft-short.internal", "10.1.1.132"),
        ("mq.weft", "10.1.1.132"),
        ("rabbit.weft", "10.1.1.132"),
        ("orders.back", "172.19.0.3"),
        ("api.example.com", "10.1.1.135"),
        ("db.back", "172.19.0.3"),
        ("mq.back", "forwarded: NameError"),
        ("cache.weft-short.internal", "10.1.1.134"),
        // The host's search domains come before these two.
        ("wiki.weft-short.internal", "NameError"),
        ("git.weft-short.internal", "NameError"),
        ("wiki", "10.1.2.2"),
        ("git", "10.1.1.2"),
    ] {
        assert_eq!(resolve_a(&table, "10.1.1.130", name), expected, "{name}");
    }
    assert_eq!(resolve_a(&table, "10.1.1.133", "orders"), "10.1.2.3");
    assert_eq!(resolve_a(&table, "10.1.1.2", "rabbit"), "10.1.2.4");
    for name in ["link.weft-short.internal", "mq.weft"] {
        assert!(should_wait_for_list(&query(name, TYPE::A), ip("10.1.1.140"), &table));
    }
}

#[test]
fn container_resolves_with_and_without_the_zone() {
    let table = table(
        &[container("web", &["10.1.1.2"])],
        vec![(2, vec![container("My_DB", &["10.1.2.2", "fd00:2::2"])])],
    );
    let reversed = format!("2.{}2.0.0.0.0.0.d.f.ip6.arpa", "0.".repeat(23));
    for (name, kind, expected) in [
        ("my_db", TYPE::A, "10.1.2.2"),
        ("MY_db.Weft.Internal", TYPE::A, "10.1.2.2"),
        ("my_db", TYPE::AAAA, "fd00:2::2"),
        ("web", TYPE::A, "10.1.1.2"),
        ("web", TYPE::AAAA, "NoError"),
        ("web.weft.internal", TYPE::MX, "NoError"),
        ("weft.internal", TYPE::A, "NoError"),
        ("gone.weft.internal", TYPE::A, "NameError"),
        ("gone", TYPE::A, "forwarded: NameError"),
        ("webweft.internal", TYPE::A, "forwarded: NameError"),
        ("2.2.1.10.in-addr.arpa", TYPE::PTR, "my_db.weft.internal"),
        (&reversed, TYPE::PTR, "my_db.weft.internal"),
        ("9.2.1.10.in-addr.arpa", TYPE::PTR, "forwarded: NameError"),
    ] {
        assert_eq!(resolve(&table, HOST, name, kind, Some(RCODE::NameError)), expected, "{name} {kind:?}");
    }
}

#[test]
fn service_name_resolves_within_the_clients_project() {
    let local = [
        replica("shop", "web", 1, "10.1.1.2"),
        replica("blog", "web", 1, "10.1.1.3"),
        container("solo", &["10.1.1.4"]),
    ];
    let on_host_2 = vec![replica("shop", "db", 1, "10.1.2.2"), replica("blog", "db", 1, "10.1.2.3")];
    let table = table(
        &local,
        vec![(2, on_host_2), (3, vec![replica("shop", "db", 2, "10.1.3.2"), container("db", &["10.1.3.9"])])],
    );
    assert_eq!(resolve_a(&table, "10.1.1.2", "db"), "10.1.2.2 10.1.3.2");
    assert_eq!(resolve_a(&table, "10.1.1.3", "db"), "10.1.2.3");
    assert_eq!(resolve_a(&table, "10.1.1.4", "db"), "10.1.3.9");
    assert_eq!(resolve_a(&table, "10.1.1.3", "db.shop"), "10.1.2.2 10.1.3.2");
    assert_eq!(resolve_a(&table, HOST, "2.db.shop"), "10.1.3.2");
    assert_eq!(resolve_a(&table, HOST, "shop-db-1"), "10.1.2.2");
    for (client, name, expected) in [
        ("10.1.1.5", "db", true),
        ("10.1.1.5", "solo", false),
        ("10.1.1.4", "db", false),
        (HOST, "db", false),
        ("172.18.0.2", "db", true),
        ("172.18.0.2", "example.org", false),
    ] {
        assert_eq!(
            should_wait_for_list(&query(name, TYPE::A), ip(client), &table),
            expected,
            "{client} {name}"
        );
    }
}

/// Returns only the persistent services record of a host on which these containers have run.
pub(crate) fn services_of(host: u8, containers: Vec<Container>) -> Records {
    let mut own = table(&[], vec![]);
    own.set_local(&[lease(host).subnet], &containers);
    let ((key, value), _) =
        own.change_of_services(&lease(host), "web", &List::new(containers, vec![])).unwrap();
    [(key, value.unwrap())].into()
}

#[test]
fn stopped_service_resolves_neither_to_an_unrelated_container_nor_upstream() {
    let web = replica("shop", "web", 1, "10.1.1.2");
    let local = [
        Container { asks_overlayd: true, ..web },
        replica("shop", "api", 1, "10.1.1.3"),
        replica("com", "web", 1, "10.1.1.4"),
    ];
    let mut table = table(&local, vec![]);
    let mut all = published(3, vec![container("db", &["10.1.3.9"]), container("db.shop", &["10.1.3.8"])]);
    let private = replica("dev", "web", 1, "172.19.0.2");
    all.extend(services_of(
        2,
        vec![replica("shop", "db", 1, "10.1.2.2"), replica("com", "db", 1, "10.1.2.3"), private],
    ));
    table.set_records(&all);
    for (client, name, expected) in [
        ("10.1.1.2", "db", "NoError"),
        ("10.1.1.2", "db.weft-short.internal", "NoError"),
        ("10.1.1.3", "db", "NoError"),
        (HOST, "db", "10.1.3.9"),
        (HOST, "db.shop", "NoError"),
        (HOST, "2.db.shop", "NoError"),
        (HOST, "db.shop.weft.internal", "NoError"),
        (HOST, "www.db.shop", "forwarded: NameError"),
        (HOST, "web.dev", "forwarded: NameError"),
        (HOST, "db.com", "forwarded: NameError"),
        ("10.1.1.4", "db", "NoError"),
    ] {
        assert_eq!(resolve_a(&table, client, name), expected, "{name} for {client}");
    }
    assert!(should_wait_for_list(&query("db", TYPE::A), ip("10.1.1.9"), &table));
}

#[test]
fn search_domain_is_blocked_only_for_the_client_that_queried_a_stopped_service() {
    let mut table =
        table(&[replica("shop", "web", 1, "10.1.1.2"), replica("shop", "api", 1, "10.1.1.3")], vec![]);
    table.set_records(&services_of(2, vec![replica("shop", "db", 1, "10.1.2.2")]));
    let mut searches = SearchTracker::default();
    let domains = ["corp.example".to_owned()];
    let start = Instant::now();
    for (second, client, name, is_forwarded) in [
        (0, "10.1.1.2", "db.corp.example", true),
        (0, "10.1.1.2", "db.weft-short.internal", false),
        (5, "10.1.1.2", "db.corp.example", false),
        (5, "10.1.1.3", "db.corp.example", true),
        (11, "10.1.1.2", "db.corp.example", true),
        (11, HOST, "db.shop", false),
        (11, HOST, "db.shop.corp.example", false),
        // `api` is running, and only lacks an address of this family.
        (11, "10.1.1.2", "api", false),
        (11, "10.1.1.2", "api.corp.example", true),
    ] {
        let query = query(name, TYPE::AAAA);
        let now = start + Duration::from_secs(second);
        let decision = decide(&query, ip(client), &table, &domains);
        let decision = searches.review(decision, (&query, ip(client)), (&table, &domains), now);
        assert_eq!(matches!(decision, Decision::Forward(_)), is_forwarded, "{name} for {client} at {second}");
    }
}

#[test]
fn a_host_keeps_no_more_services_than_its_limit() {
    let many =
        |project| (0..400).map(|n| replica(project, &format!("s{n}"), 1, "10.1.1.2")).collect::<Vec<_>>();
    let mut table = table(&[], vec![]);
    table.set_records(&services_of(1, many("z")));
    let list = List::new([many("a"), many("z")].concat(), vec![]);
    table.apply(table.change_of_services(&lease(1), "web", &list).unwrap().0);
    let kept = |project| {
        (0..400).filter(|n| resolve_a(&table, HOST, &format!("s{n}.{project}")) == "NoError").count()
    };
    assert_eq!([kept("z"), kept("a")], [400, 100]);
    assert_eq!(table.change_of_services(&lease(1), "web", &list), None);
}

#[test]
fn replicas_on_several_hosts_have_names_of_their_own() {
    let mq = |host: u8, project: &str| {
        let mut container = replica(project, "mq", 1, &format!("10.1.{host}.{}", project.len()));
        container.local.hostname = format!("rabbit{host}").parse().ok();
        Container { id: Text::lossy(&format!("{project}{host}")), asks_overlayd: true, ..container }
    };
    let mut table =
        table(&[mq(1, "shop")], vec![(2, vec![mq(2, "shop"), mq(2, "forum")]), (3, vec![mq(3, "forum")])]);
    assert_eq!(resolve_a(&table, "10.1.1.4", "rabbit2"), "10.1.2.4");
    assert_eq!(resolve_a(&table, "10.1.1.4", "rabbit3"), "forwarded: NameError");
    let reversed = |table: &Table| {
        ["10.1.1.4", "10.1.2.4"].map(|address| table.name_of(ip(address)).map(ToString::to_string))
    };
    assert_eq!(reversed(&table), [Some("shop1".into()), Some("shop2".into())]);
    table.set_records(&Records::new());
    assert_eq!(reversed(&table), [Some("shop-mq-1".into()), None]);
    assert_eq!(resolve_a(&table, "10.1.1.4", "rabbit2"), "forwarded: NameError");
}

#[test]
fn service_that_never_ran_does_not_resolve_to_an_unrelated_container() {
    let unrelated = published(3, vec![container("db", &["10.1.3.9"])]);
    let mut table =
        table(&[replica("shop", "web", 1, "10.1.1.2"), replica("blog", "web", 1, "10.1.1.3")], vec![]);
    let list = List::default().with_services(["db.shop".parse().unwrap()]);
    for (local, hosts) in [(true, &[][..]), (false, &[2, 3]), (false, &[2])] {
        table.set_existing_names(&if local { list.clone() } else { List::default() });
        let mut all = unrelated.clone();
        all.extend(hosts.iter().flat_map(|host| records::for_host(&lease(*host), "web", Some(&list))));
        table.set_records(&all);
        assert_eq!(resolve_a(&table, "10.1.1.2", "db"), "NoError");
        assert_eq!(resolve_a(&table, "10.1.1.3", "db"), "10.1.3.9");
        assert!(should_wait_for_list(&query("db", TYPE::A), ip("10.1.1.9"), &table));
    }
    table.set_records(&unrelated);
    assert_eq!(resolve_a(&table, "10.1.1.2", "db"), "10.1.3.9");
}

#[test]
fn containers_outside_the_overlay_get_only_the_zone() {
    let local = [container("private", &["172.18.0.2"]), container("both", &["172.18.0.3", "10.1.1.3"])];
    let table = table(&local, vec![(2, vec![container("db", &["10.1.2.2"])])]);
    assert_eq!(resolve_a(&table, "172.18.0.2", "db"), "forwarded: NameError");
    assert_eq!(resolve_a(&table, "172.18.0.2", "db.weft.internal"), "10.1.2.2");
    assert_eq!(resolve_a(&table, "172.18.0.3", "db"), "10.1.2.2");
}

#[test]
fn only_shared_names_omit_unhealthy_containers() {
    let unhealthy = |container| Container { condition: Health::Unhealthy.into(), ..container };
    let containers = vec![
        replica("shop", "db", 1, "10.1.2.2"),
        unhealthy(replica("shop", "db", 2, "10.1.2.3")),
        unhealthy(replica("shop", "mq", 1, "10.1.2.4")),
    ];
    let table = table(&[], vec![(2, containers)]);
    assert_eq!(resolve_a(&table, HOST, "db.shop"), "10.1.2.2");
    assert_eq!(resolve_a(&table, HOST, "shop-db-2"), "10.1.2.3");
    assert_eq!(resolve_a(&table, HOST, "mq.shop"), "10.1.2.4");
}

#[test]
fn every_name_leaves_out_a_withdrawn_container_unless_it_is_the_last() {
    let mut leaving = [replica("shop", "db", 1, "10.1.2.2"), container("cache", &["10.1.2.3"])];
    leaving.iter_mut().for_each(Container::withdraw);
    let table = table(&[], vec![(2, leaving.into()), (3, vec![replica("shop", "db", 1, "10.1.3.2")])]);
    for (name, wanted) in [("db.shop", "10.1.3.2"), ("shop-db-1", "10.1.3.2"), ("cache", "10.1.2.3")] {
        assert_eq!(resolve_a(&table, HOST, name), wanted, "{name}");
    }
}

#[test]
fn expired_records_are_served_only_if_their_host_confirms_them() {
    let cache = || vec![container("cache", &["10.1.2.2"])];
    let mut table = table(&[], vec![(2, cache())]);
    let claim = std::sync::Arc::clone(table.claims("cache", ip(HOST))[0]);
    let answers = |table: &mut Table| {
        [Verdict::Confirmed, Verdict::Denied, Verdict::Unknown].map(|verdict| {
            table.set_verdict(&claim, Some(verdict));
            resolve_a(table, HOST, "cache")
        })
    };
    assert_eq!(answers(&mut table), ["10.1.2.2", "NoError", "10.1.2.2"]);
    table.set_records(&services_of(2, cache()));
    assert_eq!(answers(&mut table), ["10.1.2.2", "NoError", "NoError"]);
    table.set_records(&published(2, vec![]));
    assert_eq!(answers(&mut table), ["forwarded: NameError"; 3]);

    table.set_records(&published(2, cache()));
    table.set_records(&Records::new());
    table.set_peers(BTreeSet::new());
    assert!(table.stale().is_empty(), "the stale records of a host that has left must be removed");
}

#[test]
fn liveness_check_resolves_only_container_ids() {
    let mut table = table(&[container("db", &["10.1.1.2", "172.18.0.2"])], vec![]);
    let answer = |table: &Table, name| format_reply(&answer_liveness_check(&query(name, TYPE::A), table));
    assert_eq!(answer(&table, "id-db.weft.internal"), "ServerFailure");
    table.set_existing_names(&List::default());
    let names = ["id-db.weft.internal", "db.weft.internal", "example.org"];
    assert_eq!(names.map(|name| answer(&table, name)), ["10.1.1.2", "NoError", "Refused"]);
    let clients = ["10.1.2.1", "10.1.2.0", "10.1.2.2", "10.1.4.1"];
    assert_eq!(clients.map(|client| table.is_other_host(ip(client))), [true, true, false, false]);
}

#[test]
fn names_aliases_and_host_names_last_as_long_as_their_containers() {
    let mut mq = replica("shop", "mq", 1, "10.1.2.2");
    mq.local.hostname = "rabbit".parse().ok();
    mq.networks[0].aliases = vec!["queue".parse().unwrap()];
    let once = Container { is_temporary: true, ..container("once", &["10.1.2.4"]) };
    let mut host = table(&[], vec![]);
    host.set_local(&[lease(2).subnet], &[]);
    let web = Container { asks_overlayd: true, ..replica("shop", "web", 1, "10.1.1.2") };
    let mut client = table(&[web, container("rabbit", &["10.1.1.3"])], vec![]);
    // Returns the names that still exist without an address, given the running and stopped containers.
    let mut persisted_names = |running: Vec<Container>, stopped: &[&str]| {
        let list = List::new(running, vec![]).with_stopped(stopped.iter().map(|name| name.parse().unwrap()));
        let list = list.with_services(["mq.shop".parse().unwrap()]);
        host.apply_all(
            host.change_of_services(&lease(2), "web", &list).map(|change| change.0).into_iter().collect(),
        );
        client.set_records(host.records());
        let names = ["shop-mq-1", "queue", "rabbit", "cache", "once"].into_iter();
        names.filter(|name| resolve_a(&client, "10.1.1.2", name) == "NoError").collect::<Vec<_>>().join(" ")
    };
    let all = "shop-mq-1 queue rabbit cache";
    assert_eq!(persisted_names(vec![mq, container("cache", &["10.1.2.3"]), once], &[]), all);
    assert_eq!(persisted_names(vec![], &["shop-mq-1", "cache", "once"]), all);
    assert_eq!(persisted_names(vec![], &[]), "shop-mq-1 queue rabbit");
    assert_eq!(persisted_names(vec![replica("shop", "mq", 1, "10.1.2.2")], &[]), "shop-mq-1");
}

/// RFC 2308, sections 2 and 3, and RFC 8020, section 3.1.
#[test]
fn negative_answers_carry_the_soa_and_empty_non_terminals_exist() {
    let mut table = table(&[], vec![(2, vec![replica("shop", "db", 1, "10.1.2.2")])]);
    // Formats the response code, the number of answers, and the TTLs of the SOA records.
    let answer = |table: &Table, name, kind| {
        let Decision::Reply(reply) = decide(&query(name, kind), ip(HOST), table, &[]) else {
            panic!("{name}")
        };
        let packet = Packet::parse(&reply).unwrap();
        assert!(packet.has_flags(PacketFlag::AUTHORITATIVE_ANSWER));
        let seconds = packet.name_servers.iter().map(|record| match &record.rdata {
            RData::SOA(soa) if record.name.to_string() == "weft.internal" => soa.minimum.max(record.ttl),
            other => panic!("{other:?}"),
        });
        format!("{:?} {} {:?}", packet.rcode(), packet.answers.len(), seconds.collect::<Vec<_>>())
    };
    for (name, kind, wanted) in [
        ("db.shop.weft.internal", TYPE::A, "NoError 1 []"),
        ("db.shop.weft.internal", TYPE::AAAA, "NoError 0 [1]"),
        ("shop.weft.internal", TYPE::A, "NoError 0 [1]"),
        ("mq.shop.weft.internal", TYPE::A, "NameError 0 [1]"),
        ("weft.internal", TYPE::A, "NoError 0 [1]"),
        ("weft.internal", TYPE::SOA, "NoError 1 []"),
        ("weft-short.internal", TYPE::A, "NoError 0 []"),
        // An empty answer would end musl's search. Without an SOA record no cache keeps this one.
        ("shop.weft-short.internal", TYPE::A, "NameError 0 []"),
        // The host has no search domains that could come first.
        ("shop-db-1.weft-short.internal", TYPE::A, "NoError 1 []"),
    ] {
        assert_eq!(answer(&table, name, kind), wanted, "{name}");
    }
    table.set_records(&published(2, vec![]));
    assert_eq!(answer(&table, "shop.weft.internal", TYPE::A), "NameError 0 [1]");
}

#[test]
fn container_cannot_shadow_an_external_domain() {
    let table = table(
        &[],
        vec![(2, vec![container("example.org", &["10.1.2.2"]), replica("com", "example", 1, "10.1.2.3")])],
    );
    for (name, address) in [("example.org", "10.1.2.2"), ("example.com", "10.1.2.3")] {
        assert_eq!(resolve(&table, HOST, name, TYPE::A, Some(RCODE::NoError)), "forwarded: NoError");
        assert_eq!(resolve(&table, HOST, name, TYPE::A, None), "forwarded: ServerFailure");
        assert_eq!(resolve_a(&table, HOST, name), format!("forwarded: {address}"));
        assert_eq!(resolve_a(&table, HOST, &format!("{name}.weft.internal")), address);
    }
}

#[test]
fn search_continues_to_the_container_when_upstream_servers_fail() {
    let table = table(&[], vec![(2, vec![container("db", &["10.1.2.2"])])]);
    assert_eq!(resolve(&table, HOST, "db.corp.example", TYPE::A, Some(RCODE::NoError)), "forwarded: NoError");
    assert_eq!(resolve(&table, HOST, "db.corp.example", TYPE::A, None), "forwarded: NameError");
    assert_eq!(resolve(&table, HOST, "git.corp.example", TYPE::A, None), "forwarded: ServerFailure");
    assert_eq!(resolve(&table, HOST, "gone", TYPE::A, None), "forwarded: NameError");
    assert_eq!(resolve_a(&Table::default(), HOST, "db.weft.internal"), "ServerFailure");
}

#[test]
fn queries_that_trigger_llmnr_are_recognized() {
    let table = table(&[], vec![]);
    for (name, kind, expected) in [
        ("git", TYPE::AAAA, true),
        ("9.1.1.10.in-addr.arpa", TYPE::PTR, true),
        ("org", TYPE::NS, false),
        ("git.corp.example", TYPE::A, false),
        ("9.2.0.192.in-addr.arpa", TYPE::PTR, false),
    ] {
        let decision = decide(&query(name, kind), ip(HOST), &table, &[]);
        assert!(
            matches!(decision, Decision::Forward(forward) if forward.triggers_llmnr == expected),
            "{name}"
        );
    }
    let is_stub = |file: &[u8]| Resolvers::parse(file, &[], None, |_| None).is_stub();
    assert!(is_stub(b"nameserver 127.0.0.53") && !is_stub(b"nameserver 127.0.0.53\nnameserver 10.0.0.2"));
}

#[test]
fn addresses_outside_a_peers_subnets_are_ignored() {
    let spoofed =
        vec![container("db", &["10.1.3.2", "192.0.2.1", "10.1.2.2"]), container("bank", &["10.1.1.2"])];
    let remote = vec![
        (1, vec![container("stale", &["10.1.1.7"])]),
        (2, spoofed),
        (4, vec![container("far", &["10.1.4.2"])]),
    ];
    let mut table = table(&[container("outside", &["172.18.0.2"])], remote);
    assert_eq!(resolve_a(&table, HOST, "db"), "10.1.2.2");
    for name in ["bank", "far", "stale", "outside"] {
        assert_eq!(table.lookup(name, ip(HOST)), None, "{name}");
    }
    assert_eq!(table.name_of(ip("10.1.3.2")), None);
    let (key, value) = published(3, vec![container("db", &["10.1.3.2"])]).pop_last().unwrap();
    table.apply((format!("{key}x"), Some(value.clone())));
    table.apply((key.clone(), Some(value.replace("\"db\"", "\"d\\u001bb\""))));
    assert_eq!(table.name_of(ip("10.1.3.2")), None);
    table.apply((key, Some(value)));
    assert_eq!(resolve_a(&table, HOST, "db"), "10.1.2.2 10.1.3.2");
}

#[test]
fn large_answer_is_truncated_to_the_clients_limit() {
    let replicas = (2..202).map(|n| replica("shop", "db", n, &format!("10.1.2.{n}"))).collect();
    let found = table(&[], vec![(2, replicas)]).lookup("db.shop", ip(HOST)).unwrap();
    for (transport, edns, records) in [
        (Transport::Udp, None, 30),
        (Transport::Udp, Some(100), 29),
        (Transport::Udp, Some(4096), 74),
        (Transport::Tcp, None, 200),
    ] {
        let query = Query::parse(&message("db.shop", TYPE::A, edns), transport).unwrap();
        let reply = query.reply_with_addresses(&found.addresses);
        let packet = Packet::parse(&reply).unwrap();
        assert!(reply.len() <= query.max_reply_size());
        assert_eq!(
            (packet.answers.len(), packet.has_flags(PacketFlag::TRUNCATION)),
            (records, records < 200)
        );
        assert_eq!(packet.opt().is_some(), edns.is_some());
    }
}

#[test]
fn malformed_and_unusual_queries_get_the_correct_replies() {
    let good = message("db", TYPE::A, None);
    let changed = |at: usize, byte| {
        let mut bytes = good.clone();
        bytes[at] = byte;
        Query::parse(&bytes, Transport::Udp)
    };
    let error_code = |outcome: Result<Query, Option<Vec<u8>>>| outcome.unwrap_err().map(|reply| code(&reply));
    // Byte 2 holds the QR flag and the opcode, byte 5 the question count, byte 12 the length of the first
    // label, and byte 17 the query type.
    assert_eq!(error_code(changed(2, 0x80)), None);
    assert_eq!(error_code(changed(2, 5 << 3)), Some(RCODE::NotImplemented));
    assert_eq!(error_code(changed(5, 2)), Some(RCODE::FormatError));
    assert_eq!(error_code(changed(12, 0xc0)), Some(RCODE::FormatError));
    assert_eq!(changed(13, b'.').unwrap().name, "?b");
    let unknown_type = changed(17, 200).unwrap();
    let reply = unknown_type.reply_with_addresses(&[ip(HOST)]);
    assert_eq!(reply[12..], unknown_type.bytes()[12..]);
    assert!(unknown_type.is_answered_by(&reply, 7));
    assert!(!unknown_type.is_answered_by(&reply, 8) && !query("db", TYPE::A).is_answered_by(&reply, 7));
}

#[test]
fn a_later_version_of_edns_gets_badvers() {
    let mut bytes = message("db", TYPE::A, Some(1232));
    let flags = bytes.len() - 4;
    // The DNSSEC OK flag must not be mistaken for a version.
    bytes[flags] = 0x80;
    assert!(Query::parse(&bytes, Transport::Udp).is_ok());
    bytes[flags - 1] = 1;
    let reply = Query::parse(&bytes, Transport::Udp).unwrap_err().unwrap();
    assert_eq!(code(&reply), RCODE::NoError);
    assert!(reply.ends_with(&[0, 0, 41, 4, 208, 1, 0, 0x80, 0, 0, 0]), "{reply:?}");
}

#[test]
fn upstream_servers_exclude_overlayd_itself() {
    let file = b"nameserver 10.1.1.1\nnonsense\nnameserver 127.0.0.53\nnameserver fe80::1%eth0\nsearch \
                Corp.Example. .\n";
    let server = |text: &str| text.parse::<SocketAddr>().unwrap();
    let parse = |file: &[u8], upstream: &[SocketAddr]| {
        Resolvers::parse(file, upstream, Some(server("10.1.1.1:53")), |_| Some(2))
    };
    assert_eq!(parse(file, &[]).servers, ["127.0.0.53:53", "[fe80::1%2]:53"].map(server));
    assert_eq!(parse(file, &[]).search, ["corp.example"]);
    assert_eq!(parse(file, &[server("10.0.0.2:5353")]).servers, [server("10.0.0.2:5353")]);
    assert_eq!(parse(b"", &[]).servers[0], server("127.0.0.1:53"));
}

#[test]
fn one_client_cannot_take_the_whole_quota() {
    let quota = Quota::new(3, 2);
    let one = ip("10.1.1.2");
    let other = ip("10.1.1.3");
    let mut permits = vec![quota.try_acquire(one).unwrap(), quota.try_acquire(one).unwrap()];
    assert!(quota.try_acquire(one).is_none());
    permits.push(quota.try_acquire(other).unwrap());
    assert!(quota.try_acquire(other).is_none());
    permits.remove(0);
    assert!(quota.try_acquire(one).is_some());
}

#[test]
fn container_start_is_one_change_and_large_lists_are_batched() {
    let containers: Vec<_> = (0..250).map(|n| container(&format!("c{n:03}"), &["10.1.2.2"])).collect();
    let before = published(2, containers[1..].to_vec());
    let after = published(2, containers.clone());
    assert_eq!(records::changes(&before, &after).len(), 1);
    let batches = crate::catalog::store::batches(records::changes(&Records::new(), &after));
    assert_eq!(batches.iter().map(Vec::len).collect::<Vec<_>>(), [100, 100, 51]);
    let mut all = after.clone();
    all.extend(records::for_host(&lease(2).subnet.into(), "a\nb", None));
    assert_eq!(records::published_by(&lease(2), &all), after);
    assert_eq!(records::published_by(&lease(2).subnet.into(), &all).len(), 1);
    let hosts = records::hosts(&all);
    assert_eq!((hosts[0].hostname.as_str(), &hosts[0].list), ("a?b", &None));
    assert_eq!(hosts[1].list, Some(List::new(containers, vec![])));
}

fn any_containers() -> impl Strategy<Value = Vec<Container>> {
    let one = ("[ab]", "[xy]", 1..3u32, 2..4u8, 2..5u8, any::<bool>()).prop_map(
        |(project, service, n, host, last, is_unhealthy)| Container {
            condition: if is_unhealthy { Health::Unhealthy } else { Health::Healthy }.into(),
            ..replica(&project, &service, n, &format!("10.1.{host}.{last}"))
        },
    );
    prop::collection::vec(one, 0..6)
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(52), cases: 128, failure_persistence: None, ..ProptestConfig::default()
    })]

    #[test]
    fn incremental_updates_match_a_rebuilt_table(
        steps in prop::collection::vec((any_containers(), any_containers()), 1..5),
    ) {
        let mut incremental = table(&[], vec![]);
        for (second, third) in steps {
            let fresh = table(&[], vec![(2, second), (3, third)]);
            for change in records::changes(incremental.records(), fresh.records()) {
                incremental.apply(change);
            }
            for name in ["x.a", "y.a", "x.b", "y.b", "1.x.a", "a-x-1", "b-y-2"] {
                prop_assert_eq!(incremental.lookup(name, ip(HOST)), fresh.lookup(name, ip(HOST)));
            }
            for address in (2..5).flat_map(|last| [2, 3].map(|host| IpAddr::from([10, 1, host, last]))) {
                prop_assert_eq!(incremental.name_of(address), fresh.name_of(address));
            }
        }
    }

    #[test]
    fn corrupted_query_gets_a_matching_reply_or_none(
        damage in prop::collection::vec((0..48usize, any::<u8>()), 0..4),
        length in 0..90usize,
    ) {
        let mut bytes = message("db.weft.internal", TYPE::A, Some(1232));
        for (at, byte) in damage {
            let at = at % bytes.len();
            bytes[at] = byte;
        }
        bytes.truncate(length);
        if let Ok(query) = Query::parse(&bytes, Transport::Udp) {
            let table = table(&[container("db", &["10.1.1.2"])], vec![]);
            let reply = match decide(&query, ip(HOST), &table, &[]) {
                Decision::Reply(reply) => reply,
                Decision::Forward(fallback) => fallback.choose(None),
            };
            prop_assert!(
                reply.len() <= query.max_reply_size()
                    && query.is_answered_by(&reply, u16::from_be_bytes([bytes[0], bytes[1]]))
            );
        }
    }
}
