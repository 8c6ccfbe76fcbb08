//! Implements [`cli reach`](crate::reach) for Kubernetes: resolves pods and Services to connections, and
//! queries the Nodes involved.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use anyhow::{Context as _, Result, ensure};
use cli_common::{
    connect::{self, StoreArgs},
    kube::{items, text},
    section::count,
};
use overlay_api::wire::mesh::reach::{Port, ReachRequest};
use overlay_kube::escape;
use overlay_types::Subnet;
use serde_json::{Value, json};

use super::{Cluster, KubeArgs, query};
use crate::reach::source::{self, Connection, Endpoint, ReachSource, Replies};

/// Suffixes of labels that differ between pods or between rollouts, and are therefore unsuitable for a
/// selector.
const VOLATILE_LABEL_SUFFIXES: [&str; 4] = ["-hash", "/pod-name", "/pod-index", "controller-uid"];

pub(crate) async fn open(args: &KubeArgs, store: &StoreArgs) -> Result<Cluster> {
    Ok(Cluster::read(args, connect::report_timeout(store)).await?)
}

/// A destination address and port, with the pod that has the address, if any.
type Server = (IpAddr, Port, Option<Value>);

pub(crate) fn addresses(pod: &Value) -> impl Iterator<Item = IpAddr> {
    items(&pod["status"]["podIPs"]).iter().filter_map(|entry| text(&entry["ip"]).parse().ok())
}

/// Builds a NetworkPolicy rule that allows the given peer. `key` is `from` or `to`.
fn rule(key: &str, pod: Option<&Value>, address: IpAddr, port: Port) -> Value {
    let peer = pod.filter(|pod| pod["spec"]["hostNetwork"] != true).map_or_else(
        || json!({"ipBlock": {"cidr": Subnet::host(address)}}),
        |pod| {
            let mut labels = pod["metadata"]["labels"].as_object().cloned().unwrap_or_default();
            labels.retain(|label, _| !VOLATILE_LABEL_SUFFIXES.iter().any(|ending| label.ends_with(ending)));
            let namespace = json!({"kubernetes.io/metadata.name": pod["metadata"]["namespace"]});
            json!({"namespaceSelector": {"matchLabels": namespace}, "podSelector": {"matchLabels": labels}})
        },
    );
    json!({
        key: [peer], "ports": [{"protocol": port.protocol.to_string().to_uppercase(), "port": port.number}],
    })
}

impl Cluster {
    async fn pod(&self, name: &str) -> Result<Value> {
        let (namespace, pod) =
            name.split_once('/').with_context(|| format!("write {name} as NAMESPACE/POD"))?;
        let found =
            self.api.find(&format!("/api/v1/namespaces/{}/pods/{}", escape(namespace), escape(pod))).await?;
        let is_running = |pod: &Value| {
            addresses(pod).next().is_some()
                && !["Succeeded", "Failed"].contains(&text(&pod["status"]["phase"]))
        };
        found.filter(is_running).with_context(|| format!("there is no running pod {name} with an address"))
    }

    fn connection_endpoint(&self, address: IpAddr, pod: Option<&Value>) -> Endpoint {
        let contains_address = |subnet: Subnet| subnet.contains(address);
        let lease = self.members.leases.iter().find(|lease| {
            contains_address(lease.subnet) || lease.name().ipv6().is_some_and(contains_address)
        });
        let name = |pod: &Value| {
            format!("{}/{}", text(&pod["metadata"]["namespace"]), text(&pod["metadata"]["name"]))
        };
        Endpoint {
            name: pod.map_or_else(|| address.to_string(), name),
            address,
            host: lease.and_then(|lease| self.members.names.get(&lease.subnet).cloned()),
            subnet: lease.map(|lease| lease.subnet),
        }
    }

