//! Runs unmodified third-party v3 clients against the store: Python's etcd3 library, and Patroni.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use nix::unistd::{Gid, Uid, chown};
use serde_json::{Value, json};
use tempfile::TempDir;
use weft_tests::api::encoded;
use weft_tests::cluster::{Cluster, Member, Server};
use weft_tests::command;
use weft_tests::fabric::{Fabric, Host};
use weft_tests::ns::Namespace;
use weft_tests::pki;
use weft_tests::prepared::python;
use weft_tests::process::Process;
use weft_tests::programs;
use weft_tests::wait::{LONG, ONE_TRY, SOON, TIMEOUT, wait_for};

use crate::tools::{call, grant, wait_renewed};

/// Debian's Python interpreter, which any user may run.
const PYTHON: &str = "/usr/bin/python3";
/// The UID and GID of `nobody`. PostgreSQL refuses to run as root.
const NOBODY: u32 = 65534;

#[test]
#[ignore = "needs Python: tests/run"]
fn python_etcd3_behaves_as_with_etcd() -> Result<()> {
    let python = python("etcd3")?;
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../clients/etcd3_client.py");
    for server in [Server::Debian, Server::Weft] {
        let mut cluster = Cluster::on_loopback(server, 1)?;
        cluster.start()?;
        let port = cluster.members[0].endpoint().address.port().to_string();
        let args = [TIMEOUT.as_secs().to_string(), port];
        let output = command::run_with(Command::new(&python).arg(script).args(args), b"", LONG)?;
        ensure!(output.ok()?.trim() == "done", "{server:?}: {output}");
    }
    Ok(())
}

/// The files of a Patroni-managed PostgreSQL cluster, in a directory that [`NOBODY`] can read.
struct Postgres {
    dir: TempDir,
    /// The directory of PostgreSQL's programs, which Debian does not put into the `PATH`.
    programs: PathBuf,
}

impl Postgres {
    fn new(ca: &Path) -> Result<Self> {
        let everybody = fs::Permissions::from_mode(0o755);
        let dir = tempfile::Builder::new().prefix("weft-patroni-").permissions(everybody).tempdir()?;
        let python = python("patroni")?;
        let packages =
            command::run(Command::new(python).args(["-c", "import site; print(site.getsitepackages()[0])"]))?;
        let mut copy = Command::new("cp");
        copy.args(["-r", packages.ok()?.trim()]).arg(dir.path().join("packages"));
        command::run(&mut copy)?.ok()?;
        fs::copy(ca, dir.path().join("ca.pem"))?;
        // The test's waits must outlast Patroni's own timeout, after which Patroni retries.
        let timeout = (TIMEOUT / 3).as_secs().to_string();
        let config = include_str!("../clients/patroni.yml").replace("$TIMEOUT", &timeout);
        fs::write(dir.path().join("patroni.yml"), config)?;
        let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
        let programs =
            versions.map(|version| version.path().join("bin")).find(|bin| bin.join("postgres").is_file());
        let programs = programs.context("no PostgreSQL: run `apt-get install postgresql`, or `tests/run`")?;
        Ok(Self { dir, programs })
    }

