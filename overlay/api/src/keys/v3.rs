//! Implements [`Keys`](super::Keys), the overlay's access to the store, on etcd's v3 API. Results are
//! converted to v2 responses and errors. Keys, values and leases are compatible with flannel 0.18 and later.
//!
//! Each key with a TTL is attached to its own v3 lease. As in flannel, writing the key again attaches it to
//! a new lease, and the previous lease expires without keys.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use store_client::v3::{
    Client, Watch,
    proto::{
        etcdserverpb::{
            Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
            PutRequest, RangeRequest, RequestOp, ResponseHeader, ResponseOp, TxnRequest, WatchCreateRequest,
            compare::{CompareTarget, TargetUnion},
            request_op::Request,
            response_op,
        },
        mvccpb::{Event, KeyValue, event::EventType},
    },
};
use store_client::{ClientError, Node, Response};

use super::Condition;
use crate::wire::lease::TTL_S;

/// The maximum number of concurrent requests for lease TTLs.
const MAX_CONCURRENT_TTL_REQUESTS: usize = 64;
const TTL_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn get(client: &Client, key: &str) -> Result<Response, ClientError> {
    let request = RangeRequest { key: bytes(key), ..RangeRequest::default() };
    let reply = client.range(request).await?;
    let index = index(reply.header.as_ref());
    let Some(kv) = reply.kvs.into_iter().next() else { return Err(error(100, key, index)) };
    let ttl = if kv.lease == 0 { None } else { Some(seconds_left(client, kv.lease).await?) };
    Ok(Response { node: Some(node(&kv, ttl)), ..response("get", index) })
}

pub(super) async fn list(client: &Client, dir: &str, with_ttls: bool) -> Result<Response, ClientError> {
    // `0` follows `/` in ASCII, so the range covers every key below `dir`.
    let range = RangeRequest {
        key: bytes(&format!("{dir}/")),
        range_end: bytes(&format!("{dir}0")),
        ..RangeRequest::default()
    };
    let reply = client.range(range).await?;
    let index = index(reply.header.as_ref());
    if reply.kvs.is_empty() {
        return Err(error(100, dir, index));
    }
    let ttls = if with_ttls { remaining_ttls(client, &reply.kvs).await } else { BTreeMap::new() };
    let nodes = reply.kvs.iter().map(|kv| {
        let ttl = (kv.lease != 0).then(|| ttls.get(&kv.lease).copied().unwrap_or(FULL_TTL_S));
        node(kv, ttl)
    });
    let nodes = nest(dir, nodes.collect());
    let dir = Node { key: dir.to_owned(), dir: true, nodes, ..Node::default() };
    Ok(Response { node: Some(dir), ..response("get", index) })
}

pub(super) async fn put(
    client: &Client,
    key: &str,
    value: String,
    ttl_s: Option<u64>,
    condition: Condition,
) -> Result<Node, ClientError> {
    let (lease, ttl) = match ttl_s {
        None => (0, None),
        Some(ttl_s) => {
            let ttl = i64::try_from(ttl_s).unwrap_or(i64::MAX);
            let granted = client.lease_grant(LeaseGrantRequest { ttl, id: 0 }).await?;
            (granted.id, Some(granted.ttl))
        }
    };
    let put = PutRequest { key: bytes(key), value: value.into(), lease, ..PutRequest::default() };
    // Read the key back, because a put does not return the create revision.
    let success = vec![op(Request::RequestPut(put)), read_op(key)];
    let written = commit(client, key, condition, success).await;
    // Revoke the lease only if the write was definitely rejected. After any other error the key may have been
    // written, and revoking would delete it.
    if lease != 0
        && written.as_ref().is_err_and(|error| error.api_code().is_some() || error.is_permission_denied())
    {
        let _ = client.lease_revoke(LeaseRevokeRequest { id: lease }).await;
    }
    Ok(written?.map_or_default(|kv| node(&kv, ttl)))
}

/// Renews `lease`, or replaces it if it has expired, and writes the key with it.
pub(super) async fn rewrite(
    client: &Client,
    key: &str,
    value: String,
    ttl_s: u64,
    lease: &AtomicI64,
) -> Result<(), ClientError> {
    let mut id = lease.load(Ordering::Relaxed);
    if id == 0 || !client.lease_keep_alive_once(id).await.is_ok_and(|renewed| renewed.ttl > 0) {
        let ttl = i64::try_from(ttl_s).unwrap_or(i64::MAX);
        id = client.lease_grant(LeaseGrantRequest { ttl, id: 0 }).await?.id;
        lease.store(id, Ordering::Relaxed);
    }
    // A worker certificate permits writes only inside a transaction.
    let put = PutRequest { key: bytes(key), value: value.into(), lease: id, ..PutRequest::default() };
    commit(client, key, Condition::Always, vec![op(Request::RequestPut(put))]).await.map(drop)
}

