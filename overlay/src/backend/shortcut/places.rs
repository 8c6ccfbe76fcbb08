//! Decides where the shortcut's programs belong. Pure.
//!
//! The shortcut passes over a container's port, the bridge, the VXLAN device, and what the uplink does with arriving packets. A queue or a
//! filter there may delay or drop some of a flow's packets and let the others through, which the programs cannot learn from one packet.

use std::collections::{BTreeMap, BTreeSet};

use super::Half;
use crate::datapath::kernel::shortcut::Program;
use crate::host::kernel::traffic_control::Side;
use crate::host::kernel::wiring::LinkInfo;
use crate::host::runtimes::slices::is_named_bridge;

/// A container that has sent so many packets is running. Its kernel sends fewer by itself while the network is set up.
const RUNNING: u64 = 24;

/// How a program is put at a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Hook {
    /// By a link (TCX), which is in nobody's way and ends with overlayd.
    Link,
    /// As a filter of traffic control.
    Filter,
}

/// What the devices do not say.
pub(super) struct Facts<'a> {
    pub(super) halves: &'a [Half],
    /// Whether the kernel has [`Hook::Link`].
    pub(super) has_links: bool,
    /// Whether the first half's device is one of VXLAN that the shortcut can pass over.
    pub(super) has_tunnel: bool,
    /// The devices at which another's linked program sees what leaves.
    pub(super) watched: &'a BTreeSet<u32>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Places {
    /// By the index of the device.
    pub(super) programs: BTreeMap<(u32, Side), (Program, Hook)>,
    pub(super) bridges: Vec<u32>,
    /// The ports that get programs, by their indexes.
    pub(super) ports: BTreeMap<u32, String>,
    pub(super) shaped_ports: Vec<String>,
    /// Whether a port is to get programs once its container runs, of which the kernel says nothing.
    pub(super) is_waiting: bool,
    /// Whether packets may pass over the VXLAN device.
    pub(super) skips_device: bool,
    /// Whether the overlay's device needs a route with each packet.
    pub(super) needs_route: bool,
    /// Why there can be no shortcut at all.
    pub(super) obstacle: Option<String>,
    /// Why a part of it is missing.
    pub(super) remarks: BTreeSet<String>,
}

fn filters_arriving(device: &LinkInfo) -> bool {
    device.has_ingress_queue
        || device.filters.iter().any(|(side, slot)| *side == Side::Arriving && !slot.is_ours())
}

fn has_filters(device: &LinkInfo) -> bool {
    device.has_ingress_queue || device.filters.iter().any(|(_, slot)| !slot.is_ours())
}

fn is_shaped(device: &LinkInfo) -> bool {
    device.has_queue || has_filters(device)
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
        for bridge in devices.iter().filter(is_ours) {
            places.bridges.push(bridge.index);
            if is_shaped(bridge) {
                let name = &bridge.name;
                places.obstacle = Some(format!(
                    "{name} has a queue or a filter of traffic control: see `tc qdisc show dev {name}`"
                ));
            }
            for port in devices.iter().filter(|port| port.master == Some(bridge.index)) {
                places.add_port(port, facts);
            }
        }
        for device in facts.halves.iter().filter_map(|half| named(&half.device)) {
            places.needs_route |= device.kind == "ipip";
            places.add_end(device, facts);
        }
        if let Some(device) =
            facts.halves.first().and_then(|half| named(&half.device)).filter(|_| facts.has_tunnel)
        {
            places.skips_device = !is_shaped(device);
            if !places.skips_device {
                let name = &device.name;
                places.remarks.insert(format!(
                    "packets pass {name}, because it has a queue or a filter of traffic control"
                ));
            }
        }
        // Others than these have no packets that the programs can read.
        for uplink in
            facts.halves.iter().filter_map(|half| named(&half.uplink)).filter(|uplink| uplink.is_ethernet)
        {
            places.add_end(uplink, facts);
        }
        places
    }

    fn add_port(&mut self, port: &LinkInfo, facts: &Facts<'_>) {
        let is_container = port.kind == "veth" && port.leads_elsewhere;
        // Packets wait in the queue of any other port as ever, and a TAP always has one.
        let is_passed_over = is_container && (port.has_queue || facts.watched.contains(&port.index));
        if is_passed_over || has_filters(port) {
            return self.shaped_ports.push(port.name.clone());
        }
        // CNI's plugin `bandwidth` fails at a port that has our filters. It is done before the container runs.
        if is_container && !facts.has_links && port.received_packets < RUNNING {
            self.is_waiting = true;
            return;
        }
        // A network card in the bridge has the host's other traffic.
        if !port.is_ethernet || !["veth", "tap"].contains(&port.kind.as_str()) {
            return;
        }
        let hook = if facts.has_links { Hook::Link } else { Hook::Filter };
        // Older kernels leave packets that arrive at once out of the container's counters, which `docker stats` shows.
        let leaving = if is_container && facts.has_links { Program::ToContainer } else { Program::ToPort };
        self.programs.insert((port.index, Side::Arriving), (Program::FromContainer, hook));
        self.programs.insert((port.index, Side::Leaving), (leaving, hook));
        self.ports.insert(port.index, port.name.clone());
    }

    /// The overlay's device, or the uplink.
    fn add_end(&mut self, device: &LinkInfo, facts: &Facts<'_>) {
        // A link would come before the source check.
        let hook = if facts.has_links && device.kind != "vxlan" { Hook::Link } else { Hook::Filter };
        let [leaving, arriving] = if device.is_ethernet {
            [Program::Leaving, Program::Arriving]
        } else {
            [Program::LeavingBare, Program::ArrivingBare]
        };
        let name = &device.name;
        if hook == Hook::Filter && device.has_ingress_queue {
            self.remarks.insert(format!(
                "it does not reach {name}, whose queueing discipline `ingress` leaves no room for it"
            ));
            return;
        }
        self.programs.insert((device.index, Side::Leaving), (leaving, hook));
        // Our filter comes after the others.
        if hook == Hook::Link && filters_arriving(device) {
            self.remarks.insert(format!(
                "it does not begin at {name}, which has filters of traffic control for arriving packets"
            ));
        } else {
            self.programs.insert((device.index, Side::Arriving), (arriving, hook));
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
#[path = "places_tests.rs"]
mod tests;
