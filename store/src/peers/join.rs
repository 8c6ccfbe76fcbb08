//! Fetches the member list from a running cluster, for a new member (`--initial-cluster-state=existing`) or a
//! proxy. A new member takes the ID of the entry that has its peer URLs, which an operator must have added
//! beforehand.

use std::time::Duration;

use pki::identity::Revocation;
use serde::{Deserialize, Serialize};

use super::REDIAL_DELAY;
use super::dial::{Dialler, LinkError, dial};
use super::frames::read_frame;
use crate::config::{Config, Url};
use crate::logging::throttle::{Admitted, LogThrottle};
use crate::net::peer_urls;
use crate::os::clock::now;
use crate::state_machine::Machine;
use crate::state_machine::membership::Member;
use crate::wire::peer::{LinkPurpose, PeerFrameKind};

/// How long to retry while the member lists do not include this member, because those lists may lag behind.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The list of members, as it is sent to a new member or a proxy.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct MemberListResponse {
    pub(super) cluster: u64,
    pub(crate) members: Vec<Member>,
    /// The log index at which the list was current.
    pub(super) applied: u64,
    /// The revoked certificates, which a proxy needs.
    pub(crate) revoked: Vec<Revocation>,
}

impl MemberListResponse {
    pub(super) fn new(machine: &Machine, revoked: Vec<Revocation>) -> MemberListResponse {
        MemberListResponse {
            cluster: machine.membership.cluster_id,
            members: machine.membership.members().cloned().collect(),
            applied: machine.applied.index,
            revoked,
        }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("strings and numbers always serialize to JSON")
    }
}

/// The cluster that this member has joined, before it has received the cluster's state.
#[derive(Debug)]
pub struct JoinedCluster {
    pub cluster: u64,
    /// This member's ID.
    pub me: u64,
    pub members: Vec<Member>,
}

/// Why a member cannot join.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// This member has not been added to the cluster.
    #[error(
        "--initial-cluster-state=existing: no member of the cluster has the peer URLs {urls} (reported by \
         {by}); add this member first, with `cli member add {name} --peer-urls={urls}`"
    )]
    NotAdded {
        name: String,
        /// This member's peer URLs.
        urls: String,
        /// The URL of the member that sent the member list.
        by: Url,
    },
    /// This member has run before, and has lost its data.
    #[error(
        "--initial-cluster-state=existing: member {id:x} with the peer URLs {urls} has run before, but the \
         data directory is empty. It must not rejoin under its old id: it has forgotten its votes and the \
         entries that it acknowledged. If its latest data directory still exists, start with that; \
         otherwise run `cli member replace {id:x} --peer-url {urls}`"
    )]
    AlreadyBootstrapped {
        id: u64,
        /// This member's peer URLs.
        urls: String,
    },
    /// `--initial-cluster` names no other member.
    #[error(
        "--initial-cluster-state=existing: --initial-cluster must name a running member of the cluster as \
         well"
    )]
    NoOtherMember,
}

/// Requests the member list from the members in `--initial-cluster`, until a list includes this member.
///
/// # Errors
/// Returns [`JoinError`]; the member must exit.
pub async fn join(config: &Config, dialler: &Dialler) -> Result<JoinedCluster, JoinError> {
    let own_urls: Vec<&str> = config.own_peer_urls().iter().map(Url::text).collect();
    let others: Vec<Url> = config
        .initial_cluster
        .values()
        .flatten()
        .filter(|url| !own_urls.contains(&url.text()))
        .cloned()
        .collect();
    if others.is_empty() {
        return Err(JoinError::NoOtherMember);
    }
    let mut log_throttle = LogThrottle::new();
    let mut unknown_since = None;
    loop {
        for url in &others {
            match request_members(url, dialler).await {
                Ok(response) => match find_member(&response, config.own_peer_urls()).await {
                    Some(member) if member.name.is_empty() => {
                        return Ok(JoinedCluster {
                            cluster: response.cluster,
                            me: member.id,
                            members: response.members,
                        });
                    }
                    Some(member) => {
                        return Err(JoinError::AlreadyBootstrapped {
                            id: member.id,
                            urls: own_urls.join(","),
                        });
                    }
                    None if now() - *unknown_since.get_or_insert_with(now) > TIMEOUT => {
                        let name = config.name.clone();
                        let urls = own_urls.join(",");
                        return Err(JoinError::NotAdded { name, urls, by: url.clone() });
                    }
                    None => {}
                },
                Err(error) => {
                    if let Some(Admitted { held_back }) =
                        log_throttle.admit(now(), &url.text(), &error.to_string())
                    {
                        tracing::warn!(%url, %error, held_back, "cannot fetch the member list from a peer");
                    }
                }
            }
        }
        tokio::time::sleep(REDIAL_DELAY).await;
    }
}

/// Fetches the member list from the first of `urls` that responds. Returns `None` if none responds.
pub(crate) async fn members(
    urls: &[Url],
    dialler: &Dialler,
    log_throttle: &mut LogThrottle<String>,
) -> Option<MemberListResponse> {
    for url in urls {
        match request_members(url, dialler).await {
            Ok(response) => return Some(response),
            Err(error) => {
                if log_throttle.admit(now(), &url.text().to_owned(), &error.to_string()).is_some() {
                    tracing::warn!(%url, %error, "cannot fetch the member list; trying again");
                }
            }
        }
    }
    None
}

pub(super) async fn request_members(url: &Url, dialler: &Dialler) -> Result<MemberListResponse, LinkError> {
    let dialled = dial(0, std::slice::from_ref(url), dialler, LinkPurpose::Join).await;
    let (mut stream, _) = dialled.map_err(|(_, error)| error)?;
    match read_frame(&mut stream).await? {
        Some((PeerFrameKind::Members, body)) => serde_json::from_slice(&body)
            .map_err(|error| LinkError::Io(format!("invalid member list: {error}"))),
        _ => Err(LinkError::Refused("the peer did not send the member list")),
    }
}

/// Returns the member with exactly the peer URLs `urls`, which must be sorted, or else the member whose URLs
/// resolve to the same addresses.
async fn find_member<'a>(response: &'a MemberListResponse, urls: &[Url]) -> Option<&'a Member> {
    let urls_of = |member: &Member| {
        let mut member_urls: Vec<Url> =
            member.peer_urls.iter().filter_map(|url| Url::parse(url).ok()).collect();
        member_urls.sort_by(|a, b| a.text().cmp(b.text()));
        member_urls
    };
    if let Some(member) = response.members.iter().find(|member| urls_of(member) == urls) {
        return Some(member);
    }
    for member in &response.members {
        // The host name of a member that is down may not resolve.
        if peer_urls::are_same(&urls_of(member), urls).await.unwrap_or(false) {
            return Some(member);
        }
    }
    None
}
