//! Tests service addresses and published ports with real packets, over TCP and UDP in both address families.
//! The tests write overlayd's container lists themselves.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::sys::socket::{setsockopt, sockopt::Linger};
use overlay_api::containers::file::Writer;
use overlay_api::containers::{List, Runtime, Text};
use overlay_types::{Family, Subnet};
use serde_json::{Value, json};
use weft_tests::fabric::{Container, Fabric, HOSTS, NIC_LIKE_OFFLOADS, ROUTER};
use weft_tests::fast_path::{add_witness, sent_by, through};
use weft_tests::flows::connection::Connection;
use weft_tests::flows::{Path, Ports, check_no_checksum_errors};
use weft_tests::nodes::{Node, Overlay};
use weft_tests::ns::Namespace;
use weft_tests::process::Process;
use weft_tests::programs;
use weft_tests::testbed::{A, B, DUAL_STACK, HOST_GW, VXLAN, WIREGUARD};
use weft_tests::wait::{ONE_TRY, SOON, wait_for};

use crate::fast_path::check_fast_path_at;

/// The containers: a replica on each host, and clients of two projects on host `A`.
const NEAR: usize = A;
const FAR: usize = B;
const CLIENT: usize = 2;
const OTHER_PROJECT: usize = 3;
/// The port on which the replicas listen.
const PORT: u16 = 8080;

struct Fixture<'f> {
    nodes: Vec<Node<'f>>,
    lists: Vec<Writer>,
    /// Whether the lists prove that a container which they omit has stopped.
    has_docker_answered: bool,
    /// Whether [`OTHER_PROJECT`] is listed as the proxy of `cli ingress`.
    has_proxy: bool,
    pids: BTreeMap<Text, u32>,
    containers: Vec<Container>,
    /// The sockets of each replica.
    servers: Vec<(TcpListener, UdpSocket)>,
    /// The addresses of `web.shop`, with [`PORT`].
    service: Vec<SocketAddr>,
    _overlay: Overlay<'f>,
    fabric: &'f Fabric,
}

