//! `cli health`: checks every member of the store, like etcdctl's `cluster-health`, and then the rest of the
//! cluster.
//!
//! The member list comes from the given endpoints. All members are queried concurrently for `/health`, trying
//! each member's advertised client URLs in order. [`report`] interprets and prints the responses.
//!
//! Further sections follow. [`overlay`] checks the network config and subnet leases. [`query`] collects
//! reports from the hosts with leases, which [`nodes`], [`paths`] and [`encryption`] evaluate. The remaining
//! sections come from [`certificates`], [`tls_files`], [`client_auth`], [`refused_clients`], [`exposures`],
//! [`clocks`], [`disks`], [`memory`], [`backups`] and [`containers`].
//!
//! In the text output, [`outage`] groups the consequences of a silent host, and [`verdict`] writes the last
//! line.

mod backups;
mod certificates;
mod client_auth;
mod client_tables;
mod clocks;
mod credentials;
mod direct;
mod disks;
mod encryption;
mod exposures;
mod fast_path;
pub(crate) mod isolation;
mod kube;
mod member;
mod member_hosts;
mod memory;
mod nodes;
mod outage;
mod overlay;
mod paths;
mod query;
mod refused_clients;
mod releases;
mod renewal;
mod report;
mod tls_files;
mod verdict;

use std::{
    collections::BTreeSet,
    io::{self, Write},
    path::PathBuf,
    time::Duration,
};

use clap::Args;
use cli_common::{
    backup::rotation::BackupRecord,
    connect::{
        self, StoreArgs,
        own_cluster::{self, LocalNetworks, is_managed},
    },
    exit::Exit,
    hosts::{self, Host, NETWORK_PREFIX},
    output::{OutputFormat, wrong_usage},
    runtime::with_runtime,
};
use futures_util::future::join_all;
use overlay_api::{
    config::EtcdApi,
    keys::{Keys, search},
};
use store_client::{Client, Printable, pem, v3};
use time::OffsetDateTime;

use self::{
    certificates::{CertificateUse, Certificates},
    clocks::ClockOffset,
    disks::DiskLatency,
    encryption::EncryptedPaths,
    member::MemberCheck,
    overlay::OverlayReport,
    report::ExtraSections,
    verdict::Verdict,
};
use crate::{
    containers,
    host_names::HostNames,
    kube::KubeArgs,
    network_state::NetworkState,
    problem::{Code, Problems},
};

/// Check the health of the store and the hosts
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  cli health
  cli health --endpoints https://192.168.31.63:2379,https://192.168.31.65:2379 --ca-file ca.pem
  cli health -o json
  cli health --strict
  cli health --kube
  until cli health --store-only; do sleep 1; done

Exit codes: 0 healthy; 1 degraded (a member, a host, a path or a service fails, or a certificate has \
expired) or unhealthy (the store has no quorum, or has an alarm); 2 usage. \
Risks such as an expiring certificate, an old backup or a slow disk \
are shown, but do not change the exit code without --strict; `cli help problems` explains the codes. With \
--kube, healthy means that every Node has reported, and that no Node has a problem")]
pub struct HealthArgs {
    /// Key prefix of the overlay network in the store [default: the local overlayd's, or /coreos.com/network]
    #[arg(long, value_name = "KEY")]
    prefix: Option<String>,
    /// Exit with 1 if there is any problem, or if something could not be checked
    #[arg(long)]
    strict: bool,
    /// Check only that the store has a quorum and no alarm, as a readiness loop does
    #[arg(long, conflicts_with = "strict")]
    store_only: bool,
    /// Whether the command was invoked as `cluster-health`. If so, the member lines, the verdict and the
    /// exit code are etcdctl's.
    #[arg(skip)]
    pub as_etcdctl: bool,
    #[command(flatten)]
    pub store: StoreArgs,
    #[command(flatten)]
    kube: KubeArgs,
}

/// Runs `cli health`.
///
/// # Errors
/// Fails if writing to `out` fails. Store errors are reflected in the report and the exit code instead.
pub fn run(args: &HealthArgs, out: &mut dyn Write) -> io::Result<Exit> {
    with_runtime(args.store.debug, run_async(args, out))?
}

