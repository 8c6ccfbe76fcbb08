//! Regression tests for `cli cluster`: simulates scenarios that failed on real hosts, and checks the
//! commands' output. In a command line, `@N` is the SSH destination of the host `webN`.

use std::{collections::BTreeMap, fs, path::Path};

use cli_common::{
    exit::Exit::{Failure, Success, Unchanged},
    hosts,
};
use cli_protocol::cluster::files;

use super::{Simulation, world::Release};

const REVOKED: &str = "is no longer in the cluster. Its certificates are revoked at every member";

pub(super) fn cluster(hosts: &str) -> Simulation {
    let mut sim = Simulation::new(0, 5);
    sim.expect(0, &format!("up {hosts}"), Success, "create a new cluster");
    sim.admins[1].set_inventory(&sim.admins[0].inventory());
    sim.assert_works();
    sim
}

#[test]
fn a_second_cluster_is_not_created_by_accident() {
    let mut sim = Simulation::new(0, 5);
    for (id, flags, expected_exit, warns) in [
        (1, "", Unchanged, true),
        (2, "--yes", Success, true),
        // The host now has a cluster, so the command creates none.
        (3, "root@10.91.0.2 --yes", Success, false),
    ] {
        sim.log.clear();
        let selected = hosts::locate::Inventory::explicit("/infra/weft.hosts");
        let command_line = format!("up root@10.91.0.1 {flags}");
        let mut command = sim.admins[0].start_verbatim(&sim.world, id, &command_line, Some(selected));
        let exit = std::iter::repeat_with(|| sim.step(0, &mut command)).flatten().next();

        let output = sim.log.concat();
        assert_eq!(exit, Some(expected_exit));
        assert_eq!(output.contains("creates a second cluster"), warns);
        assert_eq!(output.contains("--list /infra/weft.hosts"), expected_exit == Unchanged);
    }
}

#[test]
fn a_renamed_host_keeps_its_member() {
    let mut sim = cluster("@1 @2");
    let data = sim.world().machines[0].disk.data;
    "db1".clone_into(&mut sim.world().machines[0].name);
    sim.expect(0, "check", Success, "db1: the cluster knows it as web1");
    sim.expect(0, "up", Success, "rename web1 to db1");
    assert_eq!(sim.world().machines[0].disk.data, data);
    "db2".clone_into(&mut sim.world().machines[1].name);
    sim.expect(1, "remove web2", Success, REVOKED);
    sim.assert_works();
}

/// Interrupts a command after `steps` steps, and reruns it. Returns whether the first run finished before the
/// interruption.
pub(super) fn interrupt_and_rerun(sim: &mut Simulation, command_line: &str, steps: usize) -> bool {
    let mut command = sim.start(0, command_line);
    let has_ended = (0..steps).any(|_| sim.step(0, &mut command).is_some());
    drop(command);
    sim.expect(0, command_line, Success, "");
    sim.assert_works();
    has_ended
}

#[test]
fn moving_a_member_keeps_its_old_host_in_the_cluster() {
    for steps in (0..).step_by(3) {
        let mut sim = cluster("@1 @2 @3 @4");
        let admin = sim.world().machines[2].certificate("admin").to_owned();
        let has_ended = interrupt_and_rerun(&mut sim, "up --store web4 --no-store web3", steps);
        let stores: Vec<bool> =
            sim.world().roster().unwrap().list().iter().map(|host| host.is_store).collect();
        assert_eq!(stores, [true, true, false, true]);
        assert!(!sim.world().accepts(0, &admin));
        sim.expect(1, "up", Success, "nothing to do");
        if has_ended {
            break;
        }
    }
    cluster("@1 @2 @3").expect(0, "up --no-store web3", cli_common::exit::Exit::Usage, "");
}

#[test]
fn a_host_keeps_its_member_and_its_lease_at_a_new_address() {
    for index in [2, 3] {
        for steps in (0..).step_by(3) {
            let mut sim = cluster("@1 @2 @3 @4");
            let data = sim.world().machines[index].disk.data;
            sim.change_address(index);
            let has_ended = interrupt_and_rerun(&mut sim, &format!("up @{}", index + 11), steps);
            assert_eq!(sim.world().machines[index].disk.data, data);
            if has_ended {
                break;
            }
        }
    }
}

