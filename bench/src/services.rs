//! The `services` benchmark. It measures what a service address adds to a round trip, and whether the number
//! of services changes the cost of a new connection.
//!
//! overlayd provides the network. The benchmark runs overlayd's load balancer itself, so that two hosts of
//! one network can have different numbers of services.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use nix::time::ClockId;
use overlay::testing::balancer::{self, Plan, Proxy, Range, Service, Settings};
use overlay_types::Vni;
use serde_json::json;
use tokio::sync::watch;
use weft_tests::fabric::{Fabric, HOSTS, ping};
use weft_tests::flows::Path;
use weft_tests::testbed::{KERNEL, RUST, Testbed, VXLAN};
use weft_tests::wait::{TIMEOUT, wait_for};

use crate::datapath::cost::{Exchange, microseconds};
use crate::policies::row;
use crate::report::{BenchMachine, BenchReport};

/// The hosts: a client's with one service, a client's with many, and the replica's.
const ONE: usize = 0;
const MANY: usize = 1;
const SERVER: usize = 2;
/// The number of service addresses in a range.
const PER_RANGE: u16 = 253;

/// Options of the `services` benchmark.
#[derive(Debug, Args)]
pub(crate) struct ServicesArgs {
    /// Number of services to compare with one.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    services: u16,
    /// Number of rounds.
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u8).range(1..=40))]
    rounds: u8,
}

/// Runs the measurement.
///
/// # Errors
/// Fails if not run as root, or if a service address does not work.
pub(crate) fn run(args: &ServicesArgs) -> Result<BenchReport> {
    let mut rows = Vec::new();
    let mut costs = Vec::new();
    for (datapath, flags) in [("fast path", RUST), ("slow path", KERNEL)] {
        let fabric = Fabric::new(&HOSTS)?;
        let testbed = Testbed::ipv4_with_docker(&fabric, VXLAN, &[flags; 3])?;
        let paths = [
            ("direct", testbed.path(MANY, SERVER)),
            ("one", install(&testbed, ONE, 1)?),
            ("many", install(&testbed, MANY, args.services)?),
        ];
        for (name, exchange) in [
            ("round trip", Exchange::RoundTrip),
            ("new connection", Exchange::Connection { response_bytes: 64 }),
        ] {
            let round = |_| {
                microseconds(paths, exchange, ClockId::CLOCK_THREAD_CPUTIME_ID, Duration::from_millis(100))
            };
            let rounds = (0..args.rounds).map(round).collect::<Result<Vec<_>>>()?;
            let to_direct = rounds.iter().map(|[direct, _, many]| many / direct);
            rows.push(row(&format!("{datapath}, {name}: service address / direct"), to_direct, 2));
            let to_one = rounds.iter().map(|[_, one, many]| many / one);
            rows.push(row(&format!("  {} services / 1 service", args.services), to_one, 2));
            costs.push(json!({"datapath": datapath, "exchange": name, "direct_one_many_us": rounds}));
        }
    }
    Ok(BenchReport {
        method: vec![
            format!(
                "TCP between containers on two hosts with VXLAN and Docker's rules; {} rounds",
                args.rounds
            ),
            "ratios of the CPU time of one thread that runs both client and server".to_owned(),
        ],
        machine: BenchMachine::with_any_build(),
        columns: ["", "median", "lowest", "highest"].map(str::to_owned).to_vec(),
        rows,
        rounds: costs.into(),
    })
}

/// Gives a host `count` services, and returns the path from its container through the last of them.
fn install<'t>(testbed: &'t Testbed<'_>, host: usize, count: u16) -> Result<Path<'t>> {
    let direct = testbed.path(host, SERVER);
    let node = &testbed.nodes[host];
    let (network, own) = ("172.17.0.0/16".parse()?, node.env.bip.parse()?);
    let mut plan =
        Plan { vni: Vni::DEFAULT, ranges: Vec::new(), services: [].into(), proxy: Proxy::default() };
    let mut path = direct;
    for n in 0..count {
        // The testbed's hosts lease no subnet above 172.17.190.0.
        let [range, last] = [200 + n / PER_RANGE, 1 + n % PER_RANGE].map(u8::try_from);
        path.address = IpAddr::V4(Ipv4Addr::new(172, 17, range?, last?));
        if n % PER_RANGE == 0 {
            plan.ranges.push(Range { services: format!("{}/24", path.address).parse()?, network, own });
        }
        let service = Service {
            addresses: vec![path.address],
            replicas: [direct.address].into(),
            ..Service::default()
        };
        plan.services.insert(format!("web.project-{n}"), service);
    }
    let (sender, plans) = watch::channel(Some(plan));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let settings = Settings { interval: Duration::from_secs(5), docker_rules: true };
    std::thread::scope(|scope| {
        scope.spawn(|| node.host.ns.enter(|| runtime.block_on(balancer::run(settings, plans))));
        // Dropping the sender ends the load balancer's task, and leaves its rules in the kernel.
        let _sender = sender;
        wait_for("the service address", TIMEOUT, || {
            let docker = node.host.ns.run("iptables", "-S DOCKER-USER")?;
            let rules = docker.ok()?.matches("--ctorigdst").count();
            ensure!(rules == usize::from(2 * count.div_ceil(PER_RANGE)), "{docker}");
            ping(path.from, path.address, 56)
        })
    })?;
    Ok(path)
}
