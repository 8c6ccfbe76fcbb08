//! Tests DNS service discovery between containers. The tests write overlayd's container lists themselves, and
//! look up names directly and through the glibc and musl resolvers.

use std::net::{Ipv4Addr, UdpSocket};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Result, ensure};
use overlay_api::containers::file::{Writer, leaving_file};
use overlay_api::containers::{Container, List};
use overlay_api::dns::SEARCH_DOMAIN;
use overlay_api::dns::client::DnsClient;
use serde_json::{Value, json};
use weft_tests::fabric::{Fabric, HOSTS, ROUTER};
use weft_tests::nodes::{Node, Overlay};
use weft_tests::ns::Namespace;
use weft_tests::process::Process;
use weft_tests::testbed::{A, B, K};
use weft_tests::wait::{ONE_TRY, SOON, wait_for};
use weft_tests::{command, programs};

const CONFIG: &str = r#"{"Network": "172.17.0.0/16", "Backend": {"Type": "vxlan"}}"#;

/// A host whose overlayd runs with DNS enabled.
struct DnsHost<'f> {
    node: Node<'f>,
    list: Writer,
    resolv_conf: PathBuf,
}

impl<'f> DnsHost<'f> {
    /// Starts overlayd with an empty container list, and with the test network's router as upstream DNS
    /// server.
    fn new(overlay: &Overlay<'f>, host: usize) -> Result<Self> {
        let [list, resolv_conf, saved] =
            ["list", "resolv", "saved"].map(|name| overlay.file(&format!("{name}-{host}.env")));
        fs::write(&resolv_conf, format!("nameserver {ROUTER}\nsearch corp.example\n"))?;
        let flags = [
            "-dns".to_owned(),
            format!("-containers-file={}", list.display()),
            format!("-dns-resolv-conf={}", resolv_conf.display()),
            format!("-saved-subnet-file={}", saved.display()),
        ];
        let mut list = Writer::new(&list)?;
        list.write(&List::default())?;
        Ok(Self { node: overlay.node(host, &flags.each_ref().map(String::as_str))?, list, resolv_conf })
    }

    fn address(&self, last: u8) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.node.env.base.to_bits() + u32::from(last))
    }

    /// Builds a container list entry. `name` is a container name or `project/service/replica`, and `last` is
    /// the last octet of the address.
    fn container(&self, name: &str, last: u8) -> Result<Container> {
        let networks = json!([{"name": "weft", "addresses": [self.address(last)]}]);
        let mut container = json!({
            "id": name.replace('/', ""),
            "runtime": "docker",
            "name": name.replace('/', "-"),
            "networks": networks,
        });
        if let [project, service, replica] = name.split('/').collect::<Vec<_>>()[..] {
            container["compose"] =
                json!({"project": project, "service": service, "replica": replica.parse::<u32>()?});
        }
        Ok(serde_json::from_value(container)?)
    }

    fn set_containers(&mut self, containers: &[(&str, u8)]) -> Result<()> {
        let containers =
            containers.iter().map(|(name, last)| self.container(name, *last)).collect::<Result<_>>()?;
        Ok(self.list.write(&List::new(containers, Vec::new()))?)
    }

    fn client(&self, from: &Namespace, timeout: Duration) -> Result<DnsClient> {
        let server = self.address(1).into();
        Ok(from.enter(|| DnsClient::new(server, timeout))??)
    }

    /// Waits until a query from the host itself resolves `name` to `addresses`.
    fn wait_for(&self, name: &str, addresses: &[Ipv4Addr]) -> Result<()> {
        wait_for(name, SOON, || {
            let found = self.client(&self.node.host.ns, ONE_TRY)?.lookup(name)?;
            ensure!(found == addresses, "{found:?}, not {addresses:?}");
            Ok(())
        })
    }
}

/// `resolve.c`, built with each C library.
struct Resolvers {
    programs: [PathBuf; 2],
    resolv_conf: PathBuf,
}

impl Resolvers {
    /// Builds the resolvers, and writes the `resolv.conf` that Docker gives a container on `host`.
    fn new(overlay: &Overlay<'_>, host: &DnsHost<'_>) -> Result<Self> {
        let source = overlay.file("resolve.c");
        let resolv_conf = overlay.file("resolv.conf");
        fs::write(&source, include_str!("resolve.c"))?;
        fs::write(&resolv_conf, format!("nameserver {}\nsearch corp.example\n", host.address(1)))?;
        let build = |compiler: &str| -> Result<PathBuf> {
            let program = overlay.file(&format!("resolve-{compiler}"));
            command::run(Command::new(programs::tool(compiler)?).arg(&source).arg("-o").arg(&program))?
                .ok()?;
            Ok(program)
        };
        Ok(Self { programs: [build("cc")?, build("musl-gcc")?], resolv_conf })
    }

