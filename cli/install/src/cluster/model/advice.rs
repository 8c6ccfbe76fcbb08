//! A simulated operator who repairs a cluster with the commands that `cli cluster` prints.
//!
//! The operator starts with `up`, and ends with `check`. Every other command is taken from the output. Like a
//! real operator, this one knows which conditions such as "If it is lost" hold, and what to put in place of
//! `NEW`, `HOST` and `FILE`.

use cli_common::exit::Exit;

use super::{Simulation, world::SimulatedMachine};

/// The number of commands within which any cluster must work again, including the final `up` and `check`.
const MAX_COMMANDS: usize = 10;

impl Simulation {
    /// Follows the advice until there is none left, and asserts that the cluster then works.
    pub(super) fn follow_advice(&mut self, admin: usize) {
        let mut tried: Vec<String> = Vec::new();
        let mut command = "up".to_owned();
        while tried.len() < MAX_COMMANDS {
            if self.restore.is_some() {
                self.world().reacquire_leases();
            }
            let (exit, output) = self.run(admin, &format!("{command}{}", self.extra_host_arg(admin)));
            tried.push(command.clone());
            let advice: Vec<String> =
                output.lines().skip(1).flat_map(|line| self.read_line(admin, &command, line)).collect();
            // Of several suggestions, take the first among those that have been tried least.
            let advised = advice
                .into_iter()
                .min_by_key(|candidate| tried.iter().filter(|other| *other == candidate).count());
            assert!(advised.is_some() || exit == Exit::Success, "the command has failed without advice");
            command = match advised {
                Some(advised) => advised,
                None if command == "check" => return self.assert_works(),
                None if command.starts_with("up")
                    && output.ends_with(&format!("nothing to do\n{admin}  Success")) =>
                {
                    "check".to_owned()
                }
                None => "up".to_owned(),
            };
        }
        panic!("the advice leads nowhere: {tried:?}");
    }

    /// Carries out the manual steps in a line of the output of `command`, and returns the commands that it
    /// advises.
    fn read_line(&self, admin: usize, command: &str, line: &str) -> Vec<String> {
        let mut commands = Vec::new();
        // The operator does not want to add hosts that were removed.
        for sentence in
            line.split(". ").filter(|sentence| self.applies(sentence) && !sentence.ends_with("adds it"))
        {
            if sentence.starts_with("Delete the file") {
                self.admins[admin].set_inventory(&[]);
            }
            if sentence.contains("`systemctl restart overlayd`") {
                let mut world = self.world();
                let index =
                    world.machines.iter().position(|machine| line.contains(&format!(" {}: ", machine.name)));
                let _ = world.start_overlayd(index.unwrap());
                commands.push(command.to_owned());
            }
            for rest in sentence.split("cli cluster ").skip(1) {
                commands.push(self.fill_in(rest.split('`').next().unwrap()));
            }
            if let Some((_, rest)) = sentence.split_once("add --") {
                commands.push(format!("{command} --{}", rest.split(',').next().unwrap()));
            }
            if sentence.contains("Run the same command again") {
                commands.push(command.to_owned());
            }
        }
        commands
    }

    /// Returns whether a sentence has no condition, or one that holds.
    fn applies(&self, sentence: &str) -> bool {
        let Some(condition) = sentence.strip_prefix("If ") else { return !sentence.starts_with("With --") };
        let world = self.world();
        let intact = world
            .machines
            .iter()
            .filter(|machine| world.is_member(machine) && !machine.disk.is_data_stale)
            .count();
        let voters = world.store.members.iter().filter(|member| member.votes).count();
        let facts = [
            // The faults have ended, so a login cannot fail for any other reason.
            ("it has another address or SSH user", true),
            (
                "the member's data is damaged or was rolled back",
                world.machines.iter().any(|machine| machine.disk.is_data_stale),
            ),
            ("the members have moved to other hosts", world.has_quorum()),
            ("most are lost", 2 * intact <= voters),
            ("somebody can access its disk", true),
        ];
        facts.iter().any(|(text, holds)| *holds && condition.starts_with(text))
    }

    /// Replaces the placeholders in an advised command.
    pub(super) fn fill_in(&self, command: &str) -> String {
        if command == "restore FILE" {
            return self.restore.clone().expect("a restore was advised although no data was lost");
        }
        let world = self.world();
        let has_moved = |machine: &SimulatedMachine| !machine.former_addresses.is_empty();
        let hosts = world.roster().unwrap_or_default().list();
        let has_moves = world.machines.iter().any(has_moved);
        let missed = world.machines.iter().filter(|machine| {
            if has_moves {
                has_moved(machine)
            } else {
                world.is_member(machine) || hosts.iter().any(|host| host.address == machine.address)
            }
        });
        let missed: Vec<String> = missed.map(SimulatedMachine::destination).collect();
        let member =
            world.machines.iter().find(|machine| world.is_member(machine) && !machine.disk.is_data_stale);
        command
            .replace("root@NEW", &missed.join(" "))
            .replace("HOST", &member.map_or_default(SimulatedMachine::destination))
    }
}
