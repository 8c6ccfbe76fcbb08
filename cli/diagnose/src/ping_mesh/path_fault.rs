//! Finds the first fault on the path from one host to another, using the `cli ping-mesh` reports of both.
//! This module performs no I/O.
//!
//! Container traffic needs the following, in this order:
//!
//! 1. The tunnel's UDP port is open in both directions.
//! 2. The tunnel works.
//! 3. The hosts forward container traffic.
//! 4. The path MTU allows full-size packets.
//! 5. The eBPF fast path works, on hosts that use it.
//! 6. TCP connections carry data.

use overlay_api::wire::mesh::{HostState, PathDetails, Probe, Unprobed};
use overlay_types::{Encapsulation, Routing};

use crate::problem::Code;

/// The cause of a broken path.
///
/// In the variants, `here` refers to the sender and `there` to the receiver. `is_back` means that the loss is
/// on the return path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PathFault {
    /// The receiver has not reported, and does not respond to a ping on the underlay.
    Down,
    /// The hosts' tunnels use different UDP ports.
    PortMismatch { here: u16, there: u16 },
    /// The hosts' tunnels have different VXLAN network identifiers.
    VniMismatch { here: u32, there: u32 },
    /// No packet with this encapsulation arrives. `no_ping` is set if pings are not answered either.
    UnderlayBlocked { encapsulation: Encapsulation, is_back: bool, no_ping: bool },
    /// The receiver's firewall allows only replies. The probes pass only because the receiver is sending too.
    RepliesOnly { encapsulation: Encapsulation },
    /// A router is between the hosts, and the backend has no tunnel.
    OtherLan,
    /// Packets are lost, and the backend leaves routing to the operator. `is_in_lan` is set if there is no
    /// router between the hosts.
    NoRoute { is_back: bool, is_in_lan: bool },
    /// Packets are lost, and the backend relies on the cloud's routes.
    Cloud { is_back: bool },
    /// The port is open in both directions, but no traffic passes through WireGuard.
    WireGuard,
    /// The echoes get no reply, although the underlay is not known to lose packets.
    Tunnel,
    /// The hosts reach each other, but their containers do not.
    Forwarding { is_back: bool },
    /// Container traffic could not be probed, but one of the hosts reports a fault that makes its containers
    /// unreachable.
    ReportedByHost,
    /// Packets larger than `longest` are lost, although containers send up to `mtu` bytes. `longest` is 0 if
    /// it could not be determined.
    PathMtu { longest: u16, mtu: u16 },
    /// Packets pass on the slow path but are lost on the fast path. The fields indicate which of the hosts
    /// use the fast path.
    FastPath { here: bool, there: bool },
    /// UDP passes, but TCP does not.
    Tcp,
    /// Only IPv4 passes in a dual-stack network. The IPv6 mesh has the details.
    Ipv6,
}

impl PathFault {
    pub(super) fn code(self) -> Code {
        match self {
            Self::Down
            | Self::UnderlayBlocked { .. }
            | Self::RepliesOnly { .. }
            | Self::OtherLan
            | Self::NoRoute { .. }
            | Self::Cloud { .. } => Code::PathUnderlay,
            Self::PortMismatch { .. } | Self::VniMismatch { .. } | Self::WireGuard | Self::Tunnel => {
                Code::PathTunnel
            }
            Self::Forwarding { .. } | Self::ReportedByHost => Code::PathForwarding,
            Self::PathMtu { .. } => Code::PathLength,
            Self::FastPath { .. } => Code::PathFastPath,
            Self::Tcp => Code::PathTcp,
            Self::Ipv6 => Code::PathIpv6,
        }
    }

    /// Returns whether the cause may be something on one of the two hosts that the probe results do not
    /// identify.
    pub(super) fn may_be_caused_by_host(self) -> bool {
        !matches!(
            self,
            Self::PortMismatch { .. }
                | Self::VniMismatch { .. }
                | Self::OtherLan
                | Self::PathMtu { .. }
                | Self::FastPath { .. }
                | Self::Ipv6
        )
    }