impl<'f> Fixture<'f> {
    /// Starts two hosts with the rules of Docker 28, and adds the service `web.shop` with these `flags`.
    fn new(fabric: &'f Fabric, backend: &str, flags: &str) -> Result<Self> {
        fabric.add_ipv6()?;
        let overlay = Overlay::new(fabric, &DUAL_STACK.replace(VXLAN, backend))?;
        let (mut nodes, mut lists, mut containers, mut servers) =
            (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        for (index, host) in fabric.hosts.iter().enumerate() {
            host.add_docker_rules()?;
            for tables in ["iptables", "ip6tables"] {
                host.ns.sysctl(&format!("net/bridge/bridge-nf-call-{tables}"), "0")?;
                host.ns.sh(&format!("{tables} -A DOCKER ! -i docker0 -o docker0 -j DROP"))?;
            }
            let [list, saved] = ["list", "saved"].map(|name| overlay.file(&format!("{name}-{index}")));
            lists.push(Writer::new(&list)?);
            let list = format!("-containers-file={}", list.display());
            let saved = format!("-saved-subnet-file={}", saved.display());
            nodes.push(overlay.node(index, &["-dns", "-datapath=rust", &list, &saved])?);
            containers.push(nodes[index].container("replica")?);
            servers.push(containers[index].ns.enter(|| {
                let (tcp, udp) = (TcpListener::bind(("::", PORT))?, UdpSocket::bind(("::", PORT))?);
                tcp.set_nonblocking(true).and(udp.set_nonblocking(true)).map(|()| (tcp, udp))
            })??);
        }
        for offset in [1, 2] {
            containers.push(fabric.hosts[A].add_neighbour_at(&containers[NEAR], offset)?);
        }
        let mut this = Self {
            nodes,
            lists,
            has_docker_answered: false,
            has_proxy: false,
            pids: BTreeMap::new(),
            containers,
            servers,
            service: Vec::new(),
            _overlay: overlay,
            fabric,
        };
        this.list(NEAR, None)?;
        this.start(FAR)?;
        wait_for("the service", SOON, || {
            this.fabric.cli(&format!("service add web.shop {flags}"))?.ok().map(drop)
        })?;
        this.service = wait_for("the service's addresses", SOON, || {
            let listed = this.fabric.cli("service list")?;
            let words = listed.ok()?.split([' ', ',', '\n']);
            let addresses: Vec<_> =
                words.filter_map(|word| Some(SocketAddr::new(word.parse().ok()?, PORT))).collect();
            ensure!(addresses.len() == 2, "{listed}");
            Ok(addresses)
        })?;
        Ok(this)
    }

    fn start(&mut self, replica: usize) -> Result<()> {
        self.list(replica, Some(json!({})))
    }

    /// Writes the list of a replica's host. `fields` are added to the replica's entry, and `None` omits it.
    fn list(&mut self, replica: usize, fields: Option<Value>) -> Result<()> {
        let mut listed = Vec::from_iter(fields.map(|fields| (replica, "web", "shop", fields)));
        if replica == NEAR {
            let (service, project) = if self.has_proxy { ("proxy", "weft-ingress") } else { ("app", "blog") };
            listed.extend([(CLIENT, "app", "shop", json!({})), (OTHER_PROJECT, service, project, json!({}))]);
        }
        let entries = listed.into_iter().map(|(index, service, project, mut entry)| {
            let Container { address, ipv6, .. } = &self.containers[index];
            entry["id"] = json!(format!("{project}-{service}-{index}"));
            entry["name"] = entry["id"].clone();
            entry["runtime"] = json!("docker");
            entry["compose"] = json!({"project": project, "service": service, "replica": 1});
            entry["networks"] = json!([{"name": "weft", "addresses": [address, ipv6]}]);
            serde_json::from_value(entry)
        });
        let mut list = List::new(entries.collect::<Result<_, _>>()?, Vec::new());
        list.pids.clone_from(&self.pids);
        if self.has_docker_answered {
            list.answered.insert(Runtime::Docker);
        }
        Ok(self.lists[replica].write(&list)?)
    }

    fn wait_cli_prints(&self, args: &str, text: &str) -> Result<()> {
        wait_for(args, SOON, || {
            let output = self.fabric.cli(args)?;
            ensure!(output.stdout.contains(text), "no `{text}` in {output}");
            Ok(())
        })
    }

    fn ns(&self, container: usize) -> &Namespace {
        &self.containers[container].ns
    }

    /// Returns a container's address in the family of `target`.
    fn address(&self, container: usize, target: SocketAddr) -> IpAddr {
        let container = &self.containers[container];
        container.ipv6.filter(|_| target.is_ipv6()).map_or(container.address.into(), IpAddr::V6)
    }

    /// Opens a connection, and returns it with the replica that has accepted it.
    fn connect(&self, from: &Namespace, target: SocketAddr) -> Result<(usize, Connection)> {
        let client = from.enter(|| TcpStream::connect_timeout(&target, ONE_TRY))??;
        let (replica, server) = wait_for("a replica to accept", SOON, || {
            let accept = |replica: usize| Some((replica, self.servers[replica].0.accept().ok()?.0));
            accept(NEAR).or_else(|| accept(FAR)).context("no connection")
        })?;
        [&client, &server].into_iter().try_for_each(|end| end.set_read_timeout(Some(SOON)))?;
        Ok((replica, Connection { client, server }))
    }

    /// Waits until `replica` accepts a connection, and transfers data.
    fn connect_to(&self, from: &Namespace, target: SocketAddr, replica: usize) -> Result<Connection> {
        let connection =
            wait_for(&format!("{} to reach replica {replica} at {target}", from.name()), SOON, || {
                let (reached, connection) = self.connect(from, target)?;
                ensure!(reached == replica, "replica {reached} has answered");
                Ok(connection)
            })?;
        connection.exchange(20_000)?;
        Ok(connection)
    }

    /// Keeps sending datagrams until `replica` has echoed one.
    fn wait_for_echo(&self, client: &UdpSocket, replica: usize) -> Result<()> {
        let server = &self.servers[replica].1;
        while server.recv(&mut [0]).is_ok() {}
        wait_for(&format!("an echo from replica {replica} for {client:?}"), SOON, || {
            client.send(b"?")?;
            server.send_to(b"!", server.recv_from(&mut [0])?.1)?;
            Ok(client.recv(&mut [0]).map(drop)?)
        })
    }

    /// Waits until TCP and UDP reach `replica`, and returns the source address that it sees.
    fn reach(&self, from: &Namespace, target: SocketAddr, replica: usize) -> Result<IpAddr> {
        let connection = self.connect_to(from, target, replica)?;
        self.wait_for_echo(&udp(from, target)?, replica)?;
        Ok(connection.server.peer_addr()?.ip().to_canonical())
    }

    /// Waits until connections are refused, and checks that no rate limit applies to that.
    fn check_refused(&self, from: &Namespace, target: SocketAddr) -> Result<()> {
        wait_for(&format!("{} to be refused at {target}", from.name()), SOON, || {
            (0..30).try_for_each(|_| {
                let error = self.connect(from, target).err().context("connected")?;
                let kind = error.downcast_ref().map(std::io::Error::kind);
                ensure!(kind == Some(ErrorKind::ConnectionRefused), error);
                Ok(())
            })
        })
    }

    /// Waits until the rules of host `A` send new connections to exactly these replicas.
    fn wait_for_rules(&self, replicas: &[usize]) -> Result<()> {
        wait_for(&format!("rules for the replicas {replicas:?}"), SOON, || {
            let rules = self.fabric.hosts[A].ns.run("nft", "list ruleset")?;
            for (replica, target) in
                self.service.iter().flat_map(|address| [(NEAR, *address), (FAR, *address)])
            {
                let rule = format!("dnat to {} ", self.address(replica, target));
                ensure!(rules.ok()?.contains(&rule) == replicas.contains(&replica), "{rules}");
            }
            Ok(())
        })
    }

    /// Attaches a namespace to a new bridge of host `A`, which Docker's rules isolate from docker0, and
    /// routes its IPv4 traffic through that bridge. Returns the new address.
    fn attach(&self, ns: &Namespace, bridge: &str, gateway: Ipv4Addr) -> Result<IpAddr> {
        let address = Ipv4Addr::from(gateway.to_bits() + 1);
        self.fabric.hosts[A].ns.sh(&format!(
            "ip link add {bridge} up type bridge; ip address add {gateway}/25 dev {bridge}
             ip link add v{bridge} up master {bridge} type veth peer name eth1 netns {}
             iptables -I DOCKER-ISOLATION-STAGE-1 -i {bridge} ! -o {bridge} -j DOCKER-ISOLATION-STAGE-2
             iptables -I DOCKER-ISOLATION-STAGE-2 -o {bridge} -j DROP",
            ns.name()
        ))?;
        ns.sh(&format!(
            "ip address add {address}/25 dev eth1; ip link set eth1 up; ip route replace default via \
             {gateway}"
        ))?;
        Ok(address.into())
    }
}

fn udp(from: &Namespace, target: SocketAddr) -> Result<UdpSocket> {
    let socket = from.enter(|| UdpSocket::bind((Family::of(target.ip()).unspecified(), 0)))??;
    socket.connect(target)?;
    socket.set_read_timeout(Some(ONE_TRY))?;
    Ok(socket)
}

/// Returns port 80 of host `A` in each family, with the address of the external client.
fn published() -> Result<[(SocketAddr, IpAddr); 2]> {
    Ok([((HOSTS[A], 80).into(), ROUTER.into()), ("[fd99::63]:80".parse()?, "fd99::1".parse()?)])
}

#[test]
fn every_client_reaches_an_isolated_service_with_vxlan() -> Result<()> {
    check_every_client(VXLAN)
}

#[test]
fn every_client_reaches_an_isolated_service_with_host_gw() -> Result<()> {
    check_every_client(HOST_GW)
}

#[test]
fn every_client_reaches_an_isolated_service_with_wireguard() -> Result<()> {
    check_every_client(WIREGUARD)
}

#[test]
fn every_client_reaches_an_isolated_service_with_direct_routing() -> Result<()> {
    check_every_client(crate::direct_routing::DIRECT)
}

fn check_every_client(backend: &str) -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut fixture = Fixture::new(&fabric, backend, "--publish 80:8080 --publish 80:8080/udp")?;
    let host = &fabric.hosts[A].ns;
    host.sh("ip route del default; ip -6 route del default")?;
    for (replica, other) in [(FAR, NEAR), (NEAR, FAR)] {
        fixture.list(replica, Some(json!({"allow": "app.shop"})))?;
        fixture.list(other, None)?;
        fixture.wait_for_rules(&[replica])?;
        for &target in &fixture.service {
            fixture.check_refused(fixture.ns(OTHER_PROJECT), target)?;
            let seen = fixture.reach(fixture.ns(CLIENT), target, replica)?;
            ensure!(seen == fixture.address(CLIENT, target), "the replica sees {seen}");
            fixture.reach(fixture.ns(replica), target, replica)?;
            fixture.reach(host, target, replica)?;

            let path = Path {
                from: fixture.ns(CLIENT),
                to: fixture.ns(replica),
                address: fixture.address(replica, target),
            };
            let ports = Ports { listening: 9000, dialled: Some((target.ip(), 9000).into()), source: 0 };
            let directions =
                if replica == FAR { through(&fixture.nodes) } else { vec![sent_by(&fixture.nodes[A])] };
            check_fast_path_at(path, ports, &directions)?;
        }
        for (target, client) in published()? {
            let seen = fixture.reach(&fabric.outside, target, replica)?;
            ensure!((seen == client) == (replica == NEAR), "replica {replica} sees {seen}");
            fixture.reach(host, target, replica)?;
            fixture.reach(fixture.ns(OTHER_PROJECT), target, replica)?;
        }
    }
    let private = SocketAddr::from((fixture.containers[NEAR].address, 22));
    let _listener = fixture.ns(NEAR).enter(|| TcpListener::bind(private))??;
    let outcome = fabric.hosts[B].ns.enter(|| TcpStream::connect_timeout(&private, ONE_TRY))?;
    ensure!(outcome.is_err(), "publishing a port has opened another one");
    for service in ["web.shop".to_owned(), fixture.service[0].ip().to_string()] {
        for (client, verdict) in [("app.shop", "allowed"), ("app.blog", "refused")] {
            fixture.wait_cli_prints(
                &format!("reach {client} {service}:{PORT}"),
                &format!("{verdict} by the label"),
            )?;
        }
    }
    fixture.nodes[A].stop()?;
    let tables = host.run("nft", "list ruleset")?;
    let ours = tables
        .ok()?
        .split_inclusive("\n}\n")
        .filter(|table| table.lines().next().is_some_and(|header| header.contains(" overlayd-")));
    host.load_saved_rules(&ours.collect::<String>())?;
    for &target in &fixture.service {
        fixture.reach(fixture.ns(CLIENT), target, NEAR)?;
        fixture.check_refused(fixture.ns(OTHER_PROJECT), target)?;
    }
    Ok(())
}

