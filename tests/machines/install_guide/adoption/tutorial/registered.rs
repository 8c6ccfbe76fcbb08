//! Adopts the tutorial's cluster with a Kubernetes API server on its master, and takes it to the safety of a
//! new cluster and to a new CA. The API server must serve requests all the time, except while the operator
//! restarts it.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::kube::{ADMIN_TOKEN, PORT};
use weft_tests::manual::block;
use weft_tests::prepared;
use weft_tests::tutorial::ENDPOINTS;
use weft_tests::wait::{LONG, TIMEOUT, wait_for};

use super::{Site, adopt, install};

const SSL: &str = "/opt/etcd/ssl";
const RESTART: &str = "kube-apiserver on web1, in kube-apiserver.service";
/// Reads a key with etcd's own client. Its options follow.
const ETCDCTL: &str = "ETCDCTL_API=3 /opt/etcd/bin/etcdctl --dial-timeout 30s --command-timeout 30s get a";
const PLAINTEXT: &str = "127.0.0.1:2379";
const TABLE: &str = "/var/lib/weft/store/member/clients";

const UNIT: &str = "[Service]
User=nobody
EnvironmentFile=/opt/kubernetes/cfg/kube-apiserver
ExecStart=/opt/kubernetes/bin/kube-apiserver $KUBE_APISERVER_OPTS
KillSignal=SIGKILL
";

/// Reads through the API server until the file `stop` exists, unless the file `restarting` does.
const PROBE: &str = "
    while [ ! -e stop ]; do
        if [ -e restarting ]; then touch paused
        elif ./kube namespaces/default >/dev/null 2>>failures; then echo >>successes
        fi
        sleep 1
    done
    touch probed";

#[test]
fn api_server_gets_its_own_files_and_serves_throughout() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let site = install(&fabric)?;
    let steps = || {
        install_api_server(&site)?;
        adopts(&site)?;
        closes_what_nobody_uses(&site)?;
        replaces_the_ca(&site)?;
        no_read_has_failed(&site)
    };
    steps().with_context(|| {
        let logs = site.on(0, "journalctl -u kube-apiserver -u store -n 15 | cut -c-300");
        let clients = site.run("cli store clients; cli health; cat failures").map(|done| done.to_string());
        format!("{}\n{}", logs.unwrap_or_default(), clients.unwrap_or_default())
    })
}

/// Stops the [`PROBE`], and checks its results.
pub(super) fn no_read_has_failed(site: &Site<'_>) -> Result<()> {
    site.ok("touch stop")?;
    wait_for("the probe to stop", TIMEOUT, || site.ok("test -e probed"))?;
    site.ok("cat failures; test -s successes; test ! -s failures").map(drop)
}

/// Starts the API server as the tutorial does, where one certificate serves all purposes.
pub(super) fn install_api_server(site: &Site<'_>) -> Result<()> {
    let master = HOSTS[0];
    let settings = format!(
        "KUBE_APISERVER_OPTS=\"--etcd-servers={ENDPOINTS} \\
--etcd-cafile={SSL}/ca.pem --etcd-certfile={SSL}/server.pem --etcd-keyfile={SSL}/server-key.pem \\
--client-ca-file={SSL}/ca.pem --tls-cert-file={SSL}/server.pem --tls-private-key-file={SSL}/server-key.pem \\
--service-account-key-file={SSL}/server.pem --service-account-signing-key-file={SSL}/server-key.pem \\
--service-account-issuer=https://kubernetes.default.svc --service-cluster-ip-range=10.96.0.0/24 \\
--advertise-address={master} --secure-port={PORT} --token-auth-file=/opt/kubernetes/cfg/tokens.csv\"\n"
    );
    let client = format!(
        "path=$1; shift; exec curl --noproxy '*' -fsS -m 60 --cacert ca.pem --oauth2-bearer {ADMIN_TOKEN} \
         https://{master}:{PORT}/api/v1/$path \"$@\""
    );
    let tokens = format!("{ADMIN_TOKEN},admin,1,system:masters\n");
    for (name, text) in [
        ("kube-apiserver", settings.as_str()),
        ("tokens.csv", tokens.as_str()),
        ("kube-apiserver.service", UNIT),
        ("kube", client.as_str()),
        ("probe", PROBE),
    ] {
        fs::write(site.directory().join(name), text)?;
    }

    let program = prepared::directory("kubernetes")?.join("bin/kube-apiserver");
    site.ok(&format!(
        "scp {} root@web1:/opt/kubernetes/bin/; scp kube-apiserver tokens.csv root@web1:/opt/kubernetes/cfg/
        scp kube-apiserver.service root@web1:/usr/lib/systemd/system/; chmod +x kube",
        program.display()
    ))?;
    site.on(
        0,
        &format!(
            "chmod -R a+rX /opt/kubernetes /opt/etcd; chown root:nogroup {SSL}/server-key.pem
            chmod 640 {SSL}/server-key.pem; systemctl daemon-reload; systemctl start kube-apiserver"
        ),
    )?;
    wait_ready(site)?;
    site.ok("touch failures; setsid sh probe >probe.log 2>&1 &").map(drop)
}

