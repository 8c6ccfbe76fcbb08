//! `cli ping-mesh`: makes every host probe every other host over the overlay, and shows the results as a
//! matrix.
//!
//! The command connects only to the store, or to Kubernetes through [`kube`]. [`query`] writes a request to
//! the store. Each host's overlayd sends the probes and writes back a report (see
//! [`overlay_api::wire::mesh`]).
//!
//! The analysis performs no I/O:
//!
//! - [`survey`] decides which hosts probe which.
//! - [`silence`] finds the hosts that answer no probe.
//! - [`matrix`] combines the leases and reports.
//! - [`path_fault`] locates the fault between two hosts.
//! - [`problems`] and [`notes`] describe the results.
//! - [`fix`] and [`config`] suggest commands that fix the faults.
//! - [`requirements`] decides which of the reported commands are safe to suggest.

mod config;
pub(crate) mod fix;
#[cfg(test)]
pub(crate) mod fixtures;
mod kube;
mod matrix;
mod messages;
mod notes;
mod path_fault;
mod problems;
pub(crate) mod query;
pub(crate) mod requirements;
mod show;
mod silence;
mod survey;

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Write},
    time::Duration,
};

use anyhow::{Context as _, Result};
use clap::Args;
use cli_common::{
    connect::StoreArgs,
    exit::Exit,
    hosts,
    kube::KubeError,
    network::Network,
    output::{OutputFormat, print_stderr, with_causes, wrong_usage},
    runtime::with_runtime,
};
use overlay_api::wire::mesh::{ProbeReport, ProbeRequest};
use overlay_types::Subnet;
use store_client::Printable;

pub(crate) use self::messages::{ENCRYPTION_CAVEAT, join_truncated};
use self::{
    config::StoredConfig,
    matrix::Mesh,
    query::{StoreHosts, last_reports, parse_report},
    survey::Survey,
};
use crate::{
    host_names::{self, HostNames},
    kube::KubeArgs,
    network_state::NetworkState,
    response::{NoResponse, RawResponses},
};

/// Test overlay connectivity between all hosts and show the matrix
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  cli ping-mesh
  cli ping-mesh --endpoints https://192.168.31.63:2379 --ca-file ca.pem
  cli ping-mesh --count 20 --interval-ms 50 -o json
  cli ping-mesh --watch 10
  cli ping-mesh --sample
  cli ping-mesh --kube

Each row is a host that sends probes, each column one that answers; a cell holds the median round trip and \
the loss. Each host's overlayd sends the probes: `no report` means that a host runs flanneld, or no \
overlayd. The hosts also send packets as a container on each host would, both small and full-size, and some \
over the fast path. Each fault is listed with the command that fixes it. A path fails only after two failed \
attempts in which both hosts took part; otherwise it is `not tested`. `cli help problems` explains the codes.

Exit codes: 0 every probed path works; 1 one fails or is not tested, or there are fewer than two hosts; 2 \
    usage")]
pub struct PingMeshArgs {
    /// Key prefix of the overlay network in the store [default: the local overlayd's, or /coreos.com/network]
    #[arg(long, value_name = "KEY")]
    prefix: Option<String>,
    /// Number of probes from each host to every other host
    #[arg(long, value_name = "N", default_value_t = 3)]
    count: u32,
    /// Milliseconds between two probes to the same host
    #[arg(long, value_name = "MS", default_value_t = 100)]
    interval_ms: u64,
    /// Milliseconds to wait for answers after the last probe
    #[arg(long, value_name = "MS", default_value_t = 1000)]
    timeout_ms: u64,
    /// Probe only four peers per host, and more where probes fail [default above 256 hosts]
    #[arg(long)]
    sample: bool,
    /// Probe all paths, even above 256 hosts
    #[arg(long, conflicts_with = "sample")]
    all: bool,
    /// Probe again every SECONDS seconds, until interrupted
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "5")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=3600))]
    watch: Option<u64>,
    #[command(flatten)]
    pub store: StoreArgs,
    #[command(flatten)]
    kube: KubeArgs,
}

/// The number of hosts above which only a sample is probed by default, because probing all paths would take
/// minutes.
const SAMPLE_ABOVE: usize = 256;

/// Each host's probe report, or the reason why it is unavailable, keyed by subnet.
type Reports = BTreeMap<Subnet, Result<ProbeReport, NoResponse>>;

/// Runs `cli ping-mesh`.
///
/// # Errors
/// Fails if writing to `out` fails. Any other error is printed and determines the exit code.
pub fn run(args: &PingMeshArgs, out: &mut dyn Write) -> io::Result<Exit> {
    with_runtime(args.store.debug, run_async(args, out))?
}

