//! The manual's commands that concern only the store, on real members at the manual's addresses, without TLS.

use std::fmt::Display;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use tempfile::TempDir;
use weft_tests::cluster::{Cluster, Server};
use weft_tests::manual::{Block, block};
use weft_tests::ns::Namespace;
use weft_tests::process::Process;
use weft_tests::wait::{PATIENCE, wait_for};
use weft_tests::{command, programs};

const OURS: &str = "192.168.31.63";
const OTHER: &str = "192.168.31.10";

/// A host with both addresses, on which `cli` is set up for the first.
struct Reader {
    ns: Namespace,
    dir: TempDir,
}

impl Reader {
    fn new() -> Result<Self> {
        let ns = Namespace::new("reader")?;
        for address in [OURS, OTHER] {
            ns.ip(&format!("address add {address}/32 dev lo"))?;
        }
        Ok(Self { ns, dir: TempDir::new()? })
    }

    fn shell(&self, lines: impl Display) -> Result<Command> {
        let mut bash = self.ns.command(programs::tool("bash")?)?;
        let path = programs::directory()?.display();
        bash.args(["-ec", &format!("PATH={path}:$PATH\n{lines}")]).current_dir(self.dir.path());
        bash.env("WEFT_ENDPOINTS", format!("http://{OURS}:2379")).env("no_proxy", "*");
        Ok(bash)
    }

    fn types(&self, lines: impl Display) -> Result<String> {
        Ok(command::run(&mut self.shell(lines)?)?.ok()?.to_owned())
    }

    fn starts(&self, name: &str, line: &str) -> Result<Process> {
        Process::spawn(
            name,
            self.shell(format!("exec {line}"))?,
            &self.dir.path().join(format!("{name}.log")),
        )
    }

    fn sees(&self, lines: &str, words: &str) -> Result<()> {
        wait_for(words, PATIENCE, || {
            let said = self.types(lines)?;
            ensure!(said.contains(words), "{lines}: {said}");
            Ok(())
        })
    }
}

fn without_tls(block: Block) -> Result<Block> {
    block.with("https:", "http:")
}

/// Ends `cli migrate` as the page says.
fn finish(mut migrating: Process) -> Result<()> {
    migrating.wait_for_log("Following the changes of the old store", PATIENCE)?;
    migrating.signal(Signal::SIGINT)?;
    let status = migrating.wait_exit(PATIENCE)?;
    ensure!(status.success() && migrating.log().contains("Everything is copied"), "{}", migrating.log());
    Ok(())
}

#[test]
#[ignore = "needs root and etcd: tests/run"]
fn a_reader_copies_a_running_etcd_and_goes_back() -> Result<()> {
    let reader = Reader::new()?;
    let mut old = Cluster::single(&reader.ns, Server::Debian, OTHER)?;
    let mut ours = Cluster::single(&reader.ns, Server::Weft, OURS)?;
    let etcd = format!("cli --endpoints http://{OTHER}:2379");
    old.start()?;
    reader.types(format!("{etcd} kv put early 1"))?;
    let flag = |name| anyhow::Ok(format!("--{name}={} ", ours.members[0].flag(name).context(name)?));
    let flags = ["name", "data-dir", "initial-advertise-peer-urls", "initial-cluster"].map(flag);
    let flags = flags.into_iter().collect::<Result<String>>()?;
    reader
        .types(without_tls(block("docs/install/migrate.md#steps", 0)?)?.with("--name=etcd01 ...", &flags)?)?;
    reader.types(format!("{etcd} kv put late 2"))?;
    let [migrate, _systemctl] = without_tls(block("docs/install/migrate.md#steps", 1)?)?.commands()?;
    let mut migrating = reader.starts("migrate", &migrate)?;
    migrating.wait_for_log("waiting for it", PATIENCE)?;
    ours.start()?;
    finish(migrating)?;
    reader.sees("cli kv get '' --prefix", "early\n1\nlate\n2\n")?;

    reader.types(format!("{etcd} set /_registry/a 3; {etcd} set /jobs/_locks/b 4"))?;
    let [dump, migrate] = without_tls(block("docs/install/migrate.md#v2-keys", 0)?)?
        .with("/var/lib/etcd/default", &old.members[0].data_dir.display().to_string())?
        .commands()?;
    reader.sees(&dump, "/jobs/_locks")?;
    finish(reader.starts("hidden", &migrate)?)?;
    reader.sees("cli get /_registry/a; cli get /jobs/_locks/b", "3\n4\n")?;

    drop(old);
    let mut new = Cluster::single(&reader.ns, Server::Debian, OTHER)?;
    let [save, restore, migrate] = without_tls(block("docs/guides/recovery.md#from-etcd-and-back", 0)?)?
        .with("etcd01", &new.members[0].name)?
        .with("/var/lib/etcd/default", &new.members[0].data_dir.display().to_string())?
        .commands()?;
    reader.types(format!("cli set /v2 5\n{save}\n{restore}\ncli kv put last 6"))?;
    let migrating = reader.starts("back", &migrate)?;
    new.start()?;
    finish(migrating)?;
    reader.sees(&format!("{etcd} kv get '' --prefix; {etcd} get /v2"), "early\n1\nlast\n6\nlate\n2\n5\n")
}

