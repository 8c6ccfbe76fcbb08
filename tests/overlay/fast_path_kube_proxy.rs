//! Tests the eBPF fast path with Services of a real kube-proxy, in iptables and nftables mode. There is only
//! one test, because the API server is slow to start. Not every kernel has IPVS, so
//! `tests/machines/fast_path.sh` covers that mode.

use std::net::Ipv4Addr;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use weft_tests::cluster::{Cluster, Server};
use weft_tests::fabric::{Container, Fabric, HOSTS, ROUTER, ping};
use weft_tests::fast_path::{in_a_second, sent_by, through, wait_taken};
use weft_tests::flows::stamped::{FlowOptions, StampedFlow, wait_for_arrivals};
use weft_tests::flows::udp::{SocketPair, UdpReceiver};
use weft_tests::flows::{Path, Ports};
use weft_tests::kube::ApiServer;
use weft_tests::nodes::{CONFIG_KEY, Node, Overlay};
use weft_tests::prepared;
use weft_tests::process::Process;
use weft_tests::testbed::{A, B, RUST};
use weft_tests::wait::{SOON, TIMEOUT, wait_for};

use crate::fast_path::check_fast_path_at;

const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";

#[test]
fn services_use_the_fast_path_and_follow_endpoint_changes() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let api = ApiServer::new(&fabric)?;
    api.store.members[0]
        .endpoint()
        .set(CONFIG_KEY, r#"{"Network": "172.17.0.0/16", "Backend": {"Type": "vxlan"}}"#)?;
    // This store is not started, because the API server's store already runs at that address.
    let overlay = Overlay::with_store(&fabric, Cluster::single(&fabric.outside, Server::Weft, ROUTER)?)?;
    let mut nodes = Vec::new();
    let mut pods = Vec::new();
    let mut proxies = Vec::new();
    let modes = [(A, "iptables"), (B, "nftables")];
    for (at, mode) in modes {
        let host = &fabric.hosts[at];
        host.add_docker_rules()?;
        api.add_node(mode, host.address, &[])?;
        let mut proxy = host.ns.command(prepared::directory("kubernetes")?.join("bin/kube-proxy"))?;
        proxy.args(["--proxy-mode", mode, "--hostname-override", mode, "--cluster-cidr=172.17.0.0/16"]);
        proxy.args(["--conntrack-max-per-core=0", "--oom-score-adj=0", "--kubeconfig"]);
        proxy.arg(api.admin_kubeconfig()?).env("NO_PROXY", "*");
        let mut proxy = Process::spawn("kube-proxy", proxy, &api.file(&format!("{mode}.log")))?;
        proxy.wait_for_log("Caches are synced", TIMEOUT)?;
        proxies.push(proxy);
        nodes.push(overlay.node(at, RUST)?);
        pods.push(nodes[at].container("pod")?);
    }
    wait_for("the first echo", SOON, || ping(&pods[A].ns, pods[B].address, 56))?;
    for (at, mode) in modes {
        check_endpoint_move(&api, &nodes, &pods, at)
            .with_context(|| format!("{mode}: {}", proxies[at].log_tail()))?;
    }
    Ok(())
}

/// Checks a pod on the Node `at` that calls a Service whose endpoint moves from the other Node to its own.
fn check_endpoint_move(api: &ApiServer<'_>, nodes: &[Node<'_>], pods: &[Container], at: usize) -> Result<()> {
    let client = &pods[at];
    let remote = &pods[1 - at];
    let local = nodes[at].host.add_neighbour(&pods[at])?;
    let [to_remote, to_local] =
        [remote, &local].map(|pod| Path { from: &client.ns, to: &pod.ns, address: pod.address.into() });
    let name = format!("web{at}");
    let tcp_and_udp =
        |port: u16| json!([{"name": "t", "port": port}, {"name": "u", "port": port, "protocol": "UDP"}]);
    let service = json!({"metadata": {"name": name}, "spec": {"ports": tcp_and_udp(80)}});
    let service = api.request("POST", "/api/v1/namespaces/default/services", &service)?;
    let address: Ipv4Addr = service["spec"]["clusterIP"].as_str().context("no address")?.parse()?;
    let slice = |pod: &Container| {
        json!({
            "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
            "addressType": "IPv4", "ports": tcp_and_udp(7000), "endpoints": [{"addresses": [pod.address]}],
        })
    };
    api.request("POST", SLICES, &slice(remote))?;
    let ports = Ports { listening: 7000, dialled: Some((address, 80).into()), source: 0 };
    wait_for("the Service", TIMEOUT, || SocketPair::at(to_remote, ports)?.exchange([64]))?;
    ensure!(check_fast_path_at(to_remote, ports, &through(nodes))? == client.address);

    let flows = [StampedFlow::with_options(to_remote, FlowOptions { ports, ..FlowOptions::default() })?];
    wait_taken(&[sent_by(&nodes[at])], || wait_for_arrivals(&flows))?;
    let receiver = UdpReceiver::open_at(&local.ns, (local.address, 7000))?;
    api.request("PATCH", &format!("{SLICES}/{name}"), &slice(&local))?;
    wait_for("the flow at the new endpoint", TIMEOUT, || receiver.next()?.context("nothing"))?;
    flows[0].check_blocked_after(in_a_second())?;
    drop((flows, receiver));
    ensure!(check_fast_path_at(to_local, ports, &through(&nodes[at..=at]))? == client.address);
    Ok(())
}
