//! The `policies` benchmark. It measures `overlayd --network-policy` in a large cluster on a real API server:
//! the delay until a new pod's traffic is allowed, overlayd's memory usage, and the per-packet cost of the
//! rules. Two Nodes enforce the policies, and two others do not and serve as the baseline.

#![expect(clippy::disallowed_methods, reason = "measures time")]

use std::io::{BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::process::Stdio;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use nix::time::ClockId;
use serde_json::{Value, json};
use weft_tests::fabric::{Container, Fabric, HOSTS, ROUTER};
use weft_tests::flows::{Path, udp::SocketPair};
use weft_tests::kube::{ADMIN_TOKEN, ApiServer, PORT, Pod};
use weft_tests::programs;
use weft_tests::wait::{TIMEOUT, wait_for};

use crate::datapath::cost::{Exchange, microseconds};
use crate::report::{BenchMachine, BenchReport, median};

const NET_CONF: &str = r#"{"Network":"10.0.0.0/8","Backend":{"Type":"vxlan"}}"#;
/// The number of applications per namespace, each with one policy. It is also the number of pods per
/// application.
const APPS: u32 = 10;
const PODS: u32 = APPS * APPS;
const NEW_PODS: &str = "/api/v1/namespaces/ns-0/pods";

/// Options of the `policies` benchmark.
#[derive(Debug, Args)]
pub(crate) struct PoliciesArgs {
    /// Number of namespaces, each with 10 policies and 100 pods. Each Node runs one pod per namespace.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=150))]
    namespaces: u32,
    /// Number of rounds.
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u8).range(1..=40))]
    rounds: u8,
}

