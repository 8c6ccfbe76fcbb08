//! The clusters of the `idle` benchmark: three store hosts and some workers, each a network namespace with
//! real daemons.

use std::fmt::Write as _;
use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use overlay_api::containers::List;
use overlay_api::containers::file::Writer;
use serde::Serialize;
use serde_json::json;
use tempfile::TempDir;
use weft_tests::cluster::{Cluster, Server};
use weft_tests::fabric::{Fabric, HOSTS, Host};
use weft_tests::nodes::CONFIG_KEY;
use weft_tests::process::{CPU_TICK, Process};
use weft_tests::tutorial::{ENDPOINTS, make_certificates};
use weft_tests::tutorial_hosts::SubnetEnv;
use weft_tests::wait::TIMEOUT;
use weft_tests::{command, pki, programs};

pub(super) const MEMBERS: usize = HOSTS.len();
const CONFIG: &str = r#"{"Network": "10.77.0.0/16", "Backend": {"Type": "vxlan", "Datapath": "rust"}}"#;

#[derive(Clone, Copy)]
pub(super) struct Rival<'a> {
    pub flanneld: &'a Path,
    pub etcd: Option<&'a Path>,
}

/// What a host has used so far.
#[derive(Serialize)]
pub(super) struct Usage {
    pub sent_bytes: f64,
    pub cpu_s: f64,
}

pub(super) struct Underlay {
    workers: Vec<Host>,
    /// The LAN, which lists only the store hosts.
    fabric: Fabric,
}

impl Underlay {
    pub(super) fn new(workers: u8) -> Result<Self> {
        let workers = (0..workers).map(|number| Ipv4Addr::new(192, 168, 31, 100 + number));
        let addresses: Vec<_> = HOSTS.into_iter().chain(workers).collect();
        let mut fabric = Fabric::new(&addresses)?;

        // All namespaces share one limit of about 1,000 neighbours, which does not apply to permanent
        // entries.
        let mac = |address: &Ipv4Addr| format!("02:00:00:00:00:{:02x}", address.octets()[3]);
        for host in &fabric.hosts {
            let mut batch = format!("link set eth0 address {}\n", mac(&host.address));
            for address in &addresses {
                writeln!(batch, "neighbour replace {address} lladdr {} dev eth0", mac(address))?;
            }
            host.ns.run_with_input("ip", &["-batch", "-"], &batch)?;
        }
        Ok(Self { workers: fabric.hosts.split_off(MEMBERS), fabric })
    }

    fn hosts(&self) -> impl Iterator<Item = &Host> {
        self.fabric.hosts.iter().chain(&self.workers)
    }
}

pub(super) struct IdleCluster<'a> {
    underlay: &'a Underlay,
    rival: Option<Rival<'a>>,
    daemons: Vec<Process>,
    /// overlayd trusts a container list only while its writer exists.
    lists: Vec<Writer>,
    store: Cluster<'a>,
    dir: TempDir,
}

impl<'a> IdleCluster<'a> {
    pub(super) fn start(underlay: &'a Underlay, rival: Option<Rival<'a>>) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        make_certificates(dir.path())?;
        pki::issue(dir.path(), "client", "DNS:client")?;
        let server = if rival.is_some() { Server::Debian } else { Server::Weft };
        let mut store = Cluster::on_fabric(&underlay.fabric, server, dir.path())?;
        if let Some(etcd) = rival.and_then(|rival| rival.etcd) {
            store.members.iter_mut().for_each(|member| member.set_program(etcd.to_owned()));
        }
        store.start()?;