#[test]
fn clients_on_other_bridges_reach_a_service_but_other_machines_do_not() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut fixture = Fixture::new(&fabric, VXLAN, "--publish 80:8080 --publish 80:8080/udp")?;
    let target = fixture.service[0];
    let [a, b, c, _] = fixture.containers[NEAR].address.octets();
    let prefix = format!("{a}.{b}.{c}");
    fabric.hosts[A]
        .ns
        .sh(&format!("ip address add {prefix}.1/25 dev docker0; ip address del {prefix}.1/24 dev docker0"))?;
    fixture.ns(NEAR).ip(&format!("route add {prefix}.128/25 via {prefix}.1"))?;
    let named = Namespace::new("named")?;
    let named_address = fixture.attach(&named, "weft0", [a, b, c, 129].into())?;
    fixture.attach(fixture.ns(CLIENT), "br-shop", [10, 88, 0, 1].into())?;
    fixture.attach(fixture.ns(OTHER_PROJECT), "br-blog", [10, 88, 1, 1].into())?;
    fabric.outside.ip(&format!("route add {} via {}", target.ip(), HOSTS[A]))?;
    for (replica, other) in [(FAR, NEAR), (NEAR, FAR)] {
        fixture.start(replica)?;
        fixture.list(other, None)?;
        fixture.wait_for_rules(&[replica])?;
        ensure!(fixture.reach(&named, target, replica)? == named_address);
        fixture.reach(fixture.ns(OTHER_PROJECT), target, replica)?;
        fixture.reach(fixture.ns(OTHER_PROJECT), (HOSTS[A], 80).into(), replica)?;
        fixture.check_refused(&fabric.outside, target)?;

        fixture.list(replica, Some(json!({"allow": "shop"})))?;
        wait_for("the label", SOON, || {
            fixture.connect(fixture.ns(OTHER_PROJECT), target).err().context("connected")
        })?;
        wait_for("the client's overlay address", SOON, || {
            ensure!(fixture.reach(fixture.ns(CLIENT), target, replica)? == fixture.address(CLIENT, target));
            Ok(())
        })?;
    }

    // Docker 20.10 gives the containers of an internal network a default route, and relies on this rule.
    fixture.start(NEAR)?;
    wait_for("a replica without a label", SOON, || fixture.reach(fixture.ns(OTHER_PROJECT), target, NEAR))?;
    fabric.hosts[A]
        .ns
        .run("iptables", "-I DOCKER-ISOLATION-STAGE-1 ! -d 10.88.1.0/24 -i br-blog -j DROP")?
        .ok()?;
    for target in [target, (HOSTS[A], 80).into()] {
        wait_for("a closed internal network", SOON, || {
            fixture.connect(fixture.ns(OTHER_PROJECT), target).err().context("connected")
        })?;
    }
    fixture.reach(fixture.ns(CLIENT), target, NEAR).map(drop)
}

