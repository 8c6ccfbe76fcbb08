//! Range reads of the v3 keyspace, at any revision.
//!
//! A read takes two steps. [`Keyspace::select`] looks up the records in the index, during which the keyspace
//! must not change. [`Selection::load`] then loads them, from disk if necessary, while writes continue.
//!
//! The index also applies the filters, the sort order and the limit, so that only the records of the response
//! are loaded. If it lacks the sorted field, the records are loaded in batches, and only the best are kept.

use std::sync::Arc;

use bytes::Bytes;
use etcd_proto::etcdserverpb::range_request::SortTarget;
use etcd_proto::etcdserverpb::{RangeRequest, RangeResponse};
use etcd_proto::mvccpb::KeyValue;
use prost::Message as _;

use super::allowance::Allowance;
use super::history::{KeyHistory, LatestVersion};
use super::index::KeyRange;
use super::order::{self, KeyNumbers};
use super::records::{ArchiveError, KeyRecord, RangeSource, Revision};
use super::write::header;
use super::{KeyBytes, Keyspace, V3Refusal};

/// The maximum encoded size of a key's revisions, version and lease.
const MAX_METADATA_BYTES: usize = 48;
/// The amount of data that is loaded at a time if the index cannot choose the records.
const BATCH_BYTES: usize = 256 << 10;

/// The records that a range request has found.
#[derive(Debug)]
pub struct Selection {
    /// The keyspace's revision at the time of the selection.
    revision: i64,
    /// The number of keys in the range, including those that are filtered out or beyond the limit.
    count: usize,
    rows: Vec<SelectedRecord>,
    choice: RowChoice,
    cost: LoadCost,
    archive: Option<RangeSource>,
}

/// Whether the rows of a [`Selection`] are those of the response.
#[derive(Debug, Clone, Copy)]
enum RowChoice {
    /// The index has chosen and sorted them. `more` says whether the limit has left any out.
    Made { more: bool },
    /// The rows are the whole range, and must be loaded before they can be filtered and sorted.
    Open,
}

/// The cost of loading a selection.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LoadCost {
    /// The approximate size of the response.
    pub bytes: usize,
    /// The number of records that must be read from disk.
    pub reads: usize,
}

impl std::iter::Sum for LoadCost {
    fn sum<I: Iterator<Item = LoadCost>>(all: I) -> LoadCost {
        all.fold(LoadCost::default(), |sum, one| LoadCost {
            bytes: sum.bytes + one.bytes,
            reads: sum.reads + one.reads,
        })
    }
}

/// The version of a key that a read sees.
#[derive(Debug, Clone, Copy)]
pub(super) struct VisibleKey<'a> {
    pub(super) key: &'a KeyBytes,
    history: &'a KeyHistory,
    at: Revision,
    /// The encoded size of the key-value pair.
    pub(super) bytes: usize,
}

impl VisibleKey<'_> {
    /// Returns the version's metadata, which the index has only if it is the current version.
    fn as_latest(&self) -> Option<LatestVersion> {
        self.history.latest().filter(|latest| latest.at == self.at)
    }

    /// Returns the numbers for filtering and sorting. Those that the index lacks are 0.
    fn numbers(&self) -> KeyNumbers {
        let (created, version) = self.as_latest().map_or((0, 0), |latest| (latest.created, latest.version));
        KeyNumbers { created, modified: self.at.main, version }
    }

    /// Returns the key-value pair without its key and value, if the index has these fields.
    pub(super) fn metadata(&self) -> Option<KeyValue> {
        let LatestVersion { at, created, version, lease, .. } = self.as_latest()?;
        Some(KeyValue {
            create_revision: created,
            mod_revision: at.main,
            version,
            lease,
            ..KeyValue::default()
        })
    }
}

#[derive(Debug)]
pub(super) enum SelectedRecord {
    Loaded(Arc<KeyRecord>),
    /// A key without its value, built from the index. A `KeyRecord` would cost two more allocations.
    KeyOnly(KeyValue),
    /// A record that must be read from the archive, with its approximate size in the response.
    Archived(Revision, usize),
}

impl SelectedRecord {
    pub(super) fn load_cost(&self) -> LoadCost {
        match self {
            SelectedRecord::Loaded(record) => {
                LoadCost { bytes: repeated_field_bytes(record.kv.encoded_len()), reads: 0 }
            }
            SelectedRecord::KeyOnly(kv) => {
                LoadCost { bytes: repeated_field_bytes(kv.encoded_len()), reads: 0 }
            }
            SelectedRecord::Archived(_, bytes) => LoadCost { bytes: repeated_field_bytes(*bytes), reads: 1 },
        }
    }
}

