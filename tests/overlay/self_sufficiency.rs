//! Tests that a host keeps working by itself: through power cuts, without the store, and while overlayd is
//! stopped or hangs. The tests write overlayd's container lists themselves.

use std::fs;
use std::io::{ErrorKind, Read as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::thread;

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::Signal;
use overlay_api::containers::file::Writer;
use overlay_api::containers::{BootId, List, ListVersion, Runtime};
use overlay_api::dns::client::DnsClient;
use serde_json::json;
use weft_tests::fabric::{Container, Fabric, HOSTS, ROUTER};
use weft_tests::nodes::{Node, Overlay};
use weft_tests::process::Process;
use weft_tests::programs;
use weft_tests::testbed::{A, B};
use weft_tests::wait::{ONE_TRY, SILENCE, TIMEOUT, wait_for};

const PORT: u16 = 8080;

fn config(backend: &str) -> String {
    json!({"Network": "172.17.0.0/16", "Backend": {"Type": backend}}).to_string()
}

/// A host whose containers each belong to a project, and accept connections.
struct Host<'f> {
    node: Node<'f>,
    /// The Compose service of the host's containers.
    service: &'static str,
    /// Whether each container admits only its own project.
    is_isolated: bool,
    /// Whether the containers have entries for the discovery API.
    is_behind_proxy: bool,
    containers: Vec<(&'static str, Container, TcpListener)>,
    list: Writer,
    version: ListVersion,
    flags: Vec<String>,
    /// The directory that survives a reboot.
    disk: PathBuf,
    subnet_env: PathBuf,
}

impl<'f> Host<'f> {
    fn new(overlay: &Overlay<'f>, index: usize, more_flags: &[&str]) -> Result<Self> {
        let disk = overlay.file(&format!("disk-{index}"));
        let mut list = Writer::new(&disk.join("list"))?;
        list.write(&List::default())?;

        let mut flags = vec![
            "-dns".to_owned(),
            format!("-dns-resolv-conf={}/resolv.conf", disk.display()),
            format!("-containers-file={}/list", disk.display()),
            format!("-saved-subnet-file={}/", disk.display()),
        ];
        flags.extend(more_flags.iter().map(ToString::to_string));

        let node = overlay.node(index, &flags.iter().map(String::as_str).collect::<Vec<_>>())?;
        node.host.ns.ip("link set docker0 address 02:00:00:00:00:01")?;
        Ok(Self {
            node,
            service: ["web", "db"][index],
            is_isolated: true,
            is_behind_proxy: false,
            containers: Vec::new(),
            list,
            version: ListVersion { boot: BootId(1), generation: 0 },
            flags,
            disk,
            subnet_env: overlay.file(&format!("{}/subnet.env", HOSTS[index])),
        })
    }

    fn address(&self, last: u32) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.node.env.base.to_bits() + last)
    }

    /// Replaces all containers with one of each project. Like Docker, it assigns the lowest addresses in this
    /// order.
    fn run(&mut self, projects: &[&'static str]) -> Result<()> {
        for (_, container, _) in self.containers.drain(..) {
            container.ns.ip("link delete eth0")?;
        }

        let mut listed = Vec::new();
        for (project, last) in projects.iter().zip(2..) {
            let container = self.node.container_at(project, self.address(last))?;
            let listener = container.ns.enter(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)))??;

            let mut listings = Vec::new();
            if self.is_behind_proxy {
                listings.push(json!({
                    "id": project, "name": project, "health": "healthy", "prefixes": "traefik.", "labels": {},
                    "ports": [],
                }));
            }
            listed.push(serde_json::from_value(json!({
                "id": format!("{project}-{}", self.service), "runtime": "docker",
                "allow": self.is_isolated.then_some(project), "listings": listings,
                "compose": {"project": project, "service": self.service, "replica": 1},
                "networks": [{"name": "weft", "addresses": [container.address]}],
            }))?);
            self.containers.push((project, container, listener));
        }

        self.version.generation += 1;
        let list = List::new(listed, Vec::new());
        Ok(self.list.write(&List {
            version: Some(self.version),
            answered: [Runtime::Docker].into(),
            ..list
        })?)
    }

    /// Kills overlayd, and removes the state that a power cut would remove.
    fn lose_power(&mut self) -> Result<()> {
        self.node.kill9()?;
        self.node.host.ns.sh("for device in flannel.1 flannel-wg; do ip link delete $device || true; done
             ip route flush proto 70; nft flush ruleset")?;
        for file in ["subnet.env", "overlayd.separation.json", "overlayd.holders.json"] {
            fs::remove_file(self.subnet_env.with_file_name(file)).ok();
        }

        self.version = ListVersion { boot: BootId(self.version.boot.0 + 1), generation: 0 };
        self.run(&[])
    }

    fn fallback(&self) -> Result<Command> {
        let mut command = self.node.host.ns.command(programs::ours("overlayd")?)?;
        command.args(&self.flags).arg("-dns-only").arg("-subnet-file").arg(&self.subnet_env);
        Ok(command)
    }

    fn owned_isolation_tables(&self) -> Result<usize> {
        let mut count = 0;
        for family in ["inet", "bridge"] {
            let table =
                self.node.host.ns.run("nft", &format!("list table {family} overlayd-separation-1"))?;
            count += usize::from(table.ok()?.contains("flags owner"));
        }
        Ok(count)
    }

    fn wait_until_saved(&self, file: &str, text: &str) -> Result<()> {
        wait_for(file, TIMEOUT, || {
            let saved = fs::read_to_string(self.disk.join(format!("overlayd.{file}.json")))?;
            ensure!(saved.contains(text), "no {text} in {saved}");
            Ok(())
        })
    }

    /// Waits until each container resolves its project's container on `other`, and reaches only that one.
    fn wait_until_connected(&self, other: &Self) -> Result<()> {
        wait_for(&format!("connections from {} to {}", self.service, other.service), TIMEOUT, || {
            for (project, client, _) in &self.containers {
                let dns = client.ns.enter(|| DnsClient::new(self.address(1).into(), ONE_TRY))??;
                let resolved = dns.lookup(other.service)?;

                for (owner, server, _) in &other.containers {
                    ensure!(
                        resolved.contains(&server.address) == (owner == project),
                        "{project} gets {resolved:?}"
                    );

                    let is_allowed = owner == project || !other.is_isolated;
                    let outcome = connect(client, server.address)?;
                    ensure!(outcome.is_ok() == is_allowed, "{project} to {owner}: {outcome:?}");
                }
            }
            Ok(())
        })
    }

    fn wait_for_log(&mut self, text: &str, count: usize) -> Result<()> {
        self.node.process()?.wait_until(text, TIMEOUT, |process| {
            ensure!(process.log().matches(text).count() >= count);
            Ok(())
        })
    }
}