#[test]
fn a_reinstalled_member_is_replaced_by_either_command() {
    let mut sim = cluster("@1 @2 @3");
    for command_line in ["up", "replace web3 @3"] {
        sim.reinstall(2);
        sim.expect(0, "check", Failure, "web3: it has lost its keys");
        sim.expect(0, command_line, Success, &format!("the earlier installation of web3 {REVOKED}"));
        sim.assert_works();
    }
}

#[test]
fn losing_most_members_data_does_not_bootstrap_an_empty_store() {
    let mut sim = cluster("@1 @2 @3");
    sim.reinstall(1);
    sim.reinstall(2);
    sim.expect(0, "up --ignore store", Unchanged, "web1 runs, web2 has no data, web3 has no data");
    sim.world().machines[0].is_on = false;
    sim.expect(0, "up", Unchanged, "web1 is unreachable");
}

#[test]
fn a_stopped_store_is_started_and_renewed() {
    let mut sim = cluster("@1 @2 @3");
    for machine in &mut sim.world().machines {
        machine.disk.store = None;
    }
    sim.expect(0, "remove web3", Unchanged, "web3: without it, the store cannot accept writes");
    sim.expect(1, "renew", Failure, "3 of 3 hosts have new certificates");
    sim.expect(0, "up @4", Success, "web1, web2, web3: start the store");
    assert_eq!(sim.admins[0].inventory().len(), 4);
    sim.assert_works();
}

#[test]
fn stale_inventory_does_not_readd_a_removed_host() {
    let mut sim = cluster("@1 @2 @3 @4");
    sim.expect(0, "remove web4", Success, REVOKED);
    sim.expect(1, "upgrade", Success, "web4: it is in your inventory but not in the cluster");
    sim.expect(1, "up", Success, "nothing to do");
    assert_eq!(sim.admins[1].inventory(), sim.admins[0].inventory());
}

#[test]
fn revocation_is_reported_only_after_every_member_confirms_it() {
    let mut sim = cluster("@1 @2 @3 @4 @5");
    // Only SSH to web1 fails. The other members can still reach it.
    sim.world().machines[0].has_ssh = false;
    sim.expect(0, "remove web4", Failure, REVOKED);
    sim.world().machines[0].is_on = false;
    sim.expect(0, "remove web5", Failure, "may still be accepted:\n  web1 does not answer");
    let mut world = sim.world();
    world.machines[0].is_on = true;
    world.machines[0].has_ssh = true;
    drop(world);
    sim.expect(1, "check", Failure, "web5: its removal is not finished");
    sim.expect(1, "up", Success, &format!("web5 {REVOKED}"));
    sim.assert_works();
}

#[test]
fn concurrent_roster_change_forces_a_new_plan() {
    let mut sim = cluster("@1 @2 @3");
    sim.world().machines[2].has_ssh = false;
    let mut first = sim.start(0, "up @4");
    while !sim.log.iter().any(|line| line.contains("web4: install")) {
        assert_eq!(sim.step(0, &mut first), None);
    }
    // The second admin reaches only the hosts that the first has not locked.
    for machine in &mut sim.world().machines[..3] {
        machine.has_ssh = machine.login.is_none();
    }
    sim.expect(1, "up @5", Failure, "not reached: web1, web2");
    for machine in &mut sim.world().machines {
        machine.has_ssh = true;
    }
    while sim.step(0, &mut first).is_none() {}
    assert!(sim.log.iter().any(|line| line.contains("somebody else has changed the list of hosts")));
    drop(first);
    sim.expect(0, "up @4", Success, "");
    assert_eq!(sim.admins[0].inventory().len(), 5);
    sim.assert_works();
}