    /// Resolves `to` (a pod, a Service or an address) for a client in `namespace`. Returns a description and
    /// the destinations.
    async fn servers(&self, namespace: &str, to: &str, port: Port) -> Result<(String, Vec<Server>)> {
        if to.contains('/') {
            let pod = self.pod(to).await?;
            return Ok((
                "a pod".to_owned(),
                addresses(&pod).map(|address| (address, port, Some(pod.clone()))).collect(),
            ));
        }
        let service = if let Ok(address) = to.parse() {
            let with_cluster_ip = |service: &Value| {
                items(&service["spec"]["clusterIPs"])
                    .iter()
                    .any(|cluster_ip| cluster_ip == to)
                    .then(|| service.clone())
            };
            let Some(service) = self.api.list("/api/v1/services", &[], with_cluster_ip).await?.pop() else {
                return Ok(("an address".to_owned(), vec![(address, port, None)]));
            };
            service
        } else {
            let mut parts = to.split('.');
            let name = parts.next().unwrap_or_default();
            let namespace = parts.next().unwrap_or(namespace);
            let path = format!("/api/v1/namespaces/{}/services/{}", escape(namespace), escape(name));
            let found = self.api.find(&path).await?.filter(|_| !name.is_empty());
            found.with_context(|| {
                format!(
                    "there is no Service {namespace}/{name}: for a pod write \
                NAMESPACE/POD, and for an external destination an address"
                )
            })?
        };
        self.endpoints(&service, port).await
    }

    /// Returns the ready endpoints of a Service with their target ports, because policies apply to the pod's
    /// port and not to the Service's.
    async fn endpoints(&self, service: &Value, port: Port) -> Result<(String, Vec<Server>)> {
        let [namespace, name] = ["namespace", "name"].map(|key| text(&service["metadata"][key]));
        let matches_port = |declared: &&Value| {
            declared["port"] == port.number
                && text(&declared["protocol"]).eq_ignore_ascii_case(&port.protocol.to_string())
        };
        let service_port = items(&service["spec"]["ports"]).iter().find(matches_port);
        let is_headless = service["spec"]["clusterIP"] == "None";
        ensure!(service_port.is_some() || is_headless, "the Service {namespace}/{name} has no port {port}");
        let path = format!("/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices");
        let selector = format!("kubernetes.io/service-name={name}");
        let mut servers = Vec::new();
        for slice in
            self.api.list(&path, &[("labelSelector", &selector)], |slice| Some(slice.clone())).await?
        {
            let target = items(&slice["ports"]).iter().find(|slice_port| {
                service_port
                    .is_some_and(|service_port| text(&service_port["name"]) == text(&slice_port["name"]))
            });
            let target = target.and_then(|slice_port| u16::try_from(slice_port["port"].as_u64()?).ok());
            let Some(number) = is_headless.then_some(port.number).or(target) else { continue };
            for endpoint in
                items(&slice["endpoints"]).iter().filter(|endpoint| endpoint["conditions"]["ready"] != false)
            {
                let Ok(address) = text(&endpoint["addresses"][0]).parse() else { continue };
                let pod = match endpoint["targetRef"]["name"].as_str() {
                    Some(pod) => self.pod(&format!("{namespace}/{pod}")).await.ok(),
                    None => None,
                };
                servers.push((address, Port { number, ..port }, pod));
            }
        }
        Ok((
            format!("the Service {namespace}/{name}, with {}", count(servers.len(), "ready endpoint")),
            servers,
        ))
    }
}

impl ReachSource for Cluster {
    async fn connections(&self, from: &str, to: &str, port: Port) -> Result<(String, Vec<Connection>)> {
        let client = self.pod(from).await?;
        ensure!(
            client["spec"]["hostNetwork"] != true,
            "{from} uses the host network, so it counts as its Node: no policy selects it"
        );
        let (description, servers) = self.servers(text(&client["metadata"]["namespace"]), to, port).await?;
        let connection = |(server, port, pod): Server| {
            let address = addresses(&client).find(|address| address.is_ipv4() == server.is_ipv4())?;
            let fixes = [
                format!("add to that policy's ingress: {}", rule("from", Some(&client), address, port)),
                format!("add to that policy's egress: {}", rule("to", pod.as_ref(), server, port)),
            ];
            Some(Connection {
                from: self.connection_endpoint(address, Some(&client)),
                to: self.connection_endpoint(server, pod.as_ref()),
                port,
                fixes,
            })
        };
        Ok((
            format!("for {from}, {to} is {description}"),
            servers.into_iter().filter_map(connection).collect(),
        ))
    }

    async fn query(&self, request: &ReachRequest, hosts: &BTreeSet<Subnet>) -> Result<Replies> {
        let fetched =
            query::exchange(self, Some(serde_json::to_value(request)?), Duration::ZERO, hosts).await?;
        Ok(source::parse_replies(hosts, fetched))
    }
}
