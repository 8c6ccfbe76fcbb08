//! The table of all flags of etcd 3.2 to 3.6: default, meaning, and whether this store supports them.

use std::collections::BTreeMap;

use weft_common::flags::{self, Flag, Kind, Parsed};

use super::{ConfigError, Note};
use crate::client::without_login;

/// How the store supports a flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Support {
    /// It works as in etcd.
    Full,
    /// Accepted without effect. The log gives this reason if the flag is used.
    NoEffect(&'static str),
    /// Only the given value is possible; any other is refused with the hint.
    Only(&'static str, &'static str),
    /// Without effect where another flag is given, as in etcd.
    Unless(&'static str),
}

use Support::{Full, NoEffect, Only, Unless};

const PINGS: Support =
    NoEffect("this store never ends a connection for its pings, and finds lost clients by TCP's");

const POLLS: Support = NoEffect("discovery asks every second, within --discovery-request-timeout");

/// Name, kind, default, support, help. Flags without effect need no help.
pub(super) type FlagRow = (&'static str, Kind, &'static str, Support, &'static str);

#[rustfmt::skip]
pub(super) const FLAGS: &[FlagRow] = &[
    ("name", Kind::Value, "default", Full, "Human-readable name of this member."),
    ("data-dir", Kind::Value, "", Full, "Path to the data directory; <name>.etcd if empty."),
    ("wal-dir", Kind::Value, "", Full, "Path to a directory for the raft log, if not below the data directory."),
    ("listen-peer-urls", Kind::Value, "http://localhost:2380", Full, "Comma list of URLs to listen on for members."),
    ("listen-client-urls", Kind::Value, "http://localhost:2379", Full, "Comma list of URLs to listen on for clients; unix://PATH is a Unix socket."),
    ("listen-client-http-urls", Kind::Value, "", Full, "Comma list of more URLs for clients."),
    ("listen-metrics-urls", Kind::Value, "", Full, "Comma list of more URLs that answer /metrics and /health only; http there needs no certificate."),
    ("initial-advertise-peer-urls", Kind::Value, "http://localhost:2380", Full, "Comma list of this member's URLs for the other members."),
    ("advertise-client-urls", Kind::Value, "http://localhost:2379", Full, "Comma list of this member's URLs for clients."),
    ("initial-cluster", Kind::Value, "", Full, "Members of a new cluster, as name=url,name=url; this member alone if empty. With state 'existing': members of the cluster to join."),
    ("discovery", Kind::Value, "", Full, "URL of a directory in another store by which the first members find each other."),
    ("discovery-proxy", Kind::Value, "", Full, "HTTP proxy that leads to --discovery."),
    ("discovery-fallback", Kind::Value, "proxy", Full, "If the cluster is already full: run as a 'proxy', or 'exit'."),
    ("discovery-srv", Kind::Value, "", Full, "Domain whose SRV records name the first members."),
    ("discovery-srv-name", Kind::Value, "", Full, "Suffix of the services in those records."),
    ("discovery-token", Kind::Value, "", Full, "Token under which the first members find each other in the v3 keys of another store."),
    ("discovery-endpoints", Kind::Value, "", Full, "Comma list of that store's client URLs."),
    ("discovery-cacert", Kind::Value, "", Full, "CA that signs that store's certificates, PEM."),
    ("discovery-cert", Kind::Value, "", Full, "Certificate shown to that store, PEM."),
    ("discovery-key", Kind::Value, "", Full, "Key of --discovery-cert, PEM."),
    ("discovery-insecure-transport", Kind::Bool, "true", Full, "Use http for endpoints without a scheme, unless a certificate or CA is given."),
    ("discovery-user", Kind::Value, "", Full, "User in that store: NAME or NAME:PASSWORD."),
    ("discovery-password", Kind::Value, "", Full, "Password of that user."),
    ("discovery-dial-timeout", Kind::Value, "2s", Full, "Timeout for connecting to that store."),
    ("discovery-request-timeout", Kind::Value, "5s", Full, "Timeout for each request to that store."),
    ("proxy", Kind::Value, "off", Full, "'on' or 'readonly': run as a proxy, which forwards clients to the members that --initial-cluster names."),
    ("proxy-dial-timeout", Kind::Value, "1000", Full, "Milliseconds for a proxy's connection to a member."),
    ("proxy-failure-wait", Kind::Value, "5000", Full, "Milliseconds for which a proxy avoids a member that it could not reach."),
    ("proxy-refresh-interval", Kind::Value, "30000", Full, "Milliseconds after which a proxy rereads the list of members."),
    ("initial-cluster-state", Kind::Value, "new", Full, "'new', or 'existing' for a member that was added to a running cluster."),
    ("initial-cluster-token", Kind::Value, "etcd-cluster", Full, "Token that goes into the ids of a new cluster."),
    ("heartbeat-interval", Kind::Value, "100", Full, "Milliseconds between a leader's heartbeats."),
    ("election-timeout", Kind::Value, "1000", Full, "Milliseconds without a leader before an election."),
    ("snapshot-count", Kind::Value, "100000", Full, "Applied entries after which the log is compacted."),
    ("experimental-corrupt-check-time", Kind::Value, "10s", Full, "Time between comparisons of the members' states, such as 1m; 0 for none."),
    ("max-request-bytes", Kind::Value, "1572864", Full, "Largest request to the v3 API, in bytes."),
    ("bcrypt-cost", Kind::Value, "10", Full, "How expensive it is to hash a user's password, from 4 to 31: each step doubles it."),
    ("auth-token", Kind::Value, "simple", Full, "'simple', or JSON web tokens: jwt,sign-method=RS256,priv-key=FILE,pub-key=FILE,ttl=5m."),
    ("auth-token-ttl", Kind::Value, "300", Full, "Seconds after which an unused token expires."),
    ("max-txn-ops", Kind::Value, "128", Full, "Most operations in one transaction of the v3 API."),
    ("stalled-client-timeout", Kind::Value, "20s", Full, "How long a client may pause in reading an answer, from 20s to 1h. Otherwise it must read 256 KiB a second."),
    ("enable-v2", Kind::Bool, "true", Full, "Serve the v2 API."),
    ("v2-deprecation", Kind::Value, "not-yet", Full, "'not-yet'; 'write-only', 'write-only-drop-data' and 'gone' mean --enable-v2=false."),
    ("enable-grpc-gateway", Kind::Bool, "true", Full, "Serve the v3 API as JSON too, below /v3."),
    ("experimental-watch-progress-notify-interval", Kind::Value, "10m", Full, "Time between progress notifications, for v3 watches that ask for them."),
    ("mirror-overlay", Kind::Value, "", Full, "Prefix of a flannel network whose keys are kept equal in the v2 and the v3 keyspace."),
    ("cert-file", Kind::Value, "", Full, "Certificate shown to clients, PEM."),
    ("key-file", Kind::Value, "", Full, "Key of --cert-file, PEM."),
    ("trusted-ca-file", Kind::Value, "", Full, "CA that signs clients' certificates, PEM."),
    ("client-cert-auth", Kind::Bool, "false", Full, "Demand a certificate from clients."),
    ("host-whitelist", Kind::Value, "", Full, "Comma list of more host names by which web pages may reach http URLs of a loopback address; '*' for any."),
    ("cors", Kind::Value, "", Full, "Comma list of sites whose web pages may read answers, such as https://example.com; '*' for all."),
    ("client-crl-file", Kind::Value, "", Full, "List of clients' certificates that were revoked, PEM or DER."),
    ("client-cert-allowed-hostname", Kind::Value, "", Full, "Comma list of host names: clients' certificates must be valid for one."),
    ("auto-tls", Kind::Bool, "false", Unless("cert-file"), "Make a self-signed certificate for clients, unless --cert-file is given."),
    ("cipher-suites", Kind::Value, "", Full, "Comma list of cipher suites of TLS 1.2 that may be used."),
    ("tls-min-version", Kind::Value, "TLS1.2", Full, "Oldest version allowed: 'TLS1.2' or 'TLS1.3'."),
    ("tls-max-version", Kind::Value, "", Full, "Newest version allowed: 'TLS1.2' or 'TLS1.3'."),
    ("ca-file", Kind::Value, "", Full, "Deprecated: --trusted-ca-file and --client-cert-auth together."),
    ("peer-cert-file", Kind::Value, "", Full, "Certificate shown to members, PEM."),
    ("peer-key-file", Kind::Value, "", Full, "Key of --peer-cert-file, PEM."),
    ("peer-trusted-ca-file", Kind::Value, "", Full, "CA that signs members' certificates, PEM."),
    ("peer-client-cert-auth", Kind::Bool, "false", Full, "Demand a certificate from members; always so with https."),
    ("peer-crl-file", Kind::Value, "", Full, "List of members' certificates that were revoked, PEM or DER."),
    ("peer-cert-allowed-cn", Kind::Value, "", Full, "Comma list of common names: members' certificates must have one."),
    ("peer-client-cert-file", Kind::Value, "", Full, "Certificate shown to members that are dialled, PEM; --peer-cert-file if empty."),
    ("peer-client-key-file", Kind::Value, "", Full, "Key of --peer-client-cert-file, PEM."),
    ("peer-cert-allowed-hostname", Kind::Value, "", Full, "Comma list of host names: members' certificates must be valid for one."),
    ("peer-auto-tls", Kind::Bool, "false", Unless("peer-cert-file"), "Encrypt between members with self-signed certificates, which are not verified, unless --peer-cert-file is given."),
    ("self-signed-cert-validity", Kind::Value, "1", Full, "Years for which the certificates of --auto-tls and --peer-auto-tls are good."),
    ("peer-ca-file", Kind::Value, "", Full, "Deprecated: --peer-trusted-ca-file and --peer-client-cert-auth together."),
    ("log-level", Kind::Value, "info", Full, "error, warn, info, debug or trace, or a tracing filter."),
    ("log-format", Kind::Value, "text", Full, "'text' or 'json'."),
    ("log-output", Kind::Value, "default", Full, "'default' (standard error), 'stderr' or 'stdout'."),
    ("debug", Kind::Bool, "false", Full, "Log at level debug."),
    ("version", Kind::Bool, "false", Full, "Print the version and exit."),

    ("max-snapshots", Kind::Value, "5", NoEffect("this store keeps one image of its state and no older ones"), ""),
    ("max-wals", Kind::Value, "5", NoEffect("the raft log recycles its files by itself"), ""),
    ("strict-reconfig-check", Kind::Bool, "true", Full, "Refuse to remove a member when too few of the others are connected to go on."),
    ("experimental-max-learners", Kind::Value, "", Full, "Most members that may wait to be promoted; no limit if empty."),
    ("pre-vote", Kind::Bool, "true", NoEffect("pre-vote is always on"), ""),
    ("initial-election-tick-advance", Kind::Bool, "true", NoEffect("elections start as raft draws them"), ""),
    ("metrics", Kind::Value, "basic", NoEffect("all metrics are always served"), ""),
    ("logger", Kind::Value, "", NoEffect("use --log-format to choose between text and json"), ""),
    ("log-outputs", Kind::Value, "", Full, "Comma list of 'stderr', 'stdout' and files, instead of --log-output."),
    ("log-package-levels", Kind::Value, "", NoEffect("use --log-level with a filter such as info,raft=debug"), ""),
    ("quota-backend-bytes", Kind::Value, "0", Full, "Size limit of the v3 keyspace on disk, in bytes; 0 for none."),
    ("auto-compaction-retention", Kind::Value, "0", Full, "How much v3 history is kept: hours, a duration such as 5m, or revisions; 0 keeps all."),
    ("auto-compaction-mode", Kind::Value, "periodic", Full, "'periodic' or 'revision': what --auto-compaction-retention counts."),
    ("experimental-enable-lease-checkpoint", Kind::Bool, "false", Full, "Leases keep their remaining time when the leader changes or all members restart."),
    ("feature-gates", Kind::Value, "", Full, "LeaseCheckpoint=true does the same; other gates have no effect."),
    ("grpc-keepalive-min-time", Kind::Value, "5s", PINGS, ""),
    ("grpc-keepalive-interval", Kind::Value, "2h", PINGS, ""),
    ("grpc-keepalive-timeout", Kind::Value, "20s", PINGS, ""),
    ("discovery-keepalive-time", Kind::Value, "2s", POLLS, ""),
    ("discovery-keepalive-timeout", Kind::Value, "6s", POLLS, ""),

    ("discovery-insecure-skip-tls-verify", Kind::Bool, "false", Full, "Take any certificate from --discovery-endpoints."),
    ("experimental-enable-v2v3", Kind::Value, "", Only("", "the v2 API has keys of its own"), "Not supported."),
    ("experimental-peer-skip-client-san-verification", Kind::Bool, "false", Full, "Take any certificate of the peers' CA from a member that connects, whichever host it names."),
    ("proxy-write-timeout", Kind::Value, "5000", NoEffect("TCP finds members that take nothing"), ""),
    ("proxy-read-timeout", Kind::Value, "0", NoEffect("watches may wait for any time"), ""),
    ("enable-pprof", Kind::Bool, "false", NoEffect("there is no Go profiler in it; use perf"), ""),
    ("force-new-cluster", Kind::Bool, "false", Full, "Once: makes this member the only one, with all its data, after a majority of the members is lost."),
    ("config-file", Kind::Value, "", Full, "File with all settings, in YAML; other flags and the environment are ignored then."),
];

/// Flags that etcd ignores with a warning, and whether they take a value.
const IGNORED: &[(&str, bool)] = &[
    ("cluster-active-size", true),
    ("cluster-remove-delay", true),
    ("cluster-sync-interval", true),
    ("config", true),
    ("force", false),
    ("max-result-buffer", true),
    ("max-retry-attempts", true),
    ("peer-heartbeat-interval", true),
    ("peer-election-timeout", true),
    ("retry-interval", true),
    ("snapshot", false),
    ("v", false),
    ("vv", false),
];

/// Flags of etcd 3.4 to 3.6 for parts that this store has not, or has otherwise, and whether they take a value. Those of 3.6 were called
/// `experimental-` before.
const WITHOUT_EFFECT: &[(&str, bool)] = &[
    ("backend-batch-interval", true),
    ("backend-batch-limit", true),
    ("backend-bbolt-freelist-type", true),
    ("bootstrap-defrag-threshold-megabytes", true),
    ("client-cert-file", true),
    ("client-key-file", true),
    ("compact-hash-check-enabled", false),
    ("compact-hash-check-time", true),
    ("compaction-batch-limit", true),
    ("compaction-sleep-interval", true),
    ("distributed-tracing-address", true),
    ("distributed-tracing-instance-id", true),
    ("distributed-tracing-sampling-rate", true),
    ("distributed-tracing-service-name", true),
    ("downgrade-check-time", true),
    ("enable-distributed-tracing", false),
    ("enable-lease-checkpoint-persist", false),
    ("enable-log-rotation", false),
    ("initial-corrupt-check", false),
    ("log-rotation-config-json", true),
    ("max-concurrent-streams", true),
    ("memory-mlock", false),
    ("raft-read-timeout", true),
    ("raft-write-timeout", true),
    ("snapshot-catchup-entries", true),
    ("socket-reuse-address", false),
    ("socket-reuse-port", false),
    ("stop-grpc-service-on-defrag", false),
    ("txn-mode-write-with-shared-buffer", false),
    ("unsafe-no-fsync", false),
    ("wait-cluster-ready-timeout", true),
    ("warning-apply-duration", true),
    ("warning-unary-request-duration", true),
];
/// The prefix of etcd's flags before they become stable.
const NEW: &str = "experimental-";
/// Flags of ours that have lost that in etcd 3.6.
const SETTLED: [&str; 5] = [
    "corrupt-check-time",
    "enable-lease-checkpoint",
    "max-learners",
    "peer-skip-client-san-verification",
    "watch-progress-notify-interval",
];

/// Flags whose value is a duration.
const DURATIONS: [&str; 6] = [
    "corrupt-check-time",
    "discovery-dial-timeout",
    "discovery-keepalive-time",
    "discovery-keepalive-timeout",
    "discovery-request-timeout",
    "watch-progress-notify-interval",
];

/// Flags whose value may be a password.
const SECRETS: [&str; 2] = ["discovery-password", "discovery-user"];

/// How the names of the flags begin without which the store lets in more clients or members.
const GUARDING: [&str; 8] = [
    "ca-file",
    "client-cert-allowed-",
    "client-cert-auth",
    "client-crl-file",
    "peer-ca-file",
    "peer-cert-allowed-",
    "peer-client-cert-auth",
    "peer-crl-file",
];
/// The flags that say who the other members are.
const CLUSTER_SOURCES: [&str; 4] = ["discovery", "discovery-endpoints", "discovery-srv", "initial-cluster"];
/// The flags that keep a new member from founding a cluster.
const NOT_FOUNDING: [&str; 2] = ["initial-cluster-state", "proxy"];

fn settled(name: &str) -> &str {
    name.strip_prefix(NEW).unwrap_or(name)
}

/// The value of a flag as others may see it.
pub(super) fn shown(name: &str, value: &str) -> String {
    if SECRETS.contains(&name) { "***".to_owned() } else { without_login(value) }
}

/// A command line as others may see it: without passwords.
pub(crate) fn without_secrets(words: impl Iterator<Item = String>) -> Vec<String> {
    let mut previous = String::new();
    let hide = |word: String| {
        let flag = std::mem::replace(&mut previous, word.trim_start_matches('-').to_owned());
        match word.split_once('=') {
            Some((name, value)) if name.starts_with('-') && !SECRETS.contains(&&*flag) => {
                format!("{name}={}", shown(name.trim_start_matches('-'), value))
            }
            _ => shown(&flag, &word),
        }
    };
    words.map(hide).collect()
}

/// The first flag that `wanted` changes and `used` lacks, if the store is open without it, or a member that `is_new` founds a cluster.
pub(super) fn lost_decision(wanted: &Parsed, used: &Parsed, is_new: bool) -> Option<&'static str> {
    let changed = |parsed: &Parsed| -> Vec<&'static str> {
        let is_changed =
            |&&(name, _, default, ..): &&FlagRow| parsed.value(name).is_some_and(|it| !same(it, default));
        FLAGS.iter().filter(is_changed).map(|(name, ..)| *name).collect()
    };
    let used = changed(used);
    let has_source = used.iter().any(|name| CLUSTER_SOURCES.contains(name));
    let is_needed = |name: &&str| {
        GUARDING.iter().any(|start| name.starts_with(start))
            || is_new && (NOT_FOUNDING.contains(name) || CLUSTER_SOURCES.contains(name) && !has_source)
    };
    changed(wanted).into_iter().filter(|name| !used.contains(name)).find(is_needed)
}

