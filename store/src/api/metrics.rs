//! Renders `/metrics` in the Prometheus text format. The page combines the counters of [`crate::metrics`]
//! with values that are read from the member's state at scrape time.

use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};

use etcd_proto::etcdserverpb::RangeRequest;
use nix::sys::resource::{Resource, UsageWho, getrlimit, getrusage};
use weft_common::metrics::Page;

use super::context::ApiContext;
use crate::client::pem;
use crate::metrics::Metrics;
use crate::os::clock::{now, unix_seconds, wall_clock};
use crate::shared::SharedState;
use crate::shared::stats::PeerStats;
use crate::state_machine::RAISED_WITHOUT_MEMBER;
use crate::state_machine::membership::Member;

/// The key in which `cli backup rotate` records its newest backup. The value begins with the time.
const NEWEST_BACKUP: &str = "/weft/backup";

/// Returns all metrics in the Prometheus text format.
pub(super) fn page(api: &ApiContext) -> String {
    let shared = api.handle.shared();
    let (text, wal_bytes) = shared.metrics.text();
    let mut page = Page { text, prefix: "", gauges: &GAUGES };
    server(&mut page, shared, &shared.metrics);
    page.value("etcd_disk_wal_write_bytes_total", "Bytes written to the raft log.", wal_bytes);
    // etcd's alerts about growth compare the size with this metric, so they need it even without a quota.
    let help = "The size of the v3 keyspace at which writes are rejected, in bytes.";
    page.add("etcd_server_quota_backend_bytes", help, api.keyspace_capacity().map(|bytes| ("", bytes)));
    maintenance(&mut page, api);
    keyspaces(&mut page, shared);
    watches(&mut page, shared);
    peers(&mut page, shared.member_id, &api.peers.stats());
    process(&mut page, shared);
    page.text
}

/// The metrics that are gauges although etcd's names for them end in `_total`.
const GAUGES: [&str; 5] = [
    "etcd_debugging_mvcc_keys_total",
    "etcd_debugging_mvcc_watch_stream_total",
    "etcd_debugging_mvcc_watcher_total",
    "etcd_debugging_mvcc_slow_watcher_total",
    "etcd_debugging_mvcc_pending_events_total",
];

fn server(page: &mut Page, shared: &SharedState, metrics: &Metrics) {
    let leadership = shared.leadership.borrow().0;
    let applied = shared.applied.load(Ordering::Acquire);
    let committed = metrics.committed.load(Ordering::Relaxed).max(applied);
    let (waiting, is_learner) = {
        let me = shared.member_id;
        (shared.waiters.lock().len(), shared.members.borrow().voters.learners.contains(&me))
    };
    let mut gauge = |name: &str, help: &str, number: u64| page.value(name, help, number);
    gauge(
        "etcd_server_has_leader",
        "Whether this member knows of a leader.",
        (leadership.leader != 0).into(),
    );
    gauge("etcd_server_is_leader", "Whether this member is the leader.", leadership.is_leader.into());
    gauge("etcd_server_is_learner", "Whether this member is a learner.", is_learner.into());
    gauge("etcd_server_proposals_committed_total", "Entries of the raft log that are committed.", committed);
    gauge("etcd_server_proposals_applied_total", "Entries of the raft log that are applied.", applied);
    gauge("etcd_server_proposals_pending", "Writes that are waiting for their result.", waiting as u64);
    let labels = format!("{{server_version=\"{}\"}}", shared.reported_version);
    page.add("etcd_server_version", "The version of etcd whose API is served.", [(labels, 1)]);
    let labels = format!("{{server_id=\"{:x}\"}}", shared.member_id);
    page.add("etcd_server_id", "The ID of this member.", [(labels, 1)]);
    let pair =
        |member: &Member| (format!("{{Local=\"{:x}\",Remote=\"{:x}\"}}", shared.member_id, member.id), 1);
    let known: Vec<_> = shared.members.borrow().members.iter().map(pair).collect();
    page.add("etcd_network_known_peers", "The known members, including this one.", known);
    // The cluster version is absent until the members have agreed on it.
    let version = shared.reported_version.cluster_version(&shared.machine.read().membership.version);
    let version =
        version.rsplit_once('.').map(|(major_minor, _)| format!("{{cluster_version=\"{major_minor}\"}}"));
    let help = "The version of etcd whose API all members serve.";
    page.add("etcd_cluster_version", help, version.map(|labels| (labels, 1)));
}

