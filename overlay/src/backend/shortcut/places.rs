//! Decides which program of the eBPF fast path is attached to which device, and how. This module performs no
//! I/O.
//!
//! The fast path bypasses a container's port, the bridge, the VXLAN device, and the ingress processing of the
//! uplink. It may do so only where these have no [conflicting configuration](super::conflicts).

use std::collections::{BTreeMap, BTreeSet};

use overlay_api::runtimes::slices::is_named_bridge;
use overlay_bpf::shortcut::HelperPorts;
use overlay_datapath::kernel::shortcut::Program;

use super::Half;
use super::expected::{Extra, Others};
use crate::host::kernel::traffic_control::Side;
use crate::host::kernel::wiring::LinkInfo;

/// A container that has sent this many packets is considered running. Its kernel sends fewer than that while
/// the network is being set up.
const RUNNING: u64 = 24;

/// How a program is attached to a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Hook {
    /// With a TCX link, which does not interfere with other tools and is removed when overlayd exits.
    Link,
    /// As a tc filter.
    Filter,
}

/// The inputs of the plan besides the list of devices.
pub(super) struct Facts<'a> {
    pub(super) halves: &'a [Half],
    /// Whether the kernel supports [`AttachMode::Tcx`].
    pub(super) has_links: bool,
    /// Whether the device of the first address family is a VXLAN device that the fast path can bypass.
    pub(super) has_tunnel: bool,
    pub(super) others: &'a Others,
}

/// The programs that should be attached, and the settings that follow from the host's devices.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Places {
    /// The program for each device index and direction.
    pub(super) programs: BTreeMap<(u32, Side), (Program, Hook)>,
    /// The indexes of the bridges that hold this network's containers.
    pub(super) bridges: Vec<u32>,
    /// The names of all container ports by index, whether or not they get programs.
    pub(super) ports: BTreeMap<u32, String>,
    /// The ports that get no programs, because other software has attached a qdisc, filter, program or chain
    /// to them.
    pub(super) shaped_ports: Vec<String>,
    /// Whether a port will get programs once its container is running. The kernel sends no notification for
    /// that.
    pub(super) is_waiting: bool,
    /// The index of the VXLAN device, if packets may bypass it.
    pub(super) tunnel_device: Option<u32>,
    /// Whether an egress qdisc tells flows apart by their sockets.
    pub(super) queues_by_socket: bool,
    pub(super) helper_ports: HelperPorts,
    /// Whether the overlay's device needs a route with each packet.
    pub(super) needs_route: bool,
    /// The reason why the fast path must be off entirely.
    pub(super) obstacle: Option<String>,
    /// The reasons why parts of the fast path are unavailable.
    pub(super) remarks: BTreeSet<String>,
}

impl Places {
    pub(super) fn of(devices: &[LinkInfo], facts: &Facts<'_>) -> Self {
        let mut places = Self::default();
        let named = |name: &str| devices.iter().find(|device| device.name == name);
        let is_ours = |bridge: &&LinkInfo| {
            let has_containers_of = |half: &Half| {
                bridge.addresses.contains(&half.own.first_host())
                    || is_named_bridge(&bridge.name, &bridge.addresses, half.own)
            };
            bridge.kind == "bridge" && facts.halves.iter().any(has_containers_of)
        };
        match facts.others.helper_ports() {
            Ok(ports) => places.helper_ports = ports,
            Err(why) => places.obstacle = Some(why.to_string()),
        }
        for bridge in devices.iter().filter(is_ours) {
            places.bridges.push(bridge.index);
            let ports: Vec<_> = devices.iter().filter(|port| port.master == Some(bridge.index)).collect();
            if let Some(extra) = facts.others.extras(bridge, &ports).first() {
                places.obstacle = Some(format!("{} has {}", bridge.name, extra.words(&bridge.name)));
            }
            for port in ports {
                places.add_port(port, facts);
            }
        }
        for device in facts.halves.iter().filter_map(|half| named(&half.device)) {
            places.needs_route |= device.kind == "ipip";
            places.add_end(device, facts);
        }
        if let Some(half) = facts.halves.first().filter(|_| facts.has_tunnel)
            && let (Some(device), Some(uplink)) = (named(&half.device), named(&half.uplink))
        {
            places.add_tunnel(device, uplink, facts.others);
        }
        // The programs can parse packets only at Ethernet uplinks.
        for uplink in
            facts.halves.iter().filter_map(|half| named(&half.uplink)).filter(|uplink| uplink.is_ethernet)
        {
            places.add_end(uplink, facts);
        }
        places
    }