/// The environment, with the variables of [`SETTLED`] under the names that the table has. If both are set, the newer name counts.
pub(super) fn with_settled_variables(env: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let mut env = env.clone();
    for name in SETTLED.map(|name| name.to_uppercase().replace('-', "_")) {
        if let Some(value) = env.remove(&format!("ETCD_{name}")).filter(|value| !value.is_empty()) {
            env.insert(format!("ETCD_EXPERIMENTAL_{name}"), value);
        }
    }
    env
}

/// Whether there is such a flag, also one without effect.
pub(super) fn is_known(name: &str) -> bool {
    FLAGS.iter().any(|(known, ..)| *known == name) || SETTLED.contains(&name) || ignored(name).is_some()
}

/// Whether a flag takes a duration such as `1m`.
pub(super) fn is_duration(name: &str) -> bool {
    DURATIONS.contains(&settled(name))
}

/// Whether the next word is the value of this flag if there is no `=`. Not for a flag that does not exist.
pub(crate) fn takes_value(name: &str) -> bool {
    let row = FLAGS.iter().find(|(known, ..)| settled(known) == settled(name));
    row.map_or_else(
        || ignored(name).is_some_and(|(takes_value, _)| takes_value),
        |(_, kind, ..)| *kind != Kind::Bool,
    )
}

