//! Causes each problem with certificates or passwords that the troubleshooting pages list, on the tutorial's
//! units, and follows its advice.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use weft_tests::cluster::Server;
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::tutorial::{CA_CONFIG, ETCD_UNIT, SERVER_CSR};
use weft_tests::tutorial_hosts::{TutorialHosts, Unit};
use weft_tests::wait::{TIMEOUT, wait_for};

use super::{MASTER, NODE, advised, run, start};

const PROBLEMS: &str = include_str!("../../../docs/troubleshooting/problems.md");
const NETWORK: &str = include_str!("../../../docs/troubleshooting/network.md");
const SSL: &str = "/opt/etcd/ssl";

/// The codes whose advice this module follows.
const CODES: [&str; 6] =
    ["member-tls", "certificate", "client-auth", "client-locked-out", "client-was-refused", "unread"];
/// The codes that only a managed cluster has. The tests of the adoption and of HTTPS follow their advice.
const MANAGED_CODES: [&str; 3] = ["plaintext-port", "shared-key", "domain-certificate"];
/// The symptoms in the section about denied access.
const SYMPTOMS: [&str; 6] = [
    "cannot read /coreos.com/network: 110",
    "no report",
    "etcdserver: permission denied",
    "API has users, so its root user is required",
    "API has users, so only they may use the",
    "The root password is lost",
];

/// Returns the rows of the table in the section about denied access.
fn denial_rows() -> impl Iterator<Item = &'static str> {
    let lines = NETWORK.lines().skip_while(|line| *line != "## The store denies access to a client").skip(1);
    lines.take_while(|line| !line.starts_with('#')).filter(|line| line.starts_with('|')).skip(2)
}

/// Returns the commands in the row of a symptom, for this user and this password of root.
fn commands(symptom: &str, user: &str, password: &str) -> Result<Vec<String>> {
    let row = denial_rows().find(|row| row.contains(symptom)).context("no row")?;
    let quoted = row.split('`').skip(1).step_by(2).filter(|text| text.contains("cli "));
    let fill = |command: &str| {
        command.replace("NAME", user).replace(" root user ", &format!(" root:{password} user "))
    };
    Ok(quoted.map(fill).collect())
}

#[test]
fn every_entry_about_certificates_and_passwords_is_followed() {
    let is_about_access =
        |row: &&str| ["certificate", "password", "TLS"].iter().any(|word| row.contains(word));
    for row in PROBLEMS.lines().filter(|line| line.starts_with("| `")).filter(is_about_access) {
        let is_followed =
            CODES.iter().chain(&MANAGED_CODES).any(|code| row.starts_with(&format!("| `{code}`")));
        assert!(is_followed, "no test follows {row}");
    }
    for row in denial_rows() {
        assert!(SYMPTOMS.iter().any(|symptom| row.contains(symptom)), "no test follows {row}");
    }
}

struct Site<'f> {
    setup: TutorialHosts<'f>,
    stores: Vec<Unit>,
    overlays: Vec<Unit>,
}

