//! Tests certificate revocation. Members and proxies must reject revoked certificates, and close the open
//! connections that use them.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use store_client::{Client, ClientError, Config, TlsFiles};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use weft_tests::cluster::{Cluster, Member, Server};
use weft_tests::command;
use weft_tests::fabric::Fabric;
use weft_tests::http::Request;
use weft_tests::pki::{self, host_id};
use weft_tests::ports::free_addresses;
use weft_tests::process::Process;
use weft_tests::programs;
use weft_tests::wait::{TIMEOUT, wait_for};

/// The path and curl arguments of a v2 watch over HTTP/1, and of a v3 watch over HTTP/2.
const WATCHES: [(&str, &[&str]); 2] = [
    ("/v2/keys/coreos.com/network/a?wait=true", &["--http1.1"]),
    ("/v3/watch", &["--http2", "-d", r#"{"createRequest":{"key":"aGVhbHRo"}}"#]),
];

/// A directory of certificates, and the client and metrics URLs of a member that requires client
/// certificates.
struct TlsFixture {
    dir: TempDir,
    url: String,
    metrics: String,
}

impl TlsFixture {
    fn new(member: &mut Member<'_>) -> Result<TlsFixture> {
        let dir = TempDir::new()?;
        pki::init(dir.path(), "--hosts 127.0.0.1 --out . --key-algo ecdsa")?;
        let [url, metrics] = free_addresses()?.map(|address| format!("https://{address}"));
        let fixture = TlsFixture { dir, url, metrics };
        member.set_flag(
            "listen-client-urls",
            &format!("http://{},{}", member.endpoint().address, fixture.url),
        )?;
        member.push_flag(&format!("--listen-metrics-urls={}", fixture.metrics));
        fixture.tls_flags().iter().for_each(|flag| member.push_flag(flag));
        Ok(fixture)
    }

    fn file(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    fn tls_flags(&self) -> [String; 4] {
        [
            format!("--cert-file={}", self.file("server.pem")),
            format!("--key-file={}", self.file("server-key.pem")),
            format!("--trusted-ca-file={}", self.file("ca.pem")),
            "--client-cert-auth=true".to_owned(),
        ]
    }

    fn curl(&self, name: &str, url: &str) -> Result<Command> {
        let mut curl = Command::new(programs::tool("curl")?);
        curl.args([
            "-sS",
            "--insecure",
            "--cert",
            &format!("{name}.pem"),
            "--key",
            &format!("{name}-key.pem"),
            url,
        ]);
        curl.current_dir(self.dir.path());
        Ok(curl)
    }

    /// Opens a watch of each API at `url` with the certificate `name`, and waits until both are established.
    fn watches(&self, name: &str, url: &str) -> Result<Vec<Process>> {
        let watch = |(path, args): (&str, &[&str])| {
            let mut curl = self.curl(name, &format!("{url}{path}"))?;
            curl.args(["--verbose", "--no-buffer"]).args(args);
            let (_, log) = tempfile::NamedTempFile::new_in(self.dir.path())?.keep()?;
            let mut curl = Process::spawn("curl", curl, &log)?;
            curl.wait_for_log(if args[0] == "--http2" { "< HTTP/2 200" } else { "< HTTP/1.1 200" }, TIMEOUT)?;
            Ok(curl)
        };
        WATCHES.into_iter().map(watch).collect()
    }

    /// Checks that a new connection fails with the TLS alert `alert`.
    fn check_refused(&self, name: &str, url: &str, alert: &str) -> Result<()> {
        // With TLS 1.3 curl may fail to send its request before it has read the alert.
        let out = command::run(self.curl(name, &format!("{url}/health"))?.args(["--tls-max", "1.2"]))?;
        ensure!(out.stdout.is_empty() && out.stderr.contains(alert), "{name} at {url}: {out}");
        Ok(())
    }

    fn client(&self, name: &str) -> Result<Client> {
        let file = |name: &str| Some(self.dir.path().join(name));
        let tls = TlsFiles {
            ca: file("ca.pem"),
            cert: file(&format!("{name}.pem")),
            key: file(&format!("{name}-key.pem")),
        };
        let endpoints = vec![self.url.clone()];
        let dial_timeout = TIMEOUT;
        let request_timeout = Some(TIMEOUT);
        Ok(Client::new(Config { endpoints, tls, dial_timeout, request_timeout, ..Config::default() })?)
    }

    /// Returns the revocation ID of a certificate's key, computed with the command in
    /// `docs/reference/access-control.md`.
    fn key_of(&self, name: &str) -> Result<String> {
        let hash = format!(
            "openssl x509 -in {name}.pem -noout -pubkey | openssl pkey -pubin -outform DER | sha256sum"
        );
        let out = command::run(Command::new("sh").args(["-c", &hash]).current_dir(self.dir.path()))?;
        Ok(format!("key-{}", out.ok()?.split_whitespace().next().context("a hash")?))
    }
}

fn wait_ended(watches: Vec<Process>) -> Result<()> {
    watches.into_iter().try_for_each(|mut watch| watch.wait_exit(TIMEOUT).map(drop))
}

fn check_running(watches: &mut [Process]) -> Result<()> {
    for watch in watches {
        ensure!(watch.is_running()?, "{}", watch.log_tail());
    }
    Ok(())
}

fn cli(dir: &Path, args: &[&str]) -> Result<()> {
    command::run(Command::new(programs::ours("cli")?).args(args).current_dir(dir))?.ok()?;
    Ok(())
}

fn revoke(member: &Member<'_>, revocation: &str) -> Result<()> {
    let target = format!("/weft/revoked/{revocation}");
    let reply = member.endpoint().send(&Request { method: "PUT", target: &target, ..Request::default() })?;
    ensure!(reply.status == 204, "{}", reply.text());
    Ok(())
}

fn wait_enforced(member: &Member<'_>, revocation: &str) -> Result<()> {
    wait_for("the revocation", TIMEOUT, || {
        let list = member.endpoint().get("/weft/revoked")?.json()?;
        ensure!(list["revoked"].as_array().is_some_and(|all| all.contains(&revocation.into())), "{list}");
        Ok(())
    })
}

#[test]
#[ignore = "needs openssl: tests/run"]
fn a_member_and_its_proxy_shut_out_a_revoked_host_and_a_revoked_key() -> Result<()> {
    let mut cluster = Cluster::on_loopback(Server::Weft, 1)?;
    let fixture = TlsFixture::new(&mut cluster.members[0])?;
    let dir = fixture.dir.path();
    let url = &fixture.url;
    for (name, uri) in [("lost", "host"), ("lost-later", "node")] {
        pki::issue(dir, name, &format!("URI:weft://{uri}/{}", host_id(1)))?;
    }
    pki::issue(dir, "node", &format!("URI:weft://node/{}", host_id(2)))?;
    cluster.start()?;
    let [proxied] = free_addresses()?.map(|address| format!("https://{address}"));
    let mut proxy = Command::new(programs::ours("store")?);
    proxy.args([
        "--proxy=on",
        "--initial-cluster",
        cluster.members[0].flag("initial-cluster").context("members")?,
    ]);
    proxy
        .args(["--data-dir", &fixture.file("proxy"), "--listen-client-urls", &proxied])
        .args(fixture.tls_flags());
    let mut proxy = Process::spawn("proxy", proxy, &dir.join("proxy.log"))?;
    proxy.wait_for_log("the members have changed", TIMEOUT)?;
    // The proxy must reject a worker certificate, which would otherwise gain the proxy's permissions.
    let out = command::run(fixture.curl("node", &format!("{proxied}/version"))?.arg("--http1.1"))?;
    ensure!(out.stdout.contains("does not accept a node's certificate"), "{out}");

    let runtime = Runtime::new()?;
    let admin = fixture.client("admin")?;
    let mut others = fixture.watches("node", url)?;
    let revocations = [format!("host-{}", host_id(1)), fixture.key_of("overlay")?];
    for (name, revocation) in ["lost", "overlay"].into_iter().zip(&revocations) {
        let watches = [fixture.watches(name, url)?, fixture.watches(name, &proxied)?];
        let kept_open = fixture.client(name)?;
        runtime.block_on(kept_open.members())?;
        for _ in 0..2 {
            runtime.block_on(admin.revoke(revocation))?;
        }
        ensure!(runtime.block_on(kept_open.members()).is_err(), "{name} is still served");
        watches.into_iter().try_for_each(wait_ended)?;
        [url, &fixture.metrics, &proxied]
            .into_iter()
            .try_for_each(|url| fixture.check_refused(name, url, "revoked"))?;
    }
    fixture.check_refused("lost-later", url, "revoked")?;

    for (client, revocation, expected) in [
        ("admin", fixture.key_of("admin")?, 409),
        ("admin", "web1".to_owned(), 400),
        ("node", fixture.key_of("admin")?, 403),
    ] {
        let answer = runtime.block_on(fixture.client(client)?.revoke(&revocation));
        ensure!(matches!(answer, Err(ClientError::Http { status, .. }) if status == expected), "{answer:?}");
    }
    let listed = runtime.block_on(admin.revocations(url))?.context("a list")?;
    ensure!(listed.revoked == revocations && listed.demands_certificates, "{listed:?}");
    check_running(&mut others)
}

#[test]
#[ignore = "needs curl: tests/run"]
fn a_revocation_outlives_snapshots_crashes_and_backups() -> Result<()> {
    let mut cluster = Cluster::on_loopback(Server::Weft, 2)?;
    let [first, second] = &mut cluster.members[..] else { unreachable!("the cluster has two members") };
    let fixture = TlsFixture::new(first)?;
    let flag = |member: &Member<'_>, name: &str| member.flag(name).map(str::to_owned).context("a flag");
    let alone = format!("m0={}", flag(first, "initial-advertise-peer-urls")?);
    first.set_flag("initial-cluster", &alone)?;
    first.start()?;
    first.wait_healthy(TIMEOUT)?;
    let early = fixture.key_of("kube-proxy")?;
    let late = fixture.key_of("overlay")?;
    revoke(first, &early)?;
    let dir = fixture.dir.path();
    let plain = format!("--endpoints=http://{}", first.endpoint().address);
    let run_cli = |args: &[&str]| cli(dir, &[args, &[plain.as_str()]].concat());
    run_cli(&["backup", "save", "backup.db"])?;

    // A new member begins with a snapshot.
    let peer = flag(second, "initial-advertise-peer-urls")?;
    run_cli(&["member", "add", "m1", &format!("--peer-urls={peer}")])?;
    second.set_flag("initial-cluster-state", "existing")?;
    second.start()?;
    second.wait_healthy(TIMEOUT)?;
    wait_enforced(second, &early)?;

    // After the crash, this revocation is only in the log, and there is no leader to confirm that it is
    // committed.
    revoke(first, &late)?;
    first.kill9()?;
    second.kill9()?;
    first.start()?;
    wait_for("the port for metrics", TIMEOUT, || {
        let out = command::run(&mut fixture.curl("admin", &format!("{}/metrics", fixture.metrics))?)?;
        out.ok().map(drop)
    })?;
    ["kube-proxy", "overlay"]
        .into_iter()
        .try_for_each(|name| fixture.check_refused(name, &fixture.metrics, "revoked"))?;

    first.kill9()?;
    first.lose_disk()?;
    let identity = ["name", "data-dir", "initial-cluster", "initial-advertise-peer-urls"];
    let identity = identity.map(|name| format!("--{name}={}", first.flag(name).unwrap_or_default()));
    cli(dir, &[&["backup", "restore", "backup.db"][..], &identity.each_ref().map(String::as_str)].concat())?;
    first.start()?;
    first.wait_healthy(TIMEOUT)?;
    fixture.check_refused("kube-proxy", &fixture.url, "revoked")
}

#[test]
#[ignore = "needs curl: tests/run"]
fn a_new_crl_and_another_ca_end_open_connections() -> Result<()> {
    let mut cluster = Cluster::on_loopback(Server::Weft, 1)?;
    let fixture = TlsFixture::new(&mut cluster.members[0])?;
    let dir = fixture.dir.path();
    let url = &fixture.url;
    cli(dir, &["pki", "revoke", "kube-proxy.pem"])?;
    cluster.members[0].push_flag(&format!("--client-crl-file={}", fixture.file("crl.pem")));
    cluster.start()?;
    let revoked = fixture.watches("overlay", url)?;
    let mut others = fixture.watches("admin", url)?;
    cli(dir, &["pki", "revoke", "--ignore", "clients", "overlay.pem"])?;
    wait_ended(revoked)?;
    check_running(&mut others)?;

    pki::init(dir, "--hosts 127.0.0.1 --out new --key-algo ecdsa")?;
    fs::rename(dir.join("new/ca.pem"), dir.join("ca.pem"))?;
    wait_ended(others)
}

#[test]
#[ignore = "needs curl: tests/run"]
fn members_end_their_links_to_a_revoked_one() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let dir = TempDir::new()?;
    pki::init(dir.path(), "--hosts 192.168.31.63,192.168.31.65 --out . --key-algo ecdsa")?;
    pki::issue(dir.path(), "lost", &format!("IP:192.168.31.66,URI:weft://host/{}", host_id(1)))?;
    let mut cluster = Cluster::on_fabric(&fabric, Server::Weft, dir.path())?;
    for (flag, file) in [("peer-cert-file", "lost.pem"), ("peer-key-file", "lost-key.pem")] {
        cluster.members[2].set_flag(flag, &dir.path().join(file).display().to_string())?;
    }
    cluster.start()?;
    let list = cluster.members[0].endpoint().get("/weft/revoked")?.json()?;
    let expected = serde_json::json!({"revoked": [], "demandsCertificates": false, "acceptsV2Workers": true});
    ensure!(list == expected, "{list}");

    let revocation = format!("host-{}", host_id(1));
    wait_for("the revocation", TIMEOUT, || revoke(&cluster.members[0], &revocation))?;
    for member in &mut cluster.members[..2] {
        wait_enforced(member, &revocation)?;
        let process = member.process()?;
        for message in
            ["lost the link to peer", "cannot link to peer", "connection from a peer refused or lost"]
        {
            process.wait_until(message, TIMEOUT, |process| {
                let log = process.log();
                ensure!(
                    log.lines().any(|line| line.contains(message) && line.contains("revoked")),
                    "not yet"
                );
                Ok(())
            })?;
        }
    }
    wait_for("a write", TIMEOUT, || cluster.members[0].endpoint().set("/secret", "1"))?;
    wait_for("the revoked member to lose its quorum", TIMEOUT, || {
        ensure!(cluster.members[2].endpoint().healthy().is_err());
        Ok(())
    })?;
    ensure!(cluster.members[2].endpoint().value("/secret", false).is_err());
    Ok(())
}
