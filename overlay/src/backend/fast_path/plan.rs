//! Decides which program of the eBPF fast path is attached to which device, and how. This module performs no
//! I/O.
//!
//! The fast path bypasses a container's port, the bridge, the VXLAN device, and the ingress processing of the
//! uplink. It may do so only where these have no [conflicting configuration](super::conflicts).

use std::collections::{BTreeMap, BTreeSet};

use overlay_api::runtimes::slices::is_named_bridge;
use overlay_bpf::fast_path::HelperPorts;
use overlay_datapath::kernel::fast_path::Program;

use super::FamilyConfig;
use super::conflicts::{Conflict, ForeignConfig};
use crate::host::kernel::captures::CaptureSocket;
use crate::host::kernel::topology::LinkInfo;
use crate::host::kernel::traffic_control::TcHook;

/// A container that has sent this many packets is considered running. Its kernel sends fewer than that while
/// the network is being set up.
const RUNNING_MIN_PACKETS: u64 = 24;

/// How a program is attached to a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AttachMode {
    /// With a TCX link, which does not interfere with other tools and is removed when overlayd exits.
    Tcx,
    /// As a tc filter.
    Filter,
}

/// The inputs of the plan besides the list of devices.
pub(super) struct PlanInputs<'a> {
    pub(super) families: &'a [FamilyConfig],
    /// Whether the kernel supports [`AttachMode::Tcx`].
    pub(super) has_tcx: bool,
    /// Whether the device of the first address family is a VXLAN device that the fast path can bypass.
    pub(super) has_tunnel: bool,
    pub(super) foreign: &'a ForeignConfig,
}

/// The programs that should be attached, and the settings that follow from the host's devices.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct AttachPlan {
    /// The program for each device index and direction.
    pub(super) programs: BTreeMap<(u32, TcHook), (Program, AttachMode)>,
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
    pub(super) blocker: Option<String>,
    /// The capture that needs all packets on the slow path. The programs stay attached, because most captures
    /// are short.
    pub(super) capture: Option<String>,
    /// The reasons why parts of the fast path are unavailable.
    pub(super) limitations: BTreeSet<String>,
}

impl AttachPlan {
    pub(super) fn new(devices: &[LinkInfo], inputs: &PlanInputs<'_>) -> Self {
        let capture = inputs.foreign.capture_on(CaptureSocket::ALL_DEVICES, "all devices");
        let mut plan = Self { capture, ..Self::default() };
        let named = |name: &str| devices.iter().find(|device| device.name == name);
        let is_ours = |bridge: &&LinkInfo| {
            let has_containers_of = |config: &FamilyConfig| {
                bridge.addresses.contains(&config.subnet.first_host())
                    || is_named_bridge(&bridge.name, &bridge.addresses, config.subnet)
            };
            bridge.kind == "bridge" && inputs.families.iter().any(has_containers_of)
        };
        match inputs.foreign.helper_ports() {
            Ok(ports) => plan.helper_ports = ports,
            Err(why) => plan.blocker = Some(why.to_string()),
        }
        for bridge in devices.iter().filter(is_ours) {
            plan.bridges.push(bridge.index);
            let ports: Vec<_> = devices.iter().filter(|port| port.master == Some(bridge.index)).collect();
            if let Some(conflict) = inputs.foreign.conflicts(bridge, &ports).first() {
                plan.blocker = Some(format!("{} has {}", bridge.name, conflict.describe(&bridge.name)));
            }
            if let Some(capture) = inputs.foreign.capture_on(bridge.index, &bridge.name) {
                plan.capture = Some(capture);
            }
            for port in ports {
                plan.add_port(port, inputs);
            }
        }
        for device in inputs.families.iter().filter_map(|config| named(&config.device)) {
            plan.needs_route |= device.kind == "ipip";
            plan.add_network_device(device, inputs);
        }
        if let Some(config) = inputs.families.first().filter(|_| inputs.has_tunnel)
            && let (Some(device), Some(uplink)) = (named(&config.device), named(&config.uplink))
        {
            plan.add_tunnel(device, uplink, inputs.foreign);
        }
        // The programs can parse packets only at Ethernet uplinks.
        for uplink in inputs
            .families
            .iter()
            .filter_map(|config| named(&config.uplink))
            .filter(|uplink| uplink.is_ethernet)
        {
            plan.add_network_device(uplink, inputs);
        }
        plan
    }

    /// Lets the fast path bypass the VXLAN device, unless the device has a conflict.
    fn add_tunnel(&mut self, device: &LinkInfo, uplink: &LinkInfo, foreign: &ForeignConfig) {
        if let Some(conflict) = foreign.conflicts(device, &[uplink]).first() {
            self.limitations.insert(format!(
                "packets cannot bypass {}, because it has {}",
                device.name,
                conflict.describe(&device.name)
            ));
        } else if let Some(capture) = foreign.capture_on(device.index, &device.name) {
            self.limitations.insert(format!("packets cannot bypass {}, because {capture}", device.name));
        } else {
            self.tunnel_device = Some(device.index);
        }
    }

