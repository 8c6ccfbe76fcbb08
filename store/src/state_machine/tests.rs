#![allow(clippy::unwrap_used, reason = "tests")]

//! Tests of the state machine: etcd-compatible initial indexes, snapshots, digests and consistency checks.

use etcd_proto::etcdserverpb::PutRequest;

use super::*;
use crate::keyspace::v3::request::{V3Op, V3Request};
use crate::state_machine::membership::Member;
use crate::storage::snapshot::SnapshotError;

fn cluster() -> Membership {
    Membership::bootstrap(
        (1..=3).map(|n| Member::bootstrap(&format!("n{n}"), &[format!("http://h{n}:2380")], "t")).collect(),
    )
}

fn apply(machine: &mut Machine, command: Command) -> Applied {
    let id = RequestId { member: 1, number: machine.applied.index };
    let position = Position { index: machine.applied.index + 1, term: 2 };
    machine.apply(position, &CommandWithId { id, command }.encode()).unwrap().unwrap()
}

/// etcd's index after n joins, n publishes and the version is 2n + 1.
#[test]
fn the_first_user_write_of_three_members_gets_index_8() {
    let mut machine = Machine::bootstrap(cluster());
    assert_eq!(machine.applied, Position { index: 3, term: 1 });
    for id in machine.membership.ids() {
        let client_urls = vec![format!("http://c{id}:2379")];
        apply(&mut machine, Command::Publish { member: id, name: "n".into(), client_urls });
    }
    apply(&mut machine, Command::SetClusterVersion("3.2.0".into()));
    assert_eq!(machine.tree.index(), 7);
    let applied = apply(&mut machine, Command::V2(set("/1/a".into(), "1".into())));
    assert_eq!(applied.result.unwrap().outcomes()[0].event.index(), 8);
    assert_eq!(machine.membership.client_urls().len(), 3);
}

#[test]
fn an_unreadable_entry_changes_nothing() {
    let mut machine = Machine::bootstrap(cluster());
    let before = machine.snapshot();
    assert!(machine.apply(Position { index: 4, term: 2 }, &[7]).is_err());
    assert_eq!(machine.snapshot(), before);
}

/// `Sync`, written by earlier versions, removes all expired nodes; `Expire` has a limit.
#[test]
fn existing_entries_keep_their_meaning() {
    let with_expired_keys = || {
        let mut machine = Machine::bootstrap(cluster());
        for n in 0..5 {
            let path = format!("/1/{n}");
            let value = String::new();
            let op = TreeOp::Set { path, dir: false, value, expires_ns: Some(n), refresh: false };
            apply(&mut machine, Command::V2(op));
        }
        machine
    };
    // These encode `Command::Sync { now_ns: 1_000_000_000 }`, and `Command::Expire` with the same time and a
    // limit of 2.
    let sync = [1, 7, 9, 3, 0x80, 0xa8, 0xd6, 0xb9, 0x07];
    let expire = [1, 7, 9, 6, 0x80, 0xa8, 0xd6, 0xb9, 0x07, 2];
    for (entry, expired_count) in [(&sync[..], 5), (&expire[..], 2)] {
        let mut machine = with_expired_keys();
        let position = Position { index: machine.applied.index + 1, term: 2 };
        let applied = machine.apply(position, entry).unwrap().unwrap();
        assert_eq!(applied.result.unwrap().outcomes().len(), expired_count);
    }
}

fn write(key: &str, value: &str) -> Command {
    Command::V2(set(format!("/1/{key}"), value.to_owned()))
}

/// Applies the leader's next consistency check to all `members`, and returns the result of each.
fn check(members: &mut [Machine], leader: usize) -> Vec<Comparison> {
    let command = members[leader].checks.next().expect("a consistency check must be due");
    let verdicts = members.iter_mut().map(|machine| match apply(machine, command.clone()).result {
        Ok(CommandEffect::Checked(verdict)) => verdict,
        other => panic!("{other:?}"),
    });
    verdicts.collect()
}

fn three_members() -> [Machine; 3] {
    [cluster(), cluster(), cluster()].map(Machine::bootstrap)
}