#[test]
fn flows_stay_with_a_running_replica_and_leave_a_lost_one() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut fixture = Fixture::new(&fabric, VXLAN, "")?;
    let host = &fabric.hosts[A].ns;
    let mut flows = Vec::new();
    for &target in &fixture.service {
        flows.push((fixture.connect_to(fixture.ns(CLIENT), target, FAR)?, udp(fixture.ns(CLIENT), target)?));
    }
    let check_flows = |fixture: &Fixture<'_>, udp_replica| {
        flows.iter().try_for_each(|(tcp, udp)| {
            tcp.exchange(64).and_then(|()| fixture.wait_for_echo(udp, udp_replica))
        })
    };
    check_flows(&fixture, FAR)?;
    fixture.start(NEAR)?;
    fixture.wait_for_rules(&[NEAR, FAR])?;
    for &target in &fixture.service {
        [NEAR, FAR]
            .into_iter()
            .try_for_each(|replica| fixture.connect_to(fixture.ns(CLIENT), target, replica).map(drop))?;
    }

    fixture.list(FAR, Some(json!({"is_withdrawn": true})))?;
    fixture.wait_for_rules(&[NEAR])?;
    fixture.nodes[A].kill9()?;
    check_flows(&fixture, FAR)?;
    // The missing rules show when the new process has written its tables.
    host.nft("flush chain ip overlayd-services-1 refuse; flush chain ip6 overlayd-services-1 refuse")?;
    fixture.nodes[A].start()?;
    for target in &fixture.service {
        let range =
            Subnet::containing(target.ip(), Family::of(target.ip()).bits() - 8).context("no range")?;
        fixture.check_refused(fixture.ns(CLIENT), (range.last(), PORT).into())?;
    }
    check_flows(&fixture, FAR)?;
    fixture.list(FAR, None)?;
    check_flows(&fixture, NEAR)?;

    fixture.list(NEAR, None)?;
    for (_, udp) in &flows {
        [host, fixture.ns(CLIENT)]
            .into_iter()
            .try_for_each(|client| fixture.check_refused(client, udp.peer_addr()?))?;
        wait_for("an ICMP error", SOON, || {
            let outcome = udp.send(b"?").and_then(|_| udp.recv(&mut [0])).map_err(|error| error.kind());
            ensure!(outcome == Err(ErrorKind::ConnectionRefused), "{outcome:?}");
            Ok(())
        })?;
    }
    fixture.start(FAR)?;
    check_flows(&fixture, FAR)?;

    // A handshake with a replica that never answers completes with its successor.
    fixture.ns(FAR).nft(
        "table inet t { chain c { type filter hook input priority 0; tcp flags syn counter drop; }; }",
    )?;
    let target = fixture.service[0];
    std::thread::scope(|scope| {
        let connecting = scope.spawn(|| host.enter(|| TcpStream::connect_timeout(&target, SOON)));
        wait_for("a lost SYN", SOON, || {
            ensure!(fixture.ns(FAR).nft_packet_count("inet t")? > 0);
            Ok(())
        })?;
        fixture.start(NEAR)?;
        fixture.wait_for_rules(&[NEAR, FAR])?;
        fixture.list(FAR, None)?;
        Ok(connecting.join().ok().context("the client panicked")??.map(drop)?)
    })
}

