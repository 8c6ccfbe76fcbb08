//! The `tunnels` benchmark. It compares the CPU time of the tunnels that run in user space: the built-in
//! WireGuard with `wireguard-go`, and the `udp` backend with that of another overlayd binary.
//!
//! The time is the sum over the client, the server and all processes on both hosts. It includes the kernel's
//! work within their system calls, but not the work that the kernel defers to its own threads.

#![expect(clippy::disallowed_methods, reason = "measures time")]

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::panic::resume_unwind;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::{ArgGroup, Args};
use nix::time::ClockId;
use nix::unistd::Pid;
use serde::Serialize;
use serde_json::json;
use weft_tests::fabric::Host;
use weft_tests::programs;
use weft_tests::wait::{TIMEOUT, not_interrupted};

use super::metric::{Ratio, Route};
use super::testbed::{self, Network, Setup};
use super::{cost, seconds};
use crate::report::{BenchMachine, BenchReport, median};

const MIB: usize = 1 << 20;
const REQUEST_BYTES: usize = 64;

/// Options of the `tunnels` benchmark.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("rivals").required(true).multiple(true))]
pub(crate) struct TunnelsArgs {
    /// Compare the built-in WireGuard with this wireguard-go binary.
    #[arg(long, value_name = "PROGRAM", group = "rivals")]
    wireguard_go: Option<PathBuf>,
    /// Compare the udp backend with that of this overlayd binary.
    #[arg(long, value_name = "PROGRAM", group = "rivals")]
    rival: Option<PathBuf>,
    /// Number of rounds. The table shows medians.
    #[arg(long, default_value_t = 11, value_parser = clap::value_parser!(u32).range(1..=50))]
    rounds: u32,
    /// Seconds to measure each tunnel and workload per round.
    #[arg(long, default_value = "1", value_parser = seconds)]
    seconds: Duration,
}

#[derive(Debug, Clone, Copy)]
enum Workload {
    /// One TCP stream. An operation is the transfer of 1 MiB.
    Stream,
    /// Small TCP requests and responses, one at a time.
    RoundTrip,
}

/// The time per operation.
#[derive(Debug, Clone, Copy, Default, Serialize)]
struct Cost {
    cpu_us: f64,
    elapsed_us: f64,
}

/// The results of one workload.
#[derive(Debug, Serialize)]
struct Comparison {
    title: String,
    /// The rival's cost and ours in each round.
    rounds: Vec<[Cost; 2]>,
}

/// Runs the comparisons for which a rival was given.
///
/// # Errors
/// Fails if not run as root, if a required tool is missing, or if a tunnel carries no traffic.
pub(crate) fn run(args: &TunnelsArgs) -> Result<BenchReport> {
    let overlayd = programs::ours("overlayd")?;
    let setup = |backend, flags| Setup {
        backend,
        overlayd: &overlayd,
        flags,
        wireguard_go: args.wireguard_go.as_deref(),
        is_root: false,
        blocks_ebpf: false,
    };
    let mut method = vec![
        "hosts with Docker's rules are namespaces on one machine; packets are segmented to the MTU"
            .to_owned(),
        "CPU time of the client, the server and all processes on both hosts".to_owned(),
        format!("medians and range of {} alternating rounds of {:?}", args.rounds, args.seconds),
    ];
    let mut comparisons = Vec::new();
    if let Some(program) = &args.wireguard_go {
        method.push(format!("wireguard: the rival is {}; both use the eBPF fast path", program.display()));
        let rival = setup("wireguard", &["-datapath=rust", "-wireguard-implementation=wireguard-go"][..]);
        let ours = setup("wireguard", &["-datapath=rust", "-wireguard-implementation=built-in"]);
        comparisons.extend(compare(args, [rival, ours])?);
    }
    if let Some(program) = &args.rival {
        method.push(format!("udp: the rival is {}", program.display()));
        let ours = setup("udp", &[]);
        comparisons.extend(compare(args, [Setup { overlayd: program, ..ours }, ours])?);
    }
    let columns = ["", "rival's CPU", "Weft's CPU", "times cheaper", "rival's elapsed", "Weft's elapsed"];
    Ok(BenchReport {
        method,
        machine: BenchMachine::current(),
        columns: columns.map(str::to_owned).to_vec(),
        rows: comparisons.iter().map(Comparison::row).collect(),
        rounds: json!(comparisons),
    })
}

