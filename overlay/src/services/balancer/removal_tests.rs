//! Tests that the removal of the load balancer drops no queued packet.

use std::collections::BTreeMap;
use std::time::Duration;

use overlay_types::{Family, Vni};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use weft_test_support::wait::{SILENCE, TIMEOUT};

use super::{Plan, Proxy, Range, Receipts, Service, Settings, exists, run_with_receipts};
use crate::host::kernel::test_namespace::in_namespace;
use crate::host::kernel::test_queue::{QUEUED_PORT, TestQueue, queued_packets, send_to};

const SETTINGS: Settings = Settings { interval: Duration::from_secs(1), docker_rules: false };

fn plan_with_service() -> Plan {
    let [services, network, own] =
        ["10.1.0.0/24", "10.1.0.0/16", "10.1.1.0/24"].map(|subnet| subnet.parse().unwrap());
    let service = Service { addresses: vec![[10, 1, 0, 1].into()], ..Service::default() };
    Plan {
        vni: Vni::DEFAULT,
        ranges: vec![Range { services, network, own }],
        services: [("web.shop".to_owned(), service)].into(),
        proxy: Proxy::default(),
    }
}

async fn wait_until_installed(receipts: &watch::Sender<Receipts>) {
    let mut receipts = receipts.subscribe();
    timeout(TIMEOUT, receipts.wait_for(|all| all.contains_key(&Family::V4))).await.unwrap().unwrap();
    assert!(exists(Vni::DEFAULT));
}

/// With `is_restarted`, the table is one that an earlier run has left behind.
async fn check_removal(is_restarted: bool) {
    let queue = TestQueue::open();
    let plans = watch::Sender::new(Some(plan_with_service()));
    let receipts = watch::Sender::default();
    let start =
        || tokio::spawn(run_with_receipts(SETTINGS, plans.subscribe(), receipts.clone(), queue.state()));
    let remove_service = async || {
        plans.send_replace(Some(Plan { services: BTreeMap::new(), ..plan_with_service() }));
        sleep(SILENCE).await;
        assert_eq!(queued_packets(), 1);
    };
    let first_run = start();
    wait_until_installed(&receipts).await;
    send_to(QUEUED_PORT);

    if is_restarted {
        first_run.abort();
        receipts.send_replace(Receipts::new());
        start();
    }
    remove_service().await;

    // A new service takes the table over while the packet still waits.
    plans.send_replace(Some(plan_with_service()));
    wait_until_installed(&receipts).await;
    remove_service().await;

    queue.drop_packet(queue.socket().receive()[0].id);
    let removed = async {
        while exists(Vni::DEFAULT) {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, removed).await.unwrap();
}

#[test]
#[ignore = "needs root: tests/run"]
fn table_outlasts_the_last_service_while_a_packet_waits() {
    in_namespace(check_removal(false));
}

#[test]
#[ignore = "needs root: tests/run"]
fn leftover_table_stays_while_a_packet_waits() {
    in_namespace(check_removal(true));
}
