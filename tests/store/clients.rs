//! Tests the table of clients with real members and clients, and `cli store clients`, which shows it.

use std::fs;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use store_client::clients::{ClientRecord, ClientTable, ONLY_REFUSED, PATH, RefusalReason};
use store_client::{Client, Config, TlsFiles};
use tempfile::TempDir;
use weft_tests::cluster::{Cluster, Member, Server};
use weft_tests::command::{self, Output};
use weft_tests::http::Request;
use weft_tests::ports::free_addresses;
use weft_tests::process::Process;
use weft_tests::wait::{TIMEOUT, wait_for};
use weft_tests::{pki, programs};

/// A member like the tutorial's: it requires certificates on one port, and has a plaintext port on loopback.
struct Fixture {
    _cluster: Cluster<'static>,
    dir: TempDir,
    plain: String,
    secure: String,
    metrics: String,
}

impl Fixture {
    fn start() -> Result<Fixture> {
        Fixture::with_access("--client-cert-auth=true")
    }

    fn with_access(flag: &str) -> Result<Fixture> {
        let dir = TempDir::new()?;
        pki::init(dir.path(), "--hosts 127.0.0.1 --out . --key-algo ecdsa")?;
        let mut cluster = Cluster::standalone()?;
        let member = &mut cluster.members[0];

        let [secure, metrics] = free_addresses()?;
        let plain = format!("http://{}", member.endpoint().address);
        let (secure, metrics) = (format!("https://{secure}"), format!("http://{metrics}"));
        member.set_flag("listen-client-urls", &format!("{plain},{secure}"))?;
        member.push_flag(&format!("--listen-metrics-urls={metrics}"));
        member.push_flag(flag);
        member.push_flag("--bcrypt-cost=4");
        for (flag, file) in [("cert", "server"), ("key", "server-key"), ("trusted-ca", "ca")] {
            member.push_flag(&format!("--{flag}-file={}/{file}.pem", dir.path().display()));
        }

        cluster.start()?;
        Ok(Fixture { _cluster: cluster, dir, plain, secure, metrics })
    }

    /// Builds a command from a line without quotes, to run beside the certificates.
    fn command(&self, line: &str) -> Result<Command> {
        let (program, args) = line.split_once(' ').context("no arguments")?;
        let path = if program == "cli" { programs::ours(program)? } else { programs::tool(program)? };
        let mut command = Command::new(path);
        command.args(args.split_whitespace()).current_dir(self.dir.path());
        Ok(command)
    }

    fn run(&self, line: &str) -> Result<Output> {
        command::run(&mut self.command(line)?)
    }

    /// Returns the line with which curl requests `path` with the certificate `name`.
    fn curl(&self, name: &str, path: &str) -> String {
        format!("curl -sS --cacert ca.pem --cert {name}.pem --key {name}-key.pem {}{path}", self.secure)
    }

    /// Waits until the table has a client for which `is_wanted` holds. `login` has more options for curl.
    fn wait_for(&self, login: &str, is_wanted: impl Fn(&ClientRecord) -> bool) -> Result<ClientRecord> {
        wait_for("a client in the table", TIMEOUT, || {
            let output = self.run(&format!("{} {login}", self.curl("admin", PATH)))?;
            let table: ClientTable =
                serde_json::from_str(output.ok()?).with_context(|| output.to_string())?;
            table.clients.into_iter().find(&is_wanted).with_context(|| output.to_string())
        })
    }
}

fn is_program(record: &ClientRecord, program: &str) -> bool {
    record.id.program.as_deref() == Some(program)
}

fn reason(record: &ClientRecord) -> Option<RefusalReason> {
    record.current_refusal().map(|refusal| refusal.reason)
}

fn common_name(record: &ClientRecord) -> Option<&str> {
    record.id.certificate.as_ref()?.common_name.as_deref()
}