async fn run_async(args: &PingMeshArgs, out: &mut dyn Write) -> io::Result<Exit> {
    let request = &ProbeRequest {
        containers: true,
        accepts_groups: true,
        ..ProbeRequest::new(args.count, args.interval_ms, args.timeout_ms)
    };
    if let Err(error) = request.check() {
        return Ok(wrong_usage(format_args!("--count, --interval-ms, --timeout-ms: {error}")));
    }
    if args.store.output == OutputFormat::Extended {
        return Ok(wrong_usage("--output extended is for key commands; ping-mesh supports simple and json"));
    }
    let out = &mut Printable::lines(out);
    let Some(seconds) = args.watch else { return probe_once(args, request, out).await };
    let rounds = async {
        loop {
            let next = tokio::time::Instant::now() + Duration::from_secs(seconds);
            if let Exit::Usage = probe_once(args, request, out).await? {
                return Ok(Exit::Usage);
            }
            tokio::time::sleep_until(next).await;
            if args.store.output != OutputFormat::Json {
                writeln!(out)?;
            }
        }
    };
    tokio::select! {
        outcome = rounds => outcome,
        _ = tokio::signal::ctrl_c() => Ok(Exit::Success),
    }
}

/// Probes and prints once.
async fn probe_once(args: &PingMeshArgs, request: &ProbeRequest, out: &mut dyn Write) -> io::Result<Exit> {
    let (mesh, prefix) = match Box::pin(gather(args, request)).await {
        Ok(Some(found)) => found,
        Ok(None) => return Ok(Exit::Usage),
        Err(error) => {
            print_stderr(format_args!("Error:  {}", with_causes(&error)));
            return Ok(error.downcast_ref().map_or(Exit::Failure, KubeError::exit));
        }
    };
    match args.store.output {
        OutputFormat::Json => show::json(out, &mesh, &prefix)?,
        OutputFormat::Simple | OutputFormat::Extended => show::print_text(out, &mesh, &prefix)?,
    }
    out.flush()?;
    Ok(if mesh.is_complete() { Exit::Success } else { Exit::Failure })
}

/// Reads the leases and makes the hosts probe each other. Returns the results and the network's key prefix,
/// or `None` after printing a usage error.
async fn gather(args: &PingMeshArgs, request: &ProbeRequest) -> Result<Option<(Mesh, String)>> {
    if args.kube.is_given() {
        return Ok(Some((kube::gather(args, request).await?, String::new())));
    }
    let Some(network) = Network::open(&args.store, args.prefix.as_deref()).await? else { return Ok(None) };
    let Network { store, keys, prefix, report_timeout, .. } = &network;
    let state = network.with_timeout(NetworkState::read(keys, prefix, false)).await?;
    let state = state.with_context(|| format!("cannot read the leases under {prefix}/subnets"))?;
    let health_reports = network.with_timeout(last_reports(keys, prefix)).await.unwrap_or_default();
    let roster = hosts::read_cluster_hosts(store, prefix).await;
    let running =
        health_reports.iter().filter(|report| !report.is_final()).map(|report| report.subnet).collect();
    let hosts = StoreHosts { keys, prefix, running, report_timeout: *report_timeout };
    let previous_names: BTreeMap<_, _> = health_reports
        .iter()
        .map(|report| ((report.subnet, report.public_ip), report.hostname.as_str()))
        .collect();
    let names = |reports: &Reports| {
        host_names::resolve(&state.leases, &roster, |lease| {
            let current_name =
                reports.get(&lease.subnet).and_then(|report| Some(report.as_ref().ok()?.hostname.as_str()));
            current_name.or(previous_names.get(&(lease.subnet, lease.value.public_ip)).copied())
        })
    };
    let send_request = async |request: &ProbeRequest, awaited: &BTreeSet<Subnet>| {
        hosts.exchange(serde_json::to_string(request).unwrap_or_default(), request.duration(), awaited).await
    };
    let mesh = probe_mesh(args, request, &state, names, send_request).await;
    let mut mesh =
        mesh.with_context(|| format!("cannot exchange the probe request and reports under {prefix}/mesh"))?;
    mesh.add_last_reports(&health_reports);
    mesh.add_absent(&roster);
    Ok(Some((mesh, prefix.clone())))
}

/// Runs the probes, and adds suggested config changes to the result. `fetch` delivers each request through
/// the store or through Kubernetes.
async fn probe_mesh<E>(
    args: &PingMeshArgs,
    request: &ProbeRequest,
    state: &NetworkState,
    names: impl Fn(&Reports) -> HostNames,
    fetch: impl AsyncFn(&ProbeRequest, &BTreeSet<Subnet>) -> Result<RawResponses, E>,
) -> Result<Mesh, E> {
    let send_request = async |request: &ProbeRequest, hosts: &BTreeSet<Subnet>| {
        let fetched = fetch(request, hosts).await?;
        Ok(fetched.into_iter().map(|(host, response)| (host, parse_report(response))).collect())
    };
    let is_sample = args.sample || state.leases.len() > SAMPLE_ABOVE && !args.all;
    let seed = rand::random::<u32>().into();
    let mut mesh =
        Box::pin(Survey::new(&state.leases, request, send_request).run(is_sample, seed, names)).await?;
    mesh.requirements = state.requirements();
    // In Kubernetes there is no prefix, and no `cli` command can change the network config.
    let edit_command = state.prefix.as_deref().map(|prefix| match prefix {
        hosts::NETWORK_PREFIX => "cli overlay config".to_owned(),
        other => format!("cli overlay config --prefix {other}"),
    });
    if let Some(config) = state.config_text.as_ref().and_then(|text| StoredConfig::new(text, edit_command)) {
        mesh.add_fixes(&config);
    }
    Ok(mesh)
}
