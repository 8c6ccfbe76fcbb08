//! Builds the informational notes that `cli ping-mesh` prints below the matrix: where encryption was
//! observed, and what could not be tested. This module performs no I/O.

use std::collections::BTreeSet;

use cli_common::section::grouped;
use overlay_api::wire::mesh::{HostState, keepalive::MAX_CONFIRMATION_S};

use super::{
    matrix::{Mesh, MeshHost},
    messages::{ENCRYPTION_CAVEAT, join_truncated},
};

impl Mesh {
    /// Returns all notes, one line each.
    pub(super) fn notes(&self) -> Vec<String> {
        let ports = [
            self.untested_ports(),
            self.keepalive_mismatches(),
            self.untested_idle_paths(),
            self.untested_tcp(),
        ];
        [
            self.encryption(),
            self.relayed_paths(),
            ports.into_iter().flatten().collect(),
            self.unprobed(),
            self.small_bridges(),
        ]
        .concat()
    }

    /// Formats the names of the hosts that satisfy `predicate`, or returns `None` if there are none.
    fn names(&self, predicate: impl Fn(&MeshHost) -> bool) -> Option<String> {
        let names = join_truncated(self.nodes.iter().filter(|node| predicate(node)).map(|node| &node.name));
        (!names.is_empty()).then_some(names)
    }

    /// Returns notes on how many paths were observed to be encrypted, and why the others were not.
    fn encryption(&self) -> Vec<String> {
        let encryption = |node: &MeshHost| node.host.as_ref()?.encryption;
        let oldest =
            self.nodes.iter().filter_map(encryption).map(|encryption| encryption.oldest_handshake_s).max();
        if oldest.is_none() && !self.requirements.is_encrypted {
            return Vec::new();
        }
        let seen = self.encrypted.len();
        let (_, all) = self.reached();
        let mut lines = vec![match oldest.filter(|_| seen > 0) {
            Some(oldest) => format!(
                "containers' packets were seen encrypted on {seen} of {all} paths, with keys that are at \
                 most {oldest} s old; {ENCRYPTION_CAVEAT}"
            ),
            None => "encryption was not seen on any path".to_owned(),
        }];
        if let Some(names) = self.names(|node| node.host.is_some() && encryption(node).is_none()) {
            let fix = if self.requirements.is_encrypted {
                ", although the network config requires it: restart overlayd there"
            } else {
                ""
            };
            lines.push(format!("no packets are encrypted at {names}{fix}"));
        }
        let is_unfiltered = |node: &MeshHost| encryption(node).is_some_and(|state| !state.is_tunnel_only);
        if let Some(names) = self.names(is_unfiltered) {
            lines.push(format!(
                "no firewall rule keeps packets in the tunnel at {names}: `cli health` shows the cause"
            ));
        }
        lines
    }

    /// Returns a note for each host that relays traffic between sites.
    fn relayed_paths(&self) -> Vec<String> {
        let by_relay = grouped(self.pairs().filter_map(|(from, to, _)| {
            let mut ends = [from.name.as_str(), to.name.as_str()];
            ends.sort_unstable();
            Some((self.relay(from, to)?.name.as_str(), ends.join(" <-> ")))
        }));
        let line = |(relay, paths): (&str, BTreeSet<String>)| {
            format!("{}: via {relay}, which can read this traffic", join_truncated(paths))
        };
        by_relay.into_iter().map(line).collect()
    }

    fn untested_tcp(&self) -> Option<String> {
        let names = self.names(|node| self.untested_tcp.contains(&node.id))?;
        Some(format!(
            "TCP was not tested from {names}: the firewall there drops or redirects the host's own \
             connections, which containers do not need"
        ))
    }

    /// Returns a note about the hosts whose tunnel port was not tested. Their own probes may have opened a
    /// stateful firewall for the probes of their peers.
    fn untested_ports(&self) -> Option<String> {
        let mut hosts = self.nodes.iter().filter_map(|node| node.host.as_ref());
        if !hosts.any(|host| host.answers_port_test.is_some()) {
            return None;
        }
        let is_untested = |node: &MeshHost| {
            let needs_test = |host: &HostState| host.answers_port_test == Some(false);
            !node.has_lost_overlayd() && node.host.as_ref().is_none_or(needs_test)
        };
        let names = self.names(is_untested)?;
        Some(format!(
            "not tested whether the tunnel port accepts unsolicited packets at {names}: the test requires \
             overlayd with CAP_NET_RAW"
        ))
    }

    /// Returns a note about the hosts whose keepalive interval differs from the network config.
    fn keepalive_mismatches(&self) -> Option<String> {
        let differs = |node: &MeshHost| node.has_keepalive_mismatch(&self.requirements);
        let names = self.names(differs)?;
        let restart = super::messages::restart_command(self.nodes.iter().filter(|node| differs(node)));
        Some(format!(
            "the network config has a different PersistentKeepaliveInterval than {names}; to apply it, run \
             there: {restart}"
        ))
    }

    /// Returns a note about the hosts that probes reach, but that a firewall which allows only replies may
    /// still block once the path is idle.
    fn untested_idle_paths(&self) -> Option<String> {
        let ends: BTreeSet<_> = self.untested_when_idle.iter().map(|(_, to)| *to).collect();
        let names = self.names(|node| ends.contains(&node.id))?;
        let traffic = if self.requirements.is_encrypted { "probes or containers' packets" } else { "probes" };
        Some(format!(
            "not yet verified whether keepalives hold the path to {names} open when it is idle: try again \
             after {MAX_CONFIRMATION_S} s without {traffic}; paths from flanneld stay untested"
        ))
    }

    /// Returns notes about the hosts whose container bridge has a smaller MTU than the overlay, one for each
    /// MTU.
    fn small_bridges(&self) -> Vec<String> {
        let notes = grouped(self.nodes.iter().filter_map(|node| {
            let host = node.host.as_ref()?;
            Some(((host.bridge_mtu?, host.mtu), node.name.as_str()))
        }));
        let line = |((bridge_mtu, mtu), names): ((u16, u16), Vec<&str>)| {
            format!(
                "no packets of more than {bridge_mtu} bytes probed at {}: that is the MTU of the \
                 containers' bridge there, and the overlay has {mtu}",
                join_truncated(names)
            )
        };
        notes.into_iter().map(line).collect()
    }

    /// Returns notes about the hosts whose container traffic was not probed, one for each reason.
    fn unprobed(&self) -> Vec<String> {
        let notes = grouped(self.all_nodes().filter(|node| node.no_report.is_none()).filter_map(|node| {
            // The note about a missing state covers both families, so do not repeat it for IPv6.
            let family = if node.id == node.subnet { "" } else { node.host.as_ref().and(Some("IPv6 "))? };
            Some(((family, node.unprobed_reason(self.requirements.is_kubernetes)?), node.name.as_str()))
        }));
        let line = |((family, why), names): ((&str, String), Vec<&str>)| {
            format!("{family}container traffic was not probed at {}: {why}", join_truncated(names))
        };
        notes.into_iter().map(line).collect()
    }
}
