//! Tests the enforcement of Kubernetes network policies with a real API server and real packets between pods.
//! Random policies, seeded by `WEFT_FAULT_SEED`, are checked against network-config-analyzer as an oracle.
//! All scenarios share one test, because the API server is slow to start.
//!
//! Node `a` runs overlayd as flannel's pod does, and its bridged traffic initially bypasses netfilter. Node
//! `b` uses the eBPF fast path.

#![expect(clippy::disallowed_methods, reason = "packets travel in real time")]

mod store_subnets;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::net::if_::if_nametoindex;
use nix::sys::socket::{self, AddressFamily, SockFlag, SockProtocol, SockType, SockaddrStorage};
use overlay_api::wire::mesh::flows::{FlowsRequest, KeyPair, Selection, Watch};
use serde_json::{Value, json};
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::flows::{Path, first_packets::FirstPackets, stamped::StampedFlow, udp::SocketPair};
use weft_tests::kube::{ApiServer, Pod};
use weft_tests::nodes::datapath_status;
use weft_tests::ns::Namespace;
use weft_tests::process::{Process, raise_file_limit};
use weft_tests::rng::Rng;
use weft_tests::testbed::{A, B};
use weft_tests::wait::{SILENCE, SOON, TIMEOUT, wait_for};
use weft_tests::{command, prepared, programs};

const NET_CONF: &str = r#"{"Network": "10.244.0.0/16", "EnableIPv6": true, "IPv6Network": "fd00:244::/48", "Backend": {"Type": "vxlan"}}"#;
const NODES: [&str; 2] = ["a", "b"];
const ENFORCE: &[&str] = &["--network-policy"];
/// With these flags, other programs can change the tables, as on kernels before Linux 6.9.
const WITHOUT_OWNER: &[&str] = &["--network-policy", "--isolation-table-owner=false"];
const NAMESPACES: [&str; 3] = ["shop", "edge", "lab"];
/// Each pod's name (also its `app` label), namespace and Node.
const PODS: [(&str, &str, usize); 8] = [
    ("web", "shop", A),
    ("db", "shop", A),
    ("api", "shop", B),
    ("proxy", "edge", A),
    ("cache", "edge", B),
    ("tool", "lab", A),
    ("job", "lab", B),
    ("cron", "lab", B),
];
/// The last components of the addresses outside the cluster.
const OUTSIDE: [u8; 3] = [1, 129, 193];
const PORTS: [&str; 8] = ["TCP 80", "TCP 81", "TCP 82", "UDP 80", "UDP 81", "UDP 82", "SCTP 80", "SCTP 82"];
const ROUNDS: usize = 8;

#[test]
fn pods_reach_what_the_policies_allow() -> Result<()> {
    raise_file_limit()?;
    let fabric = Fabric::new(&HOSTS[..2])?;
    let namespaces = (0..PODS.len() + 4).map(|_| Namespace::new("pod")).collect::<Result<Vec<_>>>()?;
    let mut cluster = Cluster::new(&fabric, &namespaces)?;
    let cases: [fn(&mut _) -> Result<()>; 14] = [
        Cluster::health_reports_nodes_that_do_not_enforce,
        Cluster::random_policies_match_the_oracle,
        Cluster::cases_where_the_oracle_differs,
        Cluster::many_ip_blocks_share_one_rule,
        Cluster::nodes_and_services,
        Cluster::a_revoked_flow_stops,
        Cluster::pod_cannot_spoof_addresses,
        Cluster::a_reused_address_inherits_nothing,
        Cluster::first_packets_of_a_new_pod_arrive,
        Cluster::reused_address_is_reachable_at_its_new_mac_address,
        Cluster::vm_in_a_pod_is_treated_as_the_pod,
        Cluster::rules_survive_restarts_and_a_flush,
        Cluster::refusals_are_explained,
        Cluster::without_policies_all_is_open,
    ];
    for case in cases {
        case(&mut cluster).with_context(|| cluster.daemons.each_ref().map(Process::log_tail).join("\n"))?;
    }
    Ok(())
}

/// A named sender and receiver of probes. Clients connect to `dialled`, which differs from `addresses` for a
/// Service.
#[derive(Clone)]
struct Endpoint<'f> {
    ns: &'f Namespace,
    addresses: Vec<IpAddr>,
    dialled: Vec<IpAddr>,
}

/// One connection attempt in one address family.
struct Probe<'f> {
    /// `FROM TO PROTOCOL PORT [SOURCE_PORT]`, where `FROM` and `TO` are endpoint names.
    text: String,
    from: &'f Namespace,
    to: &'f Namespace,
    protocol: SockProtocol,
    source: SocketAddr,
    target: SocketAddr,
    dialled: SocketAddr,
    is_allowed: bool,
}

/// Scopes a link-local address to `eth0` in the current namespace.
fn scoped(mut address: SocketAddr) -> Result<SockaddrStorage> {
    if let SocketAddr::V6(address) = &mut address
        && address.ip().is_unicast_link_local()
    {
        address.set_scope_id(if_nametoindex("eth0")?);
    }
    Ok(address.into())
}

/// Opens a non-blocking socket in the current namespace. SCTP uses a raw socket, because not every kernel has
/// SCTP sockets.
fn open(protocol: SockProtocol, address: SocketAddr) -> Result<OwnedFd> {
    let kind = match protocol {
        SockProtocol::Tcp => SockType::Stream,
        SockProtocol::Udp => SockType::Datagram,
        _ => SockType::Raw,
    };
    let family = if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let opened = socket::socket(family, kind, SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC, protocol)?;
    socket::setsockopt(&opened, socket::sockopt::ReuseAddr, &true)?;
    socket::setsockopt(&opened, socket::sockopt::RcvBufForce, &(1 << 20))?;
    socket::bind(opened.as_raw_fd(), &scoped(address)?).context(address)?;
    Ok(opened)
}

/// Builds an SCTP INIT packet that ends with `tag`. UDP probes carry the same bytes.
fn sctp_init(tag: u32, port: u16) -> Vec<u8> {
    let [.., high, low] = (tag | 0x8000).to_be_bytes();
    // The chunk header, the initiate tag, the receive window, the stream counts, and `tag` as the initial
    // TSN.
    let chunk =
        [&[1, 0, 0, 20][..], &[0, 0, 0, 1], &[0, 1, 0, 0], &[0, 1, 0, 1], &tag.to_be_bytes()].concat();
    let mut packet = [&[high, low][..], &port.to_be_bytes(), &[0; 8], &chunk].concat();
    let bit = |crc: u32, _| (crc >> 1) ^ ((crc & 1) * 0x82f6_3b78);
    let crc32c = !packet.iter().fold(!0, |crc, &byte| (0..8).fold(crc ^ u32::from(byte), bit));
    packet[8..12].copy_from_slice(&crc32c.to_le_bytes());
    packet
}