impl Site<'_> {
    /// Runs a script on the master, beside the certificates. There, `as NAME COMMAND` connects to the
    /// master's `https` URL with a certificate. Returns both output streams, and whether it has succeeded.
    fn run(&self, script: &str) -> Result<(String, bool)> {
        let function = format!(
            "as() {{ name=$1; shift; env WEFT_ENDPOINTS=https://{}:2379 WEFT_CA_FILE=ca.pem \
             WEFT_CERT_FILE=$name.pem WEFT_KEY_FILE=$name-key.pem \"$@\"; }}",
            HOSTS[MASTER]
        );
        let out = run(&self.setup, MASTER, &format!("cd {SSL}\n{function}\n{script}"))?;
        Ok((format!("{}{}", out.stdout, out.stderr), out.code == Some(0)))
    }

    fn ok(&self, script: &str) -> Result<String> {
        let (text, is_ok) = self.run(script)?;
        ensure!(is_ok, "{script}: {text}");
        Ok(text)
    }

    /// Repeats a script until it prints `expected`. Returns that line.
    fn wait_prints(&self, script: &str, expected: &str) -> Result<String> {
        wait_for(expected, TIMEOUT, || {
            let (text, _) = self.run(script)?;
            let line = text.lines().find(|line| line.contains(expected));
            line.map(str::to_owned).with_context(|| format!("{script}: {text}"))
        })
    }

    /// Waits until this command reports both nodes, and not the problem `code`.
    fn wait_cured(&self, health: &str, code: &str) -> Result<()> {
        wait_for(&format!("the end of {code}"), TIMEOUT, || {
            let text = self.ok(health)?;
            ensure!(text.contains("hosts: 2 of 2 report") && !text.contains(&format!("[{code}]")), "{text}");
            Ok(())
        })
    }

    fn issue(&self, name: &str, ca: &str) -> Result<()> {
        let gencert =
            format!("cli pki gencert -ca {ca}.pem -ca-key {ca}-key.pem --out . --name {name} --force -");
        self.ok(&format!(r#"echo '{{"CN": "{name}"}}' | {gencert}"#)).map(drop)
    }

    /// Makes the master's certificate `name` the shared one of all hosts, and restarts overlayd.
    fn distribute(&mut self, name: &str) -> Result<()> {
        for host in &self.setup.hosts {
            for suffix in ["-key.pem", ".pem"] {
                let new = self.setup.hosts[MASTER].file(&format!("{SSL}/{name}{suffix}"));
                fs::copy(new, host.file(&format!("{SSL}/server{suffix}")))?;
            }
        }
        for (host, overlayd) in (1..).zip(&mut self.overlays) {
            overlayd.process.terminate(TIMEOUT)?;
            *overlayd = self.setup.start_overlay(host)?;
        }
        Ok(())
    }

    /// Adds a variable to a member's environment file, and restarts the member.
    fn restart_with(&mut self, host: usize, variable: &str) -> Result<()> {
        run(&self.setup, host, &format!("echo {variable} >>/opt/etcd/cfg/etcd"))?.ok()?;
        self.stores[host].process.terminate(TIMEOUT)?;
        self.stores[host] = self.setup.start_unit(host, "etcd", ETCD_UNIT)?;
        self.stores[host].wait_ready()
    }
}

fn site(fabric: &Fabric) -> Result<Site<'_>> {
    let setup = TutorialHosts::new(fabric, Server::Weft)?;
    let (stores, overlays) = start(&setup)?;
    Ok(Site { setup, stores, overlays })
}

#[test]
fn advice_about_certificates_works_on_the_tutorials_units() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let mut site = site(&fabric)?;

    // `cli` lacks the CA, and then a certificate.
    let health = "cli health --endpoints http://127.0.0.1:2379";
    let with_ca = format!("{health} --ca-file ca.pem");
    ensure!(site.wait_prints(health, "[member-tls]")?.contains("pass --ca-file"));
    ensure!(site.wait_prints(&with_ca, "[member-tls]")?.contains("pass --cert-file and --key-file"));
    site.wait_cured(&format!("{with_ca} --cert-file server.pem --key-file server-key.pem"), "member-tls")?;

    // The shared certificate expires in ten days.
    site.ok(&format!(
        "echo '{}' >short.json
        echo '{SERVER_CSR}' | cli pki gencert -ca=ca.pem -ca-key=ca-key.pem -config=short.json -profile=www \
            --out . --name short -",
        CA_CONFIG.replace("87600h", "240h")
    ))?;
    site.distribute("short")?;
    let line = site.wait_prints("cli health", "expires in 9 days (")?;
    site.ok(advised(&line, "echo ")?)?;
    site.distribute("etcd")?;
    site.wait_cured("cli health", "certificate")?;

    // A member admits clients without a certificate.
    site.restart_with(NODE, "ETCD_ALLOW_CLIENTS_WITHOUT_CERT=true")?;
    ensure!(site.wait_prints("cli health", "[client-auth]")?.contains("with --client-cert-auth"));
    site.restart_with(NODE, "ETCD_CLIENT_CERT_AUTH=true")?;
    site.wait_cured("cli health", "client-auth")?;

    // The CA of a known client is no longer trusted.
    site.ok(r#"echo '{"CN": "other"}' | cli pki gencert -initca --out . --name other -
        cp ca.pem first.pem; cat other.pem >>ca.pem"#)?;
    site.issue("api", "other")?;
    let put = "as api cli kv put a 1";
    site.wait_prints(put, "OK")?;
    site.ok("mv first.pem ca.pem")?;
    site.wait_prints(&format!("{put} || cli health"), "[client-locked-out] weft with CN=api")?;
    site.issue("api", "ca")?;
    site.ok(put)?;
    site.wait_cured("cli health", "client-locked-out")?;

    // No revocation list gets the certificate of that client by mistake.
    site.wait_prints("cli pki revoke api.pem", "api.pem is used by weft with CN=api")?;
    site.issue("unused", "ca")?;
    site.ok("test ! -e crl.pem; cli pki revoke unused.pem; cli pki revoke --ignore clients api.pem").map(drop)
}

