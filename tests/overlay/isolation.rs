//! Tests network isolation with real packets: the `weft.allow` container label and the `Isolate` option of
//! the network config. The tests write overlayd's container lists themselves.

#![expect(clippy::disallowed_methods, reason = "times real datagrams")]

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Instant;

use anyhow::{Context as _, Result, bail, ensure};
use nix::sys::signal::{SIGCONT, SIGSTOP};
use overlay_api::containers::List;
use overlay_api::containers::file::Writer;
use serde_json::json;
use weft_tests::command;
use weft_tests::fabric::{Container, Fabric, HOSTS, ROUTER};
use weft_tests::fast_path::{in_a_second, received_by, sent_by, wait_taken};
use weft_tests::flows::Path;
use weft_tests::flows::connection::Connection;
use weft_tests::flows::first_packets::FirstPackets;
use weft_tests::flows::stamped::{StampedFlow, wait_for_arrivals};
use weft_tests::nodes::{Node, Overlay};
use weft_tests::ns::Namespace;
use weft_tests::testbed::{A, B, DUAL_STACK, HOST_GW, VXLAN, WIREGUARD};
use weft_tests::wait::{SILENCE, TIMEOUT, wait_for};

const TABLE: &str = "inet overlayd-separation-1";

/// Two hosts with containers named `service.project`. Host `A` runs `db.shop`, `web.shop` and `web.blog`, and
/// host `B` runs `web.shop` and `web.blog`.
struct Fixture<'f> {
    nodes: Vec<Node<'f>>,
    lists: Vec<Option<Writer>>,
    containers: [Vec<Container>; 2],
    overlay: Overlay<'f>,
    fabric: &'f Fabric,
}

fn path<'a>(from: &'a Container, to: &'a Container) -> Path<'a> {
    Path { from: &from.ns, to: &to.ns, address: to.address.into() }
}

fn addresses(container: &Container) -> impl Iterator<Item = IpAddr> + use<> {
    [container.address.into()].into_iter().chain(container.ipv6.map(IpAddr::from))
}

fn connect(from: &Namespace, to: &Namespace, target: SocketAddr) -> Result<std::io::Result<()>> {
    let _listener = to.enter(|| TcpListener::bind(target))??;
    from.enter(|| TcpStream::connect_timeout(&target, SILENCE).map(drop))
}

/// Waits until TCP connections in both address families succeed if `is_expected` is true, or fail otherwise.
fn reaches(from: &Namespace, to: &Container, port: u16, is_expected: bool) -> Result<()> {
    addresses(to).try_for_each(|address| {
        wait_for(&format!("{} to {address}, port {port}: {is_expected}", from.name()), TIMEOUT, || {
            let outcome = connect(from, &to.ns, (address, port).into())?;
            ensure!(outcome.is_ok() == is_expected, "{outcome:?}");
            Ok(())
        })
    })
}

/// Returns whether a datagram that `from` sends with a spoofed `source` arrives. A container needs only
/// `NET_RAW` to send one.
fn arrives(from: &Namespace, source: IpAddr, to: &Namespace, target: &str) -> Result<bool> {
    let receiver = to.enter(|| UdpSocket::bind("[::]:7000"))??;
    receiver.set_read_timeout(Some(SILENCE))?;
    send_spoofed(from, source, target)?;
    Ok(receiver.recv(&mut [0; 8]).is_ok())
}

fn send_spoofed(from: &Namespace, source: IpAddr, target: &str) -> Result<()> {
    let script = "import socket, sys
target = socket.getaddrinfo(sys.argv[2], 7000, type=socket.SOCK_DGRAM)[0]
sender = socket.socket(target[0], socket.SOCK_DGRAM)
sender.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
sender.bind((sys.argv[1], 0))
sender.sendto(b'x', target[4])";
    command::run(from.command("python3")?.args(["-c", script, &source.to_string(), target]))?.ok().map(drop)
}

impl<'f> Fixture<'f> {
    fn new(fabric: &'f Fabric, backend: &str) -> Result<Self> {
        Self::with_flags(fabric, backend, &[])
    }

