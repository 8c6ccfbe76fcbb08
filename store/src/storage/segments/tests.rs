#![allow(clippy::unwrap_used, reason = "tests")]

//! Tests the on-disk archive against the keyspace that writes to it, including corruption, full disks and
//! failed syncs.

use std::fs::File;

use bytes::Bytes;
use etcd_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest};

use super::files::KeyspaceDirs;
use super::*;
use crate::keyspace::v3::Keyspace;
use crate::keyspace::v3::request::{GrantLease, V3Op, V3Request};
use crate::storage::raft_log::test_disk::{TestDisk, temp_dir};
use crate::testing::random::SeededRng;

/// The complete content of a keyspace: its records, leases and summary.
pub(super) type KeyspaceContent = (Vec<(Revision, KeyRecord)>, StoredLeases, KeyspaceSummary);

pub(super) fn content(keyspace: &Keyspace, index: u64) -> KeyspaceContent {
    let frozen = keyspace.freeze(index);
    let mut records = Vec::new();
    let result = frozen.for_each(|at, record| {
        records.push((at, record.clone()));
        Ok::<_, ArchiveError>(())
    });
    result.unwrap();
    (records, frozen.leases().clone(), *frozen.summary())
}

/// Opens the archive in `dir` as a restart would, and returns its content.
pub(super) fn recovered_content(dir: &Path) -> Option<KeyspaceContent> {
    let OpenedArchive { archive, mut keyspace, summary, .. } = DiskArchive::open(OsDisk, dir).unwrap()?;
    keyspace.records_mut().set_archive(Arc::new(archive));
    Some(content(&keyspace, summary.index))
}

/// A keyspace with an archive of small segments.
pub(super) struct TestArchive<D: Disk> {
    pub(super) keyspace: Keyspace,
    pub(super) archive: Arc<DiskArchive<D>>,
    pub(super) index: u64,
    leases: LeaseChanges,
}

impl<D: Disk> TestArchive<D> {
    pub(super) fn new(disk: D, dir: &Path) -> TestArchive<D> {
        let mut archive = DiskArchive::new(disk, dir);
        archive.segment_bytes = 8 << 10;
        TestArchive::with(archive, Keyspace::default(), 0)
    }

    pub(super) fn with(archive: DiskArchive<D>, mut keyspace: Keyspace, index: u64) -> TestArchive<D> {
        let archive = Arc::new(archive);
        keyspace.records_mut().set_archive(Arc::clone(&archive) as _);
        TestArchive { keyspace, archive, index, leases: LeaseChanges::new() }
    }

    pub(super) fn apply(&mut self, op: V3Op) {
        self.index += 1;
        let request = V3Request::internal(self.index.cast_signed(), op);
        self.keyspace.apply(request).unwrap();
    }

    pub(super) fn put(&mut self, key: u64, bytes: usize) {
        let value = Bytes::from(format!("{:0bytes$}", self.index));
        self.apply(V3Op::Put(PutRequest { key: name(key), value, ..PutRequest::default() }));
    }

    /// Applies a random request. Most requests are puts to a small set of keys.
    pub(super) fn step(&mut self, rng: &mut SeededRng) {
        let key = rng.below(40);
        let id = rng.below(6).cast_signed() + 1;
        match rng.below(40) {
            0 => {
                let revision = self.keyspace.revision() - rng.below(4).cast_signed();
                self.apply(V3Op::Compact(CompactionRequest { revision, physical: false }));
            }
            1..=5 => {
                let range_end = name(key + rng.below(3));
                self.apply(V3Op::DeleteRange(DeleteRangeRequest {
                    key: name(key),
                    range_end,
                    prev_kv: false,
                }));
            }
            6 | 7 => self.apply(V3Op::GrantLease(GrantLease { id, ttl_s: 60 })),
            8 => self.apply(V3Op::RenewLease(id)),
            9 => self.apply(V3Op::RevokeLease(id)),
            10..=14 => {
                let lease = if self.keyspace.leases().get(id).is_some() { id } else { 0 };
                self.apply(V3Op::Put(PutRequest { key: name(key), lease, ..PutRequest::default() }));
            }
            _ => self.put(key, usize::try_from(rng.below(400)).unwrap()),
        }
    }

    pub(super) fn write(&mut self) -> Result<(), Error> {
        let changes = self.keyspace.take_changes(self.index);
        self.leases.extend(changes.leases);
        let added = &*changes.records.added;
        let removed = &*changes.records.removed;
        self.archive.write(&ArchiveBatch {
            summary: &changes.summary,
            added,
            removed,
            leases: &self.leases,
        })?;
        self.leases.clear();
        self.keyspace.records_mut().forget_written();
        Ok(())
    }