/// Runs the measurement.
///
/// # Errors
/// Fails if not run as root, or if the policies are not enforced correctly.
pub(crate) fn run(args: &PoliciesArgs) -> Result<BenchReport> {
    let fabric = Fabric::new(&[HOSTS[0], HOSTS[1], HOSTS[2], Ipv4Addr::new(192, 168, 31, 67)])?;
    let api = ApiServer::new(&fabric)?;
    fill(&api, args.namespaces)?;
    let mut nodes = Vec::new();
    let mut daemons = Vec::new();
    let mut pods = Vec::new();
    for (index, host) in fabric.hosts.iter().enumerate() {
        let name = format!("node-{index}");
        let bip = format!("10.0.{index}.1/24");
        api.add_node(&name, host.address, &[&format!("10.0.{index}.0/24")])?;
        host.add_docker0(&bip, 1450)?;
        host.ns.ip(&format!("link set docker0 address 02:00:00:00:00:0{index}"))?;
        pods.push(host.add_container("pod", &bip, 1450)?);
        nodes.push(api.pod(index, &name, NET_CONF)?);
        let flags: &[&str] = if index < 2 { &["--network-policy"] } else { &[] };
        daemons.push(nodes[index].start_with_fast_path(&api.admin_kubeconfig()?, flags)?);
    }
    // The third path also has no policies, and serves as a control for measurement noise.
    let paths = [
        ("policies", path(&pods[0], &pods[1])),
        ("none", path(&pods[2], &pods[3])),
        ("again", path(&pods[3], &pods[2])),
    ];
    wait_for("the policies", TIMEOUT, || {
        ensure!(
            SocketPair::new(path(&pods[2], &pods[1]))?.exchange([64]).is_err(),
            "a denied flow is not blocked"
        );
        paths.iter().try_for_each(|(_, path)| SocketPair::new(*path)?.exchange([64]))
    })?;

    eprintln!("measuring packets");
    let mut rows = Vec::new();
    let mut costs = Vec::new();
    let connection = Exchange::Connection { response_bytes: 64 };
    for (name, exchange) in [("a round trip of TCP", Exchange::RoundTrip), ("a short connection", connection)]
    {
        let round =
            |_| microseconds(paths, exchange, ClockId::CLOCK_THREAD_CPUTIME_ID, Duration::from_millis(100));
        let rounds = (0..args.rounds).map(round).collect::<Result<Vec<_>>>()?;
        rows.push(row(
            &format!("cost of {name}, ratio with/without policies"),
            rounds.iter().map(|round| round[0] / round[1]),
            2,
        ));
        rows.push(row("  control: both without policies", rounds.iter().map(|round| round[2] / round[1]), 2));
        costs.push(rounds);
    }
    eprintln!("adding pods");
    let mut remote_ms = Vec::new();
    let mut local_ms = Vec::new();
    let mut cpu_ms = Vec::new();
    for round in 0..args.rounds {
        // Wait until the previous pod's events have been processed.
        std::thread::sleep(Duration::from_secs(2));
        let before = daemons[1].cpu_time()?;
        remote_ms.push(remote_pod_ms(&api, &fabric, &nodes[2], &pods[1], 200 + round)?);
        cpu_ms.push(daemons[1].cpu_time()?.saturating_sub(before).as_secs_f64() * 1e3);
        local_ms.push(local_pod_ms(&api, &nodes[0], &pods[1], 200 + round)?);
    }
    rows.push(row(
        "from the event of another Node's pod until it is allowed, ms",
        remote_ms.iter().copied(),
        0,
    ));
    rows.push(row("  overlayd's CPU time for that pod, ms", cpu_ms.iter().copied(), 0));
    rows.push(row(
        "from the CNI plugin's request until the rules are installed, ms",
        local_ms.iter().copied(),
        0,
    ));
    let peaks_mib = daemons.iter().map(|daemon| Ok(f64::from(u32::try_from(daemon.peak_kib()?)?) / 1024.0));
    let peaks_mib = peaks_mib.collect::<Result<Vec<_>>>()?;
    rows.push(row("overlayd's peak memory, MiB", peaks_mib[..2].iter().copied(), 0));
    rows.push(row("  without the flag", peaks_mib[2..].iter().copied(), 0));
    eprintln!("measuring IP blocks");
    let block_costs = ip_block_costs(&api, &fabric, &pods, args.rounds)?;
    let ratios = block_costs.iter().map(|[one, many, _]| many / one);
    rows.push(row("cost of an external round trip, ratio of 1,000 IP blocks to one", ratios, 2));
    let policies = args.namespaces * APPS;
    let all_pods = args.namespaces * PODS;
    Ok(BenchReport {
        method: vec![
            format!(
                "kube-apiserver with {policies} policies and {all_pods} pods, {} on each Node; {} rounds",
                args.namespaces, args.rounds
            ),
            "cost is the CPU time of one thread that runs both client and server, between two Nodes with \
             the fast path"
                .to_owned(),
        ],
        machine: BenchMachine::current(),
        columns: ["", "median", "lowest", "highest"].map(str::to_owned).to_vec(),
        rows,
        rounds: json!({
            "cost_us": costs,
            "block_cost_us": block_costs,
            "remote_ms": remote_ms,
            "cpu_ms": cpu_ms,
            "local_ms": local_ms,
            "peak_mib": peaks_mib,
        }),
    })
}

/// Returns a table row with the median, the lowest and the highest of the values.
pub(crate) fn row(name: &str, values: impl Iterator<Item = f64> + Clone, digits: usize) -> Vec<String> {
    let figures = [
        median(values.clone()),
        values.clone().fold(f64::INFINITY, f64::min),
        values.fold(f64::NEG_INFINITY, f64::max),
    ];
    [name.to_owned()].into_iter().chain(figures.map(|figure| format!("{figure:.digits$}"))).collect()
}

fn path<'a>(from: &'a Container, to: &'a Container) -> Path<'a> {
    Path { from: &from.ns, to: &to.ns, address: to.address.into() }
}

