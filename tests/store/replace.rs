//! Tests member replacement as an operator performs it: a member loses its disk, and the test runs the
//! commands that the error messages suggest.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use weft_tests::cluster::{Cluster, Member, Server};
use weft_tests::command;
use weft_tests::process::Process;
use weft_tests::programs;
use weft_tests::wait::{TIMEOUT, wait_for};

/// An operator's shell, with `cli` and `store` in `PATH` and the cluster in `WEFT_ENDPOINTS`.
struct OperatorShell {
    dir: tempfile::TempDir,
    path: String,
    endpoints: String,
}

impl OperatorShell {
    fn new(cluster: &Cluster<'_>) -> Result<Self> {
        let cli = programs::ours("cli")?;
        programs::ours("store")?;
        let programs = cli.parent().context("directory of the programs")?.display().to_string();
        let urls: Result<Vec<&str>> =
            cluster.members.iter().map(|m| flag(m, "advertise-client-urls")).collect();
        Ok(Self {
            dir: tempfile::tempdir()?,
            path: format!("{programs}:/usr/bin:/bin"),
            endpoints: urls?.join(","),
        })
    }

    fn shell(&self, line: &str) -> Command {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-ec", line]).current_dir(self.dir.path()).env_clear();
        shell.env("PATH", &self.path).env("WEFT_ENDPOINTS", &self.endpoints);
        shell
    }

    fn run(&self, line: &str) -> Result<String> {
        Ok(command::run(&mut self.shell(line))?.ok()?.to_owned())
    }

    /// Starts a member with an empty data directory and the settings that `cli member replace` printed. Waits
    /// until it has all data and is a voter.
    fn start(&self, name: &str, settings: &str) -> Result<Process> {
        std::fs::write(self.dir.path().join("store.env"), settings)?;
        let data = tempfile::tempdir_in(self.dir.path())?.keep();
        let line = format!("set -a; . ./store.env; exec store --data-dir='{}'", data.join("data").display());
        let mut member =
            Process::spawn(name, self.shell(&line), &self.dir.path().join(format!("{name}.log")))?;
        let url = settings.lines().find_map(|line| line.strip_prefix("ETCD_ADVERTISE_CLIENT_URLS="));
        let url = url.with_context(|| format!("no URL for clients in {settings}"))?.trim_matches('"');
        member.wait_until("the new member to have everything", TIMEOUT, |_| {
            let get = format!("cli --no-sync --endpoints {url} get /kept; cli kv get --endpoints {url} kept");
            let kept = self.run(&get)?;
            ensure!(kept == "v2\nkept\nv3\n", "{kept}");
            Ok(())
        })?;
        member.wait_until("the new member to become a voter", TIMEOUT, |_| {
            let members = self.run("cli member list -w simple")?;
            ensure!(members.lines().all(|line| line.ends_with(", false")), "{members}");
            Ok(())
        })?;
        Ok(member)
    }
}

fn flag<'a>(member: &'a Member<'_>, name: &str) -> Result<&'a str> {
    member.flag(name).with_context(|| format!("--{name}"))
}

/// Waits for a member to refuse to start, and returns the command that its log suggests.
fn suggested_command(member: &mut Member<'_>) -> Result<String> {
    let status = member.process()?.wait_exit(TIMEOUT)?;
    ensure!(status.code() == Some(1), "{status}");
    ensure!(!member.data_dir.join("member").exists(), "a member that must not start has written to its disk");
    let log = member.process()?.log();
    let (_, from) = log.rsplit_once("`cli member ").with_context(|| log.clone())?;
    Ok(format!("cli member {}", from.split('`').next().unwrap_or_default()))
}

#[test]
fn suggested_commands_replace_a_member_with_a_lost_disk() -> Result<()> {
    let mut cluster = Cluster::on_loopback(Server::Weft, 4)?;
    let initial_cluster =
        flag(&cluster.members[0], "initial-cluster")?.rsplit_once(',').context("four members")?.0.to_owned();
    for member in &mut cluster.members[..3] {
        member.set_flag("initial-cluster", &initial_cluster)?;
        member.start()?;
    }
    cluster.wait_healthy()?;
    let operator = OperatorShell::new(&cluster)?;
    operator.run("cli set /kept v2 && cli kv put kept v3")?;

    // The old host gets an empty disk.
    cluster.members[1].kill9()?;
    cluster.wait_leader(&[0, 2])?;
    let lost = &mut cluster.members[1];
    std::fs::remove_dir_all(&lost.data_dir)?;
    lost.set_flag("initial-cluster-state", "existing")?;
    lost.start()?;
    let command = suggested_command(lost)?;
    ensure!(command.starts_with("cli member replace "), "{command}");
    let settings = operator.run(&command)?;
    ensure!(settings.starts_with("ETCD_NAME=\"m1\"\n"), "{settings}");
    let mut second = operator.start("m1", &settings)?;
    // The new member must form a quorum with one other member.
    cluster.members[2].kill9()?;
    wait_for("a write with the new member's vote", TIMEOUT, || operator.run("cli set /more 1"))?;
    cluster.members[2].start()?;
    cluster.members[2].wait_healthy(TIMEOUT)?;

    // Simulate a `cli member replace` that was interrupted after the removal.
    let first = &mut cluster.members[0];
    first.kill9()?;
    let url = flag(first, "initial-advertise-peer-urls")?.to_owned();
    // Retry, because the list names the leader and therefore fails during an election.
    let listed = wait_for("the members", TIMEOUT, || operator.run("cli member list"))?;
    let line = listed.lines().find(|line| line.contains(": name=m0 ")).with_context(|| listed.clone())?;
    let id = line.split(':').next().unwrap_or_default();
    wait_for("the removal", TIMEOUT, || {
        // During the election a removal may time out, and take effect all the same.
        let outcome = operator.run(&format!("cli member remove {id}"));
        ensure!(!operator.run("cli member list")?.contains(id), "{outcome:?}");
        Ok(())
    })?;
    let settings = operator.run(&format!("cli member replace m0 --peer-url {url}"))?;
    let again = operator.run(&format!("cli member replace m0 --peer-url {url}"))?;
    ensure!(again == settings, "{again}\n{settings}");
    // The removal lost the member's client URL. Set it explicitly, because all members share one host and
    // need different ports.
    let client = flag(first, "advertise-client-urls")?;
    let client = format!("ETCD_LISTEN_CLIENT_URLS={client}\nETCD_ADVERTISE_CLIENT_URLS={client}\n");
    let _first = operator.start("m0", &format!("{settings}{client}"))?;

    // Start a fourth member that was never added.
    let fourth = &mut cluster.members[3];
    fourth.set_flag("initial-cluster-state", "existing")?;
    fourth.start()?;
    let command = suggested_command(fourth)?;
    ensure!(command.starts_with("cli member add m3 --peer-urls="), "{command}");
    operator.run(&command)?;
    fourth.start()?;
    fourth.wait_healthy(TIMEOUT)?;
    wait_for("four members", TIMEOUT, || {
        let listed = operator.run("cli member list")?;
        ensure!(listed.lines().filter(|line| line.contains(": name=m")).count() == 4, "{listed}");
        Ok(())
    })?;
    ensure!(second.is_running()?, "{}", second.log_tail());
    Ok(())
}
