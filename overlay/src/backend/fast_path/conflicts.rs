//! Detects the device settings and firewall rules that the eBPF fast path must not bypass. This module
//! performs no I/O.
//!
//! The fast path learns from one sampled packet how the kernel forwards a flow, and [`overlay_bpf::sample`]
//! checks that packet. But a sample cannot reveal features that treat a flow's packets differently or leave
//! their headers unchanged, such as traffic shaping. They have to be found in the host's configuration.

use std::collections::{BTreeMap, BTreeSet};

use overlay_bpf::fast_path::HelperPorts;

use crate::host::kernel::rule_effects::{Effect, RuleEffects};
use crate::host::kernel::topology::LinkInfo;
use crate::host::kernel::traffic_control::TcHook;

/// The default ports of the conntrack helpers for FTP, TFTP, `NetBIOS`, SNMP, H.323, PPTP, SIP, SANE, IRC and
/// Amanda. They always stay on the slow path, because older kernels assign helpers without a rule, and
/// overlayd does not read the rules of `iptables-legacy`.
const DEFAULT_HELPER_PORTS: [u16; 12] = [21, 69, 137, 161, 162, 1719, 1720, 1723, 5060, 6566, 6667, 10_080];

/// Configuration by other software that the netlink list of devices does not show.
#[derive(Debug, Clone, Default)]
pub(super) struct ForeignConfig {
    /// The device indexes and directions that have another program's TCX link.
    pub(super) tcx_links: BTreeSet<(u32, TcHook)>,
    /// The name of a disabled offload, by device index.
    pub(super) offloads_off: BTreeMap<u32, &'static str>,
    pub(super) rules: RuleEffects,
    /// The program that captures packets, by device index. A capture on all devices has the index 0.
    pub(super) captures: BTreeMap<u32, String>,
}

/// A feature of a device that must see every packet, so that bypassing the device would break it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Conflict {
    Qdisc,
    TcFilter(TcHook),
    TcxProgram(TcHook),
    Xdp,
    NetdevChain(TcHook),
    OffloadOff(&'static str),
    /// The device's `gso_max_size` or `gso_max_segs` is lower than that of its lower devices.
    GsoLimit,
}

impl Conflict {
    /// Describes the conflict at the device `name`, with the command that shows it. The text follows the word
    /// "has".
    pub(super) fn describe(self, name: &str) -> String {
        match self {
            Self::Qdisc | Self::TcFilter(_) => {
                format!("a tc qdisc or filter: see `tc qdisc show dev {name}`")
            }
            Self::TcxProgram(_) | Self::Xdp => {
                format!("another BPF program: see `bpftool net show dev {name}`")
            }
            Self::NetdevChain(_) => "an nftables netdev chain: see `nft list chains`".to_owned(),
            Self::OffloadOff(offload) => format!("{offload} turned off: see `ethtool -k {name}`"),
            Self::GsoLimit => format!("a lowered gso_max_size or gso_max_segs: see `ip -d link show {name}`"),
        }
    }
}

impl ForeignConfig {
    /// Describes the capture on the device with this index and name, if there is one.
    pub(super) fn capture_on(&self, index: u32, name: &str) -> Option<String> {
        let program = self.captures.get(&index)?;
        Some(format!("a capture is open on {name}, {program}: see `ss -0p`"))
    }

    /// Returns the features that the device has beyond the kernel's defaults. `lower` are the devices to
    /// which it passes packets. GSO limits that it has inherited from them are not conflicts.
    pub(super) fn conflicts(&self, device: &LinkInfo, lower: &[&LinkInfo]) -> Vec<Conflict> {
        // `kind` indexes `gso_limits`: 0 is `gso_max_size`, and 1 is `gso_max_segs`.
        let is_lowered = |kind: usize| {
            lower
                .iter()
                .map(|next| next.gso_limits[kind])
                .min()
                .is_some_and(|next| device.gso_limits[kind] < next)
        };
        let facts = [
            (device.has_queue, Conflict::Qdisc),
            (device.has_ingress_queue, Conflict::TcFilter(TcHook::Ingress)),
            (device.has_xdp, Conflict::Xdp),
            (is_lowered(0) || is_lowered(1), Conflict::GsoLimit),
        ];
        let filters = device.filters.iter().map(|(hook, slot)| (!slot.is_ours(), Conflict::TcFilter(*hook)));
        let programs = TcHook::BOTH
            .map(|hook| (self.tcx_links.contains(&(device.index, hook)), Conflict::TcxProgram(hook)));
        let chains = TcHook::BOTH.map(|hook| {
            (self.rules.hooked.contains(&(device.name.clone(), hook)), Conflict::NetdevChain(hook))
        });
        let found = facts
            .into_iter()
            .chain(filters)
            .chain(programs)
            .chain(chains)
            .filter_map(|(is_present, conflict)| is_present.then_some(conflict));
        found.chain(self.offloads_off.get(&device.index).copied().map(Conflict::OffloadOff)).collect()
    }

    /// Returns the ports whose flows must stay on the slow path, because a conntrack helper may inspect them.
    ///
    /// # Errors
    /// Fails if a rule might need to see every packet of any flow. The fast path must then be turned off.
    pub(super) fn helper_ports(&self) -> anyhow::Result<HelperPorts> {
        let mut ports = BTreeSet::from(DEFAULT_HELPER_PORTS);
        for (effect, chain) in &self.rules.rules {
            let what = match effect {
                Effect::Helper(Some(port)) if ports.len() < HelperPorts::CAPACITY || ports.contains(port) => {
                    ports.insert(*port);
                    continue;
                }
                Effect::Helper(Some(_)) => "exceeds the supported number of ports with a conntrack helper",
                Effect::Helper(None) => {
                    "assigns a conntrack helper without matching a single destination port"
                }
                Effect::Mirror => "copies packets",
                Effect::TimeoutPolicy => continue,
            };
            anyhow::bail!("a rule {what}: see `nft list chain {}`", chain.escape_debug());
        }
        Ok(HelperPorts::new(ports))
    }
}