/// Sends all probes at once. Returns the denied probes that got through, and the allowed probes that got no
/// response.
fn send_probes(probes: &[Probe<'_>], first_tag: u32) -> Result<[Vec<String>; 2]> {
    let mut listeners = Vec::new();
    let mut receivers = Vec::new();
    let mut senders = Vec::new();
    let targets: BTreeMap<_, _> =
        probes.iter().map(|probe| ((probe.target, probe.protocol as i32), probe)).collect();
    for probe in targets.values() {
        let opened = probe.to.enter(|| open(probe.protocol, probe.target))??;
        if probe.protocol == SockProtocol::Tcp {
            socket::listen(&opened, socket::Backlog::MAXCONN)?;
            listeners.push(TcpListener::from(opened));
        } else {
            receivers.push((UdpSocket::from(opened), probe.protocol == SockProtocol::Udp));
        }
    }
    let mut tags = first_tag..;
    for group in probes.chunk_by(|one, next| one.from.name() == next.from.name()) {
        let send = |(probe, tag): (&Probe<'_>, u32)| {
            let opened = open(probe.protocol, probe.source)?;
            // Ignore errors, because a failure here shows up as a probe that did not arrive.
            socket::connect(opened.as_raw_fd(), &scoped(probe.dialled)?).ok();
            if probe.protocol != SockProtocol::Tcp {
                nix::unistd::write(&opened, &sctp_init(tag, probe.dialled.port())).ok();
            }
            senders.push((TcpStream::from(opened), tag));
            anyhow::Ok(())
        };
        group[0].from.enter(|| group.iter().zip(&mut tags).try_for_each(send))??;
    }
    let mut arrived = BTreeSet::new();
    let mut buffer = [0; 128];
    let mut faults = [Vec::new(), Vec::new()];
    // The caller retries this function. Stop after four iterations if all allowed probes have passed, because
    // the test has dozens of such waits.
    for turn in 0..20 {
        std::thread::sleep(Duration::from_millis(25));
        for (receiver, must_reply) in &receivers {
            while let Ok((length, from)) = receiver.recv_from(&mut buffer) {
                arrived.extend(buffer[..length].last_chunk().copied().map(u32::from_be_bytes));
                must_reply.then(|| receiver.send_to(b"answer", from));
            }
        }
        faults = [Vec::new(), Vec::new()];
        for (probe, (sender, tag)) in probes.iter().zip(&senders) {
            let is_answered = match probe.protocol {
                SockProtocol::Tcp => sender.peer_addr().is_ok(),
                SockProtocol::Udp => sender.peek(&mut buffer).is_ok(),
                _ => arrived.contains(tag),
            };
            if if probe.is_allowed { !is_answered } else { is_answered || arrived.contains(tag) } {
                faults[usize::from(probe.is_allowed)].push(format!(
                    "{} to {}",
                    probe.text,
                    probe.dialled.ip()
                ));
            }
        }
        if turn >= 3 && faults[1].is_empty() {
            break;
        }
    }
    Ok(faults)
}

fn pick<T: Clone>(rng: &mut Rng, items: &[T]) -> T {
    items[rng.index(items.len())].clone()
}

/// Returns a random selector with up to two requirements, using only the first `operators` operators.
fn random_selector(rng: &mut Rng, key: &str, values: &[&str], operators: usize) -> Value {
    let [one, other] = [(); 2].map(|()| pick(rng, values));
    let expressions = [
        json!({"key": key, "operator": "In", "values": [one, other]}),
        json!({"key": key, "operator": "NotIn", "values": [other]}),
        json!({"key": key, "operator": "Exists"}),
        json!({"key": key, "operator": "DoesNotExist"}),
    ];
    match rng.below(8) {
        0 | 1 => json!({}),
        2 => json!({"matchLabels": {key: one}}),
        3 => json!({"matchLabels": {key: one}, "matchExpressions": [pick(rng, &expressions[..operators])]}),
        _ => json!({"matchExpressions": [pick(rng, &expressions[..operators])]}),
    }
}

fn random_rule(rng: &mut Rng, side: &str) -> Value {
    let peer = |rng: &mut Rng| {
        let pods = random_selector(rng, "tier", &["front", "back", "nobody"], 4);
        // The oracle applies `Exists` and `DoesNotExist` only to the pods of the policy's own namespace.
        let cross_namespace_pods = random_selector(rng, "tier", &["front", "back"], 2);
        let namespaces = random_selector(rng, "team", &["red", "blue"], 4);
        let blocks = [
            json!({"cidr": "198.51.100.0/24", "except": ["198.51.100.128/26"]}),
            json!({"cidr": "198.51.100.128/25"}),
            json!({"cidr": "2001:db8::/64", "except": ["2001:db8::/120", "2001:db8::190/124"]}),
            json!({"cidr": "2001:db8::/32", "except": ["2001:db8::129/128"]}),
        ];
        match rng.below(5) {
            0 => json!({"podSelector": pods}),
            1 => json!({"namespaceSelector": namespaces}),
            2 => json!({"podSelector": cross_namespace_pods, "namespaceSelector": namespaces}),
            _ => json!({"ipBlock": pick(rng, &blocks)}),
        }
    };
    let port = |rng: &mut Rng| {
        let protocol = pick(rng, &["TCP", "UDP", "SCTP"]);
        let number = 80 + rng.below(3);
        match rng.below(6) {
            0 => json!({"protocol": protocol}),
            1 => json!({"protocol": protocol, "port": number - 1, "endPort": number}),
            2 => json!({"protocol": protocol, "port": number}),
            3 => json!({"protocol": protocol, "port": pick(rng, &["main", "other", "unknown"])}),
            _ => pick(
                rng,
                &[json!({"protocol": "TCP", "port": "main"}), json!({"protocol": "UDP", "port": "other"})],
            ),
        }
    };
    let peers: Vec<_> = (0..rng.below(4)).map(|_| peer(rng)).collect();
    json!({side: peers, "ports": (0..rng.below(3)).map(|_| port(rng)).collect::<Vec<_>>()})
}

fn random_policy(rng: &mut Rng, number: u64) -> Value {
    let types = pick(rng, &[&["Ingress"][..], &["Egress"], &["Ingress", "Egress"]]);
    let selector = random_selector(rng, "tier", &["front", "back"], 4);
    let mut spec = json!({"podSelector": selector, "policyTypes": types});
    for &direction in types {
        let side = if direction == "Ingress" { "from" } else { "to" };
        spec[direction.to_lowercase()] = (0..rng.below(4)).map(|_| random_rule(rng, side)).collect();
    }
    policy(pick(rng, &NAMESPACES), &format!("seeded-{number}"), &spec)
}

fn policy(namespace: &str, name: &str, spec: &Value) -> Value {
    json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"namespace": namespace, "name": name},
        "spec": spec,
    })
}

/// Returns a policy that isolates all pods of `shop` in one direction and allows what `rules` match.
fn shop_policy(direction: &str, rules: &Value) -> Value {
    let name = direction.to_lowercase();
    policy("shop", &name, &json!({"podSelector": {}, "policyTypes": [direction], &name: rules}))
}

fn app(name: &str) -> Value {
    json!({"namespaceSelector": {}, "podSelector": {"matchLabels": {"app": name}}})
}

fn deny_all(namespace: &str) -> Value {
    policy(namespace, "deny-all", &json!({"podSelector": {}, "policyTypes": ["Ingress", "Egress"]}))
}

