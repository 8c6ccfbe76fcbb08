//! A test fixture for [`crate::monitoring`]: three hosts with a store member and overlayd each, the means to
//! inject faults into them, and a real Prometheus that scrapes them.

use std::net::UdpSocket;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};
use overlay_api::containers::List;
use overlay_api::containers::file::Writer;
use serde_json::{Value, json};
use weft_tests::cluster::{Cluster, Server};
use weft_tests::command::Output;
use weft_tests::fabric::{Container, Fabric, HOSTS};
use weft_tests::nodes::{CONFIG_KEY, Node, Overlay};
use weft_tests::ns::Namespace;
use weft_tests::process::Process;
use weft_tests::volume::{Frozen, Volume};
use weft_tests::wait::{SOON, TIMEOUT, wait_for};
use weft_tests::{command, pki, programs};

pub(crate) const ALERTS: &str = include_str!("../../packaging/monitoring/weft-alerts.yml");
pub(crate) const CONFIG: &str =
    r#"{"Network": "172.17.0.0/16", "Backend": {"Type": "vxlan", "Datapath": "rust"}}"#;
pub(crate) const CERTIFICATES: &str =
    "--hosts 192.168.31.63,192.168.31.65,192.168.31.66 --out . --key-algo ecdsa";
/// The index of the host that gets the faults.
pub(crate) const FAULTY: usize = 1;
/// The MAC address of the machine that takes the faulty host's address.
pub(crate) const TWIN_MAC: &str = "02:00:00:00:00:99";

pub(crate) struct MonitoredCluster<'f> {
    /// This field comes first, because a member cannot be killed while its disk is frozen.
    pub(crate) frozen: Option<Frozen<'f>>,
    pub(crate) fabric: &'f Fabric,
    pub(crate) dir: &'f Path,
    /// The disk of the faulty host's member.
    pub(crate) volume: &'f Volume,
    pub(crate) nodes: Vec<Node<'f>>,
    pub(crate) containers: Vec<Container>,
    pub(crate) overlay: Overlay<'f>,
    pub(crate) prometheus: Prometheus<'f>,
    pub(crate) list: Option<Writer>,
    upstream: Option<Process>,
    twin: Namespace,
}

impl<'f> MonitoredCluster<'f> {
    pub(crate) fn start(fabric: &'f Fabric, dir: &'f Path, volume: &'f Volume) -> Result<Self> {
        pki::init(dir, CERTIFICATES)?;
        let mut store = Cluster::on_fabric(fabric, Server::Weft, dir)?;
        store.members[FAULTY].set_flag("data-dir", &volume.path().join("data").display().to_string())?;
        for (member, host) in store.members.iter_mut().zip(HOSTS) {
            member.push_flag(&format!("--listen-metrics-urls=http://{host}:2381"));
            member.push_flag("--client-cert-auth");
        }
        store.start()?;
        let mut cluster = Self {
            frozen: None,
            fabric,
            dir,
            volume,
            nodes: Vec::new(),
            containers: Vec::new(),
            overlay: Overlay::with_store(fabric, store)?,
            prometheus: Prometheus::start(fabric, dir)?,
            list: None,
            upstream: None,
            twin: Namespace::new("twin")?,
        };
        cluster.put(CONFIG_KEY, CONFIG)?;
        cluster.back_up()?;
        cluster.write_list()?;
        cluster.start_upstream()?;
        let file = |flag: &str, name: &str| format!("-{flag}={}", dir.join(name).display());
        let flags = [
            format!("-etcd-endpoints=https://{}:2379", HOSTS[0]),
            file("etcd-cafile", "ca.pem"),
            file("etcd-certfile", "overlay.pem"),
            file("etcd-keyfile", "overlay-key.pem"),
            file("containers-file", "list.json"),
        ];
        let mut flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        flags.extend(["-healthz-port=2382", "-dns", "-dns-upstream=192.168.31.1"]);
        for host in 0..HOSTS.len() {
            let node = cluster.overlay.node(host, &flags)?;
            cluster.containers.push(node.container(&format!("box{host}"))?);
            cluster.nodes.push(node);
        }
        Ok(cluster)
    }

    /// Returns a command that runs on a host, with the settings that `cli` needs.
    fn command(&self, host: usize, program: &Path) -> Result<Command> {
        let mut command = self.fabric.hosts[host].ns.command(program)?;
        command.env("WEFT_ENDPOINTS", format!("https://{}:2379", HOSTS[0]));
        for (name, file) in [("CA", "ca.pem"), ("CERT", "admin.pem"), ("KEY", "admin-key.pem")] {
            command.env(format!("WEFT_{name}_FILE"), self.dir.join(file));
        }
        Ok(command)
    }