    /// Returns the lookup results of glibc and musl, in that order.
    fn resolve(&self, from: &Namespace, args: &str) -> Result<[String; 2]> {
        // Mount an empty /etc, so that this machine's configuration has no effect.
        let script = "mount -t tmpfs none /etc && cp \"$0\" /etc/resolv.conf && exec \"$@\"";
        let [glibc, musl] = self.programs.each_ref().map(|program| -> Result<String> {
            let mut resolve = from.command(programs::tool("unshare")?)?;
            resolve.args(["--mount", "--propagation", "private", "sh", "-c", script]).arg(&self.resolv_conf);
            Ok(command::run(resolve.arg(program).args(args.split(' ')))?.ok()?.trim().to_owned())
        });
        Ok([glibc?, musl?])
    }

    fn wait_for(&self, from: &Namespace, args: &str, expected: &impl ToString) -> Result<()> {
        let expected = expected.to_string();
        wait_for(args, SOON, || {
            let found = self.resolve(from, args)?;
            ensure!(
                found.iter().all(|answer| *answer == expected),
                "glibc and musl find {found:?}, not {expected}"
            );
            Ok(())
        })
    }
}

/// Starts a dnsmasq that is configured only by `args`.
pub(crate) fn name_server(overlay: &Overlay<'_>, ns: &Namespace, args: &str) -> Result<Process> {
    let mut dnsmasq = ns.command(programs::tool("dnsmasq")?)?;
    dnsmasq.args(["--no-daemon", "--conf-file=/dev/null", "--no-hosts", "--no-resolv"]).args(args.split(' '));
    let mut process =
        Process::spawn("dnsmasq", dnsmasq, &overlay.file(&format!("dnsmasq-{}.log", ns.name())))?;
    process.wait_for_log("started", SOON)?;
    Ok(process)
}

fn cli(fabric: &Fabric, args: &[&str]) -> Result<String> {
    let mut cli = fabric.outside.command(programs::ours("cli")?)?;
    cli.env("WEFT_ENDPOINTS", format!("http://{ROUTER}:2379")).args(args);
    Ok(command::run(&mut cli)?.ok()?.to_owned())
}