/// Returns whether a line of the oracle's output allows the probe. A line looks like `10.0.0.0-10.0.0.9 =>
/// shop/db[Pod] : {protocols:TCP,UDP,dst_ports:80-82,90}`.
fn covers(line: &str, probe: &Probe<'_>) -> Option<bool> {
    let (from, rest) = line.split_once(" => ")?;
    let (to, connections) = rest.split_once(" : ")?;
    let fields: Vec<_> = probe.text.split(' ').collect();
    let within = |range: &str, address: IpAddr| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        Some((first.parse::<IpAddr>().ok()?..=last.parse().ok()?).contains(&address))
    };
    let peer_matches = |peer: &str, name: &str, address: SocketAddr| match peer.strip_suffix("[Pod]") {
        Some(pod) => pod.ends_with(&format!("/{name}")),
        None => name.starts_with("outside") && within(peer, address.ip()) == Some(true),
    };
    let connections = connections.trim_matches(['{', '}']);
    let (protocols, ports) = connections.split_once("dst_ports:").unwrap_or((connections, "1-65535"));
    let has_port = |range: &str| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        (first.parse().ok()..=last.parse().ok()).contains(&Some(probe.target.port()))
    };
    let has_protocol = connections == "All connections" || protocols.contains(fields[2]);
    Some(
        peer_matches(from, fields[0], probe.source)
            && peer_matches(to, fields[1], probe.target)
            && has_protocol
            && ports.split(',').any(has_port),
    )
}

/// Returns the IPv4 and IPv6 addresses that end in `last` in a Node's subnets.
fn addresses(node: usize, last: usize) -> Result<Vec<IpAddr>> {
    Ok(vec![format!("10.244.{node}.{last}").parse()?, format!("fd00:244:0:{node}::{last}").parse()?])
}

fn path(object: &Value) -> String {
    let text = |key| object["metadata"][key].as_str().unwrap_or_default();
    let (group, kind) =
        if object["kind"] == "Pod" { ("api", "pods") } else { ("apis/networking.k8s.io", "networkpolicies") };
    format!("/{group}/v1/namespaces/{}/{kind}/{}", text("namespace"), text("name"))
}

struct Cluster<'f> {
    daemons: [Process; 2],
    nodes: [Pod<'f>; 2],
    api: ApiServer<'f>,
    fabric: &'f Fabric,
    /// Network namespaces for pods that are created during the test.
    spare: &'f [Namespace],
    endpoints: BTreeMap<String, Endpoint<'f>>,
    /// The Kubernetes namespaces and pods, as input for the oracle.
    objects: Vec<Value>,
    /// The API paths of the current policies.
    policies: BTreeSet<String>,
    /// Whether each probe has ever succeeded. Blocking a probe proves nothing unless it can also succeed.
    has_passed: BTreeMap<String, bool>,
    next_tag: u32,
}

impl<'f> Cluster<'f> {
    /// Starts the cluster with policy enforcement disabled.
    fn new(fabric: &'f Fabric, namespaces: &'f [Namespace]) -> Result<Self> {
        fabric.add_ipv6()?;
        let api = ApiServer::new(fabric)?;
        api.let_daemons_read_policies()?;
        let config = json!({"metadata": {"name": "kube-flannel-cfg"}, "data": {"net-conf.json": NET_CONF}});
        api.request("POST", "/api/v1/namespaces/kube-flannel/configmaps", &config)?;
        let labels = [json!({"team": "red"}), json!({"team": "blue"}), json!({})];
        let objects = NAMESPACES.iter().zip(&labels).map(|(name, labels)| api.add_namespace(name, labels));
        let objects = objects.collect::<Result<_>>()?;
        for (at, host) in fabric.hosts.iter().enumerate() {
            let ipv4 = format!("10.244.{at}.0/24");
            let ipv6 = format!("fd00:244:0:{at}::/64");
            api.add_node(NODES[at], host.address, &[&ipv4, &ipv6])?;
            host.add_docker0(&format!("10.244.{at}.1/24"), 1430)?;
            // The index is also the value of the sysctls: they are off on Node `a`, and on on Node `b`.
            host.ns.sh(&format!(
                "ip link set docker0 address 02:00:00:00:00:0{at}; ip address add fd00:244:0:{at}::1/64 dev \
                 docker0
                 for family in ip ip6; do echo {at} >/proc/sys/net/bridge/bridge-nf-call-${{family}}tables; \
                     done"
            ))?;
            let address = host.address;
            let last = host.address.octets()[3];
            fabric
                .outside
                .sh(&format!("ip route add {ipv4} via {address}; ip route add {ipv6} via fd99::{last}"))?;
        }
        let nodes = [api.pod(A, NODES[A], NET_CONF)?, api.pod(B, NODES[B], NET_CONF)?];
        let daemons = [nodes[A].start(&[])?, nodes[B].start(&[])?];
        let (endpoints, policies, has_passed) = Default::default();
        let spare = &namespaces[PODS.len()..];
        let mut cluster = Self {
            daemons,
            nodes,
            api,
            fabric,
            spare,
            endpoints,
            objects,
            policies,
            has_passed,
            next_tag: 0,
        };
        for (at, host) in fabric.hosts.iter().enumerate() {
            let own = vec![host.address.into(), format!("fd99::{}", host.address.octets()[3]).parse()?];
            cluster.add_endpoint(&format!("node-{}", NODES[at]), &host.ns, own);
            cluster.add_endpoint(&format!("bridge-{}", NODES[at]), &host.ns, addresses(at, 1)?);
            cluster.add_endpoint(&format!("tunnel-{}", NODES[at]), &host.ns, addresses(at, 0)?);
        }
        for last in OUTSIDE {
            let both = [format!("198.51.100.{last}"), format!("2001:db8::{last}")];
            fabric
                .outside
                .sh(&format!("ip address add {} dev br0; ip address add {} dev br0", both[0], both[1]))?;
            cluster.add_endpoint(
                &format!("outside{last}"),
                &fabric.outside,
                vec![both[0].parse()?, both[1].parse()?],
            );
        }
        for (at, (name, namespace, node)) in PODS.into_iter().enumerate() {
            cluster.attach(name, &namespaces[at], node, 10 + at)?;
            let labels = [
                json!({"app": name, "tier": "front"}),
                json!({"app": name, "tier": "back"}),
                json!({"app": name}),
            ];
            let ports = json!([
                {"name": "main", "containerPort": 80 + at % 3},
                {"name": "other", "containerPort": 80 + at % 2, "protocol": "UDP"},
            ]);
            let spec = json!({
                "nodeName": NODES[node], "containers": [{"name": "main", "image": "none", "ports": ports}],
            });
            let pod = cluster.add_pod(namespace, name, &labels[at % 3], &spec)?;
            cluster.set_pod_status(&pod, name, "Running")?;
            cluster.objects.push(pod);
        }
        Ok(cluster)
    }

    fn add_endpoint(&mut self, name: &str, ns: &'f Namespace, addresses: Vec<IpAddr>) {
        self.endpoints.insert(name.to_owned(), Endpoint { ns, dialled: addresses.clone(), addresses });
    }

    /// Attaches a namespace to the Node's bridge, replacing any endpoint with this name. Each port gets a new
    /// name, as with CNI.
    fn attach(&mut self, name: &str, ns: &'f Namespace, node: usize, last: usize) -> Result<()> {
        if let Some(old) = self.endpoints.get(name) {
            old.ns.ip("link delete eth0")?;
        }
        self.add_endpoint(name, ns, addresses(node, last)?);
        let port = format!("veth{last}-{}", self.next_tag);
        self.fabric.hosts[node].ns.sh(&format!(
            "ip link add {port} mtu 1430 type veth peer name eth0 mtu 1430 address \
             02:00:00:00:0{node}:{last} netns {}
             ip link set {port} master docker0 up; bridge link set dev {port} hairpin on",
            ns.name()
        ))?;
        ns.sh(&format!(
            "ip link set eth0 up; ip address add 10.244.{node}.{last}/24 dev eth0; ip route add default via \
             10.244.{node}.1
             ip address add fd00:244:0:{node}::{last}/64 dev eth0; ip route add default via \
                 fd00:244:0:{node}::1"
        ))
    }