/// Measures each workload with the rival's setup and with ours.
fn compare(args: &TunnelsArgs, [rival, ours]: [Setup<'_>; 2]) -> Result<Vec<Comparison>> {
    let hosts = [testbed::hosts(1500, false)?, testbed::hosts(1500, false)?];
    let networks = [Network::start(&rival, &hosts[0])?, Network::start(&ours, &hosts[1])?];
    let mut comparisons = Vec::new();
    for (workload, name) in
        [(Workload::Stream, "1 MiB of a TCP stream"), (Workload::RoundTrip, "TCP round trip")]
    {
        let title = format!("{}: {name}", ours.backend);
        let mut rounds = Vec::new();
        for round in 1..=args.rounds {
            eprintln!("round {round} of {}, {title}", args.rounds);
            let mut costs = [Cost::default(); 2];
            // Alternate the order, because one measurement can affect the next.
            for n in if round % 2 == 1 { [0, 1] } else { [1, 0] } {
                not_interrupted()?;
                costs[n] = measure(&networks[n], &hosts[n], workload, args.seconds)
                    .with_context(|| format!("{title}, with {}", ["the rival", "Weft"][n]))?;
            }
            rounds.push(costs);
        }
        comparisons.push(Comparison { title, rounds });
    }
    Ok(comparisons)
}

fn measure(network: &Network<'_>, hosts: &[Host; 2], workload: Workload, duration: Duration) -> Result<Cost> {
    let path = network.path(Route::Direct);
    let (client, server) = path.from.enter(|| cost::connect(path))??;
    let clocks = cpu_clocks(hosts)?;
    let before: Vec<_> = clocks.iter().map(|clock| clock.now()).collect();
    let begin = Instant::now();
    let operations = thread::scope(|scope| {
        let serving = scope.spawn(|| workload.serve(server));
        let operations = workload.send(client, begin + duration);
        serving.join().unwrap_or_else(|panic| resume_unwind(panic)).and(operations)
    })?;
    let elapsed = begin.elapsed();
    // The clock of a short-lived process, such as iptables, disappears with it.
    let used = clocks.iter().zip(before).filter_map(|(clock, before)| Some(clock.now().ok()? - before.ok()?));
    let per_operation = |time: Duration| time.as_secs_f64() * 1e6 / f64::from(operations);
    Ok(Cost { cpu_us: per_operation(used.map(Duration::from).sum()), elapsed_us: per_operation(elapsed) })
}

/// Returns the CPU clocks of this process and of all processes on the hosts.
fn cpu_clocks(hosts: &[Host; 2]) -> Result<Vec<ClockId>> {
    let mut clocks = vec![ClockId::CLOCK_PROCESS_CPUTIME_ID];
    for Host { ns, .. } in hosts {
        for pid in ns.ip(&format!("netns pids {}", ns.name()))?.lines() {
            clocks.extend(ClockId::pid_cpu_clock_id(Pid::from_raw(pid.parse()?)));
        }
    }
    Ok(clocks)
}

impl Workload {
    /// Runs the client until `end`, and returns the number of operations.
    fn send(self, mut client: TcpStream, end: Instant) -> io::Result<u32> {
        client.set_write_timeout(Some(TIMEOUT))?;
        let mut buffer = vec![0; MIB];
        let mut operations = 0;
        while operations == 0 || Instant::now() < end {
            match self {
                Self::Stream => client.write_all(&buffer)?,
                Self::RoundTrip => {
                    client.write_all(&buffer[..REQUEST_BYTES])?;
                    client.read_exact(&mut buffer[..REQUEST_BYTES])?;
                }
            }
            operations += 1;
        }
        client.shutdown(Shutdown::Write)?;
        Ok(operations)
    }

    /// Runs the server until it has received everything.
    fn serve(self, mut server: TcpStream) -> io::Result<()> {
        let mut buffer = vec![0; MIB];
        loop {
            match (server.read(&mut buffer)?, self) {
                (0, _) => return Ok(()),
                (_, Self::Stream) => {}
                (length, Self::RoundTrip) => server.write_all(&buffer[..length])?,
            }
        }
    }
}

impl Comparison {
    fn row(&self) -> Vec<String> {
        let time = |of: fn(&[Cost; 2]) -> f64| format!("{:.0} us", median(self.rounds.iter().map(of)));
        let ratios: Vec<f64> = self.rounds.iter().map(|[rival, ours]| rival.cpu_us / ours.cpu_us).collect();
        vec![
            self.title.clone(),
            time(|[rival, _]| rival.cpu_us),
            time(|[_, ours]| ours.cpu_us),
            Ratio::of(&ratios).to_string(),
            time(|[rival, _]| rival.elapsed_us),
            time(|[_, ours]| ours.elapsed_us),
        ]
    }
}