    fn with_flags(fabric: &'f Fabric, backend: &str, flags: &[&str]) -> Result<Self> {
        fabric.add_ipv6()?;
        let overlay = Overlay::new(fabric, &DUAL_STACK.replace(VXLAN, backend))?;
        let mut fixture =
            Self { nodes: Vec::new(), lists: Vec::new(), containers: Default::default(), overlay, fabric };
        for host in [A, B] {
            // As with Docker 28, bridged packets do not pass iptables.
            for tables in ["iptables", "ip6tables"] {
                fabric.hosts[host].ns.sysctl(&format!("net/bridge/bridge-nf-call-{tables}"), "0")?;
            }
            let file = fixture.overlay.file(&format!("list-{host}"));
            fixture.lists.push(Some(Writer::new(&file)?));
            fixture.write_list(host, None)?;
            let saved = format!(
                "-saved-subnet-file={}",
                fixture.overlay.file(&format!("saved-{host}.env")).display()
            );
            let list = format!("-containers-file={}", file.display());
            let node = fixture.overlay.node(
                host,
                &[&["-dns", "-datapath=rust", "-healthz-port=8081", &list, &saved], flags].concat(),
            )?;
            fixture.containers[host].push(node.container("first")?);
            fixture.nodes.push(node);
            (0..2 - host).try_for_each(|_| fixture.add_container(host))?;
            fixture.write_list(host, None)?;
        }
        Ok(fixture)
    }

    fn add_container(&mut self, host: usize) -> Result<()> {
        let last = self.containers[host].last().context("a first container")?;
        let next = self.fabric.hosts[host]
            .add_neighbour_at(&self.containers[host][0], last.address.octets()[3] - 1)?;
        self.containers[host].push(next);
        Ok(())
    }

    /// Writes a host's container list, with `label` as the first container's `weft.allow` value.
    fn write_list(&mut self, host: usize, label: Option<&str>) -> Result<()> {
        let names = &[("db", "shop"), ("web", "shop"), ("web", "blog")][host..];
        let describe = |(index, ((service, project), container)): (usize, (&(&str, &str), &Container))| {
            let name = format!("{project}-{service}-{host}");
            serde_json::from_value(json!({
                "id": name, "name": name, "runtime": "docker", "allow": label.filter(|_| index == 0),
                "compose": {"project": project, "service": service, "replica": 1},
                "networks": [{"name": "weft", "addresses": addresses(container).collect::<Vec<_>>()}],
            }))
        };
        let containers =
            names.iter().zip(&self.containers[host]).enumerate().map(describe).collect::<Result<_, _>>()?;
        Ok(self.lists[host].as_mut().context("no writer")?.write(&List::new(containers, Vec::new()))?)
    }

    /// Lists only the first container of `A`, as a pod whose member has this label.
    fn list_as_pod(&mut self, label: &str) -> Result<()> {
        let networks = json!([{"name": "weft", "addresses": addresses(self.db()).collect::<Vec<_>>()}]);
        let pod = serde_json::from_value(json!([
            {"id": "1", "name": "pod-infra", "runtime": "podman", "networks": networks},
            {"id": "2", "name": "member", "runtime": "podman", "network_of": "1", "allow": label},
        ]))?;
        Ok(self.lists[A].as_mut().context("no writer")?.write(&List::new(pod, Vec::new()))?)
    }

    fn db(&self) -> &Container {
        &self.containers[A][0]
    }

    /// Returns the `web.shop` and `web.blog` containers of a host.
    fn clients(&self, host: usize) -> [&Container; 2] {
        [&self.containers[host][1 - host], &self.containers[host][2 - host]]
    }

    fn check_only_shop_reaches_db(&self) -> Result<()> {
        [A, B].map(|host| self.clients(host)).into_iter().try_for_each(|[shop, blog]| {
            reaches(&blog.ns, self.db(), 5432, false)?;
            reaches(&shop.ns, self.db(), 5432, true)
        })
    }

    fn wait_cli_prints(&self, args: &str, code: i32, text: &str) -> Result<()> {
        wait_for(args, TIMEOUT, || {
            let output = self.fabric.cli(args)?;
            ensure!(output.code == Some(code) && output.stdout.contains(text), "no `{text}` in {output}");
            Ok(())
        })
    }
}

