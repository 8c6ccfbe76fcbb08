//! Tests of the mirror that keeps the overlay's keys equal in the v2 and v3 keyspaces.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeMap;

use etcd_proto::etcdserverpb::{DeleteRangeRequest, PutRequest};
use proptest::prelude::*;

use super::*;
use crate::keyspace::v2::{Tree, TreeOp};
use crate::keyspace::v3::Keyspace;
use crate::keyspace::v3::request::{GrantLease, V3Op, V3Request, V3Response};

const DAY_S: i64 = 86_400;
const SUBNET: &str = "subnets/172.17.5.0-24";
/// The number of passes within which both sides must converge, from any state.
const MAX_PASSES: usize = 6;

/// Both keyspaces, with a clock.
struct BothKeyspaces {
    tree: Tree,
    keyspace: Keyspace,
    prefix: Prefix,
    now_ns: i64,
    leases: u32,
}

fn subnet_lease(host: u8) -> String {
    format!(
        r#"{{"PublicIP":"10.0.0.{host}","BackendType":"vxlan","BackendData":{{"VtepMAC":"02:00:00:00:00:0{host}"}}}}"#
    )
}

/// The keys of one keyspace, each with its value and whether it expires.
type Contents = BTreeMap<String, (String, bool)>;

impl BothKeyspaces {
    fn new() -> BothKeyspaces {
        let prefix = Prefix::parse("/coreos.com/network/").unwrap();
        let now_ns = 1_000_000 * SECOND_NS;
        BothKeyspaces { tree: Tree::new(), keyspace: Keyspace::default(), prefix, now_ns, leases: 0 }
    }

    fn v3(&mut self, op: V3Op) -> Option<V3Response> {
        self.keyspace.apply(V3Request::internal(self.now_ns, op)).unwrap().result.ok()
    }

    /// Writes a v2 key as a host would.
    fn set_v2(&mut self, name: &str, value: &str, ttl_s: Option<i64>) {
        let expires_ns = ttl_s.map(|ttl_s| self.now_ns + ttl_s * SECOND_NS);
        let path = self.prefix.v2_path(name);
        let value = value.to_owned();
        self.tree.apply(&TreeOp::Set { path, dir: false, value, expires_ns, refresh: false }).unwrap();
    }

    fn delete_v2(&mut self, name: &str) {
        let path = self.prefix.v2_path(name);
        let _ = self.tree.apply(&TreeOp::Delete { path, dir: false, recursive: false });
    }

    /// Writes a v3 key with a new v3 lease, as flannel does.
    fn set_v3(&mut self, name: &str, value: &str, ttl_s: Option<i64>) -> i64 {
        self.leases += 1;
        let id = ttl_s.map_or(0, |_| i64::from(self.leases));
        if let Some(ttl_s) = ttl_s {
            self.v3(V3Op::GrantLease(GrantLease { id, ttl_s })).unwrap();
        }
        let key = self.prefix.v3_key(name);
        let value = value.to_owned().into();
        self.v3(V3Op::Put(PutRequest { key, value, lease: id, ..PutRequest::default() })).unwrap();
        id
    }

    fn delete_v3(&mut self, name: &str) {
        let key = self.prefix.v3_key(name);
        self.v3(V3Op::DeleteRange(DeleteRangeRequest { key, ..DeleteRangeRequest::default() })).unwrap();
    }

    fn wait(&mut self, seconds: i64) {
        self.now_ns += seconds * SECOND_NS;
        self.tree.expire(self.now_ns, usize::MAX);
        self.v3(V3Op::ExpireLeases(1000)).unwrap();
    }

    fn view(&self) -> OverlayKeys {
        let selection = OverlaySelection::select(&self.prefix, &self.tree, &self.keyspace).unwrap();
        let mut view = selection.load().unwrap();
        view.set_times(self.keyspace.leases(), self.now_ns, self.now_ns);
        view
    }