    fn add_pod(&self, namespace: &str, name: &str, labels: &Value, spec: &Value) -> Result<Value> {
        let pod = json!({"metadata": {"name": name, "labels": labels}, "spec": spec});
        self.api.request("POST", &format!("/api/v1/namespaces/{namespace}/pods"), &pod)
    }

    /// Sets the pod's phase and gives it an endpoint's addresses, as its kubelet would.
    fn set_pod_status(&self, pod: &Value, endpoint: &str, phase: &str) -> Result<()> {
        let all: Vec<_> = self.endpoints[endpoint].addresses.iter().map(|ip| json!({"ip": ip})).collect();
        let status = json!({"status": {"phase": phase, "podIP": all[0]["ip"], "podIPs": all}});
        self.api.request("PATCH", &format!("{}/status", path(pod)), &status).map(drop)
    }

    fn restart(&mut self, node: usize, flags: &[&str]) -> Result<()> {
        if self.daemons[node].is_running()? {
            self.daemons[node].terminate(TIMEOUT)?;
        }
        self.daemons[node] = match node {
            A => self.nodes[A].start(flags)?,
            _ => self.nodes[B].start_with_fast_path(&self.api.admin_kubeconfig()?, flags)?,
        };
        Ok(())
    }

    /// Replaces all policies with `policies`. A policy whose name already exists is updated in place.
    fn apply(&mut self, policies: &[Value]) -> Result<()> {
        let old = std::mem::replace(&mut self.policies, policies.iter().map(path).collect());
        self.api.request_all(
            policies
                .iter()
                .map(|policy| match path(policy) {
                    path if old.contains(&path) => ("PUT", path, policy.clone()),
                    path => ("POST", path.rsplit_once('/').unwrap_or_default().0.to_owned(), policy.clone()),
                })
                .chain(old.difference(&self.policies).map(|path| ("DELETE", path.clone(), Value::Null))),
        )
    }

