//! The v2 API's responses, and the options of requests.

use serde::Deserialize;

/// A response of the keys API (docs/reference/etcd-v2.md, "Responses").
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Response {
    /// `get`, `set`, `create`, `update`, `delete`, `expire`, `compareAndSwap` or `compareAndDelete`.
    pub action: String,
    /// The node that was read or changed.
    pub node: Option<Node>,
    /// The node as it was before a change.
    pub prev_node: Option<Node>,
    /// `X-Etcd-Index`: the store's index when it answered. A watch resumes from here plus one.
    pub etcd_index: u64,
    /// `X-Raft-Index` of the answering member.
    pub raft_index: u64,
    /// `X-Etcd-Cluster-Id`, empty when not sent.
    pub cluster_id: String,
}

/// A file or directory of the v2 keyspace.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Node {
    /// The full path; empty for the root.
    pub key: String,
    /// A file's value; absent on directories and on deleted or expired nodes.
    pub value: Option<String>,
    /// Whether it is a directory.
    pub dir: bool,
    /// When it expires, RFC 3339 in UTC; absent for permanent nodes.
    pub expiration: Option<String>,
    /// Seconds left, rounded up, by the answering member's clock.
    pub ttl: Option<i64>,
    /// A directory's children, in no order unless `sorted` was asked for.
    pub nodes: Vec<Node>,
    /// The index of the last change.
    pub modified_index: u64,
    /// The index of its creation.
    pub created_index: u64,
}

/// A member of the cluster (docs/reference/etcd-v2.md, "Members").
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Member {
    /// The member ID in lower-case hexadecimal, without padding.
    pub id: String,
    /// The member's name. It is empty until the member has started once.
    pub name: String,
    /// The URLs at which other members reach this member.
    #[serde(rename = "peerURLs", deserialize_with = "null_as_empty")]
    pub peer_urls: Vec<String>,
    /// The URLs that the member advertises to clients.
    #[serde(rename = "clientURLs", deserialize_with = "null_as_empty")]
    pub client_urls: Vec<String>,
}

/// Options of [`Client::get`](super::Client::get).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GetOptions {
    /// Return the whole subtree rather than one level.
    pub recursive: bool,
    /// Sort every level by key.
    pub sorted: bool,
    /// Read through consensus rather than from the answering member.
    pub quorum: bool,
}

/// Options of [`Client::put`](super::Client::put). The default sets an empty value without a TTL.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PutOptions {
    /// The value; `None` sends none, which the store takes as the empty string.
    pub value: Option<String>,
    /// Create or update a directory.
    pub dir: bool,
    /// The TTL in seconds, if any. With a TTL of zero, the node expires immediately.
    pub ttl: Option<u64>,
    /// Send an empty `ttl=`, which removes the TTL from an existing node. It is ignored unless `ttl` is
    /// `None`.
    pub ttl_empty: bool,
    /// Write only if the key exists (`true`, an update) or only if it does not (`false`, a create).
    pub prev_exist: Option<bool>,
    /// Write only if the current value equals this one.
    pub prev_value: Option<String>,
    /// Write only if the current modified index equals this one.
    pub prev_index: Option<u64>,
    /// Refresh the TTL without changing the value or notifying watchers.
    pub refresh: bool,
}

impl PutOptions {
    /// Returns whether the write has a precondition, so that a retry could fail because the first attempt
    /// succeeded.
    pub(super) fn is_conditional(&self) -> bool {
        self.prev_exist.is_some() || self.prev_value.is_some() || self.prev_index.is_some()
    }
}

/// Options of [`Client::delete`](super::Client::delete).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeleteOptions {
    /// Allow deleting an empty directory.
    pub dir: bool,
    /// Delete a directory with everything below it.
    pub recursive: bool,
    /// Delete only if the current value equals this one.
    pub prev_value: Option<String>,
    /// Delete only if the current modified index equals this one.
    pub prev_index: Option<u64>,
}

/// The body of a keys API response.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct KeysBody {
    pub(super) action: String,
    pub(super) node: Option<Node>,
    pub(super) prev_node: Option<Node>,
}

/// The body of a v2 error.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct V2ErrorBody {
    pub(super) error_code: u32,
    #[serde(default)]
    pub(super) message: String,
    #[serde(default)]
    pub(super) cause: String,
    #[serde(default)]
    pub(super) index: u64,
}

/// The body of an error of the members, stats and auth endpoints.
#[derive(Deserialize)]
pub(super) struct PlainError {
    pub(super) message: String,
}

/// The body of `GET /v2/members`.
#[derive(Deserialize)]
pub(super) struct MemberList {
    #[serde(deserialize_with = "null_as_empty")]
    pub(super) members: Vec<Member>,
}

/// The body of `GET /version`.
#[derive(Deserialize)]
pub(super) struct VersionBody {
    pub(super) etcdserver: String,
}

/// The identity and status of the server at a URL.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Identity {
    /// The member's id, as in the list of members; `None` if the server does not report it.
    pub member: Option<String>,
    /// The server's clock when it answered, as in the HTTP header `Date`.
    pub date: Option<String>,
    /// The server's peer certificate, in DER. etcd does not report it.
    pub peer_certificate: Option<Vec<u8>>,
    /// The member's disk write latency in milliseconds. etcd does not report it.
    pub save_time_ms: Option<u64>,
    /// The memory of the member's data. etcd does not report it.
    pub data_memory: Option<DataMemory>,
}

/// The memory that a member's data takes, and the size at which it refuses writes that add to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DataMemory {
    /// The estimated memory of the keys, their history and the leases.
    pub used_bytes: u64,
    /// The limit, which follows from the member's memory.
    pub limit_bytes: u64,
}

/// The part of `GET /v2/stats/self` that is read.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct SelfStats {
    pub(super) id: String,
    pub(super) peer_certificate: String,
}

/// A server's health report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Health {
    /// Whether it is healthy.
    pub healthy: bool,
    /// The problem with this or another member (etcd 3.5). It is empty if the server reports none.
    pub reason: String,
    /// The individual problems, if the server lists them as Weft's store does. Otherwise `reason` is the only
    /// entry.
    pub alarms: Vec<Alarm>,
}

/// A problem with a member, as reported by a server.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub struct Alarm {
    /// The affected member's ID, as in the list of members. It is empty if not reported.
    pub member: String,
    /// The alarm type, such as `CORRUPT`. It is empty if not reported.
    pub alarm: String,
    /// The description of the problem.
    pub text: String,
}

/// The body of `GET /health`. Its `health` field is a string up to etcd 3.5, and a boolean in other servers.
#[derive(Deserialize)]
pub(super) struct HealthBody {
    health: serde_json::Value,
    #[serde(default)]
    reason: String,
    #[serde(default)]
    alarms: Vec<Alarm>,
}

impl From<HealthBody> for Health {
    fn from(body: HealthBody) -> Health {
        let healthy = body.health == serde_json::Value::Bool(true) || body.health == "true";
        let HealthBody { reason, mut alarms, .. } = body;
        if alarms.is_empty() && !reason.is_empty() {
            let (member, alarm) = Default::default();
            alarms.push(Alarm { member, alarm, text: reason.clone() });
        }
        Health { healthy, reason, alarms }
    }
}

/// Go writes an empty list as `null`.
fn null_as_empty<'de, D, T>(input: D) -> Result<Vec<T>, D::Error>
where
    D: serde::Deserializer<'de>,
    T: Deserialize<'de>,
{
    Ok(Option::deserialize(input)?.unwrap_or_default())
}