#[test]
fn consistency_check_detects_divergence_without_false_alarms() {
    let mut members = three_members();
    for n in 0..20 {
        apply_all(&mut members, &write("k", &n.to_string()));
        let all = check(&mut members, n % 3);
        assert!(
            all.iter()
                .all(|verdict| *verdict == if n == 0 { Comparison::Unknown } else { Comparison::Equal })
        );
    }
    // Change one member's tree, bypassing the log. The mark from before the change is still equal.
    members[1].tree.apply(&set("/1/other".to_owned(), "x".to_owned())).unwrap();
    apply_all(&mut members, &write("k", "20"));
    assert_eq!(check(&mut members, 0), [Comparison::Equal; 3]);
    let found = check(&mut members, 0);
    assert_eq!((found[0], found[2]), (Comparison::Equal, Comparison::Equal));
    let Comparison::Differs(mismatch) = found[1] else { panic!("{found:?}") };
    assert!(mismatch.own != mismatch.leader && mismatch.index + 1 == members[0].applied.index);
    let me = members[1].membership.ids()[1];
    let pending_alarm = members[1]
        .checks
        .pending_alarm(me, &members[1].alarms)
        .expect("the diverged member must raise an alarm");
    assert!(members[0].checks.pending_alarm(me, &members[0].alarms).is_none());
    apply_all(&mut members, &pending_alarm);
    for machine in &members {
        assert_eq!(machine.alarms.get(me, AlarmKind::Corrupt), Some(mismatch.to_string().as_str()));
    }
    assert!(
        members[1].checks.pending_alarm(me, &members[1].alarms).is_none(),
        "the alarm must be proposed only once"
    );
}

#[test]
fn a_difference_in_the_v3_keys_is_found_too() {
    let mut members = three_members();
    let put = |value: &'static [u8]| {
        let key = b"k".as_slice().into();
        let value = value.into();
        let op = V3Op::Put(PutRequest { key, value, ..PutRequest::default() });
        Command::V3(Box::new(V3Request::internal(1_000_000_000, op)))
    };
    apply_all(&mut members, &put(b"same"));
    assert_eq!(check(&mut members, 0), [Comparison::Unknown; 3]);
    for (machine, value) in members.iter_mut().zip([b"a", b"b", b"a"]) {
        apply(machine, put(value));
    }
    check(&mut members, 0);
    let found = check(&mut members, 0);
    assert!(matches!(found[..], [Comparison::Equal, Comparison::Differs(_), Comparison::Equal]), "{found:?}");
}

#[test]
fn checks_end_when_the_last_change_has_been_compared() {
    let mut members = three_members();
    assert!(members[0].checks.next().is_none(), "no check may be due before the first change");
    apply_all(&mut members, &write("k", "v"));
    assert_eq!(check(&mut members, 0), [Comparison::Unknown; 3]);
    assert_eq!(check(&mut members, 0), [Comparison::Equal; 3]);
    assert!(members.iter().all(|machine| machine.checks.next().is_none()));
}

fn apply_all(members: &mut [Machine], command: &Command) {
    for machine in members {
        apply(machine, command.clone());
    }
}

/// After a restart a member has no marks, whether it starts from its checkpoint or from a snapshot.
#[test]
fn a_restarted_member_compares_from_its_first_check_on() {
    let mut members = three_members();
    apply_all(&mut members, &write("k", "v"));
    check(&mut members, 0);
    members[2] = Machine::from_snapshot(&members[0].snapshot()).unwrap();
    apply_all(&mut members, &write("k", "w"));
    assert_eq!(check(&mut members, 0), [Comparison::Equal, Comparison::Equal, Comparison::Unknown]);
    assert_eq!(
        check(&mut members, 2),
        [Comparison::Equal; 3],
        "the comparison must also work when the restarted member is the leader"
    );
}

