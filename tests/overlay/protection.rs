//! Tests that encryption, `Isolate` and NetworkPolicies end only on request, and that hosts report any other
//! end.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weft_tests::command::{self, Output};
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::kube::{ApiServer, Pod};
use weft_tests::nodes::{CONFIG_KEY, Node};
use weft_tests::process::Process;
use weft_tests::programs;
use weft_tests::wait::{TIMEOUT, wait_for};

use crate::kube_install::{cli, daemon_set, in_source};
use crate::mesh_pair::{CONFIG, ContainerPair};

const PROTECTED: &str = r#"{"Network": "172.17.0.0/16", "Isolate": true, "Backend": {"Type": "wireguard"}}"#;
const KEY: &str = "/coreos.com/network/acknowledged";
const CONFIG_MAP: &str = "/api/v1/namespaces/kube-flannel/configmaps/kube-flannel-cfg";
const BOTH: [&str; 2] = ["encryption", "network-policy"];

/// Waits until all hosts answer `health` and report exactly the `ended` protections. Returns the arguments of
/// the `cli` commands that it suggests.
fn wait_for_reports(health: impl Fn() -> Result<Output>, ended: &[&str]) -> Result<Vec<String>> {
    wait_for(&format!("reports of {ended:?}"), TIMEOUT, || {
        let out = health()?;
        ensure!(
            out.stdout.contains("overlay ")
                && !["no-report", "overlayd-stopped"].iter().any(|code| out.stdout.contains(code)),
            "{out}"
        );
        let suggested = out.stdout.split("accept it with `cli ").skip(1);
        let mut commands: Vec<String> =
            suggested.filter_map(|rest| Some(rest.split_once('`')?.0.to_owned())).collect();
        commands.sort();
        commands.dedup();
        ensure!(
            commands.iter().filter_map(|command| command.rsplit(' ').next()).eq(ended.iter().copied()),
            "{out}"
        );
        ensure!(ended.is_empty() || out.code == Some(1) && out.stdout.contains("protection-ended"), "{out}");
        Ok(commands)
    })
}

#[test]
fn overwritten_config_is_an_error_until_it_is_acknowledged() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut pair = ContainerPair::start(&fabric, PROTECTED, &["-dns", "-dns-upstream=192.168.31.1"])?;
    let mut nodes = std::mem::take(&mut pair.nodes);
    let run = |args: &str| command::run(&mut pair.command(&args.split(' ').collect::<Vec<_>>())?);
    let reports = |ended: &[&str]| wait_for_reports(|| run("health --strict"), ended);
    let restart_with = |nodes: &mut [Node<'_>], config: &str| {
        pair.cli(&["set", CONFIG_KEY, config])?.ok()?;
        nodes.iter_mut().try_for_each(|node| node.stop().and_then(|()| node.start()))
    };
    run("overlay acknowledge encryption")?.exits(1)?;
    pair.cli(&["set", CONFIG_KEY, CONFIG])?.ok()?;
    pair.wait_health_contains("which turns off encryption or isolation")?;
    // Release 0.3.0 kept no record.
    fs::remove_file(pair.overlay.file(&format!("{}/overlayd.protection.json", HOSTS[1])))?;
    restart_with(&mut nodes, CONFIG)?;
    restart_with(&mut nodes, CONFIG)?;
    run(&reports(&["encryption", "isolation"])?[0])?.ok()?;
    reports(&["isolation"])?;
    let backup = run(&format!("get {KEY}"))?.ok()?.to_owned();
    restart_with(&mut nodes, PROTECTED)?;
    reports(&[])?;

    nodes.iter_mut().try_for_each(Node::stop)?;
    run("overlay config Isolate=false Backend.Type=vxlan --end-encryption")?.ok()?;
    nodes.iter_mut().try_for_each(Node::start)?;
    reports(&[])?;

    restart_with(&mut nodes, PROTECTED)?;
    nodes[1].stop()?;
    nodes[1].start_with(&[])?;
    reports(&["isolation"])?;
    pair.cli(&["set", KEY, &backup])?.ok()?;
    restart_with(&mut nodes, CONFIG)?;
    reports(&["encryption", "isolation"]).map(drop)
}

