//! Tests worker certificates, the restricted certificates of hosts without a store member. Their permissions
//! must be sufficient for overlayd, `cli health` and `cli ping-mesh`, but must not allow changes to another
//! host's subnet.

use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::{Result, ensure};
use overlay_api::containers::List;
use overlay_api::containers::file::Writer;
use overlay_api::dns::client::DnsClient;
use weft_tests::cluster::{Cluster, Server};
use weft_tests::command::{self, Output};
use weft_tests::fabric::{Fabric, HOSTS, ROUTER, ping};
use weft_tests::nodes::{CONFIG_KEY, Node, Overlay};
use weft_tests::pki::{self, host_id};
use weft_tests::programs;
use weft_tests::testbed::{A, B};
use weft_tests::wait::{ONE_TRY, SOON, wait_for};

const CONFIG: &str = r#"{"Network": "172.17.0.0/16", "EnableIPv6": true, "IPv6Network": "fd00:17::/48", "Backend": {"Type": "vxlan"}}"#;
const URL: &str = "https://192.168.31.1:2479";
const REFUSED: &str = "denied a request from a worker host";

/// Runs `cli ARGS` on the second host, with the certificate `name`.
fn cli(fabric: &Fabric, certs: &Path, name: &str, args: &[&str]) -> Result<Output> {
    let mut cli = fabric.hosts[B].ns.command(programs::ours("cli")?)?;
    cli.env("WEFT_ENDPOINTS", URL).env("WEFT_CA_FILE", certs.join("ca.pem"));
    cli.env("WEFT_CERT_FILE", certs.join(format!("{name}.pem")));
    cli.env("WEFT_KEY_FILE", certs.join(format!("{name}-key.pem"))).args(args);
    command::run(&mut cli)
}

fn wait_for_service_list(fabric: &Fabric, certs: &Path, expected: &str) -> Result<()> {
    wait_for(expected, SOON, || {
        let out = cli(fabric, certs, "b", &["service", "list"])?;
        ensure!(out.ok()?.contains(expected), "{out}");
        Ok(())
    })
}

fn flags(certs: &Path, name: &str) -> [String; 7] {
    let certs = certs.display();
    [
        format!("-etcd-endpoints={URL}"),
        format!("-etcd-cafile={certs}/ca.pem"),
        format!("-etcd-certfile={certs}/{name}.pem"),
        format!("-etcd-keyfile={certs}/{name}-key.pem"),
        "-dns".to_owned(),
        format!("-containers-file={certs}/list.json"),
        "-dns-resolv-conf=/dev/null".to_owned(),
    ]
}

/// Starts a store, and issues the worker certificates `a` and `b`.
fn start_store<'f>(fabric: &'f Fabric, certs: &Path) -> Result<Cluster<'f>> {
    pki::init(certs, &format!("--hosts {ROUTER} --out . --key-algo ecdsa"))?;
    for (name, host) in [("a", A), ("b", B)] {
        pki::issue(certs, name, &format!("URI:weft://node/{}?address={}", host_id(host), HOSTS[host]))?;
    }
    let mut store = Cluster::single(&fabric.outside, Server::Weft, ROUTER)?;
    let member = &mut store.members[0];
    member.set_flag("listen-client-urls", &format!("http://{ROUTER}:2379,{URL}"))?;
    member.set_flag("advertise-client-urls", URL)?;
    member.push_flag("--client-cert-auth=true");
    for (flag, file) in [("cert", "server.pem"), ("key", "server-key.pem"), ("trusted-ca", "ca.pem")] {
        member.push_flag(&format!("--{flag}-file={}", certs.join(file).display()));
    }
    store.start()?;
    Ok(store)
}

