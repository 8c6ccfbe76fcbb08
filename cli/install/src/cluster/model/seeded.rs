//! Randomized simulation tests for `cli cluster`. Each seed generates a history in which two admins run
//! commands, sometimes concurrently, while hosts are renamed, reinstalled or unreachable and commands are
//! interrupted. Some histories also restore a backup. Once the faults stop, the cluster must recover.
//!
//! `WEFT_SEEDS=1000..2000` runs other seeds.

use std::ops::Range;

use cli_common::{exit::Exit, hosts};
use rand::{RngExt as _, seq::IndexedRandom as _};

use super::{Simulation, admin::Command, world::Computer};
use crate::cluster::protocol::files;

const COMPUTERS: u8 = 6;
/// The number of commands in one random history.
const COMMANDS: usize = 10;

fn seeds() -> Range<u64> {
    let Ok(range) = std::env::var("WEFT_SEEDS") else { return 0..20 };
    let (first, end) = range.split_once("..").expect("WEFT_SEEDS=FIRST..END");
    first.parse().unwrap()..end.parse().unwrap()
}

#[test]
fn a_new_cluster_survives_any_history() {
    for seed in seeds() {
        Simulation::new(seed, COMPUTERS).run_random_history();
    }
}

#[test]
fn cluster_of_an_earlier_release_survives_any_history() {
    for seed in seeds() {
        let mut sim = Simulation::new(seed, COMPUTERS);
        let count = sim.random_below(5) + 1;
        sim.make_earlier_cluster(count);
        sim.run_random_history();
    }
}

#[test]
fn restored_cluster_survives_any_history() {
    for seed in seeds() {
        let mut sim = Simulation::new(seed, COMPUTERS);
        sim.expect(0, "up @1 @2 @3 @4", Exit::Success, "");
        let file = sim.admins[0].path("store.db").display().to_string();
        sim.world().store.value = 1;
        sim.expect(0, &format!("backup {file}"), Exit::Success, "");
        sim.world().store.value = 2;
        sim.restore = Some(format!("restore {file}"));
        sim.run_random_history();
        let is_restored = sim.log.iter().any(|line| line.contains("serves the keys of"));
        assert!(!is_restored || sim.world().store.value == 1);
    }
}

impl Simulation {
    fn random_below(&self, end: usize) -> usize {
        self.world().rng.random_range(0..end)
    }

