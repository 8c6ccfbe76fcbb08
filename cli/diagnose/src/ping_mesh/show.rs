//! Formats the output of `cli ping-mesh`: a matrix followed by notes, problems and a summary line, or JSON.

use std::{
    cmp::Reverse,
    io::{self, Write},
    iter::once,
    net::IpAddr,
};

use cli_common::{highlight::MATRIX_CORNER, output, section::tally};
use overlay_api::wire::mesh::{HostState, Rtt};
use overlay_types::{Encapsulation, Subnet};
use serde::Serialize;
use store_client::Printable;

use super::{
    matrix::{Mesh, PathResult},
    messages::join_truncated,
    path_fault::PathFault,
};
use crate::problem::{Problems, findings};

/// The maximum number of hosts for which the full matrix is printed. `-o json` always includes all hosts.
const MAX_FULL_MATRIX_HOSTS: usize = 16;
/// The number of hosts in the matrix of a larger mesh.
const MAX_WORST_HOSTS: usize = 8;

/// Prints the matrix, then the problems, then whether the mesh is complete.
pub(super) fn print_text(out: &mut dyn Write, mesh: &Mesh, prefix: &str) -> io::Result<()> {
    if mesh.nodes.len() < 2 {
        let found = match mesh.nodes.first() {
            None => "no lease".to_owned(),
            Some(only) => format!("only one lease ({}, {})", only.name, only.subnet),
        };
        let prefix = prefix.trim_end_matches('/');
        for line in mesh.missing.values() {
            writeln!(out, "{line}")?;
        }
        return writeln!(
            out,
            "there is no mesh: {found} under {prefix}/subnets; on a host without one, the log of overlayd \
             says why"
        );
    }
    let host_indexes = hosts_to_show(mesh);
    if !host_indexes.is_empty() {
        for line in output::table(&matrix(mesh, &host_indexes)) {
            writeln!(out, "{line}")?;
        }
    }
    if host_indexes.len() < mesh.nodes.len() {
        let caption = if host_indexes.is_empty() {
            "no host has a problem"
        } else {
            "these hosts have the most problems"
        };
        writeln!(out, "{caption}; -o json has all {} hosts", mesh.nodes.len())?;
    }
    for note in mesh.notes() {
        writeln!(out, "{note}")?;
    }
    mesh.all_problems(host_indexes.len() < mesh.nodes.len()).print(out, "")?;
    let hosts = mesh.nodes.len();
    let (reached, all) = mesh.reached();
    let total_suffix =
        if mesh.missing.is_empty() { String::new() } else { format!(" of {}", hosts + mesh.missing.len()) };
    let sample =
        if mesh.is_sample { format!(" in a sample of all {}", hosts * (hosts - 1)) } else { String::new() };
    let failed = mesh.paths.values().filter(|path| path.fails()).count();
    let lossy = mesh.paths.values().filter(|path| path.has_losses()).count();
    let absent = join_truncated(mesh.absent_hosts().map(|node| &node.name));
    let (verdict, caveat) = match (mesh.is_complete(), mesh.is_broken(), mesh.paths.len() - reached - failed)
    {
        (true, ..) if lossy > 0 => ("complete", format!(", but {lossy} with lost probes")),
        (true, ..) if mesh.untested_when_idle.is_empty() => ("complete", String::new()),
        (true, ..) => ("complete", format!(", but {} not tested when idle", mesh.untested_when_idle.len())),
        (_, true, _) if reached == all => {
            ("broken", " pass the probes, but see the problems above".to_owned())
        }
        (_, is_broken, untested) if !absent.is_empty() => {
            let verdict = if is_broken { "broken" } else { "not fully tested" };
            (verdict, format!("; no response from {absent}, {untested} not tested"))
        }
        (_, true, 0) => ("broken", String::new()),
        (_, true, untested) => ("broken", format!("; {untested} not tested")),
        (.., 0) => ("not fully tested", " pass the probes, but a host has not reported".to_owned()),
        (.., untested) => ("not fully tested", format!("; none has failed, {untested} not tested")),
    };
    writeln!(out, "mesh is {verdict}: {hosts}{total_suffix} hosts, {reached} of {all} paths{sample}{caveat}")
}

