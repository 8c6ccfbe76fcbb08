//! Benchmarks Weft against etcd and the kernel's own networking. Both sides run on the same machine, in
//! alternating rounds of the same run.
//!
//! | Command | Comparison |
//! |---|---|
//! | `requests` | The throughput and latency of a three-tier application: Weft versus Docker Swarm, flannel's set-up and bare hosts |
//! | `idle` | The traffic and CPU time of hosts without any load: Weft versus etcd with flanneld |
//! | `store` | Three Weft store members versus three members of etcd, under the same load |
//! | `workloads` | The store versus etcd on leases, lists, large values, flannel's requests, restores and commands, with TLS |
//! | `failover` | The pause and the failed writes when a member fails: Weft versus etcd |
//! | `overlay` | TCP between containers over Weft's overlay, over a manually configured kernel VXLAN device, and over the underlay |
//! | `leases` | Route installation for thousands of subnet leases: overlayd versus raw netlink requests |
//! | `hosts` | `cli ping-mesh --all` versus `--sample` on 100 daemons; also times 1,000 hosts that acquire subnet leases concurrently |
//! | `flows` | 10,000 new connections a second with and without `cli flows`; also times its first row with 100 daemons |
//! | `names` | overlayd's DNS latency versus Docker's; also measures the overhead of DNS records for 10,000 containers |
//! | `discovery` | None: it times listing and inspecting 10,000 containers through the discovery API |
//! | `nodes` | The time to install routes for thousands of Kubernetes Nodes versus the time that the API server needs to list them |
//! | `policies` | The cost per packet with 1,000 network policies versus none; also times a new pod's rules |
//! | `services` | A round trip through a service address versus a direct one, and a new connection with 1,000 services versus one |
//! | `datapath` | `-datapath=rust` versus flannel's set-up and host-to-host traffic, on hosts with Docker's rules |
//! | `tunnels` | CPU time of the built-in WireGuard versus `wireguard-go`, and of the `udp` backend versus another overlayd |
//! | `application` | An application's failed requests during deploys and power cuts: Weft versus Docker Swarm |
//! | `ingress` | Failed requests through Traefik during a deploy, restarts of the daemons, a shutdown and a power cut |
//! | `releases` | The bytes, time and failed requests of `cli deploy` versus `docker stack deploy` with a registry |
//! | `live-copies` | A scheduled backup of many files, of which few have changed: Weft versus restic alone |
//! | `volumes` | Backups, restores and moves of a volume: `cli` versus `tar` through `ssh` |
//! | `waits` | Request latency with and without a stalled disk or large reads; also times `cli` and a restart of overlayd |
//!
//! Each command prints a table, and `--json FILE` also writes the result of every round. Run one with
//! `cargo bench -p weft-bench -- store`. This is a bench target rather than a binary, because
//! `cargo install --git` requires all binaries to be in one package.

mod any_store;
mod api_server;
mod application;
mod baseline;
mod datapath;
mod discovery;
mod dns;
mod entries;
mod failover;
mod flows;
mod grpc;
mod hosts;
mod idle;
mod ingress;
mod leases;
mod live_copies;
mod load;
mod load_v3;
mod nodes;
mod overlay;
mod policies;
mod releases;
mod report;
mod requests;
mod services;
mod store;
mod traffic;
mod volumes;
mod waits;
mod watcher;
mod workloads;

use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Parser, Subcommand};
use tokio::signal::unix::{SignalKind, signal};
use weft_tests::wait;

/// Benchmark Weft against etcd and the kernel's own networking.
#[derive(Debug, Parser)]
#[command(name = "weft-bench", version)]
struct Args {
    #[command(subcommand)]
    what: Benchmark,
    /// Write all rounds and the summary as JSON.
    #[arg(long, global = true, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Ignored. `cargo bench` passes this flag to every benchmark.
    #[arg(long, global = true, hide = true)]
    bench: bool,
}

