//! Regression tests for `cli cluster`: simulates scenarios that failed on real hosts, and checks the
//! commands' output. In a command line, `@N` is the SSH destination of the host `webN`.

use std::{fs, path::Path};

use cli_common::{
    exit::Exit::{Failure, Success, Unchanged},
    hosts,
};

use super::{Scene, world::Release};
use crate::cluster::protocol::files;

const REVOKED: &str = "is no longer in the cluster. Its certificates are revoked at every member";

pub(super) fn cluster(hosts: &str) -> Scene {
    let mut scene = Scene::new(0, 5);
    scene.expect(0, &format!("up {hosts}"), Success, "create a new cluster");
    scene.admins[1].set_list(&scene.admins[0].list());
    scene.assert_works();
    scene
}

#[test]
fn a_renamed_host_keeps_its_member() {
    let mut scene = cluster("@1 @2");
    let data = scene.world().computers[0].disk.data;
    "db1".clone_into(&mut scene.world().computers[0].name);
    scene.expect(0, "check", Success, "db1: the cluster knows it as web1");
    scene.expect(0, "up", Success, "rename web1 to db1");
    assert_eq!(scene.world().computers[0].disk.data, data);
    "db2".clone_into(&mut scene.world().computers[1].name);
    scene.expect(1, "remove web2", Success, REVOKED);
    scene.assert_works();
}

/// Interrupts a command after `steps` steps, and reruns it. Returns whether the first run finished before the
/// interruption.
pub(super) fn cut_and_repeat(scene: &mut Scene, words: &str, steps: usize) -> bool {
    let mut command = scene.start(0, words);
    let has_ended = (0..steps).any(|_| scene.step(0, &mut command).is_some());
    drop(command);
    scene.expect(0, words, Success, "");
    scene.assert_works();
    has_ended
}

#[test]
fn a_member_moves_and_its_host_stays() {
    for steps in (0..).step_by(3) {
        let mut scene = cluster("@1 @2 @3 @4");
        let admin = scene.world().computers[2].certificate("admin").to_owned();
        let has_ended = cut_and_repeat(&mut scene, "up --store web4 --no-store web3", steps);
        let stores: Vec<bool> = scene.world().roster().unwrap().list().iter().map(|it| it.is_store).collect();
        assert_eq!(stores, [true, true, false, true]);
        assert!(!scene.world().accepts(0, &admin));
        scene.expect(1, "up", Success, "nothing to do");
        if has_ended {
            break;
        }
    }
    cluster("@1 @2 @3").expect(0, "up --no-store web3", cli_common::exit::Exit::Usage, "");
}

#[test]
fn a_host_keeps_its_member_and_its_lease_at_a_new_address() {
    for at in [2, 3] {
        for steps in (0..).step_by(3) {
            let mut scene = cluster("@1 @2 @3 @4");
            let data = scene.world().computers[at].disk.data;
            let mut world = scene.world();
            let computer = &mut world.computers[at];
            (computer.address, computer.disk.store, computer.disk.overlayd) =
                ([10, 91, 0, 9].into(), None, None);
            drop(world);
            let has_ended = cut_and_repeat(&mut scene, "up @9", steps);
            assert_eq!(scene.world().computers[at].disk.data, data);
            if has_ended {
                break;
            }
        }
    }
}

#[test]
fn a_reinstalled_member_is_replaced_by_either_command() {
    let mut scene = cluster("@1 @2 @3");
    for words in ["up", "replace web3 @3"] {
        scene.reinstall(2);
        scene.expect(0, "check", Failure, "web3: it has lost its keys");
        scene.expect(0, words, Success, &format!("the earlier installation of web3 {REVOKED}"));
        scene.assert_works();
    }
}

#[test]
fn most_members_without_data_found_no_empty_store() {
    let mut scene = cluster("@1 @2 @3");
    scene.reinstall(1);
    scene.reinstall(2);
    scene.expect(0, "up --ignore store", Unchanged, "web1 runs, web2 has no data, web3 has no data");
    scene.world().computers[0].is_on = false;
    scene.expect(0, "up", Unchanged, "web1 is unreachable");
}

#[test]
fn a_stopped_store_is_started_and_renewed() {
    let mut scene = cluster("@1 @2 @3");
    for computer in &mut scene.world().computers {
        computer.disk.store = None;
    }
    scene.expect(0, "remove web3", Unchanged, "web3: without it, the store cannot accept writes");
    scene.expect(1, "renew", Failure, "3 of 3 hosts have new certificates");
    scene.expect(0, "up @4", Success, "web1, web2, web3: start the store");
    assert_eq!(scene.admins[0].list().len(), 4);
    scene.assert_works();
}

#[test]
fn a_stale_list_brings_no_host_back() {
    let mut scene = cluster("@1 @2 @3 @4");
    scene.expect(0, "remove web4", Success, REVOKED);
    scene.expect(1, "upgrade", Success, "web4: it is in your inventory but not in the cluster");
    scene.expect(1, "up", Success, "nothing to do");
    assert_eq!(scene.admins[1].list(), scene.admins[0].list());
}

