//! Runs the store commands from the manual's code blocks against real members, at the manual's addresses and
//! without TLS. Except in the quota test, the store also serves an encrypted overlay network with containers.

use std::fmt::Display;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use tempfile::TempDir;
use weft_tests::cluster::{Cluster, Server};
use weft_tests::fabric::{Container, Fabric, HOSTS, ping};
use weft_tests::manual::{Block, block};
use weft_tests::nodes::{CONFIG_KEY, Node, Overlay};
use weft_tests::process::Process;
use weft_tests::testbed::WIREGUARD;
use weft_tests::wait::{TIMEOUT, etcdctl_timeouts, wait_for};
use weft_tests::{command, programs};

const OURS: &str = "192.168.31.63";
const OTHER: &str = "192.168.31.10";

/// The environment of a user who follows the manual: a host with the addresses `OURS` and `OTHER`, on which
/// `cli` defaults to `OURS`, and two hosts for containers.
struct UserEnv {
    fabric: Fabric,
    dir: TempDir,
}

impl UserEnv {
    fn new() -> Result<Self> {
        let fabric = Fabric::new(&HOSTS[1..])?;
        for address in [OURS, OTHER] {
            fabric.outside.ip(&format!("address add {address}/32 dev br0"))?;
        }
        Ok(Self { fabric, dir: TempDir::new()? })
    }

    fn shell(&self, lines: impl Display) -> Result<Command> {
        let mut bash = self.fabric.outside.command(programs::tool("bash")?)?;
        let path = programs::directory()?.display();
        bash.args(["-ec", &format!("PATH={path}:$PATH\n{lines}")]).current_dir(self.dir.path());
        bash.env("WEFT_ENDPOINTS", format!("http://{OURS}:2379")).env("no_proxy", "*");
        Ok(bash)
    }

    fn run_script(&self, lines: impl Display) -> Result<String> {
        Ok(command::run(&mut self.shell(lines)?)?.ok()?.to_owned())
    }

    /// Runs commands that are not retried, with longer etcdctl timeouts in case the store stalls.
    fn run_once(&self, lines: impl Display) -> Result<String> {
        let timeouts = etcdctl_timeouts("3").join(" ");
        self.run_script(format!("etcdctl() {{ command etcdctl {timeouts} \"$@\"; }}\n{lines}"))
    }

    fn spawn(&self, name: &str, line: &str) -> Result<Process> {
        Process::spawn(
            name,
            self.shell(format!("exec {line}"))?,
            &self.dir.path().join(format!("{name}.log")),
        )
    }

    /// Runs the commands repeatedly until their output contains `expected`.
    fn wait_for_output(&self, lines: &str, expected: &str) -> Result<()> {
        wait_for(expected, TIMEOUT, || {
            let output = self.run_script(lines)?;
            ensure!(output.contains(expected), "{lines}: {output}");
            Ok(())
        })
    }
}

fn without_tls(block: Block) -> Result<Block> {
    block.with("https:", "http:")
}

/// The store's clients: two hosts with WireGuard, and a container on each.
struct Network<'r> {
    env: &'r UserEnv,
    /// The store address that the hosts use.
    address: &'static str,
    nodes: [Node<'r>; 2],
    containers: [Container; 2],
    overlay: Overlay<'r>,
}

fn endpoints(address: &str) -> String {
    format!("-etcd-endpoints=http://{address}:2379")
}

