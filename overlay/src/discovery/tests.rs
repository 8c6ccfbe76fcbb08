//! Tests which containers are listed while records change or get lost, and which requests are accepted.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::Method;
use overlay_api::containers::discovery::{Metadata, Version};
use overlay_api::containers::{Container, Health, List, Runtime, Text};
use overlay_api::dns::records::{self, Records};
use overlay_api::wire::lease::LeaseName;
use rand::prelude::*;
use serde_json::json;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::time::Instant;

use super::clients::{self, Clients, MAX_CONNECTIONS, MAX_STREAMS};
use super::observation::observe;
use super::request::{self, Call};
use super::tracker::{GRACE_PERIOD, MAX_RETENTION, Tracker};
use super::view::{LIST_VALIDITY, View};
use crate::catalog::LocalList;
use crate::catalog::checker::tests::{HostChecks, run_round};
use crate::catalog::table::Table;

pub(crate) const PREFIXES: &str = "traefik.,prometheus.";

/// The discovery API of one host, for the model of a whole cluster.
#[derive(Default)]
pub(crate) struct ModelDiscovery(Option<Tracker>);

impl ModelDiscovery {
    /// Returns the ID and the address of each listed container.
    pub(crate) fn update(&mut self, table: &Table, local: &List, now: Instant) -> Vec<(Text, IpAddr)> {
        let tracker = self.0.get_or_insert_with(|| Tracker::new(PREFIXES.parse().unwrap()));
        tracker
            .update(&observe(table, &LocalList::Present(local.clone()), &Text::lossy("host")).unwrap(), now);

        let entries = tracker.candidates(|_, _| true);
        entries.iter().map(|(entry, _)| (entry.listing.id.clone(), entry.ipv4.unwrap())).collect()
    }
}

fn lease(host: u8) -> LeaseName {
    LeaseName::parse(&format!("10.1.{host}.0-24")).unwrap()
}

/// Returns a host's list. Each container has a name, a router, and the last octet of its address.
fn list(host: u8, time_ms: u64, prefixes: &str, containers: &[(&str, &str, u8)]) -> List {
    let mut metadata = BTreeMap::new();
    let mut all = Vec::new();
    for (name, router, last) in containers {
        let networks = json!([{"name": "weft", "addresses": [format!("10.1.{host}.{last}")]}]);
        let json =
            json!({"id": format!("{name}{last}"), "runtime": "docker", "name": name, "networks": networks});
        let container: Container = serde_json::from_value(json).unwrap();
        let keys = [format!("traefik.http.routers.{router}.rule"), "prometheus.port".to_owned()];
        let labels = keys.map(|key| (key, "1".to_owned())).into();
        metadata.insert(container.id.clone(), Arc::new(Metadata { labels, ..Metadata::default() }));
        all.push(container);
    }
    let list = List { answered: [Runtime::Docker].into(), ..List::new(all, Vec::new()) };
    list.with_listings(&prefixes.parse().unwrap(), &metadata, Version { boot: Text::lossy("a"), time_ms })
}

/// A host that serves the API, and has the hosts 2 and 3 as peers.
struct Reader {
    table: Table,
    tracker: Tracker,
    view: View,
    now: Instant,
}

impl Reader {
    fn new() -> Self {
        let mut table = Table::default();
        table.set_peers([lease(2).subnet, lease(3).subnet].into());
        table.set_records(&Records::new());
        let tracker = Tracker::new(PREFIXES.parse().unwrap());
        Self { table, tracker, view: View::default(), now: Instant::now() }
    }

    fn changes(&self, host: u8, wanted: &Records) -> Vec<records::Change> {
        records::changes(&records::published_by(&lease(host), self.table.records()), wanted)
    }

    fn publish(&mut self, host: u8, list: Option<&List>) -> Vec<String> {
        self.table.apply_all(self.changes(host, &records::for_host(&lease(host), "host", list)));
        self.listed_after(Duration::ZERO)
    }

