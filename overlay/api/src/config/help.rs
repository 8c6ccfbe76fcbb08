//! The text of `overlayd --help`: examples, and the [flags](super::FLAGS) in groups.

use weft_common::help::{Group, Help};

use super::flag_table::WITHOUT_EFFECT;
use super::{ALIASES, ENV_PREFIX, FLAGS};

const EXAMPLES: &[&str] = &[
    "# With a local store that contains the network config",
    "overlayd --ip-masq",
    "# With a store on other hosts, over TLS",
    "overlayd --ip-masq --etcd-endpoints https://10.0.0.1:2379,https://10.0.0.2:2379 \\",
    "--etcd-cafile ca.pem --etcd-certfile overlay.pem --etcd-keyfile overlay-key.pem",
];

const GROUPS: &[Group] = &[
    ("Store", &["etcd-*", "subnet-lease-renew-margin", "reserve-subnet"]),
    ("Kubernetes", &["kube*", "net-config-path", "set-node-network-unavailable"]),
    ("Interface and addresses", &["iface*", "public-*"]),
    ("Firewall and routes", &["ip-*", "iptables-*", "docker-forward-rules", "firewall-only", "clean-up"]),
    ("Files for container runtimes", &["subnet-file", "saved-subnet-file", "cni-*"]),
    ("DNS", &["dns*", "containers-file"]),
    ("Data path", &["datapath*", "wireguard-*"]),
    ("Health and logging", &["healthz-*", "monitor-paths", "status-socket", "log-*", "v"]),
];

/// The text that `-help` prints.
pub fn usage() -> String {
    let help = Help {
        about: "Connect this host's containers to a flannel-compatible overlay network",
        usage: &["overlayd [FLAGS]"],
        env_prefix: ENV_PREFIX,
        examples: EXAMPLES,
        flags: FLAGS,
        aliases: ALIASES,
        groups: GROUPS,
        without_effect: WITHOUT_EFFECT,
    };
    help.to_string()
}