    /// Returns whether the hosts themselves reach each other despite this fault.
    pub(super) fn hosts_reach_each_other(self) -> bool {
        matches!(
            self,
            Self::RepliesOnly { .. }
                | Self::Forwarding { .. }
                | Self::ReportedByHost
                | Self::Tcp
                | Self::PathMtu { .. }
                | Self::FastPath { .. }
                | Self::Ipv6
        )
    }
}

/// One end of a path: the host's state, and its observations about the other end.
#[derive(Debug, Clone, Copy)]
pub(super) struct PathSide<'a> {
    pub(super) host: &'a HostState,
    pub(super) details: PathDetails,
}

impl<'a> PathSide<'a> {
    /// Returns `None` if the probe or the host's state is missing.
    pub(super) fn new(host: Option<&'a HostState>, probe: Option<&Probe>) -> Option<Self> {
        Some(Self { host: host?, details: probe?.details.unwrap_or_default() })
    }

    /// Returns the fault to report when none of this host's packets reach the other end.
    fn total_loss_fault(&self, is_back: bool) -> PathFault {
        let is_in_lan = self.details.is_in_lan == Some(true);
        let no_ping = self.details.answers_ping == Some(false);
        match self.host.routing {
            Routing::Operator => PathFault::NoRoute { is_back, is_in_lan },
            Routing::Cloud => PathFault::Cloud { is_back },
            Routing::DirectInLan if is_in_lan => {
                PathFault::UnderlayBlocked { encapsulation: Encapsulation::Direct, is_back, no_ping }
            }
            _ => PathFault::UnderlayBlocked { encapsulation: self.host.encapsulation(), is_back, no_ping },
        }
    }

    /// Returns whether the tunnel port of `other` is open, or `None` if `other` did not take part in the port
    /// test.
    fn is_port_open(&self, other: PathSide<'_>) -> Option<bool> {
        let takes_part = other.host.answers_port_test == Some(true) && other.host.port == self.host.port;
        self.details.is_port_open.filter(|_| takes_part)
    }

    /// Returns whether a test that both ends support has ended without a result.
    pub(super) fn has_unfinished_test(&self, other: PathSide<'_>) -> bool {
        // Keepalives hold even a closed port open.
        let needs_port = other.host.answers_port_test == Some(true) && !other.host.has_wireguard_keepalives();
        self.details.is_port_untested && needs_port
            || self.details.containers.is_some_and(|path| path.longest > 0 && path.is_fast_path_untested)
    }

    /// Returns whether any packet has arrived from the other end.
    fn has_received(&self) -> bool {
        self.details.heard > 0 || self.details.containers.is_some_and(|containers| containers.heard > 0)
    }
}

/// Returns the first fault on the path of `probe`. `from` is the sender, and `to` is the receiver if it has
/// reported.
pub(super) fn first_fault(probe: &Probe, from: PathSide<'_>, to: Option<PathSide<'_>>) -> Option<PathFault> {
    let found = classify_probes(probe, from, to);
    let is_closed = match to.and_then(|to| from.is_port_open(to)) {
        Some(true) => false,
        Some(false) if !to.is_some_and(|to| to.host.has_wireguard_keepalives()) => true,
        _ => from.details.is_open_when_idle == Some(false) && probe.received > 0,
    };
    // A closed port takes precedence over any fault that is observed through the tunnel.
    if is_closed && found.is_none_or(|fault| fault.hosts_reach_each_other() || fault == PathFault::Tunnel) {
        return Some(PathFault::RepliesOnly { encapsulation: from.host.encapsulation() });
    }
    found
}