    /// Parses a comma-separated list into probes, one for each address family that both endpoints have. An
    /// entry without a protocol stands for TCP, UDP and SCTP on port 80.
    fn probes(&self, list: &str, is_allowed: bool) -> Result<Vec<Probe<'f>>> {
        let mut probes = Vec::new();
        for text in list.split_terminator(',').map(str::trim) {
            let fields: Vec<_> = text.split(' ').collect();
            let [from, to, protocol, port, source @ ..] = &fields[..] else {
                probes.extend(
                    self.probes(&format!("{text} TCP 80, {text} UDP 80, {text} SCTP 80"), is_allowed)?,
                );
                continue;
            };
            let protocol = match *protocol {
                "TCP" => SockProtocol::Tcp,
                "UDP" => SockProtocol::Udp,
                _ => SockProtocol::Sctp,
            };
            let from = &self.endpoints[*from];
            let to = &self.endpoints[*to];
            let port = port.parse()?;
            for (&target, &dialled) in to.addresses.iter().zip(&to.dialled) {
                let Some(&own) = from.addresses.iter().find(|address| address.is_ipv4() == target.is_ipv4())
                else {
                    continue;
                };
                let source = (own, source.first().unwrap_or(&"0").parse()?).into();
                let text = text.to_owned();
                let [target, dialled] = [target, dialled].map(|address| (address, port).into());
                probes.push(Probe {
                    text,
                    from: from.ns,
                    to: to.ns,
                    protocol,
                    source,
                    target,
                    dialled,
                    is_allowed,
                });
            }
        }
        Ok(probes)
    }

    /// Waits until exactly the allowed probes pass. With `rules_installed`, a denied probe that passes fails
    /// the test immediately.
    fn wait_for_probes(&mut self, probes: &[Probe<'_>], rules_installed: bool) -> Result<()> {
        for probe in probes {
            *self.has_passed.entry(probe.text.clone()).or_default() |= probe.is_allowed;
        }
        wait_for("the allowed probes to pass, and no others", SOON, || {
            let [passed, lost] = send_probes(probes, self.next_tag)?;
            self.next_tag += u32::try_from(probes.len())?;
            let faults = anyhow::anyhow!("refused, but passed: {passed:?}\nallowed, but lost: {lost:?}");
            match (passed.is_empty(), lost.is_empty()) {
                (true, true) => Ok(Ok(())),
                (false, _) if rules_installed => Ok(Err(faults)),
                _ => Err(faults),
            }
        })?
    }

    fn expect(&mut self, allowed: &str, refused: &str, rules_installed: bool) -> Result<()> {
        let mut probes = self.probes(refused, false)?;
        probes.extend(self.probes(allowed, true)?);
        self.wait_for_probes(&probes, rules_installed)
            .with_context(|| format!("allowed: {allowed}; refused: {refused}"))
    }

    /// Waits until the `allowed` probes pass and the `refused` probes are blocked.
    fn becomes(&mut self, allowed: &str, refused: &str) -> Result<()> {
        self.expect(allowed, refused, false)
    }

    /// Like [`Self::becomes`], but the `refused` probes must be blocked from the start.
    fn stays(&mut self, allowed: &str, refused: &str) -> Result<()> {
        self.expect(allowed, refused, true)
    }

    /// Waits until `cli` prints `text` and exits with `code`, if one is given.
    fn wait_cli_prints(&self, line: &str, code: Option<i32>, text: &str) -> Result<()> {
        wait_for(&format!("cli {line} to print {text}"), SOON, || {
            let mut cli = self.fabric.outside.command(programs::ours("cli")?)?;
            let out = command::run(
                cli.args(line.split(' ')).arg("--kubeconfig").arg(self.api.admin_kubeconfig()?),
            )?;
            ensure!(code.is_none_or(|code| out.code == Some(code)), "{out}");
            ensure!(out.stdout.contains(text) || out.stderr.contains(text), "{out}");
            Ok(())
        })
    }

    fn wait_for_tables(&self, node: usize, count: usize) -> Result<()> {
        wait_for(&format!("{count} tables of policies"), SOON, || {
            let tables = self.fabric.hosts[node].ns.run("nft", "list tables")?;
            ensure!(tables.ok()?.matches("overlayd-separation-1").count() == count, "{tables}");
            Ok(())
        })
    }

    fn health_reports_nodes_that_do_not_enforce(&mut self) -> Result<()> {
        self.apply(&NAMESPACES.map(deny_all))?;
        self.wait_cli_prints("health", None, "[policies-not-enforced]")?;
        self.stays("web db, web api, api job", "")?;
        self.wait_cli_prints("ping-mesh", Some(0), "mesh is complete: 2 hosts")?;
        self.restart(A, ENFORCE)?;
        self.wait_cli_prints("health", None, "[separation]")?;
        self.restart(B, ENFORCE)?;
        self.becomes("", "web db, web api, api job")?;
        self.wait_cli_prints("health", Some(0), "hosts: 2 of 2 report, no problems")?;
        self.wait_cli_prints("ping-mesh", Some(0), "mesh is complete: 2 hosts")
    }

    fn random_policies_match_the_oracle(&mut self) -> Result<()> {
        let seed = std::env::var("WEFT_FAULT_SEED").map_or(Ok(1), |text| text.parse())?;
        let mut rng = Rng::new(seed);
        let python = prepared::python("policies")?;
        let file = self.api.file("objects.json");
        let names =
            PODS.map(|pod| pod.0.to_owned()).into_iter().chain(OUTSIDE.map(|last| format!("outside{last}")));
        let names: Vec<_> = names.collect();
        let mut probes = Vec::new();
        for (from, to) in names.iter().flat_map(|from| names.iter().map(move |to| (from, to))) {
            if from != to && !(from.starts_with("outside") && to.starts_with("outside")) {
                probes.extend(self.probes(&PORTS.map(|port| format!("{from} {to} {port}")).join(","), true)?);
            }
        }
        self.apply(&[])?;
        self.wait_for_probes(&probes, true)?;
        for round in 0..ROUNDS {
            let policies: Vec<_> =
                (0..3 + rng.below(6)).map(|number| random_policy(&mut rng, number)).collect();
            self.apply(&policies)?;
            let items = [&self.objects[..], &policies].concat();
            std::fs::write(&file, json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string())?;
            let mut oracle = self.fabric.outside.command(&python)?;
            let out = command::run(
                oracle
                    .args(["-m", "nca", "--connectivity", "--print_ipv6", "-o", "txt_no_fw_rules", "-r"])
                    .arg(&file),
            )?;
            let lines: Vec<_> = out.ok()?.lines().collect();
            for probe in &mut probes {
                probe.is_allowed = lines.iter().any(|line| covers(line, probe) == Some(true));
            }
            self.wait_for_probes(&probes, false)
                .with_context(|| format!("WEFT_FAULT_SEED={seed}, round {round}: {}", json!(policies)))?;
        }
        Ok(())
    }

    /// Checks, with fixed expectations, the cases in which the oracle's semantics differ.
    fn cases_where_the_oracle_differs(&mut self) -> Result<()> {
        // An `ipBlock` also matches pod addresses.
        let blocks = json!([{"ipBlock": {"cidr": "10.244.0.0/16", "except": ["10.244.1.14/32"]}},
            {"ipBlock": {"cidr": "fd00:244::/48", "except": ["fd00:244:0:1::14/128"]}}]);
        self.apply(&[shop_policy("Ingress", &json!([{"from": blocks}]))])?;
        self.becomes("tool db, job db, job api", "cache db, cache api, outside1 db")?;
        self.apply(&[shop_policy("Egress", &json!([{"to": blocks}]))])?;
        self.becomes("db tool, db job, api job", "db cache, api cache, db outside1")?;

        // A `hostNetwork` pod is neither selected by a policy nor matched as a peer.
        let spec =
            json!({"nodeName": "b", "hostNetwork": true, "containers": [{"name": "main", "image": "none"}]});
        let agent = self.add_pod("shop", "agent", &json!({"app": "tool"}), &spec)?;
        self.set_pod_status(&agent, "node-b", "Running")?;
        self.apply(&[
            shop_policy("Ingress", &json!([])),
            shop_policy("Egress", &json!([{"to": [app("tool")]}])),
        ])?;
        self.becomes(
            "web tool, node-b outside1, outside1 node-b, job node-b",
            "web node-b, web job, job api",
        )?;

        // `Exists` and `DoesNotExist` also apply in other namespaces. Rules for a direction that is not in
        // `policyTypes` are ignored.
        for (operator, allowed, refused) in [
            ("Exists", "proxy db, cache api, db job", "tool db"),
            ("DoesNotExist", "tool db", "proxy db, cache api"),
        ] {
            let peer = json!({
                "namespaceSelector": {},
                "podSelector": {"matchExpressions": [{"key": "tier", "operator": operator}]},
            });
            let mut ingress = shop_policy("Ingress", &json!([{"from": [peer]}]));
            ingress["spec"]["egress"] = json!([{"to": [app("nobody")]}]);
            self.apply(&[ingress])?;
            self.becomes(allowed, refused)?;
        }

        // An empty list of egress rules does not imply the `Egress` policy type.
        self.apply(&[policy("shop", "untyped", &json!({"podSelector": {}, "egress": []}))])?;
        self.becomes("web job, api job, web outside1", "job web, job api")
    }

    fn nodes_and_services(&mut self) -> Result<()> {
        self.apply(&[deny_all("shop")])?;
        self.becomes(
            "bridge-a web, node-a web, bridge-b api, node-b api, tunnel-a job, tunnel-b tool",
            "tunnel-b web, bridge-b web, web node-a, web bridge-a, api bridge-b",
        )?;
        let node = json!([{"ipBlock": {"cidr": "192.168.31.63/32"}}, {"ipBlock": {"cidr": "fd99::63/128"}}]);
        self.apply(&[shop_policy("Egress", &json!([{"to": node, "ports": [{"port": 80}]}]))])?;
        self.becomes("web node-a TCP 80", "web node-a TCP 81, web node-a UDP 80, web bridge-a")?;

        // Emulate kube-proxy's rules for Services with one endpoint each.
        for (at, name) in ["db", "api"].into_iter().enumerate() {
            let dialled: Vec<IpAddr> =
                vec![format!("10.96.0.1{at}").parse()?, format!("fd00:96::1{at}").parse()?];
            for ((family, service), pod) in
                ["ip", "ip6"].iter().zip(&dialled).zip(&self.endpoints[name].addresses)
            {
                let rules = format!(
                    "table {family} services {{
                        chain in {{ type nat hook prerouting priority dstnat; {family} daddr {service} dnat \
                            to {pod}; }}
                        chain out {{ type nat hook postrouting priority 99; {family} saddr {pod} {family} \
                            daddr {pod} masquerade; }}
                    }}"
                );
                self.fabric.hosts.iter().try_for_each(|host| host.ns.nft(&rules))?;
            }
            self.endpoints
                .insert(format!("{name}-service"), Endpoint { dialled, ..self.endpoints[name].clone() });
        }
        let ingress = shop_policy("Ingress", &json!([{"from": [app("web"), app("job")]}]));
        self.apply(&[ingress, shop_policy("Egress", &json!([{"to": [app("db")]}]))])?;
        self.becomes(
            "web db-service, job db-service, job api-service, db db-service, api api-service",
            "web api-service, tool db-service, cron db-service, cron api-service",
        )?;
        self.apply(&[shop_policy("Ingress", &json!([{}]))])?;
        self.becomes("web api-service, tool db-service, cron db-service, cron api-service", "")
    }

    fn paths(&self, from: &str, to: &str) -> Vec<Path<'f>> {
        let from = &self.endpoints[from];
        let to = &self.endpoints[to];
        to.addresses.iter().map(|&address| Path { from: from.ns, to: to.ns, address }).collect()
    }

    /// Both endpoints are isolated, so that no reply is accepted as a new flow. Replies are tested first,
    /// because they alone must not keep a flow alive.
    fn a_revoked_flow_stops(&mut self) -> Result<()> {
        let closed = policy("lab", "closed", &json!({"podSelector": {}}));
        self.apply(&[closed.clone(), shop_policy("Ingress", &json!([{"from": [app("tool"), app("job")]}]))])?;
        self.becomes("tool db, job db, tool api, job api", "db tool, api job")?;
        let paths =
            ["tool", "job"].map(|from| ["db", "api"].map(|to| self.paths(from, to)).concat()).concat();
        let flows = paths.into_iter().map(SocketPair::new).collect::<Result<Vec<_>>>()?;
        let fast_path_packets = || {
            let status = datapath_status(&self.nodes[B].dir.join("run/overlayd.sock"))?;
            anyhow::Ok(status["shortcut"]["sent"]["shortcut"].as_u64())
        };
        let before = fast_path_packets()?.unwrap_or(0);
        wait_for("allowed flows to take the fast path", SOON, || {
            flows.iter().try_for_each(|flow| flow.exchange([64; 50]))?;
            ensure!(fast_path_packets()? > Some(before + 100), "too few packets took the fast path");
            Ok(())
        })?;
        self.apply(&[closed, shop_policy("Ingress", &json!([]))])?;
        for is_answer in [true, false] {
            let ends = flows.iter().map(|flow| {
                if is_answer { (&flow.receiver, &flow.sender) } else { (&flow.sender, &flow.receiver) }
            });
            wait_for("the flows to stop", SOON, || {
                for (from, to) in ends.clone() {
                    to.set_nonblocking(true)?;
                    from.send_to(b"more", to.local_addr()?)?;
                }
                std::thread::sleep(SILENCE);
                let is_silent =
                    |got: io::Result<usize>| got.is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
                let running: Vec<_> =
                    ends.clone().filter(|(_, to)| !is_silent(to.recv(&mut [0; 64]))).collect();
                ensure!(running.is_empty(), "{running:?}");
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Spoofs with SCTP probes, because they need no reply, which would go to the address's real owner.
    fn pod_cannot_spoof_addresses(&mut self) -> Result<()> {
        for (forger, owner, target) in [("tool", "web", "db"), ("cron", "job", "api")] {
            let ns = self.endpoints[forger].ns;
            let stolen = self.endpoints[owner].addresses.clone();
            self.add_endpoint("forger", ns, stolen.clone());
            for (name, last) in [(forger, 1), (target, 2)] {
                self.endpoints[name].ns.ip(&format!("address add fe80::{last}/64 dev eth0"))?;
                self.add_endpoint(
                    &format!("{name}-link"),
                    self.endpoints[name].ns,
                    vec![format!("fe80::{last}").parse()?],
                );
            }
            self.apply(&[])?;
            self.becomes(&format!("{forger} db, {forger} api"), "")?;
            ns.sysctl("net/ipv4/conf/all/arp_ignore", "8")?;
            ns.sh(&format!(
                "for address in {} {}; do ip address add $address dev eth0; done",
                stolen[0], stolen[1]
            ))?;
            let bypass_attempts = format!(
                "forger db SCTP 80, forger api SCTP 80, {forger}-link {target}-link, {forger}-link {target}, \
                 {forger} {target}-link"
            );
            self.becomes(&bypass_attempts, "")?;
            self.apply(&[shop_policy("Ingress", &json!([{"from": [app(owner)]}]))])?;
            self.becomes(&format!("{owner} {target} SCTP 80"), &bypass_attempts)?;
            ns.sh(&format!(
                "ip address delete {}/32 dev eth0; ip address delete {}/128 dev eth0",
                stolen[0], stolen[1]
            ))?;
            ns.sysctl("net/ipv4/conf/all/arp_ignore", "0")?;
        }
        [A, B]
            .iter()
            .try_for_each(|&node| self.fabric.hosts[node].ns.ip("neighbour flush dev docker0").map(drop))?;
        self.endpoints.values().try_for_each(|end| end.ns.sh("ip neighbour flush dev eth0 || true"))
    }

    /// A successor pod reuses its predecessor's IP addresses, MAC address and UDP ports.
    fn a_reused_address_inherits_nothing(&mut self) -> Result<()> {
        const FLOWS: &str = "new db, new api, new db UDP 80 5000, new api UDP 80 5000";
        for host in &self.fabric.hosts {
            // The flows' conntrack entries must outlive the test, however slow it is.
            for timeout in ["udp_timeout", "udp_timeout_stream"] {
                host.ns.sysctl(&format!("net/netfilter/nf_conntrack_{timeout}"), "3600")?;
            }
        }
        let spec = json!({"nodeName": "a", "containers": [{"name": "main", "image": "none"}]});
        let trusted = shop_policy("Ingress", &json!([{"from": [app("trusted")]}]));
        let closed = policy("lab", "closed", &json!({"podSelector": {}}));
        // `cli ping-mesh` may also use the address .62, which must not exempt a pod that has it.
        for (last, is_stopped) in [(62, false), (31, true)] {
            self.apply(std::slice::from_ref(&trusted))?;
            self.becomes("tool job, db tool, api job", "tool db, tool api, job db, job api")?;
            let old = self.add_pod("lab", &format!("old{last}"), &json!({"app": "trusted"}), &spec)?;
            self.attach("new", &self.spare[0], A, last)?;
            self.stays("tool job", "new tool, tool new, new job, job new, new outside1, new db")?;
            self.stays(
                "",
                "new job UDP 8473, new tool TCP 8473, job new TCP 8473, job new UDP 8473, tool new UDP \
                 50000 8473",
            )?;
            self.nodes[A].announce(&old, &self.endpoints["new"].addresses)?;
            // Pause overlayd, to prove that it installed the rules before it responded.
            self.daemons[A].signal(nix::sys::signal::SIGSTOP)?;
            self.stays("new tool, tool new, new job, job new, new outside1, new db", "")?;
            self.daemons[A].signal(nix::sys::signal::SIGCONT)?;
            self.set_pod_status(&old, "new", "Running")?;
            self.becomes(&format!("{FLOWS}, db new UDP 81 5001, api new UDP 81 5001"), "")?;

            if is_stopped {
                self.daemons[A].kill9()?;
            }
            self.attach("new", &self.spare[1], A, last)?;
            if is_stopped {
                self.stays("tool job", FLOWS)?;
            }
            self.set_pod_status(&old, "new", "Succeeded")?;
            let successor = self.add_pod("lab", &format!("heir{last}"), &json!({}), &spec)?;
            if is_stopped {
                self.restart(A, ENFORCE)?;
            } else {
                self.nodes[A].announce(&successor, &self.endpoints["new"].addresses)?;
                self.stays("new tool", "new db, new db UDP 80 5000")?;
            }
            self.set_pod_status(&successor, "new", "Running")?;
            self.becomes("new tool, new job", FLOWS)?;
            // Late replies would start flows in the opposite direction, and the successor's packets would
            // then pass as replies.
            self.becomes("", "db new UDP 5000 80, api new UDP 5000 80")?;
            self.stays("", FLOWS)?;
            // The successor cannot reply to its predecessor's clients either.
            self.becomes("", "new db UDP 5001 81, new api UDP 5001 81")?;
            if is_stopped {
                self.restart(A, ENFORCE)?;
            } else {
                self.lock_table_until_reported()?;
            }
            self.becomes("new tool", "db new UDP 5000 80, new db UDP 80 5000")?;

            // A successor that is allowed to connect receives no replies until it has connected itself.
            self.apply(&[trusted.clone(), closed.clone()])?;
            self.becomes("", "db new")?;
            self.apply(std::slice::from_ref(&closed))?;
            self.becomes("new db", "")?;
            wait_for("the predecessor's entries to be deleted", SOON, || {
                let entries = self.fabric.hosts[A].ns.run("conntrack", "-L -p udp --sport 5000")?;
                let db = self.endpoints["db"].addresses.iter();
                ensure!(
                    !db.map(|address| format!("dst={address} ")).any(|field| entries.stdout.contains(&field)),
                    "{entries}"
                );
                entries.ok().map(drop)
            })?;
            self.stays("", "db new UDP 5000 80")?;
        }
        Ok(())
    }

    /// The pod sends before any Node knows it, and its kubelet never publishes its addresses.
    fn first_packets_of_a_new_pod_arrive(&mut self) -> Result<()> {
        self.apply(&[shop_policy("Ingress", &json!([{"from": [app("trusted")]}]))])?;
        self.becomes("tool job", "tool db, job api")?;
        let spec = json!({"nodeName": "a", "containers": [{"name": "main", "image": "none"}]});
        let pod = self.add_pod("shop", "early", &json!({"app": "trusted"}), &spec)?;
        self.attach("new", &self.spare[0], A, 50)?;
        let paths = [self.paths("new", "db"), self.paths("new", "api")].concat();
        let flows = paths.into_iter().map(FirstPackets::send).collect::<Result<Vec<_>>>()?;
        self.nodes[A].announce(&pod, &self.endpoints["new"].addresses)?;
        flows.iter().try_for_each(FirstPackets::check_answered)?;
        self.restart(A, ENFORCE)?;
        self.wait_cli_prints("reach lab/tool shop/db:80", Some(1), "shop/ingress")?;
        self.stays("new db, new api", "tool new")
    }

    /// The new pod announces its MAC address before overlayd has noticed that the old pod is gone.
    fn reused_address_is_reachable_at_its_new_mac_address(&mut self) -> Result<()> {
        const MAC: &str = "02:00:00:00:bb:01";
        self.daemons[A].signal(nix::sys::signal::SIGSTOP)?;
        self.attach("new", &self.spare[1], A, 50)?;
        self.spare[1].sysctl("net/ipv4/conf/eth0/arp_notify", "1")?;
        self.spare[1].sysctl("net/ipv6/conf/eth0/ndisc_notify", "1")?;
        wait_for("the neighbours to learn the new MAC address", SOON, || {
            self.spare[1].ip("link set eth0 address 02:00:00:00:bb:00")?;
            self.spare[1].ip(&format!("link set eth0 address {MAC}"))?;
            for ns in [&self.fabric.hosts[A].ns, self.endpoints["db"].ns] {
                for address in &self.endpoints["new"].addresses {
                    let entry = ns.ip(&format!("neighbour show {address}"))?;
                    ensure!(entry.contains(MAC), "{entry}");
                }
            }
            Ok(())
        })?;
        self.stays("", "new db, new api")?;
        self.daemons[A].signal(nix::sys::signal::SIGCONT)
    }

    /// The blocks overlap, and include the first and the last address of both families.
    fn many_ip_blocks_share_one_rule(&mut self) -> Result<()> {
        let edges = [
            "0.0.0.0/8",
            "198.51.100.192/26",
            "198.51.100.193/32",
            "224.0.0.0/3",
            "::/16",
            "2001:db8::190/124",
            "ff00::/8",
        ];
        let others = (0..1000).map(|n| format!("172.{}.{}.0/24", 16 + n / 100, n % 100 * 2));
        let rules =
            others.chain(edges.map(str::to_owned)).map(|cidr| json!({"to": [{"ipBlock": {"cidr": cidr}}]}));
        self.apply(&[shop_policy("Egress", &rules.collect())])?;
        self.becomes("db outside193, api outside193", "db outside1, db outside129, api outside129, db job")?;
        let listing = self.fabric.hosts[A].ns.run("nft", "list table inet overlayd-separation-1")?;
        // There is one rule for each family and packet direction.
        ensure!(listing.ok()?.matches("shop/egress").count() == 4, "{listing}");
        Namespace::new("saved")?.load_saved_rules(listing.ok()?)?;

        // A change of another table makes overlayd read its own back, which must not look like damage.
        self.fabric.hosts[A].ns.nft("add table ip other; delete table ip other")?;
        self.wait_cli_prints("reach shop/db 198.51.100.193:80 --accept untraced", Some(0), "shop/egress")?;
        ensure!(!self.daemons[A].log_tail().contains("isolation rules were removed or changed"));

        let blocks = ["0.0.0.0/0", "::/0"].map(|cidr| json!({"ipBlock": {"cidr": cidr}}));
        self.apply(&[shop_policy("Egress", &json!([{"to": blocks, "ports": [{"port": 80}]}]))])?;
        self.becomes("db outside1 TCP 80, api outside129 TCP 80", "db outside193 TCP 81")
    }

    /// Wires a pod as the bridge binding of `KubeVirt` does: the VM gets the pod's MAC and IP addresses, and
    /// an idle device in the pod keeps a copy of them. A namespace takes the place of the VM.
    fn vm_in_a_pod_is_treated_as_the_pod(&mut self) -> Result<()> {
        let launcher = &self.spare[2];
        let vm = &self.spare[3];
        self.attach("vm", launcher, B, 40)?;
        self.add_endpoint("vm", vm, addresses(B, 40)?);
        let add_addresses =
            "ip address add 10.244.1.40/24 dev eth0; ip address add fd00:244:0:1::40/64 dev eth0";
        launcher.sysctl("net/ipv4/conf/all/arp_ignore", "1")?;
        launcher.sh(&format!(
            "ip link set eth0 down; ip address flush eth0; ip link set eth0 name nic address 02:00:00:00:aa:01
             ip link add inner up type bridge; ip link set nic master inner up; bridge link set dev nic \
                 learning off
             ip link add eth0 type bridge; {add_addresses}
             ip link add tap0 master inner up type veth peer name eth0 address 02:00:00:00:01:40 netns {}",
            vm.name()
        ))?;
        vm.sh(&format!(
            "ip link set eth0 up; {add_addresses}
             ip route add default via 10.244.1.1; ip route add default via fd00:244:0:1::1"
        ))?;
        let spec = json!({"nodeName": "b", "containers": [{"name": "main", "image": "none"}]});
        let pod = self.add_pod("edge", "vm", &json!({}), &spec)?;
        self.set_pod_status(&pod, "vm", "Running")?;
        self.apply(&[deny_all("shop")])?;
        self.becomes("tool vm, job vm, vm tool, vm job", "vm api")?;
        let from_job = json!({"podSelector": {}, "ingress": [{"from": [app("job")]}]});
        self.apply(&[policy("edge", "from-job", &from_job)])?;
        self.becomes("job vm, vm api", "tool vm, cron vm")
    }

    /// Lets another process own the isolation table on Node `a` until `cli health` reports the problem.
    fn lock_table_until_reported(&mut self) -> Result<()> {
        self.restart(A, WITHOUT_OWNER)?;
        self.wait_cli_prints("reach lab/tool shop/db:80", Some(1), "shop/ingress")?;
        // Only the process that created a table with the `owner` flag may change it.
        let script =
            "mkfifo $0; exec <>$0; echo \"delete table $1; add table $1 { flags owner; }\" >$0; exec nft -i";
        let mut shell = self.fabric.hosts[A].ns.command("sh")?;
        shell.args(["-ec", script]).arg(self.api.file("commands")).arg("inet overlayd-separation-1");
        let owner = Process::spawn("nft", shell, &self.api.file("nft.log"))?;
        self.wait_cli_prints("health", None, "nftables refuses the rules")?;
        drop(owner);
        self.wait_cli_prints("health", Some(0), "hosts: 2 of 2 report, no problems")
    }

    fn rules_survive_restarts_and_a_flush(&mut self) -> Result<()> {
        const ALLOWED: &str = "tool db, tool api, job db, job api";
        const REFUSED: &str = "proxy db, proxy api, cache db, cache api";
        let from_lab = shop_policy("Ingress", &json!([{"from": [app("tool"), app("job")]}]));
        self.apply(std::slice::from_ref(&from_lab))?;
        self.becomes(ALLOWED, REFUSED)?;
        let paths = [self.paths("tool", "db"), self.paths("tool", "api"), self.paths("job", "db")].concat();
        let start = Instant::now();
        let flows = paths.into_iter().map(StampedFlow::start).collect::<Result<Vec<_>>>()?;
        self.daemons.iter_mut().try_for_each(Process::kill9)?;
        self.api.kill9()?;
        self.stays(ALLOWED, REFUSED)?;
        for node in [A, B] {
            self.restart(node, ENFORCE)?;
            self.daemons[node].wait_until("/readyz", TIMEOUT, |_| self.nodes[node].check_readiness(false))?;
        }
        self.stays(ALLOWED, REFUSED)?;
        self.api.start()?;
        self.apply(&[from_lab, deny_all("edge")])?;
        self.stays(ALLOWED, REFUSED)?;
        self.becomes(ALLOWED, "proxy outside1, cache outside1")?;
        flows.into_iter().try_for_each(|flow| flow.check_lossless_since(start))?;

        for (node, host) in self.fabric.hosts.iter().enumerate() {
            self.restart(node, WITHOUT_OWNER)?;
            self.wait_cli_prints("reach shop/web shop/api:80", Some(1), "shop/ingress")?;
            host.ns.nft("flush ruleset")?;
            self.wait_for_tables(node, 2)?;
        }
        self.becomes(ALLOWED, REFUSED)?;
        // Save and reload the ruleset, as `nftables.service` does.
        for host in &self.fabric.hosts {
            let saved = host.ns.run("nft", "list ruleset")?.ok()?.to_owned();
            host.ns.load_saved_rules(&saved)?;
        }
        self.becomes(ALLOWED, REFUSED)
    }

    fn refusals_are_explained(&mut self) -> Result<()> {
        let ingress =
            json!([{"from": [app("web")], "ports": [{"port": "main"}, {"port": 82, "protocol": "SCTP"}]}]);
        self.apply(&[
            policy("shop", "from-web", &json!({"podSelector": {}, "ingress": ingress})),
            deny_all("edge"),
        ])?;
        self.becomes("web db TCP 81, web db SCTP 82", "web db UDP 81, proxy tool, tool db")?;
        self.flows_name_pods_and_policies()?;
        let ns = &self.fabric.hosts[A].ns;
        for (direction, refused) in [("ingress", "tool db"), ("egress", "proxy tool")] {
            let count = || -> Result<u64> {
                let out = ns.run("curl", "--silent --noproxy * http://127.0.0.1:8081/metrics")?;
                let name = format!("overlayd_refused_packets_total{{direction=\"{direction}\"}} ");
                Ok(out.ok()?.lines().find_map(|line| line.strip_prefix(&name)).context(name)?.parse()?)
            };
            let before = wait_for("the metric", SOON, count)?;
            self.stays("", refused)?;
            // The probes use three protocols in two address families.
            wait_for("six more refusals", SOON, || {
                (count()? >= before + 6).then_some(()).context(direction)
            })?;
        }

        let service = json!({
            "metadata": {"name": "db"},
            "spec": {"ports": [{"name": "sql", "port": 5432, "targetPort": "main"}]},
        });
        self.api.request("POST", "/api/v1/namespaces/shop/services", &service)?;
        let slice = json!({
            "metadata": {"name": "db", "labels": {"kubernetes.io/service-name": "db"}}, "addressType": "IPv4",
            "ports": [{"name": "sql", "port": 81}],
            "endpoints": [{
                "addresses": ["10.244.0.11"], "targetRef": {"kind": "Pod", "namespace": "shop", "name": "db"},
            }],
        });
        self.api.request("POST", "/apis/discovery.k8s.io/v1/namespaces/shop/endpointslices", &slice)?;
        for (args, code, text) in [
            ("shop/web shop/db:81", 0, "from-web"),
            ("shop/web shop/db:81/udp", 1, "from-web"),
            ("shop/web 10.244.0.11:82/sctp", 0, "from-web"),
            ("shop/web db:5432", 0, "from-web"),
            ("lab/job db.shop:5432", 1, "from-web"),
            ("lab/job 198.51.100.1:80", 0, ""),
            ("edge/proxy 198.51.100.1:80", 1, "deny-all"),
            ("shop/web shop/nobody:80", 1, "nobody"),
        ] {
            self.wait_cli_prints(&format!("reach {args}"), Some(code), text)?;
        }
        Ok(())
    }

    /// A kubelet can write a request to its Node, but no permit.
    fn flows_need_a_permit(&self) -> Result<()> {
        let key = KeyPair::generate().context("no key")?.public;
        let watch = Watch { key, selection: Selection::All, is_last: false };
        let id = "00000000000000ff";
        let request = json!({"id": id, "probes": FlowsRequest::new(watch, BTreeSet::new())});
        let patch = json!({"metadata": {"annotations": {"weft/request": request.to_string()}}});
        self.api.request("PATCH", "/api/v1/nodes/a", &patch)?;
        wait_for("the refusal", SOON, || {
            let answer =
                self.api.request("GET", &format!("/api/v1/nodes/a:8473/proxy/{id}"), &Value::Null)?;
            ensure!(answer.to_string().contains("no administrator has permitted"), "{answer}");
            Ok(())
        })
    }

    fn flows_name_pods_and_policies(&mut self) -> Result<()> {
        let permits = "/api/v1/namespaces/kube-system";
        let expired = json!({"metadata": {"annotations": {"weft/flows-expired": "1"}}});
        self.api.request("PATCH", permits, &expired)?;
        self.flows_need_a_permit()?;

        let mut command = self.fabric.outside.command(programs::ours("cli")?)?;
        command.args(["flows", "--follow", "--kubeconfig"]).arg(self.api.admin_kubeconfig()?);
        let log = tempfile::NamedTempFile::new()?;
        let mut cli = Process::spawn("cli flows", command, log.path())?;
        cli.wait_for_log("Watching", SOON)?;

        self.stays("web db TCP 81", "proxy tool, tool db")?;
        for parts in [
            ["shop/web", "shop/db", "connected"],
            ["/tool", "shop/db", "refused by the NetworkPolicy shop/from-web"],
            ["edge/proxy", "/tool", "egress refused by the NetworkPolicy edge/deny-all"],
        ] {
            cli.wait_until(parts[2], SOON, |cli| {
                ensure!(cli.log().lines().any(|line| parts.iter().all(|part| line.contains(part))));
                Ok(())
            })?;
        }
        cli.signal(nix::sys::signal::SIGINT)?;
        ensure!(cli.wait_exit(SOON)?.success(), "{}", cli.log_tail());
        let left = self.api.request("GET", permits, &Value::Null)?["metadata"]["annotations"].to_string();
        ensure!(!left.contains("weft/flows-"), "a permit is left: {left}");

        // The packet queue counts these refusals.
        let metrics =
            self.fabric.hosts[A].ns.run("curl", "--silent --noproxy * http://127.0.0.1:8081/metrics")?;
        for series in ["shop/from-web\",server=\"shop/db\"}", "edge/deny-all\",client=\"edge/proxy\"}"] {
            ensure!(metrics.ok()?.contains(series), "no {series} in {metrics}");
        }
        Ok(())
    }

    fn without_policies_all_is_open(&mut self) -> Result<()> {
        self.restart(A, &[])?;
        self.wait_for_tables(A, 0)?;
        self.wait_for_tables(B, 2)?;
        self.apply(&[])?;
        self.wait_for_tables(B, 0)?;
        let unproven = self.has_passed.iter().filter(|(_, has_passed)| !**has_passed);
        self.stays(&unproven.map(|(text, _)| text.as_str()).collect::<Vec<_>>().join(","), "")
    }
}
