//! Implements membership changes for both APIs. Each function validates the request, replicates the change,
//! and waits until Raft's configuration reflects it.

use std::collections::BTreeSet;

use crate::api::authorize::{AccessCheck, ConfirmError};
use crate::api::context::ApiContext;
use crate::api::grpc_status::GrpcStatus;
use crate::config::Url;
use crate::os::clock::now_ns;
use crate::shared::MemberView;
use crate::state_machine::membership::{ClusterApi, Member, MembershipState, joining_id};
use crate::state_machine::{MemberChange, MemberRefusal};
use crate::wire::command::encoded_len;
use crate::wire::v2::ApiError;

/// The error for a change that arrives before the leader has set the cluster's version.
pub(super) const NOT_CAPABLE: &str =
    "etcdserver: not capable: the members have not agreed on the cluster's version yet; try again";

/// The reason why a membership change failed.
#[derive(Debug)]
pub(super) enum MembershipError {
    /// The leader has not set the cluster's version yet.
    NotCapable,
    /// The peer URLs are invalid.
    Urls(String),
    /// The remaining connected members would not form a quorum.
    NoQuorum,
    /// The change conflicts with the current member list.
    Change(MemberRefusal),
    /// The client may not change the members.
    Denied(GrpcStatus),
    /// The change was not replicated in time.
    Failed(ApiError),
}

impl From<ApiError> for MembershipError {
    fn from(error: ApiError) -> MembershipError {
        MembershipError::Failed(error)
    }
}

impl From<ConfirmError> for MembershipError {
    fn from(why: ConfirmError) -> MembershipError {
        match why {
            ConfirmError::Denied(status) => MembershipError::Denied(status),
            ConfirmError::Failed(error) => MembershipError::Failed(error),
        }
    }
}

impl From<MemberRefusal> for MembershipError {
    fn from(refusal: MemberRefusal) -> MembershipError {
        MembershipError::Change(refusal)
    }
}

/// Adds a member and returns it. The member becomes a voter once it has caught up, unless `stays_learner` is
/// set.
pub(super) async fn add(
    api: &ApiContext,
    access: AccessCheck<'_>,
    peer_urls: &[String],
    stays_learner: bool,
) -> Result<Member, MembershipError> {
    let peer_urls = check_urls(peer_urls)?;
    let unix_s = u64::try_from(now_ns() / 1_000_000_000).unwrap_or_default();
    let id = joining_id(&peer_urls, unix_s);
    let member = Member { id, name: String::new(), peer_urls: peer_urls.clone(), client_urls: Vec::new() };
    change(api, access, MemberChange::Add { id, peer_urls, stays_learner }).await?;
    wait_for_config(api, |view| view.voters.has(id)).await?;
    Ok(member)
}

/// Removes a member permanently.
pub(super) async fn remove(
    api: &ApiContext,
    access: AccessCheck<'_>,
    id: u64,
) -> Result<(), MembershipError> {
    if api.strict_reconfig && !keeps_quorum(api, id) {
        return Err(MembershipError::NoQuorum);
    }
    change(api, access, MemberChange::Remove { id }).await?;
    let is_listed = |view: &MemberView| view.members.iter().any(|member| member.id == id);
    // The leader cancels a removal that would leave no quorum.
    wait_for_config(api, |view| !is_listed(view) || !view.leaving.contains(&id)).await?;
    let view = api.handle.shared().members.borrow();
    // A member that has removed itself may never see the final member list.
    let stays = view.removed_by.is_none() && is_listed(&view);
    if stays { Err(MembershipError::NoQuorum) } else { Ok(()) }
}

/// Replaces a member's peer URLs.
pub(super) async fn update(
    api: &ApiContext,
    access: AccessCheck<'_>,
    id: u64,
    peer_urls: &[String],
) -> Result<(), MembershipError> {
    let peer_urls = check_urls(peer_urls)?;
    change(api, access, MemberChange::Update { id, peer_urls }).await
}

/// Promotes a learner to a voter.
pub(super) async fn promote(
    api: &ApiContext,
    access: AccessCheck<'_>,
    id: u64,
) -> Result<(), MembershipError> {
    change(api, access, MemberChange::Promote { id }).await?;
    wait_for_config(api, |view| view.voters.voters.contains(&id)).await
}

async fn change(
    api: &ApiContext,
    access: AccessCheck<'_>,
    change: MemberChange,
) -> Result<(), MembershipError> {
    if api.handle.shared().api() != ClusterApi::V3 {
        return Err(MembershipError::NotCapable);
    }
    let memory = access.confirm(api, encoded_len(&change)).await?;
    if matches!(change, MemberChange::Add { stays_learner: true, .. })
        && api.max_learners.is_some_and(|max| learners(api) >= max)
    {
        return Err(MemberRefusal::TooManyLearners.into());
    }
    Ok(api.change_members(change, memory).await??)
}

/// Returns the number of learners that wait for promotion.
fn learners(api: &ApiContext) -> usize {
    let machine = api.handle.shared().machine.read();
    machine
        .membership
        .members()
        .filter(|member| machine.member_state(member.id) == Some(MembershipState::Learner))
        .count()
}

/// Waits until the view of the members and of Raft's configuration satisfies `is_settled`.
async fn wait_for_config(
    api: &ApiContext,
    is_settled: impl Fn(&MemberView) -> bool,
) -> Result<(), MembershipError> {
    let mut members = api.handle.shared().members.subscribe();
    // Once this member has been removed, it receives no more updates.
    let settled = members.wait_for(|view| view.removed_by.is_some() || is_settled(view));
    match tokio::time::timeout(api.handle.timeout(), settled).await {
        Ok(_) => Ok(()),
        Err(_) => Err(ApiError::raft("etcdserver: request timed out").into()),
    }
}

/// Returns whether this member and the voters that it is connected to still form a quorum after `id` is
/// removed.
fn keeps_quorum(api: &ApiContext, id: u64) -> bool {
    let shared = api.handle.shared();
    let connected: BTreeSet<u64> =
        api.peers.stats().into_iter().filter(|(_, stats)| stats.is_connected()).map(|(id, _)| id).collect();
    let view = shared.members.borrow();
    if !view.voters.voters.contains(&id) {
        return true;
    }
    let others: Vec<u64> = view.voters.voters.iter().copied().filter(|other| *other != id).collect();
    let active =
        others.iter().filter(|other| **other == shared.member_id || connected.contains(other)).count();
    // The state machine refuses to remove the last voter, so that case passes here.
    others.is_empty() || active > others.len() / 2
}

/// Validates peer URLs and returns them sorted and deduplicated, as the member list stores them.
fn check_urls(peer_urls: &[String]) -> Result<Vec<String>, MembershipError> {
    if peer_urls.is_empty() {
        return Err(MembershipError::Urls("no valid URLs given".to_owned()));
    }
    let check = |url: &String| Url::parse(url.trim()).map(|url| url.text().to_owned());
    let urls: Result<BTreeSet<String>, _> = peer_urls.iter().map(check).collect();
    urls.map(|urls| urls.into_iter().collect()).map_err(|error| MembershipError::Urls(error.to_string()))
}