/// Derives a fault from the results of the host echoes and the container probes.
fn classify_probes(probe: &Probe, from: PathSide<'_>, to: Option<PathSide<'_>>) -> Option<PathFault> {
    let HostState { port, vni, mtu, bridge_mtu, .. } = *from.host;
    let mtu = bridge_mtu.unwrap_or(mtu);
    let vnis = to.map(|to| (vni, to.host.vni)).filter(|(here, there)| here != there);
    // The container probes are meaningful only if both hosts have a probe endpoint.
    let has_endpoint = |side: PathSide<'_>| side.host.unprobed.is_none();
    let containers = from.details.containers.filter(|_| has_endpoint(from) && to.is_some_and(has_endpoint));
    match containers {
        // If container traffic passes, the path works, even if a firewall keeps overlayd itself from
        // responding.
        Some(containers) if containers.longest >= mtu => {
            let here = containers.by_fast_path;
            let there = to.and_then(|to| to.details.containers?.by_fast_path);
            // A host tests its fast path in both directions, so its result also applies to a peer without a
            // fast path.
            if here.or(there) == Some(false) {
                return Some(PathFault::FastPath { here: here.is_some(), there: there.is_some() });
            }

            // On a path that loses packets of all kinds, a transfer can fail by chance.
            let is_lossy = (1..probe.sent).contains(&probe.received);
            if !is_lossy && containers.carries_tcp == Some(false) { Some(PathFault::Tcp) } else { None }
        }
        Some(containers) if containers.longest > 0 => Some(PathFault::PathMtu {
            longest: if containers.is_unfinished { 0 } else { containers.longest },
            mtu,
        }),
        _ if probe.received == 0 && vnis.is_some() => {
            vnis.map(|(here, there)| PathFault::VniMismatch { here, there })
        }
        _ if from.host.routing == Routing::OneLan && from.details.is_in_lan == Some(false) => {
            Some(PathFault::OtherLan)
        }
        _ if probe.received == 0 => Some(match to {
            Some(to) if to.host.port != port => PathFault::PortMismatch { here: port, there: to.host.port },
            Some(to) if to.host.drops_echoes || from.host.drops_echoes => PathFault::Tunnel,
            // Without a handshake neither end receives anything, so only the port test shows which direction
            // is closed.
            Some(to) if from.is_port_open(to) == Some(true) => match to.is_port_open(from) {
                Some(true) if from.host.encryption.is_some() && !to.has_received() => PathFault::WireGuard,
                Some(true) => PathFault::Tunnel,
                _ => to.total_loss_fault(true),
            },
            // Both have reported, so both are up. Many networks drop pings, which says nothing about the
            // port.
            Some(to) if !to.has_received() => from.total_loss_fault(false),
            Some(to) if !from.has_received() => to.total_loss_fault(true),
            None if from.details.answers_ping == Some(false) => PathFault::Down,
            _ => PathFault::Tunnel,
        }),
        Some(_) => {
            let heard = to.and_then(|to| to.details.containers).map_or(0, |containers| containers.heard);
            Some(PathFault::Forwarding { is_back: heard > 0 })
        }
        None => {
            let sides = [Some(from), to].into_iter().flatten();
            let is_cut_off = |side: PathSide<'_>| {
                side.host.cuts_off || matches!(side.host.unprobed, Some(Unprobed::OtherAddress { .. }))
            };
            sides.into_iter().any(is_cut_off).then_some(PathFault::ReportedByHost)
        }
    }
}

#[cfg(test)]
mod tests {
    use overlay_api::wire::mesh::ContainerPath;

    use super::*;
    use crate::ping_mesh::fixtures::probe;

    fn host(unprobed: Option<Unprobed>) -> HostState {
        HostState { port: 8472, vni: 1, mtu: 1450, unprobed, ..HostState::default() }
    }