/// Returns the indexes of the hosts to show: all of them, or in a large mesh those with the most unhealthy
/// paths.
fn hosts_to_show(mesh: &Mesh) -> Vec<usize> {
    if mesh.nodes.len() <= MAX_FULL_MATRIX_HOSTS {
        return (0..mesh.nodes.len()).collect();
    }
    let unhealthy = mesh.paths.iter().filter(|(_, path)| !path.is_healthy());
    let counts = tally(unhealthy.flat_map(|((from, to), _)| [*from, *to]));
    let mut worst: Vec<usize> = counts.keys().copied().collect();
    worst.sort_by_key(|node| Reverse(counts[node]));
    worst.truncate(MAX_WORST_HOSTS);
    worst.sort_unstable();
    worst
}

/// Builds the table, with a row for each sender and a column for each receiver.
fn matrix(mesh: &Mesh, host_indexes: &[usize]) -> Vec<Vec<String>> {
    let head =
        once(MATRIX_CORNER.to_owned()).chain(host_indexes.iter().map(|node| mesh.nodes[*node].name.clone()));
    let mut rows: Vec<Vec<String>> = vec![head.collect()];
    for from in host_indexes {
        let cells = host_indexes.iter().map(|to| cell(mesh.paths.get(&(*from, *to))));
        rows.push(once(mesh.nodes[*from].name.clone()).chain(cells).collect());
    }
    rows
}

fn cell(path: Option<&PathResult>) -> String {
    match path {
        None => "-".to_owned(),
        Some(PathResult::Reached { sent, received, rtt }) => {
            let time = rtt.map_or_else(|| "?".to_owned(), |rtt| milliseconds(rtt.median));
            match lost_percent(*sent, *received) {
                0 => time,
                percent => format!("{time} {percent}% lost"),
            }
        }
        Some(PathResult::ContainersBlocked { fault, .. }) => match fault {
            PathFault::PathMtu { longest: 0, .. } => "full size lost".to_owned(),
            PathFault::PathMtu { longest, .. } => format!(">{longest} bytes lost"),
            PathFault::FastPath { .. } => "fast path broken".to_owned(),
            PathFault::Tcp => "TCP lost".to_owned(),
            PathFault::Ipv6 => "IPv4 only".to_owned(),
            PathFault::RepliesOnly { encapsulation: Encapsulation::IpInIp } => "replies only".to_owned(),
            PathFault::RepliesOnly { .. } => "port closed".to_owned(),
            _ => "not forwarded".to_owned(),
        },
        Some(PathResult::Unreachable { .. }) => "unreachable".to_owned(),
        Some(PathResult::NotProbed) => "not probed".to_owned(),
        Some(PathResult::NoReport) => "no report".to_owned(),
        Some(PathResult::NotTested { .. }) => "not tested".to_owned(),
    }
}

fn milliseconds(us: u64) -> String {
    format!("{}.{:03} ms", us / 1000, us % 1000)
}

/// Returns the loss as a rounded percentage. The result is 0 only if no probe was lost, and 100 only if all
/// were.
fn lost_percent(sent: u32, received: u32) -> u32 {
    let lost = sent.saturating_sub(received);
    match lost {
        0 => 0,
        _ if received == 0 => 100,
        _ => (lost.saturating_mul(100).saturating_add(sent / 2) / sent).clamp(1, 99),
    }
}

#[derive(Serialize)]
struct MeshJson<'a> {
    complete: bool,
    nodes: Vec<NodeJson<'a>>,
    paths: Vec<PathJson>,
    /// Whether `paths` contains only a sample of the paths.
    sample: bool,
    findings: Vec<serde_json::Value>,
    problems: Problems,
    notes: Vec<String>,
    /// The text output of the same run, so that a caller can both evaluate the result and show it.
    text: String,
}

