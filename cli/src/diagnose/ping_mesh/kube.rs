//! `cli ping-mesh --kubeconfig`: the mesh of a Kubernetes cluster's Nodes.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv6Addr},
};

use overlay::api::wire::mesh::ProbeRequest;

use super::{
    MeshError, PingMeshArgs, Reports,
    ask::parse_report,
    config::StoredConfig,
    cure::Needs,
    matrix::{Mesh, MeshNode, PathResult},
};
use crate::{
    connect,
    diagnose::kube::{Cluster, ask::ask, nodes::Members},
};

/// The cures name the package's service.
const RESTART: &str = "where overlayd runs as a DaemonSet, this restarts it: kubectl rollout restart -n kube-flannel daemonset/kube-flannel-ds";

/// Has the Nodes probe each other, and returns what they found.
pub(super) async fn gather(args: &PingMeshArgs, request: &ProbeRequest) -> Result<Mesh, MeshError> {
    let cluster = Cluster::read(&args.kube, connect::total_timeout(&args.store)).await?;
    let Members { leases, names, outside, overwrites, .. } = &cluster.members;
    if leases.len() < 2 {
        return Err(MeshError::FewNodes { inside: leases.len(), all: cluster.nodes.len() });
    }
    let fetched = ask(&cluster, Some(request)).await?.into_iter();
    let reports: Reports = fetched
        .map(|(subnet, fetched)| (subnet, fetched.and_then(|(json, _)| parse_report(&json))))
        .collect();
    let mut mesh = Mesh::named(leases, &reports, names);
    // The addresses only order the lines, and these Nodes have announced none.
    let places = (0u128..).map(|place| IpAddr::V6(Ipv6Addr::from(place)));
    mesh.missing = places.zip(outside.iter().map(|(name, why)| format!("{name}: {why}"))).collect();
    mesh.needs = Needs::of(&cluster.config).in_kubernetes();
    if let Some(config) = StoredConfig::in_file(&cluster.config_text) {
        mesh.add_cures(&config);
    }
    let families = [Some(&mesh), mesh.ipv6.as_deref()].into_iter().flatten();
    let doubts: Vec<String> = families.flat_map(|mesh| doubted(mesh, overwrites)).collect();
    mesh.cures.extend(doubts);
    if mesh.problems().iter().any(|problem| problem.contains("restart overlayd")) {
        mesh.cures.push(RESTART.to_owned());
    }
    Ok(mesh)
}

/// A line for each Node that no probe reaches at one of the `overwrites`. Probes cannot tell a wrong address from a closed port.
fn doubted(mesh: &Mesh, overwrites: &BTreeMap<IpAddr, String>) -> Vec<String> {
    let line = |node: &MeshNode| {
        let (name, address) = (&node.name, node.public_ip);
        let key = overwrites.get(&address)?;
        let paths = || mesh.pairs().filter(|(_, to, _)| to.subnet == node.subnet).map(|(.., path)| path);
        let is_lost = paths().any(|path| matches!(path, PathResult::Unreachable { .. }))
            && !paths().any(|path| matches!(path, PathResult::Reached { .. } | PathResult::Cut { .. }));
        is_lost.then(|| {
            format!(
                "no probe reaches {name} at {address}, which its annotation {key} gives: check first that a router translates that address to \
                 this Node, and otherwise correct or remove the annotation"
            )
        })
    };
    mesh.nodes.iter().filter_map(line).collect()
}
