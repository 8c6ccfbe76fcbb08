//! Closes the conntrack entries of TCP connections whose reset the eBPF fast path has recorded.
//!
//! Conntrack trusts a RST only if it has seen the preceding packets, and most of those bypass it. It would
//! otherwise keep the entry for days, and apply it to the next connection with the same ports.

use std::sync::Arc;
use std::time::Duration;

use overlay_datapath::kernel::fast_path::Programs;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::host::kernel::conntrack;
use crate::problem::log_warn;

/// The polling interval after resets were found. It is short, because a client that resets all of its
/// connections soon reuses their ports.
const MIN_INTERVAL: Duration = Duration::from_millis(5);
/// The polling interval when idle. The programs drop a SYN that reuses the ports of a pending reset, and the
/// client retransmits it after a second.
const MAX_INTERVAL: Duration = Duration::from_millis(250);

/// Polls the recorded resets forever, and backs off while there are none.
pub(super) async fn report_to_conntrack(programs: Arc<Programs>) {
    let mut interval = MAX_INTERVAL;
    loop {
        sleep(interval).await;
        let programs = Arc::clone(&programs);
        let result = spawn_blocking(move || programs.drain_resets(conntrack::close)).await.ok().flatten();
        interval = if result.is_some() { MIN_INTERVAL } else { MAX_INTERVAL.min(interval * 2) };
        if let Some(Err(error)) = result {
            log_warn(&format!(
                "cannot close the conntrack entries of reset connections, so they will remain for days: {error}"
            ));
        }
    }
}
