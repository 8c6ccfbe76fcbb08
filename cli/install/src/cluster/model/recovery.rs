//! Simulation tests for `cli cluster backup`, `restore` and `down`, and for stale inventory files. In a
//! command line, `@N` is the SSH destination of the host `webN`.

use std::{fs, os::unix::fs::PermissionsExt as _};

use cli_common::exit::Exit::{Failure, Success, Unchanged, Usage};
use cli_protocol::cluster::files;

use super::{Simulation, regressions::cluster, world::Store};

impl Simulation {
    /// Interrupts a command after `steps` steps, and runs `check` after each. Returns whether the command
    /// ended by itself first.
    fn interrupt_after(&mut self, command_line: &str, steps: usize, check: impl Fn(&Self)) -> bool {
        let mut command = self.start(0, command_line);
        (0..steps).any(|_| {
            let has_ended = self.step(0, &mut command).is_some();
            check(self);
            has_ended
        })
    }
}

#[test]
fn a_backup_is_private_and_overwrites_nothing() {
    let mut sim = cluster("@1 @2 @3");
    let [first, second, third] = ["1.db", "2.db", "3.db"].map(|name| sim.admins[0].path(name));
    sim.world().machines[0].is_on = false;
    sim.expect(0, &format!("backup {}", first.display()), Success, "1.db is saved and checked");
    assert_eq!(first.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let saved = fs::read(&first).unwrap();
    sim.expect(0, &format!("backup {}", first.display()), Unchanged, "1.db exists");

    // A file that is created while the backup runs is not overwritten either.
    let mut command = sim.start(0, &format!("backup {}", second.display()));
    assert_eq!(sim.step(0, &mut command), None);
    fs::write(&second, &saved).unwrap();
    while sim.step(0, &mut command).is_none() {}
    drop(command);
    assert_eq!([fs::read(&first).unwrap(), fs::read(&second).unwrap()], [saved.clone(), saved]);

    sim.world().machines[1].is_on = false;
    sim.expect(0, &format!("backup {}", third.display()), Failure, "may lack the latest changes");
    fs::remove_file(&third).unwrap();
    sim.world().machines[2].disk.store = None;
    sim.expect(0, &format!("backup {}", third.display()), Failure, "No backup was saved");
    assert!(!third.exists());
}

/// Returns a cluster that was encrypted and isolated after a backup, and the command that restores the
/// backup.
fn protected_since_backup() -> (Simulation, String) {
    let mut sim = cluster("@1 @2 @3");
    let file = sim.admins[0].path("store.db").display().to_string();
    sim.expect(0, &format!("backup {file}"), Success, "");
    sim.expect(0, "up --encrypt --isolate --mtu 1400", Success, "");
    (sim, format!("restore {file}"))
}

#[test]
fn restore_keeps_the_network_config_and_services_despite_interruptions_and_lost_quorum() {
    for steps in 0.. {
        let (mut sim, restore) = protected_since_backup();
        let config = sim.world().store.network.clone();
        let registry = |version: u8| {
            format!(
                r#"{{"version": "{version}", "services": {{"db.shop": {{"addresses": ["172.17.0.{version}"]}}}}}}"#
            )
        };
        sim.world().store.services = serde_json::from_str(&registry(10)).unwrap();
        let services = sim.world().store.services.clone();
        // With a quorum, all hosts lag behind the store. Without one, only the second host is up to date.
        for (index, version) in [9, if steps % 3 == 0 { 9 } else { 10 }, 8].into_iter().enumerate() {
            sim.world().machines[index]
                .disk
                .files
                .insert(files::SAVED_SERVICES.to_owned(), registry(version));
        }
        // Stop no member, two members or all three.
        for machine in &mut sim.world().machines[..[0, 2, 3][steps % 3]] {
            machine.disk.store = None;
        }
        let has_ended = sim.interrupt_after(&restore, steps, |_| {});
        sim.expect(0, &restore, Success, "keep these network changes since the backup");
        assert_eq!(sim.world().store.network, config);
        assert_eq!(sim.world().store.services, services);
        sim.assert_works();
        if has_ended {
            break;
        }
    }
}

#[test]
fn restore_keeps_the_protection_of_the_hosts_if_the_stored_config_was_overwritten() {
    let (mut sim, restore) = protected_since_backup();
    let unprotected = sim.world().backups[0].network.clone();
    sim.world().store.network = unprotected;
    sim.expect(0, &restore, Success, "");
    let config = sim.world().store.network.clone().unwrap();
    assert!(config.contains("wireguard") && config.contains("Isolate"), "{config}");
}

#[test]
fn restore_ends_protection_on_request_and_says_so() {
    let (mut sim, restore) = protected_since_backup();
    sim.world().restores_network = true;
    let (exit, output) = sim.run(0, &format!("{restore} --restore-network-config"));
    assert!(output.contains("no longer encrypted") && output.contains("no longer isolated"), "{output}");
    assert_eq!(exit, Success);
    assert!(
        sim.world().machines.iter().all(|machine| !machine.file(files::CONFIG_IN_USE).contains("wireguard"))
    );
}

#[test]
fn restore_explains_that_it_cannot_compare_a_v2_config() {
    let (mut sim, restore) = protected_since_backup();
    let config = sim.world().store.network.clone();
    sim.world().backups.last_mut().unwrap().is_network_v2 = true;
    let (_, output) = sim.run(0, &restore);
    assert!(output.contains("if the backup's v2 keys have") && !output.contains("since the backup ("));
    assert_eq!(sim.world().store.network, config);
    sim.world().restores_network = true;
    let (_, output) = sim.run(0, &format!("{restore} --restore-network-config"));
    assert!(output.contains("may have neither encryption nor isolation"));
}

#[test]
fn restore_keeps_an_unfinished_network_change() {
    let (mut sim, restore) = protected_since_backup();
    let mut command = sim.start(0, "up --mtu 1300");
    while !sim.world().store.network.as_ref().unwrap().contains("1300") {
        assert_eq!(sim.step(0, &mut command), None);
    }
    drop(command);
    sim.expect(0, &restore, Success, "apply the unfinished network change to all hosts");
    sim.expect(0, "up", Success, "finish the interrupted network change");
    assert!(sim.world().machines[0].file(files::CONFIG_IN_USE).contains("1300"));
    sim.assert_works();
}

#[test]
fn restored_store_stays_on_loopback_if_it_rejects_the_network_config() {
    let (mut sim, restore) = protected_since_backup();
    sim.world().backups.last_mut().unwrap().rejects_network = true;
    sim.expect(0, &restore, Failure, "the store did not accept the network config");
    assert!(!sim.world().machines[0].is_public());
    sim.world().backups.last_mut().unwrap().rejects_network = false;
    sim.expect(0, &restore, Success, "keep these network changes since the backup");
}

fn assert_down(sim: &Simulation) {
    for machine in &sim.world().machines {
        let disk = &machine.disk;
        assert!(disk.files.is_empty() && disk.data.is_none() && disk.overlayd.is_none(), "{}", machine.name);
    }
    assert_eq!(sim.admins[0].inventory(), []);
}

#[test]
fn down_reports_the_hosts_that_may_still_run() {
    let mut sim = cluster("@1 @2 @3 @4");
    sim.world().machines[1].is_on = false;
    sim.expect(0, "down", Unchanged, "web2: it would keep its services");
    sim.world().is_tearing_down = true;
    sim.expect(0, "down --ignore login", Failure, "may still run on 1 host: web2");
    sim.world().machines[1].is_on = true;
    sim.expect(0, "down", Success, "there is no cluster any more");
    assert_down(&sim);
    sim.expect(1, "down", Success, "nothing to do");
}

#[test]
fn down_can_be_interrupted_at_any_step() {
    for steps in 1.. {
        let mut sim = cluster("@1 @2 @3 @4");
        sim.world().is_tearing_down = true;
        if sim.interrupt_after("down", steps, |_| ()) {
            assert_down(&sim);
            break;
        }
        sim.expect(0, "down", Success, "");
        assert_down(&sim);
    }
}

/// Creates a cluster and backs it up, then changes a key, removes web4 and adds web5. Also returns the
/// restore command and the certificate of web4.
fn changed_since_backup() -> (Simulation, String, String) {
    let mut sim = cluster("@1 @2 @3 @4");
    let file = sim.admins[0].path("store.db");
    sim.world().store.value = 1;
    sim.expect(0, &format!("backup {}", file.display()), Success, "");
    sim.world().store.value = 2;
    let removed = sim.world().machines[3].certificate("overlay").to_owned();
    sim.expect(0, "remove web4", Success, "");
    sim.expect(0, "up @5", Success, "");
    (sim, format!("restore {}", file.display()), removed)
}

/// Asserts that no member reachable from other hosts accepts this certificate.
fn assert_refused(sim: &Simulation, certificate: &str) {
    let mut world = sim.world();
    for member in world.store.members.clone() {
        if let Some(address) =
            world.running(&member).filter(|machine| machine.is_public()).map(|machine| machine.address)
        {
            let index = world.index_of(address);
            assert!(!world.accepts(index, certificate), "{address} accepts a revoked certificate");
        }
    }
}

fn assert_restored(sim: &Simulation, removed: &str, hosts: &[&str]) {
    sim.assert_works();
    assert_refused(sim, removed);
    assert_eq!(sim.world().store.value, 1);
    let names: Vec<String> = sim.admins[0].inventory().into_iter().map(|host| host.name).collect();
    assert_eq!(names, hosts);
}

#[test]
fn restore_recovers_keys_but_not_removed_hosts() {
    let (mut sim, restore, removed) = changed_since_backup();
    let other = sim.admins[0].path("weft.hosts");
    sim.expect(0, &format!("restore {}", other.display()), Unchanged, "it is not a backup");
    sim.world().machines[2].has_ssh = false;
    sim.expect(0, &restore, Unchanged, "web3: web1 reaches it, so it is not lost");
    sim.world().machines[2].has_ssh = true;
    let (exit, output) = sim.run(0, &restore);
    assert!(exit == Success && !output.contains("--new-ca"));
    assert!(!output.contains("web4"), "the removal of web4 must not be repeated");
    assert_restored(&sim, &removed, &["web1", "web2", "web3", "web5"]);
}

#[test]
fn restore_without_members_reports_missing_revocations_as_a_shortfall() {
    let (mut sim, restore, removed) = changed_since_backup();
    for machine in &mut sim.world().machines {
        machine.disk.data = None;
        machine.disk.store = None;
    }
    sim.expect(0, "up", Unchanged, "cli cluster restore FILE");
    sim.expect(0, &restore, Success, "afterwards. To accept that, add --accept missing-revocations");
    assert_restored(&sim, &removed, &["web1", "web2", "web3", "web5"]);
}

#[test]
fn restore_after_quorum_loss_can_be_interrupted() {
    // Interrupt at every fifth step only, to keep the test fast.
    for steps in (1..).step_by(5) {
        let (mut sim, restore, removed) = changed_since_backup();
        let lost = sim.world().machines[0].certificate("admin").to_owned();
        sim.world().machines[0].is_on = false;
        sim.reinstall(2);
        let has_ended = sim.interrupt_after(&restore, steps, |sim| assert_refused(sim, &removed));
        if !sim.world().machines[1].file(files::JOURNAL).is_empty() {
            sim.expect(0, "up", Unchanged, "a restore is not finished");
        }
        if !has_ended {
            sim.expect(0, &restore, Success, "web2 serves the keys");
        }
        assert_restored(&sim, &removed, &["web2", "web3", "web5"]);
        assert_refused(&sim, &lost);
        if has_ended {
            break;
        }
    }
}

#[test]
fn a_backup_of_another_cluster_is_restored_only_on_request() {
    let (mut sim, restore, _) = changed_since_backup();
    sim.world().is_tearing_down = true;
    sim.expect(0, "down", Success, "");
    let mut world = sim.world();
    world.store = Store::default();
    world.is_tearing_down = false;
    drop(world);
    sim.expect(0, "up @1 @2 @3", Success, "create a new cluster");
    sim.expect(0, &restore, Unchanged, "knows no key of its hosts (web1, web2, web3, web4)");
    sim.expect(0, &format!("{restore} --ignore backup"), Success, "web1 serves the keys");
    assert_eq!(sim.world().store.value, 1);
    sim.assert_works();
}

#[test]
fn backup_that_revokes_all_initial_members_is_refused_before_any_change() {
    let mut sim = cluster("@1 @2 @3 @4 @5");
    for command_line in ["remove web1", "remove web2", "remove web3"] {
        sim.expect(0, command_line, Success, "");
    }
    let file = sim.admins[0].path("store.db").display().to_string();
    sim.expect(0, &format!("backup {file}"), Success, "");
    let restore = format!("restore {file} --ignore backup");
    for (hosts, exit, expected) in
        [("@1 @2 @3", Unchanged, "would refuse these too"), ("@1", Success, "web1 serves the keys")]
    {
        sim.world().is_tearing_down = true;
        sim.expect(0, "down", Success, "");
        let mut world = sim.world();
        world.store = Store::default();
        world.is_tearing_down = false;
        drop(world);
        sim.expect(0, &format!("up {hosts}"), Success, "create a new cluster");
        sim.expect(0, &restore, exit, expected);
    }
}

#[test]
fn inventory_of_a_torn_down_cluster_is_detected() {
    let mut sim = cluster("@1 @2");
    let manual_inventory = fs::read(sim.admins[1].path("weft.hosts")).unwrap();
    share_inventory(&sim);
    sim.world().is_tearing_down = true;
    sim.expect(0, "down", Success, "");
    sim.world().store = Store::default();
    sim.expect(1, "check", Failure, "there is no cluster on the hosts in your inventory");
    // An inventory without fingerprints may have been written for a cluster that does not exist yet.
    fs::write(sim.admins[1].path("weft.hosts"), manual_inventory).unwrap();
    sim.expect(1, "check", Success, "there is no cluster on the hosts in your inventory");
    sim.expect(0, "up @2", Success, "create a new cluster");
    sim.expect(1, "down", Unchanged, "this cluster may not match your inventory");
}

/// Copies the first admin's inventory, including its fingerprints, to the second admin.
fn share_inventory(sim: &Simulation) {
    fs::copy(sim.admins[0].path("weft.hosts"), sim.admins[1].path("weft.hosts")).unwrap();
}

fn tear_down_cluster(sim: &mut Simulation) {
    sim.world().is_tearing_down = true;
    sim.expect(0, "down", Success, "there is no cluster any more on web");
    let mut world = sim.world();
    world.store = Store::default();
    world.is_tearing_down = false;
}

#[test]
fn purge_of_a_removed_host_leaves_the_cluster_alone() {
    let mut sim = cluster("@1 @2 @3 @4");
    sim.expect(0, "remove web4", Success, "");
    sim.expect(0, "down --purge @3", Unchanged, "web3 still belongs to a cluster");

    sim.expect(0, "down --purge @4", Success, "web4: Weft is uninstalled");
    assert!(sim.world().machines[3].disk.binaries.is_none());
    sim.assert_works();
}

#[test]
fn purge_finds_the_hosts_that_an_interrupted_run_has_stopped() {
    let mut sim = cluster("@1 @2 @3");
    share_inventory(&sim);
    tear_down_cluster(&mut sim);

    sim.expect(1, "down --purge", Success, "web3: Weft is uninstalled");
    assert!(sim.world().machines.iter().all(|machine| machine.disk.binaries.is_none()));
    assert!(!sim.admins[1].path("weft.hosts").exists());
}

#[test]
fn inventory_is_refused_for_another_cluster_on_the_same_hosts() {
    let mut sim = cluster("@1 @2");
    let [old, new] = ["old.db", "new.db"].map(|name| sim.admins[1].path(name).display().to_string());
    sim.expect(0, &format!("backup {old}"), Success, "");
    share_inventory(&sim);
    tear_down_cluster(&mut sim);
    sim.expect(0, "up @1 @2", Success, "create a new cluster");
    let refusal = "was written for a different cluster from the one on web1, web2";
    let backup = format!("backup {new}");
    let restore = format!("restore {old} --ignore backup");
    for command_line in
        ["up", "up @3", "check", "remove web2", "renew", "upgrade", "down", backup.as_str(), restore.as_str()]
    {
        sim.expect(1, command_line, Usage, refusal);
    }
    sim.world().machines[0].disk.store = None;
    sim.expect(1, "down", Usage, refusal);
    fs::remove_file(sim.admins[1].path("weft.hosts")).unwrap();
    sim.expect(1, "up @1", Success, "");
    sim.assert_works();

    // If the hosts are in no cluster, `up` creates a new one from the old inventory, which then belongs to
    // that cluster.
    tear_down_cluster(&mut sim);
    sim.expect(1, "up", Success, "create a new cluster");
    sim.expect(1, "check", Success, "");
    sim.expect(1, "down @4", Unchanged, "web4: it is not among the cluster's hosts");
}

#[test]
fn inventory_stays_valid_after_ca_rotation_restore_and_member_replacement() {
    let mut sim = cluster("@1 @2 @3");
    let file = sim.admins[0].path("store.db").display().to_string();
    share_inventory(&sim);
    for command_line in [format!("backup {file}"), "renew --new-ca".to_owned(), format!("restore {file}")] {
        sim.expect(0, &command_line, Success, "");
        sim.expect(1, "check", Success, "");
    }
    sim.expect(1, "up", Success, "nothing to do");
    for index in 0..3 {
        sim.reinstall(index);
        sim.expect(0, "up", Success, "");
    }
    sim.expect(1, "up", Success, "nothing to do");
}

#[test]
fn backup_that_revokes_one_initial_member_is_restored() {
    let mut sim = cluster("@1 @2 @3 @4");
    sim.expect(0, "remove web1", Success, "");
    let file = sim.admins[0].path("store.db").display().to_string();
    sim.expect(0, &format!("backup {file}"), Success, "");
    tear_down_cluster(&mut sim);
    sim.expect(0, "up @1 @2 @3", Success, "create a new cluster");
    sim.expect(0, &format!("restore {file} --ignore backup"), Success, "web2 serves the keys");
    sim.assert_works();
}

#[test]
fn a_leaving_host_that_uses_another_store_is_left_alone() {
    let (mut sim, ..) = changed_since_backup();
    let mut disk = sim.world().machines[4].disk.clone();
    let with_host = sim.admins[0].path("with-web5.db").display().to_string();
    sim.expect(0, &format!("backup {with_host}"), Success, "");
    sim.expect(0, "remove web5", Success, "");
    disk.files
        .insert(files::OVERLAYD_ENV.to_owned(), format!("{}=https://10.92.0.1:2379\n", files::ENDPOINTS));
    sim.world().machines[4].disk = disk.clone();
    // Without a member that knows of the removal, the restore repeats it.
    for machine in &mut sim.world().machines[..3] {
        machine.disk.data = None;
        machine.disk.store = None;
    }
    sim.expect(0, &format!("restore {with_host}"), Success, "web5: remove it from the cluster");
    assert_eq!(sim.world().machines[4].disk.files, disk.files);
}
