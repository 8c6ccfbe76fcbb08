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
    /// Only the value in the first field is supported. Any other is rejected with the hint in the second
    /// field.
    Only(&'static str, &'static str),
    /// The flag has no effect if the named flag is also set, as in etcd.
    Unless(&'static str),
}

use Support::{Full, NoEffect, Only, Unless};

const PINGS: Support = NoEffect(
    "this store never closes a connection for sending pings, and detects dead clients with TCP keepalive",
);

const POLLS: Support =
    NoEffect("discovery polls every second, with --discovery-request-timeout as its timeout");

/// A flag's name, kind, default, support level and help text. Flags without effect need no help text.
pub(super) type FlagRow = (&'static str, Kind, &'static str, Support, &'static str);

#[rustfmt::skip]
pub(super) const FLAGS: &[FlagRow] = &[
    ("name", Kind::Value, "default", Full, "Human-readable name of this member."),
    ("data-dir", Kind::Value, "", Full, "Path to the data directory; <name>.etcd if empty."),
    ("wal-dir", Kind::Value, "", Full,
        "Path to a directory for the raft log, if not below the data directory."),
    ("listen-peer-urls", Kind::Value, "http://localhost:2380", Full,
        "Comma-separated list of URLs to listen on for peer traffic."),
    ("listen-client-urls", Kind::Value, "http://localhost:2379", Full,
        "Comma-separated list of URLs to listen on for clients; unix://PATH is a Unix socket."),
    ("listen-client-http-urls", Kind::Value, "", Full,
        "Comma-separated list of additional URLs to listen on for clients."),
    ("listen-metrics-urls", Kind::Value, "", Full,
        "Comma-separated list of additional URLs that serve only /metrics and the health checks. http URLs \
         need no certificate."),
    ("initial-advertise-peer-urls", Kind::Value, "http://localhost:2380", Full,
        "Comma-separated list of peer URLs to advertise to the other members."),
    ("advertise-client-urls", Kind::Value, "http://localhost:2379", Full,
        "Comma-separated list of URLs to advertise to clients."),
    ("initial-cluster", Kind::Value, "", Full,
        "Members of a new cluster, as name=url,name=url; this member \
        alone if empty. With state 'existing': members of the cluster to join."),
    ("discovery", Kind::Value, "", Full,
        "URL for v2 discovery: a directory in another store where the initial members register."),
    ("discovery-proxy", Kind::Value, "", Full, "HTTP proxy for reaching the --discovery URL."),
    ("discovery-fallback", Kind::Value, "proxy", Full,
        "Action if discovery finds the cluster full: 'proxy' or 'exit'."),
    ("discovery-srv", Kind::Value, "", Full, "DNS domain whose SRV records list the initial members."),
    ("discovery-srv-name", Kind::Value, "", Full, "Suffix of the SRV service name for --discovery-srv."),
    ("discovery-token", Kind::Value, "", Full,
        "Token for v3 discovery. The initial members register under it in another store, the discovery \
         store."),
    ("discovery-endpoints", Kind::Value, "", Full,
        "Comma-separated list of the discovery store's client URLs."),
    ("discovery-cacert", Kind::Value, "", Full, "CA certificate (PEM) for verifying the discovery store."),
    ("discovery-cert", Kind::Value, "", Full, "Client certificate (PEM) for the discovery store."),
    ("discovery-key", Kind::Value, "", Full, "Private key (PEM) for --discovery-cert."),
    ("discovery-insecure-transport", Kind::Bool, "true", Full,
        "Use http for endpoints without a scheme, unless a certificate or CA is given."),
    ("discovery-user", Kind::Value, "", Full, "User for the discovery store, as NAME or NAME:PASSWORD."),
    ("discovery-password", Kind::Value, "", Full, "Password for --discovery-user."),
    ("discovery-dial-timeout", Kind::Value, "2s", Full, "Timeout for connecting to the discovery store."),
    ("discovery-request-timeout", Kind::Value, "5s", Full,
        "Timeout for each request to the discovery store."),
    ("proxy", Kind::Value, "off", Full,
        "'on' or 'readonly': run as a proxy, which forwards clients to the members that --initial-cluster \
         names."),
    ("proxy-dial-timeout", Kind::Value, "1000", Full,
        "Timeout in milliseconds for a proxy to connect to a member."),
    ("proxy-failure-wait", Kind::Value, "5000", Full,
        "Milliseconds for which a proxy avoids a member that it could not reach."),
    ("proxy-refresh-interval", Kind::Value, "30000", Full,
        "Milliseconds after which a proxy rereads the list of members."),
    ("initial-cluster-state", Kind::Value, "new", Full,
        "'new', or 'existing' for a member that was added to a running cluster."),
    ("initial-cluster-token", Kind::Value, "etcd-cluster", Full,
        "Token from which the IDs of a new cluster are derived."),
    ("heartbeat-interval", Kind::Value, "100", Full, "Milliseconds between a leader's heartbeats."),
    ("election-timeout", Kind::Value, "1000", Full, "Milliseconds without a leader before an election."),
    ("snapshot-count", Kind::Value, "10000", Full,
        "Number of applied entries after which the Raft log is compacted."),
    ("experimental-corrupt-check-time", Kind::Value, "10s", Full,
        "Interval between corruption checks, which compare the members' states, such as 1m. 0 disables \
         them."),
    ("max-request-bytes", Kind::Value, "1572864", Full, "Maximum size of a v3 request, in bytes."),
    ("bcrypt-cost", Kind::Value, "10", Full,
        "Cost of hashing a password with bcrypt, from 4 to 31. Each step doubles it."),
    ("auth-token", Kind::Value, "simple", Full,
        "Token type: 'simple', or JSON web tokens: jwt,sign-method=RS256,priv-key=FILE,pub-key=FILE,ttl=5m."),
    ("auth-token-ttl", Kind::Value, "300", Full, "Seconds after which an unused token expires."),
    ("max-txn-ops", Kind::Value, "128", Full, "Maximum number of operations in a v3 transaction."),
    ("max-concurrent-streams", Kind::Value, "0", Full,
        "Maximum number of HTTP/2 streams on one client \
        connection. 0 chooses a limit from the available memory."),
    ("stalled-client-timeout", Kind::Value, "20s", Full,
        "How long a client may pause while reading a \
        response, from 20s to 1h. Apart from pauses, it must read at least 256 KiB/s."),
    ("enable-v2", Kind::Bool, "true", Full, "Serve the v2 API."),
    ("v2-deprecation", Kind::Value, "not-yet", Full,
        "Deprecation stage of the v2 API. 'not-yet' keeps it; \
        'write-only', 'write-only-drop-data' and 'gone' imply --enable-v2=false."),
    ("enable-grpc-gateway", Kind::Bool, "true", Full, "Serve the v3 API as JSON too, below /v3."),
    ("experimental-watch-progress-notify-interval", Kind::Value, "10m", Full,
        "Time between progress notifications, for v3 watches that ask for them."),
    ("reported-version", Kind::Value, "", Full,
        "Version of etcd to report to clients, such as 3.6.5, if they \
        refuse the default. It does not change how requests are served."),
    ("mirror-overlay", Kind::Value, "", Full,
        "Key prefix of a flannel network to mirror between the v2 and v3 keyspaces."),
    ("cert-file", Kind::Value, "", Full, "Server certificate (PEM) for client connections."),
    ("key-file", Kind::Value, "", Full, "Private key (PEM) for --cert-file."),
    ("trusted-ca-file", Kind::Value, "", Full,
        "CA certificate (PEM) for verifying client certificates. Clients \
        then need one, even with --client-cert-auth=false."),
    ("allow-clients-without-cert", Kind::Bool, "false", Full,
        "Admit all clients despite --trusted-ca-file, as etcd 3.2 does. \
        It has no effect if another flag requires a certificate."),
    ("client-cert-auth", Kind::Bool, "false", Full,
        "Require a certificate from clients, and use its common name as their user name."),
    ("host-whitelist", Kind::Value, "", Full,
        "Comma-separated list of additional host names that browsers \
        may use to reach http URLs; '*' for any. Without it, only URLs on a loopback address check the \
        name."),
    ("cors", Kind::Value, "", Full,
        "Comma-separated list of allowed CORS origins, such as https://example.com; '*' for all."),
    ("client-crl-file", Kind::Value, "", Full,
        "Certificate revocation list (PEM or DER). Clients must present a certificate that it does not \
         list."),
    ("client-cert-allowed-hostname", Kind::Value, "", Full,
        "Comma-separated list of host names. Clients must present a certificate that is valid for one of \
         them."),
    ("auto-tls", Kind::Bool, "false", Unless("cert-file"),
        "Generate a self-signed certificate for client connections, unless --cert-file is given."),
    ("cipher-suites", Kind::Value, "", Full, "Comma-separated list of allowed TLS 1.2 cipher suites."),
    ("tls-min-version", Kind::Value, "TLS1.2", Full, "Minimum TLS version: 'TLS1.2' or 'TLS1.3'."),
    ("tls-max-version", Kind::Value, "", Full, "Maximum TLS version: 'TLS1.2' or 'TLS1.3'."),
    ("ca-file", Kind::Value, "", Full,
        "Deprecated. Equivalent to --trusted-ca-file with --client-cert-auth."),
    ("peer-cert-file", Kind::Value, "", Full, "Certificate (PEM) for peer connections."),
    ("peer-key-file", Kind::Value, "", Full, "Private key (PEM) for --peer-cert-file."),
    ("peer-trusted-ca-file", Kind::Value, "", Full, "CA certificate (PEM) for verifying peer certificates."),
    ("peer-client-cert-auth", Kind::Bool, "false", Full,
        "Require a certificate from peers. This is always on with https and --peer-trusted-ca-file."),
    ("peer-crl-file", Kind::Value, "", Full,
        "Certificate revocation list (PEM or DER) for peer certificates."),
    ("peer-cert-allowed-cn", Kind::Value, "", Full,
        "Comma-separated list of common names. A peer certificate must have one of them."),
    ("peer-client-cert-file", Kind::Value, "", Full,
        "Client certificate (PEM) for outgoing peer connections. Defaults to --peer-cert-file."),
    ("peer-client-key-file", Kind::Value, "", Full, "Private key (PEM) for --peer-client-cert-file."),
    ("peer-cert-allowed-hostname", Kind::Value, "", Full,
        "Comma-separated list of host names. A peer certificate must be valid for one of them."),
    ("peer-auto-tls", Kind::Bool, "false", Unless("peer-cert-file"),
        "Encrypt peer traffic with self-signed \
        certificates, which are not verified. Ignored if --peer-cert-file is given."),
    ("self-signed-cert-validity", Kind::Value, "1", Full,
        "Validity in years of the certificates that --auto-tls and --peer-auto-tls generate."),
    ("peer-ca-file", Kind::Value, "", Full,
        "Deprecated. Equivalent to --peer-trusted-ca-file with --peer-client-cert-auth."),
    ("log-level", Kind::Value, "info", Full,
        "Log level: error, warn, info, debug or trace, or a tracing filter."),
    ("log-format", Kind::Value, "text", Full, "Log format: 'text' or 'json'."),
    ("log-output", Kind::Value, "default", Full,
        "Log destination: 'default' (standard error), 'stderr' or 'stdout'."),
    ("audit-log-file", Kind::Value, "", Full,
        "File that gets one JSON line for each write, and each change of users or members."),
    ("experimental-warning-apply-duration", Kind::Value, "100ms", Full,
        "Log a request that takes longer to execute, including a read's wait for the quorum."),
    ("experimental-warning-unary-request-duration", Kind::Value, "300ms", Full,
        "Log a request that takes longer in all. Watches and waits for locks are never logged."),
    ("debug", Kind::Bool, "false", Full, "Log at level debug."),
    ("version", Kind::Bool, "false", Full, "Print the version and exit."),

    ("max-snapshots", Kind::Value, "5", NoEffect("this store keeps only the latest checkpoint of its \
        state"), ""),
    ("max-wals", Kind::Value, "5", NoEffect("the raft log recycles its files by itself"), ""),
    ("strict-reconfig-check", Kind::Bool, "true", Full,
        "Refuse to remove a member if too few of the others are connected to keep a quorum."),
    ("experimental-max-learners", Kind::Value, "", Full, "Maximum number of learners; no limit if empty."),
    ("pre-vote", Kind::Bool, "true", NoEffect("pre-vote is always on"), ""),
    ("initial-election-tick-advance", Kind::Bool, "true", NoEffect("elections always start after Raft's \
        randomized timeout"), ""),
    ("metrics", Kind::Value, "basic", NoEffect("all metrics are always served"), ""),
    ("logger", Kind::Value, "", NoEffect("use --log-format to choose between text and json"), ""),
    ("log-outputs", Kind::Value, "", Full,
        "Comma-separated list of log destinations: 'stderr', 'stdout' or file paths. Overrides \
         --log-output."),
    ("log-package-levels", Kind::Value, "", NoEffect("use --log-level with a filter such as \
        info,raft=debug"), ""),
    ("quota-backend-bytes", Kind::Value, "0", Full,
        "Size limit of the v3 keyspace on disk, in bytes; 0 for none."),
    ("auto-compaction-retention", Kind::Value, "0", Full,
        "How much v3 history is kept: hours, a duration such as 5m, or revisions; 0 keeps all."),
    ("auto-compaction-mode", Kind::Value, "periodic", Full,
        "Interpret --auto-compaction-retention as a time ('periodic') or as a number of revisions \
         ('revision')."),
    ("experimental-enable-lease-checkpoint", Kind::Bool, "false", Full,
        "Preserve the remaining TTL of leases when the leader changes or all members restart."),
    ("feature-gates", Kind::Value, "", Full,
        "LeaseCheckpoint=true is equivalent to --experimental-enable-lease-checkpoint. \
         SetMemberLocalAddr=true makes this member always connect to its peers from its advertised IP \
         address. Other gates have no effect."),
    ("grpc-keepalive-min-time", Kind::Value, "5s", PINGS, ""),
    ("grpc-keepalive-interval", Kind::Value, "2h", PINGS, ""),
    ("grpc-keepalive-timeout", Kind::Value, "20s", PINGS, ""),
    ("discovery-keepalive-time", Kind::Value, "2s", POLLS, ""),
    ("discovery-keepalive-timeout", Kind::Value, "6s", POLLS, ""),

    ("discovery-insecure-skip-tls-verify", Kind::Bool, "false", Full,
        "Skip verifying the certificate of the discovery store."),
    ("experimental-enable-v2v3", Kind::Value, "", Only("", "the v2 API has a separate keyspace"),
        "Not supported."),
    ("experimental-peer-skip-client-san-verification", Kind::Bool, "false", Full,
        "Accept any certificate signed by the peer CA from a connecting member, without checking its SANs."),
    ("proxy-write-timeout", Kind::Value, "5000", NoEffect("unresponsive members are detected at the TCP \
        level"), ""),
    ("proxy-read-timeout", Kind::Value, "0", NoEffect("watches may wait indefinitely"), ""),
    ("enable-pprof", Kind::Bool, "false", NoEffect("this store has no Go profiler; use perf"), ""),
    ("extra-peer-urls", Kind::Value, "", Full,
        "Peer URLs to try before those in the member list, as name=url,name=url. \
        Use it to regain quorum after most members have changed their addresses."),
    ("force-new-cluster", Kind::Bool, "false", Full,
        "Recover from quorum loss by making this member the only one, with all its data. Use it for one \
         start only."),
    ("config-file", Kind::Value, "", Full,
        "YAML configuration file. If it is set, other flags and the environment are ignored."),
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

/// The flags of etcd 3.4 to 3.6 for features that this store lacks or implements differently, and whether
/// each takes a value. They are also recognized with the `experimental-` prefix that some had before 3.6.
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
];
/// The flags of [`WITHOUT_EFFECT`] that configure etcd's corruption checks.
const CORRUPTION_CHECKS: [&str; 3] =
    ["compact-hash-check-enabled", "compact-hash-check-time", "initial-corrupt-check"];
/// The reason why the flags and feature gates of etcd's corruption checks have no effect.
pub(super) const OWN_CHECK: &str =
    "members already compare their data periodically, unless --corrupt-check-time is 0";
/// The prefix of etcd's flags before they become stable.
const EXPERIMENTAL_PREFIX: &str = "experimental-";
/// The supported flags that lost their `experimental-` prefix in etcd 3.6.
const STABILIZED: [&str; 7] = [
    "corrupt-check-time",
    "enable-lease-checkpoint",
    "max-learners",
    "peer-skip-client-san-verification",
    "warning-apply-duration",
    "warning-unary-request-duration",
    "watch-progress-notify-interval",
];

/// etcd's duration flags, for which a number in a config file means nanoseconds. Weft's own flags are not
/// listed, because their users mean seconds, and are better told that the unit is missing.
const DURATIONS: [&str; 8] = [
    "corrupt-check-time",
    "discovery-dial-timeout",
    "discovery-keepalive-time",
    "discovery-keepalive-timeout",
    "discovery-request-timeout",
    "warning-apply-duration",
    "warning-unary-request-duration",
    "watch-progress-notify-interval",
];

/// Flags whose value may be a password.
const SECRETS: [&str; 2] = ["discovery-password", "discovery-user"];

/// The name prefixes of the flags that restrict which clients or peers may connect.
const ACCESS_CONTROL_PREFIXES: [&str; 8] = [
    "ca-file",
    "client-cert-allowed-",
    "client-cert-auth",
    "client-crl-file",
    "peer-ca-file",
    "peer-cert-allowed-",
    "peer-client-cert-auth",
    "peer-crl-file",
];
/// The flags that determine the initial members.
const CLUSTER_SOURCES: [&str; 4] = ["discovery", "discovery-endpoints", "discovery-srv", "initial-cluster"];
/// The flags that prevent a new member from bootstrapping a cluster.
const PREVENT_BOOTSTRAP: [&str; 2] = ["initial-cluster-state", "proxy"];

fn stable_name(name: &str) -> &str {
    name.strip_prefix(EXPERIMENTAL_PREFIX).unwrap_or(name)
}

/// Returns a flag's value with its credentials redacted.
pub(super) fn redacted(name: &str, value: &str) -> String {
    if SECRETS.contains(&name) { "***".to_owned() } else { without_login(value) }
}

/// Returns a command line with its credentials redacted.
pub(crate) fn without_secrets(args: impl Iterator<Item = String>) -> Vec<String> {
    let mut previous = String::new();
    let hide = |arg: String| {
        let flag = std::mem::replace(&mut previous, arg.trim_start_matches('-').to_owned());
        match arg.split_once('=') {
            Some((name, value)) if name.starts_with('-') && !SECRETS.contains(&&*flag) => {
                format!("{name}={}", redacted(name.trim_start_matches('-'), value))
            }
            _ => redacted(&flag, &arg),
        }
    };
    args.map(hide).collect()
}

/// Returns the first flag that is unsafe to ignore, among those that `flags_and_env` sets and `from_file`
/// (the configuration file) does not. Ignoring a flag is unsafe if that weakens access control, or lets a new
/// member (`is_new`) bootstrap its own cluster.
pub(super) fn first_ignored_critical_flag(
    flags_and_env: &Parsed,
    from_file: &Parsed,
    is_new: bool,
) -> Option<&'static str> {
    let changed = |parsed: &Parsed| -> Vec<&'static str> {
        let is_changed = |&&(name, _, default, ..): &&FlagRow| {
            parsed.value(name).is_some_and(|value| !same(value, default))
        };
        FLAGS.iter().filter(is_changed).map(|(name, ..)| *name).collect()
    };
    let from_file = changed(from_file);
    let has_source = from_file.iter().any(|name| CLUSTER_SOURCES.contains(name));
    let is_needed = |name: &&str| {
        ACCESS_CONTROL_PREFIXES.iter().any(|start| name.starts_with(start))
            || is_new && (PREVENT_BOOTSTRAP.contains(name) || CLUSTER_SOURCES.contains(name) && !has_source)
    };
    changed(flags_and_env).into_iter().filter(|name| !from_file.contains(name)).find(is_needed)
}