    /// Runs one pass of the mirror, applying only the first `max_writes` commands. Returns the number of
    /// steps.
    fn pass(&mut self, mut max_writes: usize) -> usize {
        let view = self.view();
        let steps = view.steps();
        let count = steps.len();
        for (name, step) in steps {
            self.leases += 1;
            for write in step.writes(&self.prefix, &name, mirror_lease_id(self.leases), self.now_ns) {
                if max_writes == 0 {
                    return count;
                }
                max_writes -= 1;
                let applies = match write {
                    MirrorWrite::V2(op, _) => self.tree.apply(&op).is_ok(),
                    MirrorWrite::V3(op) => match self.v3(op) {
                        Some(V3Response::Kv(response)) => response.has_succeeded(),
                        response => response.is_some(),
                    },
                };
                if !applies {
                    break;
                }
            }
        }
        count
    }

    /// Mirrors until there is nothing to do. Returns the number of steps.
    fn converge(&mut self) -> usize {
        let mut pass = |_| {
            self.wait(0);
            self.pass(usize::MAX)
        };
        let passes: Vec<usize> = (0..=MAX_PASSES).map(&mut pass).collect();
        assert_eq!(passes.last(), Some(&0), "the mirror does not converge: {passes:?}, {:#?}", self.view());
        passes.iter().sum()
    }

    fn contents(&self) -> [Contents; 2] {
        let view = self.view();
        let keys = |content_of: fn(&MirroredKey) -> Option<(String, bool)>| {
            view.entries().iter().filter_map(|(name, key)| Some((name.clone(), content_of(key)?))).collect()
        };
        [
            keys(|key| key.v2.as_ref().map(|v2| (v2.value.clone(), v2.expires_ns.is_some()))),
            keys(|key| key.v3.as_ref().map(|v3| (v3.value.clone(), v3.lease != 0))),
        ]
    }

    /// Asserts that both sides have this value, and whether the key expires.
    fn assert_both(&self, name: &str, value: &str, expires: bool) {
        for side in self.contents() {
            assert_eq!(side.get(name), Some(&(value.to_owned(), expires)), "{:#?}", self.view());
        }
    }

    fn assert_none(&self, name: &str) {
        assert!(self.contents().iter().all(|side| !side.contains_key(name)), "{:#?}", self.view());
    }

    /// Returns whether the v3 history contains a deletion of the key.
    fn was_deleted_in_v3(&self, name: &str) -> bool {
        let key = self.prefix.v3_key(name);
        let changes = self.keyspace.changes_since(1, usize::MAX).unwrap();
        changes.iter().any(|change| change.record.is_delete && change.kv().key == key)
    }
}

#[test]
fn keys_are_copied_in_both_directions_with_their_ttl() {
    let mut world = BothKeyspaces::new();
    world.set_v2("config", "{}", None);
    world.set_v2(SUBNET, &subnet_lease(1), Some(DAY_S));
    world.set_v3("subnets/172.17.6.0-24", &subnet_lease(2), Some(DAY_S));
    world.set_v3("subnets/172.17.7.0-24", &subnet_lease(3), None);
    world.converge();
    world.assert_both("config", "{}", false);
    world.assert_both(SUBNET, &subnet_lease(1), true);
    world.assert_both("subnets/172.17.6.0-24", &subnet_lease(2), true);
    world.assert_both("subnets/172.17.7.0-24", &subnet_lease(3), false);
    world.wait(DAY_S + 1);
    world.converge();
    assert_eq!(world.contents().map(|side| side.len()), [2, 2], "subnet leases must expire on both sides");
}

#[test]
fn deletion_is_mirrored_and_not_undone() {
    let mut world = BothKeyspaces::new();
    // Cover deleting the copy as well as deleting the original.
    let original_in_v2 = |world: &mut BothKeyspaces| world.set_v2(SUBNET, &subnet_lease(1), Some(DAY_S));
    let original_in_v3 = |world: &mut BothKeyspaces| {
        world.set_v3(SUBNET, &subnet_lease(1), Some(DAY_S));
    };
    for create in [&original_in_v2 as &dyn Fn(&mut BothKeyspaces), &original_in_v3] {
        for delete in [BothKeyspaces::delete_v2, BothKeyspaces::delete_v3] {
            create(&mut world);
            world.converge();
            world.assert_both(SUBNET, &subnet_lease(1), true);
            // The mirror does not run for a while.
            delete(&mut world, SUBNET);
            world.wait(3600);
            world.converge();
            world.assert_none(SUBNET);
        }
    }
}

