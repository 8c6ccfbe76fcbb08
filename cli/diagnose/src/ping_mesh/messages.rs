//! Builds the messages of `cli ping-mesh` that describe a fault of a host or a path, and its fix. This module
//! performs no I/O.

use cli_common::output::{self, quoted};
use overlay_api::{
    runtimes::Runtime,
    wire::mesh::{
        Fault, HostState, NO_ANSWER, Unprobed,
        keepalive::{MAX_CONFIRMATION_S, wireguard_keepalive_interval},
    },
};
use overlay_types::{
    Encapsulation,
    site::{describe_location, is_id_address},
};

use super::{fix, matrix::MeshHost, path_fault::PathFault, requirements::Requirements};
use crate::{problem::Code, response::NoResponse};

/// The caveat that accompanies every statement that traffic is encrypted.
pub(crate) const ENCRYPTION_CAVEAT: &str =
    "not covered: published ports, and other packets to or from addresses outside the leased subnets";

const TCP_ADVICE: &str = "UDP passes, but TCP does not; unless a firewall drops TCP, a NIC's offloads are \
    faulty, as is common on VMware. To disable them until the next boot, run on both hosts, with the name of \
    the NIC: ethtool -K NIC tx-udp_tnl-segmentation off tx-udp_tnl-csum-segmentation off tx off";

/// Joins the first few names, and appends the number of remaining ones.
pub(crate) fn join_truncated(names: impl IntoIterator<Item = impl ToString>) -> String {
    const MAX_NAMES: usize = 5;
    let names: Vec<String> = names.into_iter().map(|name| name.to_string()).collect();
    match names.len().checked_sub(MAX_NAMES) {
        Some(more @ 1..) => format!("{} and {more} more", names[..MAX_NAMES].join(", ")),
        _ => names.join(", "),
    }
}

impl MeshHost {
    /// Returns the host's display name with its address and subnet.
    pub(super) fn full_name(&self) -> String {
        if self.is_named {
            return format!("{} {} ({})", self.name, describe_location(self.public_ip), self.subnet);
        }
        if self.name.contains('(') { self.name.clone() } else { format!("{} ({})", self.name, self.subnet) }
    }

    /// Returns the faults that block container traffic on this host, as `(host, code, message with fix)`.
    /// `is_common` returns whether so many hosts have a fault that they share one line.
    pub(super) fn faults(
        &self,
        requirements: &Requirements,
        is_common: impl Fn(&Fault) -> bool,
    ) -> Vec<(String, Code, String)> {
        let found = self.reported_faults().map(|fault| {
            let host = if is_common(fault) { "each of them" } else { &self.name };
            (fault.code, fix::format_fault(fault, host, requirements))
        });
        let bridge_problem = self.bridge_address_problem().map(|what| (Code::BridgeAddress, what));
        bridge_problem.into_iter().chain(found).map(|(code, what)| (self.full_name(), code, what)).collect()
    }

    /// Returns the faults in the host's report.
    pub(super) fn reported_faults(&self) -> impl Iterator<Item = &Fault> {
        self.host.iter().flat_map(|host| &host.faults)
    }

    /// Returns a message if the address of the host's container bridge is not in the host's subnet.
    fn bridge_address_problem(&self) -> Option<String> {
        let Unprobed::OtherAddress { bridge, addresses } = self.host.as_ref()?.unprobed.as_ref()? else {
            return None;
        };
        let actual = if addresses.is_empty() { "no address".to_owned() } else { join_truncated(addresses) };
        let fix = match Runtime::from_bridge(bridge) {
            Runtime::Docker => format!(
                "configure Docker to take its options from subnet.env, and run on {}: systemctl restart \
                 docker",
                self.name
            ),
            other => other.new_subnet_advice().to_owned(),
        };
        let bridge = output::name(bridge);
        let wanted = self.subnet.first_host();
        Some(format!(
            "{bridge} has {actual} and not {wanted}, so its containers are unreachable; to fix that, {fix}"
        ))
    }

    /// Returns whether the host has found a definite fault that blocks traffic.
    pub(super) fn has_definite_fault(&self) -> bool {
        self.bridge_address_problem().is_some() || self.reported_faults().any(|fault| !fault.is_guess)
    }

    /// Returns whether a fault blocks only some of the host's containers, which the probes cannot detect.
    pub(super) fn blocks_some_containers(&self) -> bool {
        self.reported_faults().any(|fault| fault.concerns_some)
    }

    /// Returns whether the host's overlayd has reported its exit.
    pub(super) fn has_exited(&self) -> bool {
        matches!(self.no_report, Some(NoResponse::Exited(_)))
    }

    /// Returns whether the host's overlayd has reported in the past but does not respond now.
    pub(super) fn has_lost_overlayd(&self) -> bool {
        self.no_report.is_some() && self.hostname.is_some()
    }

