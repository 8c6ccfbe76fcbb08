//! Clients on Unix sockets: etcdctl, curl and `cli`, with TLS and without it.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use weft_tests::command::{self, Output};
use weft_tests::process::Process;
use weft_tests::programs;

const SOON: Duration = Duration::from_secs(60);
const READY: &str = "ready to serve client requests";

/// Starts a member in `dir` as Kubernetes' tests do: it advertises a URL where nothing listens.
fn store(dir: &Path, name: &str, listen: &str, more: &[&str]) -> Result<Process> {
    let mut store = Command::new(programs::ours("store")?);
    store.current_dir(dir).args(["--data-dir", name, "--listen-client-urls", listen]).args(more);
    store.args(["--advertise-client-urls=http://127.0.0.1:0", "--listen-peer-urls=http://127.0.0.1:0"]);
    Process::spawn(name, store, &dir.join(format!("{name}.log")))
}

fn run(dir: &Path, program: &Path, args: &str) -> Result<Output> {
    command::run(Command::new(program).current_dir(dir).env("ETCDCTL_API", "3").args(args.split(' ')))
}

#[test]
fn clients_are_served_on_a_socket_with_tls_and_without() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path();
    let mut member = store(dir, "data", "unix://s.sock:1,unixs://s.sock:1", &["--auto-tls"])?;
    member.wait_for_log(READY, SOON)?;
    let (cli, ca) = (programs::ours("cli")?, "data/fixtures/client/cert.pem");
    run(dir, &programs::tool("etcdctl")?, "--endpoints unix://s.sock:1 put a 1")?.ok()?;
    let curl = format!("-sS --cacert {ca} --unix-socket s.sock:1 https://s.sock/v2/keys/b -XPUT -d value=2");
    run(dir, &programs::tool("curl")?, &curl)?.ok()?;
    let absolute = format!("unix://{}/s.sock:1", dir.display());
    for endpoint in ["unix://s.sock:1", &absolute, &format!("unixs://s.sock:1 --ca-file {ca}")] {
        for (args, says) in [("kv get a", "a\n1\n"), ("get /b", "2\n"), ("health", "is healthy")] {
            let out = run(dir, &cli, &format!("--endpoints {endpoint} {args}"))?;
            ensure!(out.ok()?.contains(says), "{out}");
        }
    }
    Ok(())
}

#[test]
fn a_socket_is_taken_over_from_a_killed_store_and_not_from_a_running_one() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (dir, url) = (dir.path(), "unix://s.sock");
    let cli = |args: &str| run(dir, &programs::ours("cli")?, &format!("--endpoints {url} {args}"));
    let mut first = store(dir, "first", url, &[])?;
    first.wait_for_log(READY, SOON)?;
    let mut second = store(dir, "second", url, &[])?;
    ensure!(second.wait_exit(SOON)?.code() == Some(1));
    ensure!(second.log().contains("another process listens there"), "{}", second.log());
    cli("set /a 1")?.ok()?;

    first.kill9()?;
    ensure!(dir.join("s.sock").exists());
    let mut third = store(dir, "third", url, &[])?;
    third.wait_for_log(READY, SOON)?;
    cli("set /a 1")?.ok()?;
    third.terminate(SOON)?;
    let out = cli("get /a")?;
    ensure!(out.stderr.contains("dial unix s.sock: connect: no such file or directory"), "{out}");
    Ok(())
}
