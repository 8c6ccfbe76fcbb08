//! Tests the eBPF fast path with Services of a real kube-proxy, in iptables and nftables mode. There is only
//! one test, because the API server is slow to start. Not every kernel has IPVS, so
//! `tests/machines/shortcut.sh` covers that mode.

use std::net::Ipv4Addr;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use weft_tests::cluster::{Cluster, Server};
use weft_tests::fabric::{Container, Fabric, HOSTS, ROUTER, ping};
use weft_tests::flows::stamped::{Shape, Stamped, arrive};
use weft_tests::flows::udp::{Mailbox, SocketPair};
use weft_tests::flows::{Path, Ports};
use weft_tests::kube::ApiServer;
use weft_tests::nodes::{CONFIG_KEY, Node, Overlay};
use weft_tests::prepared;
use weft_tests::process::Process;
use weft_tests::scene::{A, B, RUST};
use weft_tests::shortcut::{in_a_second, sent_by, through, wait_taken};
use weft_tests::wait::{PATIENCE, SOON, wait_for};

use crate::shortcut::carries_at;

const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";

#[test]
fn services_take_it_and_follow_their_endpoints() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let api = ApiServer::new(&fabric)?;
    api.store.members[0]
        .endpoint()
        .set(CONFIG_KEY, r#"{"Network": "172.17.0.0/16", "Backend": {"Type": "vxlan"}}"#)?;
    // This store is not started, because the API server's store already runs at that address.
    let overlay = Overlay::with_store(&fabric, Cluster::single(&fabric.outside, Server::Weft, ROUTER)?)?;
    let (mut nodes, mut pods, mut proxies) = (Vec::new(), Vec::new(), Vec::new());
    let modes = [(A, "iptables"), (B, "nftables")];
    for (at, mode) in modes {
        let host = &fabric.hosts[at];
        host.add_dockers_rules()?;
        api.add_node(mode, host.address, &[])?;
        let mut proxy = host.ns.command(prepared::directory("kubernetes")?.join("bin/kube-proxy"))?;
        proxy.args(["--proxy-mode", mode, "--hostname-override", mode, "--cluster-cidr=172.17.0.0/16"]);
        proxy.args(["--conntrack-max-per-core=0", "--oom-score-adj=0", "--kubeconfig"]);
        proxy.arg(api.admin_kubeconfig()?).env("NO_PROXY", "*");
        let mut proxy = Process::spawn("kube-proxy", proxy, &api.file(&format!("{mode}.log")))?;
        proxy.wait_for_log("Caches are synced", PATIENCE)?;
        proxies.push(proxy);
        nodes.push(overlay.node(at, RUST)?);
        pods.push(nodes[at].container("pod")?);
    }
    wait_for("the first echo", SOON, || ping(&pods[A].ns, pods[B].address, 56))?;
    for (at, mode) in modes {
        follows(&api, &nodes, &pods, at).with_context(|| format!("{mode}: {}", proxies[at].log_tail()))?;
    }
    Ok(())
}

/// Checks a pod on the Node `at` that calls a Service whose endpoint moves from the other Node to its own.
fn follows(api: &ApiServer<'_>, nodes: &[Node<'_>], pods: &[Container], at: usize) -> Result<()> {
    let (client, far, near) = (&pods[at], &pods[1 - at], nodes[at].host.add_neighbour(&pods[at])?);
    let [to_far, to_near] =
        [far, &near].map(|pod| Path { from: &client.ns, to: &pod.ns, address: pod.address.into() });
    let name = format!("web{at}");
    let both =
        |port: u16| json!([{"name": "t", "port": port}, {"name": "u", "port": port, "protocol": "UDP"}]);
    let service = json!({"metadata": {"name": name}, "spec": {"ports": both(80)}});
    let service = api.request("POST", "/api/v1/namespaces/default/services", &service)?;
    let address: Ipv4Addr = service["spec"]["clusterIP"].as_str().context("no address")?.parse()?;
    let slice = |pod: &Container| {
        json!({
            "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
            "addressType": "IPv4", "ports": both(7000), "endpoints": [{"addresses": [pod.address]}],
        })
    };
    api.request("POST", SLICES, &slice(far))?;
    let ports = Ports { listening: 7000, dialled: Some((address, 80).into()), source: 0 };
    wait_for("the Service", PATIENCE, || SocketPair::at(to_far, ports)?.exchange([64]))?;
    ensure!(carries_at(to_far, ports, &through(nodes))? == client.address);

    let flows = [Stamped::shaped(to_far, Shape { ports, ..Shape::default() })?];
    wait_taken(&[sent_by(&nodes[at])], || arrive(&flows))?;
    let mailbox = Mailbox::open_at(&near.ns, (near.address, 7000))?;
    api.request("PATCH", &format!("{SLICES}/{name}"), &slice(&near))?;
    wait_for("the flow at the new endpoint", PATIENCE, || mailbox.next()?.context("nothing"))?;
    flows[0].is_stopped_after(in_a_second())?;
    drop((flows, mailbox));
    ensure!(carries_at(to_near, ports, &through(&nodes[at..=at]))? == client.address);
    Ok(())
}
