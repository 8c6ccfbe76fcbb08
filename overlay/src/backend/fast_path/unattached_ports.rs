//! Counts the packets at container ports to which the eBPF fast path is not attached, so that the status can
//! report them as slow-path traffic. The numbers come from the devices' own counters. This module performs no
//! I/O.

use std::collections::BTreeMap;

use crate::host::kernel::device_counts::{DeviceCounts, TrafficCounters};

const ETHERNET_BYTES: u64 = 14;

#[derive(Debug, Default)]
pub(super) struct UnattachedPorts {
    /// The previous counters of each port, by name.
    last: BTreeMap<String, DeviceCounts>,
    /// The total numbers of packets that the containers behind these ports have sent and received.
    pub(super) sent: u64,
    pub(super) received: u64,
}

impl UnattachedPorts {
    /// Adds the traffic since the previous call, and tracks `ports` from now on. `read` returns the counters
    /// of all devices.
    pub(super) fn count(
        &mut self,
        ports: &[String],
        mtu: u16,
        read: impl FnOnce() -> BTreeMap<String, DeviceCounts>,
    ) {
        if ports.is_empty() && self.last.is_empty() {
            return;
        }
        // A device counts a GSO or GRO packet only once, so also estimate the number of wire packets from the
        // bytes.
        let on_wire = |now: TrafficCounters, before: TrafficCounters| {
            let full_frames = now.bytes.saturating_sub(before.bytes) / (u64::from(mtu) + ETHERNET_BYTES);
            now.packets.saturating_sub(before.packets).max(full_frames)
        };
        let counts = read();
        for (port, before) in &self.last {
            if let Some(now) = counts.get(port) {
                // The host's end of the port receives what the container sends, and vice versa.
                self.sent += on_wire(now.received, before.received);
                self.received += on_wire(now.sent, before.sent);
            }
        }
        self.last = ports.iter().filter_map(|port| Some((port.clone(), *counts.get(port)?))).collect();
    }
}