fn connect(client: &Container, server: Ipv4Addr) -> Result<std::io::Result<TcpStream>> {
    client.ns.enter(|| TcpStream::connect_timeout(&(server, PORT).into(), SILENCE))
}

/// Starts two hosts with the projects `shop` and `blog`, and waits until each has saved what it knows of the
/// other.
fn start_projects<'f>(overlay: &Overlay<'f>, is_isolated: bool, flags: &[&str]) -> Result<[Host<'f>; 2]> {
    let mut hosts = [Host::new(overlay, A, flags)?, Host::new(overlay, B, flags)?];
    for host in &mut hosts {
        host.is_isolated = is_isolated;
        host.run(&["shop", "blog"])?;
    }

    for (host, other) in [(&hosts[A], &hosts[B]), (&hosts[B], &hosts[A])] {
        host.wait_until_connected(other)?;
        host.wait_until_saved("snapshot", &other.node.env.base.to_string())?;
        host.wait_until_saved("names", r#""is_verified":true"#)?;
    }
    Ok(hosts)
}

fn boot_without_the_store(backend: &str, flags: &[&str]) -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut overlay = Overlay::new(&fabric, &config(backend))?;
    let [mut a, mut b] = start_projects(&overlay, true, flags)?;
    overlay.store.members[0].kill9()?;

    b.lose_power()?;
    b.node.spawn()?;
    b.wait_for_log("running from the saved state", 1)?;
    b.run(&["blog", "shop"])?;
    b.wait_until_connected(&a)?;
    a.wait_until_connected(&b)?;

    a.node.stop()?;
    a.node.spawn()?;
    a.wait_for_log("running from the saved state", 1)?;
    a.wait_until_connected(&b)?;

    overlay.store.start()?;
    for host in [&mut a, &mut b] {
        host.run(&["wiki", "shop"])?;
    }
    a.wait_until_connected(&b)?;
    b.wait_until_connected(&a)?;
    wait_for("a complete mesh", TIMEOUT, || fabric.cli("ping-mesh")?.ok().map(drop))?;

    // The VTEP address came from the snapshot, which a clone would have too.
    if backend == "vxlan" {
        b.wait_for_log("asking whether another host has the lease", 1)?;
    }
    Ok(())
}

