//! Tests stable service addresses from `cli service` to the kernel, with a real store and overlayd. The tests
//! write the container lists themselves, and run the commands of `docs/guides/services.md`.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::{fs, thread};

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::Signal;
use overlay_api::containers::List;
use overlay_api::containers::file::Writer;
use overlay_api::dns::client::DnsClient;
use overlay_api::services::{Registry, store};
use serde_json::{Value, json};
use store_client::v3::Client;
use weft_tests::fabric::{Container, Fabric, HOSTS, ROUTER};
use weft_tests::nodes::{Node, Overlay};
use weft_tests::ns::Namespace;
use weft_tests::process::Process;
use weft_tests::testbed::{A, B};
use weft_tests::wait::{ONE_TRY, SOON, TIMEOUT, wait_for};
use weft_tests::{manual, programs};

const CONFIG: &str = r#"{"Network": "172.17.0.0/16", "Backend": {"Type": "vxlan"}}"#;
const PORT: u16 = 8080;
/// With this many connections, a random choice between two replicas is all but certain to use both.
const CONNECTIONS: usize = 24;

/// A host with a client container, and a server container whose role the container list determines.
struct ServiceHost<'f> {
    node: Node<'f>,
    flags: [String; 4],
    list: Writer,
    subnet_env: PathBuf,
    saved_names: PathBuf,
    client: Container,
    server: Container,
    listener: TcpListener,
}

impl<'f> ServiceHost<'f> {
    fn new(overlay: &Overlay<'f>, host: usize) -> Result<Self> {
        let [list, saved] = ["list", "saved"].map(|name| overlay.file(&format!("{name}-{host}.env")));
        let flags = [
            "-dns".to_owned(),
            "-dns-resolv-conf=/dev/null".to_owned(),
            format!("-containers-file={}", list.display()),
            format!("-saved-subnet-file={}", saved.display()),
        ];
        let mut list = Writer::new(&list)?;
        list.write(&List::default())?;
        let node = overlay.node(host, &flags.each_ref().map(String::as_str))?;
        let address = |last| Ipv4Addr::from_bits(node.env.base.to_bits() + last);
        let server = node.container_at(&format!("server{host}"), address(2))?;
        let client = node.container_at(&format!("client{host}"), address(3))?;
        let listener = server.ns.enter(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)))??;
        listener.set_nonblocking(true)?;
        let subnet_env = overlay.file(&format!("{}/subnet.env", HOSTS[host]));
        let saved_names = overlay.file(&format!("overlayd-saved-{host}.names.json"));
        let host = Self { node, flags, list, subnet_env, saved_names, client, server, listener };
        host.wait_until_saved(&format!("\"{}-24\"", host.node.env.base))?;
        Ok(host)
    }

    /// Lists the server as the container `id` of `service`.
    fn run(&mut self, service: &str, id: &str) -> Result<()> {
        let (service, project) = service.split_once('.').context("no project")?;
        let container = serde_json::from_value(json!({
            "id": id, "runtime": "docker", "name": format!("{project}-{service}-1"),
            "compose": {"project": project, "service": service, "replica": 1},
            "has_local_data": service == "db",
            "networks": [{"name": "weft", "addresses": [self.server.address]}],
        }))?;
        Ok(self.list.write(&List::new(vec![container], Vec::new()))?)
    }

    fn wait_until_saved(&self, text: &str) -> Result<()> {
        wait_for(text, SOON, || {
            ensure!(fs::read_to_string(&self.saved_names)?.contains(text));
            Ok(())
        })
    }

    /// Waits until DNS answers with a service address, and returns it.
    fn resolve(&self, name: &str) -> Result<SocketAddr> {
        let server = Ipv4Addr::from_bits(self.node.env.base.to_bits() + 1).into();
        wait_for(name, SOON, || {
            let found = self.node.host.ns.enter(|| DnsClient::new(server, ONE_TRY))??.lookup(name)?;
            ensure!(found.len() == 1 && found[0].to_string().starts_with("172.17.0."), "{found:?}");
            Ok((found[0], PORT).into())
        })
    }

    /// Kills overlayd, and removes the state that a reboot would remove.
    fn lose_power(&mut self) -> Result<()> {
        self.node.kill9()?;
        self.node.host.ns.nft("flush ruleset")?;
        self.node.host.ns.ip("link delete flannel.1")?;
        Ok(fs::remove_file(&self.subnet_env)?)
    }

    /// Stops overlayd, and starts the fallback DNS server as its systemd unit does.
    fn stop_with_fallback(&mut self) -> Result<Process> {
        self.node.stop()?;
        // A firewall reload may remove the load balancer before the fallback server starts.
        self.node.host.ns.nft("delete table ip overlayd-services-1")?;

        let mut fallback = self.node.host.ns.command(programs::ours("overlayd")?)?;
        fallback.args(&self.flags).arg("-dns-only").arg("-subnet-file").arg(&self.subnet_env);
        Process::spawn("fallback", fallback, &self.subnet_env.with_file_name("fallback.log"))
    }

    /// Closes the connections that have arrived, and returns their number.
    fn accept_all(&self) -> usize {
        self.listener.incoming().map_while(Result::ok).count()
    }
}

