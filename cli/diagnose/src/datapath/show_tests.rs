//! Tests the text output of `cli overlay datapath`.
#![allow(clippy::unwrap_used, reason = "tests")]

use overlay_datapath::{
    counters::PeerSnapshot,
    status::{Feature, PathCounts, Settings, Tier},
};

use super::*;

pub(in crate::datapath) fn kernel() -> Report {
    Report {
        datapath: Kind::Kernel,
        backend: None,
        version: "0.1.0".into(),
        device: "flannel.1".into(),
        mac: "62:3b:27:aa:b8:86".into(),
        mtu: 1450,
        vni: 1,
        port: 8472,
        underlay: [192, 168, 31, 63].into(),
        subnet: "172.17.63.0/24".parse().unwrap(),
        peers: 2,
        engine: None,
        traffic: Vec::new(),
        knows_drops: false,
        fast_path_declined: None,
        fast_path: None,
    }
}

fn direction(frames: u64, super_frames: u64, bytes: u64) -> TrafficSnapshot {
    TrafficSnapshot { frames, super_frames, bytes }
}

fn peer(subnet: &str, counters: PeerSnapshot) -> PeerReport {
    let subnet: overlay_types::Subnet = subnet.parse().unwrap();
    let [.., third, _] = overlay_types::ipv4(subnet.base()).octets();
    PeerReport {
        subnet,
        underlay: [192, 168, 31, third].into(),
        mac: "62:3b:27:aa:b8:87".into(),
        handshake_s: None,
        counters,
    }
}

pub(in crate::datapath) fn engine() -> Engine {
    let worker = Snapshot {
        encap: direction(1_234_567, 45_678, 1_790_000_000),
        decap: direction(600_000, 200_000, 40_000_000),
        answered_arp: 3,
        answered_nd: 1,
        too_big_signalled: 2,
        tap_reads: 60_000,
        tap_writes: 200_000,
        sends: 9000,
        receives: 30_000,
        polls: 4000,
        wakeups: 3990,
        spins: 90_000,
        spin_ns: 37_000_000_000,
        tap_batch: [1, 2, 3, 4, 5, 6, 7],
        receive_batch: [100_000, 0, 0, 0, 0, 0, 0],
        drops: [("flood".to_owned(), 12), ("too_big".to_owned(), 0), ("wrong_vni".to_owned(), 1234)].into(),
        ..Snapshot::default()
    };
    let busy = PeerSnapshot {
        sent_frames: 1_234_567,
        sent_bytes: 1_790_000_000,
        received_frames: 600_000,
        received_bytes: 40_000_000,
        dropped: 2,
    };
    let engine = Engine {
        running: true,
        uptime_ms: 3_700_000,
        settings: Settings { queues: 1, spin_us: 50, cpus: vec![], source_check: true, inject: true },
        tier: Tier { name: "portable".to_owned(), reason: "no BPF".to_owned() },
        features: vec![
            Feature::new("udp_segment", true, ""),
            Feature::new("udp_gro", false, "datagrams come one by one"),
        ],
        peers: vec![peer("172.17.65.0/24", busy), peer("172.17.66.0/24", PeerSnapshot::default())],
        ..Engine::default()
    };
    engine.with_workers(vec![worker])
}

fn render(report: &Report) -> String {
    let mut out = Vec::new();
    print_text(&mut out, report).unwrap();
    String::from_utf8(out).unwrap()
}