#[test]
#[ignore = "needs root and jq: tests/run"]
fn a_reader_ends_the_alarm_of_the_quota() -> Result<()> {
    let reader = Reader::new()?;
    let mut cluster = Cluster::in_namespace(&reader.ns, Server::Weft, OURS, 3)?;
    cluster.members.iter_mut().for_each(|member| member.push_flag("--quota-backend-bytes=1000000"));
    cluster.start()?;
    reader.sees("cli kv put a $(printf %0100000d 0) || true; cli alarm list", "NOSPACE")?;
    reader.types(block("docs/troubleshooting/disk.md#a-quota-that-is-reached", 0)?)?;
    reader.sees("cli kv put b 1", "OK")
}

#[test]
#[ignore = "needs root, curl and etcdctl: tests/run"]
fn the_examples_of_the_reference_work() -> Result<()> {
    let reader = Reader::new()?;
    let store = block("docs/reference/store.md#store", 0)?.with("/var/lib/store", "n1")?.command()?;
    let _store = reader.starts("n1", &store)?;
    let [set, wait] = block("docs/reference/etcd-v2.md#the-v2-api", 0)?.commands()?;
    reader.sees(&set, r#""value":"hello""#)?;
    // It ends when it has printed the change.
    let waiting = reader.starts("wait", &wait)?;
    wait_for("the next change", PATIENCE, || {
        reader.types(&set)?;
        ensure!(waiting.log().contains("prevNode"), "{}", waiting.log());
        Ok(())
    })?;
    reader.types(block("docs/reference/etcd-v3.md#the-v3-api", 0)?)?;
    let [range, watch] = block("docs/reference/etcd-v3.md#json-over-http", 0)?.commands()?;
    reader.sees(&range, r#""value":"aGVsbG8=""#)?;
    reader.starts("watch", &watch)?.wait_for_log(r#""created":true"#, PATIENCE).map(drop)
}

#[test]
#[ignore = "needs root: tests/run"]
fn members_find_each_other_as_the_reference_says() -> Result<()> {
    let reader = Reader::new()?;
    let mut directory = Cluster::single(&reader.ns, Server::Weft, OTHER)?;
    directory.start()?;
    let page = block("docs/reference/store.md#members-that-find-each-other", 0)?;
    let [size, _] = page.commands()?;
    reader.types(size)?;
    let start = |number: usize| {
        let [client, peer] = [2379, 2380].map(|port| format!("http://{OURS}:{}", port + 10 * number));
        let own = format!(
            "m{number} --listen-client-urls={client} --advertise-client-urls={client} \
             --listen-peer-urls={peer} --initial-advertise-peer-urls={peer}"
        );
        let [_, store] = page.clone().with("etcd01 ...", &own)?.commands()?;
        reader.starts(&format!("m{number}"), &store)
    };
    let _members = (0..3).map(start).collect::<Result<Vec<_>>>()?;
    reader.sees("cli health | grep -c 'got healthy result'", "3")
}
