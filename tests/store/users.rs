//! Tests authentication with client certificates, passwords and JSON web tokens. An acknowledged change to
//! users or roles must apply on every member, also after the leader is killed.

use anyhow::{Result, ensure};
use weft_tests::api::post;
use weft_tests::cluster::{Cluster, Server};
use weft_tests::command::{self, Output};
use weft_tests::fabric::Fabric;
use weft_tests::programs;
use weft_tests::tutorial::make_certificates;
use weft_tests::wait::TIMEOUT;

use crate::tools::etcdctl_command;

const DENIED: &str = "etcdserver: permission denied";
const ROOT: &str = "--user=root:secret";

#[test]
#[ignore = "needs root: tests/run"]
fn permission_changes_apply_on_every_member() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let certs = tempfile::tempdir()?;
    make_certificates(certs.path())?;
    let mut cluster = Cluster::on_fabric(&fabric, Server::Weft, certs.path())?;
    cluster.members.iter_mut().for_each(|member| member.push_flag("--client-cert-auth"));
    cluster.start()?;
    let run_v3 = |host: usize, args: &[&str]| -> Result<Output> {
        let mut etcdctl = etcdctl_command(Some(&fabric.hosts[host].ns), "3")?;
        let file = |name: &str| certs.path().join(name).display().to_string();
        let endpoint = format!("https://{}:2379", fabric.hosts[host].address);
        etcdctl.args(["--endpoints", &endpoint, "--cacert", &file("ca.pem")]);
        etcdctl.args(["--cert", &file("server.pem"), "--key", &file("server-key.pem")]);
        command::run(etcdctl.args(args))
    };
    for args in [
        ["user", "add", "root:secret"].as_slice(),
        // This user name is the certificate's common name.
        &["user", "add", "etcd", "--no-password"],
        &["role", "add", "own"],
        &["role", "grant-permission", "own", "readwrite", "/own/", "--prefix"],
        &["user", "grant-role", "etcd", "own"],
        &["auth", "enable"],
    ] {
        run_v3(0, args)?.ok()?;
    }
    for host in 0..3 {
        run_v3(host, &["put", "/own/a", "1"])?.ok()?;
        for args in
            [["put", "/other", "1"].as_slice(), &["get", "/other"], &["user", "list"], &["compaction", "2"]]
        {
            let refused = run_v3(host, args)?;
            ensure!(refused.stderr.contains(DENIED), "host {host}: {args:?}: {refused}");
        }
        run_v3(host, &["put", "/other", "1", ROOT])?.ok()?;
    }

    // A change must apply immediately on the third member, even if that member has not applied it yet when
    // the request arrives.
    for _ in 0..10 {
        run_v3(0, &["role", "revoke-permission", "own", "/own/", "--prefix", ROOT])?.ok()?;
        let refused = run_v3(2, &["put", "/own/a", "2"])?;
        ensure!(refused.stderr.contains(DENIED), "{refused}");
        run_v3(1, &["role", "grant-permission", "own", "readwrite", "/own/", "--prefix", ROOT])?.ok()?;
        run_v3(2, &["put", "/own/a", "3"])?.ok()?;
    }

    // The v2 API has separate users, which can also authenticate with certificates.
    let run_v2 = |args: &[&str]| -> Result<Output> {
        let mut etcdctl = etcdctl_command(Some(&fabric.hosts[1].ns), "2")?;
        let file = |name: &str| certs.path().join(name).display().to_string();
        let endpoint = format!("https://{}:2379", fabric.hosts[1].address);
        etcdctl.args(["--endpoints", &endpoint, "--ca-file", &file("ca.pem")]);
        etcdctl.args(["--cert-file", &file("server.pem"), "--key-file", &file("server-key.pem")]);
        command::run(etcdctl.args(args))
    };
    for args in [
        ["user", "add", "root:secret"].as_slice(),
        &["user", "add", "etcd:x"],
        &["role", "add", "own"],
        &["role", "grant", "--path", "/own/*", "--readwrite", "own"],
        &["user", "grant", "--roles", "own", "etcd"],
        &["auth", "enable"],
        &["role", "revoke", "--path", "/*", "--readwrite", "guest"],
    ] {
        run_v2(&[&["-u", "root:secret"], args].concat())?.ok()?;
    }
    run_v2(&["set", "/own/a", "1"])?.ok()?;
    let refused = run_v2(&["set", "/other", "1"])?;
    ensure!(refused.stderr.contains("Insufficient credentials"), "{refused}");
    run_v2(&["-u", "root:secret", "auth", "disable"])?.ok()?;

    let leader = cluster.wait_leader(&[0, 1, 2])?;
    cluster.members[leader].kill9()?;
    let others: Vec<usize> = (0..3).filter(|host| *host != leader).collect();
    cluster.wait_leader(&others)?;
    run_v3(others[0], &["role", "revoke-permission", "own", "/own/", "--prefix", ROOT])?.ok()?;
    cluster.members[leader].start()?;
    cluster.wait_healthy()?;
    for host in 0..3 {
        let refused = run_v3(host, &["get", "/own/a"])?;
        ensure!(refused.stderr.contains(DENIED), "host {host}: {refused}");
        let users = run_v3(host, &["user", "list", ROOT])?;
        ensure!(users.ok()? == "etcd\nroot\n", "{users}");
    }

    // Only the v3 API has authentication now, so the certificate needs a v3 user to write v2 keys.
    run_v2(&["set", "/other", "1"])?.ok()?;
    run_v3(1, &["user", "delete", "etcd", ROOT])?.ok()?;
    let refused = run_v2(&["set", "/other", "2"])?;
    ensure!(refused.stderr.contains("so only they may use the v2 API"), "{refused}");
    Ok(())
}

