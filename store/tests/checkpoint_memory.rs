//! Measures the memory that writing the checkpoint (the applied state on disk) takes. The test has its own
//! process, so that no other test affects the resident memory.

#![allow(clippy::unwrap_used, reason = "tests")]

use store::keyspace::v2::TreeOp;
use store::state_machine::Machine;
use store::state_machine::membership::{Member, Membership};
use store::storage::checkpoint::sled::SledState;
use store::storage::checkpoint::{Delta, MemberIdentity, StateStore};

/// The number of changed keys per checkpoint write. It corresponds to a load of 10,000 client writes per
/// second.
const KEYS: usize = 32_000;
/// The number of warm-up writes. They rebuild the checkpoint twice, which passes the whole state through
/// sled.
const WARM_UP: usize = 15;
/// The number of further writes, during which memory must not grow. They rebuild the checkpoint twice more.
const WRITES: usize = 14;
/// The memory limit after the warm-up, in KiB. It covers the keys, their state in sled, and one write of all
/// keys.
const LIMIT_KIB: u64 = 80 << 10;
/// The tolerated growth after the warm-up, in KiB, because the allocator's memory use varies.
const MAX_GROWTH_KIB: u64 = 16 << 10;

fn resident_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}

#[test]
fn checkpoint_writes_use_bounded_memory() {
    let dir = tempfile::tempdir().unwrap();
    let member = Member::bootstrap("n1", &["http://localhost:2380".to_owned()], "t");
    let mut machine = Machine::bootstrap(Membership::bootstrap(vec![member]));
    let mut state = SledState::open(dir.path()).unwrap();
    let identity = MemberIdentity { cluster_id: 1, member_id: 2 };
    let mut rebuilds = 0;
    state.replace(identity, &machine.freeze()).unwrap();
    machine.tree.take_dirty();
    let mut before = 0;
    for round in 0..WARM_UP + WRITES {
        let since = machine.tree.index();
        for n in 0..KEYS {
            let path = format!("/1/d{}/k{n}", n % 64);
            let value = format!("{round:0128}");
            let op = TreeOp::Set { path, dir: false, value, expires_ns: None, refresh: false };
            machine.tree.apply(&op).unwrap();
            machine.applied.index += 1;
        }
        let delta = Delta::take(&mut machine, since);
        state.write(&delta).unwrap();
        if state.needs_rewrite() {
            state.replace(identity, &machine.freeze()).unwrap();
            rebuilds += 1;
        }
        if round + 1 == WARM_UP {
            before = resident_kib();
        }
    }
    assert!(before <= LIMIT_KIB, "{WARM_UP} writes took {before} KiB");
    assert!(rebuilds >= 4, "the checkpoint was rebuilt {rebuilds} times");
    let after = resident_kib();
    assert!(
        after <= before + MAX_GROWTH_KIB,
        "{WRITES} writes increased the memory from {before} to {after} KiB"
    );
}
