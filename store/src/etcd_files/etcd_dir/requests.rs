//! Decodes an entry of etcd's log into its effect on the keys.

use prost::Message;

use super::members::ConfChange;
use super::v3::{EtcdHeader, EtcdV3Op, EtcdV3Request};
use super::wal::WalEntry;
use crate::keyspace::v2::{Tree, TreeOp};

/// The limit to pass to `Tree::expire`. etcd deletes all expired keys in one step, so there is no limit.
const NO_LIMIT: usize = usize::MAX;

/// A request of the v2 API (`etcdserverpb.Request`). Paths and values are bytes, because clients may send
/// invalid UTF-8.
#[derive(Clone, PartialEq, Message)]
struct EtcdV2Request {
    #[prost(string, tag = "2")]
    method: String,
    #[prost(bytes = "vec", tag = "3")]
    path: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    value: Vec<u8>,
    #[prost(bool, tag = "5")]
    dir: bool,
    #[prost(bytes = "vec", tag = "6")]
    prev_value: Vec<u8>,
    #[prost(uint64, tag = "7")]
    prev_index: u64,
    #[prost(bool, optional, tag = "8")]
    prev_exist: Option<bool>,
    #[prost(int64, tag = "9")]
    expires_ns: i64,
    #[prost(bool, tag = "12")]
    recursive: bool,
    #[prost(int64, tag = "15")]
    time_ns: i64,
    #[prost(bool, optional, tag = "17")]
    refresh: Option<bool>,
}

/// The relevant fields of `etcdserverpb.InternalRaftRequest`, which wraps a request of either API.
#[derive(Clone, PartialEq, Message)]
struct InternalRaftRequest {
    #[prost(message, optional, tag = "2")]
    v2: Option<EtcdV2Request>,
    #[prost(message, optional, tag = "100")]
    header: Option<EtcdHeader>,
    #[prost(
        oneof = "EtcdV3Op",
        tags = "4, 5, 6, 7, 8, 9, 10, 1000, 1011, 1100, 1101, 1103, 1104, 1105, 1200, 1201, 1203, 1204"
    )]
    operation: Option<EtcdV3Op>,
}

/// The decoded content of a log entry.
pub(super) enum EntryContent {
    V2(Vec<TreeChange>),
    V3(EtcdV3Request),
    Nothing,
}

/// The effect of a log entry on the v2 tree.
#[derive(Debug, PartialEq)]
pub(super) enum TreeChange {
    Change(TreeOp),
    /// Removes all keys that have expired by this time.
    Expire(i64),
    Members(ConfChange),
}

impl TreeChange {
    /// Applies the change. Errors are ignored, because a change that fails here also failed in etcd.
    pub(super) fn apply(self, tree: &mut Tree) {
        match self {
            TreeChange::Change(op) => drop(tree.apply(&op)),
            TreeChange::Expire(now_ns) => drop(tree.expire(now_ns, NO_LIMIT)),
            TreeChange::Members(change) => change.apply(tree),
        }
    }
}

pub(super) fn read(entry: &WalEntry) -> EntryContent {
    if entry.data.is_empty() {
        return EntryContent::Nothing;
    }
    if entry.kind != 0 {
        return ConfChange::decode(&*entry.data)
            .map_or(EntryContent::Nothing, |change| EntryContent::V2(vec![TreeChange::Members(change)]));
    }
    let Ok(request) = InternalRaftRequest::decode(&*entry.data) else {
        // etcd 2 logged the request without the `InternalRaftRequest` wrapper.
        return EtcdV2Request::decode(&*entry.data).map_or(EntryContent::Nothing, decode_v2);
    };
    let InternalRaftRequest { v2, header, operation } = request;
    if let Some(request) = v2 {
        return decode_v2(request);
    }
    let header = header.unwrap_or_default();
    operation.map_or(EntryContent::Nothing, |operation| {
        EntryContent::V3(EtcdV3Request { index: entry.index, header, operation })
    })
}

fn decode_v2(request: EtcdV2Request) -> EntryContent {
    let EtcdV2Request {
        method,
        path,
        value,
        dir,
        prev_value,
        prev_index,
        prev_exist,
        expires_ns,
        recursive,
        time_ns,
        refresh,
    } = request;
    // etcd also returns replacement characters for invalid UTF-8.
    let [path, value, prev_value] =
        [path, value, prev_value].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    let expires_ns = Some(expires_ns).filter(|ns| *ns != 0);
    let refresh = refresh.unwrap_or_default();
    let prev_index = Some(prev_index).filter(|index| *index > 0);
    let prev_value = Some(prev_value).filter(|value| !value.is_empty());
    let is_conditional = prev_index.is_some() || prev_value.is_some();
    let op = match method.as_str() {
        "POST" => TreeOp::Create { path, dir, value, expires_ns, in_order: true },
        "PUT" if prev_exist == Some(false) => {
            TreeOp::Create { path, dir, value, expires_ns, in_order: false }
        }
        "PUT" if is_conditional => {
            TreeOp::CompareAndSwap { path, prev_value, prev_index, value, expires_ns, refresh }
        }
        "PUT" if prev_exist == Some(true) => TreeOp::Update { path, value, expires_ns, refresh },
        "PUT" => TreeOp::Set { path, dir, value, expires_ns, refresh },
        "DELETE" if is_conditional => TreeOp::CompareAndDelete { path, prev_value, prev_index },
        "DELETE" => TreeOp::Delete { path, dir, recursive },
        "SYNC" => return EntryContent::V2(vec![TreeChange::Expire(time_ns)]),
        _ => return EntryContent::Nothing,
    };
    EntryContent::V2(vec![TreeChange::Change(op)])
}