#[derive(Serialize)]
struct NodeJson<'a> {
    /// The display name that the problem messages use.
    name: &'a str,
    public_ip: IpAddr,
    subnet: Subnet,
    hostname: Option<&'a str>,
    reported: bool,
    host: Option<HostState>,
    /// The host's IPv6 state in a dual-stack network, without the faults that `host` already lists.
    #[serde(skip_serializing_if = "Option::is_none")]
    ipv6_host: Option<HostState>,
}

#[derive(Serialize)]
struct PathJson {
    from: IpAddr,
    from_subnet: Subnet,
    to: IpAddr,
    to_subnet: Subnet,
    status: &'static str,
    /// For a path that is `not tested`, whether another run is likely to have a result.
    #[serde(skip_serializing_if = "Option::is_none")]
    transient: Option<bool>,
    sent: u32,
    received: u32,
    lost_percent: u32,
    rtt_us: Option<Rtt>,
    error: Option<String>,
    /// The kind of fault: `underlay`, `tunnel`, `forwarding`, `length`, `shortcut` (the fast path) or `ipv6`.
    fault: Option<String>,
    longest_packet: Option<u16>,
    /// Whether encryption was observed on the path.
    encrypted: bool,
    /// Whether the path relies on keepalives that have not been verified to keep it open.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    untested_when_idle: bool,
    /// The name of the host that relays the packets between two sites.
    #[serde(skip_serializing_if = "Option::is_none")]
    via: Option<String>,
}

/// Keeps the typed fixes, which are not validated here, out of the stable JSON output.
fn without_typed_fixes(mut host: HostState) -> HostState {
    host.faults.iter_mut().for_each(|fault| fault.typed_fix = None);
    host
}