#[test]
fn label_is_enforced_with_every_backend_and_allowed_flows_keep_the_fast_path() -> Result<()> {
    for backend in [VXLAN, HOST_GW, WIREGUARD] {
        let fabric = Fabric::new(&HOSTS[..2])?;
        let mut fixture = Fixture::new(&fabric, backend)?;
        reaches(&fixture.clients(B)[1].ns, fixture.db(), 5432, true)?;
        ensure!(
            !fabric.hosts[A].ns.run("nft", "list tables")?.ok()?.contains(TABLE),
            "the isolation table must not exist without a label"
        );
        let denied = [A, B].map(|host| StampedFlow::start(path(fixture.clients(host)[1], fixture.db())));
        let denied = denied.into_iter().collect::<Result<Vec<_>>>()?;
        let allowed = [StampedFlow::start(path(fixture.clients(B)[0], fixture.db()))?];
        wait_taken(&[sent_by(&fixture.nodes[B]), received_by(&fixture.nodes[A])], || {
            wait_for_arrivals(&allowed).and_then(|()| wait_for_arrivals(&denied))
        })?;
        // The label would block an allowed client that the server's host does not know yet.
        wait_for("the other host's containers", TIMEOUT, || {
            let names =
                std::fs::read_to_string(fixture.overlay.file(&format!("overlayd-saved-{A}.names.json")))?;
            ensure!(names.contains("shop-web-1"), "{names}");
            Ok(())
        })?;

        let before = Instant::now();
        fixture.write_list(A, Some("shop, web.blog:8080, hosts:22"))?;
        fixture.check_only_shop_reaches_db().context(backend)?;
        denied.iter().try_for_each(|flow| flow.check_blocked_after(in_a_second()))?;
        drop(denied);
        allowed[0].check_lossless_since(before)?;
        wait_taken(&[sent_by(&fixture.nodes[B]), received_by(&fixture.nodes[A])], || {
            wait_for_arrivals(&allowed)
        })?;
        reaches(&fixture.clients(B)[1].ns, fixture.db(), 8080, true)?;
        reaches(&fixture.db().ns, fixture.clients(B)[1], 80, true)?;
        for (host, port, is_admitted) in [(A, 5432, true), (B, 22, true), (B, 5432, false)] {
            reaches(&fabric.hosts[host].ns, fixture.db(), port, is_admitted).context(backend)?;
        }
    }
    Ok(())
}

/// The module cannot be unloaded for one namespace. It ignores the fixture's bridges, and the test hides its
/// sysctls, so overlayd finds the host as it would without the module.
#[test]
fn without_br_netfilter_the_overlay_works_and_isolation_fails_closed() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut fixture = Fixture::new(&fabric, VXLAN)?;
    let enter = format!("--mount --target {}", fixture.nodes[A].process()?.pid());
    let host = &fabric.hosts[A].ns;
    host.run("nsenter", &format!("{enter} mount -r -t tmpfs none /proc/sys/net/bridge"))?.ok()?;
    for client in [A, B].map(|host| fixture.clients(host)[1]) {
        reaches(&client.ns, fixture.db(), 5432, true)?;
    }

    fixture.write_list(A, Some("shop"))?;
    fixture.wait_cli_prints("health", 1, "the kernel lacks br_netfilter")?;
    let [shop, blog] = fixture.clients(A);
    reaches(&blog.ns, fixture.db(), 5432, false)?;
    reaches(&shop.ns, fixture.db(), 5432, false)?;
    reaches(&shop.ns, blog, 80, true)?;
    reaches(&fixture.clients(B)[0].ns, fixture.db(), 5432, true)?;
    reaches(&fixture.clients(B)[1].ns, fixture.db(), 5432, false)?;

    // A container that is not listed yet may turn out to be protected.
    let unlisted = fabric.hosts[A].add_neighbour_at(fixture.db(), 200)?;
    let list = json!({"containers": [], "answered": ["docker"], "has_protected": true});
    fixture.lists[A].as_mut().context("no writer")?.write(&serde_json::from_value(list)?)?;
    wait_for("the unlisted container to be closed", TIMEOUT, || {
        let outcome = connect(&fixture.db().ns, &unlisted.ns, (unlisted.address, 5432).into())?;
        ensure!(outcome.is_err(), "its neighbour reaches it");
        Ok(())
    })?;

    host.run("nsenter", &format!("{enter} umount /proc/sys/net/bridge"))?.ok()?;
    fixture.write_list(A, Some("shop"))?;
    fixture.check_only_shop_reaches_db()
}

