//! The members of the cluster as replicated state: ids, names and URLs.
//!
//! Ids are computed as etcd computes them, so the same `--initial-cluster` gives the same ids
//! (docs/reference/etcd-v2.md, "IDs").

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use serde::{Deserialize, Serialize};
use sha1::{Digest, Sha1};

use crate::state_machine::voters::Voters;
use crate::wire::json;

/// A member as the API shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub id: u64,
    /// The member's name, which is empty until its first start.
    pub name: String,
    /// The URLs at which other members reach it, sorted.
    pub peer_urls: Vec<String>,
    /// The URLs at which clients reach it; empty until it has started.
    pub client_urls: Vec<String>,
}

impl Member {
    /// Creates a member of a new cluster. Its ID is derived from its peer URLs and the cluster token.
    pub fn bootstrap(name: &str, peer_urls: &[String], token: &str) -> Member {
        let mut peer_urls = peer_urls.to_vec();
        peer_urls.sort();
        Member { id: member_id(&peer_urls, token), name: name.to_owned(), peer_urls, client_urls: Vec::new() }
    }

    /// Appends the member's JSON, in the format of `/v2/members`.
    pub fn write_json(&self, out: &mut String) {
        let _ = write!(out, "{{\"id\":\"{:x}\",\"name\":", self.id);
        json::write_lossy_string(out, &self.name);
        out.push_str(",\"peerURLs\":");
        json::write_strings(out, self.peer_urls.iter().map(String::as_str));
        out.push_str(",\"clientURLs\":");
        json::write_strings(out, self.client_urls.iter().map(String::as_str));
        out.push('}');
    }

    /// Returns the JSON that etcd stores in the tree when a member joins. `stays_learner` marks it as a
    /// non-voting member.
    pub fn raft_attributes(&self, stays_learner: bool) -> String {
        let mut out = "{\"peerURLs\":".to_owned();
        json::write_strings(&mut out, self.peer_urls.iter().map(String::as_str));
        out.push_str(if stays_learner { ",\"isLearner\":true}" } else { "}" });
        out
    }

    /// The JSON that etcd stores in the tree when a member publishes itself.
    pub fn attributes(&self) -> String {
        let mut out = "{\"name\":".to_owned();
        json::write_lossy_string(&mut out, &self.name);
        out.push_str(",\"clientURLs\":");
        json::write_strings(&mut out, self.client_urls.iter().map(String::as_str));
        out.push('}');
        out
    }
}

/// A member's present and desired role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MembershipState {
    Voter,
    /// A learner that is promoted as soon as it has caught up.
    Joining,
    /// A learner that stays one until a client promotes it.
    Learner,
    /// Removed, but still in raft's configuration.
    Leaving,
}

/// Returns the ID of a member that joins a running cluster. As in etcd, the time replaces the cluster token
/// in the hash.
pub fn joining_id(sorted_peer_urls: &[String], unix_s: u64) -> u64 {
    member_id(sorted_peer_urls, &unix_s.to_string())
}

/// Returns the ID of a cluster that these members start without any data.
pub fn empty_cluster_id(members: impl IntoIterator<Item = u64>) -> u64 {
    let mut sha = Sha1::new();
    for id in BTreeSet::from_iter(members) {
        sha.update(id.to_be_bytes());
    }
    first_u64(&sha.finalize())
}

/// The first eight bytes of the SHA-1 of the sorted peer URLs and the token.
fn member_id(sorted_peer_urls: &[String], token: &str) -> u64 {
    let mut sha = Sha1::new();
    for url in sorted_peer_urls {
        sha.update(url.as_bytes());
    }
    sha.update(token.as_bytes());
    first_u64(&sha.finalize())
}

fn first_u64(digest: &[u8]) -> u64 {
    digest.iter().take(8).fold(0, |id, &byte| id << 8 | u64::from(byte))
}

/// The cluster version in a data directory that predates the v3 API. The first leader raises it.
const V2_VERSION: &str = "3.2.0";

/// The APIs that all members can serve, according to the cluster version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ClusterApi {
    /// The members have not agreed on a version yet.
    #[default]
    Undecided,
    /// Only v2.
    V2,
    /// v2 and v3.
    V3,
}

/// The members of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// The id of the cluster, computed from its first members, and from its first data if it was restored.
    pub cluster_id: u64,
    /// The cluster version that all members have agreed on; empty until then.
    pub version: String,
    members: BTreeMap<u64, Member>,
    /// The Raft configuration, which determines the voters and learners.
    pub voters: Voters,
}

