//! Randomized simulation tests for `cli cluster`. Each seed generates a history in which two admins run
//! commands, sometimes concurrently, while hosts are renamed, reinstalled or unreachable and commands are
//! interrupted. Some histories also restore a backup. Once the faults stop, the printed advice must lead to a
//! working cluster, even if hosts have then changed their addresses or been rolled back.
//!
//! `WEFT_SEEDS=1000..2000` runs other seeds.

use std::ops::Range;

use cli_common::{exit::Exit, hosts};
use cli_protocol::cluster::files;
use rand::{RngExt as _, seq::IndexedRandom as _};

use super::{
    Simulation,
    admin::Command,
    world::{Disk, SimulatedMachine, identity},
};

pub(super) const MACHINES: u8 = 6;
/// The number of commands in one random history.
const COMMANDS: usize = 10;

pub(super) fn seeds() -> Range<u64> {
    let Ok(range) = std::env::var("WEFT_SEEDS") else { return 0..20 };
    let (first, end) = range.split_once("..").expect("WEFT_SEEDS=FIRST..END");
    first.parse().unwrap()..end.parse().unwrap()
}

#[test]
fn a_new_cluster_survives_any_history() {
    // The additional seeds have found advice that led nowhere.
    for seed in seeds().chain([55, 178]) {
        Simulation::new(seed, MACHINES).run_random_history();
    }
}

#[test]
fn cluster_of_an_earlier_release_survives_any_history() {
    for seed in seeds() {
        let mut sim = Simulation::new(seed, MACHINES);
        let count = sim.random_below(5) + 1;
        sim.create_legacy_cluster(count);
        sim.run_random_history();
    }
}

#[test]
fn restored_cluster_survives_any_history() {
    for seed in seeds() {
        let mut sim = Simulation::new(seed, MACHINES);
        sim.expect(0, "up @1 @2 @3 @4", Exit::Success, "");
        let file = sim.admins[0].path("store.db").display().to_string();
        sim.world().store.value = 1;
        sim.expect(0, &format!("backup {file}"), Exit::Success, "");
        sim.world().store.value = 2;
        if seed % 2 == 1 {
            sim.expect(0, "up --encrypt --isolate", Exit::Success, "");
        }
        sim.restore = Some(format!("restore {file}"));
        sim.run_random_history();
        let is_restored = sim.log.iter().any(|line| line.contains("serves the keys of"));
        assert!(!is_restored || sim.world().store.value == 1);
    }
}

/// The invariants are in `World::check_protection` and `World::acknowledge`.
#[test]
fn hosts_report_exactly_the_downgrades_that_nobody_requested() {
    let mut reports = 0;
    for seed in seeds() {
        let mut sim = Simulation::new(seed, 4);
        let file = sim.admins[0].path("store.db").display().to_string();
        for command_line in ["up @1 @2 @3 @4", &format!("backup {file}"), "up --encrypt --isolate"] {
            sim.expect(0, command_line, Exit::Success, "");
        }
        sim.world().restores_network = true;
        let commands = [
            "up --encrypt --isolate",
            "up --encrypt",
            "up --no-encrypt",
            "up --no-isolate",
            "up --mtu 1400",
            &format!("restore {file}"),
            &format!("restore {file} --restore-network-config"),
        ];
        for _ in 0..COMMANDS {
            if sim.random_below(4) == 0 && sim.world().store.network_before.is_none() {
                sim.log.push("# the config is overwritten".to_owned());
                sim.world().overwrite_network();
            }
            let rebooted = sim.random_below(4);
            let is_worker_on = rebooted == 3 || sim.random_below(2) == 0;
            let drops_encrypted = sim.random_below(4) == 0;
            sim.log.push(format!(
                "# @{} reboots; @4 is on: {is_worker_on}; WireGuard fails: {drops_encrypted}",
                rebooted + 1
            ));
            let mut world = sim.world();
            world.machines[3].is_on = is_worker_on;
            world.machines[2].drops_encrypted = drops_encrypted;
            world.start_overlayd(rebooted).unwrap();
            reports += world.machines[rebooted].disk.reported.len();
            drop(world);
            let command_line = commands[sim.random_below(commands.len())];
            sim.run(0, &format!("{command_line} --ignore login"));
        }
    }
    assert!(reports > 0 || seeds().count() < 10, "no history had an unrequested downgrade");
}

impl Simulation {
    pub(super) fn random_below(&self, end: usize) -> usize {
        self.world().rng.random_range(0..end)
    }

