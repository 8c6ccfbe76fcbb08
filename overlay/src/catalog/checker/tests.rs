//! Tests of the liveness checks, in which one host's table answers the encoded queries of another.

use std::collections::BTreeSet;

use futures_util::FutureExt as _;
use overlay_api::containers::{Container, Health, List};
use overlay_api::dns::client::{addresses_in, build_query};
use overlay_api::dns::message::{Query, Transport};
use tokio::sync::watch;
use tokio::time::Instant;

use super::LivenessChecker;
use super::demand::{Demand, IDLE_TIMEOUT, MAX_QUERIED, Scope};
pub(crate) use super::host::HostChecks;
use super::host::{
    Question, Response, address_questions, container_question, digest_question, record_addresses,
};
use crate::catalog::saved::{Saver, restore, restore_as_stale};
use crate::catalog::table::{Liveness, Origin, Table, Verdict};
use crate::dns::answer::answer_liveness_check;
use crate::dns::tests::{container, lease, replica, resolve_a, table};

const HOST: &str = "10.1.1.1";

/// Runs one round against `other`, the table of a host that is `None` while it is down. Returns the number of
/// checks, and whether the table's subscribers would be woken.
pub(crate) fn run_round(checks: &mut HostChecks, table: &mut Table, other: Option<&Table>) -> (usize, bool) {
    let ask = |(name, family): Question| {
        let Some(other) = other else { return Response::TimedOut };
        let (id, message) = build_query(&name, family).unwrap();
        let reply = answer_liveness_check(&Query::parse(&message, Transport::Udp).unwrap(), other);
        addresses_in(&reply, id)
            .map_or(Response::Inconclusive, |addresses| Response::Addresses(addresses.unwrap()))
    };
    let unchanged = checks.summary_question().and_then(|question| checks.expand_summary(ask(question)));
    let mut has_changed = checks.record_digest(&unchanged.unwrap_or_else(|| ask(digest_question())), table);
    if let Some(question) = checks.boot_question(table) {
        has_changed |= checks.record_boot(&ask(question), table);
    }

    let due = checks.due(&BTreeSet::new(), table);
    for claim in &due {
        has_changed |= checks.record_container(claim, &ask(container_question(claim)), table);
        if let Some(questions) = address_questions(claim, table) {
            has_changed |= record_addresses(claim, &questions.map(ask), table);
        }
    }
    (1 + due.len(), has_changed)
}

fn replicas(host: u8, count: u32) -> Vec<Container> {
    (1..=count).map(|number| replica("shop", "web", number, &format!("10.1.{host}.{}", number + 1))).collect()
}

fn table_of(host: u8, containers: &[Container]) -> Table {
    let mut table = Table::default();
    table.set_local(&[lease(host).subnet], containers);
    table.set_existing_names(&List::default());
    table
}

/// Checks hosts 2 and 3, of which only those in `up` respond, and then resolves their service.
fn resolve_while(up: &[u8], table: &mut Table) -> String {
    for host in [2, 3] {
        let other = up.contains(&host).then(|| table_of(host, &replicas(host, 1)));
        run_round(&mut HostChecks::new(lease(host).subnet), table, other.as_ref());
    }
    resolve_a(table, HOST, "web.shop")
}

#[test]
fn unresponsive_host_is_avoided_only_after_a_first_response() {
    let mut table = table(&[], vec![(2, replicas(2, 1)), (3, replicas(3, 1))]);
    for (up, expected, why) in [
        (&[2][..], "10.1.2.2 10.1.3.2", "a host that has never responded must not be avoided"),
        (&[2, 3], "10.1.2.2 10.1.3.2", "both responding hosts must be served"),
        (&[2], "10.1.2.2", "an unresponsive host must be avoided"),
        (&[], "10.1.2.2 10.1.3.2", "all hosts must be served if none responds"),
        (&[3], "10.1.3.2", "a recovered host must be served again"),
    ] {
        assert_eq!(resolve_while(up, &mut table), expected, "{why}");
    }
}

#[test]
fn changes_are_noticed_without_the_store_and_with_few_queries() {
    let mut containers = replicas(2, 250);
    let mut table = table(&[], vec![(2, containers.clone())]);
    let mut checks = HostChecks::new(lease(2).subnet);
    let count =
        |table: &Table, liveness| table.instances().filter(|instance| instance.liveness == liveness).count();
    let before = table_of(2, &containers);
    assert!(table.replicas("web.shop").all(|replica| !replica.is_checked));
    assert!(run_round(&mut checks, &mut table, Some(&before)).1);
    assert_eq!(
        table.replicas("web.shop").filter(|replica| replica.is_checked && replica.is_ready()).count(),
        250
    );
    assert_eq!(run_round(&mut checks, &mut table, Some(&before)), (1, false));

    // One replica stops, and another project takes the address of a second one.
    containers.pop();
    containers[0] = replica("blog", "web", 1, "10.1.2.2");
    let after = table_of(2, &containers);
    assert!(run_round(&mut checks, &mut table, Some(&after)).0 < 80);
    let gone = table.instances().filter(|instance| instance.liveness == Liveness::Gone);
    assert_eq!(
        gone.map(|instance| instance.container.id.as_str()).collect::<Vec<_>>(),
        ["id-shop-web-1", "id-shop-web-250"]
    );

    assert_eq!(run_round(&mut checks, &mut table, None), (1, true));
    assert_eq!((count(&table, Liveness::Unresponsive), count(&table, Liveness::Gone)), (248, 2));
    run_round(&mut checks, &mut table, Some(&before));
    assert_eq!(count(&table, Liveness::Alive), 250);
    checks.clear_verdicts(&mut table);
    assert!(table.instances().all(|instance| !instance.is_checked));
}

