//! The `flows` benchmark. It measures how much `cli flows` slows down 10,000 new connections a second, and
//! how soon it prints its first row in a large cluster.

#![expect(clippy::disallowed_methods, reason = "measures time")]

use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use nix::sys::signal::Signal::SIGINT;
use nix::time::ClockId;
use serde_json::{Value, json};
use weft_tests::fabric::{Container, Fabric, HOSTS};
use weft_tests::flows::Path;
use weft_tests::flows::connection::Connection;
use weft_tests::nodes::{Node, Overlay};
use weft_tests::process::{Process, raise_file_limit};
use weft_tests::testbed::KERNEL;
use weft_tests::wait::{TIMEOUT, wait_for};

use crate::datapath::cost::round_trip;
use crate::policies::row;
use crate::report::{BenchMachine, BenchReport};

const CONFIG: &str = r#"{"Network":"10.0.0.0/8","SubnetLen":24,"Backend":{"Type":"vxlan"}}"#;
/// The load is this many connections in each millisecond.
const BATCH: u32 = 10;
const BATCHES: u32 = 3000;

/// Options of the `flows` benchmark.
#[derive(Debug, Args)]
pub(crate) struct FlowsArgs {
    /// Number of overlayd processes in the large cluster.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u8).range(2..=250))]
    daemons: u8,
    /// Number of rounds.
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u8).range(1..=40))]
    rounds: u8,
}

/// Runs both measurements.
///
/// # Errors
/// Fails if not run as root, or if a host does not report.
pub(crate) fn run(args: &FlowsArgs) -> Result<BenchReport> {
    raise_file_limit()?;
    let rounds = measure_load(args.rounds)?;
    let first_row_s = time_first_row(args)?;

    let column = |index: usize| rounds.iter().map(move |round| round[index]);
    Ok(BenchReport {
        method: vec![
            format!(
                "{} rounds of {} short connections between two hosts, with and without a watch",
                args.rounds,
                BATCH * BATCHES
            ),
            "a connection's cost is the CPU time of one thread that runs both client and server".to_owned(),
        ],
        machine: BenchMachine::current(),
        columns: ["", "median", "lowest", "highest"].map(str::to_owned).to_vec(),
        rows: vec![
            row("new connections a second, while watched", column(0), 0),
            row("cost of a connection, ratio with/without a watch", column(1), 3),
            row("overlayd's additional CPU time on each host, % of a CPU", column(2), 1),
            row("connections that the row counts, %", column(3), 1),
            row("connections that the row counts or that are reported as missed, %", column(4), 1),
            row(
                &format!("until the first row with {} hosts, s", args.daemons),
                first_row_s.iter().copied(),
                2,
            ),
        ],
        rounds: json!({"load": rounds, "first_row_s": first_row_s}),
    })
}

/// Starts `cli flows --follow`, and waits until it prints `text`.
fn follow(fabric: &Fabric, overlay: &Overlay<'_>, text: &str) -> Result<Process> {
    let log = overlay.file("cli.log");
    std::fs::write(&log, "")?;
    let mut cli = Process::spawn("cli flows", fabric.cli_command("flows --follow -o json")?, &log)?;
    cli.wait_for_log(text, TIMEOUT)?;
    Ok(cli)
}

/// Ends the command, and returns its result.
fn finish(mut cli: Process) -> Result<Value> {
    cli.signal(SIGINT)?;
    ensure!(cli.wait_exit(TIMEOUT)?.success(), "{}", cli.log_tail());
    Ok(serde_json::from_str(cli.log().lines().last().context("no output")?)?)
}