#[test]
fn projects_swap_addresses_in_a_boot_without_the_store_with_vxlan() -> Result<()> {
    boot_without_the_store("vxlan", &["-datapath=rust"])
}

#[test]
fn projects_swap_addresses_in_a_boot_without_the_store_with_wireguard() -> Result<()> {
    boot_without_the_store("wireguard", &[])
}

#[test]
fn projects_swap_addresses_in_a_boot_without_the_store_with_host_gw() -> Result<()> {
    boot_without_the_store("host-gw", &[])
}

#[test]
fn waiting_clients_are_reset_before_a_rebooted_host_starts_containers() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let overlay = Overlay::new(&fabric, &config("vxlan"))?;
    let [a, mut b] = start_projects(&overlay, false, &["-datapath=rust"])?;
    let proxy = &a.containers[0].1;
    let server = SocketAddr::from((b.address(2), PORT));

    let mut established = proxy.ns.enter(|| TcpStream::connect_timeout(&server, TIMEOUT))??;
    established.set_read_timeout(Some(TIMEOUT))?;
    b.lose_power()?;

    // Neither a retransmission nor an ICMP error may end the attempt, because they can come too late.
    b.node
        .host
        .ns
        .nft("add table ip silent { chain c { type filter hook forward priority -50; policy drop; }; }")?;
    proxy.ns.nft(
        "add table ip silent { chain c { type filter hook output priority 0;
         tcp flags == syn ct status confirmed drop; }; }",
    )?;

    thread::scope(|scope| {
        let pending = scope.spawn(|| proxy.ns.enter(|| TcpStream::connect_timeout(&server, TIMEOUT)));
        wait_for("a connection attempt", TIMEOUT, || a.node.host.ns.sh("conntrack -L | grep SYN_SENT"))?;
        b.node.spawn()?;

        let read = established.read(&mut [0]).map_err(|error| error.kind());
        ensure!(read == Err(ErrorKind::ConnectionReset), "the established connection: {read:?}");

        let repeated = connect(proxy, b.address(2))?.map(drop).map_err(|error| error.kind());
        ensure!(repeated == Err(ErrorKind::ConnectionRefused), "the repeated request: {repeated:?}");

        let attempt =
            pending.join().ok().context("the client has panicked")??.map(drop).map_err(|error| error.kind());
        ensure!(attempt == Err(ErrorKind::ConnectionReset), "the pending attempt: {attempt:?}");
        Ok(())
    })?;

    let saved = a.node.host.ns.run("nft", "list ruleset inet")?.ok()?.to_owned();
    a.node.host.ns.load_saved_rules(&saved)?;
    b.node.host.ns.nft("delete table ip silent")?;
    b.run(&["blog", "shop"])?;
    a.wait_until_connected(&b)
}