#[test]
fn glibc_and_musl_resolve_remote_containers_and_external_names() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    let records = "--local=/#/ --host-record=wiki.corp.example,192.0.2.1 --host-record=example.org,192.0.2.2";
    let mut upstream = name_server(&overlay, &fabric.outside, records)?;
    let mut a = DnsHost::new(&overlay, A)?;
    let mut b = DnsHost::new(&overlay, B)?;
    let resolvers = Resolvers::new(&overlay, &a)?;
    let web = a.node.container_at("web", a.address(2))?;
    a.set_containers(&[("shop/web/1", 2)])?;
    b.set_containers(&[("shop/db/1", 2), ("blog/db/1", 3), ("cache", 4), ("example.org", 5)])?;
    for (args, expected) in [
        ("cache", b.address(4).to_string()),
        ("cache.weft.internal", b.address(4).to_string()),
        ("db", b.address(2).to_string()),
        ("db.blog", b.address(3).to_string()),
        (&format!("-r {}", b.address(2)), "shop-db-1.weft.internal".to_owned()),
        ("wiki", "192.0.2.1".to_owned()),
        ("example.org", "192.0.2.2".to_owned()),
        ("nobody", "unknown".to_owned()),
    ] {
        resolvers.wait_for(&web.ns, args, &expected)?;
    }

    // Swap the addresses, as a reboot may. Also add more replicas than fit into one UDP response.
    let replicas: Vec<(String, u8)> = (100..140).map(|n| (format!("shop/worker/{n}"), n)).collect();
    let swapped = [("shop/db/1", 3), ("blog/db/1", 2)].into_iter();
    b.set_containers(
        &swapped.chain(replicas.iter().map(|(name, n)| (name.as_str(), *n))).collect::<Vec<_>>(),
    )?;
    resolvers.wait_for(&web.ns, "db", &b.address(3))?;
    resolvers.wait_for(&web.ns, "cache", &"unknown")?;
    wait_for("all replicas", SOON, || {
        let [glibc, musl] = resolvers.resolve(&web.ns, "worker")?.map(|found| found.split(' ').count());
        ensure!(glibc == 40 && musl >= 28, "glibc finds {glibc} replicas, musl {musl}");
        Ok(())
    })?;

    // Queries from a local bridge outside the overlay are answered, but those from another host are refused.
    let host = &fabric.hosts[A].ns;
    let private = Namespace::new("private")?;
    host.ip("link add br-private up type bridge")?;
    host.ip("address add 172.18.0.1/16 dev br-private")?;
    host.ip(&format!(
        "link add private up master br-private type veth peer name eth0 netns {}",
        private.name()
    ))?;
    for step in ["address add 172.18.0.2/16 dev eth0", "link set eth0 up", "route add default via 172.18.0.1"]
    {
        private.ip(step)?;
    }
    resolvers.wait_for(&private, "wiki", &"192.0.2.1")?;
    resolvers.wait_for(&private, "shop-db-1.weft.internal", &b.address(3))?;
    resolvers.wait_for(&private, "shop-db-1", &"unknown")?;
    let refusal = a.client(&fabric.hosts[B].ns, SOON)?.lookup("db.shop");
    ensure!(refusal.as_ref().is_err_and(|error| error.to_string().contains("Refused")), "{refusal:?}");

    // Container names still resolve with a default-drop firewall and without the upstream server.
    for rule in ["-P INPUT DROP", "-A INPUT -i eth0 -j ACCEPT", "-A INPUT -i lo -j ACCEPT"] {
        host.run("iptables", &format!("--wait {rule}"))?.ok()?;
    }
    upstream.kill9()?;
    resolvers.wait_for(&web.ns, "db", &b.address(3))?;

    // Give the host an unresponsive name server, and a stub resolver that forwards unknown names back to
    // overlayd.
    let _silent = host.enter(|| UdpSocket::bind("127.0.0.54:53"))??;
    let stub = format!(
        "--bind-interfaces --listen-address=127.0.0.53 --local=/corp.example/ --server={}",
        a.address(1)
    );
    let _stub = name_server(&overlay, host, &format!("{stub} --host-record=wiki.corp.example,192.0.2.3"))?;
    fs::write(
        &a.resolv_conf,
        format!("nameserver {}\nnameserver 127.0.0.54\nnameserver 127.0.0.53\n", a.address(1)),
    )?;
    resolvers.wait_for(&web.ns, "wiki", &"192.0.2.3")?;
    let looped = a.client(host, SOON)?.lookup("example.org");
    ensure!(looped.as_ref().is_err_and(|error| error.to_string().contains("ServerFailure")), "{looped:?}");
    Ok(())
}

#[test]
fn records_expire_with_a_dead_host_and_survive_restarts_and_store_outages() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let mut overlay = Overlay::new(&fabric, CONFIG)?;
    let mut a = DnsHost::new(&overlay, A)?;
    let mut b = DnsHost::new(&overlay, B)?;
    let mut dying = DnsHost::new(&overlay, K)?;
    b.set_containers(&[("db", 2)])?;
    dying.set_containers(&[("db", 2)])?;
    let mut both = [b.address(2), dying.address(2)];
    both.sort_unstable();
    a.wait_for("db", &both)?;
    dying.node.kill9()?;
    fabric.set_cable(K, false)?;

    // A restart is invisible to other hosts, and a query sent during it is answered by the next process.
    let cli = |args: &[&str]| cli(&fabric, args);
    let key = format!("/coreos.com/network/names/{}-24", b.node.env.base);
    let published = || -> Result<Value> {
        Ok(serde_json::from_str::<Value>(&cli(&["kv", "get", "--prefix", &key, "-w", "json"])?)?["kvs"]
            .take())
    };
    let before = wait_for("the host, container and service records", SOON, || {
        let all = published()?;
        ensure!(all.as_array().is_some_and(|all| all.len() == 3), "{all}");
        Ok(all)
    })?;
    let client = b.client(&fabric.hosts[B].ns, SOON)?;
    b.node.stop()?;
    let waiting = thread::spawn(move || client.lookup("db"));
    b.node.start()?;
    let found = waiting.join().expect("the lookup thread panicked")?;
    ensure!(found.contains(&b.address(2)), "{found:?}");
    a.wait_for("db", &[b.address(2)])?;
    let after = published()?;
    ensure!(after == before, "{before}, then {after}");

    // This host reboots while the store is down. The behaviour after 10 s is tested on virtual time, in
    // `service.rs` and `checker/tests.rs` in `overlay/src/catalog`. `tests/machines/kernel_modules.rs` tests
    // a longer outage.
    overlay.store.members[0].kill9()?;
    a.set_containers(&[("web", 2)])?;
    a.wait_for("web", &[a.address(2)])?;
    a.node.stop()?;
    fs::remove_file(overlay.file(&format!("{}/subnet.env", HOSTS[A])))?;
    a.node.spawn()?;
    a.wait_for("db", &[b.address(2)])?;
    overlay.store.start()?;
    b.wait_for("web", &[a.address(2)])?;
    ensure!(published()? == before);

    // Revoke the v3 lease of the DNS records, as if the host had been disconnected for too long.
    cli(&["lease", "revoke", &format!("{:x}", before[0]["lease"].as_i64().unwrap_or_default())])?;
    b.node.process()?.wait_for_log("publishing this host's containers again", SOON)?;
    b.set_containers(&[("db", 3)])?;
    a.wait_for("db", &[b.address(3)])
}