impl<'r> Network<'r> {
    fn start(env: &'r UserEnv, mut store: Cluster<'r>, address: &'static str) -> Result<Self> {
        store.start()?;
        let config = format!(r#"{{"Network": "172.17.0.0/16", "Backend": {WIREGUARD}}}"#);
        env.wait_for_output(
            &format!("cli --endpoints http://{address}:2379 kv put {CONFIG_KEY} '{config}'"),
            "OK",
        )?;
        let overlay = Overlay::with_store(&env.fabric, store)?;
        let flag = endpoints(address);
        let nodes = [overlay.node(0, &[&flag])?, overlay.node(1, &[&flag])?];
        let containers = [nodes[0].container("box0")?, nodes[1].container("box1")?];
        let network = Self { env, address, nodes, containers, overlay };
        network.assert_connected().map(|()| network)
    }

    fn assert_connected(&self) -> Result<()> {
        let [from, to] = &self.containers;
        wait_for("an echo between containers", TIMEOUT, || ping(&from.ns, to.address, 56))?;
        let mesh = format!("cli ping-mesh --endpoints http://{}:2379", self.address);
        self.env.wait_for_output(&mesh, "packets were seen encrypted on 2 of 2 paths")
    }

    /// Stops `cli migrate` as the manual describes, and restarts the clients with the store at `address`.
    fn switch(&mut self, mut migrating: Process, address: &'static str) -> Result<()> {
        migrating.wait_for_log("Following the changes of the old store", TIMEOUT)?;
        self.nodes.iter_mut().try_for_each(Node::stop)?;
        migrating.signal(Signal::SIGINT)?;
        let status = migrating.wait_exit(TIMEOUT)?;
        ensure!(status.success() && migrating.log().contains("Everything is copied"), "{}", migrating.log());
        self.address = address;
        self.nodes.iter_mut().try_for_each(|node| node.start_with(&[&endpoints(address)]))?;
        self.assert_connected()
    }
}

#[test]
#[ignore = "needs root, etcd and wireguard-go: tests/run"]
fn documented_migration_from_etcd_and_back_works() -> Result<()> {
    let env = UserEnv::new()?;
    let old = Cluster::single(&env.fabric.outside, Server::Debian, OTHER)?;
    let old_data = old.members[0].data_dir.display().to_string();
    let mut ours = Cluster::single(&env.fabric.outside, Server::Weft, OURS)?;
    let etcd = format!("cli --endpoints http://{OTHER}:2379");
    let mut network = Network::start(&env, old, OTHER)?;
    env.run_once(format!("{etcd} kv put early 1"))?;
    let flag = |name| anyhow::Ok(format!("--{name}={} ", ours.members[0].flag(name).context(name)?));
    let flags = ["name", "data-dir", "initial-advertise-peer-urls", "initial-cluster"].map(flag);
    let flags = flags.into_iter().collect::<Result<String>>()?;
    env.run_once(
        without_tls(block("docs/install/live-migration.md#steps", 0)?)?.with("--name=etcd01 ...", &flags)?,
    )?;
    env.run_once(format!("{etcd} kv put late 2"))?;
    let [migrate, _systemctl] = without_tls(block("docs/install/live-migration.md#steps", 1)?)?.commands()?;
    let mut migrating = env.spawn("migrate", &migrate)?;
    migrating.wait_for_log("waiting for it", TIMEOUT)?;
    ours.start()?;
    // The clients stay with etcd, so that the next block can copy again.
    network.switch(migrating, OTHER)?;
    env.wait_for_output("cli kv get '' --prefix", "early\n1\nlate\n2\n")?;

    env.run_once(format!("{etcd} set /_registry/a 3; {etcd} set /jobs/_locks/b 4"))?;
    let [dump, migrate] = without_tls(block("docs/install/live-migration.md#v2-keys", 0)?)?
        .with("/var/lib/etcd/default", &old_data)?
        .commands()?;
    env.wait_for_output(&dump, "/jobs/_locks")?;
    network.switch(env.spawn("hidden", &migrate)?, OURS)?;
    env.wait_for_output("cli get /_registry/a; cli get /jobs/_locks/b", "3\n4\n")?;

    network.overlay.store.members[0].kill9()?;
    let mut new = Cluster::single(&env.fabric.outside, Server::Debian, OTHER)?;
    let [save, restore, migrate] =
        without_tls(block("docs/reference/backups.md#moving-data-to-and-from-etcd", 0)?)?
            .with("etcd01", &new.members[0].name)?
            .with("/var/lib/etcd/default", &new.members[0].data_dir.display().to_string())?
            .commands()?;
    env.run_once(format!("cli set /v2 5\n{save}\n{restore}\ncli kv put last 6"))?;
    let migrating = env.spawn("back", &migrate)?;
    new.start()?;
    network.switch(migrating, OTHER)?;
    env.wait_for_output(
        &format!("{etcd} kv get '' --prefix; {etcd} get /v2"),
        "early\n1\nlast\n6\nlate\n2\n5\n",
    )
}

#[test]
#[ignore = "needs root and jq: tests/run"]
fn documented_commands_clear_the_quota_alarm() -> Result<()> {
    let env = UserEnv::new()?;
    let mut cluster = Cluster::in_namespace(&env.fabric.outside, Server::Weft, OURS, 3)?;
    cluster.members.iter_mut().for_each(|member| member.push_flag("--quota-backend-bytes=1000000"));
    cluster.start()?;
    env.wait_for_output("cli kv put a $(printf %0100000d 0) || true; cli alarm list", "NOSPACE")?;
    env.run_once(block("docs/troubleshooting/disk.md#storage-quota-exceeded", 0)?)?;
    env.wait_for_output("cli kv put b 1", "OK")
}

#[test]
#[ignore = "needs root, curl, etcdctl and wireguard-go: tests/run"]
fn the_examples_of_the_reference_work() -> Result<()> {
    let env = UserEnv::new()?;
    let store = block("docs/reference/store.md#store", 0)?.with("/var/lib/store", "n1")?.command()?;
    let store = env.spawn("n1", &store)?;
    env.wait_for_output("cli health --endpoints http://localhost:2379", "cluster is healthy")?;
    drop(store);

    let mut cluster = Cluster::single(&env.fabric.outside, Server::Weft, OURS)?;
    cluster.members[0].set_flag("listen-client-urls", "http://0.0.0.0:2379")?;
    let network = Network::start(&env, cluster, OURS)?;
    let [set, wait] = block("docs/reference/etcd-v2.md#the-v2-api", 0)?.commands()?;
    env.wait_for_output(&set, r#""value":"hello""#)?;
    // This command exits once it has printed a change.
    let waiting = env.spawn("wait", &wait)?;
    wait_for("the next change", TIMEOUT, || {
        env.run_once(&set)?;
        ensure!(waiting.log().contains("prevNode"), "{}", waiting.log());
        Ok(())
    })?;
    env.run_once(block("docs/reference/etcd-v3.md#the-v3-api", 0)?)?;
    let [range, watch] = block("docs/reference/etcd-v3.md#json-over-http", 0)?.commands()?;
    env.wait_for_output(&range, r#""value":"aGVsbG8=""#)?;
    env.spawn("watch", &watch)?.wait_for_log(r#""created":true"#, TIMEOUT)?;
    network.assert_connected()
}

#[test]
#[ignore = "needs root and wireguard-go: tests/run"]
fn members_find_each_other_as_the_reference_says() -> Result<()> {
    let env = UserEnv::new()?;
    let network = Network::start(&env, Cluster::single(&env.fabric.outside, Server::Weft, OTHER)?, OTHER)?;
    let page = block("docs/reference/store.md#cluster-discovery", 0)?;
    let [size, _] = page.commands()?;
    env.run_once(size)?;
    let start = |number: usize| {
        let [client, peer] = [2379, 2380].map(|port| format!("http://{OURS}:{}", port + 10 * number));
        let member_args = format!(
            "m{number} --listen-client-urls={client} --advertise-client-urls={client} \
             --listen-peer-urls={peer} --initial-advertise-peer-urls={peer}"
        );
        let [_, store] = page.clone().with("etcd01 ...", &member_args)?.commands()?;
        env.spawn(&format!("m{number}"), &store)
    };
    let _members = (0..3).map(start).collect::<Result<Vec<_>>>()?;
    env.wait_for_output("cli health | grep -c 'got healthy result'", "3")?;
    network.assert_connected()
}