#[test]
fn pending_connection_to_a_replica_behind_a_proxy_ends_when_the_replica_stops() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let overlay = Overlay::new(&fabric, &config("vxlan"))?;
    let [mut a, mut b] = [Host::new(&overlay, A, &[])?, Host::new(&overlay, B, &[])?];
    b.is_behind_proxy = true;
    a.run(&["shop"])?;
    b.run(&["shop"])?;
    a.wait_until_connected(&b)?;
    a.wait_until_saved("names", r#""is_verified":true"#)?;

    // The replica's host drops packets to an unknown address, as it does with `Isolate`.
    let silence = "add table ip silent { chain c { type filter hook forward priority -50; policy drop; }; }";
    b.node.host.ns.nft(silence)?;
    let proxy = &a.containers[0].1;
    let server = SocketAddr::from((b.address(2), PORT));

    thread::scope(|scope| {
        let pending = scope.spawn(|| proxy.ns.enter(|| TcpStream::connect_timeout(&server, TIMEOUT)));
        wait_for("a connection attempt", TIMEOUT, || proxy.ns.sh("ss -tn | grep SYN-SENT"))?;
        b.run(&[])?;

        let attempt = pending.join().ok().context("the client has panicked")??.map_err(|error| error.kind());
        ensure!(
            matches!(attempt, Err(ErrorKind::ConnectionReset | ErrorKind::ConnectionRefused)),
            "{attempt:?}"
        );
        Ok(())
    })?;

    b.node.host.ns.nft("delete table ip silent")?;
    b.run(&["shop"])?;
    a.wait_until_connected(&b)
}

#[test]
fn fallback_server_isolates_the_containers_that_start_while_overlayd_is_stopped() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let overlay = Overlay::new(&fabric, &config("vxlan"))?;
    let [a, mut b] = start_projects(&overlay, true, &[])?;

    b.node.stop_unit()?;
    let _fallback = Process::spawn("fallback", b.fallback()?, &overlay.file("fallback.log"))?;

    for order in [["shop", "blog"], ["blog", "shop"]] {
        b.run(&order)?;
        a.wait_until_connected(&b)?;
    }
    Ok(())
}

#[test]
fn fallback_server_protects_isolation_from_a_flush_until_a_daemon_starts() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let overlay = Overlay::new(&fabric, &config("vxlan"))?;
    let [mut a, mut b] = start_projects(&overlay, true, &[])?;
    let host = &fabric.hosts[B].ns;
    let log = overlay.file("fallback.log");
    let wait_for_owned = |host: &Host, expected| {
        wait_for(&format!("{expected} tables with an owner"), TIMEOUT, || {
            ensure!(host.owned_isolation_tables()? == expected);
            Ok(())
        })
    };

    // Tables have no owner before Linux 6.9.
    let owned = b.owned_isolation_tables()?;
    b.node.stop_unit()?;

    let mut command = b.fallback()?;
    command.env("FLANNELD_ISOLATION_TABLE_OWNER", "false");
    host.nft("flush ruleset")?;
    let mut fallback = Process::spawn("fallback", command, &log)?;
    wait_for_owned(&b, 0)?;
    fallback.terminate(TIMEOUT)?;

    let fallback = Process::spawn("fallback", b.fallback()?, &log)?;
    wait_for_owned(&b, owned)?;
    if owned > 0 {
        // A frozen process cannot repair the tables.
        fallback.signal(Signal::SIGSTOP)?;
        host.nft("flush ruleset")?;
        let [shop, blog] = [0, 1].map(|index| &b.containers[index].1);
        ensure!(connect(shop, blog.address)?.is_err(), "the flush has ended the isolation");
        connect(&a.containers[1].1, blog.address)??;
        fallback.signal(Signal::SIGCONT)?;
    }

    // Only the daemon can admit the clients of a new project, because it learns of them from the store.
    b.node.spawn()?;
    a.run(&["wiki"])?;
    b.run(&["wiki"])?;
    wait_for("the daemon's rules", TIMEOUT, || Ok(connect(&a.containers[0].1, b.address(2))??))?;
    wait_for_owned(&b, owned)
}

