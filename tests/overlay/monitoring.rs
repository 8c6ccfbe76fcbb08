//! Tests the shipped alerts and dashboard in a real Prometheus that scrapes real store members and overlayd
//! processes.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use overlay_api::containers::List;
use overlay_api::containers::file::Writer;
use serde_json::Value;
use weft_tests::cluster::{Cluster, Server};
use weft_tests::fabric::{Fabric, HOSTS, tcp_exchange};
use weft_tests::nodes::{CONFIG_KEY, Overlay};
use weft_tests::process::Process;
use weft_tests::volume::Volume;
use weft_tests::wait::{TIMEOUT, wait_for};
use weft_tests::{command, pki, programs};

const ALERTS: &str = include_str!("../../packaging/monitoring/weft-alerts.yml");
const DASHBOARD: &str = include_str!("../../packaging/monitoring/weft-dashboard.json");
const CONFIG: &str = r#"{"Network": "172.17.0.0/16", "Backend": {"Type": "vxlan", "Datapath": "rust"}}"#;
const CERTIFICATES: &str = "--hosts 192.168.31.63,192.168.31.65,192.168.31.66 --out . --key-algo ecdsa";

struct Prometheus<'f> {
    fabric: &'f Fabric,
    _process: Process,
    /// The alerts that have been seen to fire.
    fired: BTreeSet<&'static str>,
}

impl<'f> Prometheus<'f> {
    /// Starts Prometheus with the `for:` clauses removed from the rules, so that alerts fire immediately.
    fn start(fabric: &'f Fabric, dir: &Path) -> Result<Self> {
        let rules: Vec<&str> = ALERTS.lines().filter(|line| !line.trim_start().starts_with("for:")).collect();
        std::fs::write(dir.join("alerts.yml"), rules.join("\n"))?;
        let job = |name: &str, hosts: usize, port: u16| {
            let target = |host| format!("{{targets: ['{host}:{port}'], labels: {{host: '{host}'}}}}");
            let targets: Vec<String> = HOSTS[..hosts].iter().map(target).collect();
            format!("{{job_name: weft-{name}, static_configs: [{}]}}", targets.join(", "))
        };
        let store = job("store", 3, 2381);
        let overlayd = job("overlayd", 2, 2382);
        let settings = format!(
            "global: {{scrape_interval: 1s, evaluation_interval: 1s}}\nrule_files: [alerts.yml]\nscrape_configs: [{store}, {overlayd}]"
        );
        std::fs::write(dir.join("prometheus.yml"), settings)?;
        let mut prometheus = fabric.outside.command(programs::tool("prometheus")?)?;
        let flags = [
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=data",
            "--web.listen-address=127.0.0.1:9090",
        ];
        prometheus.current_dir(dir).args(flags);
        let process = Process::spawn("prometheus", prometheus, &dir.join("prometheus.log"))?;
        Ok(Self { fabric, _process: process, fired: BTreeSet::new() })
    }

    fn query(&self, query: &str) -> Result<Vec<Value>> {
        let mut promtool = self.fabric.outside.command(programs::tool("promtool")?)?;
        let output =
            command::run(promtool.args(["query", "instant", "-o", "json", "http://127.0.0.1:9090", query]))?;
        serde_json::from_str(output.ok()?).with_context(|| output.to_string())
    }

    fn firing(&self, alert: &str) -> Result<Vec<Value>> {
        self.query(&format!("ALERTS{{alertname='{alert}', alertstate='firing'}}"))
    }

    fn wait_until_inactive(&self, alert: &str) -> Result<()> {
        wait_for(&format!("{alert} to be inactive"), TIMEOUT, || {
            ensure!(self.firing(alert)?.is_empty());
            Ok(())
        })
    }

    /// Checks that `alert` is inactive before `fault` runs, and fires afterwards.
    fn fires(&mut self, alert: &'static str, fault: impl FnOnce() -> Result<()>) -> Result<()> {
        self.wait_until_inactive(alert)?;
        fault()?;
        wait_for(alert, TIMEOUT, || self.firing(alert)?.pop().context("it is not firing"))?;
        self.fired.insert(alert);
        Ok(())
    }
}