#[test]
fn service_of_a_dead_host_resolves_to_nothing_until_it_is_forgotten() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut overlay = Overlay::new(&fabric, CONFIG)?;
    let outside =
        "--local=/#/ --host-record=db.shop,1.db.shop,db.corp.example,db.shop.corp.example,192.0.2.1";
    let _upstream = name_server(&overlay, &fabric.outside, outside)?;
    let mut a = DnsHost::new(&overlay, A)?;
    let mut b = DnsHost::new(&overlay, B)?;
    let resolvers = Resolvers::new(&overlay, &a)?;
    let web = a.node.container_at("web", a.address(2))?;
    // By default the resolvers time out after 5 s, and not every lookup here is retried.
    let options = format!("options timeout:{}", SOON.as_secs());
    fs::write(
        &resolvers.resolv_conf,
        format!("nameserver {}\nsearch {SEARCH_DOMAIN} corp.example\n{options}\n", a.address(1)),
    )?;
    let client = Container { asks_overlayd: true, ..a.container("shop/web/1", 2)? };
    a.list.write(&List::new(vec![client, a.container("db", 3)?], Vec::new()))?;
    b.set_containers(&[("shop/db/1", 2)])?;
    resolvers.wait_for(&web.ns, "db", &b.address(2))?;
    let running = cli(&fabric, &["containers"])?;
    let forget = ["containers", "--forget", "db.shop"];
    ensure!(!running.contains("without an address") && cli(&fabric, &forget).is_err(), "{running}");

    let host = cli(
        &fabric,
        &["kv", "get", &format!("/coreos.com/network/names/{}-24", b.node.env.base), "-w", "json"],
    )?;
    let lease = serde_json::from_str::<Value>(&host)?["kvs"][0]["lease"].as_i64().unwrap_or_default();
    wait_for("the record of the services", SOON, || {
        ensure!(
            fs::read_to_string(overlay.file(&format!("overlayd-saved-{A}.names.json")))?.contains("db.shop")
        );
        Ok(())
    })?;
    a.wait_for("db.shop", &[b.address(2)])?;
    b.node.kill9()?;
    cli(&fabric, &["lease", "revoke", &format!("{lease:x}")])?;
    // Without its overlayd, the host still forwards packets, so its containers outlast several checks.
    let mut first_count = None;
    wait_for("the host to be pinged", SOON, || {
        a.wait_for("db.shop", &[b.address(2)])?;
        let counters = fabric.hosts[B]
            .ns
            .run("nstat", "--ignore --noupdate --zeros --json IcmpInEchos")?
            .ok()?
            .to_owned();
        let pings = serde_json::from_str::<Value>(&counters)?["kernel"]["IcmpInEchos"].as_u64().unwrap_or(0);
        ensure!(pings >= *first_count.get_or_insert(pings) + 16, "{counters}");
        Ok(())
    })?;
    fabric.set_cable(B, false)?;
    a.wait_for("db.shop", &[])?;
    resolvers.wait_for(&web.ns, "db.corp.example.", &"192.0.2.1")?;
    let check_unresolved = || {
        for name in ["db", "db.shop", "1.db.shop"] {
            let found = resolvers.resolve(&web.ns, name)?;
            ensure!(found == ["unknown"; 2], "{name} resolves to {found:?}");
        }
        Ok(())
    };
    check_unresolved()?;

    // This host reboots while the store is down.
    overlay.store.members[0].kill9()?;
    a.node.stop()?;
    fs::remove_file(overlay.file(&format!("{}/subnet.env", HOSTS[A])))?;
    a.node.spawn()?;
    a.wait_for("web.shop", &[a.address(2)])?;
    check_unresolved()?;

    overlay.store.start()?;
    let listed = wait_for("the store", SOON, || cli(&fabric, &["containers"]))?;
    ensure!(listed.contains("\n  db.shop has run on "), "{listed}");
    ensure!(cli(&fabric, &forget)? == "db.shop is forgotten\n");
    resolvers.wait_for(&web.ns, "db.shop", &"192.0.2.1")
}