/// Returns the figures of each round, in the order of the report's rows.
fn measure_load(rounds: u8) -> Result<Vec<[f64; 5]>> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    let mut nodes = Vec::new();
    for (index, host) in fabric.hosts.iter().enumerate() {
        host.add_docker_rules()?;
        nodes.push(overlay.node(index, &["-datapath=rust"])?);
    }
    let [client, server] = [nodes[0].container("client")?, nodes[1].container("server")?];
    wait_for("the overlay", TIMEOUT, || open_connection(&client, &server).map(drop))?;
    let listener = server.ns.enter(|| TcpListener::bind((server.address, 80)))??;

    // The first run fills conntrack's table.
    apply_load(&client, &listener, &mut nodes)?;
    let mut before = apply_load(&client, &listener, &mut nodes)?;
    let mut figures = Vec::new();
    for _ in 0..rounds {
        let cli = follow(&fabric, &overlay, "Watching")?;
        let watched = apply_load(&client, &listener, &mut nodes)?;
        let result = finish(cli)?;
        let after = apply_load(&client, &listener, &mut nodes)?;

        let rows = result["flows"].as_array().context("no flows")?;
        let counted: f64 = rows.iter().filter_map(|row| row["new"].as_f64()).sum();
        // The row has the count of the host that has missed the fewest.
        let missed = HOSTS[..2].iter().map(|host| result["missed"][host.to_string()].as_f64().unwrap_or(0.0));
        let missed = missed.fold(f64::INFINITY, f64::min);
        let total = f64::from(BATCH * BATCHES);
        figures.push([
            total / watched.seconds,
            watched.thread_s / before.thread_s.midpoint(after.thread_s),
            100.0 * (watched.daemon_s - before.daemon_s.midpoint(after.daemon_s)) / watched.seconds,
            100.0 * counted / total,
            100.0 * (counted + missed) / total,
        ]);
        before = after;
    }
    Ok(figures)
}

struct Usage {
    seconds: f64,
    /// The CPU time of the thread that makes the connections.
    thread_s: f64,
    /// The average CPU time of the daemons.
    daemon_s: f64,
}

fn apply_load(client: &Container, listener: &TcpListener, nodes: &mut [Node<'_>]) -> Result<Usage> {
    let mut daemon_time = || -> Result<Duration> {
        Ok(nodes.iter_mut().map(|node| node.process()?.cpu_time()).sum::<Result<Duration>>()? / 2)
    };
    let daemons_before = daemon_time()?;
    let target = listener.local_addr()?;
    let begin = Instant::now();

    let thread_time = client.ns.enter(|| -> Result<Duration> {
        for batch in 0..BATCHES {
            thread::sleep(
                (begin + Duration::from_millis(batch.into())).saturating_duration_since(Instant::now()),
            );
            for _ in 0..BATCH {
                let mut ends = (TcpStream::connect_timeout(&target, TIMEOUT)?, listener.accept()?.0);
                round_trip(&mut ends, &mut [0; 64])?;
                // The server closes first, so that the client's ports are free again at once.
                drop(ends.1);
            }
        }
        Ok(ClockId::CLOCK_THREAD_CPUTIME_ID.now()?.into())
    })??;

    Ok(Usage {
        seconds: begin.elapsed().as_secs_f64(),
        thread_s: thread_time.as_secs_f64(),
        daemon_s: daemon_time()?.saturating_sub(daemons_before).as_secs_f64(),
    })
}

fn open_connection(client: &Container, server: &Container) -> Result<Connection> {
    Connection::open(Path { from: &client.ns, to: &server.ns, address: server.address.into() })
}

fn time_first_row(args: &FlowsArgs) -> Result<Vec<f64>> {
    let addresses: Vec<_> = (2..2 + args.daemons).map(|last| Ipv4Addr::new(192, 168, 31, last)).collect();
    let fabric = Fabric::new(&addresses)?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    eprintln!("starting {} daemons", args.daemons);
    let nodes = (0..addresses.len()).map(|host| overlay.node(host, KERNEL)).collect::<Result<Vec<_>>>()?;
    let [client, server] = [nodes[0].container("client")?, nodes[1].container("server")?];
    fabric.hosts[0].add_docker_rules()?;
    let _open = wait_for("the overlay", TIMEOUT, || open_connection(&client, &server))?;

    let round = |_| {
        // Wait until the hosts have removed the tables of the previous round.
        thread::sleep(Duration::from_secs(3));
        let begin = Instant::now();
        let cli = follow(&fabric, &overlay, "connected")?;
        let seconds = begin.elapsed().as_secs_f64();
        finish(cli).map(|_| seconds)
    };
    (0..args.rounds.min(3)).map(round).collect()
}