#[test]
fn connections_to_a_superseded_instance_are_reset() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut fixture = Fixture::new(&fabric, VXLAN, "--single")?;
    let connections =
        fixture.service.iter().map(|address| fixture.connect_to(fixture.ns(CLIENT), *address, FAR));
    let connections = connections.collect::<Result<Vec<_>>>()?;
    fixture.list(FAR, None)?;
    fixture.start(NEAR)?;
    fixture.wait_for_rules(&[NEAR])?;
    connections.iter().try_for_each(|connection| wait_for_reset(&connection.client))
}

/// Checks that the client gets a reset while it only waits for data.
fn wait_for_reset(mut client: &TcpStream) -> Result<()> {
    let outcome = client.read(&mut [0]).map_err(|error| error.kind());
    ensure!(outcome == Err(ErrorKind::ConnectionReset), "{client:?}: {outcome:?}");
    Ok(())
}

/// Checks that challenges have not shortened the timeouts of the connections that have survived them.
fn check_idle_entries_last(fabric: &Fabric, connections: usize) -> Result<()> {
    // Nothing announces the last challenge, or overlayd's next correction of the timeouts.
    std::thread::sleep(Duration::from_secs(9));

    for host in &fabric.hosts {
        wait_for("entries that last for days", SOON, || {
            let mut listing = String::new();
            for family in ["ipv4", "ipv6"] {
                let arguments = format!("-L -f {family} -p tcp --reply-port-src {PORT}");
                listing += host.ns.run("conntrack", &arguments)?.ok()?;
            }

            let timeouts = listing.lines().filter_map(|line| line.split_whitespace().nth(2)?.parse().ok());
            let lasting = timeouts.filter(|seconds: &u32| *seconds > 400_000).count();
            ensure!(lasting == connections, "{}: {listing}", host.ns.name());
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn waiting_clients_are_reset_when_their_replica_leaves_but_not_by_a_short_partition() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut fixture = Fixture::new(&fabric, VXLAN, "--publish 80:8080")?;
    fixture.has_docker_answered = true;

    for replica in [FAR, NEAR] {
        fixture.start(replica)?;
        let mut connections = Vec::new();
        for (&target, (port, _)) in fixture.service.iter().zip(published()?) {
            for (from, target) in
                [(fixture.ns(CLIENT), target), (&fabric.hosts[A].ns, target), (&fabric.outside, port)]
            {
                connections.push(fixture.connect_to(from, target, replica)?);
            }
        }

        if replica == FAR {
            // The replica loses one connection unnoticed, as it does when its host reboots.
            let lost = fixture.connect_to(fixture.ns(CLIENT), fixture.service[0], FAR)?;
            fabric.outside.nft(
                "table bridge cut { chain c { type filter hook forward priority 0; udp dport 8472 drop; }; }",
            )?;
            fixture.wait_for_rules(&[])?;
            setsockopt(&lost.server, Linger, &nix::libc::linger { l_onoff: 1, l_linger: 0 })?;
            drop(lost.server);
            fabric.outside.nft("delete table bridge cut")?;

            wait_for_reset(&lost.client)?;
            check_idle_entries_last(&fabric, connections.len())?;
            connections.iter().try_for_each(|connection| connection.exchange(64))?;
        }

        fixture.list(replica, None)?;
        connections.iter().try_for_each(|connection| wait_for_reset(&connection.client))?;
    }
    Ok(())
}

#[test]
fn only_the_proxy_loses_its_direct_connections_to_a_host_that_stays_unreachable() -> Result<()> {
    const CUT: &str =
        "table bridge cut { chain c { type filter hook forward priority 0; udp dport 8472 drop; }; }";

    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut fixture = Fixture::new(&fabric, VXLAN, "")?;
    (fixture.has_proxy, fixture.has_docker_answered) = (true, true);
    fixture.list(NEAR, None)?;
    fixture.start(FAR)?;
    fixture.wait_for_rules(&[FAR])?;

    let connect = |client| -> Result<Vec<Connection>> {
        let targets = fixture.service.iter().map(|service| (fixture.address(FAR, *service), PORT).into());
        targets.map(|target| fixture.connect_to(fixture.ns(client), target, FAR)).collect()
    };
    let (idle, busy, others) = (connect(OTHER_PROJECT)?, connect(OTHER_PROJECT)?, connect(CLIENT)?);

    fabric.outside.nft(CUT)?;
    fixture.wait_for_rules(&[])?;
    fabric.outside.nft("delete table bridge cut")?;
    fixture.wait_for_rules(&[FAR])?;
    idle.iter().chain(&busy).try_for_each(|connection| connection.exchange(64))?;

    fabric.outside.nft(CUT)?;
    busy.iter().try_for_each(|connection| (&connection.client).write_all(b"request"))?;
    idle.iter().chain(&busy).try_for_each(|connection| wait_for_reset(&connection.client))?;
    fabric.outside.nft("delete table bridge cut")?;
    fixture.wait_for_rules(&[FAR])?;
    others.iter().try_for_each(|connection| connection.exchange(64))?;

    // A host that reboots quickly comes back without its replica, and never closes the connections.
    let later = connect(OTHER_PROJECT)?;
    fixture.list(FAR, None)?;
    later.iter().try_for_each(|connection| wait_for_reset(&connection.client))
}

#[test]
fn datagrams_leave_an_unhealthy_replica_and_connections_stay() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut fixture = Fixture::new(&fabric, VXLAN, "")?;
    let mut flows = Vec::new();
    for &target in &fixture.service {
        let connection = fixture.connect_to(fixture.ns(CLIENT), target, FAR)?;
        let datagrams = udp(fixture.ns(CLIENT), target)?;
        fixture.wait_for_echo(&datagrams, FAR)?;
        flows.push((connection, datagrams));
    }

    fixture.start(NEAR)?;
    fixture.list(FAR, Some(json!({"health": "unhealthy"})))?;
    for (connection, datagrams) in flows {
        fixture.wait_for_echo(&datagrams, NEAR)?;
        connection.exchange(64)?;
    }
    Ok(())
}

#[test]
fn published_port_is_left_to_a_listening_program_and_prefers_local_replicas() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let host = &fabric.hosts[A].ns;
    let program =
        host.enter(|| anyhow::Ok((TcpListener::bind("[::]:80")?, UdpSocket::bind((HOSTS[A], 80))?)))??;
    program.0.set_nonblocking(true)?;
    program.1.set_read_timeout(Some(SOON))?;
    let mut fixture = Fixture::new(&fabric, VXLAN, "--publish 80:8080 --publish 80:8080/udp")?;
    fixture.start(NEAR)?;
    fixture.wait_for_rules(&[NEAR, FAR])?;
    fixture.wait_cli_prints("health", "port 80 of web.shop is not published on this host")?;
    let [(target, _), _] = published()?;
    let _client = fabric.outside.enter(|| TcpStream::connect_timeout(&target, SOON))??;
    wait_for("the program to accept", SOON, || Ok(program.0.accept()?))?;
    let datagrams = udp(&fabric.outside, target)?;
    datagrams.send(b"?")?;
    program.1.recv(&mut [0])?;

    drop(program);
    fixture.wait_for_echo(&datagrams, NEAR)?;
    fixture.connect_to(&fabric.outside, target, NEAR)?;
    let connect = |_| wait_for("a connection", SOON, || Ok(fixture.connect(&fabric.outside, target)?.0));
    ensure!((0..20).map(connect).collect::<Result<BTreeSet<_>>>()? == [NEAR].into());

    fixture.fabric.cli("service remove web.shop")?.ok()?;
    wait_for("the removal", SOON, || {
        host.sh(
            "! { nft list tables; iptables -S; ip route; ip -6 route; } | grep -E 'services-1|metric 7070'",
        )
    })
}

#[test]
fn bound_port_is_open_only_on_its_addresses() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let fixture = Fixture::new(&fabric, VXLAN, "--publish 80:8080")?;
    let [(first, _), (ipv6, _)] = published()?;
    let second = (HOSTS[B], 80).into();

    for (address, open) in [("192.168.31.63", first), ("192.168.31.64/26", second), ("[fd99::63]", ipv6)] {
        fabric.cli(&format!("service add web.shop --publish {address}:80:8080"))?.ok()?;
        for closed in [first, second, ipv6].into_iter().filter(|target| *target != open) {
            fixture.check_refused(&fabric.outside, closed)?;
        }
        fixture.connect_to(&fabric.outside, open, FAR)?;
    }
    Ok(())
}

