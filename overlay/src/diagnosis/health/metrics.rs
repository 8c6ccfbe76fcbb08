//! Renders overlayd's response to `GET /metrics` in the Prometheus text format (version 0.0.4). This module
//! performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::time::{Duration, Instant, SystemTime};

use netlink_packet_route::link::Stats64;
use overlay_api::containers::Name;
use overlay_api::services::availability::Availability;
use overlay_api::wire::mesh::monitor::FailingPath;
use overlay_api::wire::mesh::node_report::TIME_METRIC;
use overlay_api::wire::mesh::reach::Side;
use overlay_api::wire::problem::Code;
use overlay_datapath::status::{FastPathReport, PeerReport, Report};
use weft_common::metrics::Page;

use crate::isolation::RefusalSeries;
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
) -> Page {
    let mut page = Page { prefix: "overlayd_", ..Page::default() };
    page.value("ready", "Whether the subnet is leased and the peers are programmed.", u8::from(is_ready));
    let help = "Errors that overlayd cannot fix by itself; `cli health` lists them.";
    page.value("complaints", help, error_count);
    page.value("leases", "Leases in the store.", stats.leases);
    let repairs = REPAIRS.map(|what| (label("what", what), stats.repairs.get(what).unwrap_or(&0)));
    page.add("repairs_total", "Repairs of state that differed from the desired state.", repairs);
    page.value("store_answers_total", "Responses from the store, excluding watches.", stats.store_answers);
    let seconds = stats.store_time.as_secs_f64();
    let help = "Total time spent waiting for responses from the store.";
    page.value("store_answer_seconds_total", help, seconds);
    page.value("store_failures_total", "Requests that the store did not answer.", stats.store_failures);
    let age = stats.last_contact.map(|heard| ("", now.saturating_duration_since(heard).as_secs()));
    page.add("watch_age_seconds", "Time since the watch of the leases last heard from the store.", age);
    if let Some(report) = datapath {
        add_datapath_traffic(&mut page, report);
    }
    if let Some(report) = datapath.and_then(|report| report.fast_path.as_ref()) {
        add_fast_path(&mut page, report);
    }
    if let Some(device) = device {
        add_kernel_traffic(&mut page, device);
    }
    page
}

/// Renders the host's clock and the start time of the process, which reveal clock skew and crash loops.
pub(crate) fn render_times(now: SystemTime, started: SystemTime) -> String {
    let unix = |time: SystemTime| time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
    let mut page = Page::default();
    page.value(TIME_METRIC, "This host's clock, Unix time.", unix(now));
    page.value("process_start_time_seconds", "When the process started, Unix time.", unix(started));
    page.text
}

/// Appends the expiry time of overlayd's client certificate for the store.
pub(crate) fn add_certificate(page: &mut Page, expiry_s: Option<i64>) {
    let help = "When the certificate for the store expires, Unix time.";
    page.add("certificate_expiry_timestamp_seconds", help, expiry_s.map(|end| ("", end)));
}

/// Appends the numbers of packets that network isolation has rejected at ingress and egress.
pub(crate) fn add_refusals(page: &mut Page, packets: [u64; 2]) {
    let samples =
        ["ingress", "egress"].map(|direction| label("direction", direction)).into_iter().zip(packets);
    page.add("refused_packets_total", "Packets that labels or NetworkPolicies have refused.", samples);
}

/// Appends the numbers of attempts to connect that each label or policy has refused.
pub(crate) fn add_refused_connections(page: &mut Page, counts: &BTreeMap<RefusalSeries, u64>) {
    let escape = |text: &str| text.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
    let samples = counts.iter().map(|(RefusalSeries { side, rule, workload }, count)| {
        let end = if *side == Side::Ingress { "server" } else { "client" };
        (format!("{{rule=\"{}\",{end}=\"{}\"}}", escape(rule), escape(workload)), count)
    });
    let help = "Attempts to connect that labels or NetworkPolicies have refused.";
    page.add("refused_connections_total", help, samples);
}