#[test]
fn engine_report_has_aligned_columns() {
    let report = Report { datapath: Kind::Rust, engine: Some(engine()), ..kernel() };
    assert_eq!(
        render(&report),
        "\
flannel.1: overlayd's own data path, running for 1 h 1 min (overlayd 0.1.0)
  subnet 172.17.63.0/24, underlay 192.168.31.63, UDP port 8472, VNI 1, MTU 1450, MAC 62:3b:27:aa:b8:86
  1 queue, spins at most 50 us, not pinned, source check on
  carried by portable: no BPF
  udp_segment            yes
  udp_gro                no (datagrams come one by one)

            packets     bytes  super-frames  packets each
  sent      1234567   1.79 GB         45678         27.03
  received   600000  40.00 MB        200000          3.00

  system calls    0.17 per packet: 303000 for 1834567
                  tap reads 60000, tap writes 200000, sends 9000, injected 0, receives 30000, polls 4000
  spinning        37.0 s, 1.0% of the time, 90000 checks
  sleeping        4000 times, 3990 of them ended by a packet
  answered        ARP 3, neighbour solicitations 1, packets too big 2

  batch sizes                         1  2-3  4-7  8-15  16-31  32-63  64+
  frames per round of tap reads       1    2    3     4      5      6    7
  datagrams per receive          100000    0    0     0      0      0    0
  segments per send                   0    0    0     0      0      0    0
  segments per tap write              0    0    0     0      0      0    0

  1246 packets dropped:
    flood        12  broadcast and multicast do not cross the overlay: harmless unless an application needs \
        them
    wrong_vni  1234  VXLAN with a different VNI: compare the network configs of the hosts

  2 peers
                         underlay     sent    bytes  received     bytes  dropped
    172.17.65.0/24  192.168.31.65  1234567  1.79 GB    600000  40.00 MB        2
    172.17.66.0/24  192.168.31.66        0      0 B         0       0 B        0
"
    );
}

#[test]
fn kernel_report_lists_commands_for_its_counters() {
    assert_eq!(
        render(&kernel()),
        "\
flannel.1: the kernel's vxlan device (overlayd 0.1.0)
  subnet 172.17.63.0/24, underlay 192.168.31.63, UDP port 8472, VNI 1, MTU 1450, MAC 62:3b:27:aa:b8:86
  2 peers; the kernel carries the packets and counts them:
    packets, bytes, drops   ip -s -s link show flannel.1
    peers                   bridge fdb show dev flannel.1
    capture                 tcpdump -i flannel.1 -w FILE
"
    );
}

#[test]
fn kernel_report_shows_per_peer_traffic() {
    let counters = PeerSnapshot { sent_frames: 12, sent_bytes: 900, ..PeerSnapshot::default() };
    let traffic = vec![peer("172.17.65.0/24", counters)];
    let mut report = Report { traffic, ..kernel() };
    let text = render(&report);
    let end = "
                         underlay  sent  bytes  received  bytes
    172.17.65.0/24  192.168.31.65    12  900 B         0    0 B
";
    assert!(text.ends_with(end), "{text}");
    report.knows_drops = true;
    report.traffic[0].counters.dropped = 3;
    let text = render(&report);
    assert!(
        text.ends_with(
            "  bytes  dropped\n    172.17.65.0/24  192.168.31.65    12  900 B         0    0 B        3\n"
        ),
        "{text}"
    );
}

#[test]
fn idle_and_stopped_engines_are_reported() {
    let mut engine = Engine { running: true, ..Engine::default() };
    engine.settings.cpus = vec![0, 2];
    engine.total.drops.insert("new_reason".into(), 1);
    engine.total.gso_fallbacks = 5;
    engine.capturing = true;
    let mut report = Report { datapath: Kind::Rust, engine: Some(engine), ..kernel() };
    let text = render(&report);
    for line in [
        "flannel.1: overlayd's own data path, running for 0.0 ms (overlayd 0.1.0)\n",
        "  0 queues, never spins, on CPU 0,2, source check OFF, a capture is running\n",
        "  system calls    - per packet: 0 for 0\n",
        "  fallbacks       5 large sends that the kernel refused, so overlayd split them\n",
        "  1 packet dropped:\n    new_reason  1\n",
        "  0 peers\n",
    ] {
        assert!(text.contains(line), "{line}{text}");
    }
    report.engine = Some(Engine::default());
    assert!(render(&report).contains("NOT RUNNING: `journalctl -u overlayd -u flanneld` shows the cause"));
    assert!(render(&report).contains("  no packet was dropped\n"));
    report.engine = None;
    assert!(render(&report).ends_with("  2 peers\n"));
}