/// The table in the form that the parser reads.
pub(super) fn flags() -> Vec<Flag> {
    FLAGS.iter().map(|&(name, kind, default, _, help)| Flag { name, kind, default, help }).collect()
}

/// The names of all flags of etcd that do nothing here, sorted.
pub(super) fn without_effect() -> Vec<&'static str> {
    let parsed =
        FLAGS.iter().filter(|(.., support, _)| matches!(support, NoEffect(_))).map(|(name, ..)| *name);
    let mut names: Vec<&str> = parsed.chain(WITHOUT_EFFECT.iter().map(|(name, _)| *name)).collect();
    names.sort_unstable();
    names
}

/// Whether this variable is that of a flag which [`without_ignored`] takes out.
pub(super) fn is_ignored(variable: &str) -> bool {
    let flag = variable.strip_prefix("ETCD_").unwrap_or(variable).to_lowercase().replace('_', "-");
    ignored(&flag).is_some()
}

/// Whether a flag that is taken out has a value, and the note for it. `None` for all others.
fn ignored(name: &str) -> Option<(bool, String)> {
    if let Some((_, takes_value)) = IGNORED.iter().find(|(known, _)| *known == name) {
        return Some((*takes_value, format!("flag \"-{name}\" is no longer supported - ignoring.")));
    }
    let settled = settled(name);
    let (_, takes_value) = WITHOUT_EFFECT.iter().find(|(known, _)| *known == settled)?;
    let why = if settled.contains("log-rotation") {
        "rotate the files of --log-outputs with logrotate and its copytruncate, or they grow without end"
    } else if settled == "enable-lease-checkpoint-persist" {
        "with --experimental-enable-lease-checkpoint, checkpoints always outlast a restart, as in etcd 3.6"
    } else {
        "this store has no such part"
    };
    Some((*takes_value, format!("--{name} has no effect: {why}")))
}

