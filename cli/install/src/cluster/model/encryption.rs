//! Simulation tests for the encryption of a cluster in which a host has a public address.

use cli_common::exit::Exit::{Success, Unchanged};

use super::{Simulation, changes::count_encrypting_hosts, regressions::interrupt_and_rerun};

const UP: &str = "up @1 @2 root@198.51.100.3";
const REASON: &str = "encrypt container traffic, because web3 has the public address 198.51.100.3";

fn with_public_host() -> Simulation {
    let sim = Simulation::new(0, 3);
    sim.world().machines[2].address = [198, 51, 100, 3].into();
    sim
}

#[test]
fn new_cluster_is_encrypted_unless_a_flag_declines_or_all_addresses_are_private() {
    for (command_line, is_encrypted) in [
        (UP.to_owned(), true),
        (format!("{UP} --no-encrypt"), false),
        (format!("{UP} --direct-routing"), false),
        ("up @1 @2".to_owned(), false),
    ] {
        let mut sim = with_public_host();
        let (exit, output) = sim.run(0, &command_line);
        assert_eq!(exit, Success, "{output}");
        assert_eq!(output.contains(REASON), is_encrypted, "{output}");
        assert_eq!(count_encrypting_hosts(&sim), if is_encrypted { 3 } else { 0 }, "{command_line}");
        sim.expect(0, "up", Success, "nothing to do");
    }
}

#[test]
fn repeating_an_interrupted_first_command_gives_the_same_network() {
    for (flags, encrypting_hosts) in [("", 3), (" --no-encrypt", 0)] {
        for steps in (0..).step_by(7) {
            let mut sim = with_public_host();
            let has_ended = interrupt_and_rerun(&mut sim, &format!("{UP}{flags}"), steps);
            assert_eq!(count_encrypting_hosts(&sim), encrypting_hosts, "{flags} after {steps} steps");
            if has_ended {
                break;
            }
        }
    }
}

#[test]
fn interrupted_first_command_remembers_that_encryption_was_declined() {
    let mut remembered = 0;
    for steps in (0..).step_by(5) {
        let mut sim = with_public_host();
        let mut command = sim.start(0, &format!("{UP} --no-encrypt"));
        let has_ended = (0..steps).any(|_| sim.step(0, &mut command).is_some());
        drop(command);

        let has_begun = sim.world().machines.iter().any(|machine| machine.disk.binaries.is_some());
        sim.expect(0, UP, Success, "");
        if has_begun {
            assert_eq!(count_encrypting_hosts(&sim), 0, "after {steps} steps");
            remembered += 1;
        }
        if has_ended {
            break;
        }
    }
    assert!(remembered > 3, "{remembered}");
}

#[test]
fn public_host_joins_an_unencrypted_cluster_only_after_a_choice() {
    for (flag, encrypting_hosts) in [("--encrypt", 4), ("--no-encrypt", 0)] {
        let mut sim = Simulation::new(0, 4);
        sim.world().machines[2].address = [198, 51, 100, 3].into();
        sim.world().machines[3].address = [198, 51, 100, 4].into();

        // A choice for a private network says nothing about the internet.
        sim.expect(0, "up @1 @2 --no-encrypt", Success, "");
        sim.expect(0, "up root@198.51.100.3", Unchanged, "either --encrypt or --no-encrypt");
        sim.expect(0, &format!("up root@198.51.100.3 {flag}"), Success, "");

        sim.expect(0, "up root@198.51.100.4", Success, "");
        assert_eq!(count_encrypting_hosts(&sim), encrypting_hosts, "{flag}");
    }
}

#[test]
fn host_moves_to_a_public_address_only_after_a_choice() {
    for (flag, encrypting_hosts) in [("--encrypt", 3), ("--no-encrypt", 0)] {
        let mut sim = Simulation::new(0, 3);
        sim.expect(0, "up @1 @2 @3", Success, "");
        sim.change_address(2);
        sim.world().machines[2].address = [198, 51, 100, 3].into();

        sim.expect(0, "up root@198.51.100.3", Unchanged, "either --encrypt or --no-encrypt");
        sim.expect(0, &format!("up root@198.51.100.3 {flag}"), Success, "");
        assert_eq!(count_encrypting_hosts(&sim), encrypting_hosts, "{flag}");
    }
}

#[test]
fn existing_cluster_stays_unencrypted() {
    let mut sim = with_public_host();
    sim.expect(0, "up @1 @2", Success, "");
    sim.expect(0, "up root@198.51.100.3 --no-encrypt", Success, "");

    let file = sim.admins[0].path("store.db").display().to_string();
    for command_line in [format!("backup {file}"), format!("restore {file}"), "up".to_owned()] {
        sim.expect(0, &command_line, Success, "");
        assert_eq!(count_encrypting_hosts(&sim), 0, "{command_line}");
    }

    // The hosts still show that the network is not new.
    sim.world().store.network = None;
    sim.expect(0, "up", Success, "");
    assert_eq!(count_encrypting_hosts(&sim), 0);
    assert!(!sim.log.concat().contains(REASON));
}

#[test]
fn host_without_wireguard_is_told_how_to_decline() {
    let mut sim = with_public_host();
    sim.world().machines[0].has_wireguard = false;
    sim.expect(0, UP, Unchanged, "unless you add --no-encrypt, but its kernel has no WireGuard");
    sim.expect(0, &format!("{UP} --no-encrypt"), Success, "");
}