#[test]
fn rebooted_host_keeps_the_vtep_address_that_its_peers_have_saved() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let overlay = Overlay::new(&fabric, &config("vxlan"))?;
    let [mut a, mut b] = start_projects(&overlay, false, &["-datapath=rust"])?;
    let vtep_address = |host: &Host| -> Result<String> {
        let link = host.node.host.ns.run("ip", "-brief link show flannel.1")?;
        Ok(link.ok()?.split_whitespace().nth(2).context("the device has no address")?.to_owned())
    };
    let known_to_peer = vtep_address(&b)?;

    a.lose_power()?;
    b.lose_power()?;
    b.node.spawn()?;
    b.wait_for_log("asking whether another host has the lease", 1)?;

    let after_reboot = wait_for("the new device", TIMEOUT, || vtep_address(&b))?;
    ensure!(after_reboot == known_to_peer, "{known_to_peer} has become {after_reboot}");
    Ok(())
}

#[test]
fn reservation_serves_a_host_without_an_address_and_follows_it_to_a_new_one() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let overlay = Overlay::new(&fabric, &config("vxlan"))?;
    let [a, mut b] = start_projects(&overlay, false, &["-reserve-subnet"])?;
    b.wait_until_saved("snapshot", &format!(r"LEASE_PUBLIC_IP={}\nLEASE_SAVED", HOSTS[B]))?;
    let subnet_env = fs::read_to_string(&b.subnet_env)?;

    b.lose_power()?;
    b.node.host.ns.ip("address flush dev eth0")?;
    b.node.spawn()?;
    b.wait_for_log("this host's address is missing", 1)?;
    ensure!(fs::read_to_string(&b.subnet_env)? == subnet_env);

    b.node
        .host
        .ns
        .sh(&format!("ip address add {}/24 dev eth0; ip route add default via {ROUTER}", HOSTS[2]))?;
    b.run(&["shop", "blog"])?;
    a.wait_until_connected(&b)?;

    let leases = fabric.cli("ls /coreos.com/network/subnets")?;
    ensure!(leases.ok()?.lines().count() == 2, "{leases}");
    Ok(())
}

#[test]
fn overlayd_exits_if_a_task_hangs_but_not_while_it_waits_for_the_store() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..1])?;
    let mut overlay = Overlay::new(&fabric, &config("vxlan"))?;
    let mut host = Host::new(&overlay, A, &["WEFT_WATCHDOG_SEC=2"])?;
    host.node.stop()?;
    overlay.store.members[0].kill9()?;
    host.node.spawn()?;
    host.wait_for_log("running from the saved state", 1)?;

    // Reading a FIFO blocks until it has a writer.
    host.node.host.ns.run("mkfifo", &format!("{}/resolv.conf", host.disk.display()))?.ok()?;
    let process = host.node.process()?;
    ensure!(process.wait_exit(TIMEOUT)?.code() == Some(1));
    ensure!(process.log().contains("has stopped making progress"), "{}", process.log_tail());
    Ok(())
}

#[test]
fn host_forgets_the_mac_address_of_a_container_that_has_left() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..1])?;
    let overlay = Overlay::new(&fabric, &config("vxlan"))?;
    let mut host = Host::new(&overlay, A, &[])?;
    host.is_isolated = false;
    host.run(&["shop", "blog"])?;

    let ns = &host.node.host.ns;
    let macs = ["0a:00:00:00:00:02", "0a:00:00:00:00:03"];
    for ((_, container, _), mac) in host.containers.iter().zip(macs) {
        container.ns.ip(&format!("link set eth0 address {mac}"))?;
        ns.enter(|| TcpStream::connect_timeout(&(container.address, PORT).into(), TIMEOUT))??;
    }

    host.containers[0].1.ns.ip("link delete eth0")?;
    wait_for("the removal of one entry", TIMEOUT, || {
        let entries = ns.ip("-4 neighbour show dev docker0")?;
        ensure!(macs.map(|mac| entries.contains(mac)) == [false, true], "{entries}");
        Ok(())
    })
}