async fn run_async(args: &HealthArgs, out: &mut dyn Write) -> io::Result<Exit> {
    let out = &mut Printable::lines(out);
    if args.store.output == OutputFormat::Extended {
        return Ok(wrong_usage("--output extended is for key commands; health supports simple and json"));
    }
    if args.kube.is_given() && args.store_only {
        return Ok(wrong_usage("--store-only cannot be combined with the Kubernetes options"));
    }
    if args.kube.is_given() {
        return kube::run(args, out).await;
    }

    let store = match connect::store(&args.store) {
        Ok(store) => store,
        Err(error) => return Ok(wrong_usage(error)),
    };

    let timeout = connect::total_timeout(&args.store);
    let listed = match tokio::time::timeout(timeout, connect::failover::list_members(&store)).await {
        Ok(listed) => listed.map_err(|error| error.to_string()),
        Err(_) => Err(format!("no answer within {timeout:?} from {}", store.endpoints().join(","))),
    };
    let (store, members) = match listed {
        Ok(listing) => (listing.prefer_in(&store).unwrap_or(store), listing.members),
        Err(why) => {
            // A certificate problem may be the reason why no member responds.
            let certificates = certificates_without_members(store.v2(), &args.store).await;
            return report::print_no_members(&why, certificates, args.store.output, out);
        }
    };

    let grace = connect::response_timeout(&args.store);
    let mut checks =
        join_all(members.into_iter().map(|listed| member::check(store.v2(), listed, grace))).await;
    if args.store_only {
        return report_store(out, &checks, args.store.output);
    }

    let (roster, collected) = collect(args, &store, &checks).await;
    let stored_roster = if roster.is_empty() { None } else { hosts::read_roster(&store).await };
    Box::pin(client_tables::read(&args.store, store.v2(), &mut checks, stored_roster.as_ref())).await;

    let mut extras = evaluate(&args.store, &checks, &roster, collected);
    let users = client_tables::users(&checks);
    extras.client_auth = client_auth::evaluate(&checks, &users);
    if let Some(stored) = &stored_roster {
        extras.exposures = exposures::evaluate(&checks, &users, stored);
        if let Some(section) = &mut extras.certificates {
            section.add_registered(stored, OffsetDateTime::now_utc());
        }
    }
    if let Some(overlay) = &mut extras.overlay
        && overlay.network.is_some()
        && roster.is_empty()
        && !args.as_etcdctl
    {
        let mut hosts = member_hosts::without_lease(&checks, &overlay.in_use);
        member_hosts::check_this_machine(&mut hosts, &mut overlay.problems).await;
        overlay.members_without_lease = hosts;
    }
    let verdict = judge(&checks, &extras, &roster);

    if args.store.output == OutputFormat::Json {
        report::print_json(out, verdict, &checks, &extras)?;
    } else {
        print_text(out, &mut checks, &mut extras, &roster, args)?;
    }

    let is_healthy = verdict == Verdict::Healthy || args.as_etcdctl && verdict == Verdict::Degraded;
    let member_problems = report::member_problems(&checks);
    Ok(args.exit(is_healthy, extras.problems().chain([&member_problems])))
}

/// Prints the report of `--store-only`, in which a minority of the members may be down.
fn report_store(out: &mut dyn Write, checks: &[MemberCheck], format: OutputFormat) -> io::Result<Exit> {
    let (verdict, line, exit) = if report::is_healthy(checks) {
        (Verdict::Healthy, "store is healthy", Exit::Success)
    } else {
        (Verdict::Unhealthy, "store is unhealthy", Exit::Failure)
    };

    if format == OutputFormat::Json {
        report::print_json(out, verdict, checks, &ExtraSections::default())?;
    } else {
        report::print_store(out, checks, &report::member_advice(checks))?;
        writeln!(out, "{}", report::unchecked_verdict(checks).as_deref().unwrap_or(line))?;
    }
    Ok(exit)
}

/// Returns the verdict. The grouping of the text output changes only how many problems the last line counts.
fn judge(checks: &[MemberCheck], extras: &ExtraSections, roster: &[Host]) -> Verdict {
    let silent: Vec<_> = outage::silent_hosts(extras, roster).into_iter().map(|host| host.name).collect();
    let member_problems = report::member_advice(checks);
    verdict::evaluate(report::is_healthy(checks), &silent, extras.problems().chain([&member_problems])).0
}

/// The state of the cluster, as read through the store.
#[derive(Default)]
struct Collected {
    /// The sections that do not depend on the hosts' reports.
    sections: ExtraSections,
    reports: Option<query::HostReports>,
}

