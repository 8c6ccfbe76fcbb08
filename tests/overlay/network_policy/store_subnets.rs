//! Tests Kubernetes on hosts whose overlayd runs as a service and leases its subnet from the store. The API
//! server and the packets are real. The Nodes have no podCIDRs, and overlayd is not told their names.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_tests::command::{self, Output};
use weft_tests::fabric::{Container, Fabric, HOSTS, ROUTER, tcp_exchange, try_tcp_exchange};
use weft_tests::kube::{ApiServer, PORT, announce};
use weft_tests::nodes::CONFIG_KEY;
use weft_tests::process::Process;
use weft_tests::programs;
use weft_tests::testbed::{A, B};
use weft_tests::tutorial_hosts::SubnetEnv;
use weft_tests::wait::{TIMEOUT, wait_for};

use crate::kube_install::{cli, in_source};

const NODES: [&str; 2] = ["a", "b"];
const CONFIG: &str = r#"{"Network": "172.17.0.0/16", "Backend": {"Type": "vxlan"}}"#;
const PODS: &str = "/api/v1/namespaces/shop/pods";

#[test]
fn policies_are_enforced_with_v2_keys() -> Result<()> {
    run("set")
}

#[test]
fn policies_are_enforced_with_v3_keys() -> Result<()> {
    run("kv put")
}

/// Runs all scenarios. `write` is the command of `cli` that writes the network config.
fn run(write: &str) -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut cluster = Cluster::new(&fabric, write)?;
    cluster.installer_refuses("the Node a is Ready")?;

    let [web, shop, other] = cluster.add_pods()?;
    cluster.installer_refuses("the pod shop/other on b has the address")?;
    wait_for("a connection without policies", TIMEOUT, || connect(&other, &web))?;
    cluster.add_policy()?;
    wait_until_refused(&other, &web)?;
    wait_for("the allowed connection", TIMEOUT, || connect(&shop, &web))?;

    cluster.new_pod_is_announced_to_the_other_host(&web)?;
    cluster.second_daemon_exits_at_once()?;
    cluster.rules_survive_a_restart_without_the_api_server(&web, &shop, &other)?;
    cluster.duplicate_address_is_an_error(&shop, &other)?;
    cluster.end_of_enforcement_is_reported(&web, &other)
}

fn connect(from: &Container, to: &Container) -> Result<()> {
    try_tcp_exchange(&from.ns, &to.ns, to.address).map(drop)
}

fn wait_until_refused(from: &Container, to: &Container) -> Result<()> {
    wait_for("the policy to refuse the connection", TIMEOUT, || {
        ensure!(connect(from, to).is_err(), "it is allowed");
        Ok(())
    })
}

struct Cluster<'f> {
    daemons: Vec<Process>,
    api: ApiServer<'f>,
    fabric: &'f Fabric,
}

impl<'f> Cluster<'f> {
    fn new(fabric: &'f Fabric, write: &str) -> Result<Self> {
        let mut cluster = Self { daemons: Vec::new(), api: ApiServer::new(fabric)?, fabric };
        cluster.store_cli(&format!("{write} {CONFIG_KEY} {}", CONFIG.replace(' ', "")))?.ok()?;
        cluster.write_kubeconfig()?;
        cluster.api.add_namespace("shop", &json!({}))?;
        for host in [A, B] {
            cluster.api.add_node(NODES[host], HOSTS[host], &[])?;
            let daemon = cluster.start(host, true)?;
            cluster.daemons.push(daemon);
            let env = wait_for("subnet.env", TIMEOUT, || cluster.env(host))?;
            fabric.hosts[host].add_docker0(&env.bip, env.mtu)?;
        }
        Ok(cluster)
    }