#[test]
fn an_internal_container_has_no_egress_even_before_it_is_listed() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut fixture = Fixture::with_flags(&fabric, VXLAN, &["-ip-masq"])?;
    let mut writer = fixture.lists[A].take().context("no writer")?;
    fixture.write_list(B, Some("@_back"))?;
    let [db, web] = [fixture.db(), fixture.clients(A)[0]];
    let describe = |service: &str, container| {
        json!({
            "id": service, "runtime": "docker", "is_internal": service == "db", "member_of": "_back",
            "compose": {"project": "shop", "service": service, "replica": 1},
            "networks": [{"name": "weft", "addresses": addresses(container).collect::<Vec<_>>()}],
        })
    };
    let mut list = |containers| {
        anyhow::Ok(
            writer
                .write(&serde_json::from_value(json!({"containers": containers, "has_internal": true}))?)?,
        )
    };
    let has_egress = |container: &Container, is_expected: bool| {
        wait_for(&format!("egress: {is_expected}"), TIMEOUT, || {
            let outcome = connect(&container.ns, &fabric.outside, (ROUTER, 7000).into())?;
            ensure!(outcome.is_ok() == is_expected, "{outcome:?}");
            Ok(())
        })
    };
    has_egress(db, true)?;
    list(json!([]))?;
    has_egress(db, false)?;
    has_egress(web, false)?;

    let receiver = fabric.outside.enter(|| UdpSocket::bind((ROUTER, 7001)))??;
    for (container, text) in [(db, "db"), (web, "web")] {
        container.ns.enter(|| UdpSocket::bind("0.0.0.0:0")?.send_to(text.as_bytes(), (ROUTER, 7001)))??;
    }
    list(json!([describe("db", db), describe("web", web)]))?;
    receiver.set_read_timeout(Some(TIMEOUT))?;
    ensure!(receiver.recv(&mut [0; 8])? == "web".len(), "only the ordinary container's datagram may leave");
    has_egress(web, true)?;
    has_egress(db, false)?;
    let [member, unprotected] = fixture.clients(B);
    reaches(&db.ns, member, 80, true)?;
    reaches(&db.ns, unprotected, 80, false)?;
    reaches(&web.ns, unprotected, 80, true)?;
    reaches(&unprotected.ns, db, 80, true)?;
    fixture.wait_cli_prints("reach db.shop web.blog:80", 1, "weft.internal")
}

#[test]
fn a_protected_container_admits_no_other_project_even_before_it_is_listed() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut fixture = Fixture::new(&fabric, VXLAN)?;
    let mut writer = fixture.lists[A].take().context("no writer")?;
    let describe = |service: &str, project: &str, container| {
        json!({
            "id": format!("{project}-{service}"), "runtime": "docker",
            "allow": (service == "db").then_some("shop"),
            "compose": {"project": project, "service": service, "replica": 1},
            "networks": [{"name": "weft", "addresses": addresses(container).collect::<Vec<_>>()}],
        })
    };
    let mut list = |containers: &[serde_json::Value], has_protected: bool| {
        let list = json!({"containers": containers, "answered": ["docker"], "has_protected": has_protected});
        anyhow::Ok(writer.write(&serde_json::from_value(list)?)?)
    };

    // The new container has an address of the network `weft`, which is the second half of the subnet.
    let db = fabric.hosts[A].add_neighbour_at(fixture.db(), 200)?;
    let [shop, blog] = fixture.clients(A);
    let clients = [describe("web", "shop", shop), describe("web", "blog", blog)];
    let strangers = [blog, fixture.clients(B)[1]];
    let connects = |client: &Container, is_expected: bool| {
        wait_for(&format!("{} connects: {is_expected}", client.ns.name()), TIMEOUT, || {
            let outcome = connect(&client.ns, &db.ns, (db.address, 5432).into())?;
            ensure!(outcome.is_ok() == is_expected, "{outcome:?}");
            Ok(())
        })
    };
    strangers.iter().try_for_each(|stranger| connects(stranger, true))?;

    list(&clients, true)?;
    strangers.iter().try_for_each(|stranger| connects(stranger, false))?;

    // The datagrams wait until the server is identified, and then only the allowed one arrives.
    let receiver = db.ns.enter(|| UdpSocket::bind((db.address, 7001)))??;
    receiver.set_read_timeout(Some(TIMEOUT))?;
    for (client, text) in [(strangers[0], "no"), (strangers[1], "no"), (shop, "yes")] {
        client.ns.enter(|| UdpSocket::bind("0.0.0.0:0")?.send_to(text.as_bytes(), (db.address, 7001)))??;
    }
    list(&[&clients[..], &[describe("db", "shop", &db)]].concat(), true)?;
    ensure!(receiver.recv(&mut [0; 8])? == "yes".len(), "only the own project's datagram may arrive");

    // During a restart, the list omits the container.
    list(&clients, true)?;
    connects(shop, false)?;
    for stranger in strangers {
        ensure!(connect(&stranger.ns, &db.ns, (db.address, 5432).into())?.is_err());
    }

    list(&clients, false)?;
    strangers.iter().try_for_each(|stranger| connects(stranger, true))
}