    /// Lets the fast path bypass the VXLAN device, unless the device has a conflict.
    fn add_tunnel(&mut self, device: &LinkInfo, uplink: &LinkInfo, others: &Others) {
        if let Some(extra) = others.extras(device, &[uplink]).first() {
            self.remarks.insert(format!(
                "packets cannot bypass {}, because it has {}",
                device.name,
                extra.words(&device.name)
            ));
        } else {
            self.tunnel_device = Some(device.index);
        }
    }

    /// Plans the programs for one port of a container bridge.
    fn add_port(&mut self, port: &LinkInfo, facts: &Facts<'_>) {
        let is_container = port.kind == "veth" && port.leads_elsewhere;
        // A NIC in the bridge gets no programs, because it carries the host's other traffic.
        let is_guest = port.is_ethernet && ["veth", "tap"].contains(&port.kind.as_str());
        if is_guest {
            self.ports.insert(port.index, port.name.clone());
        }
        let extras = facts.others.extras(port, &[]);
        let is_passed_over = |extra: &Extra| match extra {
            Extra::Filter(_) | Extra::Program(_) | Extra::Chain(_) => true,
            // At any other port the packets still pass the qdisc, and a TAP always has one.
            Extra::Queue => is_container,
            Extra::Xdp | Extra::OffloadOff(_) | Extra::Limit => false,
        };
        if extras.iter().any(is_passed_over) {
            return self.shaped_ports.push(port.name.clone());
        }
        // The CNI plugin `bandwidth` fails at a port that already has overlayd's tc filters. It finishes
        // before the container runs, so wait until then.
        if is_container && !facts.has_links && port.received_packets < RUNNING {
            self.is_waiting = true;
            return;
        }
        if !is_guest {
            return;
        }
        let hook = if facts.has_links { Hook::Link } else { Hook::Filter };
        // Older kernels omit packets delivered with `bpf_redirect_peer` from the container's counters, which
        // `docker stats` shows.
        let may_skip_port = is_container && facts.has_links && extras.is_empty();
        let leaving = if may_skip_port { Program::ToContainer } else { Program::ToPort };
        self.programs.insert((port.index, Side::Arriving), (Program::FromContainer, hook));
        self.programs.insert((port.index, Side::Leaving), (leaving, hook));
    }

    /// Plans the programs for the overlay device or the uplink.
    fn add_end(&mut self, device: &LinkInfo, facts: &Facts<'_>) {
        self.queues_by_socket |= device.queues_by_socket;
        let extras = facts.others.extras(device, &[]);
        // Use a tc filter where the program must run last: after other programs' TCX links, and after the
        // counting programs of a VXLAN device. Keep using a filter when those links disappear, because they
        // may belong to another overlay network that has also switched to filters.
        let comes_last = device.kind == "vxlan"
            || extras.contains(&Extra::Program(Side::Arriving))
            || device.filters.iter().any(|(_, slot)| slot.is_ours());
        let hook = if facts.has_links && !comes_last { Hook::Link } else { Hook::Filter };
        let [leaving, arriving] = if device.is_ethernet {
            [Program::Leaving, Program::Arriving]
        } else {
            [Program::LeavingBare, Program::ArrivingBare]
        };
        let name = &device.name;
        if hook == Hook::Filter && device.has_ingress_queue {
            self.remarks
                .insert(format!("the fast path cannot be attached to {name}, which has an `ingress` qdisc"));
            return;
        }
        // Packets that a program redirects to the device would skip its nftables egress chain.
        if let Some(chain) = extras.iter().find(|extra| **extra == Extra::Chain(Side::Leaving)) {
            self.remarks
                .insert(format!("packets are not redirected to {name}, which has {}", chain.words(name)));
        } else {
            self.programs.insert((device.index, Side::Leaving), (leaving, hook));
        }
        if device.kind != "vxlan" && extras.contains(&Extra::Program(Side::Arriving)) {
            self.remarks.insert(format!(
                "at {name} the fast path gets only the packets that other BPF programs pass on"
            ));
        }
        // A redirect at ingress would hide packets from any filter or chain that runs after the program.
        let is_behind_us = |extra: &&Extra| match extra {
            Extra::Filter(Side::Arriving) => {
                hook == Hook::Link || device.filters.iter().any(|(_, slot)| slot.is_after_ours())
            }
            _ => **extra == Extra::Chain(Side::Arriving),
        };
        if let Some(extra) = extras.iter().find(is_behind_us) {
            self.remarks
                .insert(format!("packets are not redirected from {name}, which has {}", extra.words(name)));
        } else {
            self.programs.insert((device.index, Side::Arriving), (arriving, hook));
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
#[path = "places_tests.rs"]
mod tests;
