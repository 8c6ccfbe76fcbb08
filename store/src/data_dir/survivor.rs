//! `--force-new-cluster`: after a majority of the members is lost, a survivor starts a new cluster with its data.
//!
//! Its whole raft log is applied, including entries that it does not know to be committed, because the others may have acknowledged
//! them. etcd drops those, and with them acknowledged writes.
//!
//! The flag is carried out once. It often stays in an environment file, and must not throw out those who have joined since.

use anyhow::bail;

use super::mark::Marker;
use super::replay;
use crate::state_machine::Machine;
use crate::storage::checkpoint::{MemberIdentity, StateStore};
use crate::storage::raft_log::LogStore;

/// Makes this member the only one, in `machine` and on disk. `log` is what goes on from the state of `machine`.
pub(crate) fn stand_alone(
    mark: &Marker,
    identity: MemberIdentity,
    log: Option<&impl LogStore>,
    machine: &mut Machine,
    state: &mut impl StateStore,
) -> anyhow::Result<()> {
    if mark.is_set() {
        tracing::warn!(
            "--force-new-cluster is ignored, because an earlier start has carried it out: remove it. To do it once more, start \
             this member without it first"
        );
        return Ok(());
    }
    if let Some(log) = log {
        replay::everything(log, machine)?;
    }
    let before = machine.membership.ids().len();
    if machine.stand_alone(identity.member_id).is_err() {
        bail!(
            "--force-new-cluster: this member has been removed from its cluster, so others have newer data; start one of \
             those"
        );
    }
    state.replace(identity, &machine.freeze())?;
    machine.tree.take_dirty();
    mark.set()?;
    tracing::warn!(
        raft_index = machine.applied.index,
        removed = before - 1,
        "--force-new-cluster: this member is now the only one of its cluster, and the others are removed for ever. Remove the \
         flag, and add new members with `cli member add`"
    );
    Ok(())
}