    pub(super) fn content(&self) -> KeyspaceContent {
        content(&self.keyspace, self.index)
    }
}

fn name(key: u64) -> Bytes {
    format!("k{key:02}").into()
}

fn files(dir: &Path) -> Vec<String> {
    let name = |entry: std::io::Result<std::fs::DirEntry>| entry.unwrap().file_name().into_string().unwrap();
    let mut names: Vec<String> = std::fs::read_dir(dir).unwrap().map(name).collect();
    names.sort_by_key(|name| names::numbers(Path::new(name)));
    names
}

#[test]
fn removed_records_are_collected_when_their_locations_take_too_much_memory() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = TestArchive::new(OsDisk, dir.path());
    fixture.put(0, 60_000);
    (0..100).for_each(|_| fixture.put(1, 1));
    fixture.write().unwrap();
    let revision = fixture.keyspace.revision();
    fixture.apply(V3Op::Compact(CompactionRequest { revision, physical: false }));
    while fixture.keyspace.prune(10).is_some() {}
    fixture.write().unwrap();

    assert!(!fixture.archive.collect_garbage().unwrap(), "most of the segment is live");
    assert!(!fixture.archive.collect_garbage_for_memory(99 * 16).unwrap());
    assert!(fixture.archive.collect_garbage_for_memory(98 * 16).unwrap());
    assert!(!fixture.archive.collect_garbage_for_memory(0).unwrap());
    assert_eq!(recovered_content(dir.path()), Some(fixture.content()));
}

#[test]
fn written_records_survive_garbage_collection_and_reopening() {
    let dir = temp_dir();
    let mut fixture = TestArchive::new(OsDisk, dir.path());
    let mut rng = SeededRng(1);
    let mut frozen_midway = None;
    let mut collections = 0;
    for round in 0..3000 {
        fixture.step(&mut rng);
        if rng.below(20) == 0 {
            fixture.keyspace.prune(7);
            let before = fixture.content();
            fixture.write().unwrap();
            assert!(fixture.content() == before, "round {round}");
            collections += u32::from(fixture.archive.collect_garbage().unwrap());
            assert!(fixture.content() == before, "round {round}, after {collections} garbage collections");
        }
        if round == 1500 {
            frozen_midway = Some((fixture.keyspace.freeze(0), content(&fixture.keyspace, 0)));
        }
    }
    assert!(collections > 5);
    let (frozen, before) = frozen_midway.unwrap();
    let mut records = Vec::new();
    let result = frozen.for_each(|at, record| {
        records.push((at, record.clone()));
        Ok::<_, ArchiveError>(())
    });
    result.unwrap();
    assert!(records == before.0, "a view has changed");
    fixture.write().unwrap();
    assert_eq!(recovered_content(dir.path()).unwrap(), fixture.content());
    // After a compaction at the current revision, only the current keys remain.
    let revision = fixture.keyspace.revision();
    fixture.apply(V3Op::Compact(CompactionRequest { revision, physical: false }));
    while fixture.keyspace.prune(100).is_some() {}
    fixture.write().unwrap();
    let before = fixture.archive.usage();
    fixture.archive.defragment().unwrap();
    let after = fixture.archive.usage();
    assert!(after.size < before.size / 2 && after.in_use <= after.size, "{before:?} {after:?}");
    assert!(fixture.content().0.len() <= 40 && recovered_content(dir.path()).unwrap() == fixture.content());
}

#[test]
fn garbage_in_the_last_segment_does_not_use_up_a_quota() {
    const QUOTA: u64 = 4 << 10;
    let dir = temp_dir();
    let mut fixture = TestArchive::new(OsDisk, dir.path());
    for _ in 0..20 {
        fixture.put(1, 300);
    }
    fixture.write().unwrap();
    assert!(!fixture.archive.collect_garbage_for_quota(QUOTA).unwrap(), "all records are live");

    let revision = fixture.keyspace.revision();
    fixture.apply(V3Op::Compact(CompactionRequest { revision, physical: false }));
    while fixture.keyspace.prune(100).is_some() {}
    fixture.write().unwrap();
    assert!(fixture.archive.usage().size > QUOTA);
    assert!(fixture.archive.collect_garbage_for_quota(QUOTA).unwrap());
    assert!(fixture.archive.usage().size < QUOTA / 4);

    fixture.put(2, 300);
    fixture.write().unwrap();
    assert_eq!(recovered_content(dir.path()), Some(fixture.content()));
}