#[test]
fn ignoring_logins_hides_neither_a_lock_nor_the_reason_why_no_host_was_reached() {
    let mut sim = cluster("@1 @2 @3");
    for locked in 0..3 {
        sim.world().machines[locked].login = Some(usize::MAX);
        for command in ["up", "up --encrypt", "upgrade", "renew", "down"] {
            let (exit, output) = sim.run(0, &format!("{command} --ignore login"));
            assert!(
                exit == Unchanged
                    && output.contains("web1: another `cli cluster`")
                    && !output.contains("quorum")
            );
        }
    }
    for machine in &mut sim.world().machines {
        machine.has_ssh = false;
    }
    sim.expect(0, "up --ignore login", Unchanged, "web1: Connection timed out");
}

#[test]
fn cloned_member_joins_as_a_separate_host() {
    let mut sim = cluster("@1 @2 @3");
    let disk = sim.world().machines[2].disk.clone();
    sim.world().machines[3].disk = disk;
    sim.world().machines[2].has_ssh = false;
    sim.expect(0, "up @4", Unchanged, "its address is 10.91.0.3 in the list of hosts");
    sim.world().machines[2].has_ssh = true;
    sim.expect(0, "up @4", Success, "web4: move aside the files");
    assert!(sim.world().store.revoked.is_empty());
    sim.assert_works();
}

#[test]
fn removing_the_last_host_tears_down_the_cluster() {
    let mut sim = cluster("@1 @2");
    sim.expect(0, "remove web1", Unchanged, "If it has the only member");
    sim.expect(0, "remove web2", Success, REVOKED);
    sim.expect(1, "remove web1", Success, "there is no cluster any more");
}

/// Loads the files of two hosts as left by the last release that kept no roster in the store. The CA's key is
/// missing.
fn load_released_cluster() -> Simulation {
    let mut sim = Simulation::new(0, 2);
    for (index, host) in ["web1", "web2"].into_iter().enumerate() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/released/cluster").join(host);
        for path in files::INSPECTED {
            if let Ok(contents) = fs::read_to_string(dir.join(Path::new(path).file_name().unwrap())) {
                sim.world().write(index, path, &contents);
            }
        }
    }
    let list = hosts::parse(sim.world().machines[0].file(files::HOSTS)).unwrap();
    sim.start_legacy_cluster(&list);
    sim
}

fn files_of_all_machines(sim: &Simulation) -> Vec<BTreeMap<String, String>> {
    sim.world().machines.iter().map(|machine| machine.disk.files.clone()).collect()
}

#[test]
fn cluster_with_the_files_of_the_first_release_keeps_its_certificates() {
    let mut sim = load_released_cluster();
    let certificates = |sim: &Simulation| {
        let mut all = files_of_all_machines(sim);
        for files in &mut all {
            files.retain(|path, _| Path::new(path).extension().is_some_and(|extension| extension == "pem"));
        }
        all
    };
    let before = certificates(&sim);
    sim.expect(0, "check", Success, "web2: its certificate can read and change everything in the store");
    sim.expect(0, "up --ignore rights", Success, "keep the list of hosts in the store");
    sim.expect(0, "up --ignore rights", Success, "nothing to do");
    sim.expect(0, "upgrade", Success, "the new binaries run on 2 hosts");
    assert_eq!(sim.world().machines[0].disk.store, Some(Release::Current));
    assert_eq!(certificates(&sim), before);
    sim.expect(0, "remove web2", Success, &format!("web2 {REVOKED}"));
}

