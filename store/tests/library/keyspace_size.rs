//! Measures the startup time and the memory of a v3 keyspace with two million keys and 2 GB of values. Run it
//! alone, so that no other test affects the resident memory.
//!
//! `cargo test --release -p store --test library keyspace_size -- --ignored --nocapture`

#![allow(clippy::disallowed_methods, reason = "this test measures real time")]

use std::sync::Arc;
use std::time::{Duration, Instant};

use etcd_proto::etcdserverpb::{PutRequest, RangeRequest};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::{TimeVal, TimeValLike as _};
use store::keyspace::v3::Keyspace;
use store::keyspace::v3::request::{V3Op, V3Request};
use store::storage::raft_log::disk::OsDisk;
use store::storage::segments::{ArchiveBatch, DiskArchive, OpenedArchive};

const KEYS: usize = 2_000_000;
const VALUE_BYTES: usize = 1000;
/// The number of puts between two writes to disk.
const BATCH: usize = 20_000;
/// The memory limit for the keys and their locations on disk, in MiB. The values would take 1,900 MiB.
const LIMIT_MIB: u64 = 700;

fn resident_mib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() >> 10
}

/// Returns the CPU time of this process in seconds. On a busy machine it is more meaningful than the elapsed
/// time.
fn cpu_s() -> f64 {
    let usage = getrusage(UsageWho::RUSAGE_SELF).unwrap();
    let seconds = |time: TimeVal| Duration::from_micros(time.num_microseconds().unsigned_abs()).as_secs_f64();
    seconds(usage.user_time()) + seconds(usage.system_time())
}

fn key(n: usize) -> String {
    format!("/registry/pods/namespace-{}/pod-{n}", n % 100)
}

#[test]
#[ignore = "writes 2 GB"]
fn two_million_keys_fit_in_the_memory_limit() {
    let dir = tempfile::tempdir().unwrap();
    let archive = Arc::new(DiskArchive::new(OsDisk, dir.path()));
    let mut keyspace = Keyspace::default();
    keyspace.records_mut().set_archive(Arc::clone(&archive) as _);
    let begun = Instant::now();
    for n in 0..KEYS {
        let key = key(n).into();
        let value = vec![b'v'; VALUE_BYTES].into();
        let put = PutRequest { key, value, ..PutRequest::default() };
        keyspace.apply(V3Request::internal(0, V3Op::Put(put))).unwrap();
        if n % BATCH == BATCH - 1 {
            let changes = keyspace.take_changes(n as u64);
            let added = &*changes.records.added;
            let removed = &*changes.records.removed;
            archive
                .write(&ArchiveBatch { summary: &changes.summary, added, removed, leases: &changes.leases })
                .unwrap();
            keyspace.records_mut().forget_written();
        }
    }
    archive.sync().unwrap();
    let took = begun.elapsed();
    let cpu = cpu_s();
    let resident = resident_mib();
    eprintln!(
        "written in {took:.1?}, {cpu:.1} s of CPU time, {resident} MiB resident, {:?}",
        archive.usage()
    );
    drop((keyspace, archive));
    let before = cpu_s();
    let begun = Instant::now();
    let OpenedArchive { archive, mut keyspace, .. } = DiskArchive::open(OsDisk, dir.path()).unwrap().unwrap();
    let took = begun.elapsed();
    let cpu = cpu_s() - before;
    let resident = resident_mib();
    eprintln!("opened in {took:.1?}, {cpu:.1} s of CPU time, {resident} MiB resident");
    keyspace.records_mut().set_archive(Arc::new(archive));
    let begun = Instant::now();
    let reads = 100_000;
    for n in 0..reads {
        let range = RangeRequest { key: key(n * 7919 % KEYS).into(), ..RangeRequest::default() };
        assert_eq!(keyspace.range(&range).unwrap().kvs[0].value.len(), VALUE_BYTES);
    }
    eprintln!("{:.1?} for each read", begun.elapsed() / u32::try_from(reads).unwrap());
    assert!(resident_mib() < LIMIT_MIB);
}