    pub(crate) fn cli(&self, args: &[&str]) -> Result<Output> {
        command::run(self.command(0, &programs::ours("cli")?)?.args(args))
    }

    /// Runs a command line on the faulty host, in the directory of the certificates, as if a user had pasted
    /// it.
    pub(crate) fn paste(&self, line: &str) -> Result<()> {
        let cli = programs::ours("cli")?;
        let path =
            format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", cli.parent().context("no directory")?.display());
        let mut shell = self.command(FAULTY, Path::new("/bin/sh"))?;
        command::run(shell.current_dir(self.dir).env("PATH", path).args(["-ec", line]))?.ok().map(drop)
    }

    pub(crate) fn put(&self, key: &str, value: &str) -> Result<()> {
        // An earlier fault may have caused an election.
        wait_for("a write", TIMEOUT, || self.cli(&["kv", "put", key, value])?.ok().map(drop))
    }

    pub(crate) fn back_up(&self) -> Result<()> {
        self.paste("cli backup rotate backups")
    }

    pub(crate) fn write_list(&mut self) -> Result<()> {
        self.list.insert(Writer::new(&self.dir.join("list.json"))?).write(&List::default())?;
        Ok(())
    }

    /// Lists replicas of `web.shop` on each of the three hosts, which share one list.
    pub(crate) fn list_replicas(&mut self, running: u32, restarting: usize) -> Result<()> {
        let replica = |number| {
            let compose = json!({"project": "shop", "service": "web", "replica": number});
            let networks = json!([{"name": "host", "addresses": []}]);
            serde_json::from_value(json!({
                "id": format!("web{number}"),
                "runtime": "docker",
                "compose": compose,
                "networks": networks,
            }))
        };
        let list = List::new((1..=running).map(replica).collect::<Result<_, _>>()?, Vec::new());
        let list = list.with_restarting(vec!["web.shop".parse()?; restarting]);
        Ok(self.list.as_mut().context("no list")?.write(&list)?)
    }

    /// Gives the project `shop` data on the faulty host, and reports the outcome of its backup.
    pub(crate) fn report_backup(&mut self, failure: Option<&str>) -> Result<()> {
        let ledger =
            json!({"version": 1, "data": {"shop_data": {"current": {HOSTS[FAULTY].to_string(): ""}}}});
        let key = "/coreos.com/network/names/+registry/+deployment/shop";
        self.put(key, &json!({"ledger": ledger}).to_string())?;

        let status = json!({"host": HOSTS[FAULTY].to_string(), "due_s": i64::MAX, "failure": failure});
        let list = serde_json::from_value(json!({"containers": [], "backups": {"shop": status}}))?;
        Ok(self.list.as_mut().context("no list")?.write(&list)?)
    }

    pub(crate) fn start_upstream(&mut self) -> Result<()> {
        self.upstream = Some(crate::dns::name_server(&self.overlay, &self.fabric.outside, "--local=/test/")?);
        Ok(())
    }

    /// Stops the upstream DNS server, and then looks up external names in a container of the faulty host.
    pub(crate) fn stop_upstream(&mut self) -> Result<()> {
        self.upstream.take().context("it is not running")?.kill9()?;
        let socket = self.containers[FAULTY].ns.enter(|| UdpSocket::bind("0.0.0.0:0"))??;
        socket.connect((self.nodes[FAULTY].env.bip.trim_end_matches("/24"), 53))?;
        socket.set_read_timeout(Some(SOON))?;
        for _ in 0..3 {
            socket.send(b"\0\0\x01\0\0\x01\0\0\0\0\0\0\x03www\x04test\0\0\x01\0\x01")?;
            socket.recv(&mut [0; 512])?;
        }
        Ok(())
    }

    /// Restarts the faulty host's overlayd.
    pub(crate) fn restart(&mut self) -> Result<()> {
        self.nodes[FAULTY].stop()?;
        self.nodes[FAULTY].start()
    }

    /// Restarts the faulty host's overlayd with a clock that is `ahead_s` seconds ahead.
    pub(crate) fn restart_with_clock(&mut self, ahead_s: i64) -> Result<()> {
        let node = &mut self.nodes[FAULTY];
        node.stop()?;
        node.set_clock(ahead_s)?;
        // With an earlier time, the store's certificate is not valid yet, and overlayd does not become ready.
        if ahead_s < 0 { node.spawn() } else { node.start() }
    }