#[test]
fn reach_says_when_nothing_listens() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut fixture = Fixture::new(&fabric, VXLAN, "")?;
    let dir = tempfile::tempdir()?;
    let mut sleep = fixture.ns(FAR).command(programs::tool("sleep")?)?;
    sleep.arg("600");
    let init = Process::spawn("init", sleep, &dir.path().join("init.log"))?;
    fixture.pids.insert(Text::lossy(&format!("shop-web-{FAR}")), init.pid());
    fixture.start(FAR)?;
    let _listeners = fixture
        .ns(FAR)
        .enter(|| anyhow::Ok([TcpListener::bind("127.0.0.1:82")?, TcpListener::bind("0.0.0.0:83")?]))??;

    for (port, expected) in [
        ("81", "port 81: allowed, but nothing listens"),
        ("82", "only at 127.0.0.1: make it listen at 0.0.0.0"),
        ("83", "port 83: allowed\n"),
        ("83", "only at 0.0.0.0: make it listen at ::"),
        ("83/udp", "no program in shop-web-1 listens on port 83/udp"),
    ] {
        fixture.wait_cli_prints(&format!("reach app.shop web.shop:{port}"), expected)?;
    }

    for port in ["8080", "8080/udp"] {
        let report: Value =
            serde_json::from_str(fabric.cli(&format!("reach app.shop web.shop:{port} -o json"))?.ok()?)?;
        ensure!([0, 1].iter().all(|family| report["connections"][family]["listening"] == true), "{report}");
    }
    Ok(())
}

