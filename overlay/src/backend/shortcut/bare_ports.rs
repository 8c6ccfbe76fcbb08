//! Counts the packets at containers' ports that have no programs, from the devices' own counters. Pure.

use std::collections::BTreeMap;

use crate::host::kernel::device_counts::{DeviceCounts, Passed};

const ETHERNET_BYTES: u64 = 14;

#[derive(Debug, Default)]
pub(super) struct BarePorts {
    /// The counters of each, as they were last read.
    last: BTreeMap<String, DeviceCounts>,
    /// The packets that their containers have sent and received.
    pub(super) sent: u64,
    pub(super) received: u64,
}

impl BarePorts {
    /// Adds what has passed since the last call. From now on it counts at `ports`.
    pub(super) fn count(
        &mut self,
        ports: &[String],
        mtu: u16,
        read: impl FnOnce() -> BTreeMap<String, DeviceCounts>,
    ) {
        if ports.is_empty() && self.last.is_empty() {
            return;
        }
        // A device counts joined segments as one packet.
        let on_wire = |now: Passed, before: Passed| {
            let full_frames = now.bytes.saturating_sub(before.bytes) / (u64::from(mtu) + ETHERNET_BYTES);
            now.packets.saturating_sub(before.packets).max(full_frames)
        };
        let counts = read();
        for (port, before) in &self.last {
            if let Some(now) = counts.get(port) {
                self.sent += on_wire(now.arrived, before.arrived);
                self.received += on_wire(now.left, before.left);
            }
        }
        self.last = ports.iter().filter_map(|port| Some((port.clone(), *counts.get(port)?))).collect();
    }
}
