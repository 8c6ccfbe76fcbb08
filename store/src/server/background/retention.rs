//! A background task that automatically compacts the history of the v3 keyspace, as configured by
//! `--auto-compaction-retention`.

use etcd_proto::etcdserverpb::CompactionRequest;

use crate::keyspace::v3::request::V3Op;
use crate::keyspace::v3::retention::{Compactor, Retention};
use crate::os::clock::now;
use crate::shared::handle::MemberHandle;
use crate::state_machine::membership::ClusterApi;

/// Runs for the member's lifetime. Every member tracks which revisions to keep, but only the leader proposes
/// compactions.
pub(in crate::server) async fn run(handle: MemberHandle, retention: Retention) {
    let mut compactor = Compactor::new(retention);
    loop {
        let (revision, compacted) = {
            let machine = handle.shared().machine.read();
            (machine.keyspace.revision(), machine.keyspace.compacted())
        };
        let may_compact =
            handle.shared().leadership.borrow().0.is_leader && handle.shared().api() == ClusterApi::V3;
        if let Some(revision) = compactor.next(now(), revision, compacted).filter(|_| may_compact) {
            match handle
                .propose_v3(V3Op::Compact(CompactionRequest { revision, physical: false }), None, None)
                .await
            {
                Ok(Ok(_)) => tracing::info!(revision, "compacted the history of the v3 keyspace"),
                Ok(Err(refusal)) => tracing::warn!(revision, %refusal, "cannot compact the v3 keyspace"),
                Err(error) => tracing::warn!(revision, error = error.cause, "cannot compact the v3 keyspace"),
            }
        }
        tokio::time::sleep(compactor.interval()).await;
    }
}