/// Takes out the flags that etcd itself ignores and those without effect here, with a note for each.
pub(super) fn without_ignored(args: &[String]) -> (Vec<String>, Vec<Note>) {
    let (mut kept, mut notes) = (Vec::new(), Vec::new());
    let mut words = args.iter();
    while let Some(word) = words.next() {
        let body = word.strip_prefix("--").or_else(|| word.strip_prefix('-')).unwrap_or_default();
        let (name, inline) = body.split_once('=').map_or((body, false), |(name, _)| (name, true));
        let Some((takes_value, note)) = ignored(name) else {
            kept.push(if SETTLED.contains(&name) {
                word.replacen(name, &format!("{NEW}{name}"), 1)
            } else if ["experimental-v2-deprecation", "experimental-feature-gates"].contains(&name) {
                // Released builds took these spellings too.
                word.replacen(NEW, "", 1)
            } else {
                word.clone()
            });
            continue;
        };
        if takes_value && !inline {
            words.next();
        }
        notes.push(Note::Warn(note));
    }
    (kept, notes)
}

/// Refuses what is not supported and notes what has no effect.
pub(super) fn check_support(parsed: &Parsed) -> Result<Vec<Note>, ConfigError> {
    let mut notes = Vec::new();
    for &(name, _, default, support, _) in FLAGS {
        let Some(value) = parsed.value(name).filter(|_| parsed.given(name).is_some()) else { continue };
        match support {
            NoEffect(why) if value == default => {
                notes.push(Note::Info(format!("--{name} has no effect: {why}")));
            }
            NoEffect(why) => notes.push(Note::Warn(format!("--{name}={value} has no effect: {why}"))),
            Only(allowed, _) if same(value, allowed) => {}
            Unless(other) if !same(value, "false") && parsed.value(other).is_some() => {
                notes.push(Note::Warn(format!("--{name} has no effect: --{other} is given")));
            }
            Full | Unless(_) => {}
            Only(_, hint) => return Err(ConfigError::Unsupported { name, hint }),
        }
    }
    Ok(notes)
}

/// Equal as text, or as booleans in any spelling.
fn same(value: &str, allowed: &str) -> bool {
    let bool = flags::parse_bool;
    value == allowed || (bool(value).is_some() && bool(value) == bool(allowed))
}

#[cfg(test)]
#[path = "table_tests.rs"]
mod tests;