    /// Interleaves random commands and faults, and then checks that the cluster recovers.
    pub(super) fn run_random_history(&mut self) {
        self.world().has_faults = true;
        for machine in self.world().machines.iter_mut().skip(1).step_by(2) {
            machine.has_docker = true;
        }
        let mut snapshots = Vec::new();
        let initial_up = (1..=self.random_below(5) + 1)
            .fold("up".to_owned(), |command_line, number| format!("{command_line} @{number}"));
        let mut running: [Option<Command>; 2] = [None, None];
        while self.command_count < COMMANDS || running.iter().any(Option::is_some) {
            let admin = self.random_below(2);
            if let Some(command) = &mut running[admin] {
                if self.step(admin, command).is_some() {
                    running[admin] = None;
                } else if self.random_below(60) == 0 {
                    self.log.push(format!("{admin}  is interrupted"));
                    running[admin] = None;
                } else if self.random_below(50) == 0 {
                    self.inject_fault();
                }
            } else if self.command_count < COMMANDS
                && (running[1 - admin].is_none() || self.random_below(60) == 0)
            {
                snapshots.extend(self.take_snapshot());
                for _ in 0..self.random_below(3) {
                    self.inject_fault();
                }
                let command_line = if self.world().store.has_had_quorum {
                    self.random_command(admin)
                } else {
                    initial_up.clone()
                };
                let mut command = self.start(admin, &command_line);
                // Let the command log in before a fault can change the host that it names.
                let has_ended = (0..2).any(|_| self.step(admin, &mut command).is_some());
                running[admin] = (!has_ended).then_some(command);
            }
        }
        self.recover(&initial_up, &snapshots);
    }

    /// Returns the index and the disk of a random machine, if it is a working host.
    fn take_snapshot(&self) -> Option<(usize, Disk)> {
        let index = self.random_below(MACHINES.into());
        let disk = self.world().machines[index].disk.clone();
        (disk.overlayd.is_some() && !disk.files.contains_key(files::JOURNAL)).then_some((index, disk))
    }

    /// Rolls a host back to one of the snapshots, or changes the addresses of several hosts.
    fn inject_incident(&mut self, snapshots: &[(usize, Disk)]) {
        let Some(roster) = self.world().roster() else { return };
        let hosts: Vec<usize> =
            roster.hosts.iter().map(|entry| self.world().index_of(entry.host.address)).collect();
        if self.random_below(2) == 0 {
            let usable =
                snapshots.iter().find(|(index, _)| hosts.contains(index) && self.may_lose_disk(*index));
            if let Some((index, snapshot)) = usable {
                self.roll_back(*index, snapshot.clone());
            }
        } else if self.world().machines.iter().all(|machine| machine.file(files::JOURNAL).is_empty()) {
            for (index, entry) in hosts.into_iter().zip(&roster.hosts) {
                // Without a recorded key, a machine at another address is simply another machine.
                let key = identity(self.world().machines[index].certificate("overlay"))
                    .map(|identity| identity.key);
                if key.is_some_and(|key| entry.keys.contains(&key)) && self.random_below(3) > 0 {
                    self.change_address(index);
                }
            }
            // An admin begins the move, and may be interrupted.
            let admin = self.random_below(2);
            let command_line = self.fill_in("up root@NEW") + &self.extra_host_arg(admin);
            let mut command = self.start(admin, &command_line);
            (0..self.random_below(60)).find_map(|_| self.step(admin, &mut command));
        }
    }

    fn inject_fault(&mut self) {
        let index = self.random_below(MACHINES.into());
        let kind = self.random_below(12);
        if kind < 2 {
            if self.may_lose_disk(index) {
                self.reinstall(index);
            }
            return;
        }
        let name = format!("db{}", self.log.len());
        let mut world = self.world();
        let machine = &mut world.machines[index];
        let description = match kind {
            2 | 3 => {
                machine.name.clone_from(&name);
                format!("is called {name}")
            }
            4 | 5 => {
                machine.is_on = false;
                machine.login = None;
                "is off".to_owned()
            }
            6 => {
                machine.has_ssh = false;
                machine.login = None;
                "has no ssh".to_owned()
            }
            7 => {
                machine.disk.store = None;
                "has no store running".to_owned()
            }
            _ => {
                for machine in &mut world.machines {
                    machine.is_on = true;
                    machine.has_ssh = true;
                }
                "and all others are back".to_owned()
            }
        };
        drop(world);
        self.log.push(format!("# @{} {description}", index + 1));
    }

