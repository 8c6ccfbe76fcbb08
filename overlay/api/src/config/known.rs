//! The tables of flags: those that overlayd supports, and those of flanneld that it refuses.

use weft_common::flags::{Flag, Kind, Parsed};

use super::Prefix;

pub(super) const fn flag(name: &'static str, kind: Kind, default: &'static str, help: &'static str) -> Flag {
    Flag { name, kind, default, help }
}

/// The flags that are accepted.
pub(crate) const FLAGS: &[Flag] = &[
    flag(
        "etcd-endpoints",
        Kind::Value,
        "http://127.0.0.1:4001,http://127.0.0.1:2379",
        "comma-separated URLs of the store's members",
    ),
    flag("etcd-prefix", Kind::Value, "/coreos.com/network", "key prefix in the store"),
    flag(
        "etcd-api",
        Kind::Value,
        "auto",
        "which of etcd's APIs to use, 2 or 3; auto is the one with which the network config was written",
    ),
    flag("etcd-keyfile", Kind::Value, "", "client TLS private key (PEM), with -etcd-certfile"),
    flag("etcd-certfile", Kind::Value, "", "client TLS certificate (PEM), with -etcd-keyfile"),
    flag(
        "etcd-cafile",
        Kind::Value,
        "",
        "CA bundle (PEM) that signed the store's certificates; default is the system's",
    ),
    flag("etcd-username", Kind::Value, "", "user name at the store"),
    flag("etcd-password", Kind::Value, "", "password at the store"),
    flag(
        "kube-subnet-mgr",
        Kind::Bool,
        "false",
        "take subnets from the Nodes of Kubernetes, and use no store; needs NODE_NAME, or POD_NAME and POD_NAMESPACE",
    ),
    flag(
        "kubeconfig-file",
        Kind::Value,
        "",
        "kubeconfig for -kube-subnet-mgr; default is the pod's service account",
    ),
    flag(
        "kube-api-url",
        Kind::Value,
        "",
        "URL of the Kubernetes API; default is the kubeconfig's, or the one that a pod is told",
    ),
    flag("kube-annotation-prefix", Kind::Value, Prefix::FLANNEL, "prefix of the Nodes' annotations"),
    flag(
        "net-config-path",
        Kind::Value,
        "/etc/kube-flannel/net-conf.json",
        "file with the network config for -kube-subnet-mgr",
    ),
    flag(
        "set-node-network-unavailable",
        Kind::Bool,
        "true",
        "with -kube-subnet-mgr: set the Node's condition NetworkUnavailable to False",
    ),
    flag(
        "network-policy",
        Kind::Bool,
        "false",
        "with -kube-subnet-mgr: enforce the cluster's NetworkPolicies",
    ),
    flag(
        "ip-blackhole-route",
        Kind::Bool,
        "false",
        "drop packets for addresses of this host's subnet that no route leads to; for containers without a bridge",
    ),
    flag(
        "iface",
        Kind::List,
        "",
        "interface name or address for traffic between hosts; repeatable, first match wins",
    ),
    flag(
        "iface-regex",
        Kind::List,
        "",
        "regular expression on interface addresses, then names; repeatable, tried after -iface",
    ),
    flag(
        "iface-can-reach",
        Kind::Value,
        "",
        "address: use the interface the kernel would reach it through; tried last",
    ),
    flag("public-ip", Kind::Value, "", "IPv4 address under which other hosts reach this one"),
    flag("public-ipv6", Kind::Value, "", "IPv6 address under which other hosts reach this one"),
    flag("ip-masq", Kind::Bool, "false", "masquerade traffic that leaves the overlay"),
    flag("iptables-resync", Kind::Value, "5", "seconds between checks of the packet filter rules"),
    flag(
        "cloud-resync",
        Kind::Value,
        "30",
        "seconds between checks of the cloud's routes, with aws-vpc and gce",
    ),
    flag("iptables-forward-rules", Kind::Bool, "true", "accept the overlay's traffic in the FORWARD chain"),
    flag(
        "docker-forward-rules",
        Kind::Bool,
        "true",
        "accept the overlay's traffic to this host's subnet where dockerd (28 and later) would drop it",
    ),
    flag(
        "ip-masq-fully-random-disable",
        Kind::Bool,
        "false",
        "accepted; overlayd never masquerades with fully random ports",
    ),
    flag(
        "subnet-file",
        Kind::Value,
        "/run/flannel/subnet.env",
        "file that tells the container runtime its subnet and MTU",
    ),
    flag(
        "saved-subnet-file",
        Kind::Value,
        "",
        "file, or directory with a slash at its end, that keeps the subnet over a reboot, for when the store does not answer then",
    ),
    flag(
        "cni-conf",
        Kind::Value,
        "",
        "file, as /etc/cni/net.d/10-weft.conflist, that tells containerd, podman and other runtimes with CNI the subnet; default is none",
    ),
    flag(
        "cni-state-dir",
        Kind::Value,
        "",
        "directory, as /var/lib/weft/cni, for the subnet of an overlayd that is not root; `cli cni-list` then writes -cni-conf; default is none",
    ),
    flag(
        "subnet-lease-renew-margin",
        Kind::Value,
        "60",
        "minutes before expiry at which the lease is renewed (1 to 1439)",
    ),
    flag(
        "names",
        Kind::Bool,
        "false",
        "publish this host's containers, and answer DNS queries at the subnet's first address",
    ),
    flag(
        "containers-file",
        Kind::Value,
        super::DEFAULT_CONTAINER_LIST,
        "with -names: the list that `cli watch-containers` writes",
    ),
    flag(
        "names-resolv-conf",
        Kind::Value,
        "/etc/resolv.conf",
        "with -names: the file with the name servers for all other names",
    ),
    flag(
        "names-upstream",
        Kind::List,
        "",
        "with -names: name server to ask instead of those, as 10.0.0.2 or 10.0.0.2:5353; repeatable",
    ),
    flag(
        "names-only",
        Kind::Bool,
        "false",
        "with -names: only answer DNS queries, with the names that were saved; for while the daemon is stopped",
    ),
    flag("healthz-ip", Kind::Value, "0.0.0.0", "address of the health server"),
    flag("healthz-port", Kind::Value, "0", "TCP port of the health server; 0 is off"),
    flag(
        "datapath",
        Kind::Value,
        "",
        "what carries packets: kernel, rust or auto; default is the network config's Backend.Datapath, else auto",
    ),
    flag(
        "datapath-spin-us",
        Kind::Value,
        "50",
        "microseconds the rust data path's threads may wait awake for the next packet (0 to 1000; 0: never)",
    ),
    flag("datapath-queues", Kind::Value, "1", "queues, and threads, of the rust data path (1 to 16)"),
    flag(
        "datapath-cpus",
        Kind::Value,
        "",
        "CPUs the rust data path's threads stay on, one for each queue, as 0,2",
    ),
    flag(
        "datapath-source-check",
        Kind::Bool,
        "true",
        "rust data path: accept packets only from known peers at their own underlay address",
    ),
    flag(
        "datapath-shortcut",
        Kind::Bool,
        "true",
        "rust data path: let packets of running flows skip the host's bridge, packet filter and routing",
    ),
    flag(
        "datapath-shortcut-outside",
        Kind::Bool,
        "false",
        "rust data path: also for published ports and connections to the outside; rules then see only one of their packets a second",
    ),
    flag("datapath-inject", Kind::Bool, "true", "accepted; has no effect any more"),
    flag("datapath-tier", Kind::Value, "auto", "accepted; has no effect any more"),
    flag(
        "status-socket",
        Kind::Value,
        "",
        "Unix socket that tells the data path's state; default is overlayd.sock beside subnet.env, overlayd-X.sock beside X.env; off is none",
    ),
    flag("log-level", Kind::Value, "info", "error, warn, info, debug or trace"),
    flag("log-format", Kind::Value, "text", "text or json"),
    flag("v", Kind::Value, "0", "flanneld's verbosity: 1 to 3 mean -log-level debug, more means trace"),
    flag(
        "filter-only",
        Kind::Bool,
        "false",
        "set the packet filter of an encrypted network as it was saved (-saved-subnet-file) and exit; for the boot",
    ),
    flag("version", Kind::Bool, "false", "print the version on standard error and exit"),
];

/// Flags of flanneld that are refused, and what to do instead. They are accepted with a value that asks for nothing
/// ([`asks_for_nothing`]).
pub(super) const REFUSED: &[(&str, Kind, &str)] =
    &[("vmodule", Kind::Value, "use -log-level"), ("log_backtrace_at", Kind::Value, "use -log-level debug")];

/// Whether a flag of [`REFUSED`] has the effect of being absent: an empty value, or flanneld's default, which units and charts spell out.
pub(super) fn asks_for_nothing(parsed: &Parsed, name: &str) -> bool {
    parsed.value(name).is_none_or(|value| (name, value) == ("log_backtrace_at", ":0"))
}