#[test]
fn a_host_with_an_unsupported_release_stops_every_change() {
    const REFUSAL: &str = "it has Weft 0.6.0, and this `cli` needs 0.8.0 or later. First upgrade it to Weft \
        0.8.0 (commit 2fdbb71b): run `cli cluster upgrade`";

    // The host with the index 0 has a member, and the one with the index 3 has none.
    for (index, has_quorum) in [(0, true), (3, true), (0, false)] {
        let mut sim = cluster("@1 @2 @3 @4");
        sim.world().machines[index].disk.binaries = Some(Release::Unsupported);
        let backup = sim.admins[0].path("store.db").display().to_string();
        sim.expect(0, &format!("backup {backup}"), Success, "is saved and checked");
        if !has_quorum {
            sim.world().machines[1..].iter_mut().for_each(|machine| machine.disk.store = None);
        }

        let before = (files_of_all_machines(&sim), sim.world().store.revision);
        let restore = format!("restore {backup}");
        for command in ["upgrade", "up", "up @5", "renew", "remove web4", "replace web3 @5", &restore, "down"]
        {
            sim.expect(0, &format!("{command} --ignore version"), Unchanged, REFUSAL);
        }
        sim.expect(0, "check", Failure, REFUSAL);
        assert_eq!((files_of_all_machines(&sim), sim.world().store.revision), before);
        assert_eq!(sim.world().machines[index].disk.binaries, Some(Release::Unsupported));

        sim.world().machines[index].disk.binaries = Some(Release::Earlier);
        sim.expect(0, "up", Success, "");
        sim.expect(0, "upgrade", Success, "the new binaries run on");
        sim.assert_works();
    }
}

#[test]
fn unsupported_binaries_that_a_former_cluster_has_left_are_replaced() {
    let mut sim = cluster("@1 @2 @3 @4");
    sim.world().machines[3].is_on = false;
    sim.run(0, "remove web4");
    sim.world().machines[3].is_on = true;
    for index in [3, 4] {
        sim.world().machines[index].disk.binaries = Some(Release::Unsupported);
    }

    sim.expect(0, "up @4 @5", Success, "install Weft");
    assert!(sim.world().machines.iter().all(|machine| machine.disk.binaries == Some(Release::Current)));
    sim.assert_works();
}

#[test]
fn worker_hosts_of_an_earlier_release_get_restricted_certificates() {
    let mut sim = Simulation::new(0, 5);
    sim.create_legacy_cluster(5);
    sim.world().machines[4].is_on = false;
    sim.expect(1, "upgrade", Failure, "not reached: web5");
    sim.expect(1, "remove web5 --ignore rights", Failure, "run: cli cluster renew --new-ca");
    sim.expect(0, "up --ignore rights --ignore names", Success, "backups: the timer runs on 3 hosts");
    sim.expect(0, "up --ignore rights --ignore names", Success, "nothing to do");
    sim.expect(0, "up --ignore rights", Success, "web1, web2, web3, web4: DNS and the network weft");
    sim.expect(0, "up", Success, "web4 has only the permissions that overlayd needs. Its old key is revoked");
    sim.expect(0, "check", Success, "web5: it was removed from the cluster, but");
    sim.expect(0, "renew --new-ca", Success, "");
    assert!(sim.world().roster().unwrap().unrevoked.is_empty());
    sim.assert_works();
}

#[test]
fn remove_does_not_enable_declined_features() {
    let mut sim = Simulation::new(0, 5);
    sim.expect(0, "up @1 @2 @3 @4 @5 --ignore names --ignore rights", Success, "");
    let (exit, output) = sim.run(0, "remove web5");
    assert!(exit == Success && !output.contains("DNS and the network") && !output.contains("a new key"));
    sim.expect(0, "up", Success, "web4 has only the permissions that overlayd needs");
    sim.assert_works();
}

#[test]
fn a_cluster_can_be_given_up_with_its_only_store_host() {
    for (hosts, is_alone) in [("@1", true), ("@1 @2", false)] {
        let mut sim = cluster(hosts);
        if !is_alone {
            sim.world().machines[0].has_ssh = false;
            sim.expect(0, "down --lost web1", Unchanged, "web2 reaches it, so it is not lost");
        }

        sim.world().machines[0].is_on = false;
        sim.expect(0, "check", Failure, "`cli cluster down --lost web1`");
        sim.expect(0, "replace web1 @3", Unchanged, "`cli cluster down --lost web1`");
        sim.expect(0, "down --lost web1", Success, "web1: forget it");

        // The model has only one store, so `tests/machines/deploy/losses.rs` creates the next cluster.
        assert!(sim.admins[0].inventory().is_empty());
    }
}
