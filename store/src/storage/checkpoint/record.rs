//! The on-disk encoding of a delta: one record in the checkpoint's changes file.

use serde::{Deserialize, Serialize, Serializer};

use super::Delta;
use super::checksum::{CHECKSUM_BYTES, verify_checksum};
use crate::keyspace::v2::checkpoint::StoredNode;
use crate::keyspace::v2::{Digest, Event};
use crate::state_machine::membership::Membership;
use crate::state_machine::{Alarms, Position};

/// Size of a record's length field.
const LENGTH_BYTES: usize = 4;
/// Size of a record's header: length and checksum.
pub(super) const HEADER_BYTES: usize = LENGTH_BYTES + CHECKSUM_BYTES;

/// Decodes the record at the start of `bytes`. Returns the record and the remaining bytes, or `None` if the
/// record is incomplete or corrupt.
pub(super) fn decode_first(bytes: &[u8]) -> Option<(ChangeRecord, &[u8])> {
    let (length, rest) = bytes.split_first_chunk::<LENGTH_BYTES>()?;
    let length = usize::try_from(u32::from_be_bytes(*length)).ok()?;
    let (checksummed, rest) = rest.split_at_checked(length.checked_add(CHECKSUM_BYTES)?)?;
    Some((postcard::from_bytes(verify_checksum(checksummed)?).ok()?, rest))
}

/// A change as it is read from disk. All fields but `nodes` and `events` describe the state after the change.
#[derive(Debug, Deserialize)]
pub(super) struct ChangeRecord {
    /// The position of the last applied entry.
    pub(super) applied: Position,
    /// The index of the tree.
    pub(super) index: u64,
    pub(super) membership: Membership,
    pub(super) alarms: Alarms,
    /// The digest of the state.
    pub(super) digest: Digest,
    /// The number of nodes. Not checked, because the digest covers it.
    #[expect(dead_code, reason = "part of the stored format")]
    len: u64,
    /// The changed nodes; `None` for those that were removed.
    pub(super) nodes: Vec<(String, Option<StoredNode>)>,
    pub(super) events: Vec<Event>,
    /// Index of the oldest event to keep.
    pub(super) first_event: u64,
}

/// The borrowed form of [`ChangeRecord`], which serializes a delta without copying it.
#[derive(Serialize)]
pub(super) struct RecordRef<'a> {
    applied: Position,
    index: u64,
    membership: &'a Membership,
    alarms: &'a Alarms,
    digest: Digest,
    len: u64,
    #[serde(serialize_with = "nodes")]
    nodes: &'a Delta,
    #[serde(serialize_with = "events")]
    events: &'a Delta,
    first_event: u64,
}

impl<'a> From<&'a Delta> for RecordRef<'a> {
    fn from(delta: &'a Delta) -> RecordRef<'a> {
        let snapshot = delta.snapshot();
        RecordRef {
            applied: snapshot.applied(),
            index: snapshot.tree().index(),
            membership: snapshot.membership(),
            alarms: snapshot.alarms(),
            digest: snapshot.digest(),
            len: snapshot.tree().len() as u64,
            nodes: delta,
            events: delta,
            first_event: delta.first_event(),
        }
    }
}

fn nodes<S: Serializer>(delta: &Delta, to: S) -> Result<S::Ok, S::Error> {
    to.collect_seq(delta.nodes())
}

fn events<S: Serializer>(delta: &Delta, to: S) -> Result<S::Ok, S::Error> {
    to.collect_seq(delta.events().iter().map(|event| &**event))
}
