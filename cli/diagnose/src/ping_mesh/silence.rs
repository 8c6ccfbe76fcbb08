//! Finds the silent hosts of `cli ping-mesh`, which have been probed and have answered no probe. Such a host
//! is down or blocked, and everyone who probes it waits for the full timeout. This module performs no I/O.

use std::collections::BTreeSet;

use overlay_api::wire::mesh::{Probe, ProbeReport};
use overlay_types::Subnet;

/// Returns the hosts that are silent according to these reports.
pub(super) fn silent_hosts<'a>(reports: impl IntoIterator<Item = &'a ProbeReport>) -> BTreeSet<Subnet> {
    let mut probed = BTreeSet::new();
    let mut answering = BTreeSet::new();
    for probe in reports.into_iter().flat_map(|report| &report.probes) {
        if probe.sent > 0 {
            probed.insert(probe.subnet);
        }
        if is_answered(probe) {
            answering.insert(probe.subnet);
        }
    }
    &probed - &answering
}

/// Returns whether the peer or its probe endpoint has replied.
pub(super) fn is_answered(probe: &Probe) -> bool {
    let containers = probe.details.and_then(|details| details.containers);
    probe.received > 0 || containers.is_some_and(|path| path.longest > 0)
}
