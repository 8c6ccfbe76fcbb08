//! Passes the requests of clients to Raft. Handlers use these methods instead of those of the member's
//! [handle](crate::shared::handle), so that the wait is [timed](super::clients::slow), and each change is
//! [audited](super::audit).

use std::sync::Arc;

use super::audit::{AuditEntry, Change};
use super::clients::slow::{self, Phase};
use super::context::ApiContext;
use crate::consensus::replica::ProposalMemory;
use crate::keyspace::v2::Event;
use crate::keyspace::v3::V3Refusal;
use crate::keyspace::v3::request::{V3Op, V3Response};
use crate::state_machine::{MemberChange, MemberRefusal};
use crate::wire::command::Command;
use crate::wire::v2::ApiError;

impl ApiContext {
    /// Waits until this member has applied every write that was acknowledged before the call.
    pub(super) async fn linearize(&self) -> Result<(), ApiError> {
        let _phase = slow::enter(Phase::ReadIndex);
        self.handle.linearize(None).await
    }

    /// Replicates a change of the v2 tree.
    pub(super) async fn propose(
        &self,
        command: Command,
        ttl_ns: Option<i64>,
        memory: ProposalMemory,
    ) -> Result<Option<Arc<Event>>, ApiError> {
        let _phase = slow::enter(Phase::Replicate);
        let describe = || if let Command::V2(op) = &command { Some(Change::v2(op)) } else { None };
        let entry = AuditEntry::begin(self.audit.as_ref(), describe);
        let result = self.handle.propose(command, ttl_ns, memory).await;

        let Some(mut entry) = entry else { return result };
        match &result {
            Ok(event) => {
                entry.set_applied();
                if let Some(event) = event {
                    entry.change.add_v2_event(event);
                }
            }
            Err(error) => entry.set_failed(error),
        }
        result
    }

    /// Replicates a request of the v3 API on behalf of `user`.
    pub(super) async fn propose_v3(
        &self,
        op: V3Op,
        user: String,
        memory: ProposalMemory,
    ) -> Result<Result<V3Response, V3Refusal>, ApiError> {
        let _phase = slow::enter(Phase::Replicate);
        let entry = AuditEntry::begin(self.audit.as_ref(), || Change::v3(&op));
        let result = self.handle.propose_v3(op, Some(user), memory).await;

        let Some(mut entry) = entry else { return result };
        match &result {
            Ok(Ok(response)) => {
                entry.set_applied();
                entry.change.add_v3_response(response);
            }
            Ok(Err(refusal)) => entry.set_refused(refusal),
            Err(error) => entry.set_failed(error),
        }
        result
    }

    /// Replicates a change of the list of members.
    pub(super) async fn change_members(
        &self,
        change: MemberChange,
        memory: ProposalMemory,
    ) -> Result<Result<(), MemberRefusal>, ApiError> {
        let _phase = slow::enter(Phase::Replicate);
        let entry = AuditEntry::begin(self.audit.as_ref(), || Some(Change::members(&change)));
        let result = self.handle.change_members(change, memory).await;

        let Some(mut entry) = entry else { return result };
        match &result {
            Ok(Ok(())) => entry.set_applied(),
            Ok(Err(refusal)) => entry.set_refused(refusal),
            Err(error) => entry.set_failed(error),
        }
        result
    }
}