/// A snapshot contains the keys of both APIs, so it must be protected even if only the v2 API has
/// authentication enabled.
#[test]
#[ignore = "needs etcdctl: tests/run"]
fn snapshot_requires_the_v2_root_user() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut cluster = Cluster::on_loopback(Server::Weft, 1)?;
    cluster.start()?;
    let endpoint = cluster.members[0].endpoint().address.to_string();
    let etcdctl = |api: &str, args: &[&str]| -> Result<Output> {
        let endpoint = if api == "2" { format!("http://{endpoint}") } else { endpoint.clone() };
        command::run(etcdctl_command(None, api)?.args(["--endpoints", &endpoint]).args(args))
    };
    let file = dir.path().join("a.db").display().to_string();
    let save = |args: &[&str]| -> Result<Output> {
        let mut cli = std::process::Command::new(programs::ours("cli")?);
        let url = format!("http://{endpoint}");
        command::run(cli.args(["backup", "save", &file, "--endpoints", &url]).args(args))
    };
    etcdctl("2", &["set", "/secret", "x"])?.ok()?;
    for args in
        [["user", "add", "root:secret"].as_slice(), &["user", "add", "other:secret"], &["auth", "enable"]]
    {
        etcdctl("2", args)?.ok()?;
    }
    for args in [&[][..], &["--username=root:wrong"], &["--username=other:secret"]] {
        let refused = save(args)?;
        ensure!(refused.stderr.contains("v2 API has users") && refused.ok().is_err(), "{args:?}: {refused}");
    }
    let refused = etcdctl("3", &["snapshot", "save", &file])?;
    ensure!(refused.stderr.contains("--v2-username"), "{refused}");
    save(&["--username=root:secret"])?.ok()?;

    // Membership changes also require the v2 root user.
    let listed = etcdctl("3", &["member", "list"])?;
    let fields: Vec<&str> = listed.ok()?.split(", ").collect();
    let update = ["member", "update", fields[0], &format!("--peer-urls={}", fields[3])];
    let refused = etcdctl("3", &update)?;
    ensure!(refused.stderr.contains("v2 API has users"), "{refused}");
    let mut cli = std::process::Command::new(programs::ours("cli")?);
    cli.env("ETCDCTL_API", "3").args(update).args(["--endpoints", &format!("http://{endpoint}")]);
    command::run(cli.arg("--username=root:secret"))?.ok()?;

    // With authentication in both APIs, both root users are required. Their passwords may differ.
    for args in [["user", "add", "root:another"].as_slice(), &["auth", "enable"]] {
        let refused = etcdctl("3", args)?;
        ensure!(refused.stderr.contains("v2 API has users"), "{refused}");
        let mut cli = std::process::Command::new(programs::ours("cli")?);
        cli.env("ETCDCTL_API", "3").args(args).args(["--endpoints", &format!("http://{endpoint}")]);
        command::run(cli.arg("--user=root:secret"))?.ok()?;
    }
    for args in [&["--username=root:another"][..], &["--v2-username=root:secret"]] {
        let refused = save(args)?;
        ensure!(refused.ok().is_err(), "{args:?}: {refused}");
    }
    save(&["--username=root:another", "--v2-username=root:secret"])?.ok()?;
    Ok(())
}