pub(super) async fn delete(client: &Client, key: &str, index: u64) -> Result<(), ClientError> {
    let request = DeleteRangeRequest { key: bytes(key), ..DeleteRangeRequest::default() };
    let success = vec![op(Request::RequestDeleteRange(request))];
    commit(client, key, Condition::Unchanged(index), success).await.map(drop)
}

pub(super) async fn delete_all(client: &Client, key: &str) -> Result<(), ClientError> {
    let below = (bytes(&format!("{key}/")), bytes(&format!("{key}0")));
    let delete = [(bytes(key), Vec::new().into()), below].map(|(key, range_end)| {
        op(Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false }))
    });
    client.txn(TxnRequest { success: delete.into(), ..TxnRequest::default() }).await.map(drop)
}

/// Runs the `success` operations in a transaction if `condition` holds for the key. Returns the key that the
/// last operation read, if any.
async fn commit(
    client: &Client,
    key: &str,
    condition: Condition,
    success: Vec<RequestOp>,
) -> Result<Option<KeyValue>, ClientError> {
    let equal = |target: CompareTarget, value| Compare {
        target: target.into(),
        target_union: Some(value),
        key: bytes(key),
        ..Compare::default()
    };
    let compare = match condition {
        Condition::Always => vec![],
        Condition::Absent => vec![equal(CompareTarget::Version, TargetUnion::Version(0))],
        Condition::Unchanged(index) => {
            let revision = i64::try_from(index).unwrap_or(i64::MAX);
            vec![equal(CompareTarget::Mod, TargetUnion::ModRevision(revision))]
        }
    };
    let reply = client.txn(TxnRequest { compare, success, failure: vec![read_op(key)] }).await?;
    let last = reply.responses.into_iter().last().and_then(first_key_value);
    if reply.succeeded {
        return Ok(last);
    }
    let index = index(reply.header.as_ref());
    Err(match (condition, last) {
        (Condition::Unchanged(_), None) => error(100, key, index),
        (Condition::Unchanged(_), Some(_)) => error(101, key, index),
        (Condition::Absent | Condition::Always, _) => error(105, key, index),
    })
}

/// A watch over a gRPC stream. It fails over to another member automatically.
#[derive(Debug)]
pub struct StreamedChanges {
    watch: Watch,
    key: String,
    index: u64,
    /// The undelivered changes from the last watch response, which contains all changes of a revision.
    ready: VecDeque<Response>,
}

impl StreamedChanges {
    pub(super) fn new(client: &Client, key: &str, index: u64) -> Self {
        // The range covers the key and everything below it. It also covers siblings such as `key-1`, which
        // `next` filters out.
        let request = WatchCreateRequest {
            key: bytes(key),
            range_end: bytes(&format!("{key}0")),
            start_revision: i64::try_from(index).unwrap_or(i64::MAX).saturating_add(1),
            ..WatchCreateRequest::default()
        };
        Self { watch: client.watch(request), key: key.to_owned(), index, ready: VecDeque::new() }
    }

    pub(super) fn index(&self) -> u64 {
        self.index
    }

    pub(super) async fn next(&mut self) -> Result<Response, ClientError> {
        loop {
            if let Some(change) = self.ready.pop_front() {
                self.index = change.etcd_index;
                return Ok(change);
            }
            let reply = self.watch.next().await?;
            for event in &reply.events {
                let Some(change) = change(event) else { continue };
                let name = change.node.as_ref().and_then(|node| node.key.strip_prefix(&self.key));
                if name.is_some_and(|rest| rest.is_empty() || rest.starts_with('/')) {
                    self.ready.push_back(change);
                }
            }
        }
    }
}

/// Converts a v3 event to a v2 response.
fn change(event: &Event) -> Option<Response> {
    let kv = event.kv.as_ref()?;
    let action = match event.r#type() {
        EventType::Put => "set",
        EventType::Delete => "delete",
    };
    let node = node(kv, (kv.lease != 0).then_some(FULL_TTL_S));
    Some(Response { node: Some(node), ..response(action, unsigned(kv.mod_revision)) })
}

/// The TTL of a new flannel subnet lease. It is reported when the actual TTL is unknown.
const FULL_TTL_S: i64 = TTL_S.cast_signed();

