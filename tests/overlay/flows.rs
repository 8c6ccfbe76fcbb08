//! Tests `cli flows` with real packets. The tests write overlayd's container lists themselves.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::thread;

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::Signal::{SIGCONT, SIGINT, SIGSTOP};
use nix::sys::socket::{Backlog, listen};
use overlay_api::containers::file::Writer;
use overlay_api::dns::client::DnsClient;
use overlay_api::wire::mesh;
use overlay_api::wire::mesh::flows::{FlowsRequest, KeyPair, Selection, Watch};
use serde_json::{Value, json};
use weft_tests::fabric::{Container, Fabric, HOSTS};
use weft_tests::fast_path::{received_by, sent_by, wait_taken};
use weft_tests::flows::Path;
use weft_tests::flows::connection::Connection;
use weft_tests::nodes::{Node, Overlay};
use weft_tests::process::Process;
use weft_tests::rng::Rng;
use weft_tests::testbed::{A, B, DUAL_STACK};
use weft_tests::wait::{SILENCE, SOON, wait_for};

/// The host, service and project of each container.
const CONTAINERS: [(usize, &str, &str); 5] =
    [(A, "web", "shop"), (A, "web", "blog"), (B, "db", "shop"), (B, "api", "shop"), (B, "job", "blog")];
const WEB: usize = 0;
/// This container admits only its own project.
const DB: usize = 2;
/// This container is the replica of a service.
const API: usize = 3;

/// The ports on which each container listens, and on which none does.
const OPEN: u16 = 80;
const CLOSED: u16 = 81;
/// The ports that the firewalls of `A`, of `B` and of each container block.
const REJECTED_ON_A: u16 = 82;
const DROPPED_ON_B: u16 = 83;
const DROPPED_INSIDE: u16 = 84;

const ATTEMPTS: usize = 150;

struct Fixture<'f> {
    nodes: Vec<Node<'f>>,
    containers: Vec<Container>,
    _lists: Vec<Writer>,
    overlay: Overlay<'f>,
    fabric: &'f Fabric,
}

fn name(container: usize) -> String {
    let (_, service, project) = CONTAINERS[container];
    format!("{project}-{service}-1")
}

fn addresses(container: &Container) -> [IpAddr; 2] {
    [container.address.into(), container.ipv6.unwrap_or(Ipv6Addr::UNSPECIFIED).into()]
}

impl<'f> Fixture<'f> {
    fn new(fabric: &'f Fabric) -> Result<Self> {
        fabric.add_ipv6()?;
        let overlay = Overlay::new(fabric, DUAL_STACK)?;
        let (mut nodes, mut lists, mut containers) = (Vec::new(), Vec::new(), Vec::<Container>::new());
        for host in [A, B] {
            let file = overlay.file(&format!("list-{host}"));
            let mut list = Writer::new(&file)?;
            let file = format!("-containers-file={}", file.display());
            let flags = ["-dns", "-dns-resolv-conf=/dev/null", "-datapath=rust", "-healthz-port=8081", &file];
            nodes.push(overlay.node(host, &flags)?);

            let first = containers.len();
            let mut entries = Vec::new();
            for (offset, (_, service, project)) in
                (0..).zip(CONTAINERS.iter().filter(|entry| entry.0 == host))
            {
                let container = match containers.get(first) {
                    None => nodes[host].container("first")?,
                    Some(first) => fabric.hosts[host].add_neighbour_at(first, offset)?,
                };
                let name = name(containers.len());
                entries.push(json!({
                    "id": name, "name": name, "runtime": "docker",
                    "allow": (containers.len() == DB).then_some("shop"),
                    "compose": {"project": project, "service": service, "replica": 1},
                    "networks": [{"name": "weft", "addresses": addresses(&container)}],
                }));
                containers.push(container);
            }
            list.write(&serde_json::from_value(json!({"containers": entries, "services": ["down.shop"]}))?)?;
            lists.push(list);
        }
        Ok(Self { nodes, containers, _lists: lists, overlay, fabric })
    }

    /// Starts `cli flows --follow -o json`, and returns once the hosts are watching.
    fn follow(&self, log: &str) -> Result<Process> {
        let command = self.fabric.cli_command("flows --follow -o json")?;
        let mut cli = Process::spawn("cli flows", command, &self.overlay.file(log))?;
        cli.wait_for_log("Watching 2 hosts", SOON)?;
        self.wait_watching(true)?;
        Ok(cli)
    }

    fn wait_watching(&self, is_expected: bool) -> Result<()> {
        wait_for(&format!("the hosts to watch: {is_expected}"), SOON, || {
            for host in &self.fabric.hosts {
                let tables = host.ns.run("nft", "list tables")?;
                ensure!(tables.ok()?.contains("flows") == is_expected, "{tables}");
            }
            Ok(())
        })
    }