    /// Returns the fault for `received` answered echoes. Each of `sides` is `(echoes received, (largest
    /// container packet, container packets received))`.
    fn classify(
        received: u32,
        ping: Option<bool>,
        sides: [(u32, Option<(u16, u32)>); 2],
    ) -> Option<PathFault> {
        let state = host(None);
        let [from, to] = sides.map(|(heard, containers)| {
            let containers = containers.map(|(longest, heard)| ContainerPath {
                longest,
                heard,
                ..ContainerPath::default()
            });
            PathSide {
                host: &state,
                details: PathDetails { heard, answers_ping: ping, containers, ..PathDetails::default() },
            }
        });
        first_fault(&probe(2, 3, received), from, Some(to))
    }

    #[test]
    fn first_failing_layer_is_reported() {
        let all = Some((1450, 3));
        let none = Some((0, 0));
        assert_eq!(classify(3, None, [(3, all), (3, all)]), None);
        assert_eq!(
            classify(0, Some(true), [(0, all), (0, all)]),
            None,
            "a path must pass if only overlayd's own port is closed"
        );
        let length = PathFault::PathMtu { longest: 1350, mtu: 1450 };
        assert_eq!(classify(3, None, [(3, Some((1350, 3))), (3, all)]), Some(length));
        let closed = |is_back, no_ping| {
            Some(PathFault::UnderlayBlocked { encapsulation: Encapsulation::Udp(8472), is_back, no_ping })
        };
        let port = |is_back| closed(is_back, false);
        assert_eq!(classify(0, Some(true), [(3, none), (0, none)]), port(false));
        assert_eq!(classify(0, Some(true), [(0, none), (3, none)]), port(true));
        assert_eq!(classify(0, Some(true), [(0, none), (0, none)]), port(false));
        assert_eq!(
            classify(0, Some(false), [(0, none), (0, none)]),
            closed(false, true),
            "a host that has reported must not count as down"
        );
        assert_eq!(classify(0, Some(false), [(3, none), (0, none)]), closed(false, true));
        assert_eq!(classify(0, Some(false), [(0, none), (3, none)]), closed(true, true));
        assert_eq!(classify(0, Some(true), [(3, none), (3, none)]), Some(PathFault::Tunnel));
        assert_eq!(classify(3, None, [(3, none), (3, none)]), Some(PathFault::Forwarding { is_back: false }));
        assert_eq!(
            classify(3, None, [(3, none), (3, Some((0, 2)))]),
            Some(PathFault::Forwarding { is_back: true })
        );
    }

    #[test]
    fn broken_fast_path_fails_both_directions_and_names_hosts_that_use_it() {
        let state = host(None);
        let fault_for = |verdicts: [Option<bool>; 2]| {
            let [from, to] = verdicts.map(|by_fast_path| {
                let containers =
                    Some(ContainerPath { longest: 1450, by_fast_path, ..ContainerPath::default() });
                PathSide { host: &state, details: PathDetails { containers, ..PathDetails::default() } }
            });
            first_fault(&probe(2, 3, 3), from, Some(to))
        };
        assert_eq!(
            (fault_for([Some(true); 2]), fault_for([None; 2]), fault_for([None, Some(true)])),
            (None, None, None)
        );
        assert_eq!(fault_for([Some(false); 2]), Some(PathFault::FastPath { here: true, there: true }));
        assert_eq!(fault_for([Some(false), None]), Some(PathFault::FastPath { here: true, there: false }));
        assert_eq!(fault_for([None, Some(false)]), Some(PathFault::FastPath { here: false, there: true }));
    }

    #[test]
    fn failed_transfer_counts_only_if_the_path_is_not_lossy() {
        for (carries_tcp, received, fault) in [
            (Some(false), 3, Some(PathFault::Tcp)),
            (Some(false), 0, Some(PathFault::Tcp)),
            (Some(false), 2, None),
            (Some(true), 3, None),
            (None, 3, None),
        ] {
            let containers = Some(ContainerPath { longest: 1450, carries_tcp, ..ContainerPath::default() });
            let details = PathDetails { containers, ..PathDetails::default() };
            let side = PathSide { host: &host(None), details };
            assert_eq!(first_fault(&probe(2, 3, received), side, Some(side)), fault);
        }
    }

