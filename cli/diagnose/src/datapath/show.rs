//! Formats overlayd's data path report as the text output of `cli overlay datapath`.

use std::io::{self, Write};

use cli_common::{output, section::plural};
use overlay_datapath::{
    counters::{DropReason, Snapshot, TrafficSnapshot},
    status::{Engine, FastPathReport, FlowCacheReport, Kind, PeerReport, Report, Tier},
};

use super::number::{bytes, format_duration, percent, ratio, share};

/// The ranges of [`overlay_datapath::counters::Histogram`]'s buckets.
const BUCKET_LABELS: [&str; 7] = ["1", "2-3", "4-7", "8-15", "16-31", "32-63", "64+"];

/// The maximum number of ports that are listed by name.
const MAX_LISTED_PORTS: usize = 10;

pub(super) fn print_text(out: &mut dyn Write, report: &Report) -> io::Result<()> {
    print_transport(out, report)?;
    if let Some(reason) = &report.fast_path_declined {
        writeln!(out)?;
        writeln!(out, "  fast path off: {reason}")?;
    }
    report.fast_path.as_ref().map_or(Ok(()), |found| print_fast_path(out, found))
}

/// Prints whether the fast path is enabled, which ports are excluded from it, and how many packets have taken
/// it.
fn print_fast_path(out: &mut dyn Write, fast_path: &FastPathReport) -> io::Result<()> {
    let FastPathReport { on, reason, ports, shaped_ports, sent, received, flow_cache } = fast_path;
    let state = if *on { format!("on at {}", plural(ports.len(), "port")) } else { "OFF".to_owned() };
    let why = if reason.is_empty() { String::new() } else { format!(": {reason}") };
    writeln!(out)?;
    writeln!(out, "  fast path {state}{why}")?;
    if let Some(cache) = flow_cache {
        writeln!(out, "  flow cache {}", describe_flow_cache(cache))?;
    }
    if !shaped_ports.is_empty() {
        let (named, more) = shaped_ports.split_at(shaped_ports.len().min(MAX_LISTED_PORTS));
        let more = if more.is_empty() { String::new() } else { format!(" and {} more", more.len()) };
        writeln!(
            out,
            "  excluded ports, which have a qdisc or a tc, BPF or nftables filter: {}{more}",
            named.join(", ")
        )?;
    }
    let mut rows = vec![["", "fast path", "slow path", "share"].map(str::to_owned)];
    rows.extend([("  sent", sent), ("  received", received)].map(|(name, packets)| {
        [name.to_owned(), packets.fast_path.to_string(), packets.slow_path.to_string(), share(*packets)]
    }));
    print_table(out, &rows)
}

fn describe_flow_cache(cache: &FlowCacheReport) -> String {
    const FIX: &str = "to enlarge it, restart overlayd with a higher -datapath-flows";

    let FlowCacheReport { capacity, flows, is_full, full_ms } = cache;
    if *is_full {
        return format!("FULL with {capacity} flows, so more packets take the slow path; {FIX}");
    }

    let usage = format!("holds {flows} of {capacity} flows");
    if *full_ms == 0 {
        return usage;
    }
    format!("{usage}, and was full for {}; {FIX}", format_duration(full_ms.saturating_mul(1_000_000)))
}

/// Prints the backend or data path that carries packets between the hosts, with its counters.
fn print_transport(out: &mut dyn Write, report: &Report) -> io::Result<()> {
    let Report { device, version, subnet, underlay, port, vni, mtu, mac, peers, .. } = report;
    if let Some(backend) = &report.backend {
        writeln!(out, "{device}: {backend} (overlayd {version})")?;
        let port = if *port == 0 { String::new() } else { format!(", UDP port {port}") };
        writeln!(out, "  subnet {subnet}, underlay {underlay}{port}, MTU {mtu}, {}", plural(*peers, "peer"))?;
        return print_wireguard_peers(out, &report.traffic);
    }

    // With `auto`, the fast path runs without an engine.
    let has_only_fast_path = report.engine.is_none() && report.fast_path.is_some();
    let carrier = match report.datapath {
        Kind::Kernel => "the kernel's vxlan device".to_owned(),
        Kind::Rust if has_only_fast_path || report.engine.as_ref().is_some_and(has_no_workers) => {
            "the kernel's vxlan device, with overlayd's BPF programs".to_owned()
        }
        Kind::Rust => format!("overlayd's own data path, {}", state(report.engine.as_ref())),
    };
    writeln!(out, "{device}: {carrier} (overlayd {version})")?;
    writeln!(
        out,
        "  subnet {subnet}, underlay {underlay}, UDP port {port}, VNI {vni}, MTU {mtu}, MAC {mac}"
    )?;
    match &report.engine {
        Some(engine) => self::print_engine(out, engine),
        None if has_only_fast_path || report.datapath == Kind::Kernel => print_kernel(out, report),
        None => writeln!(out, "  {}", plural(*peers, "peer")),
    }
}