impl Membership {
    /// Creates the membership of a new cluster, in which all members vote.
    pub fn bootstrap(members: Vec<Member>) -> Membership {
        let members: BTreeMap<u64, Member> = members.into_iter().map(|member| (member.id, member)).collect();
        let cluster_id = empty_cluster_id(members.keys().copied());
        let voters = Voters::from(members.keys().copied().collect::<Vec<_>>());
        Membership { cluster_id, version: String::new(), members, voters }
    }

    /// Returns the APIs that all members can serve.
    pub fn api(&self) -> ClusterApi {
        match self.version.as_str() {
            "" => ClusterApi::Undecided,
            V2_VERSION => ClusterApi::V2,
            _ => ClusterApi::V3,
        }
    }

    /// Creates the provisional membership of a joining member, which has not received any replicated state
    /// yet.
    pub fn for_joining_member(cluster_id: u64, members: Vec<Member>) -> Membership {
        let members = members.into_iter().map(|member| (member.id, member)).collect();
        Membership { cluster_id, version: String::new(), members, voters: Voters::default() }
    }

    /// The members in order of their ids.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.members.values()
    }

    /// The ids, in order.
    pub fn ids(&self) -> Vec<u64> {
        self.members.keys().copied().collect()
    }

    pub fn member(&self, id: u64) -> Option<&Member> {
        self.members.get(&id)
    }

    /// Adds a member to the list.
    pub(crate) fn insert(&mut self, member: Member) {
        self.members.insert(member.id, member);
    }

    /// Takes a member out of the list.
    pub(crate) fn remove(&mut self, id: u64) {
        self.members.remove(&id);
    }

    /// Sets the peer URLs of a member. Returns `None` if there is no such member.
    pub(crate) fn set_peer_urls(&mut self, id: u64, peer_urls: Vec<String>) -> Option<&Member> {
        let member = self.members.get_mut(&id)?;
        member.peer_urls = peer_urls;
        Some(member)
    }

    /// Sets the name and client URLs that a member publishes. Returns `None` if there is no such member.
    pub fn publish(&mut self, id: u64, name: String, client_urls: Vec<String>) -> Option<&Member> {
        let member = self.members.get_mut(&id)?;
        member.name = name;
        member.client_urls = client_urls;
        Some(member)
    }

    /// All client URLs, sorted, as `/v2/machines` shows them.
    pub fn client_urls(&self) -> Vec<&str> {
        let mut urls: Vec<&str> =
            self.members().flat_map(|member| member.client_urls.iter().map(String::as_str)).collect();
        urls.sort_unstable();
        urls
    }

    /// The body of `/v2/members`.
    pub fn list_json(&self) -> String {
        let mut out = "{\"members\":[".to_owned();
        for (at, member) in self.members().enumerate() {
            if at > 0 {
                out.push(',');
            }
            member.write_json(&mut out);
        }
        out.push_str("]}");
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(url: &str, token: &str) -> Member {
        Member::bootstrap("n", &[url.to_owned()], token)
    }

    /// The examples were computed by etcd 3.2.12.
    #[test]
    fn ids_are_the_same_as_etcds() {
        for (url, member_id, cluster_id) in [
            ("http://localhost:2380", 0x8e9e_05c5_2164_694d, 0xcdf8_1819_4e3a_8c32),
            ("http://127.0.0.1:12380", 0xddd6_7b31_2462_fd7b, 0xa7ef_944b_9571_1739),
        ] {
            let member = member(url, "etcd-cluster");
            assert_eq!(member.id, member_id);
            assert_eq!(Membership::bootstrap(vec![member]).cluster_id, cluster_id);
        }
        let three = ["http://127.0.0.1:22380", "http://127.0.0.1:22381", "http://127.0.0.1:22382"];
        let cluster = Membership::bootstrap(three.iter().map(|url| member(url, "tok")).collect());
        assert_eq!(cluster.cluster_id, 0xfb5c_d0b1_599e_ebf2);
        assert_eq!(cluster.ids(), [0x117b_9266_988c_4966, 0x592b_2cf6_57ae_2dd6, 0x9c99_ab69_c687_06e2]);
    }

    #[test]
    fn ids_are_shown_without_padding_and_unstarted_members_are_empty() {
        let member = Member {
            id: 0x0628_1700,
            name: String::new(),
            peer_urls: vec!["http://h:1".into()],
            client_urls: vec![],
        };
        let mut out = String::new();
        member.write_json(&mut out);
        assert_eq!(out, r#"{"id":"6281700","name":"","peerURLs":["http://h:1"],"clientURLs":[]}"#);
    }
}