#[test]
fn an_alarm_stays_until_its_member_was_restarted_and_is_equal_again() {
    let mut members = three_members();
    let me = members[1].membership.ids()[1];
    let raise =
        Command::Alarm { member: me, kind: AlarmKind::Corrupt, raise: true, text: "differs".to_owned() };
    apply_all(&mut members, &raise);
    assert!(
        matches!(apply(&mut members[0], raise.clone()).result, Ok(CommandEffect::Ignored)),
        "raising the alarm again must be ignored"
    );
    apply(&mut members[1], raise.clone());
    apply(&mut members[2], raise);
    members[1].checks.check(
        Some(StateMark { index: 7, digest: Digest::default() }),
        StateMark { index: 8, digest: members[1].digest() },
    );
    assert!(
        members[1].checks.pending_alarm(me, &members[1].alarms).is_none(),
        "the alarm must stay until the states have been compared"
    );
    check(&mut members, 0);
    apply_all(&mut members, &write("k", "v"));
    check(&mut members, 0);
    let pending_alarm = members[1]
        .checks
        .pending_alarm(me, &members[1].alarms)
        .expect("the member must clear its alarm once the states are equal");
    apply_all(&mut members, &pending_alarm);
    assert!(members.iter().all(|machine| machine.alarms.is_empty()));
    let unknown_member =
        Command::Alarm { member: 99, kind: AlarmKind::NoSpace, raise: true, text: String::new() };
    assert!(matches!(apply(&mut members[0], unknown_member).result, Ok(CommandEffect::Ignored)));
}

/// The digest covers all replicated state, and nothing that belongs to one member.
#[test]
fn the_digest_covers_every_part_of_the_state() {
    let change: [fn(&mut Machine); 8] = [
        |machine| machine.applied.index += 1,
        |machine| machine.applied.term += 1,
        |machine| machine.membership.version.push('x'),
        |machine| machine.membership.cluster_id += 1,
        |machine| machine.alarms.raise(1, AlarmKind::NoSpace, String::new()),
        |machine| drop(machine.tree.apply(&set("/1/k".to_owned(), String::new()))),
        |machine| {
            let path = "/1/t".to_owned();
            let op = TreeOp::Set { path, dir: false, value: "v".into(), expires_ns: Some(2), refresh: false };
            drop(machine.tree.apply(&op));
        },
        // Two changes that leave no node behind: index and history alone differ.
        |machine| {
            drop(machine.tree.apply(&set("/1/gone".to_owned(), String::new())));
            drop(machine.tree.apply(&TreeOp::Delete {
                path: "/1/gone".into(),
                dir: false,
                recursive: false,
            }));
        },
    ];
    let mut base = Machine::bootstrap(cluster());
    let op = TreeOp::Set {
        path: "/1/t".into(),
        dir: false,
        value: "v".into(),
        expires_ns: Some(1),
        refresh: false,
    };
    base.tree.apply(&op).unwrap();
    let snapshot = base.snapshot();
    let mut seen = std::collections::BTreeSet::from([base.digest()]);
    for change in change {
        let mut machine = Machine::from_snapshot(&snapshot).unwrap();
        assert_eq!(machine.digest(), base.digest());
        machine.checks.check(None, StateMark { index: 1, digest: Digest::default() });
        assert_eq!(machine.digest(), base.digest());
        change(&mut machine);
        seen.insert(machine.digest());
    }
    assert_eq!(seen.len(), 9);
}

/// Members of different versions compare the digest, and checkpoints contain it, so it must not change.
#[test]
fn the_digest_is_unchanged() {
    let mut machine = Machine::bootstrap(cluster());
    apply(&mut machine, write("k", "v"));
    assert_eq!(machine.digest().to_string(), "db860a6a8509b28fe2c36ae4082b70d3");
}

#[test]
fn a_snapshot_whose_state_was_changed_is_refused() {
    let mut machine = Machine::bootstrap(cluster());
    apply(&mut machine, write("key", "a rare value"));
    let mut data = machine.snapshot();
    let at = data.windows(12).rposition(|bytes| bytes == b"a rare value").unwrap();
    data[at] = b'b';
    assert!(matches!(Machine::from_snapshot(&data), Err(SnapshotError::Digest { .. })));
}
