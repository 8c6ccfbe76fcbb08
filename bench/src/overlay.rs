//! The `overlay` benchmark. It measures TCP between containers on two hosts, over each Weft backend and over
//! a manually configured kernel VXLAN device. It also measures TCP between the hosts over the underlay. The
//! hosts are network namespaces on this machine, and each round measures every path in turn.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use serde_json::json;
use weft_tests::fabric::{Container, Fabric, ping};
use weft_tests::flows::Path;
use weft_tests::nodes::{Node, Overlay};
use weft_tests::programs;
use weft_tests::wait::wait_for;

use crate::report::{BenchMachine, BenchReport, median};
use crate::{baseline, traffic};

/// The hosts of each pair.
const HOSTS: [Ipv4Addr; 2] = [Ipv4Addr::new(192, 168, 31, 65), Ipv4Addr::new(192, 168, 31, 66)];

/// The row that the others are compared with.
const REFERENCE: &str = "kernel vxlan by hand";

/// Options of the `overlay` benchmark.
#[derive(Debug, Args)]
pub(crate) struct OverlayArgs {
    /// The backends to measure, as named in the network config. The kernel must support them.
    #[arg(long, default_value = "vxlan", value_delimiter = ',')]
    backends: Vec<String>,
    /// Also measure IPv6 if the backend supports it.
    #[arg(long)]
    ipv6: bool,
    /// Number of rounds. The table shows medians.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=50))]
    rounds: u32,
    /// Length of one TCP measurement in seconds.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
}

/// A path and its name in the table.
struct NamedPath<'a> {
    name: String,
    path: Path<'a>,
}

impl<'a> NamedPath<'a> {
    fn new(name: String, [from, to]: [&'a Container; 2], address: impl Into<IpAddr>) -> Self {
        Self { name, path: Path { from: &from.ns, to: &to.ns, address: address.into() } }
    }
}

/// The result of one path in one round.
struct PathMeasurement<'a> {
    round: u32,
    path: &'a str,
    gbit_per_second: f64,
    round_trip_us: f64,
}

/// Runs the whole comparison.
///
/// # Errors
/// Fails if not run as root, if a required tool is missing, or if a path carries no traffic.
pub(crate) fn run(args: &OverlayArgs) -> Result<BenchReport> {
    programs::tool("iperf3")?;
    let fabrics = args.backends.iter().map(|_| Fabric::new(&HOSTS)).collect::<Result<Vec<_>>>()?;
    let mut networks = Vec::new();
    for (fabric, backend) in fabrics.iter().zip(&args.backends) {
        let has_ipv6 = args.ipv6 && !["udp", "ipip"].contains(&backend.as_str());
        networks.push(Network::new(fabric, backend, has_ipv6).with_context(|| format!("backend {backend}"))?);
    }
    let baseline_fabric = Fabric::new(&HOSTS)?;
    let reference = baseline::flannel([&baseline_fabric.hosts[0], &baseline_fabric.hosts[1]], "vxlan", 1500)?;
    let mut paths = Vec::new();
    for (Network { containers: [from, to], .. }, backend) in networks.iter().zip(&args.backends) {
        paths.push(NamedPath::new(format!("overlayd, {backend}"), [from, to], to.address));
        if let Some(address) = to.ipv6 {
            paths.push(NamedPath::new(format!("overlayd, {backend}, IPv6"), [from, to], address));
        }
    }
    paths.push(NamedPath::new(REFERENCE.to_owned(), [&reference[0], &reference[1]], reference[1].address));
    let [from, to] = [&baseline_fabric.hosts[0], &baseline_fabric.hosts[1]];
    let underlay = Path { from: &from.ns, to: &to.ns, address: to.address.into() };
    paths.push(NamedPath { name: "plain underlay, host to host".to_owned(), path: underlay });

    let mut measured = Vec::new();
    for NamedPath { name, path } in &paths {
        wait_for("the first ping reply", Duration::from_secs(15), || ping(path.from, path.address, 56))
            .with_context(|| name.clone())?;
    }
    for round in 1..=args.rounds {
        for path in &paths {
            eprintln!("round {round} of {}: {}", args.rounds, path.name);
            measured.push(measure_path(args, round, path).with_context(|| path.name.clone())?);
        }
    }
    Ok(report(args, &measured))
}

/// Two hosts with overlayd, and a container on each.
struct Network<'f> {
    containers: [Container; 2],
    _nodes: [Node<'f>; 2],
    _overlay: Overlay<'f>,
}

impl<'f> Network<'f> {
    fn new(fabric: &'f Fabric, backend: &str, has_ipv6: bool) -> Result<Self> {
        let mut config = json!({"Network": "172.17.0.0/16", "Backend": {"Type": backend}});
        if has_ipv6 {
            fabric.add_ipv6()?;
            config["EnableIPv6"] = true.into();
            config["IPv6Network"] = "fd00:17::/48".into();
        }
        let overlay = Overlay::new(fabric, &config.to_string())?;
        let nodes = [overlay.node(0, &[])?, overlay.node(1, &[])?];
        let containers = [nodes[0].container("ours0")?, nodes[1].container("ours1")?];
        Ok(Self { containers, _nodes: nodes, _overlay: overlay })
    }
}

fn measure_path<'a>(args: &OverlayArgs, round: u32, path: &'a NamedPath<'_>) -> Result<PathMeasurement<'a>> {
    Ok(PathMeasurement {
        round,
        path: &path.name,
        gbit_per_second: traffic::tcp(path.path, 1, args.seconds)?,
        round_trip_us: traffic::flood_ping_us(path.path)?,
    })
}

fn report(args: &OverlayArgs, measured: &[PathMeasurement<'_>]) -> BenchReport {
    let median_of = |path: &str, value: fn(&PathMeasurement<'_>) -> f64| {
        median(measured.iter().filter(|m| m.path == path).map(value))
    };
    let mut names: Vec<&str> = Vec::new();
    for m in measured {
        if !names.contains(&m.path) {
            names.push(m.path);
        }
    }
    let reference = median_of(REFERENCE, |m| m.gbit_per_second);
    let rows = names.iter().map(|name| {
        let speed = median_of(name, |m| m.gbit_per_second);
        vec![
            (*name).to_owned(),
            format!("{speed:.2}"),
            format!("{:.2}", speed / reference),
            format!("{:.0} us", median_of(name, |m| m.round_trip_us)),
        ]
    });
    let rounds = measured.iter().map(|m| {
        json!({
            "round": m.round, "path": m.path, "gbit_per_second": m.gbit_per_second,
            "round_trip_us": m.round_trip_us,
        })
    });
    BenchReport {
        method: vec![
            format!(
                "one TCP stream of iperf3 for {} s and a flood ping of 2000, {} alternating rounds, medians",
                args.seconds, args.rounds
            ),
            "hosts and containers are namespaces on one machine, connected by veth pairs and a bridge; the \
             manually configured device has flannel's routes, entries and firewall rules"
                .to_owned(),
        ],
        machine: BenchMachine::current(),
        columns: ["", "Gbit/s", "of kernel vxlan", "round trip"].map(str::to_owned).to_vec(),
        rows: rows.collect(),
        rounds: json!(rounds.collect::<Vec<_>>()),
    }
}
