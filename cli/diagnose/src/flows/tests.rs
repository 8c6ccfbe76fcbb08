//! Tests how the hosts' reports become rows, and how the rows are selected and printed.

use std::net::IpAddr;

use overlay_api::containers::Text;
use overlay_api::wire::mesh::flows::{Counts, FlowReport, Observation, ObservedFlow, Outcome, Subject};
use overlay_api::wire::mesh::reach::Flow;

use super::directory::{Directory, Names, Workload};
use super::*;
use crate::ping_mesh::fixtures::{lease, subnet};

const WEB: &str = "172.17.1.2";
const DB: &str = "172.17.2.2";
const DB_SERVICE: &str = "172.17.255.1";

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn directory() -> Directory {
    let mut directory = Directory::default();
    for number in 1..=3 {
        directory.add_host(&lease(number), format!("host{number}"));
    }
    let workload = |name: &str, service: &str| Workload {
        name: name.to_owned(),
        service: Some(format!("{service}.shop")),
        namespace: Some("shop".to_owned()),
        admitted: vec!["shop".to_owned()],
    };
    let workloads = [
        ((subnet(1), ip(WEB)), workload("shop-web-1", "web")),
        ((subnet(2), ip(DB)), workload("shop-db-1", "db")),
    ];
    let services = [(ip(DB_SERVICE), workload("db.shop", "db"))];
    directory.add_names(Names { workloads: workloads.into(), services: services.into() });
    directory
}

fn to_db(client: &str) -> ObservedFlow {
    let flow = Flow { client: ip(client), server: ip(DB), port: "5432".parse().unwrap() };
    ObservedFlow { flow, dialled: None, masqueraded: None }
}

/// Joins observations, each with its host and its number of new connections.
fn join(observations: &[(u8, ObservedFlow, Outcome, u64)]) -> Vec<Row> {
    let mut reports = BTreeMap::<_, FlowReport>::new();
    for (host, flow, outcome, new) in observations.iter().cloned() {
        let observation = Observation { subject: Subject::Connection(flow), outcome };
        reports.entry(subnet(host)).or_default().observations.push((observation, Counts { open: 0, new }));
    }
    rows::join(&reports, &directory())
}

/// Returns the lines of the table, without the header and the padding.
fn lines(rows: &[Row]) -> Vec<String> {
    show::table(rows)[1..].iter().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect()
}

fn dropped(rule: &str) -> Outcome {
    Outcome::Dropped { rule: rule.to_owned() }
}

#[test]
fn connection_through_a_service_and_a_relay_appears_once() {
    let dialled = ObservedFlow { dialled: Some((ip(DB_SERVICE), 5432).into()), ..to_db(WEB) };
    let rows = join(&[
        (1, dialled, Outcome::Connected, 3),
        (3, to_db(WEB), Outcome::Connected, 3),
        (2, to_db(WEB), Outcome::Connected, 3),
    ]);
    assert_eq!(lines(&rows), ["shop-web-1 host1 shop-db-1 via db.shop host2 5432 0 3 connected"]);
}

#[test]
fn only_a_cause_from_the_servers_host_replaces_what_the_client_has_seen() {
    let unknown = "unanswered; the cause is not known: run `cli reach shop-web-1 172.17.2.2:5432`";
    for (at_server, expected) in [
        (dropped("a rule"), "dropped on host2 by a rule"),
        (Outcome::NoContainer, "no such container"),
        (Outcome::Connected, unknown),
        (Outcome::Failed, unknown),
    ] {
        let rows = join(&[(1, to_db(WEB), Outcome::Unanswered, 2), (2, to_db(WEB), at_server, 2)]);
        assert_eq!(lines(&rows), [format!("shop-web-1 host1 shop-db-1 host2 5432 0 2 {expected}")]);
    }
}

#[test]
fn cause_applies_only_to_those_masqueraded_clients_that_have_failed() {
    let masqueraded = |client| ObservedFlow { masqueraded: Some(ip("172.17.1.0")), ..to_db(client) };
    let rows = join(&[
        (1, masqueraded("198.51.100.1"), Outcome::Connected, 1),
        (1, masqueraded("198.51.100.2"), Outcome::Reset, 2),
        (2, to_db("172.17.1.0"), Outcome::Connected, 1),
        (2, to_db("172.17.1.0"), Outcome::NothingListens, 2),
    ]);
    let expected = [
        "198.51.100.1 - shop-db-1 host2 5432 0 1 connected",
        "198.51.100.2 - shop-db-1 host2 5432 0 2 nothing listens",
    ];
    assert_eq!(lines(&rows), expected);
}

#[test]
fn only_overlayds_own_queries_are_hidden() {
    for (client, server, shown) in
        [("172.17.1.254", "172.17.1.1", 0), ("172.17.1.253", "172.17.1.1", 1), ("172.17.1.254", DB, 1)]
    {
        let flow = Flow { server: ip(server), ..to_db(client).flow };
        let rows = join(&[(1, ObservedFlow { flow, ..to_db(client) }, Outcome::Connected, 1)]);
        assert_eq!(rows.len(), shown, "{client} to {server}");
    }
}

#[test]
fn filters_match_either_end() {
    let rows = join(&[(2, to_db(WEB), Outcome::Connected, 1)]);
    let text = |text: &str| Some(text.to_owned());
    for (filter, is_accepted) in [
        (Filter { name: text("db"), ..Filter::default() }, true),
        (Filter { name: text("web.shop"), host: text("host2"), ..Filter::default() }, true),
        (Filter { name: text(WEB), namespace: text("shop"), ..Filter::default() }, true),
        (Filter { name: text("shop"), ..Filter::default() }, false),
        (Filter { namespace: text("blog"), ..Filter::default() }, false),
        (Filter { host: text("host3"), ..Filter::default() }, false),
        (Filter { port: "5432/udp".parse().ok(), ..Filter::default() }, false),
        (Filter { failures: true, ..Filter::default() }, false),
    ] {
        assert_eq!(filter.accepts(&rows[0]), is_accepted, "{filter:?}");
    }
}

#[test]
fn reported_text_cannot_leave_its_cell_or_its_label() {
    let rows = join(&[(2, to_db(WEB), dropped("x\"];\n\x1b[2J\\"), 1)]);
    assert!(lines(&rows)[0].ends_with(r#"by x"];\n\u001b[2J\"#), "{:?}", lines(&rows));
    let label = r#"[label="5432: dropped on host2 by x\"];\\n\\u001b[2J\\", color=red, fontcolor=red];"#;
    assert_eq!(show::dot(&rows)[3], format!(r#"  "web.shop" -> "db.shop" {label}"#));

    let lookup = Subject::Lookup { client: ip(WEB), name: Text::lossy("a\"\x1b") };
    let json = serde_json::to_string(&lookup).unwrap();
    assert!(json.contains("\"a??\""), "{json}");
    assert!(serde_json::from_str::<Subject>(&json.replace("??", r"\u001b")).is_err());
}

#[test]
fn label_keeps_its_entries_and_admits_each_client_that_it_can_name() {
    let clients = [WEB, "172.17.3.0", "172.17.3.9"];
    let rows = join(&clients.map(|client| (2, to_db(client), Outcome::Connected, 0)));
    let expected = r#"to allow that, give db.shop the label weft.allow="shop, hosts:5432, web.shop:5432""#;
    assert_eq!(show::labels(&rows), [expected]);
}