/// Runs a command line that begins with `cli`.
fn cli(fabric: &Fabric, line: &str) -> Result<String> {
    Ok(fabric.cli(line.trim_start_matches("cli "))?.ok()?.to_owned())
}

/// Waits until the command fails, and prints `expected`.
fn wait_for_failure(fabric: &Fabric, line: &str, expected: &str) -> Result<()> {
    wait_for(line, SOON, || {
        let output = fabric.cli(line.trim_start_matches("cli "))?;
        ensure!(output.ok().is_err() && format!("{output:?}").contains(expected), "{output:?}");
        Ok(())
    })
}

/// Waits until the connections to `address` reach exactly the servers of `hosts`.
fn wait_for_servers(from: &Namespace, address: SocketAddr, hosts: &[&ServiceHost<'_>]) -> Result<()> {
    wait_for(&format!("connections from {} to {address}", from.name()), TIMEOUT, || {
        let mut counts = vec![0; hosts.len()];
        for host in hosts {
            host.accept_all();
        }
        for _ in 0..CONNECTIONS {
            let _stream = from.enter(|| TcpStream::connect_timeout(&address, ONE_TRY))??;
            let server = wait_for("the server", ONE_TRY, || {
                hosts
                    .iter()
                    .position(|host| host.accept_all() > 0)
                    .context("another server has the connection")
            });
            counts[server?] += 1;
        }
        ensure!(!counts.contains(&0), "{counts:?}");
        Ok(())
    })
}

fn wait_for_refusal(from: &Namespace, address: SocketAddr) -> Result<()> {
    wait_for("a refusal", SOON, || {
        let result = from.enter(|| TcpStream::connect_timeout(&address, ONE_TRY))?;
        ensure!(
            result.as_ref().is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused),
            "{result:?}"
        );
        Ok(())
    })
}

#[test]
fn address_follows_the_replicas_through_drains_outages_and_a_reboot() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut overlay = Overlay::new(&fabric, CONFIG)?;
    let mut a = ServiceHost::new(&overlay, A)?;
    let mut b = ServiceHost::new(&overlay, B)?;
    let [add, list] = manual::block("docs/guides/compose.md#adding-service-addresses", 0)?.commands()?;
    cli(&fabric, &add)?;
    a.list.write(&List::default().with_services(["web.shop".parse()?]))?;
    let web = a.resolve("web.shop")?;
    wait_for_refusal(&a.client.ns, web)?;
    b.run("web.shop", "web-b")?;
    ensure!(cli(&fabric, &list)?.contains(&web.ip().to_string()));
    wait_for_servers(&a.client.ns, web, &[&b])?;
    cli(&fabric, &manual::block("docs/guides/services.md#publishing-a-port-on-every-host", 0)?.command()?)?;
    wait_for_servers(&fabric.outside, (HOSTS[A], 80).into(), &[&b])?;

    a.run("web.shop", "web-a")?;
    wait_for_servers(&a.client.ns, web, &[&a, &b])?;
    cli(&fabric, &format!("cli drain --wait 1ms --accept last-replica {}", HOSTS[B]))?;
    wait_for_servers(&a.client.ns, web, &[&a])?;
    a.list.write(&List::default())?;
    wait_for_servers(&a.client.ns, web, &[&b])?;
    cli(&fabric, &format!("cli drain --undo {}", HOSTS[B]))?;
    a.run("web.shop", "web-a2")?;
    wait_for_servers(&a.client.ns, web, &[&a, &b])?;
    wait_for_servers(&b.client.ns, web, &[&a, &b])?;

    overlay.store.members[0].kill9()?;
    let mut fallback = a.stop_with_fallback()?;
    wait_for_servers(&a.client.ns, web, &[&a, &b])?;
    wait_for_servers(&b.client.ns, web, &[&a, &b])?;
    a.run("web.blog", "blog-a")?;
    wait_for_servers(&a.client.ns, web, &[&b])?;
    a.run("web.shop", "web-a2")?;
    b.run("web.blog", "blog-b")?;
    wait_for_servers(&a.client.ns, web, &[&a])?;
    fallback.terminate(TIMEOUT)?;
    b.run("web.shop", "web-b")?;
    a.node.spawn()?;
    wait_for_servers(&a.client.ns, web, &[&a, &b])?;
    // The replica's address passes to another project, which only the liveness checks can reveal now.
    b.run("web.blog", "blog-b")?;
    wait_for_servers(&a.client.ns, web, &[&a])?;

    a.lose_power()?;
    wait_for_refusal(&b.client.ns, web)?;
    a.node.spawn()?;
    ensure!(a.resolve("web.shop")? == web);
    wait_for_servers(&a.client.ns, web, &[&a])?;
    overlay.store.start()?;
    wait_for_servers(&b.client.ns, web, &[&a])?;

    for remove in manual::block("docs/guides/compose.md#removing-service-addresses", 0)?.commands::<2>()? {
        cli(&fabric, &remove)?;
    }
    cli(&fabric, "cli service add blog")?;
    wait_for_servers(&a.client.ns, a.resolve("web.blog")?, &[&b])?;
    wait_for_refusal(&a.client.ns, web)?;
    cli(&fabric, &add)?;
    wait_for_servers(&b.client.ns, web, &[&a])
}