#[test]
fn advice_about_passwords_works_on_the_tutorials_units() -> Result<()> {
    let [unread, no_report, denied, needs_root, needs_user, lost] = SYMPTOMS;
    let fabric = Fabric::tutorial()?;
    let mut site = site(&fabric)?;
    site.wait_cured("cli health", "unread")?;
    site.issue("api", "ca")?;
    site.ok("cli kv put a 1; export ETCDCTL_API=2; cli user add root:two; cli auth enable
        cli -u root:two role revoke guest --path '/*' --readwrite")?;

    // `cli` and overlayd share the user `etcd`, which does not exist.
    site.wait_prints("cli health", unread)?;
    site.wait_prints("cli -u root:two health", no_report)?;
    for host in 0..HOSTS.len() {
        site.restart_with(host, advised(NETWORK, "ETCD_CLIENT_CERT_AUTH")?)?;
    }
    for command in commands(unread, "etcd", "two")? {
        site.ok(&format!("echo password | {command}"))?;
    }
    site.wait_cured("as server cli health", "unread")?;

    // Only v2 has authentication.
    let get = "as api cli kv get a";
    site.wait_prints(get, needs_user)?;
    site.ok(&format!("ETCDCTL_API=2 cli -u root:two user add api:password; {get}"))?;
    site.wait_prints("as api ETCDCTL_API=3 cli user add root:three", needs_root)?;
    site.ok(
        "export ETCDCTL_API=3; cli --user root:two user add root:three; cli --user root:two auth enable",
    )?;

    // Both APIs have it.
    site.wait_prints(get, denied)?;
    site.ok("cli --user root:three role add ROLE; cli --user root:three role grant-permission ROLE read a")?;
    for command in commands(denied, "api", "three")? {
        site.ok(&command)?;
    }
    site.ok(get)?;

    site.ok(r#"echo '{"CN": "root"}' >root.json"#)?;
    site.ok(&commands(lost, "", "")?.concat())?;

    // A known client has a wrong password.
    site.ok(&format!("{get} --user root:three"))?;
    site.wait_prints(&format!("{get} --user root:one || as root cli health"), "[client-was-refused]")?;
    site.ok(&format!("{get} --user root:three"))?;
    wait_for("the end of the refusal", TIMEOUT, || {
        let (text, _) = site.run("as root cli health")?;
        ensure!(text.contains("is healthy") && !text.contains("[client-was-refused]"), "{text}");
        Ok(())
    })?;

    for start in ["cli auth disable", "ETCDCTL_API=2 cli auth disable"] {
        site.ok(&format!("as root {}", advised(NETWORK, start)?))?;
    }
    site.wait_cured("cli health", "unread")
}
