//! Tests this host's eBPF fast path for `cli ping-mesh`, with bursts of echoes from the probe endpoint, which
//! emulates a container. [`crate::diagnosis::rounds::burst`] has the logic.
//!
//! Both the echoes and their replies take this host's fast path. So a host tests both of its own directions,
//! whichever data path the peer uses.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use overlay_api::wire::mesh::ContainerPath;
use overlay_types::Subnet;
use tokio::time::{Instant, sleep};

use super::endpoint::{Attachment, ProbeEndpoint};
use super::prober::Prober;

const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Whether the fast path is attached to the probe endpoint's port.
pub(super) enum Attached {
    Yes,
    NotYet,
    /// The host or the port has no fast path.
    Never,
}

impl Prober {
    /// Waits up to `time` for the fast path to attach to the probe endpoint's port.
    pub(super) async fn wait_for_fast_path(&self, time: Duration) -> Attached {
        let port = Attachment::Main.device(&self.me);
        let deadline = Instant::now() + time;
        while let Some(fast_path) = self.status.report().fast_path.filter(|fast_path| fast_path.on) {
            if fast_path.ports.contains(&port) {
                return Attached::Yes;
            }
            if fast_path.shaped_ports.contains(&port) {
                break;
            }
            if Instant::now() >= deadline {
                return Attached::NotYet;
            }
            sleep(POLL_INTERVAL).await;
        }
        Attached::Never
    }

    /// Records in `paths` whether full-size packets return over the fast path. Tests only the remote
    /// endpoints from which they returned over the slow path.
    pub(super) async fn probe_fast_path(
        &self,
        endpoint: &ProbeEndpoint,
        id: u64,
        remotes: &BTreeMap<Subnet, IpAddr>,
        paths: &mut BTreeMap<Subnet, ContainerPath>,
    ) {
        let mtu = self.me.mtu.get();
        let healthy = paths.iter().filter(|(_, path)| path.longest >= mtu);
        let healthy = healthy.filter_map(|(subnet, _)| remotes.get(subnet).copied()).collect();
        let fast_path_counts =
            || self.status.report().fast_path.map(|now| (now.sent.fast_path, now.received.fast_path));
        let before = fast_path_counts();
        let found = endpoint.send_bursts(id, mtu, healthy).await;
        // If the host marks or rewrites these packets, none takes the fast path, and the result is
        // meaningless.
        if fast_path_counts() == before {
            return;
        }
        for (subnet, path) in paths {
            path.by_fast_path = remotes.get(subnet).and_then(|remote| found.get(remote)).copied();
            path.is_fast_path_untested = path.longest >= mtu && path.by_fast_path.is_none();
        }
    }
}