#[test]
fn old_database_that_returns_gets_no_traffic_until_the_operator_chooses_it() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut overlay = Overlay::new(&fabric, CONFIG)?;
    let mut a = ServiceHost::new(&overlay, A)?;
    let mut b = ServiceHost::new(&overlay, B)?;
    cli(&fabric, &manual::block("docs/guides/services.md#single-instance-services", 0)?.command()?)?;
    let db = a.resolve("db.shop")?;
    wait_for_refusal(&a.client.ns, db)?;
    b.run("db.shop", "old")?;
    wait_for_servers(&a.client.ns, db, &[&b])?;
    b.wait_until_saved(r#"\"active\":{"#)?;

    b.lose_power()?;
    wait_for_refusal(&a.client.ns, db)?;
    a.run("db.shop", "new")?;
    wait_for_servers(&a.client.ns, db, &[&a])?;

    // The old host's saved state names its own instance, both after the boot and after a further restart.
    overlay.store.members[0].kill9()?;
    b.accept_all();
    b.node.spawn()?;
    wait_for_refusal(&b.client.ns, db)?;
    b.node.stop()?;
    b.node.host.ns.nft("flush ruleset")?;
    b.node.spawn()?;
    wait_for_refusal(&b.client.ns, db)?;

    // A restart without a reboot keeps the active instance, also without the store.
    a.node.stop()?;
    a.node.host.ns.nft("flush ruleset")?;
    a.node.spawn()?;
    wait_for_servers(&a.client.ns, db, &[&a])?;
    overlay.store.start()?;
    wait_for_servers(&b.client.ns, db, &[&a])?;
    wait_for_failure(&fabric, "cli health --strict", "[service-instance] db.shop: a second instance")?;
    ensure!(!cli(&fabric, "cli containers")?.contains("[service-duplicate]"));

    a.list.write(&List::default())?;
    wait_for_refusal(&b.client.ns, db)?;
    a.run("db.shop", "recreated")?;
    wait_for_servers(&b.client.ns, db, &[&a])?;
    ensure!(b.accept_all() == 0, "the superseded instance has received a connection");

    let switch = manual::block("docs/guides/services.md#single-instance-services", 1)?;
    cli(&fabric, &switch.with("web2", &HOSTS[B].to_string())?.command()?)?;
    wait_for_servers(&a.client.ns, db, &[&b])?;
    wait_for_servers(&b.client.ns, db, &[&b])
}

#[test]
fn only_instance_keeps_its_traffic_while_its_overlayd_hangs_or_is_dead() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    let mut a = ServiceHost::new(&overlay, A)?;
    let mut b = ServiceHost::new(&overlay, B)?;
    cli(&fabric, "cli service add db.shop --single")?;
    b.run("db.shop", "active")?;
    let db = a.resolve("db.shop")?;
    wait_for_servers(&a.client.ns, db, &[&b])?;
    // Each host installs its own rules, which a stopped overlayd can no longer do.
    wait_for_servers(&b.client.ns, db, &[&b])?;

    b.node.process()?.signal(Signal::SIGSTOP)?;
    a.run("db.shop", "second")?;
    wait_for("the expiry of the records", TIMEOUT, || {
        ensure!(cli(&fabric, "cli service list")?.contains("overlayd is down"));
        Ok(())
    })?;
    wait_for_servers(&a.client.ns, db, &[&b])?;
    b.node.kill9()?;
    wait_for_servers(&a.client.ns, db, &[&b])?;
    wait_for_servers(&b.client.ns, db, &[&b])?;
    b.node.start()?;
    wait_for_failure(&fabric, "cli health --strict", "a second instance")?;
    wait_for_servers(&a.client.ns, db, &[&b])?;
    ensure!(a.accept_all() == 0, "the second instance has received a connection");
    Ok(())
}

