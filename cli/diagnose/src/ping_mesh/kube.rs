//! `cli ping-mesh --kube`: runs the probes between the Nodes of a Kubernetes cluster, and adds advice that is
//! specific to Kubernetes.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use anyhow::{Result, ensure};
use cli_common::connect;
use overlay_api::wire::mesh::{Fix, ProbeRequest};
use overlay_types::Subnet;

use super::{
    PingMeshArgs,
    matrix::{Mesh, MeshHost, PathResult},
    path_fault::PathFault,
    probe_mesh,
};
use crate::{
    kube::{
        Cluster,
        nodes::{Membership, NoLeaseReason},
        query::exchange,
    },
    problem::Code,
};

/// Additional advice for Kubernetes, because the generic fixes refer to the systemd service.
const RESTART_HINT: &str = "if overlayd runs as a DaemonSet, restart it with: kubectl rollout restart -n \
    kube-flannel daemonset/kube-flannel-ds";

/// Makes the Nodes probe each other, and returns the results.
pub(super) async fn gather(args: &PingMeshArgs, request: &ProbeRequest) -> Result<Mesh> {
    let cluster = Cluster::read(&args.kube, connect::report_timeout(&args.store)).await?;
    let Membership { leases, names, outside, overwrites, .. } = &cluster.members;
    let inside = leases.len();
    let all = cluster.nodes.len();
    ensure!(
        inside > 1,
        "there is no mesh: {inside} of {all} Nodes are in the network; `cli health --kube` shows why a Node \
         is missing"
    );
    let send_request = async |request: &ProbeRequest, hosts: &BTreeSet<Subnet>| {
        exchange(&cluster, serde_json::to_value(request).ok(), request.duration(), hosts).await
    };
    let mut mesh = probe_mesh(args, request, &cluster.network_state, |_| names.clone(), send_request).await?;
    mesh.missing = outside.iter().map(|(name, why)| (name.clone(), format!("{name}: {why}"))).collect();

    let has_other_network = outside.values().any(|why| matches!(why, NoLeaseReason::OtherNetwork { .. }));
    let needs_restart = has_other_network || may_need_restart(&mesh);
    for (name, line) in
        mesh.families().flat_map(|mesh| suspect_address_overrides(mesh, overwrites)).collect::<Vec<_>>()
    {
        mesh.fixes.add(Code::NodeAnnotation, [name], line);
    }
    if needs_restart {
        mesh.fixes.add(Code::PathTunnel, ["the DaemonSet"], RESTART_HINT.to_owned());
    }
    Ok(mesh)
}

/// Returns whether a restart of overlayd may be part of the fix for a host, a path or the network config.
fn may_need_restart(mesh: &Mesh) -> bool {
    let mut faults = mesh.all_nodes().flat_map(MeshHost::reported_faults);
    if !mesh.fixes.is_empty() || faults.any(|fault| fault.typed_fix == Some(Fix::RestartOverlayd)) {
        return true;
    }

    mesh.families().flat_map(Mesh::pairs).any(|(from, to, path)| match path.fault() {
        Some(PathFault::PortMismatch { .. } | PathFault::VniMismatch { .. } | PathFault::FastPath { .. }) => {
            true
        }
        Some(PathFault::WireGuard) => !from.has_definite_fault() && !to.has_definite_fault(),
        // The lease is ignored.
        _ => matches!(path, PathResult::Unreachable { sent: 0, .. }),
    })
}

/// Returns the name and a message for each Node that no probe reaches and whose address comes from an
/// annotation in `overwrites`. Probes cannot distinguish a wrong address from a closed port.
fn suspect_address_overrides(mesh: &Mesh, overwrites: &BTreeMap<IpAddr, String>) -> Vec<(String, String)> {
    let line = |node: &MeshHost| {
        let name = &node.name;
        let address = node.public_ip;
        let key = overwrites.get(&address)?;
        let paths = || mesh.pairs().filter(|(_, to, _)| to.subnet == node.subnet).map(|(.., path)| path);
        let is_lost = paths().any(|path| matches!(path, PathResult::Unreachable { .. }))
            && !paths().any(|path| {
                matches!(path, PathResult::Reached { .. } | PathResult::ContainersBlocked { .. })
            });
        is_lost.then(|| {
            (
                name.clone(),
                format!(
                    "no probe reaches {name} at {address}, which its annotation {key} specifies: check \
                     first that a router translates that address to this Node, and otherwise correct or \
                     remove the annotation"
                ),
            )
        })
    };
    mesh.nodes.iter().filter_map(line).collect()
}