/// Returns the environment with the variables of [`STABILIZED`] renamed to the experimental names that the
/// table uses. If both are set, the stable name wins.
pub(super) fn with_normalized_variables(env: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let mut env = env.clone();
    for name in STABILIZED.map(|name| name.to_uppercase().replace('-', "_")) {
        if let Some(value) = env.remove(&format!("ETCD_{name}")).filter(|value| !value.is_empty()) {
            env.insert(format!("ETCD_EXPERIMENTAL_{name}"), value);
        }
    }
    env
}

/// Returns whether a flag is recognized, even if it has no effect.
pub(super) fn is_known(name: &str) -> bool {
    FLAGS.iter().any(|(known, ..)| *known == name) || STABILIZED.contains(&name) || ignored(name).is_some()
}

/// Returns whether a flag is one of [`DURATIONS`].
pub(super) fn is_duration(name: &str) -> bool {
    DURATIONS.contains(&stable_name(name))
}

/// Returns whether the flag consumes the next argument when it has no `=`. Unknown flags do not.
pub(crate) fn takes_value(name: &str) -> bool {
    let row = FLAGS.iter().find(|(known, ..)| stable_name(known) == stable_name(name));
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

/// If `variable` belongs to a flag that [`without_ignored`] removes, returns why it has no effect.
pub(super) fn why_variable_is_ignored(variable: &str) -> Option<&'static str> {
    let flag = variable.strip_prefix("ETCD_").unwrap_or(variable).to_lowercase().replace('_', "-");
    ignored(&flag)?;
    Some(why_without_effect(stable_name(&flag)))
}

