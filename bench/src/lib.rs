//! Measures Weft beside etcd and the kernel: on the same machine, in the same run, in alternating rounds.
//!
//! | command | compares |
//! |---|---|
//! | `store` | three Weft stores with three members of Debian's etcd, under the same load |
//! | `overlay` | TCP between containers over Weft's overlay, over a manually configured kernel VXLAN device, and over the underlay |
//! | `leases` | how fast thousands of leases are programmed, with what the kernel itself takes for them |
//! | `hosts` | `cli ping-mesh` over all paths of 100 daemons with its sample, and how long 1,000 hosts take to lease at once |
//! | `names` | what the names of 10,000 containers cost, and the time of an answer with that of Docker's own DNS |
//! | `nodes` | the same for the Nodes of Kubernetes, with how long its API server takes to list them |
//! | `policies` | packets under 1,000 network policies with packets under none; also times a new pod's rules |
//! | `datapath` | `-datapath=rust` with flannel's set-up and with the hosts alone, on hosts with Docker's rules |
//! | `application` | the failed requests of an application during deploys and power cuts with those on Docker Swarm |
//! | `waits` | requests beside a stalled disk or large reads with those without; also times `cli` and a restart of overlayd |
//!
//! Each prints a table; `--json FILE` also writes the result of every round. To run one:
//! `cargo bench -p weft-bench -- store`. It is a bench and not a program, because `cargo install --git` wants all programs
//! in one package.

mod api_server;
mod application;
mod by_hand;
mod datapath;
mod entries;
mod grpc;
mod hosts;
mod leases;
mod load;
mod load_v3;
mod names;
mod nodes;
mod overlay;
mod policies;
mod report;
mod store;
mod traffic;
mod waits;
mod watcher;

use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Parser, Subcommand};
use tokio::signal::unix::{SignalKind, signal};
use weft_tests::wait;

/// Measures Weft beside etcd and beside the kernel, in the same run.
#[derive(Debug, Parser)]
#[command(name = "weft-bench", version)]
struct Args {
    #[command(subcommand)]
    what: Benchmark,
    /// Write all rounds and the summary as JSON.
    #[arg(long, global = true, value_name = "FILE")]
    json: Option<PathBuf>,
    /// What `cargo bench` adds to every command line.
    #[arg(long, global = true, hide = true)]
    bench: bool,
}

#[derive(Debug, Subcommand)]
enum Benchmark {
    /// Puts, gets and quorum gets per second, latencies and memory: three members of ours and of etcd's.
    Store(store::StoreBenchArgs),
    /// TCP throughput and round-trip time between containers on two hosts (needs root and iperf3).
    Overlay(overlay::OverlayArgs),
    /// From the start of overlayd until thousands of leases are programmed (needs root).
    Leases(leases::LeasesArgs),
    /// The same with thousands of Nodes in Kubernetes, and what their updates cost (needs root and strace).
    Nodes(nodes::NodesArgs),
    /// What 1,000 network policies and 10,000 pods cost a new pod, overlayd and a packet (needs root).
    Policies(policies::PoliciesArgs),
    /// How long ping-mesh takes to name one closed firewall among many hosts, and many hosts to lease at once (needs root).
    Hosts(hosts::HostsArgs),
    /// The cost of containers' names in a large cluster, and answers beside Docker's DNS (needs root and dockerd).
    Names(names::NamesArgs),
    /// -datapath=rust beside flannel's set-up and the hosts alone (needs root, iperf3, ethtool, conntrack and redis-server).
    Datapath(datapath::DatapathBenchArgs),
    /// How long cli, a restart of overlayd, a stalled disk and large reads make others wait (needs root).
    Waits(waits::WaitsArgs),
    /// Failed requests of an application while hosts stop and die, beside Docker Swarm (needs root and what tests/run installs).
    Application,
}

/// Runs what the command line asks for.
///
/// # Errors
/// When a program or device that is to be measured does not work.
pub fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    // Cargo runs a bench in its package's folder, but file names on the command line are the caller's.
    if let Some(folder) = std::env::var_os("PWD") {
        std::env::set_current_dir(&folder).with_context(|| PathBuf::from(folder).display().to_string())?;
    }
    unwind_on_signals()?;
    let report = match args.what {
        Benchmark::Store(args) => store::run(&args)?,
        Benchmark::Overlay(args) => overlay::run(&args)?,
        Benchmark::Leases(args) => leases::run(&args)?,
        Benchmark::Hosts(args) => hosts::run(&args)?,
        Benchmark::Names(args) => names::run(&args)?,
        Benchmark::Nodes(args) => nodes::run(&args)?,
        Benchmark::Policies(args) => policies::run(&args)?,
        Benchmark::Datapath(args) => datapath::run(&args)?,
        Benchmark::Application => application::run()?,
        Benchmark::Waits(args) => waits::run(&args)?,
    };
    report.print()?;
    match args.json {
        Some(path) => report.write_json(&path),
        None => Ok(()),
    }
}

/// After Ctrl-C or SIGTERM the next wait fails, so that the program unwinds and removes its namespaces,
/// processes and files. A second signal ends the program at once; the next run then removes the namespaces.
fn unwind_on_signals() -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (mut int, mut term) = {
        let _inside = runtime.enter();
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
        std::process::exit(130);
    });
    Ok(())
}