#[test]
fn name_resolves_only_to_reachable_undrained_replicas() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let mut overlay = Overlay::new(&fabric, CONFIG)?;
    let a = DnsHost::new(&overlay, A)?;
    let mut b = DnsHost::new(&overlay, B)?;
    let mut k = DnsHost::new(&overlay, K)?;
    b.set_containers(&[("shop/web/1", 2)])?;
    k.set_containers(&[("shop/web/2", 2)])?;
    let first = [b.address(2)];
    let second = [k.address(2)];
    let both = [first.min(second), first.max(second)].concat();
    a.wait_for("web.shop", &both)?;

    let drain = |args: &[&str]| cli(&fabric, &[&["drain", "--wait=1ms"], args].concat());
    ensure!(!drain(&["shop-web-1"])?.contains("clients still go there"));
    a.wait_for("web.shop", &second)?;
    let last = drain(&[&HOSTS[K].to_string(), "--accept=last-replica"])?;
    ensure!(last.contains("no other container is ready for web.shop"), "{last}");
    drain(&["--undo", "shop-web-1"])?;
    k.wait_for("web.shop", &first)?;
    drain(&["--undo", &HOSTS[K].to_string()])?;
    a.wait_for("web.shop", &both)?;
    let leaving = leaving_file(&overlay.file(&format!("list-{K}.env")));
    fs::write(&leaving, "")?;
    a.wait_for("web.shop", &first)?;
    fs::remove_file(&leaving)?;
    a.wait_for("web.shop", &both)?;

    // While the store is down, only direct checks between the hosts reveal which replicas are available.
    overlay.store.members[0].kill9()?;
    fabric.set_cable(K, false)?;
    a.wait_for("web.shop", &first)?;
    fabric.set_cable(K, true)?;
    a.wait_for("web.shop", &both)?;
    fs::write(&leaving, "")?;
    a.wait_for("web.shop", &first)?;
    fs::remove_file(leaving)?;

    // Another project takes a replica's address. The checks also reveal the replica's new address.
    b.set_containers(&[("blog/db/1", 2), ("shop/web/1", 3)])?;
    let mut after_move = [b.address(3), k.address(2)];
    after_move.sort_unstable();
    a.wait_for("web.shop", &after_move)?;

    // It takes the new address as well, after the replica has stopped.
    b.set_containers(&[("blog/db/1", 2), ("blog/db/2", 3)])?;
    a.wait_for("web.shop", &second)?;

    // After a host has lost its v3 lease, its addresses still resolve as long as it confirms them.
    b.node.kill9()?;
    let block = format!("--wait -I OUTPUT -d {ROUTER} -p tcp -j DROP");
    fabric.hosts[K].ns.run("iptables", &block)?.ok()?;
    overlay.store.start()?;
    wait_for("the records to be deleted", SOON, || {
        let key = format!("/coreos.com/network/names/{}-24", k.node.env.base);
        let host: Value = serde_json::from_str(&cli(&fabric, &["kv", "get", &key, "-w", "json"])?)?;
        // The lease may already have expired.
        let Some(lease) = host["kvs"][0]["lease"].as_i64() else { return Ok(()) };
        cli(&fabric, &["lease", "revoke", &format!("{lease:x}")]).map(drop)
    })?;
    wait_for("the records to be marked as lapsed", SOON, || {
        let saved = fs::read_to_string(overlay.file(&format!("overlayd-saved-{A}.names.json")))?;
        ensure!(serde_json::from_str::<Value>(&saved)?["lapsed"].to_string().contains("shopweb2"), "{saved}");
        Ok(())
    })?;
    a.wait_for("2.web.shop", &second)?;
    k.set_containers(&[])?;
    a.wait_for("2.web.shop", &[])
}

