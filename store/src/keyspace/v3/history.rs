//! The history of one key in the [index](super::index): the revisions at which it changed, and the metadata
//! of its current version.

use prost::Message as _;
use smallvec::SmallVec;

use super::records::{KeyRecord, Revision};
use crate::keyspace::allocated;
use crate::keyspace::v2::hash::Hasher;

/// The memory in which the archive keeps the location of one record.
pub const LOCATION_BYTES: usize = 16;

/// One change of a key. There are very many of these, so `main` and `sub` are inlined to avoid the padding of
/// a [`Revision`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct KeyVersion {
    main: i64,
    sub: u32,
    /// The hash of the record.
    hash: u64,
    /// The encoded size of the key-value pair, or 0 for a deletion. It gives the size of a response without
    /// reading the records.
    bytes: u32,
}

const _: () = assert!(size_of::<KeyVersion>() == 24);

impl KeyVersion {
    fn at(self) -> Revision {
        Revision { main: self.main, sub: self.sub }
    }

    fn is_delete(self) -> bool {
        self.bytes == 0
    }
}

/// The metadata of the current version of a live key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LatestVersion {
    pub(super) at: Revision,
    pub(super) hash: u64,
    pub(super) created: i64,
    pub(super) version: i64,
    pub(super) lease: i64,
}

/// The state of a key after its newest change.
#[derive(Debug, Clone, Copy, Default)]
enum KeyState {
    /// The history is empty.
    #[default]
    Unknown,
    /// The newest change is the last of [`KeyHistory::versions`], a put with this metadata.
    Live { created: i64, version: i64, lease: i64 },
    /// The newest change is this deletion. It takes the place of the metadata, so that deleting a key needs
    /// no memory: a delete is the way out of a store that is full.
    Deleted(KeyVersion),
}

/// The changes of one key.
#[derive(Debug, Clone, Default)]
pub struct KeyHistory {
    /// The changes, oldest first, without the one in [`KeyState::Deleted`].
    versions: SmallVec<KeyVersion, 1>,
    state: KeyState,
}

impl KeyHistory {
    pub(super) fn is_empty(&self) -> bool {
        matches!(self.state, KeyState::Unknown)
    }

    /// Returns the last put, unless the key was deleted after it.
    pub(super) fn latest(&self) -> Option<LatestVersion> {
        let KeyState::Live { created, version, lease } = self.state else { return None };
        let last = self.versions.last()?;
        Some(LatestVersion { at: last.at(), hash: last.hash, created, version, lease })
    }

    /// Returns the position of the only change, if that is a deletion.
    pub(super) fn only_deletion(&self) -> Option<Revision> {
        self.deletion().filter(|_| self.versions.is_empty()).map(KeyVersion::at)
    }

    /// Returns the revision and the encoded size of each change, oldest first. A deletion has no size.
    pub(super) fn sizes(&self) -> impl Iterator<Item = (i64, Option<u64>)> {
        self.iter().map(|version| (version.main, (!version.is_delete()).then_some(version.bytes.into())))
    }

    /// Returns the put that a read sees just before the change `before`, if the key existed then, with the
    /// encoded size of its key-value pair.
    pub(super) fn visible_before(&self, before: Revision) -> Option<(Revision, usize)> {
        let version = self.get(self.count_before(before).checked_sub(1)?)?;
        (!version.is_delete()).then_some((version.at(), version.bytes as usize))
    }

    /// Returns the memory that the changes take outside this struct, including their locations in the
    /// archive. A live key is also charged for the location of its deletion, so deleting it changes nothing.
    pub(super) fn memory(&self) -> usize {
        let spilled = if self.versions.spilled() { self.versions.capacity() } else { 0 };
        allocated(spilled * size_of::<KeyVersion>()) + (self.versions.len() + 1) * LOCATION_BYTES
    }

