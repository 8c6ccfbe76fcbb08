//! The kinds of problems that overlayd and `cli` report. The log, `cli health`, `cli ping-mesh`, `/metrics`
//! and `docs/troubleshooting/problems.md` all take their codes from this table. A released code keeps its
//! name and its meaning.

use std::fmt;

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Severity {
    /// A failure was observed.
    Error,
    /// Something could not be checked, so it may work or fail.
    NotTested,
    /// Nothing has failed, but something is at risk or degraded.
    Warning,
}

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

macro_rules! codes {
    ($($(#[$attribute:meta])? $code:ident $severity:ident $meaning:literal => $fix:literal,)*) => {
        /// A problem code. It is displayed and serialized in kebab case.
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(rename_all = "kebab-case")]
        pub enum Code {
            $($(#[$attribute])? $code,)*
            #[default]
            #[serde(other)]
            Other,
        }

        impl Code {
            pub const ALL: &[Self] = &[$(Self::$code,)* Self::Other];

            /// Returns the severity, the meaning and the fix.
            fn entry(self) -> (Severity, &'static str, &'static str) {
                match self {
                    $(Self::$code => (Severity::$severity, $meaning, $fix),)*
                    Self::Other => (Severity::Error, "A host runs a different release of overlayd, and \
                        reports a problem without a code that this release \
                        knows.", "Follow the advice in the message."),
                }
            }
        }
    };
}

codes! {
    MemberUnhealthy Error "A store member responds, but cannot serve requests." => "Check `journalctl -u \
        store` on the member's host. If quorum is lost, start the other members.",
    MemberUnreachable NotTested "A store member is unreachable from the machine that runs `cli`." => "Start \
        the member, or open TCP port 2379. If its host has a new address, run `cli cluster up root@NEW`. If \
        its host is permanently lost, run `cli cluster replace`. If you have installed the store by hand, \
        use `cli member` instead of those two.",
    MemberTls NotTested "A store member is running, but the TLS handshake between it and `cli` \
        fails." => "Fix the reported TLS error. If this host was removed or replaced, add it again with `cli \
            cluster up root@HOST`.",
    Alarm Error "A store member has raised an alarm: `NOSPACE` (out of disk space, memory or quota), \
        `CORRUPT` (its data differs from the leader's) or `IMAGE` (it cannot write its checkpoint)." => "For \
            `NOSPACE`, free up space. For `IMAGE`, check the member's disk. `cli help disk` covers both. For \
            `CORRUPT`, see `cli help consistency`.",
    SlowDisk Error "A store member takes 30 ms or more to sync a write to disk." => "Reduce other I/O on \
        that disk, or move the data directory to a faster one.",
    StoreMemory Error "A store member's data takes three quarters of the memory at which writes are \
        refused." => "Delete keys and compact the history, or give the members more memory. See `cli help \
        disk`.",
    BackupOld Error "The newest daily backup is more than two days old." => "Check `journalctl -u \
        weft-backup` on the store hosts.",
    BackupMissed Warning "Daily backups exist, but one store host has not saved one in the last two \
        days." => "Check `journalctl -u weft-backup` on that host.",
    NoBackup Warning "A cluster that was installed with `cli cluster` has no daily backup." => "Run `cli \
        cluster up` to enable backups. If they are already enabled, check `journalctl -u weft-backup`.",
    VolumeBackupFailed Error "The last scheduled backup of a project's data has failed on a \
        host." => "Remove the cause that the message names, and run `cli volume schedule PROJECT`, which \
            makes a backup at once.",
    VolumeBackupOverdue Error "A host has not completed a project's backup six hours after its scheduled \
        time, or has data of the project but lacks its schedule." => "Check `journalctl -u \
            weft-volume-backup-PROJECT` on that host, or run `cli volume schedule PROJECT`.",
    Certificate Error "A certificate is invalid, or expires within 30 days." => "Run `cli cluster renew`, or \
        the command in the message.",
    ClientAuth Warning "A store member admits clients without a certificate despite its `--trusted-ca-file`, \
        because of `--allow-clients-without-cert`." => "Give every client a certificate, and restart the \
            member with `--client-cert-auth`.",
    Clock Error "A host's clock is off by 10 seconds or more." => "Run `timedatectl set-ntp true` on that \
        host.",
    ClientLockedOut Error "A client that the store has admitted before cannot connect any more, because of \
        its certificate or its CA file." => "Give it a valid certificate and the store's current CA file, \
            and restart it.",
    ClientWasRefused Warning "The latest attempt of a known client has failed within the last eight days. It \
        has not tried again since, its certificate is revoked, or its password is wrong." => "If the client \
            still needs access, correct its files or its password.",
    PlaintextPort Warning "A member of a managed cluster serves clients without TLS, so anyone who reaches \
        that port can read and write all keys." => "Give its users a certificate and the `https` URL. `cli \
            cluster up` closes the port once nobody uses it.",
    SharedKey Warning "The store still accepts a key that several hosts had before the cluster was \
        adopted." => "Give its users their own certificates with `cli cluster client add`. `cli cluster up` \
            revokes the key once nobody uses it.",
    Unread NotTested "`cli` could not read store keys or Kubernetes objects, or could not query the \
        hosts." => "Check the permissions of the user or certificate that `cli` uses, or increase \
            `--total-timeout`.",
    StoreAway Error "overlayd cannot reach the store or the Kubernetes API, or data that it needs is missing \
        from them." => "Restore access, or create the data that the message reports as missing. Existing \
            routes keep working in the meantime.",
    ConfigInvalid Error "The network config is missing or invalid." => "Write a valid network config. Until \
        then, hosts keep using the last valid one.",
    ConfigUnknownKey Error "The network config contains a key that overlayd ignores, such as a misspelt or \
        misplaced one." => "Correct or remove the key.",
    ConfigDiffers Error "A host is running with a network config that differs from the one in the \
        store." => "Restart overlayd on that host, or revert the change to the network config.",
    ProtectionEnded Error "A host no longer uses encryption, `Isolate` or NetworkPolicies, and no command \
        has turned that protection off by name." => "Enable the protection again and restart overlayd, or \
            run the `acknowledge` command in the message.",
    BackendDiffers Error "Some hosts use a backend other than the one in the network \
        config." => "Restart overlayd on those hosts.",
    LeaseIgnored Error "Hosts ignore an invalid or conflicting subnet lease, so they cannot reach the \
        containers in that subnet." => "Restart overlayd on the host that holds the lease. If no host uses \
            the lease, delete it.",
    LeaseNotRenewed Error "A subnet lease has not been renewed and is about to expire." => "Check \
        `journalctl -u overlayd` on the host that holds the lease.",
    NoLease Error "A host or Kubernetes Node belongs to the cluster, but has no subnet lease." => "Start \
        overlayd on that host, or remove the host from the cluster.",
    SameAddress Error "Several hosts advertise the same underlay address, or another machine on the LAN has \
        a host's address." => "Select a unique address on each host with `-iface` or `-public-ip`, or change \
            the other machine's address.",
    NoReport NotTested "A host did not send a report. It may be down, overloaded, or running \
        flanneld." => "Run `systemctl status overlayd` on that host.",
    OverlaydStopped Error "overlayd has stopped on a host." => "Start overlayd on that host again.",
    CrashLoop Warning "overlayd has failed or was killed four times within 30 minutes." => "Look for the \
        cause in overlayd's log on that host, and in `journalctl -k` for a lack of memory.",
    UpgradeUnfinished Error "The cluster runs several releases, or overlayd has not been restarted since its \
        binary was replaced."
        => "Run `cli cluster upgrade`. If you have installed Weft by hand, install the same \
        release on all hosts, and restart its services.",
    HostAddress Error "A host has lost its underlay address or interface, or it reaches other hosts through \
        a different one." => "Restore the address or interface, or select the correct interface with \
            `-iface`. To record a new address, run `cli cluster up root@NEW`.",
    Overlap Error "A host's overlay subnet conflicts with another network that the host uses, and makes \
        addresses in that network unreachable." => "Restart overlayd and the container runtime on that host, \
            or change `Network` in the network config.",
    NetworkOverlap Warning "The overlay network overlaps another network that a host uses." => "Set \
        `Network` in the network config to a range that no host uses.",
    Routes Error "overlayd cannot add its routes to other hosts, or other routes take precedence over \
        them." => "Remove the conflicting route or routing rule shown in the message.",
    CloudRoutes Error "overlayd cannot maintain the route to its subnet in AWS or GCE." => "Grant the cloud \
        permission or raise the quota shown in the message.",
    IpForward Error "IP forwarding is disabled on a host or on one of its interfaces." => "Run the command \
        in the message, and make the setting persist across reboots.",
    DockerDown Error "Docker is not running on a host on which its service is enabled, or on which it has \
        set up the container bridge." => "Run `systemctl start docker` there. If the host no longer needs \
        Docker, run `systemctl mask docker`.",
    BridgeAddress Error "A container bridge is not configured with the host's subnet." => "Restart the \
        container runtime with the options that `cli docker-opts` generates.",
    DuplicateAddress Error "Several containers or pods on a host have the same IP address." => "Make sure \
        that only one runtime or CNI configuration uses the host's subnet, and recreate those containers.",
    AddressesLow Warning "A host has used at least 80% of the dynamic addresses of Docker's `weft` network. \
        Without a free one, no container can start there." => "Move services to other hosts, or widen the \
            range as `cli help compose` describes.",
    AddressesFull Error "A host has used all dynamic addresses of Docker's `weft` network, so no \
        container that needs one can start there."
        => "Move services to other hosts, or widen the range as `cli help compose` \
        describes.",
    ContainerMtu Error "Containers have a larger MTU than the overlay, so large packets can be \
        lost." => "Configure the container runtime with the overlay's MTU, and recreate the containers.",
    NoIpv6 Error "The network is dual-stack, but a host or its containers have no IPv6 address." => "Restart \
        overlayd on that host, and then restart its containers.",
    Cni Error "The CNI config file is missing or incorrect, the CNI bridge still has an address from a \
        previous subnet, or another bridge uses the same subnet." => "Restart overlayd. If the bridge has an \
            old address, stop the containers that are attached to it. If two runtimes share the subnet, \
            disable one of them.",
    PacketFilter Error "A firewall rule of another program drops overlay traffic." => "Unless the rule is \
        intentional, run the command in the message to allow the traffic.",
    OwnRules Error "overlayd cannot install or save its own firewall rules." => "Fix the iptables, nftables \
        or file error shown in the message.",
    NoPacketFilter Warning "Neither `iptables` nor `nft` is installed on a \
        host." => "Install iptables or nftables.",
    KernelDrops Error "The kernel is dropping packets, for example because the conntrack table is \
        full." => "Run the command in the message on that host.",
    BridgeFilter Error "Bridged traffic bypasses netfilter, so pods cannot reach Service endpoints on their \
        own Node." => "Load the `br_netfilter` module, and set the sysctl \
            `net.bridge.bridge-nf-call-iptables` to 1.",
    PortTaken Error "overlayd cannot listen on one of its \
        ports." => "Stop the process that is using the port.",
    Encryption Error "Packets can bypass the encrypted tunnel, or hosts have different preshared \
        keys." => "Restart overlayd on the affected hosts, and check its log.",
    EncryptionGap Warning "In an encrypted network, a host has a route into the leasable subnet range that \
        bypasses the tunnel, so container traffic on that route is dropped." => "If containers need the \
            route, exclude its destination with `SubnetMin` and `SubnetMax` and restart overlayd on all \
            hosts, or set `Network` to a range that no host uses.",
    SlowPath Warning "A host uses a slower fallback, because a kernel feature such as eBPF or VXLAN is \
        unavailable." => "Upgrade the kernel, or grant overlayd the capability shown in the message.",
    Setting Warning "An overlayd flag is obsolete, or has a value that can cause packet loss." => "Correct \
        or remove the flag shown in the message.",
    Logged Warning "overlayd logged a warning in the last five minutes." => "If the warning recurs, check \
        overlayd's log on that host for the cause.",
    NamesNoList Error "A host's containers have no DNS records, because the host's container list is \
        missing." => "Start the `weft-containers` and `overlayd` services on that host.",
    NamesList Error "A host's container list, from which its DNS records are built, is incomplete or \
        unreadable." => "Check `journalctl -u weft-containers` on that host.",
    NamesStore Error "A host cannot publish its DNS records to the store." => "Depending on the message, \
        restore access to the store, grant the missing permission, or upgrade the store.",
    NamesServer Error "A host's DNS server cannot listen on port 53, cannot save its records to disk, or has \
        no usable upstream server." => "Depending on the message, free the port, fix the file error, restore \
            the upstream server, or set another one with `-dns-upstream`.",
    DiscoveryApi Error "A host cannot serve the discovery API, or does not share the same label prefixes as \
        the other hosts." => "Fix the cause shown in the message, or run `cli cluster up --discovery \
            PREFIXES`.",
    DiscoveryOmitted Error "A container is missing from the discovery API, because its shared labels and \
        ports exceed a size limit." => "Move large settings from labels to the proxy's configuration file, \
            and recreate the container.",
    DiscoveryConflict Error "Containers define the same Traefik router, service or middleware with different \
        labels, so Traefik removes it. Or unrelated applications use the same Traefik service name, so \
        Traefik mixes their requests." => "Give all replicas the same labels, or use a different name for \
            each definition.",
    DiscoveryConstraint Error "A Traefik constraint tests a label that the discovery API does not share, so \
        Traefik may serve containers that it should exclude." => "Add the label to the prefixes of `cli \
            cluster up --discovery`.",
    ServiceAddress Error "A service has no stable address, or its address or published port conflicts with \
        another use." => "Reserve more addresses, or resolve the conflict, as the message describes. See \
            `cli help services`.",
    ServiceInstance Error "A service that was added with `--single` has a running instance that receives no \
        traffic." => "Remove the extra container, or make it the active instance with `cli service add \
            SERVICE --instance HOST`.",
    ServiceDown Error "A Compose service should run, but all of its replicas are crashing, unhealthy or \
        missing." => "Find the cause with `cli ps` and `cli logs`, and start or fix its containers. `cli \
            undeploy` removes a project that should no longer run.",
    ServiceDegraded Error "Some replicas of a Compose service are crashing, unhealthy or missing." => "Find \
        the cause with `cli ps` and `cli logs`, and start or fix its containers. After you have removed a \
        host, run `cli deploy` again.",
    ServiceDuplicate Error "A service that writes to a volume runs on several hosts, so its clients see \
        different data." => "Remove the extra container. If the replicas are intended, run `cli service add \
            SERVICE --no-single`.",
    DomainCertificate Error "An entry host has no valid certificate for a domain, or its renewal is overdue."
        => "Fix the cause in the message, which is usually the domain's DNS record or a closed port 80. To \
        retry at once, run `cli restart issuer.weft-ingress`.",
    DomainRoute Error "A service has `x-domains`, but no entry host runs, or one has missed a change."
        => "Run the command in the message.",
    ContainerOutside Error "Some containers are not attached to the overlay, so other hosts cannot reach \
        them." => "Attach the containers to the `weft` network. See `cli help compose`.",
    #[serde(rename = "separation")]
    Isolation Error "A host fails to enforce some or all of the `weft.allow` labels or \
        NetworkPolicies." => "Fix the cause shown in the message, such as a missing `-network-policy` flag. \
            See `cli help isolation`.",
    LoadBalancer Error "A host cannot set up the load balancer for service addresses and published \
        ports." => "Fix the cause shown in the message, such as a missing kernel module.",
    PublishedPort Error "A host does not publish a service's port, because another program listens on \
        it." => "Stop that program, or publish the service on another port.",
    LabelUnreadable Error "Connections to a container are blocked, because its `weft.allow` label is \
        invalid." => "Correct the label, and recreate the container.",
    LabelUnmatched Warning "A `weft.allow` label refers to a Compose service without its project \
        name." => "Write the entry as `SERVICE.PROJECT`, such as `web.shop`.",
    NoEffect Warning "A container's label or mount, or an option of `cli service add`, has no \
        effect." => "Correct or remove the setting shown in the message.",
    PoliciesNotEnforced Warning "The cluster uses NetworkPolicies or `weft.allow` labels, but enforcement is \
        not enabled in overlayd on some hosts." => "Enable enforcement as the message describes, unless \
            another program enforces the policies.",
    NodeAnnotation Error "A flannel annotation on a Kubernetes Node has an invalid value." => "Correct or \
        remove the annotation shown in the message.",
    NodeNotReady Error "A Node is not ready or its network is marked as unavailable, so Kubernetes does not \
        schedule pods on it." => "Run `kubectl describe node NAME` to see the cause.",
    PodNetwork Error "Pods cannot start, because their network setup fails." => "Install the CNI plugin \
        shown in the message.",
    PathUnderlay Error "The underlay network does not deliver the backend's packets between two \
        hosts." => "Open the backend's port in the firewalls between the hosts, or add the route shown in \
            the message.",
    PathTunnel Error "Two hosts cannot reach each other through the tunnel." => "Fix any other problem \
        reported for either host. If the network config has changed, restart overlayd on both.",
    PathForwarding Error "Two hosts can reach each other, but their containers cannot." => "Fix any other \
        problem reported for either host, such as `ip-forward` or `packet-filter`.",
    PathLength Error "The path MTU between two hosts is too small for the overlay's MTU: small packets \
        arrive, but full-size packets are lost." => "Raise the MTU of the network between the hosts, or \
            lower `Backend.MTU` in the network config.",
    #[serde(rename = "path-shortcut")]
    PathFastPath Error "Packets between two hosts are lost only when they take the eBPF fast \
        path." => "Restart overlayd with `-datapath-fast-path=false`, and report the bug.",
    PathTcp Error "UDP passes between the containers of two hosts, but TCP connections fail or carry no \
        data." => "Disable the tunnel offloads of the hosts' NICs with `ethtool -K`, or remove the firewall \
            rule that drops TCP.",
    PathIpv6 Error "IPv4 works between two hosts of a dual-stack network, but IPv6 does not." => "Fix the \
        IPv6 failure that the rest of the message describes.",
    PathLoss Warning "Some of the probes between two hosts were lost, both on the first attempt and on the \
        retry." => "Measure the loss with `cli ping-mesh --count 50`, and check the underlay network.",
    PathSustainedLoss Error "The continuous probes between two hosts keep losing packets." => "Measure the \
        loss with `cli ping-mesh --count 50`, and check the underlay network.",
    PathUnmonitored Warning "The continuous probes between two hosts keep failing, but a firewall may drop \
        or throttle only the probes." => "Run `cli ping-mesh`. If it finds no fault, allow ICMP echo \
            requests from the overlay network on both hosts.",
    PathNotTested NotTested "Probes were lost, but the result is inconclusive: a host did not take part or \
        was overloaded, or the retry gave a different result." => "Run `cli ping-mesh` again once both hosts \
            respond.",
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
