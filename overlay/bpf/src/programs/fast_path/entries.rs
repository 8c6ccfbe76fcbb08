//! Finds and creates the flow entries of the eBPF fast path. An entry is either in the [array of young
//! connections](crate::young) or in the flow cache.

use super::{CpuState, FLOWS, SETTINGS, YOUNG_FLOWS, is_monitored};
use crate::flow_entry::FlowEntry;
use crate::kernel::{self, Skb};
use crate::packet::TcpEvent;
use crate::sample::FlowKey;
use crate::young::YoungFlow;

/// Copies a survivor's entry to the flow cache, and frees its slot.
fn promote(young: &mut YoungFlow) {
    // Another CPU may take the slot during the copy, so the copy must forward nothing before the next sample.
    young.entry.expire(kernel::jiffies());
    FLOWS.set(&young.key, &young.entry);
    young.vacate();
}

/// Returns the existing entry of a flow. `slot` is scratch space for the array's key.
pub(super) fn find_entry(key: &FlowKey, slot: &mut u32) -> Option<&'static mut FlowEntry> {
    *slot = YoungFlow::slot(key.flow.digest());
    let young = YOUNG_FLOWS.get(slot)?;
    if young.holds(key) { Some(&mut young.entry) } else { FLOWS.get(key) }
}

impl CpuState {
    /// Returns the entry at `self.key` for the current packet. Creates a blank one for a new flow, unless the
    /// flow cannot be sampled.
    pub(super) fn find_or_create_entry(&mut self, skb: &Skb) -> Option<&'static mut FlowEntry> {
        self.slot = YoungFlow::slot(self.key.flow.digest());
        let young = YOUNG_FLOWS.get(&self.slot)?;
        if young.holds(&self.key) {
            if young.keeps(self.packet.tcp_event, &SETTINGS, kernel::jiffies()) {
                if self.packet.tcp_event == TcpEvent::Close {
                    self.record_fin(young);
                }
                return Some(&mut young.entry);
            }
            promote(young);
        }
        if let Some(entry) = FLOWS.get(&self.key) {
            return Some(entry);
        }

        if !SETTINGS.allows_packet(&self.packet) || skb.has_ipsec() || !is_monitored() {
            return None;
        }
        self.blank_entry.is_new_connection = true;
        // Start at a random IP ID, to avoid the IDs of the kernel's own packets and of other flows.
        self.blank_entry.outer_ip_id = kernel::random();
        if self.packet.tcp_event.is_handshake() && young.is_available(kernel::jiffies()) {
            if young.has_survivor() {
                promote(young);
            }
            young.occupy(&self.key, &self.blank_entry, &SETTINGS, kernel::jiffies());
            return Some(&mut young.entry);
        }
        FLOWS.set(&self.key, &self.blank_entry);
        FLOWS.get(&self.key)
    }

    /// Frees the slots of a young connection at its second FIN.
    fn record_fin(&mut self, young: &mut YoungFlow) -> Option<()> {
        let digest = young.half_close()?;
        self.slot = YoungFlow::slot(digest);
        let reply = YOUNG_FLOWS.get(&self.slot)?.observe_peers_fin(digest);
        young.settle(reply, kernel::jiffies());
        Some(())
    }
}