    /// Returns the name and address of each listed container, and checks that all containers of the
    /// previous list can still be inspected.
    fn listed_after(&mut self, time: Duration) -> Vec<String> {
        self.now += time;
        let observation = observe(&self.table, &LocalList::Missing, &Text::lossy("reader")).unwrap();
        self.tracker.update(&observation, self.now);
        if let Some(next) = self.view.next(self.tracker.candidates(|_, _| true), self.now) {
            assert!(self.view.listed.keys().all(|id| next.find(id, self.now).len() == 1));
            self.view = next;
        }
        self.view.listed.values().map(|entry| format!("{} {}", entry.name, entry.ipv4.unwrap())).collect()
    }
}

/// The store may report much later than a liveness check, or never, that a host has lost its list.
#[test]
fn check_removes_a_container_only_if_its_host_knows_all_containers() {
    let mut reader = Reader::new();
    let listed = reader.publish(2, Some(&list(2, 1, PREFIXES, &[("web", "web", 2)])));
    assert_eq!(listed, ["web 10.1.2.2"]);

    let mut checks = HostChecks::new(lease(2).subnet);
    let mut host = Table::default();
    host.set_local(&[lease(2).subnet], &[]);
    host.set_existing_names(&List::default());
    host.is_list_incomplete = true;
    for _ in 0..3 {
        run_round(&mut checks, &mut reader.table, Some(&host));
        assert_eq!(reader.listed_after(GRACE_PERIOD), listed);
    }

    host.is_list_incomplete = false;
    run_round(&mut checks, &mut reader.table, Some(&host));
    assert!(reader.listed_after(Duration::ZERO).is_empty());
}

/// One host's records suffer random faults, while the other host deploys. The list must always consist of
/// exactly the running containers, with all their labels.
#[test]
fn faults_change_nothing_and_delay_no_other_host() {
    for seed in 0..30 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut reader = Reader::new();
        let mut backups = vec![records::for_host(&lease(2), "host", Some(&List::default()))];
        let deploy = |rng: &mut StdRng| {
            let chosen = (2..7).map(|last| (*["web", "api", ""].choose(rng).unwrap(), last));
            chosen
                .filter(|replica| !replica.0.is_empty())
                .map(|(name, last)| (name, name, last))
                .collect::<Vec<_>>()
        };
        for time in 1..10 {
            let running = deploy(&mut rng);
            let current = list(2, time, PREFIXES, &running);
            reader.publish(2, Some(&current));
            let records_of = |list: Option<&List>| records::for_host(&lease(2), "host", list);
            for _ in 0..3 {
                let mut starting = list(2, time, PREFIXES, &running[..running.len() / 2]);
                starting.discovery.as_mut().unwrap().complete.clear();
                let fault = rng.random_range(0..6);
                let wanted = match fault {
                    0 => Records::new(),
                    1 => backups.choose(&mut rng).unwrap().clone(),
                    2 => records_of(None),
                    3 => records_of(Some(&starting)),
                    4 => records_of(Some(&list(2, time, "prometheus.", &running))),
                    _ => records_of(Some(&current)),
                };
                // An expiry and a restore are atomic, but a host may need several transactions.
                let batch = if fault < 2 { usize::MAX } else { rng.random_range(1..8) };
                for changes in reader.changes(2, &wanted).chunks(batch) {
                    reader.table.apply_all(changes.to_vec());
                    let others = deploy(&mut rng);
                    let listed =
                        BTreeSet::from_iter(reader.publish(3, Some(&list(3, time, PREFIXES, &others))));
                    let all = running
                        .iter()
                        .map(|container| (2, container))
                        .chain(others.iter().map(|container| (3, container)));
                    let expected = all.map(|(host, (name, _, last))| format!("{name} 10.1.{host}.{last}"));
                    assert_eq!(listed, expected.collect(), "seed {seed}, fault {fault}");
                    assert!(
                        reader.view.listed.values().all(|entry| entry.labels().len() == 2),
                        "seed {seed}"
                    );
                }
                reader.now += GRACE_PERIOD / 4;
            }
            backups.push(records_of(Some(&current)));
        }
    }
}