    /// Adds the service `api.shop`, and returns its addresses once it and the label work on both hosts.
    fn add_service(&self) -> Result<[IpAddr; 2]> {
        wait_for("the service", SOON, || self.fabric.cli("service add api.shop")?.ok().map(drop))?;
        wait_for("the service and the label", SOON, || {
            let listed = self.fabric.cli("service list")?;
            let words = listed.ok()?.split([' ', ',', '\n']);
            let mut service: Vec<IpAddr> = words.filter_map(|word| word.parse().ok()).collect();
            service.sort();

            for (client, (.., project)) in self.containers.iter().zip(CONTAINERS) {
                let connects = |address: IpAddr| {
                    client.ns.enter(|| TcpStream::connect_timeout(&(address, OPEN).into(), SILENCE).is_ok())
                };
                for address in &service {
                    ensure!(connects(*address)?, "{} to {address}", client.ns.name());
                }
                for address in addresses(&self.containers[DB]) {
                    ensure!(connects(address)? == (project == "shop"), "{} to {address}", client.ns.name());
                }
            }
            service.try_into().ok().with_context(|| listed.to_string())
        })
    }

    fn random_attempt(&self, rng: &mut Rng, service: [IpAddr; 2]) -> Attempt {
        let family = rng.index(2);
        let client = rng.index(CONTAINERS.len());
        let server = (client + 1 + rng.index(CONTAINERS.len() - 1)) % CONTAINERS.len();
        let port = [OPEN, OPEN, CLOSED, REJECTED_ON_A, DROPPED_ON_B, DROPPED_INSIDE][rng.index(6)];

        let own = addresses(&self.containers[server])[family];
        let (server, address, dialled) = match (server, rng.index(3)) {
            (API, 0) => (Some(API), own, service[family]),
            // On the same bridge, the client would get no further than ARP.
            (DB, 0) if CONTAINERS[client].0 == A => (None, unused_address(own), unused_address(own)),
            _ => (Some(server), own, own),
        };
        Attempt { client, server, address, dialled, port }
    }
}

fn unused_address(used: IpAddr) -> IpAddr {
    match used {
        IpAddr::V4(used) => Ipv4Addr::from_bits(used.to_bits() + 50).into(),
        IpAddr::V6(used) => Ipv6Addr::from_bits(used.to_bits() + 50).into(),
    }
}

/// One TCP connection of the mix.
#[derive(Debug)]
struct Attempt {
    client: usize,
    /// The container that has `address`, if any.
    server: Option<usize>,
    address: IpAddr,
    dialled: IpAddr,
    port: u16,
}

impl Attempt {
    /// Returns what the client sees, and how the row's description begins.
    fn expected(&self) -> (Result<(), ErrorKind>, String) {
        let (client_host, _, project) = CONTAINERS[self.client];
        let (refused, timed_out) = (Err(ErrorKind::ConnectionRefused), Err(ErrorKind::TimedOut));
        let by_rule =
            |host: usize| format!("dropped on {} by the nftables rule `tcp dport {}", HOSTS[host], self.port);

        for host in [client_host, self.server.map_or(B, |server| CONTAINERS[server].0)] {
            match (host, self.port) {
                (A, REJECTED_ON_A) => return (refused, by_rule(A)),
                (B, DROPPED_ON_B) => return (timed_out, by_rule(B)),
                _ if self.server == Some(DB) && project != "shop" => {
                    return (refused, "refused by the label weft.allow=shop".to_owned());
                }
                _ => {}
            }
        }
        match (self.server, self.port) {
            (None, _) => (timed_out, "no such container".to_owned()),
            (_, OPEN) => (Ok(()), "connected".to_owned()),
            (_, DROPPED_INSIDE) => (timed_out, "unanswered".to_owned()),
            _ => (refused, "nothing listens".to_owned()),
        }
    }

    /// Connects, and checks that the client sees what is expected.
    fn run(&self, containers: &[Container]) -> Result<()> {
        let (expected, _) = self.expected();
        let limit = if expected == Err(ErrorKind::TimedOut) { SILENCE } else { SOON };
        let target = SocketAddr::new(self.dialled, self.port);
        let seen = containers[self.client].ns.enter(|| TcpStream::connect_timeout(&target, limit))?;

        // The kernel reports an unused address if the client waits for long enough.
        let seen = seen.map(drop).map_err(|error| match error.kind() {
            ErrorKind::HostUnreachable => ErrorKind::TimedOut,
            other => other,
        });
        ensure!(seen == expected, "{self:?}: {seen:?}");
        Ok(())
    }