#[test]
fn worker_hosts_run_a_network_with_v2_keys() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let dir = tempfile::tempdir()?;
    let certs = dir.path();
    let store = start_store(&fabric, certs)?;
    let config = r#"{"Network": "172.17.0.0/16", "Backend": {"Type": "vxlan"}}"#;
    for args in [&["set", CONFIG_KEY, config][..], &["set", "/secret", "1"], &["kv", "put", "/secret", "1"]] {
        cli(&fabric, certs, "admin", args)?.ok()?;
    }
    let mut overlay = Overlay::with_store(&fabric, store)?;
    let mut list = Writer::new(&certs.join("list.json"))?;
    list.write(&List::default())?;

    // The first host keeps the subnet that it has leased with an unrestricted certificate. It has no DNS
    // then, because it would later try that certificate's v3 lease once, and be refused.
    let [unlimited, a, b] = ["overlay", "a", "b"].map(|name| flags(certs, name));
    let mut first = overlay.node(A, &unlimited.each_ref().map(String::as_str)[..4])?;
    let before = first.env.bip.clone();
    first.stop()?;
    first.start_with(&a.each_ref().map(String::as_str))?;
    ensure!(first.env.bip == before, "{} after {before}", first.env.bip);
    let mut second = overlay.node(B, &b.each_ref().map(String::as_str))?;
    let containers = [first.container("box0")?, second.container("box1")?];
    wait_for("the first echo", SOON, || ping(&containers[A].ns, containers[B].address, 56))?;

    let networks = serde_json::json!([{"name": "weft", "addresses": [containers[A].address]}]);
    let container = serde_json::json!({"id": "box0", "runtime": "docker", "networks": networks});
    list.write(&List::new(vec![serde_json::from_value(container)?], Vec::new()))?;
    for (args, expected) in [
        (&["kv", "get", "--prefix", "/coreos.com/network/names/"][..], "box0"),
        (&["health"], "hosts: 2 of 2 report"),
        (&["ping-mesh"], "mesh is complete"),
    ] {
        wait_for(expected, SOON, || {
            let out = cli(&fabric, certs, "b", args)?;
            ensure!(out.stdout.contains(expected), "{out}");
            Ok(())
        })?;
    }
    cli(&fabric, certs, "admin", &["flows", "--duration", "1ms"])?.ok()?;
    second.stop()?;
    let log = overlay.store.members[0].process()?.log();
    ensure!(!log.contains(REFUSED), "{log}");

    let subnet = format!("/coreos.com/network/subnets/{}-24", first.env.base);
    for args in [
        &["rm", &subnet][..],
        &["set", CONFIG_KEY, config],
        &["ls", "--recursive", "/"],
        &["kv", "get", "/secret"],
        &["flows"],
    ] {
        let out = cli(&fabric, certs, "b", args)?;
        ensure!(out.ok().is_err() && out.stderr.contains("a node's certificate may only"), "{out}");
    }
    Ok(())
}