#[test]
fn acknowledgement_is_written_to_both_apis_of_a_mirrored_network() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let pair = ContainerPair::start(&fabric, CONFIG, &[])?;
    pair.cli(&["kv", "put", CONFIG_KEY, CONFIG])?.ok()?;
    for protection in ["encryption", "isolation"] {
        pair.cli(&["overlay", "acknowledge", protection])?.ok()?;
    }
    let in_v2 = pair.cli(&["get", KEY])?.ok()?.to_owned();
    ensure!(in_v2.contains("encryption") && in_v2.contains("isolation"), "{in_v2}");
    ensure!(pair.cli(&["kv", "get", KEY])?.ok()?.contains(&in_v2));
    Ok(())
}

/// A cluster with one Node, whose daemon runs with the settings of the DaemonSet.
struct Kubernetes<'f> {
    fabric: &'f Fabric,
    daemon: Option<Process>,
    pod: Pod<'f>,
    api: ApiServer<'f>,
}

impl<'f> Kubernetes<'f> {
    fn new(fabric: &'f Fabric) -> Result<Self> {
        let api = ApiServer::new(fabric)?;
        api.add_node("a", HOSTS[0], &["10.9.0.0/24"])?;
        Ok(Self { fabric, daemon: None, pod: api.pod(0, "a", "")?, api })
    }

    fn cli(&self, args: &str) -> Result<Output> {
        command::run(&mut cli(self.fabric, &self.api, args)?)
    }

    fn install(&self, flags: &str) -> Result<()> {
        self.cli(format!("kube install --image localhost/weft:1 --yes --no-wait {flags}").trim())?
            .ok()
            .map(drop)
    }

    fn tool(&self, line: &str) -> Result<()> {
        in_source(self.fabric, &self.api, line.trim())
    }

    fn helm_upgrade(&self, flags: &str) -> Result<()> {
        self.tool(&format!("helm upgrade weft packaging/chart -n kube-flannel {flags}"))
    }

    fn config(&self) -> Result<String> {
        let map = self.api.request("GET", CONFIG_MAP, &Value::Null)?;
        Ok(map["data"]["net-conf.json"].as_str().context("no config")?.to_owned())
    }

    /// Returns the daemon's environment variables as `NAME=VALUE`.
    fn variables(&self) -> Result<Vec<String>> {
        let set = self.api.request("GET", &daemon_set("kube-flannel"), &Value::Null)?;
        let env = set["spec"]["template"]["spec"]["containers"][0]["env"].as_array().context("no env")?;
        Ok(env
            .iter()
            .filter_map(|variable| {
                Some(format!("{}={}", variable["name"].as_str()?, variable["value"].as_str()?))
            })
            .collect())
    }

    /// Enables encryption as users of flannel do.
    fn edit_config_map(&self) -> Result<()> {
        let config = r#"{"network": "10.9.0.0/16", "backend": {"type": "wireguard"}}"#;
        self.api.request("PATCH", CONFIG_MAP, &json!({"data": {"net-conf.json": config}})).map(drop)
    }

    fn check_protected(&self) -> Result<()> {
        let config = self.config()?;
        ensure!(config.contains("wireguard") && config.contains("10.9.0.0/16"), "{config}");
        ensure!(self.variables()?.iter().any(|variable| variable == "FLANNELD_NETWORK_POLICY=true"));
        wait_for("the permission to watch pods", TIMEOUT, || {
            self.tool("kubectl auth can-i watch pods -A --as system:serviceaccount:kube-flannel:flannel")
        })
    }

    /// Restarts the daemon without any of its files, and calls [`wait_for_reports`].
    fn reboot(&mut self, ended: &[&str]) -> Result<Vec<String>> {
        self.daemon.take().map(|mut daemon| daemon.terminate(TIMEOUT)).transpose()?;
        fs::remove_dir_all(self.pod.dir.join("run"))?;
        fs::create_dir(self.pod.dir.join("run"))?;
        fs::write(self.pod.dir.join("net-conf.json"), self.config()?)?;
        let mut overlayd = self.pod.host.ns.command(programs::ours("overlayd")?)?;
        overlayd.args(["--kube-subnet-mgr", "--healthz-port=8081", "--datapath=kernel"]);
        overlayd.arg("--kubeconfig-file").arg(self.api.admin_kubeconfig()?);
        overlayd.arg("--net-config-path").arg(self.pod.dir.join("net-conf.json"));
        overlayd.arg("--subnet-file").arg(self.pod.dir.join("run/subnet.env"));
        overlayd.env("WIREGUARD_KEY_FILE", self.pod.dir.join("run/wgkey"));
        overlayd
            .env("NODE_NAME", "a")
            .envs(self.variables()?.iter().filter_map(|variable| variable.split_once('=')));
        let daemon =
            self.daemon.insert(Process::spawn("overlayd", overlayd, &self.pod.dir.join("overlayd.log"))?);
        daemon.wait_until("readiness", TIMEOUT, |_| self.pod.check_readiness(true))?;
        wait_for_reports(|| self.cli("health --kube"), ended)
    }
}