    /// Starts Patroni on a host, and Patroni starts PostgreSQL. Killing the returned process also kills all
    /// of its descendants, which simulates a host failure.
    fn start(&self, name: &str, host: &Host, store: &str) -> Result<Process> {
        let dir = self.dir.path();
        let data = dir.join(name);
        fs::create_dir(&data)?;
        chown(&data, Some(Uid::from_raw(NOBODY)), Some(Gid::from_raw(NOBODY)))?;
        let mut patroni = host.ns.command(programs::tool("unshare")?)?;
        patroni.args(["--pid", "--fork", "--mount-proc", "setpriv", "--pdeathsig=KILL", "--clear-groups"]);
        patroni.arg(format!("--reuid={NOBODY}")).arg(format!("--regid={NOBODY}"));
        patroni.arg(PYTHON).args(["-m", "patroni"]).arg(dir.join("patroni.yml"));
        let address = host.address;
        patroni.env("PYTHONPATH", dir.join("packages")).env("PATRONI_NAME", name).current_dir(&data);
        patroni.env("PATRONI_ETCD3_HOSTS", store).env("PATRONI_ETCD3_PROTOCOL", "https");
        patroni.env("PATRONI_ETCD3_CACERT", dir.join("ca.pem"));
        for (part, port) in [("RESTAPI", 8008), ("POSTGRESQL", 5432)] {
            for what in ["LISTEN", "CONNECT_ADDRESS"] {
                patroni.env(format!("PATRONI_{part}_{what}"), format!("{address}:{port}"));
            }
        }
        patroni.env("PATRONI_POSTGRESQL_DATA_DIR", data.join("data"));
        patroni.env("PATRONI_POSTGRESQL_PGPASS", data.join("pgpass"));
        patroni.env("PATRONI_POSTGRESQL_BIN_DIR", &self.programs);
        Process::spawn(name, patroni, &dir.join(format!("{name}.log")))
    }

    /// Runs an SQL statement on a host's PostgreSQL, and returns the output.
    fn sql(&self, from: &Namespace, at: &Host, statement: &str) -> Result<String> {
        let mut psql = from.command(self.programs.join("psql"))?;
        psql.env("PGPASSWORD", "of-the-test").env("PGCONNECT_TIMEOUT", SOON.as_secs().to_string());
        psql.args(["-X", "-A", "-t", "-U", "postgres", "-h", &at.address.to_string(), "-c", statement]);
        Ok(command::run(&mut psql)?.ok()?.trim().to_owned())
    }
}

/// Returns the index of the host with the primary. Fails unless the other host streams from it, and both see
/// the leader lock in the store.
fn primary_of(from: &Namespace, hosts: &[Host]) -> Result<usize> {
    let mut roles = Vec::new();
    for host in hosts {
        // Avoid `/cluster`: it waits for Patroni's cache, which wakes only one thread, so the main loop could
        // keep sleeping for `retry_timeout`.
        let out =
            from.run("curl", &format!("-s -m {} http://{}:8008/patroni", ONE_TRY.as_secs(), host.address))?;
        let status: Value = serde_json::from_str(out.ok()?)?;
        ensure!(status["state"] == "running" && status["cluster_unlocked"].is_null(), "{status}");
        roles.push([status["role"].clone(), status["replication_state"].clone()]);
    }
    match json!(roles) {
        roles if roles == json!([["primary", null], ["replica", "streaming"]]) => Ok(0),
        roles if roles == json!([["replica", "streaming"], ["primary", null]]) => Ok(1),
        roles => bail!("{roles}"),
    }
}

/// Wipes a member's disk, replaces the member as an operator would, and waits until the new member votes.
fn replace(from: &Namespace, member: &mut Member<'_>, store: &[String], ca: &Path) -> Result<()> {
    member.lose_disk()?;
    let mut replace = from.command(programs::ours("cli")?)?;
    replace.arg("--ca-file").arg(ca).args(["--endpoints", &format!("https://{}", store.join(",https://"))]);
    replace.args(["member", "replace", &member.name, "--peer-url"]);
    replace.arg(member.flag("initial-advertise-peer-urls").context("--initial-advertise-peer-urls")?);
    let settings = command::run(&mut replace)?;
    for (name, flag) in
        [("ETCD_INITIAL_CLUSTER", "initial-cluster"), ("ETCD_INITIAL_CLUSTER_STATE", "initial-cluster-state")]
    {
        let value = settings.ok()?.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
        member.set_flag(flag, value.with_context(|| format!("{name}: {settings}"))?.trim_matches('"'))?;
    }
    member.start()?;
    member.wait_healthy(TIMEOUT)?;
    // The new member starts as a learner.
    wait_for("the new member to become a voter", TIMEOUT, || {
        let mut list = from.command(programs::ours("cli")?)?;
        list.arg("--ca-file").arg(ca).args(["--endpoints", &format!("https://{}", store[0])]);
        let listed = command::run(list.args(["member", "list", "-w", "simple"]))?;
        ensure!(listed.ok()?.lines().all(|line| line.ends_with(", false")), "{listed}");
        Ok(())
    })
}

