//! Reaches the hosts and reads the names for `cli flows`, through the store or through Kubernetes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use cli_common::hosts;
use cli_common::kube::{items, text};
use cli_common::network::Network;
use overlay_api::keys::Condition;
use overlay_api::wire::lease::Lease;
use overlay_api::wire::mesh::TTL_S;
use overlay_api::wire::mesh::flows::{FlowsRequest, PublicKey, permit_key};
use overlay_types::Subnet;
use serde_json::Value;

use super::directory::{Directory, Names, Workload};
use super::kube_permit;
use crate::kube::{self, Cluster};
use crate::network_state::NetworkState;
use crate::ping_mesh::query::{StoreHosts, last_reports};
use crate::response::RawResponses;
use crate::{containers, host_names};

pub(super) enum Channel {
    Store(Box<Network>),
    Kube(Box<Cluster>),
}

impl Channel {
    /// Returns a directory that has only the hosts.
    pub(super) async fn hosts(&self) -> Result<Directory> {
        let stored;
        let state = match self {
            Self::Store(network) => {
                stored = read_hosts(network).await?;
                &stored
            }
            Self::Kube(cluster) => &cluster.network_state,
        };

        let mut directory = Directory::default();
        for lease in state.leases.iter().filter(|lease| !lease.is_unclaimed()) {
            directory.add_host(lease, state.holder(lease));
        }
        Ok(directory)
    }

    pub(super) async fn names(&self, directory: &Directory) -> Result<Names> {
        match self {
            Self::Store(network) => containers::names::read(network).await,
            Self::Kube(cluster) => read_pods_and_services(cluster, directory).await,
        }
    }

    /// Proves to the hosts that an administrator is asking. The proof lasts for [`TTL_S`].
    pub(super) async fn permit(&self, key: PublicKey) -> Result<()> {
        let network = match self {
            Self::Store(network) => network,
            Self::Kube(cluster) => {
                return kube_permit::grant(&cluster.api, key).await.context(
                    "watching flows needs an administrator, who may patch the Namespace kube-system",
                );
            }
        };
        let key = permit_key(&network.prefix, key);
        let write = network.keys.put(&key, String::new(), Some(TTL_S), Condition::Always);
        network.with_timeout(write).await?.map(drop).with_context(|| {
            format!(
                "watching flows needs an administrator, who may write below {}/mesh/flows",
                network.prefix
            )
        })
    }

    /// Removes the permit, unless it expires by itself.
    pub(super) async fn revoke_permit(&self, key: PublicKey) {
        if let Self::Kube(cluster) = self {
            // Ignore errors: nobody else has the private key, and a later `cli flows` removes the permit.
            let _ = kube_permit::revoke(&cluster.api, key).await;
        }
    }

    /// Sends a request, and waits for the responses of `awaited`. Those that are known to be `running` get
    /// more time.
    pub(super) async fn exchange(
        &self,
        request: &FlowsRequest,
        awaited: &BTreeSet<Subnet>,
        running: BTreeSet<Subnet>,
    ) -> Result<RawResponses> {
        match self {
            Self::Store(network) => {
                let Network { keys, prefix, report_timeout, .. } = &**network;
                let store = StoreHosts { keys, prefix, running, report_timeout: *report_timeout };
                let responses =
                    store.exchange(serde_json::to_string(request)?, Duration::ZERO, awaited).await;
                responses
                    .with_context(|| format!("cannot query the hosts through the keys under {prefix}/mesh"))
            }
            Self::Kube(cluster) => {
                let request = Some(serde_json::to_value(request)?);
                Ok(kube::query::exchange(cluster, request, Duration::ZERO, awaited).await?)
            }
        }
    }
}

async fn read_hosts(network: &Network) -> Result<NetworkState> {
    let Network { store, keys, prefix, .. } = network;
    let state = network.with_timeout(NetworkState::read(keys, prefix, false)).await?;
    let state = state.with_context(|| format!("cannot read the leases under {prefix}/subnets"))?;

    let reports = network.with_timeout(last_reports(keys, prefix)).await.unwrap_or_default();
    let reported: BTreeMap<_, _> =
        reports.iter().map(|report| ((report.subnet, report.public_ip), report.hostname.as_str())).collect();
    let roster = hosts::read_cluster_hosts(store, prefix).await;
    let name = |lease: &Lease| reported.get(&(lease.subnet, lease.value.public_ip)).copied();
    Ok(NetworkState { names: host_names::resolve(&state.leases, &roster, name), ..state })
}

async fn read_pods_and_services(cluster: &Cluster, directory: &Directory) -> Result<Names> {
    let workload = |object: &Value| {
        let [namespace, name] = ["namespace", "name"].map(|key| text(&object["metadata"][key]));
        let name = format!("{namespace}/{name}");
        Workload { name, namespace: Some(namespace.to_owned()), ..Workload::default() }
    };
    // A pod that has finished keeps its address in its status.
    let unfinished = [("fieldSelector", "status.phase!=Succeeded,status.phase!=Failed")];
    let read_pod = |pod: &Value| Some((Vec::from_iter(kube::reach::addresses(pod)), workload(pod)));
    let read_service = |service: &Value| {
        let addresses = items(&service["spec"]["clusterIPs"]).iter();
        let addresses: Vec<IpAddr> = addresses.filter_map(|address| text(address).parse().ok()).collect();
        Some((addresses, workload(service)))
    };

    let mut names = Names::default();
    for (addresses, pod) in cluster.api.list("/api/v1/pods", &unfinished, read_pod).await? {
        let on_hosts = addresses.into_iter().filter_map(|address| Some((directory.owner(address)?, address)));
        names.workloads.extend(on_hosts.map(|key| (key, pod.clone())));
    }
    for (addresses, service) in cluster.api.list("/api/v1/services", &[], read_service).await? {
        names.services.extend(addresses.into_iter().map(|address| (address, service.clone())));
    }
    Ok(names)
}