#[test]
fn kube_manifest_and_installer_keep_a_running_network() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..1])?;
    let mut cluster = Kubernetes::new(&fabric)?;
    cluster.api.set_ready("a", false)?;
    cluster.install("--network 10.9.0.0/16 --network-policy")?;
    cluster.api.set_ready("a", true)?;
    cluster.edit_config_map()?;
    cluster.reboot(&[])?;
    for verb in ["apply", "apply --server-side --force-conflicts", "replace"] {
        let refusal =
            cluster.tool(&format!("kubectl {verb} -f packaging/kube-weft.yml")).err().context(verb)?;
        ensure!(format!("{refusal:#}").contains("use-cli-kube-install"), "{refusal:#}");
        cluster.check_protected()?;
    }
    for protection in BOTH {
        cluster.cli(&format!("kube acknowledge {protection}"))?.exits(3)?;
    }

    cluster.daemon.take().context("no daemon")?.terminate(TIMEOUT)?;
    cluster.tool("kubectl delete daemonset -n kube-flannel kube-flannel-ds")?;
    cluster.tool("kubectl annotate nodes --all flannel.alpha.coreos.com/kube-subnet-manager-")?;
    cluster.install("--network 10.9.0.0/16")?;
    cluster.check_protected()?;
    for role in ["weft", "weft-network-policy"] {
        cluster.tool(&format!("kubectl delete clusterrole {role}"))?;
        wait_for("the permissions to be repaired", TIMEOUT, || {
            cluster.install("")?;
            cluster.tool(&format!("kubectl get clusterrole {role}"))
        })?;
        cluster.check_protected()?;
    }

    for flag in ["--no-network-policy", "--network-policy"] {
        cluster.install(flag)?;
        cluster.reboot(&[])?;
    }
    cluster.tool("kubectl set env -n kube-flannel daemonset/kube-flannel-ds FLANNELD_NETWORK_POLICY-")?;
    cluster.reboot(&["network-policy"]).map(drop)
}

#[test]
fn kube_chart_ends_protection_only_for_a_new_value() -> Result<()> {
    const ON: &str = "--force-conflicts --set backend.Type=wireguard,networkPolicy=true";
    const OFF: &str = "--force-conflicts --set backend.Type=vxlan,networkPolicy=false";
    let fabric = Fabric::new(&HOSTS[..1])?;
    let mut cluster = Kubernetes::new(&fabric)?;
    cluster.helm_upgrade("--install --take-ownership --set image=localhost/weft:1,network=10.9.0.0/16")?;
    cluster.edit_config_map()?;
    cluster.install("--network-policy")?;
    for flags in ["", "--reset-values"] {
        cluster.helm_upgrade(flags)?;
        cluster.check_protected()?;
    }
    cluster.reboot(&[])?;
    cluster.helm_upgrade(OFF)?;
    ensure!(cluster.config()?.contains("vxlan"));
    cluster.reboot(&[])?;

    // Helm now reuses the values of `OFF`.
    cluster.edit_config_map()?;
    let refusal = cluster.helm_upgrade("").err().context("an old value has ended encryption")?;
    ensure!(format!("{refusal:#}").contains("--set backend.Type=wireguard"), "{refusal:#}");
    cluster.helm_upgrade(ON)?;
    cluster.reboot(&[])?;

    // The previous revision has the acknowledgements of `OFF`.
    cluster.tool("helm rollback weft -n kube-flannel --force-conflicts")?;
    cluster.reboot(&BOTH)?;
    for command in cluster.reboot(&BOTH)? {
        cluster.cli(&command)?.ok()?;
    }
    wait_for_reports(|| cluster.cli("health --kube"), &[]).map(drop)
}
