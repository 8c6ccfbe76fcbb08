//! Renders overlayd's response to `GET /metrics` in the Prometheus text format (version 0.0.4). This module
//! performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Display, Write};
use std::time::{Instant, SystemTime};

use netlink_packet_route::link::Stats64;
use overlay_api::containers::Name;
use overlay_api::services::availability::Availability;
use overlay_api::wire::mesh::monitor::FailingPath;
use overlay_api::wire::mesh::node_report::TIME_METRIC;
use overlay_api::wire::problem::Code;
use overlay_datapath::status::{FastPathReport, PeerReport, Report};

use crate::problem::stats::{REPAIRS, Stats};

/// A per-peer metric: its name, help text and accessor.
type PeerMetric = (&'static str, &'static str, fn(&PeerReport) -> u64);
/// The per-peer metrics. The drop counter comes last, because it is not always available.
const PEER_METRICS: [PeerMetric; 5] = [
    ("peer_sent_packets_total", "Packets sent to each peer.", |peer| peer.counters.sent_frames),
    ("peer_sent_bytes_total", "Bytes sent to each peer.", |peer| peer.counters.sent_bytes),
    ("peer_received_packets_total", "Packets received from each peer.", |peer| peer.counters.received_frames),
    ("peer_received_bytes_total", "Bytes received from each peer.", |peer| peer.counters.received_bytes),
    ("peer_dropped_packets_total", "Packets dropped on the way to or from each peer.", |peer| {
        peer.counters.dropped
    }),
];

/// Appends a metric. Each sample consists of its labels and a value. A name that ends in `_total` is a
/// counter.
fn add<L: Display, N: Display>(
    text: &mut String,
    name: &str,
    help: &str,
    samples: impl IntoIterator<Item = (L, N)>,
) {
    let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
    // Writing to a string cannot fail.
    let _ = writeln!(text, "# HELP overlayd_{name} {help}\n# TYPE overlayd_{name} {kind}");
    for (labels, number) in samples {
        let _ = writeln!(text, "overlayd_{name}{labels} {number}");
    }
}

/// Formats one label. The values are names and subnets, which need no escaping.
fn label(name: &str, value: impl Display) -> String {
    format!("{{{name}=\"{value}\"}}")
}

/// Renders the metrics as of `now`. `datapath` is `None` until the network config has been read. `device`
/// holds the kernel's counters, if a kernel device carries the packets.
pub(crate) fn render(
    is_ready: bool,
    error_count: usize,
    stats: &Stats,
    datapath: Option<&Report>,
    device: Option<&Stats64>,
    now: Instant,
) -> String {
    let mut text = String::new();
    let t = &mut text;
    add(t, "ready", "Whether the subnet is leased and the peers are programmed.", [("", u8::from(is_ready))]);
    add(
        t,
        "complaints",
        "Errors that overlayd cannot fix by itself; `cli health` lists them.",
        [("", error_count)],
    );
    add(t, "leases", "Leases in the store.", [("", stats.leases)]);
    let repairs = REPAIRS.map(|what| (label("what", what), stats.repairs.get(what).unwrap_or(&0)));
    add(t, "repairs_total", "Repairs of state that differed from the desired state.", repairs);
    add(
        t,
        "store_answers_total",
        "Responses from the store, excluding watches.",
        [("", stats.store_answers)],
    );
    let seconds = stats.store_time.as_secs_f64();
    add(
        t,
        "store_answer_seconds_total",
        "Total time spent waiting for responses from the store.",
        [("", seconds)],
    );
    add(t, "store_failures_total", "Requests that the store did not answer.", [("", stats.store_failures)]);
    let age = stats.last_contact.map(|heard| ("", now.saturating_duration_since(heard).as_secs()));
    add(t, "watch_age_seconds", "Time since the watch of the leases last heard from the store.", age);
    if let Some(report) = datapath {
        add_datapath_traffic(t, report);
    }
    if let Some(report) = datapath.and_then(|report| report.fast_path.as_ref()) {
        add_fast_path(t, report);
    }
    if let Some(device) = device {
        add_kernel_traffic(t, device);
    }
    text
}

/// Renders the host's clock and the start time of the process, which reveal clock skew and crash loops.
pub(crate) fn render_times(now: SystemTime, started: SystemTime) -> String {
    let gauge = |name: &str, help: &str, time: SystemTime| {
        let seconds = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        format!("# HELP {name} {help}\n# TYPE {name} gauge\n{name} {seconds}\n")
    };
    gauge(TIME_METRIC, "This host's clock, Unix time.", now)
        + &gauge("process_start_time_seconds", "When the process started, Unix time.", started)
}

/// Appends the expiry time of overlayd's client certificate for the store.
pub(crate) fn add_certificate(text: &mut String, expiry_s: Option<i64>) {
    let help = "When the certificate for the store expires, Unix time.";
    add(text, "certificate_expiry_timestamp_seconds", help, expiry_s.map(|end| ("", end)));
}