    /// Returns whether this machine's disk may be wiped. No command can recover a store that has lost most of
    /// its disks.
    fn may_lose_disk(&self, index: usize) -> bool {
        let world = self.world();
        if world.machines.iter().any(|machine| !machine.file(files::JOURNAL).is_empty()) {
            return false;
        }
        let is_initial_member = |index: usize| !world.machines[index].file(files::STORE_ENV).is_empty();
        if !world.store.has_had_quorum {
            return !is_initial_member(index)
                || (0..world.machines.len()).filter(|index| is_initial_member(*index)).count() == 3;
        }
        let others = world
            .machines
            .iter()
            .enumerate()
            .filter(|(other, machine)| *other != index && world.is_member(machine));
        !world.is_member(&world.machines[index]) || 2 * others.count() > world.store.members.len()
    }

    /// Returns the extra host argument that an admin needs if their `weft.hosts` no longer lists any member,
    /// or else an empty string.
    pub(super) fn extra_host_arg(&self, admin: usize) -> String {
        let world = self.world();
        let is_restoring = |machine: &SimulatedMachine| !machine.file(files::JOURNAL).is_empty();
        let members: Vec<_> = world
            .machines
            .iter()
            .filter(|machine| world.is_member(machine) || is_restoring(machine))
            .collect();
        if self.admins[admin]
            .inventory()
            .iter()
            .any(|host| members.iter().any(|member| member.address == host.address))
        {
            return String::new();
        }
        format!(" {}", members[0].destination())
    }

    fn random_command(&mut self, admin: usize) -> String {
        if self.random_below(10) == 0 {
            self.admins[admin].set_inventory(&[]);
        }
        let extra_host = self.extra_host_arg(admin);
        if let Some(restore) = self.restore.as_ref().filter(|_| self.random_below(4) == 0) {
            return format!("{restore}{extra_host}");
        }
        let kind = self.random_below(15);
        let machine_number = self.random_below(MACHINES.into()) + 1;
        let mut world = self.world();
        let world = &mut *world;
        let list = world.roster().map_or_else(
            || hosts::parse_lenient(world.machines[0].file(files::HOSTS)),
            |roster| roster.list(),
        );
        // Keep enough hosts that removals cannot tear down the cluster.
        let host = list.choose(&mut world.rng).filter(|_| list.len() > 2);
        match (kind, host) {
            (0..3, Some(host)) => format!("remove {}{extra_host}", host.name),
            (3 | 4, Some(host)) if extra_host.is_empty() => {
                let dead = list.iter().find(|host| !world.machines[world.index_of(host.address)].is_on);
                format!("replace {} @{machine_number}", dead.unwrap_or(host).name)
            }
            (5, _) => format!("renew{}{extra_host}", if machine_number > 3 { " --new-ca" } else { "" }),
            (6, _) => format!("upgrade{extra_host}"),
            (7, _) => format!("up{extra_host}"),
            (11.., _) => {
                let new_host = format!("@{machine_number}");
                let choices = [
                    ["--encrypt", "--encrypt", "--no-encrypt", ""],
                    ["--isolate", "--no-isolate", "", ""],
                    ["--metrics", "--no-metrics", "", ""],
                    ["--mtu 1400", "--datapath kernel", "", ""],
                    [&new_host, &new_host, "", ""],
                ];
                format!(
                    "up{extra_host} {}",
                    choices.map(|flags| *flags.choose(&mut world.rng).unwrap()).join(" ")
                )
            }
            _ => format!("up{extra_host} @{machine_number}"),
        }
    }

    /// Stops injecting faults, lets one admin follow the commands' advice, and asserts that the cluster
    /// works.
    fn recover(&mut self, initial_up: &str, snapshots: &[(usize, Disk)]) {
        self.log.push("# the faults end".to_owned());
        self.world().has_faults = false;
        // Only the operator can move a foreign client to a new CA, which the advice may require.
        self.world().foreign_client = None;
        for machine in &mut self.world().machines {
            machine.is_on = true;
            machine.has_ssh = true;
        }
        self.world().settle();
        let admin = self.random_below(2);
        if !self.world().store.has_had_quorum {
            self.expect(admin, initial_up, Exit::Success, "");
        }
        // An incident hits either the state that the history has left, or the repaired cluster.
        if self.random_below(2) == 0 {
            self.follow_advice(admin);
        }
        self.inject_incident(snapshots);
        self.follow_advice(admin);
    }
}