#[test]
fn leases_that_exceed_a_quota_are_not_rewritten_over_and_over() {
    const QUOTA: u64 = 1 << 10;
    let dir = temp_dir();
    let mut fixture = TestArchive::new(OsDisk, dir.path());
    for id in 1..=200 {
        fixture.apply(V3Op::GrantLease(GrantLease { id, ttl_s: 60 }));
    }
    fixture.write().unwrap();

    assert!(fixture.archive.collect_garbage_for_quota(QUOTA).unwrap());
    assert!(fixture.archive.usage().size > QUOTA);
    assert!(!fixture.archive.collect_garbage_for_quota(QUOTA).unwrap());
}

#[test]
fn a_full_disk_loses_nothing() {
    let dir = temp_dir();
    let disk = TestDisk::default();
    let mut fixture = TestArchive::new(disk.clone(), dir.path());
    let mut rng = SeededRng(2);
    let mut failed = 0;
    for _ in 0..200 {
        (0..20).for_each(|_| fixture.step(&mut rng));
        fixture.keyspace.prune(10);
        let before = fixture.content();
        disk.set_free_bytes((rng.below(2) == 0).then(|| rng.below(9000)));
        failed += u32::from(fixture.write().is_err_and(|error| error.is_full()));
        let _ = fixture.archive.collect_garbage();
        assert_eq!(fixture.content(), before);
    }
    assert!(failed > 20);
    disk.set_free_bytes(None);
    fixture.write().unwrap();
    assert_eq!(recovered_content(dir.path()).unwrap(), fixture.content());
}

/// After a failed sync the state on disk is unknown, so the segment is rewritten.
#[test]
fn segment_is_rewritten_after_a_failed_sync() {
    let dir = temp_dir();
    let disk = TestDisk::default();
    let mut fixture = TestArchive::new(disk.clone(), dir.path());
    fixture.put(1, 100);
    fixture.write().unwrap();
    fixture.archive.sync().unwrap();
    fixture.put(2, 100);
    fixture.write().unwrap();
    disk.break_syncs();
    assert!(fixture.archive.sync().is_err() && fixture.archive.sync().is_err());
    disk.restore_syncs();
    fixture.put(3, 100);
    fixture.write().unwrap();
    fixture.archive.sync().unwrap();
    let recovered_dir = temp_dir();
    disk.simulate_power_loss(disk.calls(), recovered_dir.path(), &mut || false);
    assert_eq!(recovered_content(recovered_dir.path()).unwrap(), fixture.content());
}

#[test]
fn corruption_errors_name_the_file() {
    let dir = temp_dir();
    let mut fixture = TestArchive::new(OsDisk, dir.path());
    for key in 0..60 {
        fixture.put(key, 500);
        fixture.write().unwrap();
    }
    let original = fixture.content();
    drop(fixture);
    let names = files(dir.path());
    assert!(names.len() > 3, "{names:?}");
    let open_error = || DiskArchive::open(OsDisk, dir.path()).err().unwrap().to_string();
    let second = dir.path().join(&names[1]);
    let last = dir.path().join(names.last().unwrap());
    let bytes = std::fs::read(&second).unwrap();
    let mut corrupt = bytes.clone();
    corrupt[3000] ^= 1;
    std::fs::write(&second, &corrupt).unwrap();
    let error = open_error();
    assert!(error.contains("2-2.keys: the record at byte ") && error.contains("Otherwise leave"), "{error}");
    std::fs::remove_file(&second).unwrap();
    let error = open_error();
    assert!(error.contains("2-2.keys: missing"), "{error}");
    std::fs::write(&second, &bytes).unwrap();
    assert_eq!(recovered_content(dir.path()).unwrap(), original);
    // A crash may truncate the last segment, so this is not an error. Only the Raft log can show whether data
    // is lost.
    let truncated_len = std::fs::metadata(&last).unwrap().len() - 5;
    File::options().write(true).open(&last).unwrap().set_len(truncated_len).unwrap();
    let OpenedArchive { archive, keyspace, summary, tail } =
        DiskArchive::open(OsDisk, dir.path()).unwrap().unwrap();
    assert_eq!((summary.index, tail.unwrap().path), (59, last));
    let mut fixture = TestArchive::with(archive, keyspace, summary.index);
    fixture.put(59, 500);
    fixture.write().unwrap();
    assert_eq!(recovered_content(dir.path()).unwrap(), fixture.content());
}