    fn key(&self) -> String {
        let server = self.server.map_or_else(|| self.address.to_string(), name);
        format!("{} {server} {} {}", name(self.client), self.address, self.port)
    }
}

/// Returns the client, the server, its address and the port of a row.
fn key_of(row: &Value) -> String {
    let parts = [&row["client"]["name"], &row["server"]["name"], &row["server"]["address"], &row["port"]];
    parts.map(Value::to_string).join(" ").replace('"', "")
}

fn json_lines(cli: &Process) -> Vec<Value> {
    cli.log().lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

fn check_outcome(row: Option<&Value>, key: &str, expected: &str) -> Result<()> {
    let row = row.with_context(|| format!("no row for {key}"))?;
    let outcomes = row["outcomes"].as_array().context("no outcomes")?;
    let is_expected =
        |outcome: &Value| outcome["description"].as_str().is_some_and(|text| text.starts_with(expected));
    ensure!(outcomes.len() == 1 && is_expected(&outcomes[0]), "not `{expected}`: {row}");
    Ok(())
}

/// The expected description, and the numbers of open and new connections, by [`key_of`].
type Expected = BTreeMap<String, (String, [u64; 2])>;

/// Sends datagrams and failing lookups from `web.shop`, and returns their rows.
fn use_udp(fixture: &Fixture<'_>) -> Result<Expected> {
    let [web, api] = [WEB, API].map(|index| &fixture.containers[index]);
    let client = web.ns.enter(|| UdpSocket::bind("0.0.0.0:0"))??;
    client.set_read_timeout(Some(SOON))?;
    let _silent = api.ns.enter(|| UdpSocket::bind((api.address, 91)))??;
    client.send_to(b"one way", (api.address, 91))?;
    let echo = api.ns.enter(|| UdpSocket::bind((api.address, 90)))??;
    echo.set_read_timeout(Some(SOON))?;
    client.send_to(b"question", (api.address, 90))?;
    echo.send_to(b"answer", echo.recv_from(&mut [0; 16])?.1)?;
    client.recv(&mut [0; 16])?;

    let resolver = Ipv4Addr::from_bits(fixture.nodes[A].env.base.to_bits() + 1);
    let dns = web.ns.enter(|| DnsClient::new(resolver.into(), SOON))??;
    ensure!(dns.lookup("db")? == [fixture.containers[DB].address]);
    for name in ["down", "a\"\x1b.weft.internal"] {
        ensure!(dns.lookup(name)?.is_empty(), "{name:?} has an address");
    }

    let to_api = |port| format!("{} {} {} {port}", name(WEB), name(API), api.address);
    let rows = [
        (to_api(90), "connected", [1, 1]),
        (to_api(91), "sent", [0, 1]),
        (format!("{} {} {resolver} 53", name(WEB), HOSTS[A]), "connected", [1, 1]),
        (format!("{} down null null", name(WEB)), "no container of this name", [0, 1]),
        (format!("{} a??.weft.internal null null", name(WEB)), "no such name", [0, 1]),
    ];
    Ok(rows.into_iter().map(|(key, text, counts)| (key, (text.to_owned(), counts))).collect())
}

#[test]
fn each_row_agrees_with_what_the_client_has_seen() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let fixture = Fixture::new(&fabric)?;
    let Fixture { containers, nodes, .. } = &fixture;
    let firewall = |hook: &str, rule: &str| {
        format!("table inet test {{ chain c {{ type filter hook {hook} priority 0; tcp dport {rule}; }}; }}")
    };
    fabric.hosts[A].ns.nft(&firewall("forward", &format!("{REJECTED_ON_A} reject with tcp reset")))?;
    fabric.hosts[B].ns.nft(&firewall("forward", &format!("{DROPPED_ON_B} drop")))?;
    let mut listeners = Vec::new();
    for container in containers {
        container.ns.nft(&firewall("input", &format!("{DROPPED_INSIDE} drop")))?;
        let listener = container.ns.enter(|| TcpListener::bind(("::", OPEN)))??;
        // Nothing accepts the connections.
        listen(&listener, Backlog::MAXCONN)?;
        listeners.push(listener);
    }
    let service = fixture.add_service()?;
    let api = containers[API].address;
    let open =
        Connection::open(Path { from: &containers[WEB].ns, to: &containers[API].ns, address: api.into() })?;

    let mut cli = fixture.follow("cli.log")?;
    wait_taken(&[sent_by(&nodes[A]), received_by(&nodes[B])], || {
        (0..100).try_for_each(|_| open.exchange(64))
    })?;
    let mut expected = use_udp(&fixture)?;
    let key = format!("{} {} {api} {}", name(WEB), name(API), open.server.local_addr()?.port());
    expected.insert(key, ("connected".to_owned(), [1, 0]));

    let mut rng = Rng::from_environment()?;
    let attempts: Vec<Attempt> = (0..ATTEMPTS).map(|_| fixture.random_attempt(&mut rng, service)).collect();
    for batch in attempts.chunks(30) {
        thread::scope(|scope| {
            let threads: Vec<_> =
                batch.iter().map(|attempt| scope.spawn(move || attempt.run(containers))).collect();
            threads.into_iter().try_for_each(|thread| thread.join().ok().context("a client has panicked")?)
        })?;
    }
    for attempt in &attempts {
        expected.entry(attempt.key()).or_insert((attempt.expected().1, [0, 0])).1[1] += 1;
    }

    cli.wait_until("the outcomes", SOON, |cli| {
        let latest: BTreeMap<String, Value> =
            json_lines(cli).into_iter().map(|row| (key_of(&row), row)).collect();
        expected.iter().try_for_each(|(key, (text, _))| check_outcome(latest.get(key), key, text))
    })?;
    cli.signal(SIGINT)?;
    ensure!(cli.wait_exit(SOON)?.success(), "{}", cli.log_tail());
    fixture.wait_watching(false)?;

    let result = json_lines(&cli).pop().context("no output")?;
    ensure!(result["notes"] == json!([]), "{}", result["notes"]);
    for row in result["flows"].as_array().context("no flows")? {
        let key = key_of(row);
        let (text, counts) = expected.remove(&key).with_context(|| format!("an extra row: {row}"))?;
        check_outcome(Some(row), &key, &text)?;
        ensure!(json!([row["open"], row["new"]]) == json!(counts), "not {counts:?}: {row}");

        let is_balanced =
            attempts.iter().any(|attempt| attempt.key() == key && attempt.dialled != attempt.address);
        ensure!((row["via"][0]["name"] == "api.shop") == is_balanced, "{row}");
        ensure!(row["command"].is_string() == (text == "unanswered"), "{row}");
    }
    ensure!(expected.is_empty(), "these rows are missing: {expected:?}");
    check_metrics(&fabric, &attempts)
}