    /// Plans the programs for one port of a container bridge.
    fn add_port(&mut self, port: &LinkInfo, inputs: &PlanInputs<'_>) {
        let is_container = port.kind == "veth" && port.has_peer_in_other_netns;
        // A NIC in the bridge gets no programs, because it carries the host's other traffic.
        let is_veth_or_tap = port.is_ethernet && ["veth", "tap"].contains(&port.kind.as_str());
        if is_veth_or_tap {
            self.ports.insert(port.index, port.name.clone());
        }
        let conflicts = inputs.foreign.conflicts(port, &[]);
        let would_be_bypassed = |conflict: &Conflict| match conflict {
            Conflict::TcFilter(_) | Conflict::TcxProgram(_) | Conflict::NetdevChain(_) => true,
            // At any other port the packets still pass the qdisc, and a TAP always has one.
            Conflict::Qdisc => is_container,
            Conflict::Xdp | Conflict::OffloadOff(_) | Conflict::GsoLimit => false,
        };
        if conflicts.iter().any(would_be_bypassed) {
            return self.shaped_ports.push(port.name.clone());
        }
        // The CNI plugin `bandwidth` fails at a port that already has overlayd's tc filters. It finishes
        // before the container runs, so wait until then.
        if is_container && !inputs.has_tcx && port.received_packets < RUNNING_MIN_PACKETS {
            self.is_waiting = true;
            return;
        }
        if !is_veth_or_tap {
            return;
        }
        let mode = if inputs.has_tcx { AttachMode::Tcx } else { AttachMode::Filter };
        // Older kernels omit packets delivered with `bpf_redirect_peer` from the container's counters, which
        // `docker stats` shows.
        let mut may_skip_port = is_container && inputs.has_tcx && conflicts.is_empty();
        // A capture at the port sees all packets that do not skip it.
        if let Some(capture) = inputs.foreign.capture_on(port.index, &port.name) {
            self.limitations.insert(format!("packets cannot bypass {}, because {capture}", port.name));
            may_skip_port = false;
        }
        let egress = if may_skip_port { Program::ToContainer } else { Program::ToPort };
        self.programs.insert((port.index, TcHook::Ingress), (Program::FromContainer, mode));
        self.programs.insert((port.index, TcHook::Egress), (egress, mode));
    }

    /// Plans the programs for the overlay device or the uplink.
    fn add_network_device(&mut self, device: &LinkInfo, inputs: &PlanInputs<'_>) {
        self.queues_by_socket |= device.queues_by_socket;
        let conflicts = inputs.foreign.conflicts(device, &[]);
        // Use a tc filter where the program must run last: after other programs' TCX links, and after the
        // counting programs of a VXLAN device. Keep using a filter when those links disappear, because they
        // may belong to another overlay network that has also switched to filters.
        let comes_last = device.kind == "vxlan"
            || conflicts.contains(&Conflict::TcxProgram(TcHook::Ingress))
            || device.filters.iter().any(|(_, slot)| slot.is_ours());
        let mode = if inputs.has_tcx && !comes_last { AttachMode::Tcx } else { AttachMode::Filter };
        let [egress, ingress] = if device.is_ethernet {
            [Program::Egress, Program::Ingress]
        } else {
            [Program::EgressL3, Program::IngressL3]
        };
        let name = &device.name;
        if mode == AttachMode::Filter && device.has_ingress_queue {
            self.limitations
                .insert(format!("the fast path cannot be attached to {name}, which has an `ingress` qdisc"));
            return;
        }
        // Packets that a program redirects to the device would skip its nftables egress chain.
        if let Some(chain) =
            conflicts.iter().find(|conflict| **conflict == Conflict::NetdevChain(TcHook::Egress))
        {
            self.limitations
                .insert(format!("packets are not redirected to {name}, which has {}", chain.describe(name)));
        } else if device.classifies_by_input {
            // A redirected packet has arrived on its container's port instead of the bridge.
            self.limitations.insert(format!(
                "packets are not redirected to {name}, which has a tc filter that matches the incoming \
                 device: see `tc filter show dev {name}`"
            ));
        } else {
            self.programs.insert((device.index, TcHook::Egress), (egress, mode));
        }
        if device.kind != "vxlan" && conflicts.contains(&Conflict::TcxProgram(TcHook::Ingress)) {
            self.limitations.insert(format!(
                "at {name} the fast path gets only the packets that other BPF programs pass on"
            ));
        }
        // A redirect at ingress would hide packets from any filter or chain that runs after the program.
        let runs_after_ours = |conflict: &&Conflict| match conflict {
            Conflict::TcFilter(TcHook::Ingress) => {
                mode == AttachMode::Tcx || device.filters.iter().any(|(_, slot)| slot.is_after_ours())
            }
            _ => **conflict == Conflict::NetdevChain(TcHook::Ingress),
        };
        if let Some(conflict) = conflicts.iter().find(runs_after_ours) {
            self.limitations.insert(format!(
                "packets are not redirected from {name}, which has {}",
                conflict.describe(name)
            ));
        } else {
            self.programs.insert((device.index, TcHook::Ingress), (ingress, mode));
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
#[path = "plan_tests.rs"]
mod tests;
