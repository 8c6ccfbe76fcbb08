//! A background task that probes for anything on this host that blocks container traffic, such as a firewall
//! rule. [`Blockers`] schedules the checks. Confirmed findings are logged, and appear in the report for
//! `cli health`.

use std::collections::BTreeMap;
use std::sync::Arc;

use overlay_api::wire::mesh::{Fault, ProbeTarget};
use overlay_api::wire::problem::Code;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::info;

use super::prober::{Prober, sample_peers};
use crate::diagnosis::rounds::blockers::{Blockers, CheckResult, DELAY};
use crate::problem::Problems;

/// Runs the checks until the task is aborted.
pub(crate) async fn watch(prober: Arc<Prober>) {
    let mut changes = prober.context.nftables.changes();
    let now = || Instant::now().into_std();
    let mut blockers = Blockers::new(now());
    let mut problems: BTreeMap<Code, Problems> = BTreeMap::new();
    let mut targets = prober.context.targets.clone();
    let mut was_alone = false;
    loop {
        tokio::select! {
            Ok(()) = changes.changed() => {
                blockers.record_change(now());
                continue;
            }
            Ok(()) = targets.changed(), if was_alone => {
                blockers.record_change(now());
                continue;
            }
            () = sleep_until(blockers.due().into()) => {}
        }
        let peers = sample_peers(targets.borrow_and_update().as_deref().unwrap_or_default());
        was_alone = peers.is_empty();

        // Without peers there is only DNS to test, and without a container bridge there is nothing.
        if was_alone && !prober.context.firewall.dns || prober.bridge(None).await.is_empty() {
            sleep(DELAY).await;
            continue;
        }
        if blockers.record_check(check(&prober, &peers).await, now()) {
            info!("the overlay's packets are no longer blocked");
        }
        let confirmed = blockers.confirmed();
        for Fault { code, .. } in confirmed {
            problems.entry(*code).or_insert_with(|| Problems::new(*code));
        }
        for (code, problems) in &mut problems {
            problems.set_faults(confirmed.iter().filter(|fault| fault.code == *code).cloned());
        }
    }
}

async fn check(prober: &Prober, peers: &[ProbeTarget]) -> CheckResult {
    let findings = prober.examine(peers).await;
    if findings.has_passed {
        return CheckResult::Passed;
    }

    let new = findings.faults.into_iter().filter(|fault| !fault.is_guess && !fault.is_listed);
    // A blocker stays the same, whichever probes it has dropped.
    let blockers = new.map(|fault| Fault { concerns_some: false, concerns_tunnel: false, ..fault });
    CheckResult::NotPassed(blockers.collect())
}