    /// Returns whether the host's WireGuard keepalive interval differs from the network config.
    pub(super) fn has_keepalive_mismatch(&self, requirements: &Requirements) -> bool {
        let encryption = self.host.as_ref().and_then(|host| host.encryption);
        requirements.is_encrypted
            && encryption.is_some_and(|encryption| {
                encryption.peers > 0
                    && wireguard_keepalive_interval(encryption.keepalive_s) != requirements.keepalive_interval
            })
    }

    /// Returns the reason why container traffic was not probed on this host, unless that reason is reported
    /// as a fault.
    pub(super) fn unprobed_reason(&self, is_kubernetes: bool) -> Option<String> {
        let Some(host) = &self.host else {
            return Some("overlayd there has not reported its state".to_owned());
        };
        Some(match host.unprobed.as_ref()? {
            Unprobed::OtherAddress { .. } => return None,
            Unprobed::NoBridge if is_kubernetes => {
                "no bridge has the Node's podCIDR yet; the next pod that starts there sets it up".to_owned()
            }
            Unprobed::NoBridge => {
                "there is no bridge for containers yet; docker creates it when it starts, other runtimes \
                 with the first container"
                    .to_owned()
            }
            Unprobed::Taken { address } => {
                format!("a container has the address {address}, which the probes need")
            }
            Unprobed::Failed { error } => quoted(error),
            Unprobed::Unknown => {
                "overlayd there is from a later release, and reports a reason that this cli does not know"
                    .to_owned()
            }
        })
    }
}

/// Returns the command that restarts overlayd on each of these hosts, whichever unit runs it there.
pub(super) fn restart_command<'a>(hosts: impl IntoIterator<Item = &'a MeshHost>) -> String {
    let mut commands: Vec<String> =
        hosts.into_iter().map(|host| format!("systemctl restart {}", host.unit)).collect();
    commands.sort();
    commands.dedup();
    commands.join(" or ")
}

/// Describes a fault on the path between two hosts. General advice is omitted if either host has found a
/// definite cause, so the result can be empty.
pub(super) fn describe_fault(fault: PathFault, from: &MeshHost, to: &MeshHost) -> String {
    let is_explained = [from, to].iter().any(|node| node.has_definite_fault());
    let direction = |is_back| if is_back { [to, from] } else { [from, to] };
    let restart = restart_command([from, to]);
    match fault {
        // The host has reported, so it is up, although it has not probed this path.
        PathFault::Down if to.no_report.is_none() => String::new(),
        PathFault::Down => format!("{} does not answer a ping on the underlay either", to.name),
        PathFault::PortMismatch { here, there } => format!(
            "the tunnel uses UDP port {here} at {} and {there} at {}; to apply the port from the network \
             config, run on both: {restart}",
            from.name, to.name
        ),
        PathFault::VniMismatch { here, there } => format!(
            "the tunnel has the VNI {here} at {} and {there} at {}; to apply the VNI from the network \
             config, run on both: {restart}",
            from.name, to.name
        ),
        PathFault::UnderlayBlocked { .. }
        | PathFault::NoRoute { .. }
        | PathFault::Cloud { .. }
        | PathFault::WireGuard
            if is_explained =>
        {
            String::new()
        }
        PathFault::UnderlayBlocked { encapsulation, .. } | PathFault::RepliesOnly { encapsulation }
            if is_id_address(from.public_ip) || is_id_address(to.public_ip) =>
        {
            blocked_behind_nat([from, to], encapsulation.port())
        }
        PathFault::RepliesOnly { encapsulation: Encapsulation::IpInIp } => format!(
            "keepalives are lost, so packets arrive only shortly after {0} has sent one itself; allow IP \
             protocol 4 in the firewall of {0} and in any firewall in front of it, and try again after \
             {MAX_CONFIRMATION_S} s without probes",
            to.name
        ),
        PathFault::RepliesOnly { encapsulation } => replies_only(to, encapsulation.port()),
        PathFault::OtherLan => {
            format!("{} is not on the same LAN as {}, and the backend has no tunnel", to.name, from.name)
        }
        PathFault::NoRoute { is_back, is_in_lan } => no_route(direction(is_back), is_in_lan),
        PathFault::Cloud { is_back } => {
            let [sender, receiver] = direction(is_back);
            format!(
                "the cloud does not carry packets from {} to {}; `cli health` shows whether a route is \
                 missing. Otherwise allow the overlay network in the cloud's firewall, and with aws-vpc \
                 list the route tables of all hosts in Backend.RouteTableID",
                sender.name, receiver.subnet
            )
        }
        PathFault::WireGuard => format!(
            "the tunnel's port is open, but WireGuard carries nothing; if a host's address has changed, that \
             may last 3 minutes; if the network config has changed, run on both: {restart}"
        ),
        PathFault::UnderlayBlocked { encapsulation, is_back, no_ping } => {
            let [sender, receiver] = direction(is_back).map(|node| &node.name);
            let address_hint = format!(
                "; pings are not answered either, so if {receiver} has several networks, make sure that this \
                 is its address in the right one (overlayd's -iface there), and if it is behind NAT, pass \
                 its outside address with -public-ip"
            );
            let symptom = match encapsulation {
                Encapsulation::Udp(port) => format!("UDP port {port} is closed"),
                Encapsulation::IpInIp => "packets of IP protocol 4 are lost".to_owned(),
                Encapsulation::Direct => "packets with containers' addresses are lost".to_owned(),
            };
            // The firewall must be between the hosts, because each host would have reported a blocking rule
            // of its own.
            format!(
                "{symptom} from {sender} to {receiver}; look for a firewall between them (of the cloud, or a \
                 router){}",
                if no_ping { &address_hint } else { "" }
            )
        }
        PathFault::Tunnel => String::new(),
        PathFault::Forwarding { is_back } => {
            let lost = if is_back { "answers are" } else { "packets are" };
            let [sender, receiver] = direction(is_back).map(|node| &node.name);
            format!("containers cannot reach each other: their {lost} lost from {sender} to {receiver}")
        }
        PathFault::ReportedByHost => "containers cannot reach each other".to_owned(),
        PathFault::PathMtu { longest: 0, mtu } => {
            format!("small packets pass, but not those of {mtu} bytes, which containers send")
        }
        PathFault::PathMtu { longest, mtu } => {
            format!("packets of more than {longest} bytes are lost, and containers send up to {mtu}")
        }
        PathFault::FastPath { here, there } => {
            let hosts = [(here, from), (there, to)].into_iter().filter(|(uses_fast_path, _)| *uses_fast_path);
            let hosts: Vec<&str> = hosts.map(|(_, node)| node.name.as_str()).collect();
            format!(
                "the first packet of a flow arrives, but packets on the fast path are lost; to disable the \
                 fast path, restart overlayd on {} with -datapath-fast-path=false \
                 (FLANNELD_DATAPATH_FAST_PATH=false)",
                hosts.join(" and ")
            )
        }
        PathFault::Tcp if is_explained => "UDP passes, but TCP does not".to_owned(),
        PathFault::Tcp => TCP_ADVICE.to_owned(),
        PathFault::Ipv6 => "IPv4 passes, but not IPv6".to_owned(),
    }
}