    #[test]
    fn port_and_vni_mismatches_take_precedence_over_closed_ports() {
        let fault_for = |there: HostState| {
            let here = host(None);
            let [from, to] = [&here, &there].map(|host| PathSide { host, details: PathDetails::default() });
            first_fault(&probe(2, 3, 0), from, Some(to))
        };
        let ports = PathFault::PortMismatch { here: 8472, there: 4789 };
        assert_eq!(fault_for(HostState { port: 4789, ..host(None) }), Some(ports));
        assert_eq!(
            fault_for(HostState { vni: 5, ..host(None) }),
            Some(PathFault::VniMismatch { here: 1, there: 5 })
        );
    }

    #[test]
    fn total_loss_fault_depends_on_routing_mode() {
        let lost =
            |encapsulation| PathFault::UnderlayBlocked { encapsulation, is_back: false, no_ping: false };
        for (routing, port, is_in_lan, fault) in [
            (Routing::DirectInLan, 8472, true, lost(Encapsulation::Direct)),
            (Routing::DirectInLan, 8472, false, lost(Encapsulation::Udp(8472))),
            (Routing::OneLan, 0, true, lost(Encapsulation::Direct)),
            (Routing::OneLan, 0, false, PathFault::OtherLan),
            (Routing::Cloud, 0, true, PathFault::Cloud { is_back: false }),
            (Routing::Operator, 0, true, PathFault::NoRoute { is_back: false, is_in_lan: true }),
        ] {
            let details = PathDetails { is_in_lan: Some(is_in_lan), ..PathDetails::default() };
            let side = PathSide { host: &HostState { port, routing, ..host(None) }, details };
            assert_eq!(first_fault(&probe(2, 3, 0), side, Some(side)), Some(fault), "{routing:?}");
        }
    }

    #[test]
    fn host_without_probe_endpoint_is_evaluated_by_its_tunnel() {
        let other = Unprobed::OtherAddress { bridge: "docker0".to_owned(), addresses: vec![] };
        let container_path = Some(ContainerPath::default());
        let good = host(None);
        let taken = || Unprobed::Taken { address: [172, 17, 3, 254].into() };
        for (unprobed, cuts_off, received, fault) in [
            (Unprobed::NoBridge, false, 3, None),
            (
                Unprobed::NoBridge,
                false,
                0,
                Some(PathFault::UnderlayBlocked {
                    encapsulation: Encapsulation::Udp(8472),
                    is_back: false,
                    no_ping: false,
                }),
            ),
            (taken(), false, 3, None),
            (taken(), true, 3, Some(PathFault::ReportedByHost)),
            (other, false, 3, Some(PathFault::ReportedByHost)),
        ] {
            let there = HostState { cuts_off, ..host(Some(unprobed)) };
            let from = PathSide {
                host: &good,
                details: PathDetails { containers: container_path, ..PathDetails::default() },
            };
            let to = PathSide { host: &there, details: PathDetails::default() };
            assert_eq!(first_fault(&probe(2, 3, received), from, Some(to)), fault);
        }
        let dropping_echoes = HostState { drops_echoes: true, ..host(Some(Unprobed::NoBridge)) };
        let from = PathSide {
            host: &good,
            details: PathDetails { containers: container_path, ..PathDetails::default() },
        };
        let to = PathSide { host: &dropping_echoes, details: PathDetails::default() };
        assert_eq!(first_fault(&probe(2, 3, 0), from, Some(to)), Some(PathFault::Tunnel));
        assert_eq!(
            first_fault(&probe(2, 3, 3), from, None),
            None,
            "a receiver that reports no state must not cause a fault"
        );
        assert_eq!(first_fault(&probe(2, 3, 0), from, None), Some(PathFault::Tunnel));
    }
}
