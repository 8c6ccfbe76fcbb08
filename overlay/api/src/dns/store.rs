//! Lists and writes [records](super::records) in the v3 keyspace, without interpreting them.

use store_client::ClientError;
use store_client::v3::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use store_client::v3::proto::etcdserverpb::request_op::Request;
use store_client::v3::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use store_client::v3::proto::mvccpb::KeyValue;
use store_client::v3::{Client, end_of_prefix};

use super::records::{Change, Records};

/// The number of records per page of a listing.
const PAGE_SIZE: i64 = 2000;

/// Performs a compare-and-swap on a persistent record. Returns whether the record still had the `stored`
/// value and was changed.
pub async fn replace(
    client: &Client,
    dir: &str,
    change: Change,
    stored: Option<String>,
) -> Result<bool, ClientError> {
    let (target, value) = match stored {
        Some(value) => (CompareTarget::Value, TargetUnion::Value(value.into())),
        None => (CompareTarget::Version, TargetUnion::Version(0)),
    };
    let compare = vec![Compare {
        key: format!("{dir}{}", change.0).into(),
        result: CompareResult::Equal.into(),
        target: target.into(),
        target_union: Some(value),
        ..Compare::default()
    }];
    let success = vec![operation(dir, change, 0)];
    Ok(client.txn(TxnRequest { compare, success, ..TxnRequest::default() }).await?.succeeded)
}

/// Converts a change into a put or delete operation. `lease` is the ID of the v3 lease to attach, or 0 for
/// none.
pub fn operation(dir: &str, (key, value): Change, lease: i64) -> RequestOp {
    let key = format!("{dir}{key}").into();
    let request = match value {
        Some(value) => {
            Request::RequestPut(PutRequest { key, value: value.into(), lease, ..PutRequest::default() })
        }
        None => Request::RequestDeleteRange(DeleteRangeRequest { key, ..DeleteRangeRequest::default() }),
    };
    RequestOp { request: Some(request) }
}

/// Returns all records below `dir`, and the revision at which they were read.
pub async fn list(client: &Client, dir: &str) -> Result<(Records, i64), ClientError> {
    let range_end = end_of_prefix(dir.as_bytes()).into();
    let mut page =
        RangeRequest { key: dir.to_owned().into(), range_end, limit: PAGE_SIZE, ..RangeRequest::default() };
    let mut records = Records::new();
    loop {
        let response = client.range(page.clone()).await?;
        if page.revision == 0 {
            page.revision = response.header.map_or(0, |header| header.revision);
        }
        records.extend(response.kvs.iter().filter_map(|kv| record(dir, kv)));
        let Some(last) = response.kvs.last().filter(|_| response.more) else {
            return Ok((records, page.revision));
        };
        page.key = [&last.key[..], &[0]].concat().into();
    }
}

pub fn record(dir: &str, kv: &KeyValue) -> Option<(String, String)> {
    let key = std::str::from_utf8(&kv.key).ok()?.strip_prefix(dir)?;
    Some((key.to_owned(), String::from_utf8_lossy(&kv.value).into_owned()))
}
