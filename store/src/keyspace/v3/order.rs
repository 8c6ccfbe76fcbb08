//! The filters, the sort order and the limit of a range request, as etcd defines them. Keys that the order
//! does not distinguish stay in ascending key order.

use std::cmp::Ordering;

use etcd_proto::etcdserverpb::RangeRequest;
use etcd_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use etcd_proto::mvccpb::KeyValue;

use super::V3Refusal;

/// How many items beyond twice the wanted number [`lowest_ranked`] collects before it sorts them.
const SORT_BATCH: usize = 64;

/// The numbers by which a request can filter and sort a key.
#[derive(Debug, Clone, Copy)]
pub(super) struct KeyNumbers {
    pub(super) created: i64,
    pub(super) modified: i64,
    pub(super) version: i64,
}

impl From<&KeyValue> for KeyNumbers {
    fn from(kv: &KeyValue) -> KeyNumbers {
        KeyNumbers { created: kv.create_revision, modified: kv.mod_revision, version: kv.version }
    }
}

impl KeyNumbers {
    /// Whether the key passes the request's revision filters.
    pub(super) fn pass_filters(self, request: &RangeRequest) -> bool {
        let is_within =
            |number: i64, min: i64, max: i64| (min == 0 || number >= min) && (max == 0 || number <= max);
        is_within(self.modified, request.min_mod_revision, request.max_mod_revision)
            && is_within(self.created, request.min_create_revision, request.max_create_revision)
    }

    /// Returns a number that ascends in the request's order, or 0 if the request sorts by key or value.
    pub(super) fn rank(self, request: &RangeRequest) -> i64 {
        let number = match request.sort_target() {
            SortTarget::Version => self.version,
            SortTarget::Create => self.created,
            SortTarget::Mod => self.modified,
            SortTarget::Key | SortTarget::Value => 0,
        };
        if is_descending(request) { -number } else { number }
    }
}

/// Returns the maximum number of keys in the response.
pub(super) fn limit(request: &RangeRequest) -> usize {
    usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX)
}

/// Whether the order is descending. The default order is ascending for every target.
pub(super) fn is_descending(request: &RangeRequest) -> bool {
    request.sort_order() == SortOrder::Descend
}

/// Whether the response lists the first keys of the range in ascending order, without a filter.
pub(super) fn is_index_order(request: &RangeRequest) -> bool {
    let filters = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    filters == [0; 4] && request.sort_target() == SortTarget::Key && !is_descending(request)
}

/// Whether the request filters or sorts by the create revision or the version. The index has these numbers
/// only for the current version of a key.
pub(super) fn uses_creation(request: &RangeRequest) -> bool {
    request.min_create_revision != 0
        || request.max_create_revision != 0
        || matches!(request.sort_target(), SortTarget::Create | SortTarget::Version)
}

/// Sorts key-value pairs in the request's order. The sort is stable.
pub(super) fn sort(kvs: &mut [KeyValue], request: &RangeRequest) {
    let directed = |order: Ordering| if is_descending(request) { order.reverse() } else { order };
    match request.sort_target() {
        SortTarget::Key => kvs.sort_by(|one, other| directed(one.key.cmp(&other.key))),
        SortTarget::Value => kvs.sort_by(|one, other| directed(one.value.cmp(&other.value))),
        SortTarget::Version | SortTarget::Create | SortTarget::Mod => {
            kvs.sort_by_key(|kv| KeyNumbers::from(kv).rank(request));
        }
    }
}

/// Returns the `wanted` items with the lowest ranks, in order. Of two items with the same rank, the earlier
/// one comes first. The memory use is proportional to the result, not to the input.
///
/// # Errors
/// Returns [`V3Refusal::ResponseTooLarge`] if the result would have more than `max_items` items.
pub(super) fn lowest_ranked<T>(
    items: impl Iterator<Item = (i64, T)>,
    wanted: usize,
    max_items: usize,
) -> Result<impl Iterator<Item = T>, V3Refusal> {
    let keep_lowest = |kept: &mut Vec<(i64, T)>| {
        kept.sort_by_key(|(rank, _)| *rank);
        kept.truncate(wanted);
    };

    let mut kept = Vec::new();
    // Once enough items are known, a later one must rank below the last of them.
    let mut cutoff = None;
    for (rank, item) in items {
        if cutoff.is_some_and(|cutoff| rank >= cutoff) {
            continue;
        }
        kept.push((rank, item));
        if kept.len().min(wanted) > max_items {
            return Err(V3Refusal::ResponseTooLarge);
        }
        if kept.len() > wanted.saturating_mul(2).saturating_add(SORT_BATCH) {
            keep_lowest(&mut kept);
            cutoff = kept.last().map(|(rank, _)| *rank);
        }
    }

    keep_lowest(&mut kept);
    Ok(kept.into_iter().map(|(_, item)| item))
}