#[test]
fn waiting_packets_survive_the_removal_of_the_last_internal_container() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut fixture = Fixture::new(&fabric, VXLAN)?;
    let mut writer = fixture.lists[A].take().context("no writer")?;
    let db = fixture.db();
    let describe = |name: &str, container| {
        json!({
            "id": name, "runtime": "docker", "allow": "web",
            "networks": [{"name": "weft", "addresses": addresses(container).collect::<Vec<_>>()}],
        })
    };
    let mut list = |containers, has_internal: bool| {
        let list = json!({"containers": containers, "answered": ["docker"], "has_internal": has_internal});
        writer.write(&serde_json::from_value(list)?)?;
        wait_for("the rules for internal containers", TIMEOUT, || {
            let rules = fabric.hosts[A].ns.run("nft", &format!("list table {TABLE}"))?;
            ensure!(rules.ok()?.contains("closed_egress") == has_internal, "{rules}");
            Ok(())
        })
    };
    list(json!([describe("db", db)]), true)?;

    let client = fabric.hosts[A].add_neighbour_at(db, 200)?;
    let receiver = db.ns.enter(|| UdpSocket::bind((db.address, 7001)))??;
    receiver.set_read_timeout(Some(TIMEOUT))?;
    client.ns.enter(|| UdpSocket::bind("0.0.0.0:0")?.send_to(b"first", (db.address, 7001)))??;

    list(json!([describe("db", db)]), false)?;
    list(json!([describe("db", db), describe("web", &client)]), false)?;
    receiver.recv(&mut [0; 8]).context("the first datagram is lost")?;
    Ok(())
}