    /// Writes a kubeconfig with only the permissions of the packaged manifest.
    fn write_kubeconfig(&self) -> Result<()> {
        in_source(self.fabric, &self.api, "kubectl apply -f packaging/kube-policies.yml")?;
        let account = "/api/v1/namespaces/kube-system/serviceaccounts/weft-policies";
        let issued = self.api.request("POST", &format!("{account}/token"), &json!({"spec": {}}))?;
        let server = format!("https://{ROUTER}:{PORT}");
        let config = json!({
            "current-context": "weft",
            "contexts": [{"name": "weft", "context": {"cluster": "weft", "user": "weft"}}],
            "clusters": [
                {"name": "weft", "cluster": {"server": server, "certificate-authority": "ssl/ca.pem"}},
            ],
            "users": [{"name": "weft", "user": {"token": issued["status"]["token"]}}],
        });
        Ok(std::fs::write(self.api.file("overlayd.kubeconfig"), config.to_string())?)
    }

    fn file(&self, host: usize, name: &str) -> PathBuf {
        self.api.file(NODES[host]).join(name)
    }

    fn env(&self, host: usize) -> Result<SubnetEnv> {
        SubnetEnv::read(&self.file(host, "subnet.env"))
    }

    fn start(&self, host: usize, enforces_policies: bool) -> Result<Process> {
        let mut overlayd = self.fabric.hosts[host].ns.command(programs::ours("overlayd")?)?;
        overlayd.args(["-ip-masq", &format!("-etcd-endpoints=http://{ROUTER}:2379"), "-subnet-file"]);
        overlayd.arg(self.file(host, "subnet.env"));
        if enforces_policies {
            overlayd.args(["-network-policy", "-kubeconfig-file"]).arg(self.api.file("overlayd.kubeconfig"));
        }
        Process::spawn("overlayd", overlayd, &self.api.file(&format!("{}.log", NODES[host])))
    }

    fn restart(&mut self, host: usize, enforces_policies: bool) -> Result<()> {
        self.daemons[host].terminate(TIMEOUT)?;
        self.daemons[host] = self.start(host, enforces_policies)?;
        Ok(())
    }

    fn store_cli(&self, args: &str) -> Result<Output> {
        let mut cli = self.fabric.outside.command(programs::ours("cli")?)?;
        command::run(cli.args(args.split(' ')).arg(format!("--endpoints=http://{ROUTER}:2379")))
    }

    fn wait_for_health(&self, code: i32, text: &str) -> Result<()> {
        wait_for(text, TIMEOUT, || {
            let out = self.store_cli("health --strict")?;
            out.exits(code)?;
            ensure!(out.stdout.contains(text), "{out}");
            Ok(())
        })
    }

    fn installer_refuses(&self, sign: &str) -> Result<()> {
        for flags in ["--yes", "--dry-run"] {
            let args =
                format!("kube install --image weft:1 --network 172.17.0.0/16 --network-policy {flags}");
            let out = command::run(&mut cli(self.fabric, &self.api, &args)?)?;
            out.exits(3)?;
            ensure!(out.stderr.contains(sign), "{out}");
        }
        let sets = self.api.request("GET", "/apis/apps/v1/daemonsets", &Value::Null)?;
        ensure!(sets["items"] == json!([]), "{sets}");
        Ok(())
    }

    /// Creates a pod without a status, and its network namespace at this offset from the bridge's address.
    fn add_pod(&self, name: &str, app: &str, host: usize, offset: u32) -> Result<(Value, Container)> {
        let spec = json!({"nodeName": NODES[host], "containers": [{"name": "c", "image": "box"}]});
        let pod = json!({"metadata": {"name": name, "labels": {"app": app}}, "spec": spec});
        let pod = self.api.request("POST", PODS, &pod)?;
        let env = self.env(host)?;
        let address = Ipv4Addr::from(u32::from(env.base) + 1 + offset);
        Ok((pod, self.fabric.hosts[host].add_container_at(name, &env.bip, env.mtu, address)?))
    }

    /// Starts a server on one host, and two clients on the other.
    fn add_pods(&self) -> Result<[Container; 3]> {
        let add = |name, host, offset| {
            let (_, container) = self.add_pod(name, name, host, offset)?;
            let status = json!({"status": {"phase": "Running", "podIPs": [{"ip": container.address}]}});
            self.api.request("PATCH", &format!("{PODS}/{name}/status"), &status)?;
            anyhow::Ok(container)
        };
        Ok([add("web", A, 1)?, add("shop", B, 1)?, add("other", B, 2)?])
    }