/// Loads the key-value pairs of the selected records. `keys_only` omits the values.
pub(super) fn load_all(
    rows: &[SelectedRecord],
    archive: Option<&RangeSource>,
    keys_only: bool,
) -> Result<Vec<KeyValue>, ArchiveError> {
    let strip_value = |kv: KeyValue| {
        if !keys_only || kv.value.is_empty() {
            return kv;
        }
        // Copy the key, because it shares its buffer with the value and would keep the value in memory.
        KeyValue { key: Bytes::copy_from_slice(&kv.key), value: Bytes::new(), ..kv }
    };
    let mut kvs = Vec::with_capacity(rows.len());
    let mut archived = Vec::new();
    for row in rows {
        kvs.push(match row {
            SelectedRecord::Loaded(record) => strip_value(record.kv.clone()),
            SelectedRecord::KeyOnly(kv) => kv.clone(),
            SelectedRecord::Archived(at, _) => {
                archived.push((*at, kvs.len()));
                KeyValue::default()
            }
        });
    }
    // Sort by revision, so that the archive can read adjacent records together.
    archived.sort_unstable();
    let revisions: Vec<Revision> = archived.iter().map(|(at, _)| *at).collect();
    let mut positions = archived.into_iter();
    let mut missing = None;
    if let Some(archive) = archive {
        archive.get_each(&revisions, |record| match (positions.next(), record) {
            (Some((_, position)), Some(record)) => kvs[position] = strip_value(record.kv),
            (position, _) => missing = missing.or(position),
        })?;
    }
    match missing.or_else(|| positions.next()) {
        Some((at, _)) => Err(ArchiveError(format!("the record of revision {} is missing", at.main))),
        None => Ok(kvs),
    }
}

/// Returns the size of a key-value pair in a repeated protobuf field, including the tag and length prefix.
pub(super) fn repeated_field_bytes(encoded: usize) -> usize {
    1 + prost::length_delimiter_len(encoded) + encoded
}

/// Whether a request needs no values.
fn can_skip_values(request: &RangeRequest) -> bool {
    request.keys_only && request.sort_target() != SortTarget::Value
}

impl Keyspace {
    /// Finds the records that a range request asks for, however many they are.
    ///
    /// # Errors
    /// Returns a [`V3Refusal`] if the key is empty or the revision cannot be read.
    pub fn select(&self, request: &RangeRequest) -> Result<Selection, V3Refusal> {
        let before = Revision::after(self.resolve_revision(request.revision)?);
        let mut allowance = Allowance::UNLIMITED;
        self.select_before(request, before, &mut allowance)
    }

    /// Finds the records that a range request sees just before the change `before`, and charges them to
    /// `allowance`.
    pub(super) fn select_before(
        &self,
        request: &RangeRequest,
        before: Revision,
        allowance: &mut Allowance,
    ) -> Result<Selection, V3Refusal> {
        if request.key.is_empty() {
            return Err(V3Refusal::NoKey);
        }
        let keys = KeyRange::new(&request.key, &request.range_end);
        let visible = || self.visible_keys(keys, before);
        let passing = || visible().filter(|key| key.numbers().pass_filters(request));
        let is_past = before.main <= self.revision;
        let lacks_numbers =
            || is_past && order::uses_creation(request) && visible().any(|key| key.as_latest().is_none());

        let (rows, choice, cost) = if request.count_only {
            self.first_rows(std::iter::empty(), request, allowance)?
        } else if request.sort_target() == SortTarget::Value || lacks_numbers() {
            self.all_rows(visible(), request, allowance)?
        } else if request.sort_target() != SortTarget::Key {
            let ranked = passing().map(|key| (key.numbers().rank(request), key));
            // The key after the limit shows whether there are more.
            let wanted = order::limit(request).saturating_add(1);
            let sorted = order::lowest_ranked(ranked, wanted, allowance.max_records().saturating_add(1))?;
            self.first_rows(sorted, request, allowance)?
        } else if order::is_descending(request) {
            self.first_rows(passing().rev(), request, allowance)?
        } else {
            self.first_rows(passing(), request, allowance)?
        };

        let has_all_keys = match choice {
            RowChoice::Open => true,
            RowChoice::Made { more } => !more && !request.count_only && order::is_index_order(request),
        };
        let count = if has_all_keys { rows.len() } else { self.index.count(keys, before) };
        let archive = self.archive_for(&rows);
        Ok(Selection { revision: self.revision, count, rows, choice, cost, archive })
    }

