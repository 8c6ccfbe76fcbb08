//! Tests what the load balancer writes to the kernel. `tests/overlay/service_traffic.rs` sends the packets.

use std::net::IpAddr;
use std::time::Duration;

use overlay::testing::balancer::{self, Plan, Proxy, PublishedPort, Range, Service, Settings};
use overlay_api::wire::mesh::reach::Protocol;
use overlay_types::{Family, Subnet, Vni, number};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use weft_test_support::wait::{SILENCE, TIMEOUT};

use crate::namespace::{in_own_namespace, sh};

const SETTINGS: Settings = Settings { interval: Duration::from_secs(600), docker_rules: true };
const HOST: &str = "ip addr add 10.1.9.1/24 dev up1 && ip addr add fd00:0:0:9::1/64 dev up1 nodad";
const STATE: &str = "nft -s list ruleset; ip route; ip -6 route | grep -v fe80";

/// Returns a dual-stack plan whose services have two replicas each. The first publishes port 80.
fn plan(count: u128) -> Plan {
    let ranges =
        [["10.1.0.0/22", "10.1.0.0/16", "10.1.9.0/24"], ["fd00::/64", "fd00::/48", "fd00:0:0:9::/64"]]
            .map(|texts| texts.map(|text| text.parse::<Subnet>().unwrap()))
            .map(|[services, network, own]| Range { services, network, own });
    let add = |address: IpAddr, n| Family::of(address).address(number(address) + n);
    let ports = [Protocol::Tcp, Protocol::Udp].map(|protocol| PublishedPort {
        protocol,
        host_port: 80,
        target_port: 8080,
        bound_to: None,
    });
    let service = |n| Service {
        addresses: ranges.map(|range| add(range.services.base(), n)).into(),
        replicas: ranges
            .iter()
            .flat_map(|range| [add(range.own.base(), 2), add(range.own.last(), 3)])
            .collect(),
        published: if n == 1 { ports.into() } else { Vec::new() },
        ..Service::default()
    };
    let services = (1..=count).map(|n| (format!("web.project-{n}"), service(n))).collect();
    let proxy = Proxy {
        addresses: ranges.map(|range| add(range.own.base(), 3)).into(),
        lost: ranges.map(|range| add(range.own.last(), 4)).into(),
    };
    Plan { vni: Vni::DEFAULT, ranges: ranges.into(), services, proxy }
}

async fn wait_until(command: &str, is_expected: impl Fn(&[String]) -> bool) {
    let polling = async {
        while !is_expected(&sh(command)) {
            sleep(Duration::from_millis(200)).await;
        }
    };
    assert!(timeout(TIMEOUT, polling).await.is_ok(), "{:#?}", sh(command));
}

async fn wait_for_lines(text: &str, count: usize) {
    wait_until(STATE, |lines| lines.iter().filter(|line| line.contains(text)).count() == count).await;
}

#[test]
fn one_change_among_many_services_is_incremental_and_a_saved_ruleset_is_corrected() {
    in_own_namespace(async || {
        sh(HOST);
        let mut plan = plan(1000);
        let plans = watch::Sender::new(Some(plan.clone()));
        tokio::spawn(balancer::run(SETTINGS, plans.subscribe()));
        wait_for_lines("of web.project-1000", 4).await;
        let saved = tempfile::NamedTempFile::new().unwrap();
        let saved = saved.path().display();
        sh(&format!("(echo flush ruleset; nft list ruleset) >{saved}"));

        let other_handles = "nft -a list ruleset | grep -v project-500";
        let before = sh(other_handles);
        plan.services.get_mut("web.project-500").unwrap().replicas.clear();
        plans.send_replace(Some(plan));
        wait_for_lines("no replica of web.project-500", 2).await;
        assert!(sh(other_handles) == before, "other rules were replaced");

        for damage in
            [&format!("nft -f {saved}"), "nft flush ruleset", "nft flush table ip overlayd-services-1"]
        {
            sh(damage);
            wait_for_lines("no replica of web.project-500", 2).await;
        }
    });
}

#[test]
fn state_outlives_the_process_and_is_removed_with_the_last_service() {
    in_own_namespace(async || {
        sh(HOST);
        sh("iptables-nft -N DOCKER && iptables-nft -N DOCKER-USER");
        sh("nft 'table ip docker-bridges { chain filter-forward-in__docker0 { meta mark 1 accept; }; }'");
        let without_services = sh(STATE);
        for is_restarted in [false, true] {
            let plans = watch::Sender::new(Some(plan(2)));
            let task = tokio::spawn(balancer::run(SETTINGS, plans.subscribe()));
            wait_for_lines("of web.project-2", 4).await;
            wait_for_lines("proto 70", 2).await;
            wait_for_lines("meta mark set", 3).await;
            assert_eq!(sh("iptables-nft -S | grep -c overlayd-docker-services-1"), ["8"]);
            if is_restarted {
                let installed = sh(STATE);
                task.abort();
                plans.send_replace(None);
                tokio::spawn(balancer::run(SETTINGS, plans.subscribe()));
                sleep(SILENCE).await;
                assert_eq!(sh(STATE), installed);
            }
            plans.send_replace(Some(Plan { ranges: Vec::new(), ..plan(0) }));
            wait_until(STATE, |state| state == without_services).await;
        }
    });
}

#[test]
fn conntrack_is_made_to_keep_half_closed_connections_and_late_packets() {
    in_own_namespace(async || {
        sh(HOST);
        let plans = watch::Sender::new(Some(plan(1)));
        tokio::spawn(balancer::run(SETTINGS, plans.subscribe()));

        let settings =
            "cd /proc/sys/net/netfilter; cat nf_conntrack_tcp_be_liberal nf_conntrack_tcp_timeout_close_wait";
        wait_for_lines("chain refuse", 2).await;
        wait_until(settings, |lines| lines == ["1", "3600"]).await;
    });
}