#[test]
fn revoked_is_said_when_every_member_refuses() {
    let mut scene = cluster("@1 @2 @3 @4 @5");
    // Only SSH to web1 fails. The other members can still reach it.
    scene.world().computers[0].has_ssh = false;
    scene.expect(0, "remove web4", Failure, REVOKED);
    scene.world().computers[0].is_on = false;
    scene.expect(0, "remove web5", Failure, "may still be accepted:\n  web1 does not answer");
    let mut world = scene.world();
    (world.computers[0].is_on, world.computers[0].has_ssh) = (true, true);
    drop(world);
    scene.expect(1, "check", Failure, "web5: its removal is not finished");
    scene.expect(1, "up", Success, &format!("web5 {REVOKED}"));
    scene.assert_works();
}

#[test]
fn of_two_admins_who_plan_at_once_the_second_plans_anew() {
    let mut scene = cluster("@1 @2 @3");
    scene.world().computers[2].has_ssh = false;
    let mut first = scene.start(0, "up @4");
    while !scene.log.iter().any(|line| line.contains("web4: install")) {
        assert_eq!(scene.step(0, &mut first), None);
    }
    scene.world().computers[2].has_ssh = true;
    scene.expect(1, "up @5", Failure, "not reached: web1, web2");
    while scene.step(0, &mut first).is_none() {}
    assert!(scene.log.iter().any(|line| line.contains("somebody else has changed the list of hosts")));
    drop(first);
    scene.expect(0, "up @4", Success, "");
    assert_eq!(scene.admins[0].list().len(), 5);
    scene.assert_works();
}

#[test]
fn a_copy_of_a_member_joins_as_a_host_of_its_own() {
    let mut scene = cluster("@1 @2 @3");
    let disk = scene.world().computers[2].disk.clone();
    scene.world().computers[3].disk = disk;
    scene.world().computers[2].has_ssh = false;
    scene.expect(0, "up @4", Unchanged, "its address is 10.91.0.3 in the list of hosts");
    scene.world().computers[2].has_ssh = true;
    scene.expect(0, "up @4", Success, "web4: move aside the files");
    assert!(scene.world().store.revoked.is_empty());
    scene.assert_works();
}

#[test]
fn a_cluster_ends_with_its_last_host() {
    let mut scene = cluster("@1 @2");
    scene.expect(0, "remove web1", Unchanged, "If it has the only member");
    scene.expect(0, "remove web2", Success, REVOKED);
    scene.expect(1, "remove web1", Success, "there is no cluster any more");
}

/// Loads the files of two hosts as left by the last release that kept no roster in the store. The CA's key is
/// missing.
fn sample() -> Scene {
    let mut scene = Scene::new(0, 2);
    for (at, host) in ["web1", "web2"].into_iter().enumerate() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/released/cluster").join(host);
        for path in files::INSPECTED {
            if let Ok(contents) = fs::read_to_string(folder.join(Path::new(path).file_name().unwrap())) {
                scene.world().write(at, path, &contents);
            }
        }
    }
    let list = hosts::parse(scene.world().computers[0].file(files::HOSTS)).unwrap();
    scene.start_earlier_cluster(&list);
    scene
}

#[test]
fn a_cluster_of_the_earlier_release_is_taken_over_as_it_is() {
    let mut scene = sample();
    let files =
        |scene: &Scene| scene.world().computers.iter().map(|it| it.disk.files.clone()).collect::<Vec<_>>();
    let before = files(&scene);
    scene.expect(0, "check", Success, "web2: its certificate can read and change everything in the store");
    scene.expect(0, "up", Success, "keep the list of hosts in the store");
    scene.expect(0, "up", Success, "nothing to do");
    assert_eq!(files(&scene), before);
    scene.expect(0, "remove web2", Failure, "web1 has an earlier release: run `cli cluster upgrade`");
    scene.expect(0, "upgrade", Success, "the new binaries run on 1 host");
    scene.expect(0, "up", Success, &format!("web2 {REVOKED}"));
    assert_eq!(scene.world().computers[0].disk.store, Some(Release::This));
}

#[test]
fn nodes_of_the_earlier_release_get_limited_rights() {
    let mut scene = Scene::new(0, 5);
    scene.make_earlier_cluster(5);
    scene.world().computers[4].is_on = false;
    scene.expect(1, "upgrade", Failure, "not reached: web5");
    scene.expect(1, "remove web5 --ignore rights", Failure, "run: cli cluster renew --new-ca");
    scene.expect(0, "up --ignore rights --ignore names", Success, "backups: the timer runs on 3 hosts");
    scene.expect(0, "up --ignore rights --ignore names", Success, "nothing to do");
    scene.expect(0, "up --ignore rights", Success, "web1, web2, web3, web4: DNS and the network weft");
    scene.expect(
        0,
        "up",
        Success,
        "web4 has only the permissions that overlayd needs. Its old key is revoked",
    );
    scene.expect(0, "check", Success, "web5: it was removed from the cluster, but");
    scene.expect(0, "renew --new-ca", Success, "");
    assert!(scene.world().roster().unwrap().unrevoked.is_empty());
    scene.assert_works();
}

#[test]
fn a_removal_brings_nothing_that_was_declined() {
    let mut scene = Scene::new(0, 5);
    scene.expect(0, "up @1 @2 @3 @4 @5 --ignore names --ignore rights", Success, "");
    let (exit, said) = scene.run(0, "remove web5");
    assert!(exit == Success && !said.contains("DNS and the network") && !said.contains("a new key"));
    scene.expect(0, "up", Success, "web4 has only the permissions that overlayd needs");
    scene.assert_works();
}