/// Checks that each host has counted at least the refusals of its clients in the mix.
fn check_metrics(fabric: &Fabric, attempts: &[Attempt]) -> Result<()> {
    let series = "overlayd_refused_connections_total{rule=\"the label weft.allow=shop\",server=\"db.shop\"} ";
    for host in [A, B] {
        let metrics =
            fabric.hosts[host].ns.run("curl", "--silent --noproxy * http://127.0.0.1:8081/metrics")?;
        let count = metrics.ok()?.lines().find_map(|line| line.strip_prefix(series));
        let count: usize = count.with_context(|| metrics.to_string())?.parse()?;

        let own = attempts.iter().filter(|attempt| CONTAINERS[attempt.client].0 == host);
        let refused = own.filter(|attempt| attempt.expected().1.starts_with("refused")).count();
        ensure!(count >= refused, "{count} of {refused} refusals on {}", HOSTS[host]);
    }
    Ok(())
}

#[test]
fn silent_host_is_named_and_no_watch_outlives_its_programs() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut fixture = Fixture::new(&fabric)?;

    // A worker host can write a request, but no permit.
    let watch = Watch {
        key: KeyPair::generate().context("no key")?.public,
        selection: Selection::All,
        is_last: false,
    };
    let request = serde_json::to_string(&FlowsRequest::new(watch, [].into()))?;
    let [prefix, id] = ["/coreos.com/network", "00000000000000ff"];
    fixture.overlay.store().set(&mesh::request_key(prefix, id), &request)?;
    wait_for("the refusals", SOON, || {
        for key in fabric.cli(&format!("ls {}", mesh::results_dir(prefix, id)))?.ok()?.lines() {
            let reply = fabric.cli(&format!("get {key}"))?;
            ensure!(reply.ok()?.contains("no administrator has permitted"), "{reply}");
        }
        Ok(())
    })?;
    fixture.wait_watching(false)?;

    fixture.nodes[B].process()?.signal(SIGSTOP)?;
    let out = fabric.cli("flows --duration 100ms")?;
    fixture.nodes[B].process()?.signal(SIGCONT)?;
    out.exits(1)?;
    ensure!(
        out.stdout
            .lines()
            .any(|line| line.contains(&HOSTS[B].to_string()) && line.contains("has not answered")),
        "{out}"
    );

    // One host stops by itself, and the other after its crash.
    fixture.follow("cli.log")?.kill9()?;
    fixture.nodes[B].kill9()?;
    fixture.nodes[B].start()?;
    fixture.wait_watching(false)
}
