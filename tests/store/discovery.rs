//! Tests cluster discovery: members find each other through another store (optionally via an HTTP proxy), or
//! through DNS SRV records. Also tests the store's proxy and gateway modes, which forward clients to the
//! members.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use weft_tests::api::{encoded, post};
use weft_tests::cluster::{Cluster, Server};
use weft_tests::http::Request;
use weft_tests::ns::Namespace;
use weft_tests::ports::free_addresses;
use weft_tests::process::Process;
use weft_tests::v2::MemberEndpoint;
use weft_tests::wait::{TIMEOUT, wait_for};
use weft_tests::{command, programs};

use crate::tools::etcdctl_command;

const IPV6: IpAddr = IpAddr::V6(Ipv6Addr::LOCALHOST);

fn put(endpoint: &MemberEndpoint<'_>, key: &str) -> Result<u16> {
    let body = Some(("application/x-www-form-urlencoded", "value=1"));
    Ok(endpoint.send(&Request { method: "PUT", target: key, body, ..Request::default() })?.status)
}

#[test]
#[ignore = "needs etcdctl: tests/run"]
fn members_find_each_other_in_a_directory_and_a_proxy_finds_them() -> Result<()> {
    let mut discovery_store = Cluster::on_loopback(Server::Weft, 1)?;
    discovery_store.start()?;
    let discovery_endpoint = discovery_store.members[0].endpoint();
    discovery_endpoint.set("/discovery/token/_config/size", "3")?;
    let url = format!("http://{}/v2/keys/discovery/token", discovery_endpoint.address);
    let mut cluster = Cluster::on_loopback(Server::Weft, 3)?;
    // This process starts after the cluster is full, so it becomes a proxy.
    let mut late = Cluster::on_loopback(Server::Weft, 1)?;
    for member in cluster.members.iter_mut().chain(&mut late.members) {
        member.set_flag("initial-cluster", "")?;
        member.push_flag(&format!("--discovery={url}"));
    }
    cluster.start()?;
    late.start()?;
    let proxy = late.members[0].endpoint();
    ensure!(put(&proxy, "/v2/keys/a")? == 201);
    // Wait for every member, because the non-quorum reads below see only what a member has applied.
    for member in &cluster.members {
        ensure!(wait_for("the key", TIMEOUT, || member.endpoint().value("/a", true))? == "1");
    }
    let endpoint = format!("--endpoints={}", proxy.address);
    ensure!(command::run(etcdctl_command(None, "3")?.arg(endpoint).args(["put", "b", "1"]))?.ok()? == "OK\n");

    // The proxy has saved the discovered members, so it no longer needs the discovery store.
    late.members[0].kill9()?;
    discovery_store.members[0].kill9()?;
    let leader = cluster.wait_leader(&[0, 1, 2])?;
    cluster.members[leader].kill9()?;
    late.members[0].start()?;
    late.members[0].wait_healthy(TIMEOUT)?;
    for _ in 0..4 {
        ensure!(proxy.value("/a", false)? == "1");
    }

    let mut readonly_proxy = Cluster::on_loopback(Server::Weft, 1)?;
    let initial = (0..3).map(|n| {
        let member = &cluster.members[n];
        let url = member.flag("initial-advertise-peer-urls").context("a peer URL")?;
        Ok(format!("{}={url}", member.name))
    });
    let initial = initial.collect::<Result<Vec<_>>>()?.join(",");
    readonly_proxy.members[0].set_flag("initial-cluster", &initial)?;
    readonly_proxy.members[0].push_flag("--proxy=readonly");
    readonly_proxy.start()?;
    let readonly_proxy = readonly_proxy.members[0].endpoint();
    ensure!(readonly_proxy.value("/a", false)? == "1");
    ensure!(put(&readonly_proxy, "/v2/keys/a")? == 501);
    Ok(())
}