/// Appends the number of current problems for each problem code.
pub(crate) fn add_problems(page: &mut Page, codes: &[Code]) {
    let sample = |code: &Code| {
        let number = codes.iter().filter(|other| *other == code).count();
        (number > 0).then(|| (format!("{{code=\"{code}\",severity=\"{}\"}}", code.severity()), number))
    };
    let help = "This host's problems; `cli help problems` explains the codes.";
    page.add("problems", help, Code::ALL.iter().filter_map(sample));
}

/// Appends the monitored paths that fail. A path that fails in both address families appears once.
pub(crate) fn add_failing_paths(page: &mut Page, paths: &[FailingPath]) {
    let sample =
        |FailingPath { peer, code, .. }: &FailingPath| (format!("{{peer=\"{peer}\",code=\"{code}\"}}"), 1);
    let samples: BTreeSet<_> = paths.iter().map(sample).collect();
    page.add("path_failing", "The monitored paths to other hosts on which probes keep failing.", samples);
}

/// Appends the services that lack replicas. Every host exports them, so the other services get no sample.
pub(crate) fn add_unavailable_replicas(page: &mut Page, services: &BTreeMap<Name, Availability>) {
    let samples = services.iter().filter_map(|(name, replicas)| {
        Some((format!("{{service=\"{name}\",code=\"{}\"}}", replicas.problem()?), replicas.unavailable()))
    });
    let help = "The crashing, unhealthy or missing replicas on all hosts.";
    page.add("service_replicas_unavailable", help, samples);
}

/// Appends the projects whose scheduled backups do not work. Every host exports them too.
pub(crate) fn add_backup_problems(page: &mut Page, problems: &BTreeSet<(Name, Code)>) {
    let samples = problems.iter().map(|(name, code)| (format!("{{project=\"{name}\",code=\"{code}\"}}"), 1));
    page.add(
        "volume_backup_failing",
        "The projects whose scheduled backup has failed or is overdue.",
        samples,
    );
}

/// Appends the state and the packet counters of the eBPF fast path.
fn add_fast_path(page: &mut Page, report: &FastPathReport) {
    page.value("shortcut_on", "Whether the eBPF fast path is enabled.", u8::from(report.on));
    let ports = [("on", &report.ports), ("shaped", &report.shaped_ports)];
    let ports = ports.map(|(state, ports)| (label("state", state), ports.len()));
    let help = "Container ports that use the fast path, and those excluded by traffic shaping.";
    page.add("shortcut_ports", help, ports);
    let packets = [("sent", report.sent), ("received", report.received)].map(|(direction, share)| {
        [("shortcut", share.fast_path), ("ordinary", share.slow_path)]
            .map(|(way, packets)| (format!("{{direction=\"{direction}\",way=\"{way}\"}}"), packets))
    });
    let help = "Packets from and to this host's containers, by fast or slow path.";
    page.add("shortcut_packets_total", help, packets.into_iter().flatten());

    let Some(cache) = report.flow_cache else { return };
    page.value(
        "flow_cache_capacity",
        "The number of flows that the fast path's cache holds.",
        cache.capacity,
    );
    page.value("flow_cache_flows", "Flows that have used the cache in the last second.", cache.flows);
    let help = "The time for which active flows did not fit into the cache.";
    page.value("flow_cache_full_seconds_total", help, Duration::from_millis(cache.full_ms).as_secs_f64());
}