#[test]
fn drain_and_health_reach_other_hosts_without_the_store() {
    let healthy = replicas(2, 3);
    let mut changed = healthy.clone();
    changed[0].withdraw();
    changed[1].condition.health = Health::Unhealthy;
    let mut table = table(&[], vec![(2, healthy.clone())]);
    let mut checks = HostChecks::new(lease(2).subnet);
    for (containers, expected) in [(changed, "10.1.2.4"), (healthy, "10.1.2.2 10.1.2.3 10.1.2.4")] {
        let other = table_of(2, &containers);
        assert!(run_round(&mut checks, &mut table, Some(&other)).1);
        assert_eq!(resolve_a(&table, HOST, "web.shop"), expected);
        assert!(table.instances().map(|instance| &**instance.container).eq(&containers));
        assert_eq!(run_round(&mut checks, &mut table, Some(&other)), (1, false));
    }
}

#[test]
fn host_whose_kernel_responds_keeps_its_containers_until_there_is_a_gap() {
    let mut table = table(&[], vec![(2, replicas(2, 1))]);
    let mut checks = HostChecks::new(lease(2).subnet);
    run_round(&mut checks, &mut table, Some(&table_of(2, &replicas(2, 1))));
    table.set_records(&[].into());
    for (response, expected) in [
        (Response::Inconclusive, Liveness::Alive),
        (Response::TimedOut, Liveness::Unconfirmed),
        (Response::Inconclusive, Liveness::Unconfirmed),
    ] {
        checks.record_digest(&response, &mut table);
        assert_eq!(table.instances().next().unwrap().liveness, expected);
        assert_eq!(table.is_answering(lease(2).subnet), Some(expected == Liveness::Alive));
    }
}

#[test]
fn overlayd_that_hangs_before_its_first_check_keeps_the_containers_of_its_current_records() {
    for (origin, has_gap, expected) in [
        (Origin::Store, false, Liveness::Alive),
        (Origin::Store, true, Liveness::Unconfirmed),
        (Origin::EarlierBoot, false, Liveness::Unconfirmed),
    ] {
        let mut table = table(&[], vec![(2, replicas(2, 1))]);
        table.set_origin(origin);
        let mut checks = HostChecks::new(lease(2).subnet);
        if has_gap {
            run_round(&mut checks, &mut table, Some(&table_of(2, &replicas(2, 1))));
        }
        // The first round is too short for a ping, so it times out even without a gap.
        checks.record_digest(&Response::TimedOut, &mut table);
        checks.record_digest(&Response::Inconclusive, &mut table);
        table.set_records(&[].into());
        checks.record_digest(&Response::Inconclusive, &mut table);
        assert_eq!(table.instances().next().unwrap().liveness, expected, "{origin:?}, gap: {has_gap}");
    }
}

#[test]
fn first_response_after_a_reboot_does_not_revive_the_old_records() {
    let mut table = table(&[], vec![(2, replicas(2, 2))]);
    let mut checks = HostChecks::new(lease(2).subnet);
    run_round(&mut checks, &mut table, Some(&table_of(2, &replicas(2, 2))));
    run_round(&mut checks, &mut table, None);

    let empty = Response::Addresses(table_of(2, &[]).own_digest(None).unwrap().to_addresses());
    checks.record_digest(&empty, &mut table);
    for claim in checks.due(&BTreeSet::new(), &table) {
        assert!(table.instances().all(|instance| instance.liveness != Liveness::Alive));
        checks.record_container(&claim, &empty, &mut table);
    }
    assert_eq!(table.instances().filter(|instance| instance.liveness == Liveness::Gone).count(), 2);
    assert_eq!(table.is_answering(lease(2).subnet), Some(true));
}

