//! Replays a membership change from etcd's log in the v2 keyspace, where etcd stores its members.
//!
//! The log also contains changes that etcd rejected. They must be skipped, because they would advance the v2
//! index, from which later in-order keys get their names.

use std::collections::BTreeSet;

use prost::Message;
use serde::{Deserialize, Serialize};

use super::ConfState;
use crate::keyspace::v2::{Tree, TreeOp};

const MEMBERS: &str = "/0/members";
const ATTRIBUTES: &str = "raftAttributes";
// The values of `raftpb.ConfChangeType` that remove and update a member. The others add one.
const REMOVE: i32 = 1;
const UPDATE: i32 = 2;

/// A membership change (`raftpb.ConfChange`).
#[derive(Clone, PartialEq, Message)]
pub(super) struct ConfChange {
    #[prost(int32, tag = "2")]
    pub(super) kind: i32,
    #[prost(uint64, tag = "3")]
    pub(super) node: u64,
    /// The member, as JSON. A removal has none.
    #[prost(bytes = "vec", tag = "4")]
    pub(super) member: Vec<u8>,
}

/// The description of a member in a membership change. The keyspace stores the same fields, except
/// `is_promote`.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
struct EtcdMember {
    /// `null` in a promotion.
    #[serde(rename = "peerURLs")]
    peer_urls: Option<Vec<String>>,
    is_learner: bool,
    /// Whether the change promotes an existing learner.
    #[serde(skip_serializing)]
    is_promote: bool,
}

impl EtcdMember {
    fn read(json: &[u8]) -> EtcdMember {
        serde_json::from_slice(json).unwrap_or_default()
    }

    fn shares_url(&self, other: &EtcdMember) -> bool {
        let others = other.peer_urls.as_deref().unwrap_or_default();
        self.peer_urls.iter().flatten().any(|url| others.contains(url))
    }
}

/// Returns the members in `tree`, each with its hexadecimal ID.
fn members(tree: &Tree) -> Vec<(String, EtcdMember)> {
    let Ok(members) = tree.get(MEMBERS, true) else { return Vec::new() };
    let mut found = Vec::new();
    for (id, member) in members.listing().children() {
        let attributes = member.children().find(|(name, _)| *name == ATTRIBUTES);
        if let Some(json) = attributes.and_then(|(_, attributes)| attributes.node.value()) {
            found.push((id.to_owned(), EtcdMember::read(json.as_bytes())));
        }
    }
    found
}

/// Returns the IDs of the members in `tree` that vote.
pub(super) fn voters(tree: &Tree) -> BTreeSet<u64> {
    let voters = members(tree).into_iter().filter(|(_, member)| !member.is_learner);
    voters.filter_map(|(id, _)| u64::from_str_radix(&id, 16).ok()).collect()
}

/// Adds the members of a snapshot that has no v2 keyspace. Their URLs are unknown.
pub(super) fn add_all(tree: &mut Tree, members: &ConfState) {
    for (ids, is_learner) in [(&members.voters, false), (&members.learners, true)] {
        let member = EtcdMember { is_learner, ..EtcdMember::default() };
        for id in ids {
            let path = format!("{MEMBERS}/{id:x}/{ATTRIBUTES}");
            let value = serde_json::to_string(&member).unwrap_or_default();
            drop(tree.apply(&TreeOp::Create { path, dir: false, value, expires_ns: None, in_order: false }));
        }
    }
}

impl ConfChange {
    /// Applies the change to `tree`, unless etcd rejected it.
    pub(super) fn apply(&self, tree: &mut Tree) {
        let id = format!("{:x}", self.node);
        let removed = format!("/0/removed_members/{id}");
        if tree.get(&removed, false).is_ok() {
            return;
        }
        let members = members(tree);
        let old = members.iter().find(|(other, _)| *other == id).map(|(_, member)| member);
        let new = EtcdMember::read(&self.member);
        let url_in_use = members.iter().any(|(other, member)| *other != id && new.shares_url(member));
        // etcd allows one learner at a time.
        let exceeds_learner_limit = new.is_learner && members.iter().any(|(_, member)| member.is_learner);

        let is_add = ![REMOVE, UPDATE].contains(&self.kind);
        let path = format!("{MEMBERS}/{id}/{ATTRIBUTES}");
        let value = |member: &EtcdMember| serde_json::to_string(member).unwrap_or_default();
        let create =
            |path, value| TreeOp::Create { path, dir: false, value, expires_ns: None, in_order: false };
        let update = |path, value| TreeOp::Update { path, value, expires_ns: None, refresh: false };
        let steps = match (self.kind, old) {
            (REMOVE, Some(_)) => vec![
                TreeOp::Delete { path: format!("{MEMBERS}/{id}"), dir: true, recursive: true },
                create(removed, String::new()),
            ],
            (UPDATE, Some(_)) if !url_in_use => vec![update(path, value(&new))],
            (_, Some(old)) if is_add && new.is_promote && old.is_learner => {
                vec![update(
                    path,
                    value(&EtcdMember { peer_urls: old.peer_urls.clone(), ..EtcdMember::default() }),
                )]
            }
            (_, None) if is_add && !new.is_promote && !url_in_use && !exceeds_learner_limit => {
                vec![create(path, value(&new))]
            }
            _ => Vec::new(),
        };
        for step in steps {
            drop(tree.apply(&step));
        }
    }
}
