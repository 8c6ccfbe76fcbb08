//! The kinds of problems that overlayd and `cli` report. The log, `cli health`, `cli ping-mesh`, `/metrics` and `docs/troubleshooting/problems.md` all
//! take their codes from this table. A released code keeps its name and its meaning.

use std::fmt;

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Severity {
    /// A failure was observed.
    Error,
    /// Something could not be checked, so it may work or fail.
    NotTested,
    /// Everything works, but not optimally.
    Warning,
}

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

macro_rules! codes {
    ($($code:ident $severity:ident $meaning:literal => $cure:literal,)*) => {
        /// A problem code. It is displayed and serialized in kebab case.
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(rename_all = "kebab-case")]
        pub enum Code {
            $($code,)*
            #[default]
            #[serde(other)]
            Other,
        }

        impl Code {
            pub const ALL: &[Self] = &[$(Self::$code,)* Self::Other];

            fn entry(self) -> (Severity, &'static str, &'static str) {
                match self {
                    $(Self::$code => (Severity::$severity, $meaning, $cure),)*
                    Self::Other => (Severity::Error, "An overlayd of another release reports a problem.", "Follow its message."),
                }
            }
        }
    };
}

codes! {
    MemberUnhealthy Error "A store member responds, but cannot serve requests." => "Read `journalctl -u store` on its host. If quorum is lost, start the other members.",
    MemberUnreachable NotTested "A member is unreachable from this machine." => "Start it, or open port 2379. If its host is lost, run `cli cluster replace`.",
    MemberTls NotTested "A member runs, but TLS between it and this machine fails." => "Correct what the error names. If this host was removed or replaced, readmit it with `cli cluster up root@HOST`.",
    Alarm Error "The store has raised an alarm." => "Free disk space for NOSPACE. For CORRUPT, see `cli help consistency`.",
    SlowDisk Error "A member's disk takes 30 ms or more to save a write." => "Find what keeps it busy, or use a faster disk.",
    BackupOld Error "The newest daily backup is more than two days old." => "Read `journalctl -u weft-backup` on the members' hosts.",
    BackupMissed Warning "Daily backups exist, but one member's host has saved none in the last two days." => "Read `journalctl -u weft-backup` there.",
    NoBackup Warning "A cluster installed by `cli cluster` has saved no daily backup." => "Run `cli cluster up`, or read `journalctl -u weft-backup`.",
    Certificate Error "A certificate is not valid, or expires within 30 days." => "Run `cli cluster renew`, or the printed command.",
    Clock Error "A clock is off by 10 s or more." => "Run `timedatectl set-ntp true` there.",
    Unread NotTested "`cli` could not read keys or objects, or query the hosts." => "Check its permissions, or raise `--total-timeout`.",
    StoreAway Error "overlayd cannot reach the store or the Kubernetes API, or something that it needs is missing there." => "Restore access, or provide what is missing. Existing routes keep working.",
    ConfigInvalid Error "The network config is missing or invalid." => "Correct it. Hosts keep the last valid one.",
    ConfigUnknownKey Error "A key of the network config has no effect." => "Correct or remove it.",
    ConfigDiffers Error "A host's network config differs from the one in the store." => "Restart overlayd there, or revert the change.",
    BackendDiffers Error "Hosts use a backend that differs from the one in the network config." => "Restart overlayd on them.",
    LeaseIgnored Error "Hosts ignore a lease, so they do not reach its containers." => "Restart overlayd on its host. Delete it if no host needs it.",
    LeaseNotRenewed Error "A lease is about to expire." => "Read `journalctl -u overlayd` on its host.",
    NoLease Error "A host or Node of the cluster is not in the network." => "Start overlayd there, or remove the host.",
    SameAddress Error "Several hosts advertise the same address." => "Give each its own with `-iface` or `-public-ip`.",
    NoReport NotTested "A host has not reported. It may be down or busy, or run flanneld." => "Run `systemctl status overlayd` there.",
    OverlaydStopped Error "A host's overlayd has reported that it stopped." => "Start it again.",
    HostAddress Error "A host has lost its address or interface, or reaches others through another one." => "Restore it, or select the right interface with `-iface`.",
    Overlap Error "A host's subnet shadows one of its own networks." => "Restart overlayd and the container runtime, or choose another Network.",
    NetworkOverlap Warning "The overlay network overlaps one of a host's own networks." => "Choose a Network that no host uses.",
    Routes Error "overlayd cannot add routes to other hosts, or other routes override them." => "Remove the route or rule that the message names.",
    CloudRoutes Error "overlayd cannot maintain its route in AWS or GCE." => "Grant the permission or raise the limit that the message names.",
    IpForward Error "IP forwarding is disabled on a host or on one of its devices." => "Run the printed command, and make it permanent.",
    BridgeAddress Error "The containers' bridge lacks the host's subnet." => "Restart the container runtime with the options of `cli docker-opts`.",
    ContainerMtu Error "Containers have a larger MTU than the overlay." => "Give the runtime the overlay's MTU, and recreate the containers.",
    NoIpv6 Error "A host or its containers lack IPv6 in a dual-stack network." => "Restart overlayd there, and then the containers.",
    Cni Error "The CNI list or its bridge is wrong." => "Restart overlayd. Stop the containers if the message says so.",
    PacketFilter Error "Another program's rule drops the overlay's packets." => "Run the printed command, unless that rule is meant to drop them.",
    OwnRules Error "overlayd cannot set or save its firewall rules." => "Correct what the message names.",
    NoPacketFilter Warning "A host has neither iptables nor nft." => "Install one of them.",
    KernelDrops Error "The kernel drops packets, for example because the conntrack table is full." => "Run the printed command.",
    BridgeFilter Error "Pods cannot reach Services on their own Node." => "Load `br_netfilter`, and set `bridge-nf-call-iptables` to 1.",
    PortTaken Error "overlayd cannot listen on one of its ports." => "Stop the process that uses the port.",
    Encryption Error "Packets can bypass the encrypted tunnel, or hosts have different preshared keys." => "Restart overlayd there, and read its log.",
    EncryptionGap Warning "Containers may not use one of the host's routes in an encrypted network." => "Choose a Network that no host uses.",
    SlowPath Warning "Packets take a slower path than they could." => "Use a newer kernel, or grant the capability that the message names.",
    Setting Warning "A flag has no effect, or a risky one." => "Correct or remove it.",
    Logged Warning "overlayd has logged a warning in the last five minutes." => "Act on it if it recurs.",
    NamesNoList Error "A host's containers have no DNS records, because its container list is missing." => "Start `weft-containers` and overlayd there.",
    NamesList Error "A host's list of containers is incomplete or unreadable." => "Read `journalctl -u weft-containers` there.",
    NamesStore Error "The store does not accept a host's DNS records." => "Follow the message: restore access to the store, grant a permission, or upgrade the store.",
    NamesServer Error "A host's DNS server lacks its port, its file, or an upstream server." => "Correct what the message names.",
    ContainerOutside Error "Containers are outside the overlay, so other hosts cannot reach them." => "Start them in the network `weft`: see `cli help compose`.",
    Isolation Error "A host does not enforce labels or NetworkPolicies, or only some of them." => "Correct what the message names. See `cli help isolation`.",
    LabelUnreadable Error "Connections to a container are blocked, because its `weft.allow` label is invalid." => "Correct the label, and recreate the container.",
    LabelUnmatched Warning "A label `weft.allow` names a service without its project." => "Write `SERVICE.PROJECT`.",
    PoliciesNotEnforced Warning "There are NetworkPolicies or labels, and overlayd does not enforce them on some hosts." => "Follow the message, unless another program enforces them.",
    NodeAnnotation Error "An annotation of a Kubernetes Node is wrong." => "Correct or remove it.",
    NodeNotReady Error "Kubernetes does not schedule pods on a Node." => "Run `kubectl describe node` for it.",
    PodNetwork Error "Pods do not start, because they get no network." => "Install the CNI plugin that the message names.",
    PathUnderlay Error "The backend's packets do not pass between two hosts." => "Open its port, or add the route that the message names.",
    PathTunnel Error "Two hosts do not reach each other through the tunnel." => "Fix the problem reported for either host. After a change of the config, restart overlayd on both.",
    PathForwarding Error "Two hosts reach each other, but their containers do not." => "Fix the problem reported for either host.",
    PathLength Error "Full-size packets are lost between two hosts." => "Correct the MTU between the hosts, or lower `Backend.MTU`.",
    PathFastPath Error "Only packets that take the eBPF fast path are lost." => "Restart overlayd with `-datapath-fast-path=false`, and report the bug.",
    PathIpv6 Error "A path carries only IPv4." => "Follow the rest of the message.",
    PathLoss Warning "Some probes were lost in both attempts." => "Measure with `cli ping-mesh --count 50`, and check the network.",
    PathNotTested NotTested "Probes were lost, but a host was absent or busy, or a second attempt gave a different result." => "Run `cli ping-mesh` again when both hosts report.",
}

impl Code {
    pub fn severity(self) -> Severity {
        self.entry().0
    }

    pub fn meaning(self) -> &'static str {
        self.entry().1
    }

    /// Returns the general fix for this kind of problem. The message of an individual problem contains the
    /// specific command.
    pub fn fix(self) -> &'static str {
        self.entry().2
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn manual_contains_the_current_problem_table() {
        let row = |code: &Code| {
            format!("| `{code}` | {} | {} | {} |\n", code.severity(), code.meaning(), code.fix())
        };
        let table: String = Code::ALL.iter().map(row).collect();
        assert!(
            include_str!("../../../../docs/troubleshooting/problems.md").ends_with(&table),
            "docs/troubleshooting/problems.md must end with:\n{table}"
        );
    }

    #[test]
    fn unknown_code_is_parsed_as_other() {
        assert_eq!(
            serde_json::from_str::<[Code; 2]>(r#"["no-ipv6","new"]"#).unwrap(),
            [Code::NoIpv6, Code::Other]
        );
    }
}