#[test]
fn worker_hosts_run_the_overlay_and_change_only_their_own_subnets() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let dir = tempfile::tempdir()?;
    let certs = dir.path();
    fabric.add_ipv6()?;
    let store = start_store(&fabric, certs)?;
    cli(&fabric, certs, "admin", &["kv", "put", CONFIG_KEY, CONFIG])?.ok()?;
    let mut overlay = Overlay::with_store(&fabric, store)?;

    let mut list = Writer::new(&certs.join("list.json"))?;
    list.write(&List::default())?;

    // The first host leases its subnet with an unrestricted certificate and without DNS, and then switches to
    // a worker certificate.
    let [unlimited, a, b] = ["overlay", "a", "b"].map(|name| flags(certs, name));
    let mut first = overlay.node(A, &unlimited.each_ref().map(String::as_str)[..4])?;
    let before = first.env.bip.clone();
    first.stop()?;
    first.start_with(&a.each_ref().map(String::as_str))?;
    ensure!(first.env.bip == before, "{} after {before}", first.env.bip);
    let mut second = overlay.node(B, &b.each_ref().map(String::as_str))?;
    let containers = [first.container("box0")?, second.container("box1")?];
    wait_for("the first echo", SOON, || ping(&containers[A].ns, containers[B].address, 56))?;
    // Both hosts read this list, and both resolve the name to the address in the publishing host's subnet.
    let networks = serde_json::json!([{"name": "weft", "addresses": [containers[A].address]}]);
    let compose = serde_json::json!({"project": "shop", "service": "db", "replica": 1});
    let container =
        serde_json::json!({"id": "box0", "runtime": "docker", "compose": compose, "networks": networks});
    list.write(&List::new(vec![serde_json::from_value(container)?], Vec::new()))?;
    let server = Ipv4Addr::from_bits(second.env.base.to_bits() + 1);
    let client = containers[B].ns.enter(|| DnsClient::new(server.into(), ONE_TRY))??;
    wait_for("the name of the first container", SOON, || {
        ensure!(client.lookup("box0.weft.internal")? == [containers[A].address]);
        let keys = cli(&fabric, certs, "b", &["kv", "get", "--prefix", "/coreos.com/network/names/"])?;
        ensure!(keys.ok()?.contains("/+services"), "{keys}");
        Ok(())
    })?;
    for (command, expected) in [
        (
            "health",
            "2 leases, no problems\n  store members without a subnet lease: 192.168.31.1 (member m0). If \
             containers should run there, check that overlayd has started\nhosts: 2 of 2 report",
        ),
        ("ping-mesh", "mesh is complete"),
    ] {
        // On a busy machine the hosts may take longer than the command waits.
        wait_for("the answers of both hosts", SOON, || {
            let out = cli(&fabric, certs, "b", &[command])?;
            ensure!(out.ok()?.contains(expected), "{out}");
            Ok(())
        })?;
    }

    // The first host keeps its subnet after moving to addresses that are not in its certificate.
    let key = |node: &Node<'_>| format!("/coreos.com/network/subnets/{}-24", node.env.base);
    for (old, new) in [("192.168.31.63", "192.168.31.73"), ("192.168.31.73", "192.168.31.83")] {
        fabric.hosts[A].ns.ip(&format!("address del {old}/24 dev eth0"))?;
        fabric.hosts[A].ns.ip(&format!("address add {new}/24 dev eth0"))?;
        wait_for("the new address", SOON, || {
            let out = cli(&fabric, certs, "b", &["kv", "get", "--prefix", &key(&first)])?;
            ensure!(out.ok()?.contains(new), "{out}");
            Ok(())
        })?;
    }
    second.stop()?;
    let log = overlay.store.members[0].process()?.log();
    ensure!(!log.contains(REFUSED), "{log}");

    // A worker host cannot allocate a service address, and leaves that to a host that can.
    second.start()?;
    cli(&fabric, certs, "admin", &["service", "add", "blog"])?.ok()?;
    let compose = serde_json::json!({"project": "blog", "service": "web", "replica": 1});
    let container =
        serde_json::json!({"id": "box0", "runtime": "docker", "compose": compose, "networks": networks});
    list.write(&List::new(vec![serde_json::from_value(container)?], Vec::new()))?;
    wait_for_service_list(&fabric, certs, "only worker hosts run overlayd")?;
    second.stop()?;
    second.start_with(&unlimited.each_ref().map(String::as_str))?;
    wait_for_service_list(&fabric, certs, "172.17.0.2 fd00:17::2")?;

    let listed = cli(&fabric, certs, "admin", &["kv", "get", "--prefix", &key(&first), "-w", "json"])?;
    let lease = serde_json::from_str::<serde_json::Value>(listed.ok()?)?["kvs"][0]["lease"].as_i64();
    let lease = format!("{:x}", lease.unwrap_or_default());
    for args in [
        &["kv", "del", "--prefix", &key(&first)][..],
        &["lease", "revoke", &lease],
        &["lease", "keep-alive", "--once", &lease],
        &["kv", "get", "/registry"],
        &["service", "remove", "blog"],
    ] {
        let out = cli(&fabric, certs, "b", args)?;
        ensure!(out.ok().is_err() && out.stderr.contains("a node's certificate may only"), "{out}");
    }
    // The first host owns the v3 lease, so it may renew and revoke it.
    cli(&fabric, certs, "a", &["lease", "keep-alive", "--once", &lease])?.ok()?;
    cli(&fabric, certs, "a", &["lease", "revoke", &lease])?.ok()?;
    overlay.store.members[0].process()?.wait_for_log(REFUSED, SOON).map(drop)
}