#[test]
fn v3_discovery_works_with_an_authenticated_discovery_store() -> Result<()> {
    let mut discovery_store = Cluster::on_loopback(Server::Weft, 1)?;
    discovery_store.start()?;
    let registry = discovery_store.members[0].endpoint();
    let size =
        format!(r#"{{"key":"{}","value":"{}"}}"#, encoded("/_etcd/registry/t/_config/size"), encoded("3"));
    for (path, body) in [
        ("/v3/kv/put", &*size),
        ("/v3/auth/user/add", r#"{"name":"root","password":"secret"}"#),
        ("/v3/auth/user/grant", r#"{"user":"root","role":"root"}"#),
        ("/v3/auth/enable", "{}"),
    ] {
        ensure!(registry.send(&post(path, body))?.status == 200, "{path}");
    }
    let members = |count: usize, token: &str, login: &str| -> Result<Cluster<'static>> {
        let mut cluster = Cluster::on_loopback(Server::Weft, count)?;
        for member in &mut cluster.members {
            member.set_flag("initial-cluster", "")?;
            member.push_flag(&format!("--discovery-token={token}"));
            member.push_flag(&format!("--discovery-endpoints={}", registry.address));
            member.push_flag(&format!("--discovery-user={login}"));
            member.push_flag("--max-learners=1");
        }
        Ok(cluster)
    };
    let mut cluster = members(3, "t", "root:secret")?;
    cluster.start()?;
    for member in &cluster.members {
        let listed = member.endpoint().get("/v2/members")?.json()?;
        ensure!(listed["members"].as_array().is_some_and(|members| members.len() == 3), "{listed}");
    }
    let vars = cluster.members[0].endpoint().get("/debug/vars")?.text();
    ensure!(vars.contains("--discovery-user=***") && !vars.contains("secret"), "{vars}");

    // Each of these members must report an error, and must not form its own cluster.
    for (token, login, expected) in [
        ("t", "root:secret", "already has all its members"),
        ("other", "root:secret", "no v3 key /_etcd/registry/other/_config/size"),
        ("t", "root:wrong", "--discovery-password"),
        ("t", "", "--discovery-user"),
    ] {
        let mut late = members(1, token, login)?;
        late.members[0].start()?;
        wait_for(expected, TIMEOUT, || {
            let log = late.members[0].process()?.log();
            ensure!(log.lines().any(|line| line.contains("ERROR") && line.contains(expected)), "{log}");
            Ok(())
        })?;
    }

    // A member with data no longer needs the discovery store.
    discovery_store.members[0].kill9()?;
    cluster.members[0].kill9()?;
    cluster.members[0].start()?;
    cluster.wait_healthy()?;

    for (address, expected) in
        free_addresses::<2>()?.into_iter().zip(["isLearner", "too many learner members"])
    {
        let learner = format!(r#"{{"peerURLs":["http://{address}"],"isLearner":true}}"#);
        let answer = cluster.members[1].endpoint().send(&post("/v3/cluster/member/add", &learner))?.text();
        ensure!(answer.contains(expected), "{answer}");
    }
    Ok(())
}

#[test]
#[ignore = "needs root: tests/run"]
fn gateway_forwards_to_reachable_members() -> Result<()> {
    let ns = Namespace::new("gateway")?;
    let mut cluster = Cluster::in_namespace(&ns, Server::Weft, IPV6, 3)?;
    cluster.start()?;
    cluster.members[0].endpoint().set("/a", "1")?;
    // The non-quorum reads below see only what a member has applied.
    for member in &cluster.members {
        wait_for("the key at every member", TIMEOUT, || member.endpoint().value("/a", false))?;
    }
    let address = SocketAddr::from((IPV6, 23790));
    let endpoints: Vec<String> =
        cluster.members.iter().map(|member| member.endpoint().address.to_string()).collect();
    cluster.members[0].kill9()?;
    // As in etcd, a wildcard address accepts both address families.
    for listen in [address.to_string().as_str(), "0.0.0.0:23790", ":23790"] {
        let mut gateway = ns.command(programs::ours("store")?)?;
        gateway.args(["gateway", "start", &format!("--listen-addr={listen}")]);
        gateway.arg(format!("--endpoints={}", endpoints.join(",")));
        let dir = tempfile::tempdir()?;
        let mut gateway = Process::spawn("gateway", gateway, &dir.path().join("log"))?;
        gateway.wait_for_log("forwarding clients", TIMEOUT)?;
        let endpoint = MemberEndpoint { ns: Some(&ns), address };
        for _ in 0..6 {
            ensure!(endpoint.value("/a", false)? == "1");
        }
        gateway.terminate(TIMEOUT)?;
    }
    Ok(())
}

/// Writes a wrapper script that runs `store` with the shell fragment `line` as a prefix.
fn store_wrapper(dir: &Path, line: &str) -> Result<PathBuf> {
    let program = dir.join("store");
    fs::write(&program, format!("#!/bin/sh\n{line} {} \"$@\"\n", programs::ours("store")?.display()))?;
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755))?;
    Ok(program)
}

/// Both the members and the discovery store use self-signed certificates. The members reach the discovery
/// store through an HTTP proxy.
#[test]
#[ignore = "needs root: tests/run"]
fn discovery_works_with_auto_tls_and_an_http_proxy() -> Result<()> {
    let ns = Namespace::new("proxied")?;
    let dir = tempfile::tempdir()?;
    let mut discovery_store = Cluster::single(&ns, Server::Weft, Ipv4Addr::new(127, 0, 0, 2))?;
    discovery_store.members[0]
        .set_flag("listen-client-urls", "http://127.0.0.2:2379,https://127.0.0.2:2378")?;
    discovery_store.members[0].push_flag("--auto-tls");
    discovery_store.start()?;
    let discovery_endpoint = discovery_store.members[0].endpoint();
    discovery_endpoint.set("/encrypted/_config/size", "3")?;
    discovery_endpoint.set("/plain/_config/size", "1")?;

    let config = dir.path().join("tinyproxy.conf");
    fs::write(&config, "Port 3128\nListen 127.0.0.1\nMaxClients 100\nLogLevel Info\n")?;
    let mut proxy = ns.command(programs::tool("tinyproxy")?)?;
    let mut proxy = Process::spawn(
        "proxy",
        {
            proxy.arg("-d").arg("-c").arg(&config);
            proxy
        },
        &dir.path().join("log"),
    )?;
    proxy.wait_for_log("Accepting connections", TIMEOUT)?;

    let certificate = discovery_store.members[0].data_dir.join("fixtures/client/cert.pem");
    let program = store_wrapper(dir.path(), &format!("SSL_CERT_FILE='{}' exec", certificate.display()))?;
    // The zone is written with a bare `%`, as users tend to do, although URLs require `%25`.
    ns.ip("link add lan0 type bridge")?;
    ns.ip("address add fe80::3/64 dev lan0 nodad")?;
    ns.ip("link set lan0 up")?;
    let mut encrypted = Cluster::in_namespace(&ns, Server::Weft, "fe80::3%lan0", 3)?;
    for member in &mut encrypted.members {
        member.set_program(program.clone());
        for flag in ["listen-peer-urls", "initial-advertise-peer-urls"] {
            let url = member.flag(flag).context("a peer URL")?.replace("http:", "https:");
            member.set_flag(flag, &url)?;
        }
        member.push_flag("--peer-auto-tls");
        member.push_flag("--discovery=https://127.0.0.2:2378/v2/keys/encrypted");
    }
    let mut plain = Cluster::single(&ns, Server::Weft, Ipv4Addr::new(127, 0, 0, 4))?;
    plain.members[0].push_flag("--discovery=http://127.0.0.2:2379/v2/keys/plain");
    for cluster in [&mut encrypted, &mut plain] {
        for member in &mut cluster.members {
            member.set_flag("initial-cluster", "")?;
            member.push_flag("--discovery-proxy=127.0.0.1:3128");
        }
        cluster.start()?;
        cluster.members[0].endpoint().set("/a", "1")?;
    }
    ensure!(encrypted.members[2].endpoint().value("/a", true)? == "1");
    for request in ["CONNECT 127.0.0.2:2378", "GET http://127.0.0.2:2379/v2/keys/plain"] {
        proxy.wait_for_log(request, TIMEOUT)?;
    }
    Ok(())
}

/// Starts a DNS server for `example.test` with these records. Returns it with a `store` wrapper that uses it.
fn name_server(ns: &Namespace, dir: &Path, records: &[String]) -> Result<(Process, PathBuf)> {
    let mut dns = ns.command(programs::tool("dnsmasq")?)?;
    dns.args([
        "--keep-in-foreground",
        "--no-resolv",
        "--no-hosts",
        "--local=/example.test/",
        "--conf-file=/dev/null",
    ]);
    dns.args(["--user=root", "--pid-file=", "--log-facility=-", "--listen-address=127.0.0.1,::1"])
        .args(records);
    let mut dns = Process::spawn("dnsmasq", dns, &dir.join("dns.log"))?;
    dns.wait_for_log("started", TIMEOUT)?;
    let resolv = dir.join("resolv.conf");
    fs::write(&resolv, "nameserver ::1\nsearch example.test test\n")?;
    let mount = format!("mount --bind {} /etc/resolv.conf && exec \"$@\"", resolv.display());
    Ok((dns, store_wrapper(dir, &format!("exec unshare --mount sh -c '{mount}' sh"))?))
}

#[test]
#[ignore = "needs root: tests/run"]
fn members_find_each_other_by_srv_records() -> Result<()> {
    let ns = Namespace::new("srv")?;
    let dir = tempfile::tempdir()?;
    let srv = |port: u16| format!("--srv-host=_etcd-server._tcp.example.test,m.example.test,{port}");
    let mut records = vec!["--host-record=m.example.test,::1".to_owned()];
    records.extend([2380, 2390, 2400].map(srv));
    let (_dns, program) = name_server(&ns, dir.path(), &records)?;
    let mut cluster = Cluster::in_namespace(&ns, Server::Weft, IPV6, 3)?;
    for member in &mut cluster.members {
        member.set_program(program.clone());
        member.set_flag("initial-cluster", "")?;
        // The resolver's search list completes the domain. The members advertise IP addresses, whereas the
        // SRV records contain a host name.
        member.push_flag("--discovery-srv=example");
    }
    cluster.start()?;
    cluster.members[0].endpoint().set("/a", "1")?;
    let last = SocketAddr::from((IPV6, 2399));
    ensure!(MemberEndpoint { ns: Some(&ns), address: last }.value("/a", true)? == "1");
    Ok(())
}

/// Simulates a `StatefulSet`, in which a pod advertises a host name that appears in DNS only after the pod
/// has started.
#[test]
#[ignore = "needs root: tests/run"]
fn member_recognizes_its_peer_url_under_a_dns_alias() -> Result<()> {
    let ns = Namespace::new("alias")?;
    let dir = tempfile::tempdir()?;
    let hosts = dir.path().join("hosts");
    fs::write(&hosts, "")?;
    let (dns, program) = name_server(&ns, dir.path(), &[format!("--addn-hosts={}", hosts.display())])?;
    let start = |name: &str, port: u16, flags: &str| {
        let mut store = ns.command(&program)?;
        store.args(["--name", name, "--data-dir"]).arg(dir.path().join(name)).args(flags.split(' '));
        store.arg(format!("--listen-peer-urls=http://127.0.0.1:{}", port + 1));
        for flag in ["listen", "advertise"] {
            store.arg(format!("--{flag}-client-urls=http://127.0.0.1:{port}"));
        }
        Process::spawn(name, store, &dir.path().join(format!("{name}.log")))
    };
    let cli = |args: &str| command::run(ns.command(programs::ours("cli")?)?.args(args.split(' ')));
    let cluster = "--initial-cluster=a=http://m.example.test:2380";
    let mut first = start("a", 2379, &format!("{cluster} --initial-advertise-peer-urls=http://m:2380"))?;
    first.wait_for_log("cannot look up http://m.example.test:2380", TIMEOUT)?;
    fs::write(&hosts, "127.0.0.1 m.example.test\n")?;
    dns.signal(Signal::SIGHUP)?;
    first.wait_for_log("ready to serve client requests", TIMEOUT)?;
    let members = cli("member list")?;
    ensure!(members.ok()?.contains("http://m.example.test:2380"), "{members}");

    cli("member add b --peer-urls=http://127.0.0.1:2390")?.ok()?;
    let mut second =
        start("b", 2389, &format!("{cluster},b=http://m:2390 --initial-cluster-state=existing"))?;
    second.wait_for_log("ready to serve client requests", TIMEOUT)?;

    let elsewhere = "--initial-cluster=c=http://m:2400 --initial-advertise-peer-urls=http://127.0.0.2:2400";
    let mut third = start("c", 2399, elsewhere)?;
    ensure!(third.wait_exit(TIMEOUT)?.code() == Some(1));
    ensure!(third.log().contains("--initial-cluster must include"), "{}", third.log());
    Ok(())
}

#[test]
#[ignore = "needs root: tests/run"]
fn peers_reconnect_when_a_member_name_resolves_to_a_new_address() -> Result<()> {
    let ns = Namespace::new("names")?;
    let dir = tempfile::tempdir()?;
    let hosts = dir.path().join("hosts");
    let write_hosts = |last: &str| {
        fs::write(
            &hosts,
            format!("127.0.0.10 m0.example.test\n127.0.0.11 m1.example.test\n{last} m2.example.test\n"),
        )
    };
    write_hosts("127.0.0.12")?;
    let (dns, program) = name_server(&ns, dir.path(), &[format!("--addn-hosts={}", hosts.display())])?;
    let mut cluster = Cluster::in_namespace(&ns, Server::Weft, Ipv4Addr::LOCALHOST, 3)?;
    let port = |n: usize| 2380 + 10 * n;
    let initial = [0, 1, 2].map(|n| format!("m{n}=http://m{n}.example.test:{}", port(n))).join(",");
    for (n, member) in cluster.members.iter_mut().enumerate() {
        member.set_program(program.clone());
        member.set_flag("initial-cluster", &initial)?;
        member.set_flag("initial-advertise-peer-urls", &format!("http://m{n}.example.test:{}", port(n)))?;
        member.set_flag("listen-peer-urls", &format!("http://127.0.0.1{n}:{}", port(n)))?;
    }
    cluster.start()?;
    cluster.members[2].kill9()?;
    write_hosts("127.0.0.22")?;
    dns.signal(Signal::SIGHUP)?;
    cluster.members[2].set_flag("listen-peer-urls", &format!("http://127.0.0.22:{}", port(2)))?;
    cluster.members[2].start()?;
    cluster.members[2].wait_healthy(TIMEOUT)?;
    // The moved member must form a quorum with a member that was not restarted.
    cluster.members[1].kill9()?;
    wait_for("a write by the two that are left", TIMEOUT, || cluster.members[2].endpoint().set("/a", "1"))?;
    ensure!(cluster.members[0].endpoint().value("/a", true)? == "1");
    Ok(())
}