#[test]
fn fallback_dns_server_serves_service_addresses_and_forwards_nothing_for_an_internal_container() -> Result<()>
{
    let fabric = Fabric::new(&HOSTS[..1])?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    let mut a = DnsHost::new(&overlay, A)?;
    let host = &fabric.hosts[A].ns;
    let _upstream = name_server(
        &overlay,
        host,
        "--bind-interfaces --listen-address=127.0.0.1 --address=/example.org/192.0.2.7",
    )?;
    let client = a.node.container("box")?;
    let internal = Container { is_internal: true, ..a.container("shop/app/1", client.address.octets()[3])? };
    a.list.write(&List::new(vec![internal, a.container("shop/db/1", 99)?], Vec::new()))?;
    let resolver = a.client(&client.ns, ONE_TRY)?;
    wait_for("the host's record", SOON, || cli(&fabric, &["service", "add", "db.shop"]))?;
    let stable = wait_for("the service address", SOON, || {
        let found = resolver.lookup("db")?;
        ensure!(found.len() == 1 && found != [a.address(99)], "{found:?}");
        Ok(found)
    })?;

    a.node.stop()?;
    // A start that fails releases the sockets that were kept for it.
    ensure!(a.node.start_with(&["-dns", "-ip-masq=perhaps"]).is_err());
    let mut fallback = host.command(programs::ours("overlayd")?)?;
    fallback.args(["-dns", "-dns-only", "-dns-upstream=127.0.0.1"]);
    fallback.arg("-subnet-file").arg(overlay.file(&format!("{}/subnet.env", HOSTS[A])));
    fallback.arg("-containers-file").arg(overlay.file(&format!("list-{A}.env")));
    fallback.arg("-saved-subnet-file").arg(overlay.file(&format!("saved-{A}.env")));
    let _fallback = Process::spawn("dns-only", fallback, &overlay.file("dns-only.log"))?;
    a.wait_for("tasks.db.shop", &[a.address(99)])?;
    a.wait_for("example.org", &[Ipv4Addr::new(192, 0, 2, 7)])?;
    wait_for("the answers to the container", SOON, || {
        let [own, external] = ["db", "example.org"].map(|name| resolver.lookup(name));
        ensure!(own? == stable && format!("{external:?}").contains("ServerFailure"), "{external:?}");
        Ok(())
    })
}

#[test]
fn dns_port_in_use_is_reported_and_bound_once_it_is_free() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..1])?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    let mut other = name_server(&overlay, &fabric.hosts[A].ns, "--local=/#/")?;
    let mut a = DnsHost::new(&overlay, A)?;
    a.set_containers(&[("db", 2)])?;
    for protocol in ["UDP", "TCP"] {
        let line = format!("({protocol}), because process {} (dnsmasq) is using that port", other.pid());
        a.node.process()?.wait_for_log(&line, SOON)?;
    }
    other.kill9()?;
    a.wait_for("db", &[a.address(2)])
}

#[test]
fn daemon_that_cannot_start_leaves_the_port_to_the_fallback_dns_server() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..1])?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    let mut a = DnsHost::new(&overlay, A)?;
    a.set_containers(&[("db", 2)])?;
    a.wait_for("db", &[a.address(2)])?;
    for (bad_flag, expected) in
        [("-etcd-cafile=/missing.pem", "/missing.pem"), ("-ip-masq=perhaps", "perhaps")]
    {
        a.node.stop()?;
        let failed = a.node.start_with(&["-dns", bad_flag]).expect_err("overlayd must reject the flag");
        ensure!(format!("{failed:#}").contains(expected), "{failed:#}");

        let mut fallback = fabric.hosts[A].ns.command(programs::ours("overlayd")?)?;
        fallback
            .args(["-dns", "-dns-only"])
            .env("FLANNELD_IP_MASQ", "perhaps")
            .env("FLANNELD_ISOLATION_TABLE_OWNER", "perhaps")
            .env("FLANNELD_DISCOVERY", "traefik.http.");
        fallback.arg("-subnet-file").arg(overlay.file(&format!("{}/subnet.env", HOSTS[A])));
        fallback.arg("-containers-file").arg(overlay.file(&format!("list-{A}.env")));
        let mut fallback = Process::spawn("dns-only", fallback, &overlay.file("dns-only.log"))?;
        a.wait_for("db", &[a.address(2)])?;
        fallback.kill9()?;
        a.node.start_with(&["-dns"])?;
    }
    Ok(())
}
