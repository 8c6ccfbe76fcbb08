//! `cli health --kubeconfig`: says what is wrong with the Nodes of a Kubernetes cluster, by the API server and by their reports.

use std::{
    collections::BTreeMap,
    io::{self, Write},
};

use overlay::{
    api::wire::{config_keys::unknown_keys, mesh::node_report::NodeReport},
    types::Subnet,
};
use serde::Serialize;

use super::{
    HealthArgs,
    ask::{self, Answers},
    clocks::{self, Clocks},
    nodes::{self, Hosts, Nodes},
};
use crate::{
    common::{
        exit::Exit,
        output::{self, OutputFormat, quoted},
    },
    connect,
    diagnose::{
        kube::{self, Cluster, KubeError, pods},
        ping_mesh::cure::Needs,
        section::{count, print_section, several},
    },
};

#[derive(Serialize)]
struct Report {
    /// Whether every Node has reported, and nothing is wrong.
    healthy: bool,
    kubernetes: ClusterReport,
    nodes: Nodes,
    #[serde(skip_serializing_if = "Option::is_none")]
    clocks: Option<Clocks>,
}

/// What the API server knows.
#[derive(Serialize)]
struct ClusterReport {
    server: String,
    network: Subnet,
    nodes: usize,
    problems: Vec<String>,
}

pub(super) async fn run(
    args: &HealthArgs,
    out: &mut (dyn Write + Send),
    err: &mut (dyn Write + Send),
) -> io::Result<Exit> {
    let report = match gather(args).await {
        Ok(report) => report,
        Err(error) => {
            writeln!(err, "Error:  {}", output::short_error(&error.to_string()))?;
            return Ok(error.exit());
        }
    };
    if args.store.output == OutputFormat::Json {
        output::print_json(out, &report)?;
    } else {
        let ClusterReport { server, network, nodes, problems } = &report.kubernetes;
        print_section(
            out,
            &format!("overlay {network} of Kubernetes at {server}: {}", count(*nodes, "Node")),
            problems,
        )?;
        nodes::print_text(out, &report.nodes)?;
        report.clocks.iter().try_for_each(|clocks| clocks::print_text(out, clocks))?;
    }
    Ok(if report.healthy { Exit::Success } else { Exit::Failure })
}

async fn gather(args: &HealthArgs) -> Result<Report, KubeError> {
    let cluster = Cluster::read(&args.kube, connect::total_timeout(&args.store)).await?;
    let (fetched, problems) = tokio::join!(kube::ask::ask(&cluster, None), problems(&cluster));
    let (mut answers, mut unseen) = (Answers::default(), Vec::new());
    for (subnet, fetched) in fetched? {
        let name = &cluster.members.names[&subnet];
        match fetched.and_then(|(json, read)| Ok((report_of(subnet, &json)?, read))) {
            Ok((report, read)) => {
                answers.fresh.insert(subnet, (NodeReport { hostname: name.clone(), ..report }, read));
            }
            Err(why) => {
                answers.explained.insert(subnet);
                unseen.push((name.clone(), why));
            }
        }
    }
    let hosts = Hosts::new(&cluster.members.leases, answers, &[]);
    let mut nodes = hosts.judge(&Needs::of(&cluster.config).in_kubernetes());
    nodes.problems.extend(lines(unseen));
    let clocks = clocks::judge(hosts.clocks().collect());
    let server = cluster.api.client.server().to_owned();
    Ok(Report {
        healthy: problems.is_empty() && nodes.problems.is_empty(),
        kubernetes: ClusterReport {
            server,
            network: cluster.config.network,
            nodes: cluster.nodes.len(),
            problems,
        },
        nodes,
        clocks,
    })
}

fn report_of(subnet: Subnet, json: &str) -> Result<NodeReport, String> {
    match ask::read(json) {
        Some(report) if report.subnet == subnet => Ok(report),
        Some(report) => {
            Err(format!("unseen: the overlayd at its address has the subnet {}, not {subnet}", report.subnet))
        }
        None => Err("unseen: its report cannot be read: use the same release of cli and overlayd".to_owned()),
    }
}

/// What is wrong by what the API server knows.
async fn problems(cluster: &Cluster) -> Vec<String> {
    let mut problems: Vec<String> =
        unknown_keys(&cluster.config_text).iter().map(ToString::to_string).collect();
    if cluster.nodes.is_empty() {
        problems.push("no Node has joined yet".to_owned());
    }
    problems.extend(lines(cluster.members.outside.clone()));
    problems.extend(lines(cluster.members.misaddressed.clone()));
    let not_ready = cluster.nodes.iter().filter_map(|listed| {
        Some((listed.node.name.clone(), format!("not ready: {}", quoted(listed.not_ready.as_ref()?))))
    });
    problems.extend(lines(not_ready));
    match pods::without_network(&cluster.api).await {
        Ok(found) => problems.extend(lines(found)),
        Err(error) => problems.push(format!("whether pods get their network is unseen: {error}")),
    }
    problems
}

/// Takes Nodes' names with a problem each. Nodes with the same one share a line.
fn lines(found: impl IntoIterator<Item = (String, String)>) -> Vec<String> {
    let mut names: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (name, problem) in found {
        names.entry(problem).or_default().push(output::name(&name).into_owned());
    }
    names
        .iter()
        .map(|(problem, names)| format!("{}: {problem}", several(names.iter().map(String::as_str))))
        .collect()
}