/// For an ignored flag, returns whether it takes a value, and the message to log. Returns `None` for other
/// flags.
fn ignored(name: &str) -> Option<(bool, Note)> {
    if let Some((_, takes_value)) = IGNORED.iter().find(|(known, _)| *known == name) {
        let text = format!("flag \"-{name}\" is no longer supported - ignoring.");
        return Some((*takes_value, Note::Warn(text)));
    }

    let stable = stable_name(name);
    let (_, takes_value) = WITHOUT_EFFECT.iter().find(|(known, _)| *known == stable)?;
    let text = format!("--{name} has no effect: {}", why_without_effect(stable));
    // kubeadm always enables a corruption check, and its users have nothing to fix.
    let note = if CORRUPTION_CHECKS.contains(&stable) { Note::Info(text) } else { Note::Warn(text) };
    Some((*takes_value, note))
}

/// Returns why the ignored flag with this stable name has no effect.
fn why_without_effect(name: &str) -> &'static str {
    if name.contains("log-rotation") {
        "rotate the files of --log-outputs with logrotate and its copytruncate, or they grow without limit"
    } else if name == "enable-lease-checkpoint-persist" {
        "with --experimental-enable-lease-checkpoint, lease checkpoints always survive a restart, as in \
         etcd 3.6"
    } else if CORRUPTION_CHECKS.contains(&name) {
        OWN_CHECK
    } else {
        "this store has no such feature"
    }
}