#[test]
fn offloaded_traffic_has_its_own_row() {
    let offloaded = TrafficSnapshot { frames: 4000, super_frames: 100, bytes: 6_000_000 };
    let engine = engine().with_offloaded(offloaded, offloaded);
    let text = render(&Report { datapath: Kind::Rust, engine: Some(engine), ..kernel() });
    assert!(text.contains("sent           1238567"), "{text}");
    assert_eq!(
        text.matches("by the kernel     4000   6.00 MB           100         40.00").count(),
        2,
        "{text}"
    );
    assert!(text.contains("303000 for 1834567"), "{text}");
}

#[test]
fn worker_statistics_are_omitted_without_workers() {
    let carried = TrafficSnapshot { frames: 4000, super_frames: 100, bytes: 6_000_000 };
    let tier = Tier { name: "ebpf".to_owned(), reason: String::new() };
    let settings = Settings { source_check: true, ..Settings::default() };
    let engine = Engine { running: true, tier, settings, ..Engine::default() };
    let engine = engine.with_offloaded(carried, carried);
    let text = render(&Report { datapath: Kind::Rust, engine: Some(engine), ..kernel() });
    let end = "MAC 62:3b:27:aa:b8:86
  source check on

            packets    bytes  super-frames  packets each
  sent         4000  6.00 MB           100         40.00
  received     4000  6.00 MB           100         40.00

  no packet was dropped

  0 peers
";
    assert!(text.ends_with(end), "{text}");
}

#[test]
fn the_fast_path_is_shown_with_any_backend() {
    let mut fast_path = FastPathReport {
        on: true,
        ports: vec!["veth1".into(), "veth2".into()],
        shaped_ports: vec!["veth3".into()],
        sent: PathCounts { fast_path: 1990, slow_path: 10 },
        ..FastPathReport::default()
    };
    let end = "

  fast path on at 2 ports
  excluded ports, which have a qdisc or a tc, BPF or nftables filter: veth3
              fast path  slow path  share
    sent           1990         10  99.5%
    received          0          0      -
";
    let rust = Report { datapath: Kind::Rust, fast_path: Some(fast_path.clone()), ..kernel() };
    let routed = Report { backend: Some("host-gw".into()), ..rust.clone() };
    for text in [render(&Report { engine: Some(engine()), ..rust }), render(&routed)] {
        assert!(text.ends_with(end), "{text}");
    }
    fast_path.on = false;
    fast_path.reason = "it is paused".into();
    fast_path.shaped_ports = (1..=12).map(|n| format!("veth{n}")).collect();
    let text = render(&Report { fast_path: Some(fast_path), ..routed });
    assert!(
        text.contains("  fast path OFF: it is paused\n") && text.contains("veth10 and 2 more\n"),
        "{text}"
    );
}

#[test]
fn full_flow_cache_is_shown_with_the_flag_that_enlarges_it() {
    let line = |is_full, full_ms| {
        let flow_cache = Some(FlowCacheReport { capacity: 64, flows: 7, is_full, full_ms });
        let fast_path = Some(FastPathReport { on: true, flow_cache, ..FastPathReport::default() });
        let text = render(&Report { fast_path, ..kernel() });
        text.lines().find_map(|line| line.strip_prefix("  flow cache ")).unwrap_or_default().to_owned()
    };
    let fix = "to enlarge it, restart overlayd with a higher -datapath-flows";

    assert_eq!(line(false, 0), "holds 7 of 64 flows");
    assert_eq!(line(true, 3000), format!("FULL with 64 flows, so more packets take the slow path; {fix}"));
    assert_eq!(line(false, 3000), format!("holds 7 of 64 flows, and was full for 3.0 s; {fix}"));
}
