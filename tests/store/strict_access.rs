//! Tests that etcd's access flags keep a new store as closed as they keep etcd, and that an upgrade locks no
//! client out silently.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;
use weft_tests::cluster::Cluster;
use weft_tests::command::{self, Output};
use weft_tests::ports::free_addresses;
use weft_tests::raw::RawConnection;
use weft_tests::wait::{TIMEOUT, wait_for};
use weft_tests::{pki, programs};

/// A member or a proxy with `--trusted-ca-file`, and without `--client-cert-auth`. Nothing is started yet.
struct TlsServer {
    cluster: Cluster<'static>,
    url: String,
    certs: TempDir,
}

impl TlsServer {
    fn new() -> Result<TlsServer> {
        let certs = tempfile::tempdir()?;
        pki::init(certs.path(), "--hosts 127.0.0.1 --out .")?;
        let mut cluster = Cluster::standalone()?;
        let [address] = free_addresses()?;
        let url = format!("https://{address}");

        let member = &mut cluster.members[0];
        member.set_flag("listen-client-urls", &format!("http://{},{url}", member.endpoint().address))?;
        member.set_flag("advertise-client-urls", &url)?;
        for (flag, file) in [("cert", "server.pem"), ("key", "server-key.pem"), ("trusted-ca", "ca.pem")] {
            member.push_flag(&format!("--{flag}-file={}", certs.path().join(file).display()));
        }
        Ok(TlsServer { cluster, url, certs })
    }

    /// Runs `cli` without a client certificate, unless `args` names one.
    fn cli(&self, args: &str) -> Result<Output> {
        let mut cli = Command::new(programs::ours("cli")?);
        cli.args(args.split(' ')).args(["--endpoints", &self.url, "--ca-file", "ca.pem"]);
        command::run(cli.current_dir(self.certs.path()))
    }

    fn assert_closed(&self) -> Result<()> {
        self.cli("kv put a 1 --cert-file admin.pem --key-file admin-key.pem")?.ok()?;
        let out = self.cli("kv put a 2")?;
        ensure!(out.code != Some(0), "a client without a certificate has written: {out}");
        ensure!(out.stderr.contains("with --cert-file and --key-file"), "{out}");
        Ok(())
    }

    fn assert_open(&self) -> Result<()> {
        self.cli("kv put a 2")?.ok().map(drop)
    }

    fn assert_open_and_reported(&self) -> Result<()> {
        self.assert_open()?;
        let health = self.cli("health")?;
        let problem = "[client-auth] member m0 admits clients without a certificate";
        ensure!(health.health_report()?.contains(problem), "{health}");
        ensure!(health.health_report()?.contains("It is missing from"), "{health}");
        Ok(())
    }

    fn restart(&mut self) -> Result<()> {
        self.cluster.members[0].kill9()?;
        self.cluster.start()
    }

    /// Restarts the process, which must exit and name both choices.
    fn assert_refuses_to_restart(&mut self) -> Result<()> {
        let member = &mut self.cluster.members[0];
        member.kill9()?;
        member.start()?;
        let process = member.process()?;
        ensure!(!process.wait_exit(TIMEOUT)?.success());
        let log = process.log_tail();
        for advice in ["(ETCD_CLIENT_CERT_AUTH=true)", "(ETCD_ALLOW_CLIENTS_WITHOUT_CERT=true)"] {
            ensure!(log.contains(advice), "{log}");
        }
        Ok(())
    }

    fn data_dir(&self) -> &Path {
        &self.cluster.members[0].data_dir
    }
}

#[test]
fn only_its_own_flag_opens_a_new_member_and_is_reported() -> Result<()> {
    let mut server = TlsServer::new()?;
    // etcd's sample configuration file has this setting.
    server.cluster.members[0].push_flag("--client-cert-auth=false");
    server.cluster.start()?;
    server.assert_closed()?;
    server.restart()?;
    server.assert_closed()?;

    server.cluster.members[0].push_flag("--allow-clients-without-cert");
    server.restart()?;
    server.assert_open_and_reported()
}