pub(super) fn write(site: &Site<'_>) -> Result<()> {
    site.ok(r#"./kube namespaces --json '{"metadata": {"generateName": "test-"}}'"#).map(drop)
}

fn wait_ready(site: &Site<'_>) -> Result<()> {
    wait_for("the API server", LONG, || site.ok("./kube namespaces/default"))?;
    write(site)
}

fn restart_api_server(site: &Site<'_>) -> Result<()> {
    site.ok("rm -f paused; touch restarting")?;
    wait_for("the probe to pause", TIMEOUT, || site.ok("test -e paused"))?;
    site.on(0, "systemctl restart kube-apiserver")?;
    wait_ready(site)?;
    site.ok("rm restarting").map(drop)
}

/// Uses the store with the registered files of the job `backup`.
fn run_job(site: &Site<'_>) -> Result<()> {
    let files = "--cacert ca.pem --cert client.pem --key client-key.pem";
    site.on(1, &format!("cd /etc/backup; {ETCDCTL} {files} --endpoints {ENDPOINTS}")).map(drop)
}

/// Returns the line of `cli health` with this text. Warnings must not fail the command.
fn health_line(site: &Site<'_>, text: &str) -> Result<String> {
    let report = wait_for("a healthy cluster", TIMEOUT, || site.ok("cli health --strict"))?;
    let line = report.stdout.lines().find(|line| line.contains(text));
    Ok(line.with_context(|| format!("no `{text}` in {report}"))?.to_owned())
}

fn adopts(site: &Site<'_>) -> Result<()> {
    let sums = format!("cd {SSL}; sha256sum ca.pem server.pem server-key.pem");
    let before = site.on(0, &sums)?;
    site.expect(&adopt()?, 0, RESTART)?;
    write(site)?;
    ensure!(site.on(0, &sums)? == before, "a shared file was replaced");
    site.on(
        0,
        &format!("stat -c '%a %U:%G' {SSL}/weft-kube-apiserver-key.pem | grep -x '640 root:nogroup'"),
    )?;

    let line = health_line(site, "[shared-key]")?;
    ensure!(line.contains("grpc-go with"), "{line}");

    let shared = format!("--ca-file {SSL}/ca.pem --cert-file {SSL}/new.pem --key-file {SSL}/new-key.pem");
    let refusal = "ca.pem is also the --client-ca-file of kube-apiserver";
    site.expect(&format!("cli cluster client add other --host web1 {shared} --yes"), 3, refusal)?;
    let add = block("docs/reference/cluster.md#registered-clients", 0)?.command()?;
    site.expect(&format!("{add} --yes"), 0, "backup is registered")?;
    run_job(site)?;

    site.expect("cli cluster client list", 0, "needs a restart")?;
    restart_api_server(site)
}

fn crc32c(text: &str) -> u32 {
    let shift = |crc: u32, _| if crc & 1 == 0 { crc >> 1 } else { (crc >> 1) ^ 0x82f6_3b78 };
    !text.bytes().fold(u32::MAX, |crc, byte| (0..8).fold(crc ^ u32::from(byte), shift))
}

/// Moves all events in a table of clients nine days into the past.
fn age(value: &mut Value) {
    const EVENTS: [&str; 5] = ["recordingSinceMs", "firstSeenMs", "lastSeenMs", "lastAdmittedMs", "atMs"];
    match value {
        Value::Array(items) => items.iter_mut().for_each(age),
        Value::Object(fields) => {
            for (name, field) in fields {
                match field.as_u64() {
                    Some(time_ms) if EVENTS.contains(&name.as_str()) => {
                        *field = (time_ms - 9 * 86_400_000).into();
                    }
                    _ => age(field),
                }
            }
        }
        _ => {}
    }
}

/// Makes the tables of clients on the first hosts complete, as if they had been recording for over a week.
pub(super) fn age_tables(site: &Site<'_>, members: usize) -> Result<()> {
    for index in 0..members {
        let saved = site.on(index, &format!("systemctl stop store; tail -n 1 {TABLE}"))?;
        let mut table: Value = serde_json::from_str(&saved)?;
        age(&mut table);
        let body = format!("{table}\n");
        let file = format!("weft-clients 1 {:08x}\n{body}", crc32c(&body));
        site.on(index, &format!("cat >{TABLE} <<'END'\n{file}END\nsystemctl start store"))?;
    }
    Ok(())
}

fn closes_what_nobody_uses(site: &Site<'_>) -> Result<()> {
    let run_script = || site.on(1, &format!("{ETCDCTL} --endpoints http://{PLAINTEXT}"));
    run_script()?;
    age_tables(site, HOSTS.len())?;

    let line = health_line(site, "[shared-key]")?;
    ensure!(line.ends_with("Nobody uses it: `cli cluster up` revokes it"), "{line}");
    site.expect("cli cluster up --yes", 0, "web1, web3: close the plaintext port")?;
    write(site)?;

    let line = health_line(site, "[plaintext-port]")?;
    ensure!(line.contains("it is used by grpc-go without a certificate"), "{line}");
    let listeners = site.on(0, "ss -ltn")?;
    ensure!(!listeners.contains(PLAINTEXT), "{listeners}");
    run_script()?;
    site.ok("! ./client kv get /registry/namespaces/default").map(drop)
}

fn replaces_the_ca(site: &Site<'_>) -> Result<()> {
    site.expect("cli cluster renew --yes", 0, RESTART)?;
    health_line(site, "the first expires in 182")?;

    // The job has been seen only with the old CA, and the API server has not loaded the new one.
    site.expect("cli cluster renew --new-ca --yes", 1, RESTART)?;
    write(site)?;
    let refused = site.run("cli cluster renew --yes")?;
    ensure!([RESTART, "OU=backup"].iter().all(|text| refused.stdout.contains(text)), "{refused}");
    refused.exits(3)?;

    run_job(site)?;
    restart_api_server(site)?;
    site.expect("cli cluster renew --yes", 0, "3 of 3 hosts have new certificates")?;
    site.on(0, &format!("grep -c BEGIN {SSL}/weft-kube-apiserver-ca.pem | grep -x 1"))?;

    // Only a new connection shows that the API server accepts the members' new certificates.
    for index in 0..HOSTS.len() {
        site.on(index, "systemctl restart store")?;
    }
    write(site)?;
    run_job(site)?;
    health_line(site, "the first expires in 3649 days").map(drop)
}
