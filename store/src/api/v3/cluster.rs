//! Implements etcd's gRPC service `Cluster`, which lists, adds, removes, updates and promotes members.

use etcd_proto::etcdserverpb::{
    Member as ProtoMember, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
    MemberUpdateRequest, MemberUpdateResponse,
};

use super::caller::Caller;
use crate::api::grpc_status::{GrpcCode, GrpcStatus};
use crate::api::membership::{self, MembershipError, NOT_CAPABLE};
use crate::state_machine::MemberRefusal;
use crate::state_machine::membership::Member;
use crate::state_machine::voters::Voters;

pub(super) async fn member_list(
    caller: &Caller,
    request: MemberListRequest,
) -> Result<MemberListResponse, GrpcStatus> {
    if request.linearizable {
        caller.linearize().await?;
    }
    // etcd reports no revision here.
    Ok(MemberListResponse { header: caller.header(0), members: members(caller).await })
}

pub(super) async fn add(caller: &Caller, request: MemberAddRequest) -> Result<MemberAddResponse, GrpcStatus> {
    let added =
        membership::add(&caller.api, caller.access_check(), &request.peer_ur_ls, request.is_learner).await?;
    let member = ProtoMember { is_learner: request.is_learner, ..to_proto(&Voters::default(), &added) };
    Ok(MemberAddResponse { header: caller.header(0), member: Some(member), members: members(caller).await })
}

pub(super) async fn remove(
    caller: &Caller,
    request: MemberRemoveRequest,
) -> Result<MemberRemoveResponse, GrpcStatus> {
    membership::remove(&caller.api, caller.access_check(), request.id).await?;
    Ok(MemberRemoveResponse { header: caller.header(0), members: members(caller).await })
}

/// Changes the peer URLs of a member.
pub(super) async fn update(
    caller: &Caller,
    request: MemberUpdateRequest,
) -> Result<MemberUpdateResponse, GrpcStatus> {
    membership::update(&caller.api, caller.access_check(), request.id, &request.peer_ur_ls).await?;
    Ok(MemberUpdateResponse { header: caller.header(0), members: members(caller).await })
}

/// Promotes a learner to a voter.
pub(super) async fn promote(
    caller: &Caller,
    request: MemberPromoteRequest,
) -> Result<MemberPromoteResponse, GrpcStatus> {
    membership::promote(&caller.api, caller.access_check(), request.id).await?;
    Ok(MemberPromoteResponse { header: caller.header(0), members: members(caller).await })
}

async fn members(caller: &Caller) -> Vec<ProtoMember> {
    let machine = caller.shared().machine.read_async().await;
    machine.membership.members().map(|member| to_proto(&machine.membership.voters, member)).collect()
}

fn to_proto(voters: &Voters, member: &Member) -> ProtoMember {
    ProtoMember {
        id: member.id,
        name: member.name.clone(),
        peer_ur_ls: member.peer_urls.clone(),
        client_ur_ls: member.client_urls.clone(),
        is_learner: voters.learners.contains(&member.id),
    }
}

impl From<MembershipError> for GrpcStatus {
    fn from(refused: MembershipError) -> GrpcStatus {
        match refused {
            MembershipError::NotCapable => GrpcStatus::new(GrpcCode::FailedPrecondition, NOT_CAPABLE),
            MembershipError::Urls(_) => {
                GrpcStatus::new(GrpcCode::InvalidArgument, "etcdserver: given member URLs are invalid")
            }
            MembershipError::NoQuorum => {
                GrpcStatus::new(GrpcCode::Unavailable, "etcdserver: unhealthy cluster")
            }
            MembershipError::Change(refusal @ (MemberRefusal::NotFound | MemberRefusal::Removed)) => {
                GrpcStatus::new(GrpcCode::NotFound, refusal.to_string())
            }
            MembershipError::Change(refusal) => {
                GrpcStatus::new(GrpcCode::FailedPrecondition, refusal.to_string())
            }
            MembershipError::Denied(status) => status,
            MembershipError::Failed(error) => error.into(),
        }
    }
}