/// Removes the flags that etcd ignores or that have no effect here, with a message for each. It also rewrites
/// aliases to the names in the table.
pub(super) fn without_ignored(args: &[String]) -> (Vec<String>, Vec<Note>) {
    let mut kept = Vec::new();
    let mut notes = Vec::new();
    let mut remaining = args.iter();
    while let Some(arg) = remaining.next() {
        let body = arg.strip_prefix("--").or_else(|| arg.strip_prefix('-')).unwrap_or_default();
        let (name, inline) = body.split_once('=').map_or((body, false), |(name, _)| (name, true));
        let Some((takes_value, note)) = ignored(name) else {
            kept.push(if STABILIZED.contains(&name) {
                arg.replacen(name, &format!("{EXPERIMENTAL_PREFIX}{name}"), 1)
            } else if [
                "experimental-v2-deprecation",
                "experimental-feature-gates",
                "experimental-max-concurrent-streams",
            ]
            .contains(&name)
            {
                // Released builds accepted these spellings too.
                arg.replacen(EXPERIMENTAL_PREFIX, "", 1)
            } else {
                arg.clone()
            });
            continue;
        };
        if takes_value && !inline {
            remaining.next();
        }
        notes.push(note);
    }
    (kept, notes)
}

/// Rejects unsupported flag values, and returns log messages for flags that have no effect.
pub(super) fn check_support(parsed: &Parsed) -> Result<Vec<Note>, ConfigError> {
    let mut notes = Vec::new();
    for &(name, _, default, support, _) in FLAGS {
        let Some(value) = parsed.value(name).filter(|_| parsed.source(name).is_some()) else { continue };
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

/// Returns whether two values are equal as text, or as booleans in any spelling.
fn same(value: &str, allowed: &str) -> bool {
    let bool = flags::parse_bool;
    value == allowed || (bool(value).is_some() && bool(value) == bool(allowed))
}

#[cfg(test)]
#[path = "table_tests.rs"]
mod tests;