#[test]
fn applied_index_selects_the_keyspace_directory() {
    let member = temp_dir();
    std::fs::create_dir(member.path().join("state")).unwrap();
    let dirs = KeyspaceDirs::new(member.path());
    assert!(dirs.open(100).unwrap().is_none());
    let first = dirs.initial_archive();
    dirs.prepare(first.dir()).unwrap();
    let mut fixture = TestArchive::with(first, Keyspace::default(), 50);
    fixture.put(1, 1);
    fixture.write().unwrap();
    fixture.archive.sync().unwrap();
    dirs.write_marker();
    // Receive a keyspace in a snapshot, and then start a second transfer of it that stays incomplete.
    let mut keyspace = Keyspace::default();
    let put = PutRequest { key: name(2), ..PutRequest::default() };
    keyspace.apply(V3Request::internal(0, V3Op::Put(put))).unwrap();
    let mut builder = builder::ArchiveBuilder::new(dirs.archive_for_snapshot(200).unwrap());
    content(&keyspace, 200).0.into_iter().for_each(|(at, record)| builder.add(at, record).unwrap());
    let received = builder.finish(&keyspace, 200);
    let second = builder::ArchiveBuilder::new(dirs.archive_for_snapshot(200).unwrap());
    let index = |applied| dirs.open(applied).unwrap().map(|opened| opened.summary.index);
    assert_eq!((index(51), index(199), index(200)), (Some(51), Some(51), Some(200)));
    let received = received.unwrap_or_else(|error| panic!("{error}"));
    received.keep();
    drop((second, fixture));
    dirs.remove_others(received.dir());
    assert_eq!(files(&member.path().join("keyspace")), ["200-0"]);
    received.discard();
    drop(received);
    let said = dirs.open(300).err().unwrap().to_string();
    assert!(said.contains("member has been using it"), "{said}");
}

#[test]
fn lease_checkpoint_survives_a_restart_and_older_releases_ignore_it() {
    let dir = temp_dir();
    let mut fixture = TestArchive::new(OsDisk, dir.path());
    fixture.apply(V3Op::GrantLease(GrantLease { id: 1, ttl_s: 60 }));
    for (op, checkpoint) in [(V3Op::CheckpointLeases(()), Some(2)), (V3Op::RestartLeases(()), None)] {
        fixture.apply(op);
        fixture.write().unwrap();
        fixture.archive.defragment().unwrap();
        let OpenedArchive { keyspace, summary, .. } = DiskArchive::open(OsDisk, dir.path()).unwrap().unwrap();
        assert_eq!(keyspace.leases().checkpoint(), checkpoint);

        let mut frames = FrameBuffer::default();
        frames.commit(&summary);
        // Decode the commit frame as older releases do.
        let read: (u64, i64, i64, crate::keyspace::v2::Digest) =
            postcard::from_bytes(&frames.0[HEADER_BYTES..]).unwrap();
        assert_eq!(read, (summary.index, summary.revision, summary.compacted, summary.digest));
    }
}

#[test]
fn nearby_records_are_fetched_with_one_read() {
    let bytes = |locations: &[(u64, u64)]| coalesced_read_bytes(locations[0].0, locations.iter().copied());
    // Each pair is a record's offset and its extent.
    assert_eq!(bytes(&[(8, 100), (108, 100), (1000, 8), (9000, 100)]), 1000);
    assert_eq!(bytes(&[(8, 200 << 10), (8 + (200 << 10), 200 << 10)]), 200 << 10);
    assert_eq!(bytes(&[(8, 1 << 20)]), READ_AHEAD_BYTES);
}

#[test]
fn batched_reads_match_single_reads() {
    let dir = temp_dir();
    let mut fixture = TestArchive::new(OsDisk, dir.path());
    let mut rng = SeededRng(2);
    for round in 0..30 {
        for _ in 0..30 {
            fixture.step(&mut rng);
        }
        let value = vec![b'v'; if round % 10 == 0 { READ_AHEAD_BYTES } else { 5000 }].into();
        fixture.apply(V3Op::Put(PutRequest { key: name(rng.below(40)), value, ..PutRequest::default() }));
        fixture.write().unwrap();
        fixture.archive.collect_garbage().unwrap();
        let all =
            (0..fixture.keyspace.revision() + 2).flat_map(|main| [0, 1].map(|sub| Revision { main, sub }));
        let wanted: Vec<Revision> = all.filter(|_| rng.below(3) > 0).collect();
        let view = fixture.archive.view();
        let mut found = Vec::new();
        view.get_each(&wanted, &mut |record| found.push(record)).unwrap();
        assert!(found.into_iter().eq(wanted.iter().map(|at| view.get(*at).unwrap())), "round {round}");
    }
}