/// Prints the last WireGuard handshake and the byte counters of each peer.
fn print_wireguard_peers(out: &mut dyn Write, peers: &[PeerReport]) -> io::Result<()> {
    if peers.is_empty() {
        return Ok(());
    }
    writeln!(out)?;
    let mut rows = vec![["subnet", "host", "last handshake", "sent", "received"].map(str::to_owned).to_vec()];
    rows.extend(peers.iter().map(|peer| {
        let handshake = peer.handshake_s.map_or_else(
            || "never: is its UDP port open?".to_owned(),
            |seconds| format!("{} ago", format_duration(seconds.saturating_mul(1_000_000_000))),
        );
        let sent = bytes(peer.counters.sent_bytes);
        let received = bytes(peer.counters.received_bytes);
        vec![peer.subnet.to_string(), peer.underlay.to_string(), handshake, sent, received]
    }));
    for line in output::table(&rows) {
        writeln!(out, "{line}")?;
    }
    Ok(())
}

/// Returns whether eBPF programs handle all packets, so that overlayd has no worker threads.
fn has_no_workers(engine: &Engine) -> bool {
    engine.tier.name == "ebpf" && engine.workers.is_empty()
}

fn state(engine: Option<&Engine>) -> String {
    match engine {
        None => "not started".to_owned(),
        Some(Engine { running: true, uptime_ms, .. }) => {
            format!("running for {}", format_duration(uptime_ms.saturating_mul(1_000_000)))
        }
        Some(_) => "NOT RUNNING: `journalctl -u overlayd -u flanneld` shows the cause".to_owned(),
    }
}

/// Prints the commands that show the kernel's counters, followed by the per-peer counters.
fn print_kernel(out: &mut dyn Write, report: &Report) -> io::Result<()> {
    let Report { device, peers, traffic, knows_drops, .. } = report;
    if report.fast_path.is_some() {
        writeln!(
            out,
            "  {}; the counters of {device} miss the fast path's packets:",
            plural(*peers, "peer")
        )?;
        writeln!(out, "    capture                 cli overlay datapath --pcap FILE")?;
    } else {
        writeln!(out, "  {}; the kernel carries the packets and counts them:", plural(*peers, "peer"))?;
        writeln!(out, "    packets, bytes, drops   ip -s -s link show {device}")?;
        writeln!(out, "    peers                   bridge fdb show dev {device}")?;
        writeln!(out, "    capture                 tcpdump -i {device} -w FILE")?;
    }
    if traffic.is_empty() {
        return Ok(());
    }
    writeln!(out)?;
    let mut rows = peer_rows(traffic);
    if !knows_drops {
        for row in &mut rows {
            row.pop();
        }
    }
    print_table(out, &rows)
}

/// Prints the settings and counters of the Rust data path.
fn print_engine(out: &mut dyn Write, engine: &Engine) -> io::Result<()> {
    print_settings(out, engine)?;
    writeln!(out)?;
    print_traffic(out, engine)?;
    writeln!(out)?;
    if !has_no_workers(engine) {
        print_syscalls_and_waits(out, engine)?;
        writeln!(out)?;
        print_batch_sizes(out, &engine.total)?;
        writeln!(out)?;
    }
    print_drops(out, &engine.total)?;
    writeln!(out)?;
    print_peers(out, &engine.peers)
}

fn print_settings(out: &mut dyn Write, engine: &Engine) -> io::Result<()> {
    let settings = &engine.settings;
    let spin = match settings.spin_us {
        0 => "never spins".to_owned(),
        us => format!("spins at most {us} us"),
    };
    let cpus = settings.cpus.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    let pinned = if cpus.is_empty() { "not pinned".to_owned() } else { format!("on CPU {cpus}") };
    let check = if settings.source_check { "on" } else { "OFF" };
    let capturing = if engine.capturing { ", a capture is running" } else { "" };
    if has_no_workers(engine) {
        return writeln!(out, "  source check {check}{capturing}");
    }
    let queues = plural(settings.queues, "queue");
    writeln!(out, "  {queues}, {spin}, {pinned}, source check {check}{capturing}")?;
    let Tier { name, reason } = &engine.tier;
    if !name.is_empty() {
        let why = if reason.is_empty() { String::new() } else { format!(": {reason}") };
        writeln!(out, "  carried by {name}{why}")?;
    }
    for feature in &engine.features {
        let note = if feature.note.is_empty() { String::new() } else { format!(" ({})", feature.note) };
        let on = if feature.on { "yes" } else { "no" };
        writeln!(out, "  {:<22} {on}{note}", feature.name)?;
    }
    Ok(())
}

fn print_traffic(out: &mut dyn Write, engine: &Engine) -> io::Result<()> {
    let total = &engine.total;
    let offloaded_row = |traffic: TrafficSnapshot| {
        (traffic.frames > 0 && !has_no_workers(engine)).then_some(("by the kernel", traffic))
    };
    let mut rows = vec![["", "packets", "bytes", "super-frames", "packets each"].map(str::to_owned)];
    let sent = [Some(("sent", total.encap)), offloaded_row(engine.offloaded)];
    let received = [Some(("received", total.decap)), offloaded_row(engine.offloaded_in)];
    for (name, TrafficSnapshot { frames, super_frames, bytes: size }) in
        sent.into_iter().chain(received).flatten()
    {
        rows.push([
            name.to_owned(),
            frames.to_string(),
            bytes(size),
            super_frames.to_string(),
            ratio(frames, super_frames),
        ]);
    }
    print_table(out, &rows)
}