/// Returns the remaining TTLs of the keys' leases by lease ID, omitting those that cannot be fetched within
/// [`TTL_LOOKUP_TIMEOUT`].
async fn remaining_ttls(client: &Client, kvs: &[KeyValue]) -> BTreeMap<i64, i64> {
    let leases: BTreeSet<i64> = kvs.iter().map(|kv| kv.lease).filter(|lease| *lease != 0).collect();
    let requests = leases.into_iter().map(|lease| async move { (lease, seconds_left(client, lease).await) });
    let mut requests = stream::iter(requests).buffer_unordered(MAX_CONCURRENT_TTL_REQUESTS);
    let mut ttls = BTreeMap::new();
    let collect_all = async {
        while let Some((lease, result)) = requests.next().await {
            ttls.extend(result.ok().map(|seconds| (lease, seconds)));
        }
    };
    let _ = tokio::time::timeout(TTL_LOOKUP_TIMEOUT, collect_all).await;
    ttls
}

/// Returns the remaining TTL of a lease, or 0 if it has just expired.
async fn seconds_left(client: &Client, id: i64) -> Result<i64, ClientError> {
    Ok(client.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: false }).await?.ttl.max(0))
}

/// Builds a v2 directory tree from a flat, sorted list of nodes.
fn nest(dir: &str, nodes: Vec<Node>) -> Vec<Node> {
    let mut nested: Vec<Node> = Vec::new();
    for node in nodes {
        let name = node.key.get(dir.len() + 1..).unwrap_or_default();
        let Some((name, _)) = name.split_once('/') else {
            nested.push(node);
            continue;
        };
        let key = format!("{dir}/{name}");
        match nested.last_mut().filter(|last| last.dir && last.key == key) {
            Some(last) => last.nodes.push(node),
            None => nested.push(Node { key, dir: true, nodes: vec![node], ..Node::default() }),
        }
    }
    for node in nested.iter_mut().filter(|node| node.dir) {
        node.nodes = nest(&node.key, std::mem::take(&mut node.nodes));
    }
    // Sort again, because `a-1` sorts before the key `a/1` but after the directory `a`.
    nested.sort_by(|one, other| one.key.cmp(&other.key));
    nested
}

fn node(kv: &KeyValue, ttl: Option<i64>) -> Node {
    Node {
        key: String::from_utf8_lossy(&kv.key).into_owned(),
        // A value that came from a file saved on Windows is stored in its original encoding, so convert it.
        value: Some(weft_common::text::decode_lossy(&kv.value).into_owned()),
        ttl,
        modified_index: unsigned(kv.mod_revision),
        created_index: unsigned(kv.create_revision),
        ..Node::default()
    }
}

fn response(action: &str, etcd_index: u64) -> Response {
    Response { action: action.to_owned(), etcd_index, ..Response::default() }
}

/// Builds the v2 error with this code: 100, 101 or 105.
fn error(code: u32, key: &str, index: u64) -> ClientError {
    let message = match code {
        100 => "Key not found",
        101 => "Compare failed",
        _ => "Key already exists",
    };
    let message = message.to_owned();
    let cause = key.to_owned();
    ClientError::Api { code, message, cause, index, status: 0, endpoint: String::new() }
}

fn op(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

fn read_op(key: &str) -> RequestOp {
    op(Request::RequestRange(RangeRequest { key: bytes(key), ..RangeRequest::default() }))
}

fn first_key_value(response: ResponseOp) -> Option<KeyValue> {
    match response.response? {
        response_op::Response::ResponseRange(range) => range.kvs.into_iter().next(),
        _ => None,
    }
}

fn bytes<T: From<Vec<u8>>>(text: &str) -> T {
    text.as_bytes().to_vec().into()
}

fn index(header: Option<&ResponseHeader>) -> u64 {
    unsigned(header.map_or(0, |header| header.revision))
}

/// Converts a revision, which is always positive, to an index.
fn unsigned(revision: i64) -> u64 {
    u64::try_from(revision).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_put_into_directories() {
        let leaf = |key: &str| Node { key: key.to_owned(), ..Node::default() };
        let nodes = ["/n/config", "/n/mesh/a/1", "/n/mesh/a/2", "/n/mesh/b", "/n/subnets-1", "/n/subnets/x"]
            .map(leaf);
        let nested = nest("/n", nodes.into());
        let keys = |nodes: &[Node]| nodes.iter().map(|node| node.key.clone()).collect::<Vec<_>>();
        assert_eq!(keys(&nested), ["/n/config", "/n/mesh", "/n/subnets", "/n/subnets-1"]);
        assert_eq!(keys(&nested[1].nodes), ["/n/mesh/a", "/n/mesh/b"]);
        assert_eq!(keys(&nested[1].nodes[0].nodes), ["/n/mesh/a/1", "/n/mesh/a/2"]);
    }
}