/// Checks logins and password changes with `--auth-token=jwt`.
#[test]
#[ignore = "needs openssl: tests/run"]
fn users_get_json_web_tokens() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [private, public] = ["private.pem", "public.pem"].map(|name| dir.path().join(name));
    let openssl = |args: &[&str], to: &std::path::Path| -> Result<()> {
        let mut openssl = std::process::Command::new(programs::tool("openssl")?);
        command::run(openssl.args(args).arg("-out").arg(to))?.ok().map(drop)
    };
    openssl(&["genpkey", "-algorithm", "RSA"], &private)?;
    openssl(&["rsa", "-pubout", "-in", &private.display().to_string()], &public)?;
    let mut cluster = Cluster::on_loopback(Server::Weft, 1)?;
    let private = private.display();
    let public = public.display();
    cluster.members[0]
        .push_flag(&format!("--auth-token=jwt,sign-method=RS256,priv-key={private},pub-key={public},ttl=5m"));
    cluster.start()?;
    let etcdctl = |args: &[&str]| -> Result<Output> {
        let endpoint = cluster.members[0].endpoint().address.to_string();
        command::run(etcdctl_command(None, "3")?.args(["--endpoints", &endpoint]).args(args))
    };
    etcdctl(&["user", "add", "root:secret"])?.ok()?;
    let send =
        |path: &str, body: &str| cluster.members[0].endpoint().send(&post(&format!("/v3/auth/{path}"), body));
    for (path, body) in [
        ("user/add", r#"{"name":"locked","password":"p"}"#),
        ("user/add", r#"{"name":"back","password":"p"}"#),
        ("user/add", r#"{"name":"certified","options":{"no_password":true}}"#),
        ("user/changepw", r#"{"name":"locked"}"#),
        ("user/changepw", r#"{"name":"back"}"#),
        ("user/changepw", r#"{"name":"back","password":"p"}"#),
        ("user/changepw", r#"{"name":"certified","password":"p"}"#),
    ] {
        ensure!(send(path, body)?.status == 200, "{path} {body}");
    }
    etcdctl(&["auth", "enable"])?.ok()?;
    // As in etcd, an empty password never authenticates, and a certificate-only user cannot be given a
    // password.
    for (name, password, status) in [
        ("locked", "", 400),
        ("locked", "p", 400),
        ("certified", "", 400),
        ("certified", "p", 400),
        ("back", "p", 200),
    ] {
        let reply = send("authenticate", &format!(r#"{{"name":"{name}","password":"{password}"}}"#))?;
        ensure!(reply.status == status, "{name} {password:?}: {}", reply.text());
    }
    etcdctl(&[ROOT, "put", "a", "1"])?.ok()?;
    let refused = etcdctl(&["put", "a", "2"])?;
    ensure!(refused.ok().is_err(), "{refused}");

    let mut change = etcdctl_command(None, "3")?;
    let endpoint = cluster.members[0].endpoint().address.to_string();
    change.args(["--endpoints", &endpoint, ROOT]);
    change.args(["user", "passwd", "root", "--interactive=false"]);
    command::run_with(&mut change, b"another-one\n", TIMEOUT)?.ok()?;
    let refused = etcdctl(&[ROOT, "put", "a", "3"])?;
    ensure!(refused.stderr.contains("authentication failed"), "{refused}");
    etcdctl(&["--user=root:another-one", "put", "a", "3"])?.ok()?;
    let log = cluster.members[0].process()?.log();
    ensure!(!log.contains("secret") && !log.contains("another-one"), "a password is in the log: {log}");
    Ok(())
}