    fn add_policy(&self) -> Result<()> {
        let app = |name| json!({"matchLabels": {"app": name}});
        let spec = json!({"podSelector": app("web"), "ingress": [{"from": [{"podSelector": app("shop")}]}]});
        let policy = json!({"metadata": {"name": "web"}, "spec": spec});
        self.api
            .request("POST", "/apis/networking.k8s.io/v1/namespaces/shop/networkpolicies", &policy)
            .map(drop)
    }

    /// The pod's status never gets an address, so only the annotation of its Node can identify it.
    fn new_pod_is_announced_to_the_other_host(&self, web: &Container) -> Result<()> {
        let (pod, late) = self.add_pod("late", "shop", B, 3)?;
        announce(&self.file(B, "overlayd.sock"), &pod, &[late.address.into()])?;
        wait_for("the new pod's connection", TIMEOUT, || connect(&late, web))
    }

    /// Without a server to answer, the second daemon would get no further than the rules of the first.
    fn second_daemon_exits_at_once(&self) -> Result<()> {
        let mut overlayd = self.fabric.hosts[A].ns.command(programs::ours("overlayd")?)?;
        overlayd.arg(format!("-etcd-endpoints=http://{ROUTER}:1"));
        overlayd.arg("-subnet-file").arg(self.file(A, "subnet.env"));
        let mut second = Process::spawn("a second overlayd", overlayd, &self.api.file("second.log"))?;
        ensure!(second.wait_exit(TIMEOUT)?.code() == Some(1), "{}", second.log());
        ensure!(second.log().contains("another overlayd answers there"), "{}", second.log());
        self.wait_for_health(0, "cluster is healthy")
    }

    fn rules_survive_a_restart_without_the_api_server(
        &mut self,
        web: &Container,
        shop: &Container,
        other: &Container,
    ) -> Result<()> {
        self.api.kill9()?;
        self.restart(A, true)?;
        self.wait_for_health(1, "the NetworkPolicies cannot be watched")?;
        tcp_exchange(&shop.ns, &web.ns, web.address)?;
        ensure!(connect(other, web).is_err(), "the restart has opened the pod");

        self.api.start()?;
        self.wait_for_health(0, "cluster is healthy")
    }

    fn duplicate_address_is_an_error(&self, shop: &Container, other: &Container) -> Result<()> {
        other.ns.ip(&format!("address add {}/32 dev lo", shop.address))?;
        self.store_cli("health --strict")?
            .exits(0)
            .context("an address on another device is no duplicate")?;
        other.ns.ip(&format!("address delete {}/32 dev lo", shop.address))?;

        other.ns.ip(&format!("address add {}/32 dev eth0", shop.address))?;
        self.wait_for_health(1, &format!("have the same address {}", shop.address))?;
        other.ns.ip(&format!("address delete {}/32 dev eth0", shop.address))?;
        self.wait_for_health(0, "cluster is healthy")
    }

    fn end_of_enforcement_is_reported(&mut self, web: &Container, other: &Container) -> Result<()> {
        self.restart(A, false)?;
        self.wait_for_health(1, "`cli overlay acknowledge network-policy`")?;
        wait_for("the rules to be removed", TIMEOUT, || connect(other, web))?;
        self.store_cli("overlay acknowledge network-policy")?.ok()?;
        self.wait_for_health(0, "cluster is healthy")?;

        // The other host must not keep that acknowledgement for a later loss.
        self.restart(B, true)?;
        wait_for("the acknowledgement to be spent", TIMEOUT, || {
            let record = std::fs::read_to_string(self.file(B, "overlayd.protection.json"))?;
            ensure!(serde_json::from_str::<Value>(&record)?["spent"]["network-policy"].is_u64(), "{record}");
            Ok(())
        })?;
        self.restart(B, false)?;
        self.wait_for_health(1, "NetworkPolicies are no longer enforced")
    }
}