/// Reads the roster and the state of the cluster, and asks the hosts for their reports.
async fn collect(args: &HealthArgs, store: &v3::Client, checks: &[MemberCheck]) -> (Vec<Host>, Collected) {
    let mut roster = Vec::new();
    let mut collected = Collected::default();
    let sections = &mut collected.sections;

    let timeout = connect::total_timeout(&args.store);
    let has_quorum = report::is_any_healthy(checks);
    let advertised: Vec<String> = checks.iter().flat_map(|check| check.member.client_urls.clone()).collect();

    // Without a quorum, a quorum read would never complete.
    if has_quorum && let (keys, prefix, Some(overlay)) = Box::pin(find_overlay(args, store, advertised)).await
    {
        let leases = &overlay.in_use;
        if overlay.network.is_some() || !leases.is_empty() {
            roster = hosts::read_cluster_hosts(store, &prefix).await;
        }
        if !leases.is_empty() {
            match query::request_reports(&keys, &prefix, leases, connect::report_timeout(&args.store)).await {
                Ok(reports) => collected.reports = Some(reports),
                Err(error) => sections.nodes = Some(nodes::query_failed(&prefix, &error)),
            }

            let exempt = collected.reports.as_ref().map(query::HostReports::without_need_for_dns);
            let hosts = containers::Hosts { leases, roster: &roster, exempt: exempt.unwrap_or_default() };
            sections.containers = containers::check(store, &keys, &prefix, hosts, timeout).await;
            sections.volume_backups = sections.containers.as_mut().and_then(|found| found.backups.take());
        }
        sections.overlay = Some(overlay);
    }

    sections.backups = read_backups(store, &roster).await;
    (roster, collected)
}

/// Adds the sections that follow from the members' responses and the hosts' reports.
fn evaluate(
    args: &StoreArgs,
    checks: &[MemberCheck],
    roster: &[Host],
    collected: Collected,
) -> ExtraSections {
    let Collected { mut sections, reports } = collected;
    let (mut uses, ca_file) = own_certificates(args);
    uses.extend(checks.iter().flat_map(MemberCheck::certificates));
    let clock = |check: &MemberCheck| Some(ClockOffset { of: check.name(), ahead_s: check.ahead_s? });
    let mut clock_offsets: Vec<ClockOffset> = checks.iter().filter_map(clock).collect();

    if let Some(overlay) = &mut sections.overlay {
        let mut reported = BTreeSet::new();
        if let Some(reports) = reports {
            reported.extend(reports.fresh.values().map(|(report, _)| report.hostname.clone()));
            let hosts = nodes::Hosts::new(&overlay.in_use, reports, roster, &HostNames::new());
            uses.extend(hosts.certificates());
            clock_offsets.extend(hosts.clocks());

            overlay.needs.is_managed = !roster.is_empty();
            let mut section = hosts.evaluate(&overlay.needs);
            section.problems.append(releases::evaluate(hosts.releases(), checks, !roster.is_empty()));
            sections.nodes = Some(section);
        }
        if let Some(hosts) = &sections.nodes {
            overlay.encrypted = hosts.encryption.as_ref().is_some_and(EncryptedPaths::are_all_encrypted);
        }
        overlay.add_hosts_without_lease(roster, &reported);
    }

    let members = checks.iter().map(|check| &check.member);
    let urls: Vec<String> =
        members.flat_map(|member| member.peer_urls.iter().chain(&member.client_urls)).cloned().collect();
    let disk =
        |check: &MemberCheck| Some(DiskLatency { of: check.name(), save_time_ms: check.save_time_ms? });
    ExtraSections {
        certificates: certificates::evaluate(&uses, &ca_file, &urls, is_managed(), OffsetDateTime::now_utc()),
        tls_files: tls_files::evaluate(checks),
        refused_clients: refused_clients::evaluate(checks),
        clocks: clocks::evaluate(clock_offsets),
        disks: disks::evaluate(checks.iter().filter_map(disk).collect()),
        memory: memory::evaluate(checks),
        ..sections
    }
}

fn print_text(
    out: &mut dyn Write,
    checks: &mut [MemberCheck],
    extras: &mut ExtraSections,
    roster: &[Host],
    args: &HealthArgs,
) -> io::Result<()> {
    if args.as_etcdctl {
        report::print_as_etcdctl(out, checks)?;
        return extras.print(out);
    }

    for check in &mut *checks {
        check.use_host_name(roster);
    }
    let mut member_problems = report::member_advice(checks);
    let silent = outage::group(checks, &mut member_problems, extras, roster);

    report::print_store(out, checks, &member_problems)?;
    extras.print(out)?;

    if let Some(verdict) = report::unchecked_verdict(checks) {
        return writeln!(out, "{verdict}");
    }
    let problems = extras.problems().chain([&member_problems]);
    let (_, line) = verdict::evaluate(report::is_healthy(checks), &silent, problems);
    writeln!(out, "{line}")
}

/// Reads and checks the records of the daily backups. Backups are required only in a cluster that
/// `cli cluster` manages, which is the case if `roster` (the host list in the store) is not empty.
async fn read_backups(store: &v3::Client, roster: &[Host]) -> Option<backups::Backups> {
    let now = OffsetDateTime::now_utc();
    let mut newest = BackupRecord::read(store).await.ok()?;
    let per_host = BackupRecord::read_per_host(store).await;

    // A backup on a host that has been removed cannot be restored.
    let is_present = |record: &&BackupRecord| roster.iter().any(|host| host.name == record.host());
    if !newest.iter().all(|record| is_present(&record)) {
        let present = per_host.iter().flatten().filter(is_present).max_by_key(|record| record.saved_s);
        newest = present.cloned().or(newest);
    }

    let mut section = backups::evaluate(newest, !roster.is_empty(), now)?;
    if let Ok(records) = per_host {
        section.add_missed(roster, &records, now);
    }
    Some(section)
}

