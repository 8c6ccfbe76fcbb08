//! Detects the device settings and firewall rules that the eBPF fast path must not bypass. This module
//! performs no I/O.
//!
//! The fast path learns from one sampled packet how the kernel forwards a flow, and [`overlay_bpf::sample`]
//! checks that packet. But a sample cannot reveal features that treat a flow's packets differently or leave
//! their headers unchanged, such as traffic shaping. They have to be found in the host's configuration.

use std::collections::{BTreeMap, BTreeSet};

use overlay_bpf::shortcut::HelperPorts;

use crate::host::kernel::rule_effects::{Effect, RuleEffects};
use crate::host::kernel::traffic_control::Side;
use crate::host::kernel::wiring::LinkInfo;

/// The default ports of the conntrack helpers for FTP, TFTP, `NetBIOS`, SNMP, H.323, PPTP, SIP, SANE, IRC and
/// Amanda. They always stay on the slow path, because older kernels assign helpers without a rule, and
/// overlayd does not read the rules of `iptables-legacy`.
const USUAL_HELPER_PORTS: [u16; 12] = [21, 69, 137, 161, 162, 1719, 1720, 1723, 5060, 6566, 6667, 10_080];

/// Configuration by other software that the netlink list of devices does not show.
#[derive(Debug, Clone, Default)]
pub(super) struct Others {
    /// The device indexes and directions that have another program's TCX link.
    pub(super) linked: BTreeSet<(u32, Side)>,
    /// The name of a disabled offload, by device index.
    pub(super) offloads_off: BTreeMap<u32, &'static str>,
    pub(super) rules: RuleEffects,
}

/// A feature of a device that must see every packet, so that bypassing the device would break it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Extra {
    Queue,
    Filter(Side),
    Program(Side),
    Xdp,
    Chain(Side),
    OffloadOff(&'static str),
    /// The device's `gso_max_size` or `gso_max_segs` is lower than that of its lower devices.
    Limit,
}

impl Extra {
    /// Describes the conflict at the device `name`, with the command that shows it. The text follows the word
    /// "has".
    pub(super) fn words(self, name: &str) -> String {
        match self {
            Self::Queue | Self::Filter(_) => {
                format!("a tc qdisc or filter: see `tc qdisc show dev {name}`")
            }
            Self::Program(_) | Self::Xdp => format!("another BPF program: see `bpftool net show dev {name}`"),
            Self::Chain(_) => "an nftables netdev chain: see `nft list chains`".to_owned(),
            Self::OffloadOff(offload) => format!("{offload} turned off: see `ethtool -k {name}`"),
            Self::Limit => format!("a lowered gso_max_size or gso_max_segs: see `ip -d link show {name}`"),
        }
    }
}

impl Others {
    /// Returns the features that the device has beyond the kernel's defaults. `lower` are the devices to
    /// which it passes packets. GSO limits that it has inherited from them are not conflicts.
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

    /// Returns the ports whose flows must stay on the slow path, because a conntrack helper may inspect them.
    ///
    /// # Errors
    /// Fails if a rule might need to see every packet of any flow. The fast path must then be turned off.
    pub(super) fn helper_ports(&self) -> anyhow::Result<HelperPorts> {
        let mut ports = BTreeSet::from(USUAL_HELPER_PORTS);
        for (effect, chain) in &self.rules.rules {
            let what = match effect {
                Effect::Helper(Some(port)) if ports.len() < HelperPorts::MOST || ports.contains(port) => {
                    ports.insert(*port);
                    continue;
                }
                Effect::Helper(Some(_)) => "exceeds the supported number of ports with a conntrack helper",
                Effect::Helper(None) => {
                    "assigns a conntrack helper without matching a single destination port"
                }
                Effect::Copies => "copies packets",
            };
            anyhow::bail!("a rule {what}: see `nft list chain {}`", chain.escape_debug());
        }
        Ok(HelperPorts::new(ports))
    }
}