/// Creates the namespaces, policies and pods.
///
/// Each application may connect to the next one in its namespace, and accepts connections from all pods on
/// its metrics port. Pod `n` of each namespace runs on Node `n`. The pods of `ns-0` get the first pod address
/// of their Nodes, so the real container on Node 0 is `app-0`, and the one on Node 1 is `app-1`.
fn fill(api: &ApiServer<'_>, namespaces: u32) -> Result<()> {
    eprintln!("creating {} policies and {} pods", namespaces * APPS, namespaces * PODS);
    let app = |n: u32| json!({"matchLabels": {"app": format!("app-{}", n % APPS)}});
    for namespace in 0..namespaces {
        api.add_namespace(&format!("ns-{namespace}"), &json!({"team": format!("team-{}", namespace % 10)}))?;
        let policy = |n| {
            let team = json!({
                "namespaceSelector": {"matchLabels": {"team": format!("team-{}", (namespace + 1) % 10)}},
                "podSelector": app(n),
            });
            let spec = json!({
                "podSelector": app(n),
                "ingress": [
                    {"from": [{"namespaceSelector": {}}], "ports": [{"port": "metrics"}]},
                    {"from": [team, {"podSelector": app(n + APPS - 1)}]},
                ],
                "egress": [
                    {
                        "to": [{"ipBlock": {"cidr": "0.0.0.0/0", "except": ["10.0.0.0/8"]}}],
                        "ports": [{"port": 443}],
                    },
                    {"to": [{"podSelector": app(n + 1)}]},
                ],
            });
            let policy = json!({"metadata": {"name": format!("app-{n}")}, "spec": spec});
            ("POST", format!("/apis/networking.k8s.io/v1/namespaces/ns-{namespace}/networkpolicies"), policy)
        };
        let pods = format!("/api/v1/namespaces/ns-{namespace}/pods");
        let new = (0..PODS).map(|n| ("POST", pods.clone(), pod(&format!("pod-{n}"), n % APPS, n)));
        api.request_all(new.chain((0..APPS).map(policy)))?;
        let set_running =
            |n| ("PATCH", format!("{pods}/pod-{n}/status"), running(&format!("10.0.{n}.{}", namespace + 2)));
        api.request_all((0..PODS).map(set_running))?;
    }
    Ok(())
}

fn pod(name: &str, app: u32, node: u32) -> Value {
    let container = json!({
        "name": "main", "image": "example.com/app:1", "ports": [{"name": "metrics", "containerPort": 9090}],
    });
    json!({
        "metadata": {"name": name, "labels": {"app": format!("app-{app}")}},
        "spec": {"nodeName": format!("node-{node}"), "containers": [container]},
    })
}

fn running(address: &str) -> Value {
    json!({"status": {"phase": "Running", "podIP": address, "podIPs": [{"ip": address}]}})
}

/// Creates a pod on Node 2 that sends a datagram to `server` every millisecond. Returns the milliseconds from
/// the watch event that reports the pod's address until the first datagram arrives. The result is negative if
/// overlayd was faster than the benchmark's watch.
fn remote_pod_ms(
    api: &ApiServer<'_>,
    fabric: &Fabric,
    node: &Pod<'_>,
    server: &Container,
    last_octet: u8,
) -> Result<f64> {
    let name = format!("remote-{last_octet}");
    let address = Ipv4Addr::new(10, 0, 2, last_octet);
    let client = node.host.add_container_at("new", "10.0.2.1/24", 1450, address)?;
    SocketPair::new(Path { from: &client.ns, to: &node.host.ns, address: [10, 0, 2, 1].into() })?
        .exchange([64])?;
    let SocketPair { sender: near, receiver } = SocketPair::new(path(&client, server))?;
    api.request("POST", NEW_PODS, &pod(&name, 0, 2))?;
    let mut curl = fabric.outside.command(programs::tool("curl")?)?;
    curl.args([
        "--silent",
        "--no-buffer",
        "--noproxy",
        "*",
        "--max-time",
        "60",
        "--oauth2-bearer",
        ADMIN_TOKEN,
        "--cacert",
    ]);
    curl.arg(api.file("ssl/ca.pem"))
        .arg(format!("https://{ROUTER}:{PORT}{NEW_PODS}?watch=1&fieldSelector=metadata.name={name}"));
    let mut curl = curl.stdout(Stdio::piped()).spawn()?;
    let lines = BufReader::new(curl.stdout.take().context("no pipe")?).lines();
    let (sender, events) = channel();
    std::thread::spawn(move || lines.map_while(Result::ok).try_for_each(|_| sender.send(Instant::now())));
    let times = std::thread::scope(|scope| {
        events.recv().context("the watch did not list the pod")?;
        let arrival = scope.spawn(|| first_arrival(&near, &receiver));
        std::thread::sleep(Duration::from_millis(500));
        ensure!(!arrival.is_finished(), "an unknown pod is allowed");
        api.request("PATCH", &format!("{NEW_PODS}/{name}/status"), &running(&address.to_string()))?;
        let event = events.recv().context("the watch did not report the address")?;
        Ok((event, arrival.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?))
    });
    curl.kill()?;
    curl.wait()?;
    let (event, arrival) = times?;
    Ok((arrival.duration_since(event).as_secs_f64() - event.duration_since(arrival).as_secs_f64()) * 1e3)
}

