//! Says what a device or the packet filter does beyond what the shortcut expects. Pure.
//!
//! The programs learn what the host does from one packet. That shows nothing of what treats a flow's packets unequally,
//! or leaves no trace in their headers. [`overlay_bpf::question`] judges the packet itself.

use std::collections::{BTreeMap, BTreeSet};

use overlay_bpf::shortcut::HelperPorts;

use crate::host::kernel::rule_effects::{Effect, RuleEffects};
use crate::host::kernel::traffic_control::Side;
use crate::host::kernel::wiring::LinkInfo;

/// Where the kernel's helpers expect FTP, TFTP, `NetBIOS`, SNMP, H.323, PPTP, SIP, SANE, IRC and Amanda. Older kernels
/// assign them without a rule, and the rules of `iptables-legacy` are not read.
const USUAL_HELPER_PORTS: [u16; 12] = [21, 69, 137, 161, 162, 1719, 1720, 1723, 5060, 6566, 6667, 10_080];

/// What others have set up that the list of devices does not show.
#[derive(Debug, Clone, Default)]
pub(super) struct Others {
    /// Where they have linked BPF programs (TCX).
    pub(super) linked: BTreeSet<(u32, Side)>,
    pub(super) offloads_off: BTreeMap<u32, &'static str>,
    pub(super) rules: RuleEffects,
}

/// Something at a device that must get every packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Extra {
    Queue,
    Filter(Side),
    Program(Side),
    Xdp,
    Chain(Side),
    OffloadOff(&'static str),
    /// It takes less in one piece than the devices behind it.
    Limit,
}

impl Extra {
    /// What a device of this name has, and how to see it.
    pub(super) fn words(self, name: &str) -> String {
        match self {
            Self::Queue | Self::Filter(_) => {
                format!("a queue or a filter of traffic control: see `tc qdisc show dev {name}`")
            }
            Self::Program(_) | Self::Xdp => format!("another BPF program: see `bpftool net show dev {name}`"),
            Self::Chain(_) => "a chain of nftables: see `nft list chains`".to_owned(),
            Self::OffloadOff(offload) => format!("{offload} turned off: see `ethtool -k {name}`"),
            Self::Limit => format!("a lowered gso_max_size or gso_max_segs: see `ip -d link show {name}`"),
        }
    }
}

impl Others {
    /// All that a device has beyond one fresh from the kernel. It passes packets on to the devices `behind` it, whose
    /// limits it inherits.
    pub(super) fn extras(&self, device: &LinkInfo, behind: &[&LinkInfo]) -> Vec<Extra> {
        let is_limit = |kind: usize| {
            behind.iter().map(|next| next.largest[kind]).min().is_some_and(|next| device.largest[kind] < next)
        };
        let facts = [
            (device.has_queue, Extra::Queue),
            (device.has_ingress_queue, Extra::Filter(Side::Arriving)),
            (device.has_xdp, Extra::Xdp),
            (is_limit(0) || is_limit(1), Extra::Limit),
        ];
        let filters = device.filters.iter().map(|(side, slot)| (!slot.is_ours(), Extra::Filter(*side)));
        let programs =
            Side::BOTH.map(|side| (self.linked.contains(&(device.index, side)), Extra::Program(side)));
        let chains = Side::BOTH
            .map(|side| (self.rules.hooked.contains(&(device.name.clone(), side)), Extra::Chain(side)));
        let found = facts
            .into_iter()
            .chain(filters)
            .chain(programs)
            .chain(chains)
            .filter_map(|(is, extra)| is.then_some(extra));
        found.chain(self.offloads_off.get(&device.index).copied().map(Extra::OffloadOff)).collect()
    }

    /// The ports of the flows that the packet filter must see whole.
    ///
    /// # Errors
    /// Why that may be any flow.
    pub(super) fn helper_ports(&self) -> anyhow::Result<HelperPorts> {
        let mut ports = BTreeSet::from(USUAL_HELPER_PORTS);
        for (effect, chain) in &self.rules.rules {
            let what = match effect {
                Effect::Helper(Some(port)) if ports.len() < HelperPorts::MOST || ports.contains(port) => {
                    ports.insert(*port);
                    continue;
                }
                Effect::Helper(Some(_)) => "gives one port too many a helper of connection tracking",
                Effect::Helper(None) => {
                    "assigns a helper of connection tracking, and not for one destination port"
                }
                Effect::Copies => "copies packets",
            };
            anyhow::bail!("a rule {what}: see `nft list chain {}`", chain.escape_debug());
        }
        Ok(HelperPorts::new(ports))
    }
}