/// Appends the kernel device's counters since its creation. The device counts TCP and UDP before segmentation
/// (GSO), and without Ethernet headers.
fn add_kernel_traffic(page: &mut Page, device: &Stats64) {
    const ETHERNET_HEADER_BYTES: u64 = 14;
    let directions =
        [("sent", device.tx_packets, device.tx_bytes), ("received", device.rx_packets, device.rx_bytes)];
    let packets = directions.map(|(direction, packets, _)| (label("direction", direction), packets));
    page.add("packets_total", "Packets; a GSO or GRO packet of up to 64 KB counts as one.", packets);
    let bytes = directions.map(|(direction, packets, bytes)| {
        (label("direction", direction), bytes.wrapping_add(packets.wrapping_mul(ETHERNET_HEADER_BYTES)))
    });
    page.add("bytes_total", "Bytes, including Ethernet headers and excluding the outer headers.", bytes);
    let drops = [
        ("tx_dropped", device.tx_dropped),
        ("tx_errors", device.tx_errors),
        ("rx_dropped", device.rx_dropped),
        ("rx_errors", device.rx_errors),
    ];
    let drops = drops.map(|(reason, packets)| (label("reason", reason), packets));
    page.add("dropped_packets_total", "Packets dropped, by the device's counters.", drops);
}

/// Appends the traffic counters that overlayd maintains itself.
fn add_datapath_traffic(page: &mut Page, report: &Report) {
    page.value("peers", "Hosts that are programmed.", report.peers);
    let (peers, metric_count) = match &report.engine {
        Some(engine) => (&engine.peers, PEER_METRICS.len()),
        None if report.traffic.is_empty() => return,
        None => (&report.traffic, PEER_METRICS.len() - usize::from(!report.knows_drops)),
    };
    for (name, help, value_of) in &PEER_METRICS[..metric_count] {
        page.add(name, help, peers.iter().map(|peer| (label("peer", peer.subnet), value_of(peer))));
    }
    let Some(engine) = &report.engine else { return };
    let directions = [("sent", &engine.total.encap), ("received", &engine.total.decap)];
    let packets = directions.map(|(direction, traffic)| (label("direction", direction), traffic.frames));
    page.add("packets_total", "Packets as on the wire.", packets);
    let bytes = directions.map(|(direction, traffic)| (label("direction", direction), traffic.bytes));
    page.add("bytes_total", "Bytes, including Ethernet headers and excluding the outer headers.", bytes);
    let drops = engine.total.drops.iter().map(|(reason, packets)| (label("reason", reason), packets));
    page.add("dropped_packets_total", "Packets dropped.", drops);
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "tests")]
mod tests {
    use std::time::Duration;

    use overlay_datapath::counters::{PeerSnapshot, Snapshot, TrafficSnapshot};
    use overlay_datapath::status::{Engine, FlowCacheReport, PathCounts};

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
            flow_cache: Some(FlowCacheReport { capacity: 64, flows: 60, is_full: true, full_ms: 2500 }),
            ..FastPathReport::default()
        };
        let report = Report { engine: Some(engine), fast_path: Some(fast_path), ..doubles::kernel() };
        let text = render(true, 1, &stats, Some(&report), None, now + Duration::from_secs(12)).text;
        let begin = "# HELP overlayd_ready Whether the subnet is leased and the peers are programmed.\n\
                     # TYPE overlayd_ready gauge\n\
                     overlayd_ready 1\n";
        assert!(text.starts_with(begin), "{text}");
        for line in [
            "# TYPE overlayd_repairs_total counter",
            "overlayd_complaints 1",
            "overlayd_shortcut_on 1",
            "overlayd_flow_cache_capacity 64",
            "overlayd_flow_cache_flows 60",
            "overlayd_flow_cache_full_seconds_total 2.5",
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
        let text = render(true, 0, &stats, Some(&doubles::kernel()), Some(&device), now).text;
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
        let text = render(true, 0, &stats, Some(&counting), Some(&device), now).text;
        assert!(text.contains("overlayd_peer_received_packets_total{peer=\"172.17.65.0/24\"} 8\n"), "{text}");
        assert!(!text.contains("peer_dropped"), "{text}");
        counting.knows_drops = true;
        let text = render(true, 0, &stats, Some(&counting), Some(&device), now).text;
        assert!(text.contains("overlayd_peer_dropped_packets_total{peer=\"172.17.65.0/24\"} 0\n"), "{text}");
        // The device is gone.
        let text = render(true, 0, &stats, Some(&doubles::kernel()), None, now).text;
        assert!(text.contains("overlayd_peers 2\n") && !text.contains("packets"), "{text}");
    }
}
