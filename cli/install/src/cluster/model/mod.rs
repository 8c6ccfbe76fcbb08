//! Simulation tests that run the real `cli cluster` commands against simulated hosts and a simulated store.
//!
//! | Invariant | Checked in |
//! |---|---|
//! | No current member's data is moved aside, no second store is bootstrapped, only hosts in the roster are installed, and every host list can be parsed | [`world`], [`agent`] |
//! | A restore ends no protection, only a protection that a command line names is acknowledged, and hosts report exactly the other downgrades | [`world`] |
//! | An adoption keeps every member's data and every subnet, and stops one daemon at a time | [`adoption`] |
//! | Neither the replacement of etcd nor the return to it loses an acknowledged write, and the hosts serve again without a command | [`cutover`] |
//! | No command locks out a foreign client, unless it has `--ignore clients` or says that it cannot tell | [`clients`], [`registered`] |
//! | Statements about certificates and members, and "nothing was changed", are true when they are printed | [`Simulation::step`] |
//! | Once fault injection stops, following the printed advice produces a working cluster in a few commands | [`advice`], [`Simulation::assert_works`] |
//!
//! [`seeded`] generates random histories, and [`regressions`] replays those that happened on real hosts.
//! [`recovery`] tests backups, and commands that stop the store. [`changes`] tests changes of a running
//! cluster's settings. [`incidents`] changes the addresses of hosts, and rolls them back to snapshots.

#![allow(clippy::unwrap_used, reason = "tests")]

mod access;
mod admin;
mod adoption;
mod advice;
mod agent;
mod changes;
mod choices;
mod clients;
mod cutover;
mod encryption;
mod incidents;
mod recovery;
mod registered;
mod regressions;
mod seeded;
mod world;

use std::{
    cell::{RefCell, RefMut},
    rc::Rc,
};

use cli_common::{
    exit::Exit,
    hosts::{self, Entry, Host},
};
use cli_protocol::cluster::{dockerd, files};
use overlay_api::protection::Protection;

use self::{
    admin::{Admin, Command},
    world::{Disk, Release, World, identity},
};
use super::{
    apply::{host, members},
    planning::{
        credentials::Credentials,
        inspected::InspectedHost,
        step::{MemberSettings, OverlaySettings},
        target::Target,
    },
};

/// A simulated cluster with two admins who run commands against it.
struct Simulation {
    world: Rc<RefCell<World>>,
    admins: [Admin; 2],
    command_count: usize,
    /// The command that restores a backup, if this history includes restores.
    restore: Option<String>,
    /// The history so far, which is printed if the test fails.
    log: Vec<String>,
}

impl Drop for Simulation {
    #[expect(clippy::print_stdout, reason = "a test's output")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("{}", self.log.join("\n"));
        }
    }
}

impl Simulation {
    fn new(seed: u64, host_count: u8) -> Self {
        let world = Rc::new(RefCell::new(World::new(seed, host_count)));
        Self {
            world,
            admins: [Admin::new(), Admin::new()],
            command_count: 0,
            restore: None,
            log: vec![format!("seed {seed}")],
        }
    }

