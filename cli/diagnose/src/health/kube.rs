//! `cli health --kube`: checks the Nodes of a Kubernetes cluster, using the API server's objects and the
//! reports of each Node's overlayd.

use std::io::{self, Write};
use std::time::Duration;

use cli_common::{
    connect,
    exit::Exit,
    kube::KubeError,
    output::{self, OutputFormat},
    section::count,
};
use overlay_api::wire::mesh::node_report::NodeReport;
use overlay_types::Subnet;
use serde::Serialize;

use super::{
    HealthArgs, clocks,
    isolation::IsolationMode,
    nodes::Hosts,
    overlay::evaluate,
    query::{self, HostReports},
    report::ExtraSections,
};
use crate::{
    kube::{self, Cluster, pods},
    problem::{Code, Problems, findings},
    response::FetchError,
};

#[derive(Serialize)]
struct Report {
    /// Whether every Node has reported, and nothing is wrong.
    healthy: bool,
    kubernetes: ClusterReport,
    #[serde(flatten)]
    extras: ExtraSections,
    findings: Vec<serde_json::Value>,
}

impl Report {
    fn problems(&self) -> impl Iterator<Item = &Problems> {
        [&self.kubernetes.problems].into_iter().chain(self.extras.problems())
    }
}

/// The part of the report that comes from the API server's objects.
#[derive(Serialize)]
struct ClusterReport {
    server: String,
    network: Subnet,
    nodes: usize,
    problems: Problems,
}

pub(super) async fn run(args: &HealthArgs, out: &mut dyn Write) -> io::Result<Exit> {
    let report = match gather(args).await {
        Ok(report) => report,
        Err(error) => {
            output::print_stderr(format_args!("Error:  {error}"));
            return Ok(error.exit());
        }
    };
    if args.store.output == OutputFormat::Json {
        output::print_json(out, &report)?;
    } else {
        let ClusterReport { server, network, nodes, problems } = &report.kubernetes;
        let heading = format!("overlay {network} of Kubernetes at {server}: {}", count(*nodes, "Node"));
        problems.print_section(out, &heading)?;
        report.extras.print(out)?;
    }
    Ok(args.exit(report.healthy, report.problems()))
}

async fn gather(args: &HealthArgs) -> Result<Report, KubeError> {
    let cluster = Cluster::read(&args.kube, connect::report_timeout(&args.store)).await?;
    let mut overlay = evaluate(&cluster.network_state);
    let names = &cluster.network_state.names;
    let hosts = overlay.in_use.iter().map(|lease| lease.subnet).collect();
    let (fetched, pods, policies) = tokio::join!(
        kube::query::exchange(&cluster, None, Duration::ZERO, &hosts),
        pods::without_network(&cluster.api),
        cluster.api.list("/apis/networking.k8s.io/v1/networkpolicies", &[], |_| Some(()))
    );
    let server = cluster.api.client.server().to_owned();
    overlay.needs.isolation =
        IsolationMode::Policies(count_policies(policies, &server, &mut overlay.problems));
    let mut reports = HostReports::default();
    for (subnet, fetched) in fetched? {
        match fetched.and_then(|(json, read_at)| Ok((parse_report(subnet, &json)?, read_at))) {
            Ok((mut report, read_at)) => {
                report.hostname.clone_from(&names[&subnet]);
                reports.fresh.insert(subnet, (report, read_at));
            }
            Err(why) => drop(reports.failures.insert(subnet, why)),
        }
    }
    let hosts = Hosts::new(&overlay.in_use, reports, &[], names);
    let nodes = hosts.evaluate(&overlay.needs);
    let clocks = clocks::evaluate(hosts.clocks().collect());
    let mut problems = overlay.problems;
    if cluster.nodes.is_empty() {
        problems.add(Code::NoLease, [&server], "no Node has joined yet".to_owned());
    }
    match pods {
        Ok(found) => problems.add_each(
            found.into_iter().map(|(node, why)| (output::name(&node).into_owned(), Code::PodNetwork, why)),
        ),
        Err(error) => problems.add(
            Code::Unread,
            [&server],
            format!("cannot check whether pods get their network: {error}"),
        ),
    }
    let healthy = problems.is_empty() && nodes.problems.is_empty();
    let network = overlay.network.unwrap_or(Subnet::ANY);
    let kubernetes = ClusterReport { server, network, nodes: cluster.nodes.len(), problems };
    let extras = ExtraSections { nodes: Some(nodes), clocks, ..ExtraSections::default() };
    let report = Report { healthy, kubernetes, extras, findings: Vec::new() };
    Ok(Report { findings: findings(report.problems()), ..report })
}

/// Returns the number of `NetworkPolicies`, or 0 if they cannot be listed. An unexpected error is added to
/// `problems`.
fn count_policies(listed: Result<Vec<()>, KubeError>, server: &str, problems: &mut Problems) -> usize {
    match listed {
        Ok(policies) => return policies.len(),
        // flannel's role has no permission to list policies (403), and a server without that API has none
        // (404).
        Err(KubeError::Api(error)) if matches!(error.code(), Some(403 | 404)) => {}
        Err(error) => {
            problems.add(Code::Unread, [server], format!("cannot list the NetworkPolicies: {error}"));
        }
    }
    0
}

/// Parses a report, and checks that it comes from the Node with the subnet `wanted`.
fn parse_report(wanted: Subnet, json: &str) -> Result<NodeReport, FetchError> {
    let report = query::parse_node_report(json).ok_or(FetchError::Unreadable)?;
    if report.subnet == wanted {
        Ok(report)
    } else {
        Err(FetchError::OtherSubnet { found: report.subnet, wanted })
    }
}

#[cfg(test)]
mod tests {
    use overlay_kube::ApiError;

    use super::*;

    #[test]
    fn failure_to_list_policies_is_reported() {
        let counted = |listed| {
            let mut problems = Problems::default();
            (count_policies(listed, "api", &mut problems), problems.lines().concat(), problems.is_serious())
        };
        let status =
            |code| Err(ApiError::Status { code, message: "no".to_owned(), retry_after_s: None }.into());
        assert_eq!(counted(Ok(vec![(); 2])), (2, String::new(), false));
        for code in [403, 404] {
            assert_eq!(counted(status(code)), (0, String::new(), false));
        }
        let line = "cannot list the NetworkPolicies: the Kubernetes API answers 500: no";
        assert_eq!(counted(status(500)), (0, line.to_owned(), true));
        let slow = KubeError::Slow { server: "api".to_owned(), limit: Duration::from_secs(5), fix: "wait" };
        assert!(counted(Err(slow)).1.contains("has not answered within 5s"));
    }
}