/// Chooses the network, and calls [`read_overlay`] for it. `advertised` are the members' client URLs.
async fn find_overlay(
    args: &HealthArgs,
    store: &v3::Client,
    advertised: Vec<String>,
) -> (Keys, String, Option<OverlayReport>) {
    let timeout = connect::total_timeout(&args.store);
    let local = LocalNetworks::find(&args.store, advertised);
    let prefix = args.prefix.as_deref().unwrap_or_else(|| local.default_prefix()).trim_end_matches('/');

    // A store may be used without an overlay, but an overlayd, a managed cluster or a custom `--prefix`
    // implies one.
    let is_expected = local.is_store_used() || args.strict && (is_managed() || prefix != NETWORK_PREFIX);
    let (keys, prefix, report) = read_overlay(store, prefix, is_expected, timeout).await;

    // An overlayd may reach this store under another name, and its network must not go unchecked.
    if report.is_none() && args.prefix.is_none() {
        for other in local.other_prefixes() {
            if let (keys, prefix, Some(report)) = read_overlay(store, other, false, timeout).await {
                return (keys, prefix, Some(report));
            }
        }
    }
    (keys, prefix, report)
}

/// Locates the network's keys and checks them. Returns the key client, the actual prefix and the report. The
/// report is `None` if there is no overlay network and `is_expected` is false.
async fn read_overlay(
    store: &v3::Client,
    prefix: &str,
    is_expected: bool,
    timeout: Duration,
) -> (Keys, String, Option<OverlayReport>) {
    let read = async {
        let found = search::find(store, prefix, EtcdApi::Auto).await?;
        Ok((Box::pin(NetworkState::read(&found.keys, &found.prefix, true)).await?, found))
    };
    let error = match tokio::time::timeout(timeout, Box::pin(read)).await {
        Ok(Ok((mut state, found))) => {
            if is_expected && state.is_empty() {
                let key = format!("{prefix}/config");
                let line = format!(
                    "there is no network config: write it to the key {key}, or set --prefix to overlayd's \
                     -etcd-prefix"
                );
                state.problems.add(Code::ConfigInvalid, [key], line);
            }
            return (found.keys, found.prefix, (!state.is_empty()).then(|| overlay::evaluate(&state)));
        }
        Ok(Err(error)) => Some(error),
        Err(_) => None,
    };
    (Keys::V2(store.v2().clone()), prefix.to_owned(), Some(overlay::read_failed(prefix, error, timeout)))
}

impl HealthArgs {
    fn exit<'a>(&self, is_healthy: bool, mut problems: impl Iterator<Item = &'a Problems>) -> Exit {
        let fails = !is_healthy || self.strict && problems.any(Problems::is_serious);
        if fails { Exit::Failure } else { Exit::Success }
    }
}

/// How long an endpoint may take to present its certificate, after it has failed to list the members.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// Checks this command's certificates and those that the endpoints present.
async fn certificates_without_members(client: &Client, args: &StoreArgs) -> Option<Certificates> {
    let (mut uses, ca_file) = own_certificates(args);
    let presented = client.endpoints().into_iter().map(|url| async move {
        let presented = tokio::time::timeout(HANDSHAKE_TIMEOUT, client.presented_certificates(&url)).await;
        let der = presented.ok()?.ok()?.into_iter().next()?;
        Some(CertificateUse { by: format!("the member at {url}"), der })
    });
    uses.extend(join_all(presented).await.into_iter().flatten());
    certificates::evaluate(&uses, &ca_file, &client.endpoints(), is_managed(), OffsetDateTime::now_utc())
}

/// Returns this command's client certificates and its CA certificates, from the files that the store client
/// has already loaded.
fn own_certificates(args: &StoreArgs) -> (Vec<CertificateUse>, Vec<CertificateUse>) {
    let Ok(files) = connect::settings_from_environment(args).map(|config| config.tls) else {
        return Default::default();
    };
    let read = |file: Option<PathBuf>| -> Vec<CertificateUse> {
        let Some(file) = file.filter(|file| !own_cluster::is_in_memory_file(file)) else {
            return vec![];
        };
        let found = pem::certificates(&file).unwrap_or_default();
        found
            .into_iter()
            .map(|der| CertificateUse { by: file.display().to_string(), der: der.to_vec() })
            .collect()
    };
    (read(files.cert), read(files.ca))
}