    /// Makes the switch drop those tunnel packets to the faulty host that match an nftables expression.
    pub(crate) fn drop_tunnel_packets(&self, expression: &str) -> Result<()> {
        self.fabric.outside.nft(&format!(
            "table bridge fault {{ chain forward {{ type filter hook forward priority 0; \
             ip daddr {} udp dport 8472 {expression} drop; }}; }}",
            HOSTS[FAULTY]
        ))
    }

    pub(crate) fn repair_network(&self) -> Result<()> {
        self.fabric.outside.nft("delete table bridge fault")
    }

    /// Connects another machine with the faulty host's address. The `misled` hosts send their packets to it.
    pub(crate) fn add_twin(&self, misled: &[usize]) -> Result<()> {
        self.pin_neighbours(misled)?;
        let twin = self.twin.name();
        self.fabric.outside.ip(&format!(
            "link add twin up master br0 type veth peer name eth0 address {TWIN_MAC} netns {twin}"
        ))?;
        self.twin.ip(&format!("address add {}/24 dev eth0", HOSTS[FAULTY]))?;
        self.twin.ip("link set eth0 up").map(drop)
    }

    pub(crate) fn remove_twin(&self) -> Result<()> {
        self.twin.ip("link del eth0")?;
        self.pin_neighbours(&[])
    }

    /// Fixes the ARP entries for the faulty host, which would otherwise depend on which machine answers
    /// first.
    fn pin_neighbours(&self, misled: &[usize]) -> Result<()> {
        let mac_of = |ns: &Namespace, device: &str| {
            let link: Value = serde_json::from_str(&ns.ip(&format!("-j link show {device}"))?)?;
            link[0]["address"].as_str().map(str::to_owned).context("no MAC address")
        };
        let pin = |ns: &Namespace, device: &str, mac: &str| {
            ns.ip(&format!("neigh replace {} lladdr {mac} dev {device}", HOSTS[FAULTY]))
        };
        let Fabric { hosts, outside } = self.fabric;
        // A bridge would otherwise adopt the address of a new port.
        outside.ip(&format!("link set br0 address {}", mac_of(outside, "br0")?))?;
        let real = mac_of(&hosts[FAULTY].ns, "eth0")?;
        pin(outside, "br0", &real)?;
        for host in (0..hosts.len()).filter(|host| *host != FAULTY) {
            pin(&hosts[host].ns, "eth0", if misled.contains(&host) { TWIN_MAC } else { &real })?;
        }
        Ok(())
    }
}

pub(crate) struct Prometheus<'f> {
    fabric: &'f Fabric,
    _process: Process,
}

impl<'f> Prometheus<'f> {
    /// Starts Prometheus with the `for:` clauses removed from the rules, so that alerts fire immediately.
    pub(crate) fn start(fabric: &'f Fabric, dir: &Path) -> Result<Self> {
        let rules: Vec<&str> = ALERTS.lines().filter(|line| !line.trim_start().starts_with("for:")).collect();
        // Other tests may keep the disk busy, so only a stalled disk counts as slow.
        std::fs::write(dir.join("alerts.yml"), rules.join("\n").replace(">= 0.03", ">= 3"))?;
        let job = |name: &str, port: u16, label: &str| {
            let target = |host| format!("{{targets: ['{host}:{port}'], labels: {{{label}: '{host}'}}}}");
            let targets: Vec<String> = HOSTS.iter().map(target).collect();
            format!("{{job_name: weft-{name}, static_configs: [{}]}}", targets.join(", "))
        };
        // `cli cluster up --metrics` prints these jobs and labels.
        let store = job("etcd", 2381, "instance");
        let overlayd = job("overlayd", 2382, "host");
        let settings = format!(
            "global: {{scrape_interval: 1s, evaluation_interval: 1s}}\nrule_files: [alerts.yml]\n\
             scrape_configs: [{store}, {overlayd}]"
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
        Ok(Self { fabric, _process: process })
    }

    pub(crate) fn query(&self, query: &str) -> Result<Vec<Value>> {
        let mut promtool = self.fabric.outside.command(programs::tool("promtool")?)?;
        let output =
            command::run(promtool.args(["query", "instant", "-o", "json", "http://127.0.0.1:9090", query]))?;
        serde_json::from_str(output.ok()?).with_context(|| output.to_string())
    }
}