#[test]
fn published_port_of_a_remote_replica_takes_the_slow_path_with_vxlan() -> Result<()> {
    check_transit_on_the_slow_path(VXLAN)
}

#[test]
fn published_port_of_a_remote_replica_takes_the_slow_path_with_host_gw() -> Result<()> {
    check_transit_on_the_slow_path(HOST_GW)
}

#[test]
fn published_port_of_a_remote_replica_takes_the_slow_path_with_wireguard() -> Result<()> {
    check_transit_on_the_slow_path(WIREGUARD)
}

fn check_transit_on_the_slow_path(backend: &str) -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    fabric.set_offloads(NIC_LIKE_OFFLOADS)?;
    let fixture = Fixture::new(&fabric, backend, "--publish 80:9000")?;
    fixture.wait_for_rules(&[FAR])?;

    // These packets pass no container of the first host, so its status does not count them.
    fabric.hosts.iter().try_for_each(|host| add_witness(&host.ns, ""))?;

    for (target, _) in published()? {
        let path = Path { from: &fabric.outside, to: fixture.ns(FAR), address: fixture.address(FAR, target) };
        let connection = Connection::at(path, Ports { listening: 9000, dialled: Some(target), source: 0 })?;
        for host in &fabric.hosts {
            let before = host.ns.nft_packet_count("inet witness")?;
            [1, 64, 1301, 100_000].repeat(25).into_iter().try_for_each(|bytes| connection.exchange(bytes))?;
            let forwarded = host.ns.nft_packet_count("inet witness")? - before;
            ensure!(
                forwarded >= 200,
                "{} saw {forwarded} packets of 100 exchanges with {target}",
                host.address
            );
        }

        connection.close()?;
        [path.from, path.to].into_iter().try_for_each(check_no_checksum_errors)?;
    }
    Ok(())
}