fn first_arrival(sender: &UdpSocket, receiver: &UdpSocket) -> Result<Instant> {
    let start = Instant::now();
    receiver.set_nonblocking(true)?;
    loop {
        sender.send(b"now?")?;
        if receiver.recv(&mut [0; 4]).is_ok() {
            return Ok(Instant::now());
        }
        ensure!(start.elapsed() < TIMEOUT, "the new pod is not allowed");
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Returns how many milliseconds overlayd takes to respond to the CNI plugin's request for a new pod on Node
/// 0.
fn local_pod_ms(api: &ApiServer<'_>, node: &Pod<'_>, server: &Container, last_octet: u8) -> Result<f64> {
    let name = format!("local-{last_octet}");
    let address = Ipv4Addr::new(10, 0, 0, last_octet);
    let new = api.request("POST", NEW_PODS, &pod(&name, 0, 0))?;
    let client = node.host.add_container_at("new", "10.0.0.1/24", 1450, address)?;
    let start = Instant::now();
    node.announce(&new, &[IpAddr::V4(address)])?;
    let took = start.elapsed();
    api.request("PATCH", &format!("{NEW_PODS}/{name}/status"), &running(&address.to_string()))?;
    let SocketPair { sender, receiver } = SocketPair::new(path(&client, server))?;
    first_arrival(&sender, &receiver)?;
    Ok(took.as_secs_f64() * 1e3)
}

/// Lets the first pod reach the router through one `ipBlock`, and the second through the last of 1,000.
/// Returns the microseconds of a round trip for both and for a pod without policies, in each round. External
/// traffic takes the slow path, so the rules evaluate every packet.
fn ip_block_costs(
    api: &ApiServer<'_>,
    fabric: &Fabric,
    pods: &[Container],
    rounds: u8,
) -> Result<Vec<[f64; 3]>> {
    for (app, count) in [("app-0", 1), ("app-1", 1000)] {
        let others = (1..count).map(|n| format!("172.{}.{}.0/24", 16 + n / 100, n % 100 * 2));
        let cidrs = others.chain([format!("{ROUTER}/32")]);
        let blocks: Value = cidrs.map(|cidr| json!({"ipBlock": {"cidr": cidr}})).collect();
        let spec = json!({"podSelector": {"matchLabels": {"app": app}}, "egress": [{"to": blocks}]});
        let policy = json!({"metadata": {"name": format!("blocks-{count}")}, "spec": spec});
        api.request("POST", "/apis/networking.k8s.io/v1/namespaces/ns-0/networkpolicies", &policy)?;
    }
    let paths = [("one", &pods[0]), ("many", &pods[1]), ("none", &pods[2])]
        .map(|(name, pod)| (name, Path { from: &pod.ns, to: &fabric.outside, address: ROUTER.into() }));
    let measure = || {
        microseconds(paths, Exchange::RoundTrip, ClockId::CLOCK_THREAD_CPUTIME_ID, Duration::from_millis(100))
    };
    wait_for("the policies with IP blocks", TIMEOUT, measure)?;
    (0..rounds).map(|_| measure()).collect()
}