    /// Interleaves random commands and faults, and then checks that the cluster recovers.
    fn run_random_history(&mut self) {
        self.world().has_faults = true;
        let first = (1..=self.random_below(5) + 1)
            .fold("up".to_owned(), |words, number| format!("{words} @{number}"));
        let mut running: [Option<Command>; 2] = [None, None];
        while self.commands < COMMANDS || running.iter().any(Option::is_some) {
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
            } else if self.commands < COMMANDS && (running[1 - admin].is_none() || self.random_below(60) == 0)
            {
                for _ in 0..self.random_below(3) {
                    self.inject_fault();
                }
                let words =
                    if self.world().store.has_worked { self.random_command(admin) } else { first.clone() };
                let mut command = self.start(admin, &words);
                // Let the command log in before a fault can change the host that it names.
                let has_ended = (0..2).any(|_| self.step(admin, &mut command).is_some());
                running[admin] = (!has_ended).then_some(command);
            }
        }
        self.recover(&first);
    }

    fn inject_fault(&mut self) {
        let at = self.random_below(COMPUTERS.into());
        let kind = self.random_below(12);
        if kind < 2 {
            if self.may_lose_disk(at) {
                self.reinstall(at);
            }
            return;
        }
        let name = format!("db{}", self.log.len());
        let mut world = self.world();
        let computer = &mut world.computers[at];
        let what = match kind {
            2 | 3 => {
                computer.name.clone_from(&name);
                format!("is called {name}")
            }
            4 | 5 => {
                computer.is_on = false;
                computer.login = None;
                "is off".to_owned()
            }
            6 => {
                computer.has_ssh = false;
                computer.login = None;
                "has no ssh".to_owned()
            }
            7 => {
                computer.disk.store = None;
                "has no store running".to_owned()
            }
            _ => {
                for computer in &mut world.computers {
                    computer.is_on = true;
                    computer.has_ssh = true;
                }
                "and all others are back".to_owned()
            }
        };
        drop(world);
        self.log.push(format!("# @{} {what}", at + 1));
    }

    /// Returns whether this machine's disk may be wiped. No command can recover a store that has lost most of
    /// its disks.
    fn may_lose_disk(&self, at: usize) -> bool {
        let world = self.world();
        if world.computers.iter().any(|computer| !computer.file(files::JOURNAL).is_empty()) {
            return false;
        }
        let is_founder = |at: usize| !world.computers[at].file(files::STORE_ENV).is_empty();
        if !world.store.has_worked {
            return !is_founder(at) || (0..world.computers.len()).filter(|at| is_founder(*at)).count() == 3;
        }
        let others = world
            .computers
            .iter()
            .enumerate()
            .filter(|(other, computer)| *other != at && world.is_member(computer));
        !world.is_member(&world.computers[at]) || 2 * others.count() > world.store.members.len()
    }

    /// Returns the extra host argument that an admin needs if their `weft.hosts` no longer lists any member,
    /// or else an empty string.
    fn contact(&self, admin: usize) -> String {
        let world = self.world();
        let is_restoring = |computer: &Computer| !computer.file(files::JOURNAL).is_empty();
        let members: Vec<_> = world
            .computers
            .iter()
            .filter(|computer| world.is_member(computer) || is_restoring(computer))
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
        let contact = self.contact(admin);
        if let Some(restore) = self.restore.as_ref().filter(|_| self.random_below(4) == 0) {
            return format!("{restore}{contact}");
        }
        let kind = self.random_below(15);
        let any = self.random_below(COMPUTERS.into()) + 1;
        let mut world = self.world();
        let world = &mut *world;
        let list = world.roster().map_or_else(
            || hosts::parse_lenient(world.computers[0].file(files::HOSTS)),
            |roster| roster.list(),
        );
        // Keep enough hosts that removals cannot tear down the cluster.
        let host = list.choose(&mut world.rng).filter(|_| list.len() > 2);
        match (kind, host) {
            (0..3, Some(host)) => format!("remove {}{contact}", host.name),
            (3 | 4, Some(host)) if contact.is_empty() => {
                let dead = list.iter().find(|host| !world.computers[world.index_of(host.address)].is_on);
                format!("replace {} @{any}", dead.unwrap_or(host).name)
            }
            (5, _) => format!("renew{}{contact}", if any > 3 { " --new-ca" } else { "" }),
            (6, _) => format!("upgrade{contact}"),
            (7, _) => format!("up{contact}"),
            (12.., _) => {
                let flags = [
                    "--encrypt",
                    "--encrypt --metrics",
                    "--no-encrypt",
                    "--mtu 1400",
                    "--datapath kernel --isolate",
                    "--no-metrics",
                ];
                format!("up{contact} {}", flags[any - 1])
            }
            _ => format!("up{contact} @{any}"),
        }
    }

    /// Stops injecting faults, lets one admin follow the commands' advice, and asserts that the cluster
    /// works.
    fn recover(&mut self, first: &str) {
        self.log.push("# the faults end".to_owned());
        self.world().has_faults = false;
        for computer in &mut self.world().computers {
            computer.is_on = true;
            computer.has_ssh = true;
        }
        self.world().settle();
        let admin = self.random_below(2);
        if !self.world().store.has_worked {
            self.expect(admin, first, Exit::Success, "");
        }
        // The other admin may have changed both the CA and all members.
        let check = format!("check{}", self.contact(admin));
        if self.run(admin, &check).1.contains("was written for a different cluster") {
            self.admins[admin].set_inventory(&[]);
        }
        if let Some(restore) = self.restore.clone() {
            let up = format!("up{}", self.contact(admin));
            if self.run(admin, &up).1.contains("cli cluster restore FILE") {
                let restore = format!("{restore}{}", self.contact(admin));
                self.run(admin, &restore);
            }
        }
        for command in ["up", "upgrade", "up"] {
            let words = format!("{command}{}", self.contact(admin));
            if self.run(admin, &words).1.contains("--new-ca") {
                self.run(admin, "renew --new-ca");
            }
        }
        let has_two = |computer: &Computer| computer.file(files::CA).matches("BEGIN").count() > 1;
        if self.world().computers.iter().any(has_two) {
            self.expect(admin, "renew", Exit::Success, "");
        }
        if self.restore.is_some() {
            self.world().retake_leases();
        }
        if self.restore.is_some() && self.run(admin, "check").1.contains("a different network config") {
            // A host that was off during the restore reads its config at its next start.
            self.expect(admin, "up --encrypt", Exit::Success, "");
        }
        self.expect(admin, "up", Exit::Success, "nothing to do");
        self.expect(admin, "check", Exit::Success, "");
        self.assert_works();
    }
}