#[test]
fn label_cannot_be_bypassed_and_survives_failures() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut fixture = Fixture::new(&fabric, VXLAN)?;
    let host = &fabric.hosts[A].ns;
    let [shop, blog] = fixture.clients(A);
    let db = fixture.db();
    let link_local = format!("{}%eth0", link_local(&db.ns)?);
    let attempts = [
        (shop.address.into(), db.address.to_string()),
        (fixture.clients(B)[0].address.into(), db.address.to_string()),
        (shop.ipv6.context("IPv6")?.into(), db.ipv6.context("IPv6")?.to_string()),
        (IpAddr::from([0_u16; 8]), link_local),
    ];
    let check_spoofing = |blog: &Container, db: &Container, must_arrive: bool| {
        attempts.iter().try_for_each(|(source, target)| {
            wait_for(target, TIMEOUT, || {
                // Connect from the real address first, so that the sender has resolved the next hop.
                drop(connect(&blog.ns, &db.ns, (addresses(db).last().context("none")?, 1).into())?);
                ensure!(
                    arrives(&blog.ns, *source, &db.ns, target)? == must_arrive,
                    "from {source}: expected arrival to be {must_arrive}"
                );
                Ok(())
            })
        })
    };
    reaches(&blog.ns, db, 5432, true)?;
    check_spoofing(blog, db, true)?;
    fixture.write_list(A, Some("shop"))?;
    fixture.check_only_shop_reaches_db()?;
    check_spoofing(fixture.clients(A)[1], fixture.db(), false)?;
    for from in [A, B] {
        wait_for("a quick refusal", TIMEOUT, || {
            let outcome =
                connect(&fixture.clients(from)[1].ns, &fixture.db().ns, (fixture.db().address, 1).into())?;
            ensure!(outcome.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused));
            Ok(())
        })?;
    }
    let db = fixture.db().address;
    check_tunnel_port_is_closed(&fabric, &fixture)?;
    host.nft(&format!(
        "add table ip p; add chain ip p in {{ type nat hook prerouting priority -100; }}; add \
        rule ip p in tcp dport 81 dnat to {db}:80"
    ))?;
    let _published = fixture.db().ns.enter(|| TcpListener::bind((db, 80)))??;
    fabric.outside.enter(|| TcpStream::connect_timeout(&(HOSTS[A], 81).into(), TIMEOUT))??;

    fixture.wait_cli_prints("reach web.shop db:5432", 0, "allowed by the label weft.allow=shop")?;
    fixture.wait_cli_prints("reach blog-web-1 db.shop:53/udp", 1, "weft.allow=\"shop, web.blog:53/udp\"")?;
    fixture.list_as_pod("blog")?;
    reaches(&fixture.clients(B)[0].ns, fixture.db(), 5432, false)?;
    reaches(&fixture.clients(B)[1].ns, fixture.db(), 5432, true)?;
    fixture.wait_cli_prints(
        &format!("reach web.shop {db}:1"),
        1,
        "recreate member with the label weft.allow=\"blog, web.shop:1\"",
    )?;
    fixture.wait_cli_prints("reach member web.blog:1", 0, &format!("member ({db} on "))?;
    fixture.write_list(A, Some("shop"))?;
    fixture.check_only_shop_reaches_db()?;
    fixture.wait_cli_prints("ping-mesh", 0, "mesh is complete")?;
    let metrics = host.run("curl", "--silent --noproxy * http://127.0.0.1:8081/metrics")?;
    ensure!(
        metrics.ok()?.contains("refused_packets_total{direction=\"ingress\"} ")
            && !metrics.stdout.contains("\"ingress\"} 0")
    );

    // The rules can be saved and loaded elsewhere, and are in force after a flush.
    let saved = host.run("nft", &format!("list table {TABLE}"))?.ok()?.to_owned()
        + host.run("nft", "list ruleset bridge")?.ok()?;
    Namespace::new("saved")?.load_saved_rules(&saved)?;
    host.nft("flush ruleset")?;
    fixture.check_only_shop_reaches_db()?;

    // The other host loses its container list while this host's daemon is down. Then the store goes down, and
    // both daemons restart.
    let flow = StampedFlow::start(path(fixture.clients(B)[0], fixture.db()))?;
    let before = Instant::now();
    fixture.nodes[A].kill9()?;
    fixture.lists[B] = None;
    fixture.wait_cli_prints("containers", 0, "weft-containers")?;
    fixture.overlay.store.members[0].kill9()?;
    fixture.nodes[B].kill9()?;
    fixture.check_only_shop_reaches_db()?;
    // While the daemons are down, another container takes the address of `web.shop`.
    let old = fixture.clients(A)[0].port();
    let last = fixture.clients(A)[0].address.octets()[3];
    host.ip(&format!("link delete {old}"))?;
    let successor = fabric.hosts[A].add_neighbour_at(fixture.db(), 100)?;
    // podman also reuses the port's name.
    host.sh(&format!("ip link set {0} down; ip link set {0} name {old} up", successor.port()))?;
    let address = Ipv4Addr::from_bits(db.to_bits() - 2 + u32::from(last));
    successor.ns.ip(&format!("address add {address}/24 dev eth0"))?;
    ensure!(
        !arrives(&successor.ns, address.into(), &fixture.db().ns, &db.to_string())?,
        "the successor was not blocked"
    );
    fixture.nodes.iter_mut().try_for_each(Node::spawn)?;
    fixture.overlay.store.start()?;
    fixture.wait_cli_prints("reach shop-db-0 shop-db-0:1", 0, "allowed")?;
    flow.check_lossless_since(before)?;

    fixture.write_list(A, Some("shop blog"))?;
    fixture.wait_cli_prints("health --strict", 1, "[label-unreadable]")?;
    reaches(&fixture.clients(B)[0].ns, fixture.db(), 5432, false)?;
    fixture.write_list(A, None)?;
    reaches(&fixture.clients(B)[1].ns, fixture.db(), 5432, true)?;
    check_misspelt_label_is_reported(&mut fixture)
}

#[test]
fn first_packets_of_a_new_client_arrive_only_if_it_is_allowed() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut fixture = Fixture::new(&fabric, VXLAN)?;
    fixture.write_list(A, Some("shop"))?;
    fixture.check_only_shop_reaches_db()?;
    for host in [A, B] {
        // As on a Docker host, NAT is active, and sees each waiting datagram as a new connection.
        fabric.hosts[host]
            .ns
            .nft("add table inet d; add chain inet d out { type nat hook postrouting priority 100; }")?;
        fixture.add_container(host)?;
        fixture.add_container(host)?;
        let [.., old_shop, old_blog, shop, blog] = &fixture.containers[host][..] else {
            bail!("too few containers")
        };
        let to = &fixture.db().ns;
        let send = |from: &Container| -> Result<Vec<_>> {
            addresses(fixture.db())
                .map(|address| FirstPackets::send(Path { from: &from.ns, to, address }))
                .collect()
        };
        reaches(&old_shop.ns, fixture.db(), 1, true)?;
        // A neighbour uses the allowed client's address before it is bound to a port.
        let forged = to.enter(|| UdpSocket::bind("0.0.0.0:7000"))??;
        send_spoofed(&old_blog.ns, shop.address.into(), &fixture.db().address.to_string())?;
        let denied = send(blog)?;
        // A flood of denied packets must not keep those of another client out of the queue.
        let flood = old_blog.ns.enter(|| UdpSocket::bind("0.0.0.0:0"))??;
        (0..3000).try_for_each(|_| flood.send_to(b"x", (fixture.db().address, 9)).map(drop))?;
        let allowed = send(shop)?;
        let _replaced: Vec<_> = fixture.containers[host].drain(1 - host..3 - host).collect();
        fixture.write_list(host, (host == A).then_some("shop"))?;
        allowed.iter().try_for_each(FirstPackets::check_answered)?;
        forged.set_read_timeout(Some(SILENCE))?;
        ensure!(forged.recv(&mut [0; 8]).is_err(), "the spoofed datagram was released");
        denied.iter().try_for_each(FirstPackets::check_not_received)?;
    }
    Ok(())
}