    fn world(&self) -> RefMut<'_, World> {
        self.world.borrow_mut()
    }

    /// Starts a command as one of the admins. In `command_line`, `@3` stands for the SSH destination of the
    /// third host.
    fn start(&mut self, admin: usize, command_line: &str) -> Command {
        self.admins[admin].copy_keys_of(&self.admins[1 - admin]);
        self.command_count += 1;
        for (flag, protection) in [("-encrypt", Protection::Encryption), ("-isolate", Protection::Isolation)]
        {
            if command_line.contains(flag) || command_line.contains("--restore-network-config") {
                self.world().named.insert(protection);
            }
        }
        if let Some(client) = &mut self.world().foreign_client {
            client.may_lose_access |= command_line.contains("--ignore clients");
            client.was_missed = true;
        }
        self.log.push(format!("{admin}$ {command_line}"));
        self.admins[admin].start(
            &self.world,
            self.command_count,
            &command_line.replace(" @", " root@10.91.0."),
        )
    }

    /// Runs a command's next operation, and checks its output.
    fn step(&mut self, admin: usize, command: &mut Command) -> Option<Exit> {
        let (lines, exit) = command.step();
        for line in lines {
            self.log.push(format!("{admin}  {line}"));
            self.assert_output_is_accurate(&line, command);
        }
        if let Some(exit) = exit {
            self.log.push(format!("{admin}  {exit:?}"));
            assert!(matches!(exit, Exit::Success | Exit::Failure) || !command.has_changed_anything());
        }
        self.world().settle();
        self.world().connect_foreign_client();
        exit
    }

    /// Asserts that the claims in an output line hold in the simulated world at this moment.
    fn assert_output_is_accurate(&self, line: &str, command: &Command) {
        let mut world = self.world();
        assert!(!line.starts_with("Nothing was changed") || !command.has_changed_anything());
        if let Some(client) = &mut world.foreign_client {
            client.may_lose_access |= client.was_missed && line.contains("may lose access, because");
        }
        if let Some(healthy) =
            line.strip_prefix("store: ").filter(|line| line.ends_with("members are healthy"))
        {
            let serving = world.store.members.iter().filter(|member| world.running(member).is_some()).count();
            assert_eq!(healthy, format!("{serving} of {} members are healthy", world.store.members.len()));
        }
        let certificates = if let Some((who, _)) =
            line.split_once(" is no longer in the cluster. Its certificates are revoked")
        {
            let name = who.rsplit(' ').next().unwrap();
            let roster = world.roster().unwrap();
            // The other admin may have finished the same removal.
            let leaver = roster
                .leaving
                .iter()
                .find(|leaver| leaver.entry.host.name == name && roster.can_revoke(&leaver.entry));
            leaver.map_or_default(|leaver| world.removals[&leaver.entry.id].clone())
        } else if let Some((name, _)) =
            line.split_once(" has only the permissions that overlayd needs. Its old key")
        {
            let roster = world.roster().unwrap();
            let entry = roster.hosts.iter().find(|entry| entry.host.name == name);
            let issued_to_host = world
                .issued
                .iter()
                .filter(|(to, _)| entry.is_some_and(|entry| *to == world.index_of(entry.host.address)));
            issued_to_host
                .map(|(_, certificate)| certificate.clone())
                .filter(|certificate| !identity(certificate).unwrap().host.is_some_and(|host| host.is_node))
                .collect()
        } else {
            return;
        };
        for member in world.store.members.clone() {
            let index = world.index_of(
                world.running(&member).expect("a member that confirmed a revocation must be running").address,
            );
            assert!(
                !certificates.iter().any(|certificate| world.accepts(index, certificate)),
                "{} accepts a revoked certificate",
                member.name
            );
        }
    }

    /// Runs a command to its end. Returns its exit code and its output.
    fn run(&mut self, admin: usize, command_line: &str) -> (Exit, String) {
        let begin = self.log.len();
        let mut command = self.start(admin, command_line);
        loop {
            if let Some(exit) = self.step(admin, &mut command) {
                return (exit, self.log[begin..].join("\n"));
            }
        }
    }

    /// Runs a command, and asserts that it exits with `exit` and prints `expected`.
    #[track_caller]
    fn expect(&mut self, admin: usize, command_line: &str, exit: Exit, expected: &str) {
        let (actual_exit, output) = self.run(admin, command_line);
        assert!(
            actual_exit == exit && output.contains(expected),
            "expected {exit:?} and the output `{expected}`"
        );
    }

    fn reinstall(&mut self, index: usize) {
        self.log.push(format!("# @{} is reinstalled", index + 1));
        let machine = &mut self.world().machines[index];
        machine.disk = Disk::default();
        machine.login = None;
    }

    /// Creates a cluster on the first `count` hosts as release 0.1.0 did: without a list of hosts (roster) in
    /// the store, and without host ids in certificates.
    fn create_legacy_cluster(&mut self, count: usize) {
        let host = |computer: &world::SimulatedMachine| Host {
            name: computer.name.clone(),
            address: computer.address,
            public: None,
            site: None,
            is_store: false,
            ssh: computer.destination(),
        };
        let mut list: Vec<Host> = self.world().machines[..count].iter().map(host).collect();
        hosts::choose_stores(&mut list, |_| true);
        let authority = self.admins[0].authorities().create(&list[0]).unwrap();
        let cluster = files::initial_cluster(list.iter().filter(|host| host.is_store));
        let mut world = self.world();
        for (index, host) in list.iter().enumerate() {
            world.write(index, files::CA, &authority.pem);
            world.write(index, files::CRL, "revoked");
            for name in files::certificates_of(host) {
                let [certificate, key] = files::certificate(name);
                let request = world.signing_request(index, &key);
                world.write(index, &certificate, &authority.sign_without_id(name, host, &request).unwrap());
            }
            let machine = InspectedHost { facts: world.facts(index), ..Default::default() };
            let target = Target::new(&Entry::founding(host.clone()), machine, Credentials::default());
            for (path, _, contents) in host::settings(&target, &list, &OverlaySettings::default()) {
                world.write(index, path, &contents);
            }
            if host.is_store {
                let settings =
                    members::settings(&target, &MemberSettings::default(), &host.name, &cluster, true);
                world.write(index, files::STORE_ENV, &settings);
            }
        }
        drop(world);
        self.start_legacy_cluster(&list);
    }

    /// Starts the services of an earlier, supported release on the hosts in `list`, whose files must already
    /// be in place.
    fn start_legacy_cluster(&mut self, list: &[Host]) {
        let mut world = self.world();
        for (index, host) in list.iter().enumerate() {
            world.machines[index].disk.binaries = Some(Release::Earlier);
            world.write(index, dockerd::DROP_IN, "[Service]");
            if host.is_store {
                world.start_store(index);
            }
        }
        world.settle();
        world.store.network =
            Some(files::network_config("172.17.0.0/16".parse().unwrap(), None, None, false));
        for index in 0..list.len() {
            world.start_overlayd(index).unwrap();
            world.machines[index].restart_docker().unwrap();
        }
        for admin in &self.admins {
            admin.set_inventory(list);
        }
    }

    /// Asserts that every host of the roster works and has no more permissions than it needs, and that
    /// nothing is left of the others.
    fn assert_works(&self) {
        let mut world = self.world();
        let roster = world.roster().unwrap();
        assert_eq!((&roster.leaving[..], &world.store.network_before), (&[][..], &None));
        assert!(world.paths().iter().all(|path| path["status"] == "reached"), "{:?}", world.paths());
        let stores: Vec<usize> = roster
            .hosts
            .iter()
            .filter(|entry| entry.host.is_store)
            .map(|entry| world.index_of(entry.host.address))
            .collect();
        assert_eq!(world.store.members.len(), stores.len());
        assert!(world.store.members.iter().all(|member| world.running(member).is_some()));
        assert_eq!(world.store.leases, roster.hosts.iter().map(|entry| entry.host.address).collect());
        for Entry { host, .. } in &roster.hosts {
            let machine = world.machines[world.index_of(host.address)].clone();
            assert_eq!((&machine.name, world.is_member(&machine)), (&host.name, host.is_store));
            assert_eq!(hosts::parse(machine.file(files::HOSTS)).unwrap(), roster.list());
            let (endpoints, in_use) = machine.disk.overlayd.clone().unwrap();
            assert_eq!(endpoints, files::endpoints(&roster.list()));
            let extra_peer_urls = files::variable(machine.file(files::STORE_ENV), files::EXTRA_PEER_URLS);
            assert_eq!(extra_peer_urls.unwrap_or_default(), "", "{}", host.name);
            assert_eq!(machine.disk.backup.is_some(), host.is_store, "backups of {}", host.name);
            let dns = &machine.disk.dns;
            assert!(dns.is_served && dns.services.len() == 2, "DNS of {}", host.name);
            let [in_use, on_disk] =
                [&in_use, machine.certificate("overlay")].map(|pem| identity(pem).unwrap());
            assert_eq!(in_use.key, on_disk.key, "{}", host.name);
            assert_eq!(on_disk.host.is_some_and(|host| host.is_node), !host.is_store, "{}", host.name);
            for name in files::certificates_of(host) {
                assert!(
                    stores.iter().all(|&member| world.accepts(member, machine.certificate(name))),
                    "{name} of {}",
                    host.name
                );
            }
        }
    }
}
