//! A seeded model of DNS, service addresses, isolation and discovery together. Three hosts run three
//! projects, whose containers swap addresses, while hosts reboot and the store fails or is restored.
//!
//! After one round of liveness checks, nothing may lead to another project. After a few more, everything must
//! lead to exactly the running containers of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use overlay_api::containers::discovery::{Metadata, Version};
use overlay_api::containers::{BootId, Container, List, ListVersion, Runtime, Text};
use overlay_api::dns::records::{self, Records};
use rand::prelude::*;
use tokio::time::Instant;

use crate::catalog::checker::tests::{HostChecks, run_round};
use crate::catalog::table::{Origin, Table};
use crate::discovery::tests::{ModelDiscovery, PREFIXES};
use crate::dns::tests::{ip, lease, replica, resolve_a};
use crate::isolation::tests::ModelIsolation;
use crate::isolation::vacated::reboots::OwnerHistory;

const HOSTS: [u8; 3] = [1, 2, 3];
const PROJECTS: [&str; 3] = ["blog", "shop", "wiki"];
const ROUND_MS: u64 = 500;

/// The state of a host that a reboot removes.
#[derive(Default)]
struct Host {
    boot: u128,
    list: List,
    table: Table,
    checks: BTreeMap<u8, HostChecks>,
    isolation: ModelIsolation,
    discovery: ModelDiscovery,
    listed: Vec<(Text, IpAddr)>,
    history: OwnerHistory,
    /// The addresses whose connections the host has reset since the last event.
    reset: BTreeSet<IpAddr>,
}