        let mut cluster = Self { underlay, rival, daemons: Vec::new(), lists: Vec::new(), store, dir };
        // flanneld reads the v2 or the v3 keyspace, depending on its version.
        cluster.store.members[0].endpoint().set(CONFIG_KEY, CONFIG)?;
        if rival.is_some() {
            cluster.cli(&["kv", "put", CONFIG_KEY, CONFIG])?;
        }
        underlay.hosts().try_for_each(|host| cluster.start_daemon(host))?;
        Ok(cluster)
    }

    fn start_daemon(&mut self, host: &Host) -> Result<()> {
        let dir = self.dir.path().join(host.address.to_string());
        fs::create_dir(&dir)?;
        let [env_file, list_file] = ["subnet.env", "list.json"].map(|name| dir.join(name));
        let mut list = Writer::new(&list_file)?;
        list.write(&List::default())?;

        let program =
            self.rival.map_or_else(|| programs::ours("overlayd"), |rival| Ok(rival.flanneld.to_owned()))?;
        let mut command = host.ns.command(program)?;
        command
            .args(["-iface=eth0", "-ip-masq", "-etcd-endpoints", ENDPOINTS, "-subnet-file"])
            .arg(&env_file);
        command.current_dir(self.dir.path());
        command.args(["-etcd-cafile=ca.pem", "-etcd-certfile=client.pem", "-etcd-keyfile=client-key.pem"]);
        if self.rival.is_none() {
            command.args(["-dns", "-names-resolv-conf=/dev/null", "-containers-file"]).arg(&list_file);
        }
        let mut daemon = Process::spawn("the network daemon", command, &dir.join("log"))?;
        let env = daemon.wait_until("subnet.env", TIMEOUT, |_| SubnetEnv::read(&env_file))?;
        host.add_docker0(&env.bip, env.mtu)?;

        let replica = json!({
            "id": format!("web-{}", self.daemons.len()),
            "runtime": "docker",
            "compose": {"project": "shop", "service": "web", "replica": 1},
            "networks": [{"name": "weft", "addresses": [Ipv4Addr::from_bits(env.base.to_bits() + 2)]}],
        });
        list.write(&List::new(vec![serde_json::from_value(replica)?], Vec::new()))?;
        self.lists.push(list);
        self.daemons.push(daemon);
        Ok(())
    }

    /// Gives the replicas a service address, which makes every overlayd check all other hosts.
    pub(super) fn add_service(&self) -> Result<()> {
        if self.rival.is_some() {
            return Ok(());
        }
        self.cli(&["service", "add", "web.shop"])
    }

    fn cli(&self, args: &[&str]) -> Result<()> {
        let mut cli = self.underlay.fabric.outside.command(programs::ours("cli")?)?;
        cli.env("WEFT_ENDPOINTS", ENDPOINTS).current_dir(self.dir.path());
        cli.envs([
            ("WEFT_CA_FILE", "ca.pem"),
            ("WEFT_CERT_FILE", "client.pem"),
            ("WEFT_KEY_FILE", "client-key.pem"),
        ]);
        command::run(cli.args(args))?.ok().map(drop)
    }

    /// Returns the usage of each host, beginning with the store hosts.
    pub(super) fn usage(&mut self) -> Result<Vec<Usage>> {
        let mut all = Vec::new();
        for (index, daemon) in self.daemons.iter_mut().enumerate() {
            let mut cpu_s = cpu_seconds(daemon)?;
            if let Some(member) = self.store.members.get_mut(index) {
                cpu_s += cpu_seconds(member.process()?)?;
            }

            let devices = fs::read_to_string(format!("/proc/{}/net/dev", daemon.pid()))?;
            let sent =
                devices.lines().find_map(|line| line.trim().strip_prefix("eth0:")?.split_whitespace().nth(8));
            all.push(Usage { sent_bytes: sent.context("the host has no eth0")?.parse()?, cpu_s });
        }
        Ok(all)
    }
}

/// Returns the CPU time of a process and of its finished children, such as `iptables`.
fn cpu_seconds(process: &mut Process) -> Result<f64> {
    ensure!(process.is_running()?, "{} has exited: {}", process.name(), process.log_tail());

    let stat = fs::read_to_string(format!("/proc/{}/stat", process.pid()))?;
    let (_, fields) = stat.rsplit_once(')').context("the process has no name")?;
    // These are `utime`, `stime`, `cutime` and `cstime`.
    let ticks = fields.split_whitespace().skip(11).take(4).map(str::parse::<f64>).sum::<Result<f64, _>>()?;
    Ok(ticks * CPU_TICK.as_secs_f64())
}