#[test]
#[ignore = "needs curl and openssl: tests/run"]
fn the_table_has_the_clients_of_every_api_and_listener() -> Result<()> {
    let fixture = Fixture::start()?;
    let Fixture { plain, secure, metrics, dir, .. } = &fixture;
    pki::issue(dir.path(), "job", "DNS:job")?;

    // These are a request of the v2 API, of the gateway and of the metrics port.
    let value = "x".repeat(5000);
    fixture.run(&format!("{} -A v2/1.0 -X PUT -d value={value}", fixture.curl("job", "/v2/keys/a")))?.ok()?;
    fixture.run(&format!(r#"curl -A gateway {plain}/v3/kv/range -d {{"key":"YQ=="}}"#))?.ok()?;
    fixture.run(&format!("curl -A scraper {metrics}/metrics {metrics}/health"))?.ok()?;
    for (program, url, requests) in [("v2", secure, 1), ("gateway", plain, 1), ("scraper", metrics, 2)] {
        let record = fixture.wait_for("", |record| is_program(record, program) && record.connections == 0)?;
        let listener = &record.id.listener;
        assert_eq!((&listener.url, record.requests), (url, requests));
        assert_eq!((listener.is_tls, listener.is_metrics_only), (url == secure, url == metrics));
        assert_eq!(record.id.address, Some([127, 0, 0, 1].into()));
    }

    let job = fixture.wait_for("", |record| is_program(record, "v2"))?;
    ensure!(job.received_bytes > 5000 && job.sent_bytes > 5000, "{job:?}");
    let certificate = job.id.certificate.context("no certificate")?;
    let facts = fixture.run("openssl x509 -in job.pem -noout -sha256 -fingerprint -serial -text")?;
    let facts = facts.ok()?.replace(':', "").to_lowercase();
    let key_id = certificate.issuer_key_id.context("no key ID")?;
    for fact in [format!("={}\n", certificate.fingerprint), format!("={}\n", certificate.serial), key_id] {
        ensure!(facts.contains(&fact), "{fact} is not in {facts}");
    }

    // These are a watch of the v2 API, two of the gateway, and one over gRPC.
    let create = r#"{"createRequest":{"key":"YQ=="}}"#;
    let cancel = r#"{"cancelRequest":{"watchId":0}}"#;
    for (program, line, watches) in [
        ("poller", format!("curl -A poller {plain}/v2/keys/a?wait=true"), 1),
        ("stream", format!("curl -A stream {plain}/v3/watch -d {create}{create}{create}{cancel}"), 2),
        ("weft", format!("cli kv watch a --endpoints {plain}"), 1),
    ] {
        let watcher = Process::spawn(program, fixture.command(&line)?, &dir.path().join(program))?;
        let has = |record: &ClientRecord, open| is_program(record, program) && open == record.watches;
        fixture.wait_for("", |record| has(record, watches) && record.connections == 1)?;
        drop(watcher);
        fixture.wait_for("", |record| has(record, 0) && record.connections == 0)?;
    }
    Ok(())
}

#[test]
#[ignore = "needs curl and openssl: tests/run"]
fn the_short_table_has_only_the_plaintext_urls_while_nobody_is_locked_out() -> Result<()> {
    let fixture = Fixture::start()?;
    fixture.run(&format!("curl --cacert ca.pem {}/version", fixture.secure))?;
    fixture.wait_for("", |record| reason(record) == Some(RefusalReason::NoCertificate))?;

    let output = fixture.run(&fixture.curl("admin", &format!("{PATH}?{ONLY_REFUSED}")))?;
    let table: ClientTable = serde_json::from_str(output.ok()?)?;
    assert_eq!(table.clients, []);
    assert_eq!(table.plaintext_urls, std::slice::from_ref(&fixture.plain));
    Ok(())
}

#[test]
#[ignore = "needs curl and openssl: tests/run"]
fn refused_clients_are_listed_with_their_reasons() -> Result<()> {
    let fixture = Fixture::start()?;
    let Fixture { plain, secure, dir, .. } = &fixture;
    let other = dir.path().join("other");
    fs::create_dir(&other)?;
    pki::init(&other, "--hosts 127.0.0.1 --out . --key-algo ecdsa")?;
    pki::issue(&other, "foreign", "DNS:foreign")?;

    for (line, expected, name) in [
        (format!("curl --cacert ca.pem {secure}/version"), RefusalReason::NoCertificate, None),
        (format!("curl {}/version", secure.replace("https", "http")), RefusalReason::NotTls, None),
        (format!("curl --cacert other/ca.pem {secure}/version"), RefusalReason::RejectsMember, None),
        (fixture.curl("other/foreign", "/version"), RefusalReason::UnknownCa, Some("foreign")),
    ] {
        fixture.run(&line)?;
        let record = fixture.wait_for("", |record| reason(record) == Some(expected))?;
        assert_eq!((common_name(&record), record.last_seen_ms), (name, None), "{line}");
    }

    // The table names the revocation that locks out a known client, and then shows that client as refused.
    pki::issue(dir.path(), "job", "DNS:job")?;
    fixture.run(&fixture.curl("job", "/version"))?.ok()?;
    let job = fixture.wait_for("", |record| common_name(record) == Some("job"))?;
    let revocation = &job.id.certificate.as_ref().context("no certificate")?.revoked_by[0];
    fixture.run(&format!("curl --fail -X PUT {plain}/weft/revoked/{revocation}"))?.ok()?;
    wait_for("the revocation", TIMEOUT, || {
        ensure!(fixture.run(&fixture.curl("job", "/version"))?.ok().is_err(), "the job is still admitted");
        Ok(())
    })?;
    fixture.wait_for("", |record| record.id == job.id && reason(record) == Some(RefusalReason::Revoked))?;

    let files = "--ca-file ca.pem --cert-file admin.pem --key-file admin-key.pem";
    let report = fixture.run(&format!("cli store clients --interval 1ms --no-sync -C {secure} {files}"))?;
    let is_job = |line: &str| line.contains(" job ") && line.contains("was revoked");
    ensure!(report.ok()?.lines().any(is_job), "{report}");
    Ok(())
}

#[test]
#[ignore = "needs curl and openssl: tests/run"]
fn fetching_the_members_certificate_is_no_refusal() -> Result<()> {
    let fixture = Fixture::start()?;
    let Fixture { secure, dir, .. } = &fixture;
    let tls = TlsFiles { ca: Some(dir.path().join("ca.pem")), ..TlsFiles::default() };
    tokio::runtime::Runtime::new()?.block_on(async {
        let client = Client::new(Config { endpoints: vec![secure.clone()], tls, ..Config::default() })?;
        for _ in 0..3 {
            ensure!(!client.presented_certificates(secure).await?.is_empty(), "no certificate");
        }
        anyhow::Ok(())
    })?;

    fixture.run(&format!("curl --cacert ca.pem {secure}/version"))?;
    let record = fixture.wait_for("", |record| reason(record) == Some(RefusalReason::NoCertificate))?;
    assert_eq!(record.refusals, 1);
    Ok(())
}

#[test]
#[ignore = "needs curl and openssl: tests/run"]
fn only_an_administrator_reads_the_table_and_users_have_their_own_entries() -> Result<()> {
    let fixture = Fixture::start()?;
    let Fixture { plain, dir, .. } = &fixture;
    pki::issue(dir.path(), "worker", &format!("URI:weft://node/{}", pki::host_id(1)))?;
    let status = |line: String| -> Result<String> {
        Ok(fixture.run(&format!("{line} -o /dev/null -w %{{http_code}}"))?.ok()?.to_owned())
    };
    assert_eq!(status(fixture.curl("admin", PATH))?, "200");
    assert_eq!(status(fixture.curl("worker", PATH))?, "403");
    assert_eq!(status(format!("curl {plain}{PATH}"))?, "403");

    for line in ["user add root:secret", "user grant-role root root", "user add ann:hers", "auth enable"] {
        fixture.run(&format!("cli {line} --endpoints {plain}"))?.ok()?;
    }
    assert_eq!(status(fixture.curl("admin", PATH))?, "401");
    assert_eq!(status(format!("curl -u ann:hers {plain}{PATH}"))?, "401");
    assert_eq!(status(format!("curl -u root:secret {plain}{PATH}"))?, "200");
    assert_eq!(status(fixture.curl("worker", PATH) + " -u root:secret")?, "403");

    let is_ann =
        |record: &ClientRecord| is_program(record, "weft") && record.id.user.as_deref() == Some("ann");
    for (password, expected) in
        [("hers", None), ("wrong", Some(RefusalReason::WrongPassword)), ("hers", None)]
    {
        fixture.run(&format!("cli lease grant 60 --endpoints {plain} --user ann:{password}"))?;
        fixture.wait_for("-u root:secret", |record| is_ann(record) && reason(record) == expected)?;
    }

    fixture.run(&format!("curl -A typo -u a-password:ann {plain}{PATH}"))?.ok()?;
    let typo = fixture.wait_for("-u root:secret", |record| is_program(record, "typo"))?;
    assert_eq!((reason(&typo), typo.id.user), (Some(RefusalReason::WrongPassword), None));
    Ok(())
}

#[test]
#[ignore = "needs curl: tests/run"]
fn member_that_admits_everybody_records_only_valid_certificates() -> Result<()> {
    let fixture = Fixture::with_access("--allow-clients-without-cert")?;
    fs::create_dir(fixture.dir.path().join("other"))?;
    pki::init(&fixture.dir.path().join("other"), "--hosts 127.0.0.1 --out . --key-algo ecdsa")?;

    for (version, option) in [("12", "--tls-max 1.2"), ("13", "--tlsv1.3")] {
        for (kind, request, has_certificate) in [
            ("valid", fixture.curl("admin", "/version"), true),
            ("foreign", fixture.curl("other/admin", "/version"), false),
            ("without", format!("curl -sS --cacert ca.pem {}/version", fixture.secure), false),
        ] {
            let program = format!("{kind}{version}");
            fixture.run(&format!("{request} --fail {option} -A {program}"))?.ok()?;
            let record = fixture.wait_for("", |record| is_program(record, &program))?;
            assert_eq!(
                (record.id.certificate.is_some(), reason(&record)),
                (has_certificate, None),
                "{program}"
            );
        }
    }
    Ok(())
}

fn visit(member: &Member<'_>, program: &str) -> Result<()> {
    let request = Request { target: "/version", headers: &[("User-Agent", program)], ..Request::default() };
    member.endpoint().send(&request).map(drop)
}

fn read_table(member: &Member<'_>) -> Result<ClientTable> {
    Ok(serde_json::from_value(member.endpoint().get(PATH)?.json()?)?)
}

#[test]
fn a_client_that_has_connected_once_survives_a_crash_and_a_restart() -> Result<()> {
    let mut cluster = Cluster::standalone()?;
    cluster.start()?;
    let member = &mut cluster.members[0];
    let since_ms = read_table(member)?.recording_since_ms;
    let file = format!("{}/member/clients", member.flag("data-dir").context("no data directory")?);

    visit(member, "before-crash")?;
    wait_for("the table on disk", TIMEOUT, || {
        ensure!(fs::read_to_string(&file)?.contains("before-crash"), "the client is not saved yet");
        Ok(())
    })?;
    member.kill9()?;
    member.start()?;
    member.wait_healthy(TIMEOUT)?;

    visit(member, "before-stop")?;
    member.process()?.terminate(TIMEOUT)?;
    member.start()?;
    member.wait_healthy(TIMEOUT)?;

    let table = read_table(member)?;
    assert_eq!((table.recording_since_ms, table.last_gap), (since_ms, None));
    for program in ["before-crash", "before-stop"] {
        let record = table.clients.iter().find(|record| is_program(record, program)).context(program)?;
        assert_eq!(record.connections, 0);
    }
    Ok(())
}

#[test]
fn the_command_shows_all_members_and_names_an_unreachable_one() -> Result<()> {
    let mut cluster = Cluster::on_loopback(Server::Weft, 3)?;
    cluster.start()?;
    cluster.members.iter().try_for_each(|member| visit(member, "backup"))?;
    let endpoint = format!("http://{}", cluster.members[0].endpoint().address);
    let command = |args: &[&str]| -> Result<Command> {
        let mut cli = Command::new(programs::ours("cli")?);
        cli.args(["store", "clients", "--interval", "50ms", "--endpoints", &endpoint]).args(args);
        Ok(cli)
    };
    let members_with_backup = |json: &str| -> Result<Vec<Value>> {
        let report: Value = serde_json::from_str(json)?;
        let clients = report["clients"].as_array().context("no clients")?.iter();
        let mut members: Vec<_> = clients
            .filter(|client| client["program"] == "backup")
            .map(|client| client["member"].clone())
            .collect();
        members.sort_by_key(Value::to_string);
        Ok(members)
    };

    assert_eq!(members_with_backup(command::run(&mut command(&["-o", "json"])?)?.ok()?)?, ["m0", "m1", "m2"]);

    let dir = TempDir::new()?;
    let mut watching = Process::spawn("cli", command(&["--watch"])?, &dir.path().join("log"))?;
    watching.wait_for_log("member m2 may have more clients: it has only been recording for", TIMEOUT)?;
    cluster.members[2].kill9()?;
    watching.wait_for_log("member m2 has not listed its clients", TIMEOUT)?;

    let output = command::run(&mut command(&["-o", "json"])?)?;
    assert_eq!(members_with_backup(output.exits(1)?)?, ["m0", "m1"]);
    let report: Value = serde_json::from_str(&output.stdout)?;
    ensure!(report["members"][2]["name"] == "m2" && report["members"][2]["error"].is_string(), "{report}");
    Ok(())
}