#[test]
fn host_is_checked_while_it_is_queried_or_in_a_scope() {
    let table =
        table(&replicas(1, 1), vec![(2, replicas(2, 9)), (3, vec![replica("blog", "web", 1, "10.1.3.2")])]);
    let [second, third] = [2, 3].map(|host| lease(host).subnet);
    let mut demand = Demand::default();
    let started = |demand: &mut Demand| {
        demand.apply_scopes(&table);
        demand.new.drain(..).map(|(host, _)| host).collect::<Vec<_>>()
    };
    let now = Instant::now();
    assert_eq!(started(&mut demand), []);
    assert!(!demand.mark_in_use(table.claims("web.shop", HOST.parse().unwrap()), &table, now));
    assert_eq!(started(&mut demand), [second]);
    assert!(!demand.remove_if_unused(second, now) && demand.remove_if_unused(second, now + IDLE_TIMEOUT));

    demand.set_scope(0, Some(Scope::Services(["web.shop".parse().unwrap()].into())));
    assert_eq!(started(&mut demand), [second]);
    demand.set_scope(1, Some(Scope::All));
    assert_eq!(started(&mut demand), [third]);
    demand.set_scope(1, None);
    assert_eq!(started(&mut demand), []);
    assert!(!demand.remove_if_unused(second, now + IDLE_TIMEOUT) && demand.remove_if_unused(third, now));
}

#[test]
fn saved_records_survive_a_reboot_without_the_store_and_avoid_a_dead_host() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("names.json");
    let before = watch::Sender::new(table(&[], vec![(2, replicas(2, 1)), (3, replicas(3, 1))]));
    let saver = Saver::new(path.clone(), before.subscribe());
    before.send_modify(|table| drop(resolve_while(&[2, 3], table)));
    drop(saver);

    let after = watch::Sender::new(table_of(1, &[]));
    let expect = |up: &[u8], answer| after.send_modify(|table| assert_eq!(resolve_while(up, table), answer));
    restore_as_stale(&path, &after);
    assert_eq!(
        after.borrow().instances().filter(|instance| instance.liveness == Liveness::Unconfirmed).count(),
        2
    );
    expect(&[2], "10.1.2.2");
    restore(&path, &after);
    expect(&[2], "10.1.2.2");
    // Restored records need no confirmation.
    expect(&[], "10.1.2.2 10.1.3.2");
}

/// Returns a table in which a round has confirmed the only container of host 2.
fn settled() -> (Table, HostChecks) {
    let mut table = table(&[], vec![(2, replicas(2, 1))]);
    table.set_origin(Origin::Store);

    let mut checks = HostChecks::new(lease(2).subnet);
    run_round(&mut checks, &mut table, Some(&table_of(2, &replicas(2, 1))));
    (table, checks)
}

#[tokio::test(start_paused = true)]
async fn pause_of_an_idle_host_ends_as_soon_as_anything_depends_on_the_checks() {
    let host = lease(2).subnet;
    for event in ["traffic", "query", "proxy", "store outage", "expired records"] {
        let (table, checks) = settled();
        let table = watch::Sender::new(table);
        let checker = LivenessChecker::default();
        checker.is_idle.send_replace(true);
        checker.set_scope(0, Some(Scope::Services(["web.shop".parse().unwrap()].into())));
        let (_, trigger) = checker.new_hosts(&table.borrow()).remove(0);

        let mut pause = Box::pin(checker.pause_while_idle(host, &checks, &trigger, &table));
        assert_eq!((&mut pause).now_or_never(), None);

        match event {
            "traffic" => checker.is_idle.send_modify(|is_idle| *is_idle = false),
            "query" => {
                let table = table.borrow();
                assert!(!checker.mark_in_use(table.claims_of(host).collect(), &table), "the query must wait");
            }
            "proxy" => checker.set_scope(1, Some(Scope::All)),
            "store outage" => assert!(table.send_if_modified(|table| table.set_store_lost(true))),
            _ => table.send_modify(|table| {
                table.apply_all(table.records().keys().map(|key| (key.clone(), None)).collect());
            }),
        }
        assert_eq!(pause.now_or_never(), Some(()), "{event}");
        assert_eq!(
            checker.pause_while_idle(host, &checks, &trigger, &table).now_or_never(),
            Some(()),
            "{event}"
        );
    }
}

#[test]
fn queries_beyond_the_limit_of_priority_checks_still_wait_and_notice_a_change() {
    let mut containers: Vec<_> =
        (1..=MAX_QUERIED + 50).map(|number| container(&format!("c{number}"), &["10.1.2.2"])).collect();
    let mut table = table(&[], vec![(2, containers.clone())]);
    let claims: Vec<_> = table.claims_of(lease(2).subnet).cloned().collect();
    let mut demand = Demand::default();
    for claim in &claims {
        assert!(!demand.mark_in_use(vec![claim], &table, Instant::now()));
    }
    let queried = demand.queried(lease(2).subnet);
    assert_eq!(queried.len(), MAX_QUERIED);

    let mut checks = HostChecks::new(lease(2).subnet);
    run_round(&mut checks, &mut table, Some(&table_of(2, &containers)));
    assert!(demand.mark_in_use(claims.iter().collect(), &table, Instant::now()));

    let left_out = claims.iter().find(|claim| !queried.contains(*claim)).unwrap();
    containers.retain(|container| left_out.key.rsplit('/').next() != Some(container.id.as_str()));
    run_round(&mut checks, &mut table, Some(&table_of(2, &containers)));
    assert_eq!(table.verdict(left_out), Some(Verdict::Denied));
}
