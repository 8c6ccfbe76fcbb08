//! Runs the unmodified third-party client python-etcd against the v2 APIs of both etcd and Weft.

use anyhow::{Result, ensure};
use weft_tests::cluster::{Cluster, Server};
use weft_tests::command;
use weft_tests::fabric::Fabric;
use weft_tests::pki;
use weft_tests::prepared::python;
use weft_tests::wait::{LONG, TIMEOUT};

#[test]
#[ignore = "needs Python: tests/run"]
fn python_etcd_behaves_as_with_etcd() -> Result<()> {
    let python = python("etcd")?;
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../clients/etcd_client.py");
    let fabric = Fabric::tutorial()?;
    let certs = tempfile::tempdir()?;
    let addresses: Vec<String> = fabric.hosts.iter().map(|host| host.address.to_string()).collect();
    pki::init(certs.path(), &format!("--hosts {} --out . --key-algo ecdsa", addresses.join(",")))?;
    for server in [Server::Debian, Server::Weft] {
        let mut cluster = Cluster::on_fabric(&fabric, server, certs.path())?;
        cluster.start()?;
        let mut client = fabric.outside.command(&python)?;
        client.arg(script).arg(TIMEOUT.as_secs().to_string()).arg(certs.path()).args(&addresses);
        let output = command::run_with(&mut client, b"", LONG)?;
        ensure!(output.ok()?.trim() == "done", "{server:?}: {output}");
    }
    Ok(())
}