/// Appends the metrics that warn an operator before something fails: disk space, certificate expiry, alarms
/// and backups.
fn maintenance(page: &mut Page, api: &ApiContext) {
    let shared = api.handle.shared();
    let free = *shared.disk.free.lock();
    page.add("weft_store_disk_free_bytes", "Free space on this member's disk.", free.map(|free| ("", free)));
    page.value(
        "weft_store_data_memory_bytes",
        "Memory of the keys, their history and the leases.",
        shared.memory.used(),
    );
    let help = "Memory of the data at which writes that add to it are refused.";
    page.value("weft_store_data_memory_limit_bytes", help, shared.memory.limit());
    let latency = shared.log.write_latency(now()).map(|time| ("", time.as_secs_f64()));
    page.add("weft_store_disk_write_seconds", "Time that this member's disk takes to sync a write.", latency);
    page.value("weft_store_time_seconds", "This member's clock, Unix time.", unix_seconds(wall_clock()));
    let mut expiries = Vec::new();
    for (port, [own, authorities]) in ["client", "peer"].into_iter().zip(&*api.certificates) {
        let read_expiries =
            |file: &Option<PathBuf>| file.as_deref().map_or_default(pem::expiries).into_iter();
        // A chain expires with its earliest certificate, and a CA bundle with its latest.
        expiries.extend(read_expiries(own).min().map(|end| (format!("{{of=\"{port}\"}}"), end)));
        expiries.extend(read_expiries(authorities).max().map(|end| (format!("{{of=\"{port}-ca\"}}"), end)));
    }
    let help = "When each certificate expires, Unix time.";
    page.add("weft_store_certificate_expiry_timestamp_seconds", help, expiries);
    let request = RangeRequest { key: NEWEST_BACKUP.into(), ..RangeRequest::default() };
    let (alarms, selected) = {
        let machine = shared.machine.read();
        (machine.alarms.clone(), machine.keyspace.select(&request))
    };
    page.value("weft_store_alarms", "Alarms of all members.", alarms.iter().count());
    let raised = alarms.iter().map(|(member, kind, text)| {
        let member = if text == RAISED_WITHOUT_MEMBER { 0 } else { member };
        (format!("{{alarm_type=\"{kind}\",server_id=\"{member:x}\"}}"), 1)
    });
    page.add("etcd_debugging_server_alarms", "The alarms that are raised, by type and member.", raised);
    let found = selected
        .ok()
        .and_then(|selected| selected.load(&request).ok())
        .and_then(|found| found.kvs.into_iter().next());
    let saved_s = found
        .and_then(|found| std::str::from_utf8(&found.value).ok()?.split(' ').next()?.parse::<u64>().ok());
    let help = "When `cli backup rotate` saved the newest backup, Unix time; 0 if never.";
    page.value("weft_store_backup_timestamp_seconds", help, saved_s.unwrap_or_default());
}

fn keyspaces(page: &mut Page, shared: &SharedState) {
    let disk = shared.keyspace_usage();
    // Dashboards for etcd 3.3 and earlier use the second name.
    for name in ["etcd_mvcc_db_total_size_in_bytes", "etcd_debugging_mvcc_db_total_size_in_bytes"] {
        page.value(name, "Bytes of the v3 keyspace on disk.", disk.size);
    }
    let help = "Bytes of the v3 keyspace on disk that are in use.";
    page.value("etcd_mvcc_db_total_size_in_use_in_bytes", help, disk.in_use);
    let (revision, compacted, keys, auth_revision, leases, nodes) = {
        let machine = shared.machine.read();
        let keyspace = &machine.keyspace;
        (
            keyspace.revision(),
            keyspace.compacted(),
            keyspace.len(),
            keyspace.users().etcd_revision(),
            keyspace.leases().len(),
            machine.tree.len(),
        )
    };
    page.value("etcd_debugging_mvcc_current_revision", "The revision of the v3 keyspace.", revision);
    page.value("etcd_debugging_mvcc_compact_revision", "The revision of the last compaction.", compacted);
    page.value("etcd_debugging_mvcc_keys_total", "Keys in the v3 keyspace.", keys);
    page.value("etcd_debugging_auth_revision", "The revision of the v3 users and roles.", auth_revision);
    page.value("weft_store_leases", "Leases of the v3 keyspace.", leases);
    page.value("weft_store_v2_nodes", "Keys and directories of the v2 keyspace.", nodes);
    let counts = shared.stats.by_action();
    for (kind, is_read) in [("reads", true), ("writes", false)] {
        let matching = || counts.iter().filter(|(name, _)| name.starts_with("get") == is_read);
        let labels = |name: &str| format!("{{action=\"{name}\"}}");
        let all = matching().map(|(name, [success, fail])| (labels(name), success + fail));
        page.add(&format!("etcd_debugging_store_{kind}_total"), "Requests of the v2 API.", all);
        let failed = matching().map(|(name, [_, fail])| (labels(name), fail));
        let help = "Failed requests of the v2 API.";
        page.add(&format!("etcd_debugging_store_{kind}_failed_total"), help, failed);
    }
    let help = "Keys of the v2 API that have expired.";
    page.value("etcd_debugging_store_expires_total", help, shared.stats.expirations());
    page.value("etcd_debugging_store_watchers", "Watches of the v2 API.", shared.hub.lock().len());
}

