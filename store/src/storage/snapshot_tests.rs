//! Tests that snapshots round-trip, and that corrupt or truncated snapshots are rejected.
#![allow(clippy::unwrap_used, reason = "tests")]

use proptest::prelude::*;

use super::*;
use crate::keyspace::v2::TreeOp;
use crate::state_machine::membership::Member;
use crate::wire::command::{Command, CommandWithId, RequestId};

fn machine(keys: u64) -> Machine {
    let members = (1..=3).map(|n| Member::bootstrap(&format!("n{n}"), &[format!("http://h{n}:2380")], "t"));
    let mut machine = Machine::bootstrap(Membership::bootstrap(members.collect()));
    (0..keys).for_each(|n| set(&mut machine, n, &n.to_string()));
    machine
}

fn set(machine: &mut Machine, n: u64, value: &str) {
    let op = TreeOp::Set {
        path: format!("/1/d{}/k{n}", n % 7),
        dir: false,
        value: value.to_owned(),
        expires_ns: n.is_multiple_of(3).then_some(1),
        refresh: false,
    };
    let command = CommandWithId { id: RequestId { member: 1, number: n }, command: Command::V2(op) };
    let position = Position { index: machine.applied.index + 1, term: 2 };
    machine.apply(position, &command.encode()).unwrap();
}

#[test]
fn snapshot_round_trips() {
    let machine = machine(1200);
    let copy = Machine::from_snapshot(&machine.snapshot()).unwrap();
    assert_eq!(copy.snapshot(), machine.snapshot());
    assert_eq!(copy.digest(), machine.digest());
    assert_eq!(copy.tree.history().first_index(), machine.tree.history().first_index());
    assert_eq!(copy.tree.next_expiry(), machine.tree.next_expiry());
}

#[test]
fn snapshot_is_unaffected_by_later_changes() {
    let mut machine = machine(2000);
    let before = machine.snapshot();
    let frozen = machine.freeze();
    for n in 0..3000 {
        set(&mut machine, n, "changed");
    }
    let delete = TreeOp::Delete { path: "/1/d3".to_owned(), dir: true, recursive: true };
    machine.tree.apply(&delete).unwrap();
    let mut bytes = Vec::new();
    frozen.write_to(&mut bytes).unwrap();
    assert!(bytes == before, "the snapshot contains later changes");
    assert_ne!(machine.snapshot(), before);
}

#[test]
fn invalid_snapshot_is_rejected_with_the_offset() {
    let bytes = machine(20).snapshot();
    assert_eq!(Machine::from_snapshot(&[9]).unwrap_err(), SnapshotError::Version(9));
    assert_eq!(Machine::from_snapshot(&[]).unwrap_err(), SnapshotError::Damaged { offset: 0 });
    let trailing = [&bytes[..], &[0]].concat();
    let offset = bytes.len() as u64;
    assert_eq!(Machine::from_snapshot(&trailing).unwrap_err(), SnapshotError::Trailing { offset });
    let mut oversized = bytes;
    // Byte 1 is the most significant byte of the first record's length.
    oversized[1] = 0xff;
    assert_eq!(Machine::from_snapshot(&oversized).unwrap_err(), SnapshotError::Damaged { offset: 1 });
}

#[test]
fn truncated_snapshot_is_rejected() {
    let bytes = machine(20).snapshot();
    for length in 0..bytes.len() {
        assert!(
            matches!(Machine::from_snapshot(&bytes[..length]), Err(SnapshotError::Damaged { .. })),
            "{length}"
        );
    }
}

proptest! {
    /// The digest detects corruption that still decodes. It does not cover the events, which the checksum of
    /// the transfer protects.
    #[test]
    fn flipped_bit_never_yields_different_keys(at in any::<prop::sample::Index>(), bit in 0u8..8) {
        let machine = machine(50);
        let mut bytes = machine.snapshot();
        let at = at.index(bytes.len());
        bytes[at] ^= 1 << bit;
        if let Ok(other) = Machine::from_snapshot(&bytes) {
            prop_assert_eq!(other.digest(), machine.digest());
        }
    }
}