#[test]
fn flush_spares_the_tables_on_kernels_with_table_owners() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut fixture = Fixture::new(&fabric, VXLAN)?;
    fixture.write_list(A, Some("shop"))?;
    fixture.check_only_shop_reaches_db()?;
    let host = &fabric.hosts[A].ns;
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease")?;
    let version: Vec<u32> = release.split('.').take(2).map(str::parse).collect::<Result<_, _>>()?;
    // The tables have an owner even while a restarted overlayd keeps its predecessor's rules.
    fixture.overlay.store.members[0].kill9()?;
    fixture.nodes[A].kill9()?;
    fixture.nodes[A].spawn()?;
    wait_for("the tables to have an owner on Linux 6.9 and later", TIMEOUT, || {
        let rules = host.run("nft", "list ruleset")?;
        let tables = rules.ok()?.split("\ntable ").filter(|table| table.contains("overlayd-separation-1"));
        let owned = tables.filter(|table| table.contains("flags owner")).count();
        ensure!(owned == if version[..] >= [6, 9][..] { 2 } else { 0 }, "{rules}");
        Ok(())
    })?;
    fixture.overlay.store.start()?;
    let flow = StampedFlow::start(path(fixture.clients(A)[1], fixture.db()))?;
    let flushed = Instant::now();
    host.nft("flush ruleset")?;
    fixture.check_only_shop_reaches_db()?;
    flow.check_blocked_after(if version[..] >= [6, 9][..] { flushed } else { Instant::now() })?;
    // Only `A` judges this connection. It can give up the ownership only of tables that it has written.
    fixture.wait_cli_prints("reach blog-web-0 db.shop:1", 1, "weft.allow")?;
    fixture.nodes[A].stop()?;
    Namespace::new("saved")?.load_saved_rules(host.run("nft", &format!("list table {TABLE}"))?.ok()?)
}

#[test]
fn repair_after_a_flush_ends_the_flows_that_got_in() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut fixture = Fixture::with_flags(&fabric, VXLAN, &["-isolation-table-owner=false"])?;
    fixture.write_list(A, Some("shop"))?;
    fixture.check_only_shop_reaches_db()?;
    let flow = [StampedFlow::start(path(fixture.clients(A)[1], fixture.db()))?];
    // The fast path keeps caching flows for two seconds without overlayd.
    let daemon = fixture.nodes[A].process()?;
    daemon.signal(SIGSTOP)?;
    fabric.hosts[A].ns.nft("flush ruleset")?;
    wait_for_arrivals(&flow)?;
    daemon.signal(SIGCONT)?;
    wait_for("the repair", TIMEOUT, || {
        ensure!(daemon.log_tail().contains("isolation rules were removed or changed"));
        Ok(())
    })?;
    flow[0].check_blocked_after(Instant::now())
}

fn check_misspelt_label_is_reported(fixture: &mut Fixture<'_>) -> Result<()> {
    let containers = json!([{"id": "1", "name": "db", "runtime": "docker", "misspelt_label": "weft.alow"}]);
    let list = List::new(serde_json::from_value(containers)?, Vec::new());
    fixture.lists[A].as_mut().context("no writer")?.write(&list)?;
    fixture.wait_cli_prints("health --strict", 1, "the label weft.alow of db has no effect")
}