#[test]
fn a_network_that_is_deleted_on_one_side_is_put_back_from_the_other() {
    const OTHER: &str = "subnets/172.17.6.0-24";
    for is_v2 in [true, false] {
        // The leader may fail after any number of commands.
        for max_writes in 0..16 {
            let mut world = BothKeyspaces::new();
            world.set_v2("config", "{}", None);
            world.set_v3(SUBNET, &subnet_lease(1), Some(DAY_S));
            world.set_v3(OTHER, &subnet_lease(2), Some(DAY_S));
            world.converge();
            // The mirror does not run for a while.
            for name in ["config", SUBNET, OTHER] {
                if is_v2 { world.delete_v2(name) } else { world.delete_v3(name) }
            }
            world.wait(3600);
            world.pass(max_writes);
            world.converge();
            world.assert_both("config", "{}", false);
            world.assert_both(SUBNET, &subnet_lease(1), true);
            world.assert_both(OTHER, &subnet_lease(2), true);
            assert!(!is_v2 || !world.was_deleted_in_v3(SUBNET));
        }
    }
}

#[test]
fn renewals_keep_the_copy_and_are_not_written_more_often_than_needed() {
    let mut world = BothKeyspaces::new();
    world.set_v2(SUBNET, &subnet_lease(1), Some(DAY_S));
    let kept_alive = world.set_v3("subnets/172.17.6.0-24", &subnet_lease(2), Some(300));
    world.converge();
    let mut steps = 0;
    for hour in 1..=50 {
        for _ in 0..36 {
            world.wait(100);
            world.v3(V3Op::RenewLease(kept_alive)).unwrap();
            steps += world.converge();
        }
        if hour % 23 == 0 {
            world.set_v2(SUBNET, &subnet_lease(1), Some(DAY_S));
        }
        world.assert_both(SUBNET, &subnet_lease(1), true);
        world.assert_both("subnets/172.17.6.0-24", &subnet_lease(2), true);
    }
    // Every second one of the 1,800 keep-alives needs a write, and each write needs a sync record.
    assert!(steps < 1900, "{steps}");
    assert!(!world.was_deleted_in_v3(SUBNET));
}

#[test]
fn copy_that_expired_while_mirror_was_off_does_not_delete_the_original() {
    let mut world = BothKeyspaces::new();
    let kept_alive = world.set_v3(SUBNET, &subnet_lease(1), Some(DAY_S));
    world.set_v2("subnets/172.17.6.0-24", &subnet_lease(2), Some(DAY_S));
    world.converge();
    for _ in 0..3 {
        world.wait(DAY_S / 2);
        world.v3(V3Op::RenewLease(kept_alive)).unwrap();
        world.set_v2("subnets/172.17.6.0-24", &subnet_lease(2), Some(DAY_S));
    }
    assert_eq!(world.contents().map(|side| side.len()), [1, 1]);
    world.converge();
    world.assert_both(SUBNET, &subnet_lease(1), true);
    world.assert_both("subnets/172.17.6.0-24", &subnet_lease(2), true);
}

#[test]
fn v2_host_wins_a_subnet_conflict_and_the_loser_sees_a_deletion() {
    let mut world = BothKeyspaces::new();
    world.set_v3(SUBNET, &subnet_lease(2), Some(DAY_S));
    world.wait(1);
    world.set_v2(SUBNET, &subnet_lease(1), Some(DAY_S));
    world.converge();
    world.assert_both(SUBNET, &subnet_lease(1), true);
    assert!(world.was_deleted_in_v3(SUBNET));
    // A later takeover, as flanneld may do based on its old subnet.env, also deletes the previous lease
    // first.
    let before = world.tree.index();
    world.set_v3(SUBNET, &subnet_lease(3), Some(DAY_S));
    world.converge();
    world.assert_both(SUBNET, &subnet_lease(3), true);
    let path = world.prefix.v2_path(SUBNET);
    let deleted = world.tree.history().scan(&path, false, before + 1, 0).unwrap().unwrap();
    assert_eq!(
        deleted.action,
        crate::keyspace::v2::Action::Expire,
        "the action must be one that flanneld 0.10 understands"
    );
}