#[test]
fn each_alert_fires_only_for_its_fault_and_each_panel_has_data() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let dir = tempfile::tempdir()?;
    let volume = Volume::with_mib(1400)?;
    let file = |name: &str| dir.path().join(name).display().to_string();
    pki::init(dir.path(), CERTIFICATES)?;
    let mut store = Cluster::on_fabric(&fabric, Server::Weft, dir.path())?;
    store.members[2].set_flag("data-dir", &volume.path().join("data").display().to_string())?;
    for (member, host) in store.members.iter_mut().zip(HOSTS) {
        member.push_flag(&format!("--listen-metrics-urls=http://{host}:2381"));
    }
    store.start()?;
    let cli = |args: &[&str]| {
        let mut cli = fabric.hosts[0].ns.command(programs::ours("cli")?)?;
        cli.args(args);
        command::run(&mut cli)?.ok().map(drop)
    };
    cli(&["kv", "put", CONFIG_KEY, CONFIG])?;
    cli(&["backup", "rotate", &file("backups")])?;
    let mut list = Writer::new(Path::new(&file("list.json")))?;
    list.write(&List::default())?;
    let flags = [
        format!("-etcd-endpoints=https://{}:2379", HOSTS[0]),
        format!("-etcd-cafile={}", file("ca.pem")),
        format!("-etcd-certfile={}", file("overlay.pem")),
        format!("-etcd-keyfile={}", file("overlay-key.pem")),
        format!("-containers-file={}", file("list.json")),
    ];
    let mut flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    flags.extend(["-healthz-port=2382", "-dns", "-dns-upstream=192.168.31.1"]);
    let mut overlay = Overlay::with_store(&fabric, store)?;
    let mut nodes = [overlay.node(0, &flags)?, overlay.node(1, &flags)?];
    let containers = [nodes[0].container("box0")?, nodes[1].container("box1")?];
    let mut prometheus = Prometheus::start(&fabric, dir.path())?;

    let dashboard: Value = serde_json::from_str(DASHBOARD)?;
    for panel in dashboard["panels"].as_array().context("no panels")? {
        let query = panel["targets"][0]["expr"].as_str().context("no query")?;
        let query = query.replace("$cluster", ".*").replace("$__rate_interval", "1m");
        wait_for(&query, TIMEOUT, || {
            tcp_exchange(&containers[0].ns, &containers[1].ns, containers[1].address)?;
            cli(&["kv", "put", "key", "value"])?;
            let found = prometheus.query(&query)?;
            ensure!(!found.is_empty() && found.iter().all(|sample| sample["value"][1] != "NaN"), "{found:?}");
            Ok(())
        })?;
    }
    wait_for("a healthy cluster without alerts", TIMEOUT, || {
        let up = prometheus.query("up == 1")?;
        let firing = prometheus.query("ALERTS")?;
        ensure!(up.len() == 5 && firing.is_empty(), "{up:?} {firing:?}");
        Ok(())
    })?;

    let socket = overlay.file(&format!("{}/overlayd.sock", HOSTS[0])).display().to_string();
    let pause = || cli(&["overlay", "datapath", "--socket", &socket, "--pause", "10m"]);
    prometheus.fires("WeftShortcutOff", || wait_for("the pause", TIMEOUT, pause))?;
    prometheus.fires("WeftBackupOld", || cli(&["kv", "put", "/weft/backup", "1700000000 web1:/old.db"]))?;
    prometheus.fires("WeftProblem", || cli(&["overlay", "config", "Backend.Port=4789"]))?;
    // The alert must resolve without a restart.
    cli(&["kv", "put", CONFIG_KEY, CONFIG])?;
    prometheus.fires("WeftProtectionEnded", || {
        for config in [&CONFIG.replacen('{', r#"{"Isolate": true, "#, 1), CONFIG] {
            cli(&["kv", "put", CONFIG_KEY, config])?;
            nodes[0].stop()?;
            nodes[0].start()?;
        }
        Ok(())
    })?;
    cli(&["overlay", "acknowledge", "isolation"])?;
    prometheus.wait_until_inactive("WeftProtectionEnded")?;
    prometheus.fires("WeftProblem", || fabric.hosts[1].ns.sysctl("net/ipv4/ip_forward", "0"))?;
    prometheus.fires("WeftNamesFail", || {
        drop(list);
        std::fs::remove_file(file("list.json")).or(Ok(()))
    })?;
    prometheus.fires("WeftOverlaydDown", || nodes[1].kill9())?;
    prometheus.fires("WeftDiskLow", || volume.fill(900 << 20))?;
    prometheus.fires("WeftAlarm", || volume.clear().and_then(|()| volume.fill(8 << 20)))?;
    let short_expiry = format!("{CERTIFICATES} --reuse-ca --force --expiry 243h");
    prometheus.fires("WeftCertificateExpires", || pki::init(dir.path(), &short_expiry))?;
    prometheus.fires("WeftMemberDown", || overlay.store.members[2].kill9())?;
    prometheus.fires("WeftNoMajority", || overlay.store.members[1].kill9())?;
    let all: BTreeSet<&str> =
        ALERTS.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    ensure!(prometheus.fired == all, "no fault for {:?}", all.difference(&prometheus.fired));
    Ok(())
}