fn watches(page: &mut Page, shared: &SharedState) {
    let totals = shared.watches.totals();
    let mut count = |name: &str, help: &str, number: u64| {
        page.value(&format!("etcd_debugging_mvcc_{name}_total"), help, number);
    };
    let read = |count: &AtomicUsize| count.load(Ordering::Relaxed) as u64;
    count("watch_stream", "Streams of watches of the v3 keyspace.", read(&totals.streams));
    count("watcher", "Watches of the v3 keyspace.", read(&totals.watches));
    count("slow_watcher", "Watches that are behind the current revision.", read(&totals.unsynced));
    count("pending_events", "Events that clients have not read yet.", read(&totals.waiting));
    let events = totals.events.load(Ordering::Relaxed);
    count("events", "Events that were queued for watches.", events);
}

fn peers(page: &mut Page, me: u64, peers: &[(u64, std::sync::Arc<PeerStats>)]) {
    let by_pair = |number: fn(&PeerStats) -> u64| {
        peers
            .iter()
            .map(move |(id, stats)| (format!("{{Local=\"{me:x}\",Remote=\"{id:x}\"}}"), number(stats)))
    };
    let connected = by_pair(|stats| stats.is_connected().into());
    page.add("etcd_network_active_peers", "Whether there is a connection to each other member.", connected);
    let lost = by_pair(PeerStats::disconnects);
    page.add("etcd_network_disconnected_peers_total", "Lost connections to each other member.", lost);
    let by_peer = |label: &'static str, number: fn(&PeerStats) -> u64| {
        peers.iter().map(move |(id, stats)| (format!("{{{label}=\"{id:x}\"}}"), number(stats)))
    };
    let help = "Bytes sent to each other member.";
    page.add("etcd_network_peer_sent_bytes_total", help, by_peer("To", PeerStats::sent_bytes));
    let received = by_peer("From", PeerStats::received_bytes);
    page.add("etcd_network_peer_received_bytes_total", "Bytes received from each other member.", received);
    let connected = by_peer("To", |stats| stats.is_connected().into());
    page.add("weft_store_peer_linked", "Whether there is a connection to each other member.", connected);
    let dropped = by_peer("To", PeerStats::failures);
    let help = "Messages that could not be sent to each other member.";
    page.add("etcd_network_peer_sent_failures_total", help, dropped);
    let refused = by_peer("From", PeerStats::refusals);
    let help = "Messages from each other member that could not be read, or arrived too fast to be processed.";
    page.add("etcd_network_peer_received_failures_total", help, refused);
}

/// Appends the process metrics, under the names that all Prometheus client libraries use.
fn process(page: &mut Page, shared: &SharedState) {
    if let Ok(usage) = getrusage(UsageWho::RUSAGE_SELF) {
        let [user, system] = [usage.user_time(), usage.system_time()];
        let hundredths =
            (user.tv_sec() + system.tv_sec()) * 100 + (user.tv_usec() + system.tv_usec()) / 10_000;
        let seconds = format!("{}.{:02}", hundredths / 100, hundredths % 100);
        page.value("process_cpu_seconds_total", "User and system CPU time.", seconds);
    }
    let memory = |field: &str| crate::os::host_memory::status_bytes(field).map(|bytes| ("", bytes));
    page.add("process_resident_memory_bytes", "Resident memory.", memory("VmRSS:"));
    page.add("process_virtual_memory_bytes", "Virtual memory.", memory("VmSize:"));
    let soft_limit = |resource| getrlimit(resource).map(|(soft, _)| ("", soft)).ok();
    let help = "The limit on virtual memory.";
    page.add("process_virtual_memory_max_bytes", help, soft_limit(Resource::RLIMIT_AS));
    let open = std::fs::read_dir("/proc/self/fd").map(|entries| ("", entries.count())).ok();
    // etcd exports each of these two values under two names.
    for name in ["process_open_fds", "os_fd_used"] {
        page.add(name, "Open files.", open);
    }
    for name in ["process_max_fds", "os_fd_limit"] {
        page.add(name, "The limit on open files.", soft_limit(Resource::RLIMIT_NOFILE));
    }
    let help = "When the process started, Unix time.";
    page.value("process_start_time_seconds", help, unix_seconds(shared.started));
}