/// Checks that a container cannot send its own encapsulated packets to a host's tunnel port.
fn check_tunnel_port_is_closed(fabric: &Fabric, fixture: &Fixture<'_>) -> Result<()> {
    for tunnel in [HOSTS[A], HOSTS[B], fixture.nodes[A].env.base] {
        let ends = [&fabric.hosts[A].ns, &fabric.hosts[B].ns];
        // Masquerading changes the source port, so the length identifies the datagrams.
        let count = "add table ip t; flush table ip t; add chain ip t in { type filter hook input priority \
            200; }; add rule ip t in udp dport { 8471, 8472 } udp length 15 counter";
        let sender = fixture.clients(B)[1].ns.enter(|| UdpSocket::bind("0.0.0.0:0"))??;
        // The sender's host may learn of the label later than the receiver's.
        wait_for("only the datagram that is not for the tunnel port", TIMEOUT, || {
            ends.iter().try_for_each(|end| end.nft(count))?;
            [8472, 8471]
                .into_iter()
                .try_for_each(|port| sender.send_to(b"wrapped", (tunnel, port)).map(drop))?;
            let counted = ends[0].nft_packet_count("ip t")? + ends[1].nft_packet_count("ip t")?;
            ensure!(counted == 1, "{counted} at {tunnel}");
            Ok(())
        })?;
    }
    Ok(())
}

fn link_local(ns: &Namespace) -> Result<String> {
    let output = ns.ip("-6 -brief address show dev eth0 scope link")?;
    Ok(output
        .split_whitespace()
        .last()
        .and_then(|cidr| cidr.split('/').next())
        .context("no link-local address")?
        .to_owned())
}

#[test]
fn isolate_previews_blocked_connections_and_blocks_unknown_containers() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut fixture = Fixture::new(&fabric, VXLAN)?;
    reaches(&fixture.clients(B)[0].ns, fixture.db(), 5432, true)?;
    let [kept, blocked] = fixture.clients(B).map(|client| Connection::open(path(client, fixture.db())));
    let kept = kept?;
    let blocked = blocked?;
    // Close this connection gracefully. After a reset, conntrack would forget it in ten seconds.
    let closed_port =
        Connection::open(path(fixture.clients(B)[1], fixture.db()))?.server.local_addr()?.port();
    let open_port = blocked.server.local_addr()?.port();
    let label = format!(
        "the label weft.allow=\"shop, web.blog:{}, web.blog:{}\"",
        open_port.min(closed_port),
        open_port.max(closed_port)
    );
    for command in ["flows", "reach"] {
        fixture.wait_cli_prints(&format!("{command} --if-isolated"), 0, &label)?;
    }

    fixture.fabric.cli("overlay config Isolate=true")?.ok()?;
    fixture.wait_cli_prints("health --strict", 1, "[config-differs]")?;
    for node in &mut fixture.nodes {
        node.stop()?;
        node.start()?;
    }
    fixture.check_only_shop_reaches_db()?;
    kept.exchange(1000)?;
    fixture.wait_cli_prints("ping-mesh", 0, "mesh is complete")?;
    reaches(&fixture.clients(A)[1].ns, fixture.clients(B)[1], 80, true)?;

    // The clients get their default route from a second network, which the runtime masquerades.
    let host = &fabric.hosts[B].ns;
    let [shop, blog] = fixture.clients(B);
    host.sh("ip link add private up type bridge; ip address add 172.20.0.1/16 dev private")?;
    host.nft(
        "add table ip d; add chain ip d out { type nat hook postrouting priority 100; }; add rule ip d \
        out ip saddr 172.20.0.0/16 masquerade",
    )?;
    for (client, last, is_admitted) in [(shop, 2, true), (blog, 3, false)] {
        client.ns.ip(&format!("link add eth1 up type veth peer name second{last} netns {}", host.name()))?;
        client.ns.sh(&format!(
            "ip address add 172.20.0.{last}/16 dev eth1; ip route replace default via 172.20.0.1"
        ))?;
        host.ip(&format!("link set second{last} master private up"))?;
        reaches(&client.ns, fixture.clients(A)[usize::from(!is_admitted)], 80, true)?;
        reaches(&client.ns, fixture.db(), 5432, is_admitted)?;
    }
    Namespace::new("saved")?.load_saved_rules(host.run("nft", &format!("list table {TABLE}"))?.ok()?)?;

    // This container starts while overlayd is stopped, and never appears in a container list.
    fixture.nodes[B].stop()?;
    fixture.add_container(B)?;
    let new = fixture.containers[B].last().context("a container")?;
    reaches(&fabric.hosts[B].ns, new, 80, true)?;
    for host in [A, B] {
        reaches(&fixture.clients(host)[0].ns, new, 80, false)?;
    }

    fixture.fabric.cli("overlay config Isolate=false")?.ok()?;
    fixture.nodes[B].start()?;
    reaches(&fixture.clients(B)[0].ns, &fixture.containers[B][2], 80, true)
}