#[test]
fn container_without_a_record_is_retained_for_a_limited_time_and_not_across_a_reboot() {
    let mut reader = Reader::new();
    let before = list(2, 1, PREFIXES, &[("db", "db", 3), ("web", "web", 2)]);
    reader.publish(3, Some(&list(3, 1, PREFIXES, &[("web", "web", 2)])));
    reader.publish(2, Some(&before));
    let db = Arc::clone(reader.view.listed.keys().next().unwrap());
    assert_eq!(reader.publish(2, None).len(), 3);
    assert_eq!(reader.listed_after(GRACE_PERIOD), ["db 10.1.2.3", "web 10.1.3.2"]);
    assert_eq!(reader.listed_after(MAX_RETENTION), ["web 10.1.3.2"]);
    assert!(reader.view.find(&db, reader.now + LIST_VALIDITY).is_empty());

    assert_eq!(reader.publish(2, Some(&before)).len(), 3);
    let mut starting = list(2, 2, PREFIXES, &[("new", "new", 3)]);
    starting.discovery.as_mut().unwrap().complete.clear();
    assert_eq!(reader.publish(2, Some(&starting)), ["new 10.1.2.3", "web 10.1.2.2", "web 10.1.3.2"]);
    starting.discovery.as_mut().unwrap().version.boot = Text::lossy("b");
    assert_eq!(reader.publish(2, Some(&starting)), ["new 10.1.2.3", "web 10.1.3.2"]);
}

#[test]
fn drained_container_leaves_only_for_a_healthy_replacement() {
    let mut reader = Reader::new();
    let mut blue = list(2, 1, PREFIXES, &[("blue", "shop", 2)]);
    blue.containers[0].withdraw();
    reader.publish(2, Some(&blue));
    assert!(reader.view.find("blue", reader.now)[0].listing.health.is_ready());
    let mut green = list(3, 1, PREFIXES, &[("green", "shop", 2)]);
    green.containers[0].condition.health = Health::Starting;
    assert_eq!(reader.publish(3, Some(&green)).len(), 2);
    green.containers[0].condition.health = Health::Healthy;
    assert_eq!(reader.publish(3, Some(&green)), ["green 10.1.3.2"]);
}

#[test]
fn requests_are_filtered_or_refused() {
    let mut reader = Reader::new();
    reader.publish(2, Some(&list(2, 1, PREFIXES, &[("web", "shop", 2), ("api", "api", 3)])));
    let count = |filters: &str| {
        let encoded: String = form_urlencoded::byte_serialize(filters.as_bytes()).collect();
        let uri = format!("/v1.24/containers/json?limit=0&filters={encoded}").parse().unwrap();
        let Call::List(filter) = request::parse(&Method::GET, &uri).ok()? else { panic!("{uri}") };
        Some(reader.view.listed.values().filter(|entry| filter.matches(entry)).count())
    };
    for (filters, expected) in [
        (r#"{"label":{"prometheus.port=1":true},"status":["running"],"health":["none"]}"#, Some(2)),
        (r#"{"label":["prometheus.port","traefik.http.routers.api.rule"]}"#, Some(1)),
        (r#"{"label":["prometheus.port=2"]}"#, Some(0)),
        (r#"{"name":["^/web$","^api"],"network":["weft"]}"#, Some(2)),
        (r#"{"id":["web"]}"#, Some(1)),
        (r#"{"status":["runing"]}"#, None),
        (r#"{"ancestor":["nginx"]}"#, None),
        (r#"{"name":["("]}"#, None),
        ("label=a", None),
    ] {
        assert_eq!(count(filters), expected, "{filters}");
    }
}

#[test]
fn inactive_connections_are_closed_but_event_streams_are_not() {
    let now = Instant::now();
    let mut clients = Clients::default();
    let (_, mut idle) = clients.add(Some(1), now);
    let mut streams: Vec<_> = (2..).take(MAX_STREAMS + 1).map(|pid| clients.add(Some(pid), now)).collect();
    streams.retain(|(id, _)| clients.start_stream(*id));
    assert_eq!(streams.len(), MAX_STREAMS);
    for _ in 0..2 * MAX_CONNECTIONS {
        drop(clients.add(Some(1000), now + Duration::from_secs(1)));
    }
    assert_eq!(idle.try_recv(), Err(TryRecvError::Empty));
    clients.close_inactive(now + clients::TIMEOUT);
    assert_eq!(idle.try_recv(), Err(TryRecvError::Closed));
    assert!(streams.iter_mut().all(|(_, closed)| closed.try_recv() == Err(TryRecvError::Empty)));
}