/// Describes lost packets between two hosts of which at least one is behind NAT, where no port has to be
/// forwarded.
fn blocked_behind_nat(mut ends: [&MeshHost; 2], port: u16) -> String {
    ends.sort_by_key(|node| !is_id_address(node.public_ip));
    let [caller, other] = ends;
    let name = &caller.name;
    if caller.host.as_ref().is_some_and(|host| host.encryption.is_none()) {
        return format!(
            "{name} is behind NAT, which needs the wireguard backend: run `cli cluster up --encrypt`"
        );
    }
    if is_id_address(other.public_ip) {
        return format!(
            "both are behind NAT; within one site, UDP port {port} must be open between them, and otherwise \
             both must reach a relay that forwards packets on flannel-wg"
        );
    }
    format!(
        "{name} is behind NAT, and has no tunnel to UDP port {port} of {}; that port must be open for all \
         sources, and the router of {name} must allow outgoing UDP",
        other.name
    )
}

/// Describes a stateful firewall that lets only replies reach the tunnel port of the host `to`.
fn replies_only(to: &MeshHost, port: u16) -> String {
    let host = &to.name;
    let despite_keepalives = if to.host.as_ref().is_some_and(HostState::has_wireguard_keepalives) {
        format!(", in spite of keepalives (a new test takes {MAX_CONFIRMATION_S} s without traffic)")
    } else {
        String::new()
    };
    let fix = format!(
        "; open it in the firewall in front of {host} (of the cloud, or a router), or have the NAT there \
         forward it"
    );
    format!(
        "UDP port {port} of {host} accepts only replies, so packets are lost unless {host} has just \
                 sent some itself{despite_keepalives}{}",
        if to.has_definite_fault() { "" } else { &fix }
    )
}

/// Returns the advice to print when the operator's routes do not deliver packets from `sender` to the subnet
/// of `receiver`.
fn no_route([sender, receiver]: [&MeshHost; 2], is_in_lan: bool) -> String {
    let host = &sender.name;
    let subnet = receiver.subnet;
    let address = receiver.public_ip;
    let fix = if is_in_lan {
        format!(
            "if there is none, until the next boot, run on {host}: ip route replace {subnet} via {address}"
        )
    } else {
        format!("{host} and the routers behind it need one that leads to {address}")
    };
    format!("the backend leaves the route to {subnet} to you; {fix}")
}

/// Formats overlayd's reason in parentheses. Returns an empty string for `no answer`, which the message
/// already states.
pub(super) fn in_parentheses(why: Option<&String>) -> String {
    why.filter(|why| *why != NO_ANSWER).map_or_else(String::new, |why| format!(" ({})", quoted(why)))
}