    /// Adds a change. One that is older than others takes time in proportion to their number.
    pub(super) fn push(&mut self, at: Revision, record: &KeyRecord, RecordHash(hash): RecordHash) {
        let kv = &record.kv;
        let bytes = u32::try_from(kv.encoded_len().max(1)).unwrap_or(u32::MAX);
        let bytes = if record.is_delete { 0 } else { bytes };
        let version = KeyVersion { main: at.main, sub: at.sub, hash, bytes };

        let position = self.count_before(at);
        if position < self.len() {
            self.insert(position, version);
            return;
        }

        if let KeyState::Deleted(deletion) = self.state {
            self.insert(self.versions.len(), deletion);
        }
        if record.is_delete {
            self.state = KeyState::Deleted(version);
        } else {
            self.insert(self.versions.len(), version);
            self.state = KeyState::Live { created: kv.create_revision, version: kv.version, lease: kv.lease };
        }
    }

    /// Returns the sum of the hashes of the changes that are readable between the revisions `compacted` and
    /// `until`.
    pub(super) fn hash_between(&self, compacted: i64, until: i64) -> u64 {
        let compacted_count = self.count_before(Revision::after(compacted));
        let kept =
            compacted_count.checked_sub(1).and_then(|at| self.get(at)).filter(|kept| !kept.is_delete());
        let later = self.iter().skip(compacted_count).take_while(|version| version.main <= until);
        kept.into_iter().chain(later).fold(0, |sum, version| sum.wrapping_add(version.hash))
    }

    /// Returns the changes that are unreadable after a compaction at `compacted`, oldest first. All changes
    /// of that revision stay readable, because a watch may start there.
    pub(super) fn unreadable(&self, compacted: i64) -> impl Iterator<Item = Revision> {
        self.iter().take(self.count_unreadable(compacted)).map(KeyVersion::at)
    }

    /// Removes the changes that [`KeyHistory::unreadable`] returns.
    pub(super) fn prune(&mut self, compacted: i64) {
        let count = self.count_unreadable(compacted);
        if count == self.len() {
            *self = KeyHistory::default();
        } else if count > 0 {
            self.versions.drain(..count);
            self.versions.shrink_to_fit();
        }
    }

    fn count_unreadable(&self, compacted: i64) -> usize {
        let before = self.count_before(Revision { main: compacted, sub: 0 });
        let is_covered = self.get(before).is_some_and(|next| next.main == compacted);
        let last = before.checked_sub(1).and_then(|last| self.get(last));
        before - usize::from(!is_covered && last.is_some_and(|last| !last.is_delete()))
    }

    fn insert(&mut self, position: usize, version: KeyVersion) {
        if self.versions.len() == self.versions.capacity() {
            // Grow in small steps, because doubling would leave a quarter of this memory unused.
            self.versions.reserve_exact(self.versions.len() / 4 + 2);
        }
        self.versions.insert(position, version);
    }

    /// Returns the number of changes that precede the position `at`.
    fn count_before(&self, at: Revision) -> usize {
        // Most callers ask about the present.
        if self.iter().next_back().is_none_or(|newest| newest.at() < at) {
            return self.len();
        }
        self.versions.partition_point(|version| version.at() < at)
    }

    fn deletion(&self) -> Option<KeyVersion> {
        if let KeyState::Deleted(deletion) = self.state { Some(deletion) } else { None }
    }

    fn len(&self) -> usize {
        self.versions.len() + usize::from(self.deletion().is_some())
    }

    fn get(&self, position: usize) -> Option<KeyVersion> {
        if position == self.versions.len() { self.deletion() } else { self.versions.get(position).copied() }
    }

    /// Returns all changes, oldest first.
    fn iter(&self) -> impl DoubleEndedIterator<Item = KeyVersion> {
        self.versions.iter().copied().chain(self.deletion())
    }
}

/// The hash of all fields of a record that are visible to clients.
#[derive(Debug, Clone, Copy)]
pub struct RecordHash(u64);

impl RecordHash {
    pub fn of(record: &KeyRecord) -> RecordHash {
        let kv = &record.kv;
        let mut hasher = Hasher::default();
        for number in [kv.create_revision, kv.mod_revision, kv.version, kv.lease, i64::from(record.is_delete)]
        {
            hasher.write(&number.to_le_bytes());
        }
        hasher.write_u64(kv.key.len() as u64);
        hasher.write(&kv.key);
        hasher.write(&kv.value);
        RecordHash(hasher.finish().low_u64())
    }
}