/// Prints one JSON object on one line.
pub(super) fn json(out: &mut dyn Write, mesh: &Mesh, prefix: &str) -> io::Result<()> {
    let nodes = mesh.nodes.iter().map(|node| NodeJson {
        name: &node.name,
        public_ip: node.public_ip,
        subnet: node.subnet,
        hostname: node.hostname.as_deref(),
        reported: node.no_report.is_none(),
        host: node.host.clone().map(without_typed_fixes),
        ipv6_host: mesh
            .ipv6
            .as_ref()
            .and_then(|ipv6| ipv6.node(node.id)?.host.clone())
            .map(without_typed_fixes),
    });
    let paths = mesh.pairs().map(|(from, to, path)| {
        let (sent, received) = path.counts();
        let (status, rtt_us, error) = match path {
            PathResult::Reached { rtt, .. } => ("reached", *rtt, None),
            PathResult::ContainersBlocked { rtt, .. } => {
                ("unreachable", *rtt, Some("containers' packets are lost".to_owned()))
            }
            PathResult::Unreachable { why, .. } => ("unreachable", None, why.clone()),
            PathResult::NotProbed => ("not probed", None, None),
            PathResult::NoReport => ("no report", None, from.no_report.as_ref().map(ToString::to_string)),
            PathResult::NotTested { .. } => ("not tested", None, None),
        };
        let transient =
            if let PathResult::NotTested { reason, .. } = path { Some(reason.is_transient()) } else { None };
        PathJson {
            from: from.public_ip,
            from_subnet: from.subnet,
            to: to.public_ip,
            to_subnet: to.subnet,
            status,
            transient,
            sent,
            received,
            lost_percent: lost_percent(sent, received),
            rtt_us,
            error,
            fault: path.fault().map(|fault| fault.code().to_string().replace("path-", "")),
            encrypted: mesh.encrypted.contains(&(from.id, to.id)),
            untested_when_idle: mesh.untested_when_idle.contains(&(from.id, to.id)),
            via: mesh.relay(from, to).map(|relay| relay.name.clone()),
            longest_packet: path.path_mtu(),
        }
    });
    let mut text = Vec::new();
    print_text(&mut Printable::lines(&mut text), mesh, prefix)?;
    let problems = mesh.all_problems(false);
    let report = MeshJson {
        complete: mesh.is_complete(),
        nodes: nodes.collect(),
        paths: paths.collect(),
        sample: mesh.is_sample,
        findings: findings([&problems]),
        problems,
        notes: mesh.notes(),
        text: String::from_utf8_lossy(&text).into_owned(),
    };
    output::print_json(out, &report)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]
    use super::*;
    use crate::ping_mesh::{
        Reports,
        fixtures::{lease, probe, report},
        matrix::Inconclusive,
    };

    fn render(mesh: &Mesh) -> String {
        let mut out = Vec::new();
        print_text(&mut out, mesh, "/coreos.com/network/").unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn matrix_has_aligned_columns() {
        let reports = [
            report(63, vec![probe(65, 3, 3), probe(66, 3, 2)]),
            report(65, vec![probe(63, 3, 3), probe(66, 3, 0)]),
        ]
        .into();
        assert_eq!(
            render(&Mesh::new(&[lease(63), lease(65), lease(66)], &reports)),
            "\
from \\ to      192.168.31.63  192.168.31.65      192.168.31.66
192.168.31.63              -       0.365 ms  0.366 ms 33% lost
192.168.31.65       0.363 ms              -        unreachable
192.168.31.66      no report      no report                  -
container traffic was not probed at 192.168.31.63, 192.168.31.65: overlayd there has not reported its state
[no-report] 192.168.31.66 (172.17.66.0/24): no report: overlayd is down there or cannot reach the store, or \
    the host runs flanneld
[path-loss] 192.168.31.63 -> 192.168.31.66: 1 of 3 probes lost, or its kernel rate-limits the replies
[path-tunnel] 192.168.31.65 -> 192.168.31.66: unreachable: none of 3 probes answered
mesh is broken: 3 hosts, 4 of 6 paths; 1 not tested
"
        );
    }

    #[test]
    fn paths_between_nodes_with_flanneld_are_unknown_and_not_broken() {
        let render_with = |received| {
            let reports = [report(1, vec![probe(2, 3, 3), probe(3, 3, received)])].into();
            render(&Mesh::new(&[lease(1), lease(2), lease(3)], &reports))
        };
        let unknown = "\nmesh is not fully tested: 3 hosts, 4 of 6 paths; none has failed, 2 not tested\n";
        assert!(render_with(3).ends_with(unknown), "{}", render_with(3));
        assert!(
            render_with(0).ends_with("\nmesh is broken: 3 hosts, 2 of 6 paths; 3 not tested\n"),
            "{}",
            render_with(0)
        );
    }

    #[test]
    fn complete_and_missing_meshes_have_a_summary_line() {
        let reports = [report(1, vec![probe(2, 3, 3)]), report(2, vec![probe(1, 3, 3)])].into();
        assert!(
            render(&Mesh::new(&[lease(1), lease(2)], &reports))
                .ends_with("\nmesh is complete: 2 hosts, 2 of 2 paths\n")
        );
        assert_eq!(
            render(&Mesh::new(&[], &Reports::new())),
            "there is no mesh: no lease under /coreos.com/network/subnets; on a host without one, the log of \
             overlayd says why\n"
        );
        assert_eq!(
            render(&Mesh::new(&[lease(1)], &Reports::new())),
            "there is no mesh: only one lease (192.168.31.1, 172.17.1.0/24) under \
             /coreos.com/network/subnets; on a host without one, the log of overlayd says why\n"
        );
    }

    #[test]
    fn large_mesh_shows_only_the_worst_hosts() {
        let nodes = 1..=100;
        let leases: Vec<_> = nodes.clone().map(lease).collect();
        let probes = |from| nodes.clone().filter(|to| *to != from).map(|to| probe(to, 3, 3)).collect();
        let mut reports: Reports = nodes.clone().map(|from| report(from, probes(from))).collect();
        assert_eq!(
            render(&Mesh::new(&leases, &reports)),
            "\
no host has a problem; -o json has all 100 hosts
container traffic was not probed at 192.168.31.1, 192.168.31.2, 192.168.31.3, 192.168.31.4, 192.168.31.5 and \
95 more: overlayd there has not reported its state
mesh is complete: 100 hosts, 9900 of 9900 paths
"
        );
        for broken in 50..=99 {
            reports.remove(&lease(broken).subnet);
        }
        let text = render(&Mesh::new(&leases, &reports));
        assert!(text.starts_with("from \\ to      192.168.31.50  192.168.31.51  "), "{text}");
        assert!(text.contains("\nthese hosts have the most problems; -o json has all 100 hosts\n"), "{text}");
        assert!(text.contains(" and 47 more: no report: overlayd is down"), "{text}");
        assert!(text.lines().count() < 16 && text.lines().all(|line| line.len() < 280), "{text}");
    }

    #[test]
    fn unreachable_host_has_one_line_in_a_large_mesh() {
        let nodes = 1..=100;
        let leases: Vec<_> = nodes.clone().map(lease).collect();
        let answered = |from, to| if from == 50 || to == 50 { 0 } else { 3 };
        let probes = |from: u8| {
            nodes.clone().filter(|to| *to != from).map(|to| probe(to, 3, answered(from, to))).collect()
        };
        let reports: Reports = nodes.clone().map(|from| report(from, probes(from))).collect();
        let text = render(&Mesh::new(&leases, &reports));
        let line = "\n[path-tunnel] 192.168.31.1 -> 192.168.31.50: unreachable: none of 3 probes answered; \
                    and 197 more paths from or to 192.168.31.50\n\
                    mesh is broken: 100 hosts, 9702 of 9900 paths\n";
        assert!(text.ends_with(line), "{text}");
    }

    #[test]
    fn partial_loss_is_never_rounded_to_0_or_100_percent() {
        for (sent, received, percent) in
            [(3, 3, 0), (3, 2, 33), (3, 1, 67), (3, 0, 100), (1000, 999, 1), (1000, 1, 99), (0, 0, 0)]
        {
            assert_eq!(lost_percent(sent, received), percent, "{received} of {sent}");
        }
    }

    #[test]
    fn json_has_the_text_and_tells_whether_another_run_may_help() {
        for (reason, is_transient) in [
            (Inconclusive::Busy { is_sender: true }, true),
            (Inconclusive::Differs, true),
            (Inconclusive::Absent { is_down: true }, false),
        ] {
            let reports = [report(1, vec![probe(2, 3, 0)]), report(2, vec![probe(1, 3, 3)])].into();
            let mut mesh = Mesh::new(&[lease(1), lease(2)], &reports);
            mesh.mark_inconclusive(|_, _, _| Some(reason));

            let mut out = Vec::new();
            json(&mut out, &mesh, "").unwrap();
            let value: serde_json::Value = serde_json::from_slice(&out).unwrap();
            assert_eq!(value["paths"][0]["status"], "not tested");
            assert_eq!(value["paths"][0]["transient"], is_transient);
            assert_eq!(value["paths"][1].get("transient"), None);
            assert_eq!(value["text"], render(&mesh));
        }
    }

    #[test]
    fn json_holds_every_pair_once() {
        let reports = [report(1, vec![probe(2, 4, 3)])].into();
        let mut out = Vec::new();
        json(&mut out, &Mesh::new(&[lease(1), lease(2)], &reports), "").unwrap();
        let value: serde_json::Value = serde_json::from_slice(&out).unwrap();
        assert_eq!(value["complete"], true, "a reachable host without a report must be tolerated");
        assert_eq!(value["nodes"][1]["reported"], false);
        assert_eq!(value["paths"].as_array().unwrap().len(), 2);
        let path = &value["paths"][0];
        assert_eq!(
            (&path["status"], &path["lost_percent"], &path["rtt_us"]["median"]),
            (&"reached".into(), &25.into(), &302.into())
        );
        assert_eq!(value["paths"][1]["status"], "no report");
    }
}