#[test]
fn a_host_that_changes_the_api_keeps_its_subnet() {
    let mut world = BothKeyspaces::new();
    world.set_v2(SUBNET, &subnet_lease(1), Some(DAY_S));
    world.converge();
    world.wait(3600);
    // Current flannel writes more into the value.
    let newer = subnet_lease(1).replace(r#""BackendType""#, r#""PublicIPv6":null,"BackendType""#);
    world.set_v3(SUBNET, &newer, Some(DAY_S));
    world.converge();
    world.assert_both(SUBNET, &newer, true);
    // The v3 key now determines the expiry.
    world.wait(DAY_S - 1800);
    world.converge();
    world.assert_both(SUBNET, &newer, true);
    // The host switches back to v2 before the mirror runs again.
    world.set_v2(SUBNET, &subnet_lease(1), Some(DAY_S));
    world.converge();
    world.assert_both(SUBNET, &subnet_lease(1), true);
    assert!(!world.was_deleted_in_v3(SUBNET));

    // If the mirror did not run between the two writes, the later write wins.
    let mut world = BothKeyspaces::new();
    world.set_v2(SUBNET, &subnet_lease(1), Some(DAY_S));
    world.wait(3600);
    world.set_v3(SUBNET, &newer, Some(DAY_S));
    world.converge();
    world.assert_both(SUBNET, &newer, true);
}

#[test]
fn config_conflict_is_won_by_v2_unless_only_v3_has_leases() {
    for (v2_leases, v3_leases, winner) in
        [(false, false, "v2"), (true, false, "v2"), (true, true, "v2"), (false, true, "v3")]
    {
        let mut world = BothKeyspaces::new();
        world.set_v2("config", "v2", None);
        world.set_v3("config", "v3", None);
        if v2_leases {
            world.set_v2(SUBNET, &subnet_lease(1), Some(DAY_S));
        }
        if v3_leases {
            world.set_v3("subnets/172.17.6.0-24", &subnet_lease(2), Some(DAY_S));
        }
        world.converge();
        world.assert_both("config", winner, false);
        // From then on, the latest change on either side wins.
        world.set_v3("config", "newer", None);
        world.converge();
        world.assert_both("config", "newer", false);
        world.set_v2("config", "newest", None);
        world.converge();
        world.assert_both("config", "newest", false);
    }
}

#[test]
fn keys_that_are_not_leases_are_skipped() {
    let mut world = BothKeyspaces::new();
    let names = [
        "README",
        "",
        "..",
        "172.17.9.0-24/a",
        "_172.17.9.0-24",
        "172.17.9.0-32",
        "172.17.9.0",
        "172.17.9-24",
        "172.17.9.0-+24",
        "172.17.9.0-24y",
        "1x172.17.9.0-24",
        "172.17.9.0-24&",
        "172.17.9.0-24&fd00::",
        "172.17.9.0-24&FD00::-64",
        "172.17.9.0-24&fd00::-128",
    ];
    for name in names {
        world.set_v3(&format!("subnets/{name}"), &subnet_lease(1), None);
    }
    let dir =
        |name| TreeOp::Set { path: name, dir: true, value: String::new(), expires_ns: None, refresh: false };
    world.tree.apply(&dir(world.prefix.v2_path("subnets/172.17.1.0-24"))).unwrap();
    world.set_v3("subnets/172.17.1.0-24", &subnet_lease(1), None);
    world.set_v3("subnets/172.17.2.0-24", "x", None);
    world.set_v2("subnets/172.17.3.0-24", "{}", None);
    world.set_v2("subnets/172.17.6.0-24", r#"{"PublicIP":"host1"}"#, None);
    for (name, value) in
        [("subnets/172.17.4.0-24", vec![0xff]), ("subnets/172.17.5.0-24", vec![b' '; 2 << 20])]
    {
        let key = world.prefix.v3_key(name);
        world.v3(V3Op::Put(PutRequest { key, value: value.into(), ..PutRequest::default() })).unwrap();
    }
    let key = [&world.prefix.v3_key("subnets/")[..], &[0xff]].concat().into();
    world.v3(V3Op::Put(PutRequest { key, ..PutRequest::default() })).unwrap();
    assert_eq!(world.view().skipped.len(), names.len() + 7, "{:?}", world.view().skipped);
    for other in ["refused/10.0.0.1", "subnets-1", "config-1"] {
        world.set_v3(other, "x", None);
        world.set_v2(other, "y", None);
    }
    assert_eq!(world.converge(), 0);
}

/// If these keys were skipped, hosts that use the other API could lease the same subnets.
#[test]
fn every_key_that_flannel_accepts_as_a_lease_is_mirrored() {
    let mut world = BothKeyspaces::new();
    let dual_stack =
        subnet_lease(1).replace(r#""BackendType""#, r#""PublicIPv6":"fd00:99::1","BackendType""#);
    for base in ["172.17.2.0-24&fd00:17:0:2::-64", "172.17.3.7-24", "reserved-172.17.4.0-24"] {
        let from_v2 = format!("subnets/{base}");
        let from_v3 = format!("subnets/{}", base.replace("17.", "18."));
        world.set_v2(&from_v2, &dual_stack, Some(DAY_S));
        world.set_v3(&from_v3, &dual_stack, Some(DAY_S));
        world.converge();
        world.assert_both(&from_v2, &dual_stack, true);
        world.assert_both(&from_v3, &dual_stack, true);
    }
}

#[test]
fn a_prefix_is_a_clean_path() {
    for (text, prefix) in [("/a/b/", Some("/a/b")), ("/", None), ("", None), ("a", None), ("/a//b", None)] {
        assert_eq!(Prefix::parse(text).ok().as_ref().map(Prefix::as_str), prefix, "{text}");
    }
    assert!(Prefix::parse(&"/a".repeat(300)).is_err());
}

/// One step of the randomized test. Keys are indexes into `NAMES`. The `Set` variants hold the key, the
/// number of the host, and the TTL in seconds.
#[derive(Debug, Clone)]
enum MirrorEvent {
    SetV2(usize, u8, Option<i64>),
    SetV3(usize, u8, Option<i64>),
    DeleteV2(usize),
    DeleteV3(usize),
    /// All v3 leases are renewed, as a new leader would do.
    Renew,
    Wait(i64),
    /// The mirror runs a pass, and is interrupted after this many commands.
    Pass(usize),
}

const NAMES: [&str; 3] = ["config", SUBNET, "subnets/172.17.6.0-24"];

fn event() -> impl Strategy<Value = MirrorEvent> {
    let ttl = prop_oneof![Just(None), (5..100i64).prop_map(Some)];
    let key = || 0..NAMES.len();
    prop_oneof![
        (key(), 1..4u8, ttl.clone()).prop_map(|(key, host, ttl)| MirrorEvent::SetV2(key, host, ttl)),
        (key(), 1..4u8, ttl).prop_map(|(key, host, ttl)| MirrorEvent::SetV3(key, host, ttl)),
        key().prop_map(MirrorEvent::DeleteV2),
        key().prop_map(MirrorEvent::DeleteV3),
        Just(MirrorEvent::Renew),
        (0..60i64).prop_map(MirrorEvent::Wait),
        (0..8usize).prop_map(MirrorEvent::Pass),
        Just(MirrorEvent::Pass(usize::MAX)),
    ]
}

proptest! {
    #[test]
    fn both_sides_become_equal_and_stay_so(events in proptest::collection::vec(event(), 0..40)) {
        let mut world = BothKeyspaces::new();
        for event in events {
            match event {
                MirrorEvent::SetV2(key, host, ttl_s) => world.set_v2(NAMES[key], &subnet_lease(host), ttl_s),
                MirrorEvent::SetV3(key, host, ttl_s) => {
                    world.set_v3(NAMES[key], &subnet_lease(host), ttl_s);
                }
                MirrorEvent::DeleteV2(key) => world.delete_v2(NAMES[key]),
                MirrorEvent::DeleteV3(key) => world.delete_v3(NAMES[key]),
                MirrorEvent::Renew => drop(world.v3(V3Op::RestartLeases(()))),
                MirrorEvent::Wait(seconds) => world.wait(seconds),
                MirrorEvent::Pass(most) => {
                    world.pass(most);
                }
            }
        }
        world.converge();
        let [v2, v3] = world.contents();
        prop_assert_eq!(v2, v3);
        let notes = world.view().entries().values().filter(|key| key.v2.is_none()).count();
        prop_assert_eq!(notes, 0);
        // Leases expire on both sides, and keys without a TTL remain.
        for _ in 0..50 {
            world.wait(5);
            world.converge();
            let [v2, v3] = world.contents();
            prop_assert_eq!(v2, v3);
        }
        prop_assert!(world.contents()[0].values().all(|(_, has_end)| !has_end));
    }
}