/// Appends the numbers of packets that network isolation has rejected at ingress and egress.
pub(crate) fn add_refusals(text: &mut String, packets: [u64; 2]) {
    let samples =
        ["ingress", "egress"].map(|direction| label("direction", direction)).into_iter().zip(packets);
    add(text, "refused_packets_total", "Packets that labels or NetworkPolicies have refused.", samples);
}

/// Appends the number of current problems for each problem code.
pub(crate) fn add_problems(text: &mut String, codes: &[Code]) {
    let sample = |code: &Code| {
        let number = codes.iter().filter(|it| *it == code).count();
        (number > 0).then(|| (format!("{{code=\"{code}\",severity=\"{}\"}}", code.severity()), number))
    };
    add(
        text,
        "problems",
        "This host's problems; `cli help problems` explains the codes.",
        Code::ALL.iter().filter_map(sample),
    );
}

/// Appends the monitored paths that fail. A path that fails in both address families appears once.
pub(crate) fn add_failing_paths(text: &mut String, paths: &[FailingPath]) {
    let sample =
        |FailingPath { peer, code, .. }: &FailingPath| (format!("{{peer=\"{peer}\",code=\"{code}\"}}"), 1);
    let samples: BTreeSet<_> = paths.iter().map(sample).collect();
    add(text, "path_failing", "The monitored paths to other hosts on which probes keep failing.", samples);
}

/// Appends the services that lack replicas. Every host exports them, so the other services get no sample.
pub(crate) fn add_unavailable_replicas(text: &mut String, services: &BTreeMap<Name, Availability>) {
    let samples = services.iter().filter_map(|(name, replicas)| {
        Some((format!("{{service=\"{name}\",code=\"{}\"}}", replicas.problem()?), replicas.unavailable()))
    });
    add(
        text,
        "service_replicas_unavailable",
        "The crashing, unhealthy or missing replicas on all hosts.",
        samples,
    );
}

/// Appends the state and the packet counters of the eBPF fast path.
fn add_fast_path(t: &mut String, report: &FastPathReport) {
    add(t, "shortcut_on", "Whether the eBPF fast path is enabled.", [("", u8::from(report.on))]);
    let ports = [("on", &report.ports), ("shaped", &report.shaped_ports)];
    let ports = ports.map(|(state, ports)| (label("state", state), ports.len()));
    add(
        t,
        "shortcut_ports",
        "Container ports that use the fast path, and those excluded by traffic shaping.",
        ports,
    );
    let packets = [("sent", report.sent), ("received", report.received)].map(|(direction, share)| {
        [("shortcut", share.fast_path), ("ordinary", share.slow_path)]
            .map(|(way, packets)| (format!("{{direction=\"{direction}\",way=\"{way}\"}}"), packets))
    });
    let help = "Packets from and to this host's containers, by fast or slow path.";
    add(t, "shortcut_packets_total", help, packets.into_iter().flatten());
}

/// Appends the kernel device's counters since its creation. The device counts TCP and UDP before segmentation
/// (GSO), and without Ethernet headers.
fn add_kernel_traffic(t: &mut String, device: &Stats64) {
    const ETHERNET_HEADER_BYTES: u64 = 14;
    let directions =
        [("sent", device.tx_packets, device.tx_bytes), ("received", device.rx_packets, device.rx_bytes)];
    let packets = directions.map(|(direction, packets, _)| (label("direction", direction), packets));
    add(t, "packets_total", "Packets; a GSO or GRO packet of up to 64 KB counts as one.", packets);
    let bytes = directions.map(|(direction, packets, bytes)| {
        (label("direction", direction), bytes.wrapping_add(packets.wrapping_mul(ETHERNET_HEADER_BYTES)))
    });
    add(t, "bytes_total", "Bytes, including Ethernet headers and excluding the outer headers.", bytes);
    let drops = [
        ("tx_dropped", device.tx_dropped),
        ("tx_errors", device.tx_errors),
        ("rx_dropped", device.rx_dropped),
        ("rx_errors", device.rx_errors),
    ];
    let drops = drops.map(|(reason, packets)| (label("reason", reason), packets));
    add(t, "dropped_packets_total", "Packets dropped, by the device's counters.", drops);
}

/// Appends the traffic counters that overlayd maintains itself.
fn add_datapath_traffic(t: &mut String, report: &Report) {
    add(t, "peers", "Hosts that are programmed.", [("", report.peers)]);
    let (peers, metric_count) = match &report.engine {
        Some(engine) => (&engine.peers, PEER_METRICS.len()),
        None if report.traffic.is_empty() => return,
        None => (&report.traffic, PEER_METRICS.len() - usize::from(!report.knows_drops)),
    };
    for (name, help, value_of) in &PEER_METRICS[..metric_count] {
        add(t, name, help, peers.iter().map(|peer| (label("peer", peer.subnet), value_of(peer))));
    }
    let Some(engine) = &report.engine else { return };
    let directions = [("sent", &engine.total.encap), ("received", &engine.total.decap)];
    let packets = directions.map(|(direction, traffic)| (label("direction", direction), traffic.frames));
    add(t, "packets_total", "Packets as on the wire.", packets);
    let bytes = directions.map(|(direction, traffic)| (label("direction", direction), traffic.bytes));
    add(t, "bytes_total", "Bytes, including Ethernet headers and excluding the outer headers.", bytes);
    let drops = engine.total.drops.iter().map(|(reason, packets)| (label("reason", reason), packets));
    add(t, "dropped_packets_total", "Packets dropped.", drops);
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "tests")]
mod tests {
    use std::time::Duration;

