//! Changes the certificates of an adopted cluster under a Kubernetes API server, which uses the tutorial's
//! shared certificate and runs on the operator's machine.

use anyhow::{Result, ensure};
use weft_tests::fabric::{Fabric, ROUTER};
use weft_tests::kube::{ADMIN_TOKEN, PORT};
use weft_tests::manual::block;
use weft_tests::prepared;
use weft_tests::process::Process;
use weft_tests::tutorial::ENDPOINTS;
use weft_tests::wait::{LONG, TIMEOUT, wait_for};

use super::{Site, adopt, install};

/// How commands name the API server.
const NAME: &str = "grpc-go with ";

/// Writes a new object through the API server.
fn write(site: &Site<'_>) -> Result<()> {
    site.ok(&format!(
        r#"curl --noproxy '*' -fsS -m 30 --cacert kube/ca.pem --oauth2-bearer {ADMIN_TOKEN} \
            --json '{{"metadata": {{"generateName": "test-"}}}}' https://{ROUTER}:{PORT}/api/v1/namespaces"#
    ))
    .map(drop)
}

fn start(site: &Site<'_>) -> Result<Process> {
    let flags = format!(
        "--etcd-servers={ENDPOINTS} --etcd-cafile=ca.pem --etcd-certfile=server.pem \
         --etcd-keyfile=server-key.pem --bind-address={ROUTER} --advertise-address={ROUTER} \
         --secure-port={PORT} --service-cluster-ip-range=10.96.0.0/24 --token-auth-file=kube/tokens.csv \
         --tls-cert-file=kube/server.pem --tls-private-key-file=kube/server-key.pem \
         --service-account-issuer=https://kubernetes.default.svc --service-account-key-file=kube/server.pem \
         --service-account-signing-key-file=kube/server-key.pem"
    );
    let mut command =
        site.fabric().outside.command(prepared::directory("kubernetes")?.join("bin/kube-apiserver"))?;
    command.args(flags.split_ascii_whitespace()).current_dir(site.directory());
    let mut process = Process::spawn("kube-apiserver", command, &site.directory().join("kube/log"))?;
    process.wait_until("a write", LONG, |_| write(site))?;
    Ok(process)
}

#[test]
fn api_server_survives_a_renewal_and_a_new_ca() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let site = install(&fabric)?;
    let result = change_certificates(&site);
    site.with_journals(result)
}

fn change_certificates(site: &Site<'_>) -> Result<()> {
    site.ok(&format!(
        "cli pki init --hosts {ROUTER} --out kube; echo {ADMIN_TOKEN},admin,1,system:masters >kube/tokens.csv"
    ))?;
    let api_server = start(site)?;
    site.ok(&adopt()?)?;
    site.wait_healthy()?;

    // The former daemons have used the same certificate as the API server, but they are no obstacle.
    let refused = site.run("cli cluster renew --new-ca --yes")?;
    let clients: Vec<&str> = refused.exits(3)?.lines().filter(|line| line.starts_with("    ")).collect();
    ensure!(clients.iter().any(|line| line.contains(NAME)), "{refused}");
    ensure!(clients.iter().all(|line| line.contains(&format!(" at {ROUTER} "))), "{refused}");
    write(site)?;

    site.expect("cli cluster renew --yes", 0, NAME)?;
    site.expect("cli health", 0, "the first expires in 3649 days")?;
    write(site)?;

    let begin = block("docs/reference/cluster.md#replacing-the-ca", 0)?.command()?;
    site.expect(&format!("{begin} --yes"), 0, NAME)?;
    site.expect("cli cluster renew --yes", 3, NAME)?;
    write(site)?;

    drop(api_server);
    site.ok("scp root@web1:/etc/weft/ssl/ca.pem .; new=~/.config/weft/web1-2
        cli pki gencert -ca=$new/ca.pem -ca-key=$new/ca-key.pem -config=ca-config.json -profile=www \
            --out . --force server-csr.json
        ./client kv put /shop 1")?;
    let api_server = start(site)?;
    site.expect("cli cluster renew --yes", 0, "3 of 3 hosts have new certificates")?;
    site.on(0, "grep -c BEGIN /etc/weft/ssl/ca.pem | grep -x 1")?;
    write(site)?;
    site.wait_healthy()?;

    // With a stolen key, the outage is the lesser harm, and `cli health` shows it.
    site.expect("cli cluster renew --new-ca --ignore clients --yes", 0, NAME)?;
    wait_for("the report", TIMEOUT, || site.expect("cli health", 1, &format!("[client-locked-out] {NAME}")))?;
    drop(api_server);
    Ok(())
}
