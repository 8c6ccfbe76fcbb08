//! Tests that the removal of the load balancer drops no queued packet.

use std::collections::BTreeMap;
use std::time::Duration;

use overlay_types::{Family, Vni};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use weft_test_support::wait::{SILENCE, TIMEOUT};

use super::{Kernel, Plan, Proxy, Range, Receipts, Service, Settings, exists, run_with_receipts};
use crate::host::kernel::nftables::owner::Nftables;
use crate::host::kernel::sysctl_record::SysctlRecorder;
use crate::host::kernel::test_namespace::{in_namespace, run};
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

/// A load balancer with one service, beside a queue in which one packet waits.
struct Balancer {
    nftables: Nftables,
    queue: TestQueue,
    plans: watch::Sender<Option<Plan>>,
    receipts: watch::Sender<Receipts>,
    tasks: JoinSet<()>,
}

impl Balancer {
    async fn start() -> Self {
        let nftables = Nftables::start();
        let mut balancer = Self {
            queue: TestQueue::open(&nftables),
            nftables,
            plans: watch::Sender::default(),
            receipts: watch::Sender::default(),
            tasks: JoinSet::new(),
        };
        balancer.restart();
        balancer.add_service().await;
        send_to(QUEUED_PORT);
        balancer
    }

    fn restart(&mut self) {
        self.tasks.abort_all();
        let plans = self.plans.subscribe();
        let kernel = Kernel { nftables: self.nftables.clone(), sysctls: SysctlRecorder::default() };
        self.tasks.spawn(run_with_receipts(SETTINGS, plans, self.receipts.clone(), kernel));
    }

    async fn add_service(&self) {
        self.plans.send_replace(Some(plan_with_service()));
        let mut receipts = self.receipts.subscribe();
        timeout(TIMEOUT, receipts.wait_for(|all| all.contains_key(&Family::V4))).await.unwrap().unwrap();
        assert!(run("nft", &["list", "ruleset"]).contains("web.shop"));
    }

    async fn remove_service(&self) {
        self.plans.send_replace(Some(Plan { services: BTreeMap::new(), ..plan_with_service() }));
        sleep(SILENCE).await;
        assert_eq!(queued_packets(), 1, "the removal has dropped the packet");
    }

    async fn check_that_the_table_goes_with_the_packet(&self) {
        self.queue.drop_packet(self.queue.socket().receive()[0].id);
        let removed = async {
            while exists(&self.nftables, Vni::DEFAULT) {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(TIMEOUT, removed).await.unwrap();
    }
}

#[test]
#[ignore = "needs root: tests/run"]
fn waiting_packet_survives_the_last_service_and_the_next() {
    in_namespace(async {
        let balancer = Balancer::start().await;
        balancer.remove_service().await;

        balancer.add_service().await;
        assert_eq!(queued_packets(), 1, "the new service has dropped the packet");

        balancer.remove_service().await;
        balancer.check_that_the_table_goes_with_the_packet().await;
    });
}

#[test]
#[ignore = "needs root: tests/run"]
fn table_of_an_earlier_run_stays_while_a_packet_waits() {
    in_namespace(async {
        let mut balancer = Balancer::start().await;
        balancer.restart();
        balancer.remove_service().await;
        balancer.check_that_the_table_goes_with_the_packet().await;
    });
}