    use overlay_datapath::counters::{PeerSnapshot, Snapshot, TrafficSnapshot};
    use overlay_datapath::status::{Engine, PathCounts};

    use super::*;
    use crate::diagnosis::status_socket::doubles;

    #[test]
    fn every_metric_is_rendered() {
        let now = Instant::now();
        let mut stats = Stats { leases: 3, store_answers: 2, last_contact: Some(now), ..Stats::new() };
        stats.store_time = Duration::from_millis(5);
        stats.repairs.insert("route", 7);
        let peer = PeerReport {
            subnet: "172.17.65.0/24".parse().unwrap(),
            underlay: [192, 168, 31, 65].into(),
            mac: String::new(),
            handshake_s: None,
            counters: PeerSnapshot { sent_bytes: 700, ..PeerSnapshot::default() },
        };
        let encap = TrafficSnapshot { frames: 9, ..TrafficSnapshot::default() };
        let total = Snapshot { encap, drops: [("flood".to_owned(), 5)].into(), ..Snapshot::default() };
        let engine = Engine { total, peers: vec![peer], ..Engine::default() };
        let fast_path = FastPathReport {
            on: true,
            ports: vec!["veth1".into()],
            sent: PathCounts { fast_path: 8, slow_path: 1 },
            received: PathCounts { fast_path: 6, slow_path: 2 },
            ..FastPathReport::default()
        };
        let report = Report { engine: Some(engine), fast_path: Some(fast_path), ..doubles::kernel() };
        let text = render(true, 1, &stats, Some(&report), None, now + Duration::from_secs(12));
        let begin = "# HELP overlayd_ready Whether the subnet is leased and the peers are programmed.\n\
                     # TYPE overlayd_ready gauge\n\
                     overlayd_ready 1\n";
        assert!(text.starts_with(begin), "{text}");
        for line in [
            "# TYPE overlayd_repairs_total counter",
            "overlayd_complaints 1",
            "overlayd_shortcut_on 1",
            "overlayd_shortcut_ports{state=\"on\"} 1",
            "overlayd_shortcut_ports{state=\"shaped\"} 0",
            "overlayd_shortcut_packets_total{direction=\"sent\",way=\"shortcut\"} 8",
            "overlayd_shortcut_packets_total{direction=\"received\",way=\"ordinary\"} 2",
            "overlayd_leases 3",
            "overlayd_peers 2",
            "overlayd_repairs_total{what=\"route\"} 7",
            "overlayd_repairs_total{what=\"mtu\"} 0",
            "overlayd_store_answer_seconds_total 0.005",
            "overlayd_watch_age_seconds 12",
            "overlayd_packets_total{direction=\"sent\"} 9",
            "overlayd_dropped_packets_total{reason=\"flood\"} 5",
            "overlayd_peer_sent_bytes_total{peer=\"172.17.65.0/24\"} 700",
        ] {
            assert!(text.lines().any(|found| found == line), "no {line} in\n{text}");
        }
    }

    #[test]
    fn kernel_data_path_uses_the_same_metric_names() {
        let mut device = Stats64::default();
        device.tx_packets = 3;
        device.tx_bytes = 300;
        device.rx_errors = 2;
        let stats = Stats::new();
        let now = Instant::now();
        let text = render(true, 0, &stats, Some(&doubles::kernel()), Some(&device), now);
        for line in [
            "overlayd_peers 2",
            "overlayd_packets_total{direction=\"sent\"} 3",
            "overlayd_packets_total{direction=\"received\"} 0",
            "overlayd_bytes_total{direction=\"sent\"} 342",
            "overlayd_dropped_packets_total{reason=\"rx_errors\"} 2",
        ] {
            assert!(text.lines().any(|found| found == line), "no {line} in\n{text}");
        }
        let peer = PeerReport {
            subnet: "172.17.65.0/24".parse().unwrap(),
            underlay: [192, 168, 31, 65].into(),
            mac: String::new(),
            handshake_s: None,
            counters: PeerSnapshot { received_frames: 8, ..PeerSnapshot::default() },
        };
        let mut counting = Report { traffic: vec![peer], ..doubles::kernel() };
        let text = render(true, 0, &stats, Some(&counting), Some(&device), now);
        assert!(text.contains("overlayd_peer_received_packets_total{peer=\"172.17.65.0/24\"} 8\n"), "{text}");
        assert!(!text.contains("peer_dropped"), "{text}");
        counting.knows_drops = true;
        let text = render(true, 0, &stats, Some(&counting), Some(&device), now);
        assert!(text.contains("overlayd_peer_dropped_packets_total{peer=\"172.17.65.0/24\"} 0\n"), "{text}");
        // The device is gone.
        let text = render(true, 0, &stats, Some(&doubles::kernel()), None, now);
        assert!(text.contains("overlayd_peers 2\n") && !text.contains("packets"), "{text}");
    }
}
