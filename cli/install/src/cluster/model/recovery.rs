//! Simulation tests for `cli cluster backup`, `restore` and `down`, and for stale inventory files. In a
//! command line, `@N` is the SSH destination of the host `webN`.

use std::{fs, os::unix::fs::PermissionsExt as _};

use cli_common::exit::Exit::{Failure, Success, Unchanged, Usage};

use super::{Scene, accounts::cluster, world::Store};
use crate::cluster::protocol::files;

impl Scene {
    /// Interrupts a command after `steps` steps, and runs `check` after each. Returns whether the command ended by itself first.
    fn cut_off(&mut self, words: &str, steps: usize, check: impl Fn(&Self)) -> bool {
        let mut command = self.start(0, words);
        (0..steps).any(|_| {
            let has_ended = self.step(0, &mut command).is_some();
            check(self);
            has_ended
        })
    }
}

#[test]
fn a_backup_is_private_and_overwrites_nothing() {
    let mut scene = cluster("@1 @2 @3");
    let [first, second, third] = ["1.db", "2.db", "3.db"].map(|name| scene.admins[0].path(name));
    scene.world().computers[0].is_on = false;
    scene.expect(0, &format!("backup {}", first.display()), Success, "1.db is saved and checked");
    assert_eq!(first.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let saved = fs::read(&first).unwrap();
    scene.expect(0, &format!("backup {}", first.display()), Unchanged, "1.db exists");

    // A file that is created while the backup runs is not overwritten either.
    let mut command = scene.start(0, &format!("backup {}", second.display()));
    assert_eq!(scene.step(0, &mut command), None);
    fs::write(&second, &saved).unwrap();
    while scene.step(0, &mut command).is_none() {}
    drop(command);
    assert_eq!([fs::read(&first).unwrap(), fs::read(&second).unwrap()], [saved.clone(), saved]);

    scene.world().computers[1].is_on = false;
    scene.expect(0, &format!("backup {}", third.display()), Failure, "may lack the latest changes");
    fs::remove_file(&third).unwrap();
    scene.world().computers[2].disk.store = None;
    scene.expect(0, &format!("backup {}", third.display()), Failure, "No backup was saved");
    assert!(!third.exists());
}

fn assert_down(scene: &Scene) {
    for computer in &scene.world().computers {
        let disk = &computer.disk;
        assert!(disk.files.is_empty() && disk.data.is_none() && disk.overlayd.is_none(), "{}", computer.name);
    }
    assert_eq!(scene.admins[0].list(), []);
}

#[test]
fn down_names_the_hosts_that_are_left() {
    let mut scene = cluster("@1 @2 @3 @4");
    scene.world().computers[1].is_on = false;
    scene.expect(0, "down", Unchanged, "web2: it would keep its services");
    scene.world().is_ending = true;
    scene.expect(0, "down --ignore login", Failure, "may still run on 1 host: web2");
    scene.world().computers[1].is_on = true;
    scene.expect(0, "down", Success, "there is no cluster any more");
    assert_down(&scene);
    scene.expect(1, "down", Success, "nothing to do");
}

#[test]
fn down_can_be_cut_off_anywhere() {
    for steps in 1.. {
        let mut scene = cluster("@1 @2 @3 @4");
        scene.world().is_ending = true;
        if scene.cut_off("down", steps, |_| ()) {
            assert_down(&scene);
            break;
        }
        scene.expect(0, "down", Success, "");
        assert_down(&scene);
    }
}

/// Creates a cluster and backs it up, then changes a key, removes web4 and adds web5. Also returns the
/// restore command and the certificate of web4.
fn changed_since_backup() -> (Scene, String, String) {
    let mut scene = cluster("@1 @2 @3 @4");
    let file = scene.admins[0].path("store.db");
    scene.world().store.value = 1;
    scene.expect(0, &format!("backup {}", file.display()), Success, "");
    scene.world().store.value = 2;
    let removed = scene.world().computers[3].certificate("overlay").to_owned();
    scene.expect(0, "remove web4", Success, "");
    scene.expect(0, "up @5", Success, "");
    (scene, format!("restore {}", file.display()), removed)
}

/// Asserts that no member reachable from other hosts accepts this certificate.
fn assert_refused(scene: &Scene, certificate: &str) {
    let mut world = scene.world();
    for member in world.store.members.clone() {
        if let Some(address) = world.running(&member).filter(|it| it.is_public()).map(|it| it.address) {
            let at = world.at(address);
            assert!(!world.accepts(at, certificate), "{address} accepts it");
        }
    }
}

fn assert_restored(scene: &Scene, removed: &str, hosts: &[&str]) {
    scene.assert_works();
    assert_refused(scene, removed);
    assert_eq!(scene.world().store.value, 1);
    let names: Vec<String> = scene.admins[0].list().into_iter().map(|host| host.name).collect();
    assert_eq!(names, hosts);
}

#[test]
fn a_restore_brings_back_keys_and_no_removed_host() {
    let (mut scene, restore, removed) = changed_since_backup();
    let other = scene.admins[0].path("weft.hosts");
    scene.expect(0, &format!("restore {}", other.display()), Unchanged, "it is not a backup");
    scene.world().computers[2].has_ssh = false;
    scene.expect(0, &restore, Unchanged, "web3: web1 reaches it, so it is not lost");
    scene.world().computers[2].has_ssh = true;
    let (exit, said) = scene.run(0, &restore);
    assert!(exit == Success && !said.contains("--new-ca"));
    assert!(!said.contains("web4"), "its removal is not repeated");
    assert_restored(&scene, &removed, &["web1", "web2", "web3", "web5"]);
}

#[test]
fn a_restore_without_any_member_says_what_it_cannot_know() {
    let (mut scene, restore, removed) = changed_since_backup();
    for computer in &mut scene.world().computers {
        (computer.disk.data, computer.disk.store) = (None, None);
    }
    scene.expect(0, "up", Unchanged, "cli cluster restore FILE");
    scene.expect(0, &restore, Success, "revocations from after the backup may be missing");
    assert_restored(&scene, &removed, &["web1", "web2", "web3", "web5"]);
}

#[test]
fn a_restore_with_most_members_lost_can_be_cut_off() {
    // Interrupt at every fifth step only, to keep the test fast.
    for steps in (1..).step_by(5) {
        let (mut scene, restore, removed) = changed_since_backup();
        let lost = scene.world().computers[0].certificate("admin").to_owned();
        scene.world().computers[0].is_on = false;
        scene.reinstall(2);
        let has_ended = scene.cut_off(&restore, steps, |scene| assert_refused(scene, &removed));
        if !scene.world().computers[1].file(files::JOURNAL).is_empty() {
            scene.expect(0, "up", Unchanged, "a restore is not finished");
        }
        if !has_ended {
            scene.expect(0, &restore, Success, "web2 serves the keys");
        }
        assert_restored(&scene, &removed, &["web2", "web3", "web5"]);
        assert_refused(&scene, &lost);
        if has_ended {
            break;
        }
    }
}

#[test]
fn a_backup_of_another_cluster_is_restored_only_on_request() {
    let (mut scene, restore, _) = changed_since_backup();
    scene.world().is_ending = true;
    scene.expect(0, "down", Success, "");
    let mut world = scene.world();
    (world.store, world.is_ending) = (Store::default(), false);
    drop(world);
    scene.expect(0, "up @1 @2 @3", Success, "create a new cluster");
    scene.expect(0, &restore, Unchanged, "knows no key of its hosts (web1, web2, web3, web4)");
    scene.expect(0, &format!("{restore} --ignore backup"), Success, "web1 serves the keys");
    assert_eq!(scene.world().store.value, 1);
    scene.assert_works();
}

#[test]
fn a_backup_that_has_revoked_all_founders_stops_no_store() {
    let mut scene = cluster("@1 @2 @3 @4 @5");
    for words in ["remove web1", "remove web2", "remove web3"] {
        scene.expect(0, words, Success, "");
    }
    let file = scene.admins[0].path("store.db").display().to_string();
    scene.expect(0, &format!("backup {file}"), Success, "");
    let restore = format!("restore {file} --ignore backup");
    for (hosts, exit, says) in
        [("@1 @2 @3", Unchanged, "would refuse these too"), ("@1", Success, "web1 serves the keys")]
    {
        scene.world().is_ending = true;
        scene.expect(0, "down", Success, "");
        let mut world = scene.world();
        (world.store, world.is_ending) = (Store::default(), false);
        drop(world);
        scene.expect(0, &format!("up {hosts}"), Success, "create a new cluster");
        scene.expect(0, &restore, exit, says);
    }
}

#[test]
fn a_list_that_outlives_its_cluster_is_noticed() {
    let mut scene = cluster("@1 @2");
    let by_hand = fs::read(scene.admins[1].path("weft.hosts")).unwrap();
    share_list(&scene);
    scene.world().is_ending = true;
    scene.expect(0, "down", Success, "");
    scene.world().store = Store::default();
    scene.expect(1, "check", Failure, "there is no cluster on the hosts in your inventory");
    // An inventory without fingerprints may have been written for a cluster that does not exist yet.
    fs::write(scene.admins[1].path("weft.hosts"), by_hand).unwrap();
    scene.expect(1, "check", Success, "there is no cluster on the hosts in your inventory");
    scene.expect(0, "up @2", Success, "create a new cluster");
    scene.expect(1, "down", Unchanged, "this cluster may not match your inventory");
}

/// Copies the first admin's inventory, including its fingerprints, to the second admin.
fn share_list(scene: &Scene) {
    fs::copy(scene.admins[0].path("weft.hosts"), scene.admins[1].path("weft.hosts")).unwrap();
}

fn end_cluster(scene: &mut Scene) {
    scene.world().is_ending = true;
    scene.expect(0, "down", Success, "there is no cluster any more on web");
    let mut world = scene.world();
    (world.store, world.is_ending) = (Store::default(), false);
}

#[test]
fn a_list_is_refused_for_another_cluster_on_the_same_hosts() {
    let mut scene = cluster("@1 @2");
    let [old, new] = ["old.db", "new.db"].map(|name| scene.admins[1].path(name).display().to_string());
    scene.expect(0, &format!("backup {old}"), Success, "");
    share_list(&scene);
    end_cluster(&mut scene);
    scene.expect(0, "up @1 @2", Success, "create a new cluster");
    let refusal = "was written for another cluster than the one on web1, web2";
    let (backup, restore) = (format!("backup {new}"), format!("restore {old} --ignore backup"));
    for words in
        ["up", "up @3", "check", "remove web2", "renew", "upgrade", "down", backup.as_str(), restore.as_str()]
    {
        scene.expect(1, words, Usage, refusal);
    }
    scene.world().computers[0].disk.store = None;
    scene.expect(1, "down", Usage, refusal);
    fs::remove_file(scene.admins[1].path("weft.hosts")).unwrap();
    scene.expect(1, "up @1", Success, "");
    scene.assert_works();

    // If the hosts are in no cluster, `up` creates a new one from the old inventory, which then belongs to
    // that cluster.
    end_cluster(&mut scene);
    scene.expect(1, "up", Success, "create a new cluster");
    scene.expect(1, "check", Success, "");
    scene.expect(1, "down @4", Unchanged, "web4: it is not among the cluster's hosts");
}

#[test]
fn a_list_outlives_a_new_ca_a_restore_and_its_members() {
    let mut scene = cluster("@1 @2 @3");
    let file = scene.admins[0].path("store.db").display().to_string();
    share_list(&scene);
    for words in [format!("backup {file}"), "renew --new-ca".to_owned(), format!("restore {file}")] {
        scene.expect(0, &words, Success, "");
        scene.expect(1, "check", Success, "");
    }
    scene.expect(1, "up", Success, "nothing to do");
    for at in 0..3 {
        scene.reinstall(at);
        scene.expect(0, "up", Success, "");
    }
    scene.expect(1, "up", Success, "nothing to do");
}

#[test]
fn a_backup_that_has_revoked_one_founder_is_restored() {
    let mut scene = cluster("@1 @2 @3 @4");
    scene.expect(0, "remove web1", Success, "");
    let file = scene.admins[0].path("store.db").display().to_string();
    scene.expect(0, &format!("backup {file}"), Success, "");
    end_cluster(&mut scene);
    scene.expect(0, "up @1 @2 @3", Success, "create a new cluster");
    scene.expect(0, &format!("restore {file} --ignore backup"), Success, "web2 serves the keys");
    scene.assert_works();
}

#[test]
fn a_leaving_host_that_uses_another_store_is_left_alone() {
    let (mut scene, ..) = changed_since_backup();
    let mut disk = scene.world().computers[4].disk.clone();
    let with_host = scene.admins[0].path("with-web5.db").display().to_string();
    scene.expect(0, &format!("backup {with_host}"), Success, "");
    scene.expect(0, "remove web5", Success, "");
    disk.files
        .insert(files::OVERLAYD_ENV.to_owned(), format!("{}=https://10.92.0.1:2379\n", files::ENDPOINTS));
    scene.world().computers[4].disk = disk.clone();
    // Without a member that knows of the removal, the restore repeats it.
    for computer in &mut scene.world().computers[..3] {
        (computer.disk.data, computer.disk.store) = (None, None);
    }
    scene.expect(0, &format!("restore {with_host}"), Success, "web5: remove it from the cluster");
    assert_eq!(scene.world().computers[4].disk.files, disk.files);
}