fn print_syscalls_and_waits(out: &mut dyn Write, engine: &Engine) -> io::Result<()> {
    let total = &engine.total;
    let by_workers = [total.encap.since(&engine.offloaded), total.decap.since(&engine.offloaded_in)];
    let packets = by_workers[0].frames.saturating_add(by_workers[1].frames);
    let calls = total.system_calls();
    let Snapshot { tap_reads, tap_writes, sends, injects, receives, polls, .. } = total;
    writeln!(out, "  system calls    {} per packet: {calls} for {packets}", ratio(calls, packets))?;
    writeln!(
        out,
        "                  tap reads {tap_reads}, tap writes {tap_writes}, sends {sends}, injected \
         {injects}, receives {receives}, polls {polls}"
    )?;
    let workers = (engine.workers.len() as u64).max(1);
    let total_worker_ns = engine.uptime_ms.saturating_mul(1_000_000).saturating_mul(workers);
    let share = percent(total.spin_ns, total_worker_ns);
    writeln!(
        out,
        "  spinning        {}, {share} of the time, {} checks",
        format_duration(total.spin_ns),
        total.spins
    )?;
    writeln!(out, "  sleeping        {} times, {} of them ended by a packet", total.polls, total.wakeups)?;
    let Snapshot { answered_arp, answered_nd, too_big_signalled, gso_fallbacks, .. } = total;
    writeln!(
        out,
        "  answered        ARP {answered_arp}, neighbour solicitations {answered_nd}, packets too big \
         {too_big_signalled}"
    )?;
    if *gso_fallbacks > 0 {
        writeln!(
            out,
            "  fallbacks       {gso_fallbacks} large sends that the kernel refused, so overlayd split them"
        )?;
    }
    Ok(())
}

fn print_batch_sizes(out: &mut dyn Write, total: &Snapshot) -> io::Result<()> {
    let mut rows = vec![vec!["batch sizes".to_owned()]];
    rows[0].extend(BUCKET_LABELS.map(str::to_owned));
    for (name, buckets) in [
        ("frames per round of tap reads", total.tap_batch),
        ("datagrams per receive", total.receive_batch),
        ("segments per send", total.segments_per_send),
        ("segments per tap write", total.segments_per_tap_write),
    ] {
        let mut row = vec![name.to_owned()];
        row.extend(buckets.iter().map(ToString::to_string));
        rows.push(row);
    }
    print_table(out, &rows)
}

/// Prints each reason for which packets were dropped, with a hint. A newer overlayd may have reasons without
/// a hint here.
fn print_drops(out: &mut dyn Write, total: &Snapshot) -> io::Result<()> {
    let dropped = total.dropped_total();
    if dropped == 0 {
        return writeln!(out, "  no packet was dropped");
    }
    writeln!(out, "  {} dropped:", plural(dropped, "packet"))?;
    let reasons: Vec<_> = total.drops.iter().filter(|(_, packets)| **packets > 0).collect();
    let name_width = reasons.iter().map(|(name, _)| name.len()).max().unwrap_or_default();
    let width = reasons.iter().map(|(_, packets)| packets.to_string().len()).max().unwrap_or_default();
    for (name, packets) in reasons {
        let hint = DropReason::from_name(name).map_or_default(DropReason::hint);
        let line = format!("    {name:<name_width$}  {packets:>width$}  {hint}");
        writeln!(out, "{}", line.trim_end())?;
    }
    Ok(())
}

fn print_peers(out: &mut dyn Write, peers: &[PeerReport]) -> io::Result<()> {
    writeln!(out, "  {}", plural(peers.len(), "peer"))?;
    if peers.is_empty() { Ok(()) } else { print_table(out, &peer_rows(peers)) }
}

fn peer_rows(peers: &[PeerReport]) -> Vec<Vec<String>> {
    let head = ["", "underlay", "sent", "bytes", "received", "bytes", "dropped"];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    for PeerReport { subnet, underlay, counters, .. } in peers {
        rows.push(vec![
            format!("  {subnet}"),
            underlay.to_string(),
            counters.sent_frames.to_string(),
            bytes(counters.sent_bytes),
            counters.received_frames.to_string(),
            bytes(counters.received_bytes),
            counters.dropped.to_string(),
        ]);
    }
    rows
}

/// Prints rows as aligned columns, indented by two spaces.
fn print_table(out: &mut dyn Write, rows: &[impl AsRef<[String]>]) -> io::Result<()> {
    for line in output::table(rows) {
        writeln!(out, "  {line}")?;
    }
    Ok(())
}

#[cfg(test)]
#[path = "show_tests.rs"]
pub(super) mod tests;