#[test]
#[ignore = "needs root: tests/run"]
fn patroni_keeps_a_primary_while_members_of_the_store_are_replaced() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let certs = tempfile::tempdir()?;
    let from = &fabric.outside;
    let addresses: Vec<String> = fabric.hosts.iter().map(|host| host.address.to_string()).collect();
    pki::init(certs.path(), &format!("--hosts {} --out . --key-algo ecdsa", addresses.join(",")))?;
    let mut cluster = Cluster::on_fabric(&fabric, Server::Weft, certs.path())?;
    cluster.start()?;

    let postgres = Postgres::new(&certs.path().join("ca.pem"))?;
    let store: Vec<String> = addresses.iter().map(|address| format!("{address}:2379")).collect();
    let start = |n: usize| postgres.start(&format!("pg{n}"), &fabric.hosts[n], &store.join(","));
    let mut patronis = [start(0)?, start(1)?];
    let find_primary = || primary_of(from, &fabric.hosts[..2]);
    let primary = patronis[0].wait_until("a primary and its replica", TIMEOUT, |_| find_primary())?;
    let primary_host = &fabric.hosts[primary];
    let replica_host = &fabric.hosts[1 - primary];
    postgres.sql(from, primary_host, "CREATE TABLE words (word text)")?;

    // The primary stays when the store's leader dies.
    let leader = cluster.wait_leader(&[0, 1, 2])?;
    cluster.members[leader].kill9()?;
    let survivors: Vec<usize> = (0..3).filter(|n| *n != leader).collect();
    cluster.wait_leader(&survivors)?;
    postgres.sql(from, primary_host, "INSERT INTO words VALUES ('kept')")?;

    // Replace the killed member. Then kill another one, so that the quorum depends on the replacement.
    replace(from, &mut cluster.members[leader], &store, &certs.path().join("ca.pem"))?;
    cluster.members[survivors[0]].kill9()?;
    let endpoint = cluster.members[cluster.wait_leader(&[leader, survivors[1]])?].endpoint();
    let lease_of_lock = |holder: usize| {
        let found = call(&endpoint, "kv/range", &json!({"key": encoded("/service/weft/leader")}))?;
        let lock = &found["kvs"][0];
        let name = format!("pg{holder}");
        ensure!(lock["value"] == encoded(&name), "{name} does not hold the lock: {found}");
        Ok(lock["lease"].clone())
    };
    let lease = lease_of_lock(primary)?;
    // The reference lease has the same TTL as `patroni.yml`.
    wait_renewed(&endpoint, &lease, &grant(&endpoint, 1000)?)?;
    wait_for("the word at the replica", TIMEOUT, || {
        let words = postgres.sql(from, replica_host, "SELECT word FROM words")?;
        ensure!(words == "kept", "{words:?}");
        Ok(())
    })?;
    ensure!(
        wait_for("a primary and its replica", TIMEOUT, find_primary)? == primary,
        "the primary has changed"
    );

    // Kill the primary. Revoking its lease deletes the leader key, and the replica takes over with all data.
    patronis[primary].kill9()?;
    call(&endpoint, "lease/revoke", &json!({"ID": lease}))?;
    wait_for("another primary", TIMEOUT, || {
        postgres.sql(from, replica_host, "INSERT INTO words VALUES ('more')")
    })?;
    ensure!(postgres.sql(from, replica_host, "SELECT string_agg(word, ' ') FROM words")? == "kept more");
    ensure!(lease_of_lock(1 - primary)? != lease, "the lock has the revoked lease");
    Ok(())
}
