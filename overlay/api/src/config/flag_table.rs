//! The tables of flags: those that overlayd supports, and those of flanneld that it refuses.

use weft_common::flags::{Alias, Flag, Kind, Parsed};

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
        "etcd API version: 2, 3, or auto for the API that the network config was written with",
    ),
    flag("etcd-keyfile", Kind::Value, "", "client TLS private key (PEM), with -etcd-certfile"),
    flag("etcd-certfile", Kind::Value, "", "client TLS certificate (PEM), with -etcd-keyfile"),
    flag(
        "etcd-cafile",
        Kind::Value,
        "",
        "CA bundle (PEM) for verifying the store's certificates; defaults to the system's CAs",
    ),
    flag("etcd-username", Kind::Value, "", "user name for authenticating to the store"),
    flag("etcd-password", Kind::Value, "", "password for authenticating to the store"),
    flag(
        "kube-subnet-mgr",
        Kind::Bool,
        "false",
        "read subnets from Kubernetes Nodes instead of a store; requires NODE_NAME, or POD_NAME and \
         POD_NAMESPACE",
    ),
    flag(
        "kubeconfig-file",
        Kind::Value,
        "",
        "kubeconfig for -kube-subnet-mgr or -network-policy; defaults to the pod's service account",
    ),
    flag(
        "kube-api-url",
        Kind::Value,
        "",
        "URL of the Kubernetes API server; defaults to the URL in the kubeconfig, or the in-cluster URL",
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
        "enforce Kubernetes NetworkPolicies; outside a pod, requires -kubeconfig-file",
    ),
    flag(
        "ip-blackhole-route",
        Kind::Bool,
        "false",
        "add a blackhole route that drops packets to unrouted addresses in this host's subnet; for \
         containers without a bridge",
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
        "regular expression to match against interface addresses, then names; repeatable, tried after -iface",
    ),
    flag(
        "iface-can-reach",
        Kind::Value,
        "",
        "use the interface through which the kernel routes to this address; tried last",
    ),
    flag("public-ip", Kind::Value, "", "IPv4 address to advertise to other hosts"),
    flag("public-ipv6", Kind::Value, "", "IPv6 address to advertise to other hosts"),
    flag(
        "site",
        Kind::Value,
        "",
        "wireguard backend: name of this host's LAN, if it is behind NAT; -public-ip is then a unique ID in \
         253.77.0.0/16",
    ),
    flag("ip-masq", Kind::Bool, "false", "masquerade traffic that leaves the overlay"),
    flag(
        "isolation-table-owner",
        Kind::Bool,
        "true",
        "protect the isolation rules from other programs, such as nft flush ruleset (Linux 6.9)",
    ),
    flag("iptables-resync", Kind::Value, "5", "seconds between checks of the firewall rules"),
    flag(
        "cloud-resync",
        Kind::Value,
        "30",
        "seconds between checks of the cloud routes (aws-vpc and gce backends)",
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
        "also keep UDP source ports when masquerading, as NAT traversal in containers may need",
    ),
    flag(
        "subnet-file",
        Kind::Value,
        "/run/flannel/subnet.env",
        "file to which the subnet and MTU are written for the container runtime",
    ),
    flag(
        "saved-subnet-file",
        Kind::Value,
        "",
        "file, or directory with a trailing slash, that persists the subnet in case the store is unreachable \
         after a reboot",
    ),
    flag(
        "cni-conf",
        Kind::Value,
        "",
        "CNI config file to write for containerd, podman and other CNI runtimes, such as \
         /etc/cni/net.d/10-weft.conflist; none by default",
    ),
    flag(
        "cni-state-dir",
        Kind::Value,
        "",
        "directory in which a non-root overlayd records its subnet, such as /var/lib/weft/cni; `cli \
         cni-list` then writes -cni-conf; none by default",
    ),
    flag(
        "subnet-lease-renew-margin",
        Kind::Value,
        "60",
        "minutes before expiry at which the lease is renewed (1 to 1439)",
    ),
    flag(
        "reserve-subnet",
        Kind::Bool,
        "false",
        "turn this host's lease into a reservation, which never expires and must be deleted when the host is \
         removed",
    ),
    flag(
        "dns",
        Kind::Bool,
        "false",
        "publish DNS records for this host's containers, and serve DNS on the subnet's first address",
    ),
    flag(
        "containers-file",
        Kind::Value,
        super::DEFAULT_CONTAINER_LIST,
        "with -dns: the container list that `cli watch-containers` writes",
    ),
    flag(
        "dns-resolv-conf",
        Kind::Value,
        "/etc/resolv.conf",
        "with -dns: the resolv.conf file that lists the upstream DNS servers",
    ),
    flag(
        "dns-upstream",
        Kind::List,
        "",
        "with -dns: upstream DNS server, such as 10.0.0.2 or 10.0.0.2:5353; overrides -dns-resolv-conf; \
         repeatable",
    ),
    flag(
        "dns-only",
        Kind::Bool,
        "false",
        "with -dns: only serve DNS, service addresses and the discovery API from the saved records, as a \
         fallback while the daemon is stopped",
    ),
    flag(
        "discovery",
        Kind::List,
        "",
        "with -dns: serve a read-only Docker API for all hosts' containers with these label prefixes, such \
         as traefik.",
    ),
    flag(
        "discovery-socket",
        Kind::Value,
        super::DEFAULT_DISCOVERY_SOCKET,
        "with -discovery: the Unix socket of that API",
    ),
    flag("healthz-ip", Kind::Value, "0.0.0.0", "address of the health server"),
    flag("healthz-port", Kind::Value, "0", "TCP port of the health server; 0 disables it"),
    flag("monitor-paths", Kind::Bool, "true", "continuously ping up to four other hosts through the overlay"),
    flag(
        "datapath",
        Kind::Value,
        "",
        "data path to use: kernel, rust or auto; defaults to Backend.Datapath in the network config, or else \
         auto. Both rust and auto use the eBPF fast path unless a firewall rule needs every packet",
    ),
    flag(
        "datapath-user-space",
        Kind::Bool,
        "false",
        "vxlan backend: forward packets in user space even if the kernel has VXLAN devices; this is slower, \
         and works only while overlayd runs",
    ),
    flag(
        "datapath-spin-us",
        Kind::Value,
        "50",
        "user-space data path: microseconds that a thread may busy-poll for the next packet (0 to 1000; 0 \
         disables busy polling)",
    ),
    flag(
        "datapath-queues",
        Kind::Value,
        "1",
        "user-space data path: number of queues, each with its own thread (1 to 16)",
    ),
    flag(
        "datapath-cpus",
        Kind::Value,
        "",
        "user-space data path: CPUs to pin the threads to, one per queue, such as 0,2",
    ),
    flag(
        "datapath-source-check",
        Kind::Bool,
        "true",
        "rust data path: accept packets only from known peers at their own underlay address",
    ),
    flag(
        "datapath-fast-path",
        Kind::Bool,
        "true",
        "allow the eBPF fast path, on which established flows bypass the host's bridge, firewall and \
         routing",
    ),
    flag(
        "datapath-flows",
        Kind::Value,
        "65536",
        "number of flows in the fast path's cache (16 to 4194304); each direction of a connection is one \
         flow, and takes about 330 bytes of kernel memory",
    ),
    flag(
        "wireguard-implementation",
        Kind::Value,
        "auto",
        "wireguard backend: kernel, built-in, wireguard-go, or auto, which is kernel if the module is \
         available and otherwise built-in",
    ),
    flag("datapath-fast-path-external", Kind::Bool, "false", "accepted; has no effect any more"),
    flag("datapath-inject", Kind::Bool, "true", "accepted; has no effect any more"),
    flag("datapath-tier", Kind::Value, "auto", "accepted; has no effect any more"),
    flag(
        "status-socket",
        Kind::Value,
        "",
        "Unix socket that reports the data path's status, or off; defaults to overlayd.sock next to \
         subnet.env (overlayd-X.sock next to X.env)",
    ),
    flag("log-level", Kind::Value, "info", "error, warn, info, debug or trace"),
    flag("log-format", Kind::Value, "text", "text or json"),
    flag("v", Kind::Value, "0", "flanneld's verbosity: 1 to 3 mean -log-level debug, more means trace"),
    flag(
        "firewall-only",
        Kind::Bool,
        "false",
        "restore the saved firewall rules of an encrypted network (see -saved-subnet-file) and exit; for use \
         at boot",
    ),
    flag(
        "clean-up",
        Kind::Bool,
        "false",
        "remove what a stopped overlayd has left in the kernel, except what flanneld takes over, and exit",
    ),
    flag("version", Kind::Bool, "false", "print the version on standard error and exit"),
];