struct World {
    rng: StdRng,
    hosts: BTreeMap<u8, Host>,
    /// The project that has each address.
    owners: BTreeMap<IpAddr, &'static str>,
    store: Records,
    backups: Vec<Records>,
    /// The hosts that do not reach the store.
    cut_off: BTreeSet<u8>,
    started: Instant,
    now_ms: u64,
    /// The seed and the events so far.
    story: Vec<String>,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut world = Self {
            rng: StdRng::seed_from_u64(seed),
            hosts: HOSTS.map(|number| (number, Host::default())).into(),
            owners: BTreeMap::new(),
            store: Records::new(),
            backups: Vec::new(),
            cut_off: BTreeSet::new(),
            started: Instant::now(),
            now_ms: 0,
            story: vec![format!("seed {seed}")],
        };
        for number in HOSTS {
            world.boot(number);
            world.start_containers(number);
        }
        world.sync();
        world
    }

    fn boot(&mut self, number: u8) {
        let saved = &self.hosts[&number].table;
        let mut table = Table::default();
        table.set_peers(
            HOSTS.into_iter().filter(|peer| *peer != number).map(|peer| lease(peer).subnet).collect(),
        );
        table.restore_as_stale(saved.records().clone());
        table.add_stale(saved.stale().clone());
        table.mark_as_complete();

        let mut versions = saved.versions().clone();
        for host in versions.values_mut() {
            host.is_verified = false;
        }
        table.restore_versions(versions);
        self.hosts.insert(number, Host { boot: self.rng.random(), table, ..Host::default() });
    }

    /// Starts the host's containers in a random order. Each gets the lowest free address.
    fn start_containers(&mut self, number: u8) {
        let mut order = PROJECTS;
        order.shuffle(&mut self.rng);

        let mut containers = Vec::new();
        for (project, last) in order.into_iter().zip(2..) {
            let address = format!("10.1.{number}.{last}");
            let allow = Some(project.to_owned().into());
            containers.push(Container { allow, ..replica(project, "web", number.into(), &address) });
            self.owners.insert(ip(&address), project);
        }

        let labels = [("traefik.enable".to_owned(), "true".to_owned())].into();
        let metadata = Arc::new(Metadata { labels, ..Metadata::default() });
        let metadata =
            containers.iter().map(|container| (container.id.clone(), Arc::clone(&metadata))).collect();

        let host = self.hosts.get_mut(&number).unwrap();
        let version = Some(ListVersion { boot: BootId(host.boot), generation: self.now_ms });
        let list = List { version, answered: [Runtime::Docker].into(), ..List::new(containers, Vec::new()) };
        let version = Version { boot: Text::lossy(&host.boot.to_string()), time_ms: self.now_ms };
        host.list = list.with_listings(&PREFIXES.parse().unwrap(), &metadata, version);
        host.table.set_local(&[lease(number).subnet], &host.list.containers);
        host.table.set_existing_names(&host.list);
    }

    /// Lets the hosts that reach the store read it and publish their lists. The records of the others expire.
    fn sync(&mut self) {
        let connected = || HOSTS.into_iter().filter(|number| !self.cut_off.contains(number));
        for (number, host) in &mut self.hosts {
            let is_cut_off = self.cut_off.contains(number);
            let has_changed = host.table.set_store_lost(is_cut_off);
            if !is_cut_off && (has_changed || host.table.origin() != Origin::Store) {
                host.table.set_records(&self.store);
                host.table.set_origin(Origin::Store);
            }
        }
        if connected().next().is_none() {
            return;
        }

        let publish = |number| records::for_host(&lease(number), "host", Some(&self.hosts[&number].list));
        let wanted: Records = connected().flat_map(publish).collect();
        for number in connected() {
            self.hosts.get_mut(&number).unwrap().table.apply_all(records::changes(&self.store, &wanted));
        }
        self.store = wanted;
    }

    /// Runs a round of liveness checks on all hosts except the one that is `down`, and updates the catalog's
    /// users.
    fn round(&mut self, down: Option<u8>) {
        self.now_ms += ROUND_MS;
        for number in HOSTS.into_iter().filter(|number| Some(*number) != down) {
            let mut host = self.hosts.remove(&number).unwrap();
            for (peer, other) in &self.hosts {
                let checks = host.checks.entry(*peer).or_insert_with(|| HostChecks::new(lease(*peer).subnet));
                let other = if Some(*peer) == down { None } else { Some(&other.table) };
                run_round(checks, &mut host.table, other);
            }

            let now = self.started + Duration::from_millis(self.now_ms);
            host.isolation.update(&host.table, &host.list, self.now_ms);
            host.listed = host.discovery.update(&host.table, &host.list, now);
            host.reset.extend(host.history.update(&host.table).into_keys());
            self.hosts.insert(number, host);
        }
    }

    /// Checks that nothing leads to another project and, if `is_settled`, that nothing is missing.
    fn check(&self, is_settled: bool) {
        let host_of = |address| self.hosts.values().find(|host| host.table.is_own(address)).unwrap();
        for (&client, &project) in &self.owners {
            let host = host_of(client);
            let servers = || self.owners.keys().copied();
            let expected: BTreeSet<_> = servers().filter(|server| self.owners[server] == project).collect();

            let answer = resolve_a(&host.table, &client.to_string(), "web");
            let listed = host.listed.iter().filter(|(id, _)| id.as_str().contains(project));
            let passes = |server: &IpAddr| {
                host.isolation.allows(client, *server) && host_of(*server).isolation.allows(client, *server)
            };

            for (user, found) in [
                ("the load balancer", host.table.backends(&format!("web.{project}")).replicas),
                ("DNS", answer.split(' ').map(ip).collect()),
                ("discovery", listed.map(|(_, address)| *address).collect()),
                ("isolation", servers().filter(passes).collect()),
            ] {
                let is_right = if is_settled { found == expected } else { found.is_subset(&expected) };
                assert!(
                    is_right,
                    "{user} gives {client} {found:?} instead of {expected:?} after {:?}",
                    self.story
                );
            }
        }
    }

    fn settle(&mut self) {
        for is_settled in [false, false, true] {
            self.round(None);
            self.check(is_settled);
        }
    }

    fn restore_backup(&mut self) {
        self.store = self.backups.choose(&mut self.rng).unwrap().clone();
        self.cut_off.clear();
        for host in self.hosts.values_mut() {
            host.table.set_records(&self.store);
            host.table.set_origin(Origin::Store);
        }
        self.round(None);
        self.check(false);
    }

    fn step(&mut self) {
        let number = *HOSTS.choose(&mut self.rng).unwrap();
        let events = ["power cut", "power cut", "restart", "outage", "partition", "recovery", "restore"];
        let event = *events.choose(&mut self.rng).unwrap();
        self.story.push(format!("{event} {number}"));
        self.backups.push(self.store.clone());
        let before = self.owners.clone();

        match event {
            "power cut" => {
                self.round(Some(number));
                self.boot(number);
                self.start_containers(number);
            }
            "restart" => self.start_containers(number),
            "outage" => self.cut_off.extend(HOSTS),
            "partition" => self.cut_off.extend([number]),
            "recovery" => self.cut_off.clear(),
            _ => self.restore_backup(),
        }
        self.sync();
        self.settle();

        // Only a reboot resets connections, and it resets all of those that another project would inherit.
        for (other, host) in &mut self.hosts {
            let mut expected = BTreeSet::new();
            if event == "power cut" && *other != number {
                expected.extend(before.keys().filter(|address| before[address] != self.owners[address]));
            }
            assert_eq!(std::mem::take(&mut host.reset), expected, "host {other} after {:?}", self.story);
        }
    }
}

#[test]
fn no_request_reaches_another_project() {
    for seed in 0..16 {
        let mut world = World::new(seed);
        world.settle();
        for _ in 0..12 {
            world.step();
        }
    }
}