#[test]
fn a_member_that_was_open_before_its_upgrade_starts_only_after_a_choice() -> Result<()> {
    // Release 0.4.0 wrote neither marker, and release 0.7.0 only the second.
    const MARKERS: [&str; 2] = ["member/strict-client-ca", "member/strict-access"];
    for (missing, flag) in [(&MARKERS[..], None), (&MARKERS[..1], Some("--client-cert-auth=false"))] {
        let mut server = TlsServer::new()?;
        if let Some(flag) = flag {
            server.cluster.members[0].push_flag(flag);
        }
        server.cluster.start()?;
        server.assert_closed()?;
        for marker in missing {
            fs::remove_file(server.data_dir().join(marker))?;
        }
        server.assert_refuses_to_restart()?;

        server.cluster.members[0].push_flag("--allow-clients-without-cert");
        server.cluster.start()?;
        server.assert_open_and_reported()?;
        // Release 0.8.0 would lock the clients out after a rollback to the old settings.
        ensure!(missing.iter().all(|marker| !server.data_dir().join(marker).exists()));

        server.cluster.members[0].remove_flag("--allow-clients-without-cert");
        server.assert_refuses_to_restart()?;

        server.cluster.members[0].push_flag("--client-cert-auth=true");
        server.cluster.start()?;
        server.assert_closed()?;
        // Release 0.8.0 would admit all clients after a rollback.
        ensure!(MARKERS.iter().all(|marker| server.data_dir().join(marker).exists()));

        server.cluster.members[0].remove_flag("--client-cert-auth=true");
        server.restart()?;
        server.assert_closed()?;
    }
    Ok(())
}

#[test]
fn a_client_ca_closes_a_new_proxy_and_an_old_one_needs_a_choice() -> Result<()> {
    let mut cluster = Cluster::standalone()?;
    cluster.start()?;
    let mut proxy = TlsServer::new()?;
    let members = cluster.members[0].flag("initial-cluster").context("there is no member")?;
    proxy.cluster.members[0].set_flag("initial-cluster", members)?;
    proxy.cluster.members[0].push_flag("--proxy=on");
    proxy.cluster.members[0].push_flag("--client-cert-auth=false");
    proxy.cluster.start()?;
    proxy.assert_closed()?;

    wait_for("the saved members", TIMEOUT, || Ok(fs::metadata(proxy.data_dir().join("proxy/cluster"))?))?;
    proxy.restart()?;
    proxy.assert_closed()?;

    fs::remove_file(proxy.data_dir().join("proxy/strict-client-ca"))?;
    proxy.assert_refuses_to_restart()?;
    proxy.cluster.members[0].push_flag("--allow-clients-without-cert");
    proxy.cluster.start()?;
    proxy.assert_open()
}

fn status_line(address: SocketAddr, host: &str) -> Result<String> {
    let request = format!("GET /v2/keys/ HTTP/1.1\r\nHost: {host}\r\n\r\n");
    RawConnection::open(address, request.as_bytes())?.head(TIMEOUT)
}

#[test]
#[ignore = "listens on all addresses, so it needs its own network namespace: tests/run"]
fn the_host_allowlist_of_a_new_member_applies_to_every_http_url() -> Result<()> {
    let mut cluster = Cluster::standalone()?;
    let member = &mut cluster.members[0];
    let address = member.endpoint().address;
    member.set_flag("listen-client-urls", &format!("http://0.0.0.0:{}", address.port()))?;
    member.push_flag("--host-whitelist=store.example.com");
    cluster.start()?;
    ensure!(status_line(address, "store.example.com")?.starts_with("HTTP/1.1 200"));
    ensure!(status_line(address, "other.example.com")?.starts_with("HTTP/1.1 403"));

    fs::remove_file(cluster.members[0].data_dir.join("member/strict-access"))?;
    cluster.members[0].kill9()?;
    cluster.start()?;
    ensure!(status_line(address, "other.example.com")?.starts_with("HTTP/1.1 200"));
    Ok(())
}
