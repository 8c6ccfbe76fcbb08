//! The text of `store --help`: examples, and the flags of the [table](super::table) in groups.

use super::table;
use weft_common::help::{Group, Help};

const USAGE: &[&str] = &[
    "store [FLAGS]",
    "store dump [FLAGS] DATA-DIR",
    "store restore [FLAGS] FILE",
    "store status [FLAGS] FILE",
    "store cutover STEP",
    "store gateway start [FLAGS]",
];

const EXAMPLES: &[&str] = &[
    "# A cluster of one member, on http://localhost:2379",
    "store --name n1 --data-dir /var/lib/store",
    "# The first of three members, without TLS",
    "store --name n1 --data-dir /var/lib/store \\",
    "--listen-client-urls http://10.0.0.1:2379 --advertise-client-urls http://10.0.0.1:2379 \\",
    "--listen-peer-urls http://10.0.0.1:2380 --initial-advertise-peer-urls http://10.0.0.1:2380 \\",
    "--initial-cluster n1=http://10.0.0.1:2380,n2=http://10.0.0.2:2380,n3=http://10.0.0.3:2380",
];

#[rustfmt::skip]
const GROUPS: &[Group] = &[
    ("Member", &["name", "data-dir", "wal-dir", "listen-*", "advertise-client-urls", "config-file"]),
    ("Cluster", &[
        "initial-*", "heartbeat-interval", "election-timeout", "snapshot-count", "strict-reconfig-check",
        "experimental-max-learners", "experimental-corrupt-check-time", "force-new-cluster",
        "extra-peer-urls",
    ]),
    ("TLS for clients", &[
        "cert-file", "key-file", "trusted-ca-file", "allow-clients-without-cert", "client-*", "auto-tls",
        "ca-file",
    ]),
    ("TLS between members", &["peer-*", "experimental-peer-*"]),
    ("Common TLS options", &["tls-*", "cipher-suites", "self-signed-cert-validity"]),
    ("Authentication and CORS", &["auth-*", "bcrypt-cost", "cors", "host-whitelist"]),
    ("APIs and keyspace", &[
        "enable-*", "v2-deprecation", "mirror-overlay", "auto-compaction-*", "quota-backend-bytes", "max-*",
        "experimental-watch-*", "experimental-enable-v2v3", "stalled-client-timeout",
    ]),
    ("Discovery", &["discovery*"]),
    ("Proxy", &["proxy*"]),
    ("Logging", &["log-*", "audit-log-file", "experimental-warning-*", "debug"]),
];

/// The text that `--help` prints.
pub fn usage() -> String {
    let help = Help {
        about: "Run a member of Weft's replicated key-value store (etcd v2 and v3 APIs)",
        usage: USAGE,
        env_prefix: "ETCD",
        examples: EXAMPLES,
        flags: &table::flags(),
        aliases: &[],
        groups: GROUPS,
        without_effect: &table::without_effect(),
    };
    help.to_string()
}
