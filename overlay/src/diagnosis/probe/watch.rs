//! Warns of what keeps this host's containers from others, with one probe after a start and one after changes of packet filter rules.
//! What is in the way also stands in the report for `cli health`, until a later probe passes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tracing::info;

use super::prober::{Prober, choose};
use crate::host::kernel::hooks;
use crate::problem::repeated_warning::{Trouble, log_warn, standing};
use crate::wire::mesh::{FIX, Fault, ProbeTarget, with_purpose};

/// How long after a change to look: overlayd puts its own rules right first.
const DELAY: Duration = Duration::from_secs(2);
/// The least time between two looks, where others change rules all the time.
const SPACING: Duration = Duration::from_secs(10);
/// How often to look again while something is in the way, at first and later: what mends it may be no change that the kernel tells of.
const AGAIN: [Duration; 2] = [Duration::from_secs(10), Duration::from_secs(300)];
/// How many looks may come one soon after the other.
const QUICK: u32 = 5;

/// Looks until the task is aborted.
pub(crate) async fn watch(prober: Arc<Prober>) {
    let (changed, mut changes) = mpsc::channel(1);
    let watching = async {
        let mut known: BTreeMap<String, Trouble> = BTreeMap::new();
        let [first, longest] = AGAIN;
        let mut pause = first;
        // Looks that came one after the other without a rest.
        let mut in_a_row = 0_u32;
        sleep(DELAY).await;
        loop {
            let peers = choose(prober.context.targets.borrow().as_deref().unwrap_or_default());
            // Without others, or containers, nothing can be in the way.
            if peers.is_empty() || prober.bridge(None).await.is_empty() {
                sleep(DELAY).await;
                continue;
            }
            while changes.try_recv().is_ok() {}
            let mut found = find_faults(&prober, &peers).await;
            if found.iter().any(|line| !known.contains_key(line)) {
                // While programs start, their rules may come before ours for a moment.
                sleep(DELAY).await;
                let again = find_faults(&prober, &peers).await;
                found.retain(|line| again.contains(line));
            }
            let was_bad = !known.is_empty();
            known.retain(|line, _| found.contains(line));
            for line in found {
                known.entry(line).or_insert_with_key(|line| {
                    log_warn(line);
                    Trouble::new(line)
                });
            }
            if was_bad && known.is_empty() {
                info!("nothing is in the way of the overlay's packets any more");
            }
            pause = if known.is_empty() { first } else { (pause * 2).min(longest) };
            let looked = Instant::now();
            tokio::select! {
                Some(()) = changes.recv() => {}
                () = sleep(pause), if !known.is_empty() => {}
                // The kernel has no nftables.
                else => std::future::pending().await,
            }
            // Somebody who mends something waits for the answer; programs that change rules all the time do not.
            in_a_row = if looked.elapsed() < SPACING { in_a_row + 1 } else { 0 };
            sleep(if in_a_row > QUICK { SPACING } else { DELAY }).await;
        }
    };
    tokio::join!(hooks::watch(changed), watching);
}

async fn find_faults(prober: &Prober, peers: &[ProbeTarget]) -> Vec<String> {
    let faults = prober.examine(peers, false).await.faults;
    // What the log complains of is in the report already.
    let complaints = standing();
    let is_new = |fault: &&Fault| !fault.is_guess && !complaints.contains(&fault.what);
    faults.iter().filter(is_new).map(in_words).collect()
}

/// A fault with what mends it, as in the log.
pub(crate) fn in_words(fault: &Fault) -> String {
    let Fault { what, cure, .. } = fault;
    if cure.is_empty() { what.clone() } else { format!("{what}; {}", with_purpose(FIX, cure)) }
}
