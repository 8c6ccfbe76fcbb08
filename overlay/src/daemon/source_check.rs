//! Starts the source check for a data path, and adds its drop counters to the data path's status report. The
//! source check consists of firewall rules that drop VXLAN packets from unknown or spoofed senders.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use overlay_datapath::capture::Capture;
use overlay_datapath::counters::DropReason;
use overlay_datapath::status::{Report, Source};
use overlay_types::{Family, VxlanPeer};
use tokio::task::JoinSet;

use super::DaemonError;
use crate::backend::DataPath;
use crate::host::kernel::netlink::Netlink;
use crate::host::kernel::nftables::owner::Nftables;
use crate::netfilter::SourceCheck;

/// Installs the source check if the data path requires it. Call this before a new device comes up.
pub(super) async fn start(
    nftables: &Nftables,
    datapath: &dyn DataPath,
    family: Family,
    interval: Duration,
    tasks: &mut JoinSet<()>,
) -> Result<Option<SourceCheck>, DaemonError> {
    let Some((vni, port)) = datapath.source_check() else { return Ok(None) };
    // The leases are not listed yet, so start with the peers that the previous overlayd or flanneld left in
    // the FDB.
    let fdb = Netlink::open()?.for_family(family).observe(datapath.device()).await?.fdb;
    let known = fdb.into_iter().map(|(mac, public_ip)| VxlanPeer { mac, public_ip }).collect();
    let check = SourceCheck::start(nftables, family, vni, port, known);
    tasks.spawn(check.clone().maintain(interval).boxed());
    Ok(Some(check))
}

/// The status of a data path, extended with the kernel's state and counters for each address family's source
/// check.
pub struct SourceCheckStatus {
    pub source: Arc<dyn Source>,
    pub checks: Vec<SourceCheck>,
}

impl Source for SourceCheckStatus {
    fn report(&self) -> Report {
        let mut report = self.source.report();
        let Some(mut engine) = report.engine.take_if(|_| !self.checks.is_empty()) else { return report };
        engine.settings.source_check = true;
        for (is_active, drops) in self.checks.iter().map(SourceCheck::read) {
            engine.settings.source_check &= is_active;
            for peer in &mut engine.peers {
                let spoofed = peer.mac.parse().ok().and_then(|mac| drops.spoofed_by_mac.get(&mac));
                peer.counters.dropped += spoofed.unwrap_or(&0);
            }
            engine = engine
                .with_dropped(DropReason::UnknownSource, drops.unknown)
                .with_dropped(DropReason::SpoofedSource, drops.spoofed);
        }
        Report { engine: Some(engine), ..report }
    }

    fn capture(&self) -> Option<Arc<Capture>> {
        self.source.capture()
    }

    fn on_capture_started(&self) {
        self.source.on_capture_started();
    }
}
