//! Decides where the shortcut's programs belong. Pure.
//!
//! The shortcut passes over a container's port, the bridge, the VXLAN device, and what the uplink does with arriving
//! packets, but only where these are as [expected](super::expected).

use std::collections::{BTreeMap, BTreeSet};

use overlay_api::runtimes::slices::is_named_bridge;
use overlay_bpf::shortcut::HelperPorts;
use overlay_datapath::kernel::shortcut::Program;

use super::Half;
use super::expected::{Extra, Others};
use crate::host::kernel::traffic_control::Side;
use crate::host::kernel::wiring::LinkInfo;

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
    pub(super) others: &'a Others,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Places {
    /// By the index of the device.
    pub(super) programs: BTreeMap<(u32, Side), (Program, Hook)>,
    pub(super) bridges: Vec<u32>,
    /// The containers' ports by their indexes, with programs or without.
    pub(super) ports: BTreeMap<u32, String>,
    pub(super) shaped_ports: Vec<String>,
    /// Whether a port is to get programs once its container runs, of which the kernel says nothing.
    pub(super) is_waiting: bool,
    /// The index of the VXLAN device, if packets may pass over it.
    pub(super) tunnel_device: Option<u32>,
    /// Whether a queue on the way out tells flows apart by their sockets.
    pub(super) queues_by_socket: bool,
    pub(super) helper_ports: HelperPorts,
    /// Whether the overlay's device needs a route with each packet.
    pub(super) needs_route: bool,
    /// Why there can be no shortcut at all.
    pub(super) obstacle: Option<String>,
    /// Why a part of it is missing.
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
        // Others than these have no packets that the programs can read.
        for uplink in
            facts.halves.iter().filter_map(|half| named(&half.uplink)).filter(|uplink| uplink.is_ethernet)
        {
            places.add_end(uplink, facts);
        }
        places
    }

    fn add_tunnel(&mut self, device: &LinkInfo, uplink: &LinkInfo, others: &Others) {
        if let Some(extra) = others.extras(device, &[uplink]).first() {
            self.remarks.insert(format!(
                "packets pass {}, because it has {}",
                device.name,
                extra.words(&device.name)
            ));
        } else {
            self.tunnel_device = Some(device.index);
        }
    }

    fn add_port(&mut self, port: &LinkInfo, facts: &Facts<'_>) {
        let is_container = port.kind == "veth" && port.leads_elsewhere;
        // A network card in the bridge has the host's other traffic.
        let is_guest = port.is_ethernet && ["veth", "tap"].contains(&port.kind.as_str());
        if is_guest {
            self.ports.insert(port.index, port.name.clone());
        }
        let extras = facts.others.extras(port, &[]);
        let is_passed_over = |extra: &Extra| match extra {
            Extra::Filter(_) | Extra::Program(_) | Extra::Chain(_) => true,
            // Packets wait in the queue of any other port as ever, and a TAP always has one.
            Extra::Queue => is_container,
            Extra::Xdp | Extra::OffloadOff(_) | Extra::Limit => false,
        };
        if extras.iter().any(is_passed_over) {
            return self.shaped_ports.push(port.name.clone());
        }
        // CNI's plugin `bandwidth` fails at a port that has our filters. It is done before the container runs.
        if is_container && !facts.has_links && port.received_packets < RUNNING {
            self.is_waiting = true;
            return;
        }
        if !is_guest {
            return;
        }
        let hook = if facts.has_links { Hook::Link } else { Hook::Filter };
        // Older kernels leave packets that arrive at once out of the container's counters, which `docker stats` shows.
        let may_skip_port = is_container && facts.has_links && extras.is_empty();
        let leaving = if may_skip_port { Program::ToContainer } else { Program::ToPort };
        self.programs.insert((port.index, Side::Arriving), (Program::FromContainer, hook));
        self.programs.insert((port.index, Side::Leaving), (leaving, hook));
    }

    /// The overlay's device, or the uplink.
    fn add_end(&mut self, device: &LinkInfo, facts: &Facts<'_>) {
        self.queues_by_socket |= device.queues_by_socket;
        let extras = facts.others.extras(device, &[]);
        // A filter comes after others' links, and after the counting. It stays one when those go: they may be another
        // network's, which has changed to filters too.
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
            self.remarks.insert(format!(
                "it does not reach {name}, whose queueing discipline `ingress` leaves no room for it"
            ));
            return;
        }
        // The kernel does not show such a chain the packets that a program sends to its device.
        if let Some(chain) = extras.iter().find(|extra| **extra == Extra::Chain(Side::Leaving)) {
            self.remarks.insert(format!("it does not reach {name}, which has {}", chain.words(name)));
        } else {
            self.programs.insert((device.index, Side::Leaving), (leaving, hook));
        }
        if device.kind != "vxlan" && extras.contains(&Extra::Program(Side::Arriving)) {
            self.remarks
                .insert(format!("at {name} it gets only the packets that other BPF programs pass on"));
        }
        let is_behind_us = |extra: &&Extra| match extra {
            Extra::Filter(Side::Arriving) => {
                hook == Hook::Link || device.filters.iter().any(|(_, slot)| slot.is_after_ours())
            }
            _ => **extra == Extra::Chain(Side::Arriving),
        };
        if let Some(extra) = extras.iter().find(is_behind_us) {
            self.remarks.insert(format!("it does not begin at {name}, which has {}", extra.words(name)));
        } else {
            self.programs.insert((device.index, Side::Arriving), (arriving, hook));
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
#[path = "places_tests.rs"]
mod tests;
