//! Tests that the advice of `cli health` about certificates keeps the store's other clients working. They use
//! the tutorial's certificates, and etcd's own client stands for every program that uses Go's TLS.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use weft_tests::cluster::{Cluster, Server, set_clock};
use weft_tests::command::{self, Output};
use weft_tests::fabric::Fabric;
use weft_tests::manual::block;
use weft_tests::programs;
use weft_tests::tutorial::{self, ENDPOINTS};
use weft_tests::wait::{TIMEOUT, wait_for};

/// Runs a script in the directory of the certificates, with `cli` in its `PATH`.
fn shell(fabric: &Fabric, certs: &Path, script: &str) -> Result<Output> {
    let mut bash = fabric.hosts[0].ns.command(programs::tool("bash")?)?;
    let script = format!("set -e -o pipefail; PATH={}:$PATH; {script}", programs::directory()?.display());
    command::run(bash.arg("-c").arg(script).current_dir(certs))
}

fn health(fabric: &Fabric, certs: &Path) -> Result<Output> {
    let files = "--ca-file ca.pem --cert-file server.pem --key-file server-key.pem";
    shell(fabric, certs, &format!("cli health --endpoints {ENDPOINTS} {files}"))
}

/// Writes a key with etcdctl, and the certificate of this name.
fn put(fabric: &Fabric, certs: &Path, name: &str) -> Result<Output> {
    let etcdctl = programs::tool("etcdctl")?;
    let files = format!("--cacert ca.pem --cert {name}.pem --key {name}-key.pem");
    shell(
        fabric,
        certs,
        &format!("ETCDCTL_API=3 {} --endpoints {ENDPOINTS} {files} put k v", etcdctl.display()),
    )
}

fn start<'f>(fabric: &'f Fabric, certs: &Path) -> Result<Cluster<'f>> {
    let mut cluster = Cluster::on_fabric(fabric, Server::Weft, certs)?;
    cluster.members.iter_mut().for_each(|member| member.push_flag("--client-cert-auth"));
    cluster.start()?;
    Ok(cluster)
}

#[test]
fn expired_ca_fails_the_check_and_the_advice_repairs_it_without_a_restart() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let dir = tempfile::tempdir()?;
    let certs = dir.path();
    tutorial::make_certificates(certs)?;
    let _cluster = start(&fabric, certs)?;
    // The CA was created just over five years ago.
    let mut create_ca = Command::new(programs::ours("cli")?);
    create_ca.args("pki gencert -initca -ca-key ca-key.pem --out . --force ca-csr.json".split(' '));
    set_clock(&mut create_ca, -1830 * 86_400)?;
    command::run(create_ca.current_dir(certs))?.ok()?;

    put(&fabric, certs, "server")?.exits(1)?;
    let report = health(&fabric, certs)?;
    let line = report.exits(1)?.lines().find(|line| line.contains("of ca.pem has expired"));
    let advice = line.and_then(|line| line.split('`').nth(1)).with_context(|| report.to_string())?;
    ensure!(advice == block("docs/reference/pki.md#renewing-the-ca", 0)?.command()?, "{advice}");

    shell(&fabric, certs, &format!("{advice}; mv ca-new.pem ca.pem"))?.ok()?;
    wait_for("a write", TIMEOUT, || put(&fabric, certs, "server")?.ok().map(drop))?;
    // The members have lost their links meanwhile.
    wait_for("a healthy cluster", TIMEOUT, || {
        let report = health(&fabric, certs)?;
        ensure!(report.ok()?.contains("the first expires in 1824 days, no problems"), "{report}");
        Ok(())
    })
}

#[test]
fn known_client_that_is_locked_out_fails_the_check_until_it_is_back() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let dir = tempfile::tempdir()?;
    let certs = dir.path();
    tutorial::make_certificates(certs)?;
    let issue = |ca: &str| {
        format!(
            r#"echo '{{"CN": "api"}}' | cli pki gencert -ca {ca}.pem -ca-key {ca}-key.pem --out . --name api --force -"#
        )
    };
    let add_ca = r#"echo '{"CN": "other CA"}' | cli pki gencert -initca --out . --name other -
        cp ca.pem first.pem; cat other.pem >>ca.pem"#;
    shell(&fabric, certs, &format!("{add_ca}; {}", issue("other")))?.ok()?;
    let _cluster = start(&fabric, certs)?;
    put(&fabric, certs, "api")?.ok()?;
    health(&fabric, certs)?.ok()?;

    fs::rename(certs.join("first.pem"), certs.join("ca.pem"))?;
    wait_for("a refusal", TIMEOUT, || put(&fabric, certs, "api")?.exits(1).map(drop))?;
    let report = health(&fabric, certs)?;
    let line = report.exits(1)?.lines().find(|line| line.contains("[client-locked-out] grpc-go with CN=api"));
    ensure!(line.is_some_and(|line| line.contains("(untrusted CA)")), "{report}");

    shell(&fabric, certs, &issue("ca"))?.ok()?;
    put(&fabric, certs, "api")?.ok()?;
    let report = health(&fabric, certs)?;
    ensure!(!report.ok()?.contains("[client-"), "{report}");
    Ok(())
}