#[test]
fn restore_writes_a_large_registry_with_its_version() -> Result<()> {
    const PREFIX: &str = "/coreos.com/network";
    let fabric = Fabric::new(&HOSTS[..1])?;
    let _overlay = Overlay::new(&fabric, CONFIG)?;
    cli(&fabric, "cli service add web.old")?;
    let mut running: Registry = serde_json::from_value(json!({"version": "500"}))?;
    for number in 2..202 {
        running
            .add(format!("s{number}.shop").parse()?)
            .addresses
            .push(Ipv4Addr::new(172, 17, 0, number).into());
    }
    fabric.outside.enter(|| -> Result<()> {
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
            let endpoints = vec![format!("http://{ROUTER}:2379")];
            let client = Client::new(store_client::Config { endpoints, ..store_client::Config::default() })?;
            let backup = store::read(&client, PREFIX).await?;
            ensure!(store::replace(&client, PREFIX, &backup, &running.after_restore(&backup, true)).await?);
            let is_written = store::replace(&client, PREFIX, &backup, &Registry::default()).await?;
            ensure!(!is_written, "a write that is based on the backup's version must fail");
            let stored = store::read(&client, PREFIX).await?;
            ensure!(
                stored == running,
                "version {} with {} services",
                stored.version(),
                stored.services.len()
            );
            anyhow::Ok(())
        })
    })?
}

/// Waits until the services have `count` addresses, which must all differ.
fn wait_for_addresses(fabric: &Fabric, count: usize) -> Result<BTreeSet<IpAddr>> {
    wait_for("the addresses", SOON, || {
        let list: Value = serde_json::from_str(&cli(fabric, "cli service list -o json")?)?;
        let services = list["services"].as_array().context("no services")?;
        let all = services.iter().filter_map(|service| service["addresses"].as_array()).flatten();
        let unique: BTreeSet<IpAddr> =
            all.clone().filter_map(|address| address.as_str()?.parse().ok()).collect();
        ensure!(all.count() == count && unique.len() == count, "{} addresses", unique.len());
        Ok(unique)
    })
}

#[test]
fn addresses_stay_unique_while_the_range_fills_grows_and_gains_ipv6() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..1])?;
    fabric.add_ipv6()?;
    fabric.hosts[A].ns.ip("address add 172.17.252.1/24 dev eth0")?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    let mut a = ServiceHost::new(&overlay, A)?;
    let container = |number: u32| {
        serde_json::from_value(json!({
            "id": format!("id{number}"), "runtime": "docker",
            "compose": {"project": "shop", "service": format!("s{number}"), "replica": 1},
            "networks": [{"name": "weft", "addresses": [a.server.address]}],
        }))
    };
    let containers = (0..992).map(container).collect::<Result<_, _>>()?;
    thread::scope(|scope| {
        let fabric = &fabric;
        let add = |number| scope.spawn(move || cli(fabric, &format!("cli service add s{number}.blog")));
        let commands: Vec<_> = (0..8).map(add).collect();
        commands
            .into_iter()
            .try_for_each(|command| command.join().expect("the command's thread panicked").map(drop))
    })?;
    cli(&fabric, "cli service add shop")?;
    a.list.write(&List::new(containers, Vec::new()))?;
    let first = wait_for_addresses(&fabric, 253)?;
    wait_for_failure(&fabric, "cli service add web.wiki", "SubnetMax=172.17.252.0")?;
    wait_for_failure(&fabric, "cli health --strict", "[service-address] there is no address")?;
    wait_for_failure(&fabric, "cli overlay config SubnetMin=172.17.0.0", "hosts could lease")?;

    cli(&fabric, &manual::block("docs/reference/services.md#reserving-more-addresses", 0)?.command()?)?;
    let all = wait_for_addresses(&fabric, 1000)?;
    ensure!(
        all.is_superset(&first) && !all.iter().any(|address| address.to_string().starts_with("172.17.252."))
    );
    wait_for_servers(&a.client.ns, (*all.last().context("no address")?, PORT).into(), &[&a])?;

    cli(&fabric, "cli overlay config EnableIPv6=true IPv6Network=fd00:17::/48")?;
    a.node.stop()?;
    a.node.start()?;
    ensure!(wait_for_addresses(&fabric, 2000)?.is_superset(&all));
    Ok(())
}
