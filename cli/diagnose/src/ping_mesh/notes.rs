//! What there is to say of a mesh besides its problems: what was seen encrypted, and what could not be tested. Pure.

use std::collections::BTreeSet;

use cli_common::section::grouped;
use overlay_api::wire::mesh::{HostState, turns::UNTIL_SEEN_S};

use super::{
    matrix::{Mesh, MeshNode},
    words::{NOT_ENCRYPTED, some},
};

impl Mesh {
    /// A line for each.
    pub(super) fn notes(&self) -> Vec<String> {
        let ports = [self.untested_ports(), self.other_keepalives(), self.unseen_when_idle()];
        [self.encryption(), ports.into_iter().flatten().collect(), self.unprobed(), self.small_bridges()]
            .concat()
    }

    fn names(&self, which: impl Fn(&MeshNode) -> bool) -> Option<String> {
        let names = some(self.nodes.iter().filter(|node| which(node)).map(|node| &node.name));
        (!names.is_empty()).then_some(names)
    }

    /// On how many paths packets were seen encrypted, and why not on the others.
    fn encryption(&self) -> Vec<String> {
        let keys = |node: &MeshNode| node.host.as_ref()?.encryption;
        let oldest = self.nodes.iter().filter_map(keys).map(|keys| keys.oldest_handshake_s).max();
        if oldest.is_none() && !self.needs.is_encrypted {
            return Vec::new();
        }
        let (seen, (_, all)) = (self.encrypted.len(), self.reached());
        let mut lines = vec![match oldest.filter(|_| seen > 0) {
            Some(oldest) => format!(
                "containers' packets were seen encrypted on {seen} of {all} paths, with keys that are at most {oldest} s old; {NOT_ENCRYPTED}"
            ),
            None => "encryption was seen on no path".to_owned(),
        }];
        if let Some(names) = self.names(|node| node.host.is_some() && keys(node).is_none()) {
            let cure = if self.needs.is_encrypted {
                ", although the network config asks for it: restart overlayd there"
            } else {
                ""
            };
            lines.push(format!("no packets are encrypted at {names}{cure}"));
        }
        let unfiltered =
            [(Some(false), "`cli health` says why"), (None, "overlayd there is of an earlier release")];
        for (filter, why) in unfiltered {
            let names = self.names(|node| keys(node).is_some_and(|keys| keys.is_tunnel_only == filter));
            lines.extend(
                names.map(|names| format!("no packet filter keeps packets in the tunnel at {names}: {why}")),
            );
        }
        lines
    }

    /// Where the probes may have opened a stateful firewall for each other.
    fn untested_ports(&self) -> Option<String> {
        let mut hosts = self.nodes.iter().filter_map(|node| node.host.as_ref());
        if !hosts.any(|host| host.answers_port_test.is_some() || host.encryption.is_some()) {
            return None;
        }
        let is_untested = |node: &MeshNode| {
            let needs_test = |host: &HostState| match host.answers_port_test {
                Some(answers) => !answers,
                None => host.encryption.is_some() || !self.needs.is_encrypted && self.needs.is_one_flow,
            };
            !node.has_lost_overlayd() && node.host.as_ref().is_none_or(needs_test)
        };
        let names = self.names(is_untested)?;
        Some(format!(
            "not tested whether the tunnel's port lets in what others begin at {names}: that takes an overlayd of this release with \
             CAP_NET_RAW"
        ))
    }

    fn other_keepalives(&self) -> Option<String> {
        let names = self.names(|node| node.has_other_keepalives(&self.needs))?;
        Some(format!(
            "the network config has another PersistentKeepaliveInterval than {names}; to apply it, run there: systemctl restart overlayd"
        ))
    }

    /// Where probes pass, but a firewall that lets in only replies may still cut idle containers off.
    fn unseen_when_idle(&self) -> Option<String> {
        let ends: BTreeSet<_> = self.unseen_when_idle.iter().map(|(_, to)| *to).collect();
        let names = self.names(|node| ends.contains(&node.id))?;
        let traffic = if self.needs.is_encrypted { "probes or containers' packets" } else { "probes" };
        Some(format!(
            "not seen yet whether keepalives hold the way to {names} open when it is idle: ask again after {UNTIL_SEEN_S} s without {traffic}; \
             paths from flanneld or earlier releases stay untested"
        ))
    }

    /// Where the containers' bridge takes shorter packets than the overlay, one line for each MTU.
    fn small_bridges(&self) -> Vec<String> {
        let notes = grouped(self.nodes.iter().filter_map(|node| {
            let host = node.host.as_ref()?;
            Some(((host.bridge_mtu?, host.mtu), node.name.as_str()))
        }));
        let line = |((bridge_mtu, mtu), names): ((u16, u16), Vec<&str>)| {
            format!(
                "no packets of more than {bridge_mtu} bytes probed at {}: that is the MTU of the containers' bridge there, and the overlay \
                 has {mtu}",
                some(names)
            )
        };
        notes.into_iter().map(line).collect()
    }

    /// Why containers' packets were not probed where they were not, one line for each reason.
    fn unprobed(&self) -> Vec<String> {
        let notes = grouped(self.all_nodes().filter(|node| node.no_report.is_none()).filter_map(|node| {
            // What is said of an earlier release holds for both families.
            let family = if node.id == node.subnet { "" } else { node.host.as_ref().and(Some("IPv6 "))? };
            Some(((family, node.unprobed(self.needs.is_kubernetes)?), node.name.as_str()))
        }));
        let line = |((family, why), names): ((&str, String), Vec<&str>)| {
            format!("no container's {family}packets probed at {}: {why}", some(names))
        };
        notes.into_iter().map(line).collect()
    }
}