/// The obsolete flags, which are still accepted.
pub(super) const WITHOUT_EFFECT: &[&str] =
    &["datapath-fast-path-external", "datapath-inject", "datapath-tier"];

/// Other spellings of flags, which the reference documents.
pub(super) const ALIASES: &[Alias] = &[
    Alias { name: "names", flag: "dns" },
    Alias { name: "names-only", flag: "dns-only" },
    Alias { name: "names-upstream", flag: "dns-upstream" },
    Alias { name: "names-resolv-conf", flag: "dns-resolv-conf" },
    Alias { name: "datapath-shortcut", flag: "datapath-fast-path" },
    Alias { name: "datapath-shortcut-outside", flag: "datapath-fast-path-external" },
    Alias { name: "filter-only", flag: "firewall-only" },
];

/// The unsupported flags of flanneld, each with advice on what to use instead. Such a flag is accepted only
/// if its value has no effect (see [`has_no_effect`]).
pub(super) const UNSUPPORTED: &[(&str, Kind, &str)] =
    &[("vmodule", Kind::Value, "use -log-level"), ("log_backtrace_at", Kind::Value, "use -log-level debug")];

/// Returns whether an [`UNSUPPORTED`] flag is absent, empty, or set to flanneld's default. systemd units and
/// Helm charts often pass defaults explicitly.
pub(super) fn has_no_effect(parsed: &Parsed, name: &str) -> bool {
    parsed.value(name).is_none_or(|value| (name, value) == ("log_backtrace_at", ":0"))
}