#[derive(Debug, Subcommand)]
enum Benchmark {
    /// Compare a three-tier application with Swarm, flannel and bare hosts (needs root and wrk).
    ///
    /// Also needs the tools that tests/run installs.
    Requests(requests::RequestsArgs),
    /// Compare the traffic and CPU time of idle hosts with etcd and flanneld (needs root).
    Idle(idle::IdleArgs),
    /// Compare throughput, latency and memory with etcd, on three members each.
    Store(store::StoreBenchArgs),
    /// Compare leases, lists, large values, restores and commands with etcd, over TLS.
    Workloads(workloads::WorkloadsArgs),
    /// Compare the pause and the failed writes with etcd when a member fails (needs root).
    Failover(failover::FailoverArgs),
    /// Measure TCP throughput and latency across two hosts (needs root and iperf3).
    Overlay(overlay::OverlayArgs),
    /// Time overlayd's start-up with thousands of leases (needs root).
    Leases(leases::LeasesArgs),
    /// Measure overlayd with thousands of Kubernetes Nodes (needs root and strace).
    ///
    /// Reports the start-up time and the cost of Node status updates.
    Nodes(nodes::NodesArgs),
    /// Measure the overhead of 1,000 network policies and 10,000 pods (needs root).
    ///
    /// Reports the delay for a new pod, overlayd's resource usage and the cost per packet.
    Policies(policies::PoliciesArgs),
    /// Compare service addresses with direct connections (needs root).
    Services(services::ServicesArgs),
    /// Time ping-mesh and concurrent lease acquisition on many hosts (needs root).
    ///
    /// ping-mesh must find the one host whose firewall blocks VXLAN.
    Hosts(hosts::HostsArgs),
    /// Measure what `cli flows` costs a busy host, and time it on many hosts (needs root).
    Flows(flows::FlowsArgs),
    /// Measure DNS overhead and latency in a large cluster (needs root and dockerd).
    ///
    /// The latency is compared with Docker's embedded DNS server.
    Names(dns::NamesArgs),
    /// Time the discovery API in a large cluster (needs root).
    Discovery(dns::NamesArgs),
    /// Compare -datapath=rust with flannel and host-to-host traffic (needs root).
    ///
    /// Also needs iperf3, ethtool, conntrack and redis-server.
    Datapath(datapath::DatapathBenchArgs),
    /// Compare the CPU time of tunnels that run in user space (needs root and ethtool).
    ///
    /// These are the built-in WireGuard and the udp backend.
    Tunnels(datapath::tunnels::TunnelsArgs),
    /// Time cli commands, overlayd restarts and worst-case requests (needs root).
    ///
    /// The requests run during a disk stall and during large reads.
    Waits(waits::WaitsArgs),
    /// Compare failed requests during host outages with Docker Swarm (needs root).
    ///
    /// Also needs the tools that tests/run installs.
    Application(application::ApplicationArgs),
    /// Count failed requests through Traefik during deploys and outages (needs root).
    ///
    /// Also needs the tools that tests/run installs.
    Ingress,
    /// Compare the cost of releases with Docker Swarm and a registry (needs root).
    ///
    /// Also needs the tools that tests/run installs.
    Releases(releases::ReleasesArgs),
    /// Compare backups, restores and moves of a volume with tar through ssh (needs root).
    ///
    /// Also needs the tools that tests/run installs, and disk space for four times the data.
    Volumes(volumes::VolumesArgs),
    /// Time a scheduled backup of live files, of which 1% have changed, beside restic alone
    ///
    /// Also needs the tools that tests/run installs, and disk space for three times the data.
    LiveCopies(live_copies::LiveCopiesArgs),
}

/// Runs the benchmark that the command line selects, and prints its report.
///
/// # Errors
/// Fails if a program or device under test does not work.
pub fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    // Cargo runs a benchmark in its package directory, but paths on the command line are relative to the
    // caller's directory.
    if let Some(caller_dir) = std::env::var_os("PWD") {
        std::env::set_current_dir(&caller_dir)
            .with_context(|| PathBuf::from(caller_dir).display().to_string())?;
    }
    unwind_on_signals()?;
    let report = match args.what {
        Benchmark::Requests(args) => requests::run(&args)?,
        Benchmark::Idle(args) => idle::run(&args)?,
        Benchmark::Store(args) => store::run(&args)?,
        Benchmark::Workloads(args) => workloads::run(&args)?,
        Benchmark::Failover(args) => failover::run(&args)?,
        Benchmark::Overlay(args) => overlay::run(&args)?,
        Benchmark::Leases(args) => leases::run(&args)?,
        Benchmark::Hosts(args) => hosts::run(&args)?,
        Benchmark::Flows(args) => flows::run(&args)?,
        Benchmark::Names(args) => dns::run(&args)?,
        Benchmark::Discovery(args) => discovery::run(&args)?,
        Benchmark::Nodes(args) => nodes::run(&args)?,
        Benchmark::Policies(args) => policies::run(&args)?,
        Benchmark::Services(args) => services::run(&args)?,
        Benchmark::Datapath(args) => datapath::run(&args)?,
        Benchmark::Tunnels(args) => datapath::tunnels::run(&args)?,
        Benchmark::Application(args) => application::run(&args)?,
        Benchmark::Ingress => ingress::run()?,
        Benchmark::Releases(args) => releases::run(&args)?,
        Benchmark::Volumes(args) => volumes::run(&args)?,
        Benchmark::LiveCopies(args) => live_copies::run(&args)?,
        Benchmark::Waits(args) => waits::run(&args)?,
    };
    report.print()?;
    match args.json {
        Some(path) => report.write_json(&path),
        None => Ok(()),
    }
}

/// Installs handlers that make the next wait fail after Ctrl-C or SIGTERM, so that the process unwinds and
/// removes its namespaces, processes and files. A second signal exits immediately, and the next run then
/// removes the namespaces.
fn unwind_on_signals() -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (mut int, mut term) = {
        let _guard = runtime.enter();
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?)
    };
    std::thread::spawn(move || {
        runtime.block_on(async {
            for _ in 0..2 {
                tokio::select! { _ = int.recv() => {}, _ = term.recv() => {} }
                eprintln!("interrupted: cleaning up");
                wait::interrupt();
            }
        });
        // 130 is the conventional exit code after SIGINT (128 + 2).
        std::process::exit(130);
    });
    Ok(())
}