    /// Selects keys that are already filtered and sorted, up to the request's limit.
    fn first_rows<'a>(
        &self,
        mut keys: impl Iterator<Item = VisibleKey<'a>>,
        request: &RangeRequest,
        allowance: &mut Allowance,
    ) -> Result<(Vec<SelectedRecord>, RowChoice, LoadCost), V3Refusal> {
        let mut rows = Vec::new();
        let mut cost = LoadCost::default();
        for key in keys.by_ref().take(order::limit(request)) {
            let row = self.select_record(key, can_skip_values(request));
            let LoadCost { bytes, reads } = row.load_cost();
            allowance.charge(1, bytes)?;
            cost.bytes += bytes;
            cost.reads += reads;
            rows.push(row);
        }
        let more = rows.len() == order::limit(request) && keys.next().is_some();
        Ok((rows, RowChoice::Made { more }, cost))
    }

    /// Selects all keys, for a request that can choose among them only after they are loaded.
    fn all_rows<'a>(
        &self,
        keys: impl Iterator<Item = VisibleKey<'a>>,
        request: &RangeRequest,
        allowance: &mut Allowance,
    ) -> Result<(Vec<SelectedRecord>, RowChoice, LoadCost), V3Refusal> {
        let mut rows = Vec::new();
        for key in keys {
            allowance.charge(1, 0)?;
            rows.push(self.select_record(key, can_skip_values(request)));
        }

        let total: LoadCost = rows.iter().map(SelectedRecord::load_cost).sum();
        let largest = rows.iter().map(|row| row.load_cost().bytes).max().unwrap_or_default();
        let bytes = total.bytes.min(largest.saturating_mul(order::limit(request)));
        allowance.charge(0, bytes)?;
        Ok((rows, RowChoice::Open, LoadCost { bytes, ..total }))
    }

    /// Returns the keys of a range that exist just before the change `before`, in order.
    pub(super) fn visible_keys(
        &self,
        keys: KeyRange<'_>,
        before: Revision,
    ) -> impl DoubleEndedIterator<Item = VisibleKey<'_>> {
        self.index.range(keys).filter_map(move |(key, history)| {
            let (at, bytes) = history.visible_before(before)?;
            Some(VisibleKey { key, history, at, bytes })
        })
    }

    /// Selects the record of a key. With `keys_only`, the current version of a key is served from the index,
    /// which has everything except the value.
    pub(super) fn select_record(&self, visible: VisibleKey<'_>, keys_only: bool) -> SelectedRecord {
        let VisibleKey { key, at, bytes, .. } = visible;
        if !keys_only {
            let record = self.records.in_memory(at);
            return record.map_or(SelectedRecord::Archived(at, bytes), SelectedRecord::Loaded);
        }

        let in_memory = || self.records.in_memory(at).map(|record| record.kv.clone());
        match visible.metadata().or_else(in_memory) {
            Some(kv) => {
                let key = Bytes::from_owner(Arc::clone(key));
                SelectedRecord::KeyOnly(KeyValue { key, value: Bytes::new(), ..kv })
            }
            None => SelectedRecord::Archived(at, key.len() + MAX_METADATA_BYTES),
        }
    }

    /// Returns a view of the archive if any of `rows` must be read from it.
    pub(super) fn archive_for(&self, rows: &[SelectedRecord]) -> Option<RangeSource> {
        let is_archived = rows.iter().any(|row| matches!(row, SelectedRecord::Archived(..)));
        if is_archived { self.records.range_source() } else { None }
    }

    /// Serves a range request by selecting and loading in one call.
    ///
    /// # Errors
    /// Fails if the request is rejected or a record cannot be read.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, super::V3Error> {
        Ok(self.select(request)?.load(request)?)
    }
}

impl Selection {
    /// Returns the cost of loading the selected records.
    pub fn load_cost(&self) -> LoadCost {
        self.cost
    }

    /// Loads the records and builds the response. `request` must be the one for which they were selected.
    ///
    /// # Errors
    /// Fails if a record cannot be read from the archive.
    pub fn load(&self, request: &RangeRequest) -> Result<RangeResponse, ArchiveError> {
        let (kvs, more) = match self.choice {
            RowChoice::Made { more } => (self.load_rows(&self.rows, request)?, more),
            RowChoice::Open => self.load_and_choose(request)?,
        };
        let count = i64::try_from(self.count).unwrap_or(i64::MAX);
        Ok(RangeResponse { header: Some(header(self.revision)), kvs, more, count })
    }

    fn load_rows(
        &self,
        rows: &[SelectedRecord],
        request: &RangeRequest,
    ) -> Result<Vec<KeyValue>, ArchiveError> {
        load_all(rows, self.archive.as_ref(), can_skip_values(request))
    }

    /// Filters, sorts and limits the rows while it loads them. Also returns whether the limit has left any
    /// out.
    fn load_and_choose(&self, request: &RangeRequest) -> Result<(Vec<KeyValue>, bool), ArchiveError> {
        let limit = order::limit(request);
        let mut kvs = Vec::new();
        let mut more = false;
        let mut rest = &self.rows[..];
        while !rest.is_empty() {
            let batch;
            (batch, rest) = rest.split_at(batch_len(rest));
            let loaded = self.load_rows(batch, request)?.into_iter();
            kvs.extend(loaded.filter(|kv| KeyNumbers::from(kv).pass_filters(request)));
            if kvs.len() > limit {
                order::sort(&mut kvs, request);
                kvs.truncate(limit);
                more = true;
            }
        }

        order::sort(&mut kvs, request);
        if request.keys_only {
            for kv in &mut kvs {
                kv.value.clear();
            }
        }
        Ok((kvs, more))
    }
}

/// Returns how many of the first rows it takes to reach [`BATCH_BYTES`].
fn batch_len(rows: &[SelectedRecord]) -> usize {
    let mut bytes = 0;
    for (position, row) in rows.iter().enumerate() {
        bytes += row.load_cost().bytes;
        if bytes >= BATCH_BYTES {
            return position + 1;
        }
    }
    rows.len()
}
