//! A seeded simulation test of DNS answers, in which containers, runtimes, hosts and the store start and stop
//! in random order.
//!
//! Several Compose projects have services with the same names, and their containers swap addresses. The test
//! checks these invariants:
//!
//! - A project's names never resolve to another project's container, and are never forwarded upstream.
//! - A project's alias never shadows an external name for clients outside the project.
//! - A name that a health check connects to resolves only to the checked container. Other replicas still find
//!   themselves among their peers.
//! - A container that is not listed yet waits for its entry, and then gets no address of another project.
//! - Other clients get only the stable address of a service that has one, whatever is running.

use std::collections::{BTreeMap, BTreeSet};

use overlay_api::containers::health_check::OwnName;
use overlay_api::containers::{Container, List, Name, Runtime, Text};
use overlay_api::dns::records::{self, Records};
use overlay_api::services::Registry;
use overlay_types::Subnet;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::json;
use simple_dns::TYPE;

use super::answer::should_wait_for_list;
use super::tests::{container, ip, lease, query, replica, resolve_a};
use crate::catalog::checker::tests::{HostChecks, run_round};
use crate::catalog::table::Table;

const HOSTS: [u8; 3] = [1, 2, 3];
const PROJECTS: [&str; 2] = ["shop", "blog"];
const SERVICES: [&str; 2] = ["db", "web"];

/// A Compose project and one of its services.
type Service = (&'static str, &'static str);

#[derive(Default)]
struct Host {
    /// Whether each container is running.
    containers: BTreeMap<Service, bool>,
    /// The services that were published in the store as running. A project without any counts as removed.
    published: BTreeSet<Service>,
    /// `None` while the host is off.
    table: Option<Table>,
    has_docker: bool,
    /// How many times the containers' addresses have been rotated.
    rotations: usize,
    saved: Records,
    checks: BTreeMap<Subnet, HostChecks>,
    /// The services that this host has seen in the store, and whose projects have had a container ever since.
    known_services: BTreeSet<Service>,
}

#[derive(Default)]
struct Cluster {
    hosts: BTreeMap<u8, Host>,
    store: Records,
    has_store: bool,
    backup: Records,
    registry: Registry,
    /// The pairs of hosts in which the first has checked the second since the last event.
    checked: BTreeSet<(u8, Subnet)>,
}

fn name((project, service): Service) -> Name {
    format!("{service}.{project}").parse().unwrap()
}

/// Returns the alias that this service has in every project.
fn alias(service: &str) -> String {
    format!("{service}.example.org")
}

/// Returns a replica with an alias. The health check of `web` connects to `web`, and that of `db` is a
/// script.
fn configured_replica((project, service): Service, address: &str) -> Container {
    let mut container = replica(project, service, 1, address);
    container.networks[0].aliases.push(alias(service).parse().unwrap());
    let usage = if service == "web" { OwnName::Only } else { OwnName::First };
    container.local.checked_names.insert(service.parse().unwrap(), usage);
    container
}

impl Host {
    fn address(&self, number: u8, (project, service): Service) -> String {
        let index_of = |all: [&str; 2], one| all.iter().position(|candidate| *candidate == one).unwrap();
        let index = 2 * index_of(PROJECTS, project) + index_of(SERVICES, service);
        format!("10.1.{number}.{}", 10 + (index + self.rotations) % 4)
    }

    fn list(&self, number: u8) -> List {
        if !self.has_docker {
            return List::default();
        }
        let running = self.containers.iter().filter(|(_, runs)| **runs).map(|(service, _)| Container {
            asks_overlayd: number != 3,
            network_of: None,
            id: Text::lossy(&format!("{}{}{number}", service.0, service.1)),
            ..configured_replica(*service, &self.address(number, *service))
        });
        let unrelated = SERVICES.map(|name| Container {
            is_temporary: true,
            asks_overlayd: true,
            ..container(name, &[&format!("10.1.{number}.9")])
        });
        let list = List::new(running.chain(unrelated).collect(), Vec::new());
        List {
            answered: [Runtime::Docker].into(),
            ..list.with_services(self.containers.keys().copied().map(name))
        }
    }
}

impl Cluster {
    /// Applies one random event, such as a container start, a host's power loss or a store outage.
    fn step(&mut self, rng: &mut StdRng) {
        self.checked.clear();
        let number = HOSTS[rng.random_range(..HOSTS.len())];
        let service = (PROJECTS[rng.random_range(..2usize)], SERVICES[rng.random_range(..2usize)]);
        let host = self.hosts.entry(number).or_default();
        match rng.random_range(..19u8) {
            0..3 if host.has_docker => drop(host.containers.insert(service, true)),
            3 if host.has_docker => drop(host.containers.entry(service).and_modify(|runs| *runs = false)),
            4 if host.has_docker => drop((host.containers.remove(&service), host.published.remove(&service))),
            5 => {
                host.table = None;
                host.checks.clear();
                host.has_docker = false;
                host.containers.values_mut().for_each(|runs| *runs &= rng.random_bool(0.7));
            }
            6 | 7 if host.table.is_none() => {
                let table = host.table.insert(Table::default());
                table.set_peers(HOSTS.map(|host| lease(host).subnet).into());
                table.restore_as_stale(host.saved.clone());
            }
            8 | 9 => host.has_docker = host.table.is_some(),
            10 => self.has_store = rng.random_bool(0.7),
            11 if self.has_store && host.table.is_none() => {
                for key in records::published_by(&lease(number), &self.store).keys() {
                    self.store.remove(key);
                }
            }
            12 => host.rotations += 1,
            13 => self.backup = self.store.clone(),
            // Roll back the records that have a v3 lease. This is harsher than a real restore, which omits
            // them.
            14 => {
                self.store.retain(|key, _| records::is_persistent(key));
                self.store.extend(
                    self.backup.clone().into_iter().filter(|entry| !records::is_persistent(&entry.0)),
                );
            }
            15.. if self.has_store => self.sync_with_store(number),
            _ => {}
        }
        let projects: BTreeSet<&str> =
            self.hosts.values().flat_map(|host| &host.published).map(|replica| replica.0).collect();
        for (number, host) in &mut self.hosts {
            host.known_services.retain(|(project, _)| projects.contains(project));
            let list = host.list(*number);
            if let Some(table) = &mut host.table {
                table.set_local(&[lease(*number).subnet], &list.containers);
                table.set_existing_names(&list);
            }
        }
    }

    /// Makes a host read all records and publish its own.
    fn sync_with_store(&mut self, number: u8) {
        let host = self.hosts.get_mut(&number).unwrap();
        let list = host.list(number);
        let lease = lease(number);
        let Some(table) = &mut host.table else { return };
        table.set_peers(HOSTS.map(|host| super::tests::lease(host).subnet).into());
        table.set_records(&self.store);
        let stored = records::published_by(&lease, &self.store);
        let mut changes = records::changes(&stored, &records::for_host(&lease, "web", Some(&list)));
        changes.extend(table.change_of_services(&lease, "web", &list).map(|(change, _)| change));
        for (key, value) in changes {
            self.store.remove(&key);
            self.store.extend(value.map(|value| (key, value)));
        }
        table.set_records(&self.store);
        host.saved = self.store.clone();
        host.published.extend(
            host.containers.iter().filter(|(_, runs)| **runs && host.has_docker).map(|entry| entry.0),
        );
        let published = records::hosts(&self.store).into_iter().filter_map(|host| host.list);
        for compose in published.flat_map(|list| list.containers).filter_map(|container| container.compose) {
            let project = PROJECTS.into_iter().find(|project| *project == compose.project.as_str()).unwrap();
            host.known_services.extend(
                SERVICES
                    .into_iter()
                    .find(|service| *service == compose.service.as_str())
                    .map(|service| (project, service)),
            );
        }
    }

    /// Simulates the liveness checks that a host runs for the containers to which `name` may resolve.
    fn check(&mut self, number: u8, name: &str, client: &str) {
        let mut host = self.hosts.remove(&number).unwrap();
        let table = host.table.as_mut().unwrap();
        let subnets: BTreeSet<_> = table
            .claims(name, client.parse().unwrap())
            .iter()
            .map(|claim| claim.host)
            .filter(|subnet| self.checked.insert((number, *subnet)))
            .collect();
        for (number, other) in
            self.hosts.iter().filter(|(number, _)| subnets.contains(&lease(**number).subnet))
        {
            let checks = host
                .checks
                .entry(lease(*number).subnet)
                .or_insert_with_key(|subnet| HostChecks::new(*subnet));
            run_round(checks, table, other.table.as_ref());
        }
        self.hosts.insert(number, host);
    }

    /// Returns the queries to test, as (host, client address, service). Each running container queries every
    /// service of its project that its host knows.
    fn queries(&self) -> Vec<(u8, String, Service)> {
        let mut all = Vec::new();
        for (number, host) in self.hosts.iter().filter(|(_, host)| host.has_docker) {
            for (client, _) in host.containers.iter().filter(|(_, runs)| **runs) {
                let known = host.known_services.iter().filter(|service| service.0 == client.0);
                all.extend(known.map(|service| (*number, host.address(*number, *client), *service)));
            }
        }
        all
    }

    /// Returns whether `address` belongs to a replica of the service, or to a host that is powered off.
    fn is_harmless(&self, address: &str, service: Service) -> bool {
        self.hosts.iter().any(|(number, host)| match host.table {
            Some(_) => address == host.address(*number, service),
            None => address.starts_with(&format!("10.1.{number}.1")),
        })
    }

    /// Queries each service that a host knows, as a new container of its project that is not listed yet.
    /// Returns how many queries were refused.
    fn run_unlisted_queries(&mut self) -> anyhow::Result<usize> {
        let mut queries = Vec::new();
        for (number, host) in self.hosts.iter().filter(|(_, host)| host.table.is_some()) {
            for service in &host.known_services {
                let names = [service.1.to_owned(), alias(service.1), name(*service).to_string()];
                queries.extend(names.map(|query_name| (*number, *service, query_name)));
            }
        }

        let mut refused = 0;
        for (number, service, query_name) in queries {
            let client = format!("10.1.{number}.99");
            self.check(number, &query_name, &client);
            let table = self.hosts[&number].table.as_ref().unwrap();
            let answer = resolve_a(table, &client, &query_name);
            if answer == "ServerFailure" {
                let has_waited = should_wait_for_list(&query(&query_name, TYPE::A), ip(&client), table);
                anyhow::ensure!(has_waited, "{query_name} fails for {client} without waiting for the list");
                refused += 1;
            }

            let stable = self.registry.get(name(service).as_str()).map(|entry| entry.addresses[0]);
            for address in answer.split(' ').filter(|word| word.starts_with("10.")) {
                anyhow::ensure!(
                    self.is_harmless(address, service) || stable == Some(ip(address)),
                    "{query_name} resolves to {answer} for the unlisted {client} of {}",
                    service.0
                );
            }
        }
        Ok(refused)
    }

    /// Runs all queries and checks the answers. Returns how many answers had no address.
    fn run_queries(&mut self) -> anyhow::Result<usize> {
        let mut without_address = 0;
        for (number, client, service @ (project, short_name)) in self.queries() {
            let outsider = format!("10.1.{number}.9");
            let answer =
                resolve_a(self.hosts[&number].table.as_ref().unwrap(), &outsider, &alias(short_name));
            anyhow::ensure!(answer.starts_with("forwarded"), "an alias resolves to {answer} for {outsider}");
            for query_name in [
                short_name.to_owned(),
                format!("{short_name}.{project}"),
                alias(short_name),
                format!("1.{short_name}.{project}"),
                format!("{project}-{short_name}-1"),
                format!("tasks.{short_name}"),
            ] {
                self.check(number, &query_name, &client);
                let answer = resolve_a(self.hosts[&number].table.as_ref().unwrap(), &client, &query_name);
                without_address += usize::from(answer == "NoError");
                let is_replica = client == self.hosts[&number].address(number, service);
                let stable = self.registry.get(name(service).as_str()).filter(|record| {
                    let is_shared = query_name.starts_with(short_name);
                    !is_replica && !query_name.starts_with("tasks.") && (is_shared || record.single.is_some())
                });
                let is_in_service = answer.split(' ').all(|address| self.is_harmless(address, service));
                let is_right = match stable {
                    // A replica name exists only while a container has it.
                    Some(_) if query_name.starts_with("1.") && answer == "NoError" => true,
                    Some(stable) => answer == stable.addresses[0].to_string(),
                    None if is_replica && query_name == "web" => answer == client,
                    None if is_replica => is_in_service && answer.contains(&client),
                    None => is_in_service || answer == "NoError",
                };
                if !is_right {
                    anyhow::bail!(
                        "on host {number}, {query_name} resolves to {answer} for {client} of {project}"
                    );
                }
            }
        }
        Ok(without_address)
    }
}

#[test]
fn service_never_resolves_to_another_project_or_upstream() {
    let mut without_address = 0;
    let mut refused = 0;
    for seed in 0..10 {
        let mut rng = StdRng::seed_from_u64(seed);
        let services = json!({
            "web.shop": {"addresses": ["10.1.0.2"]}, "db.shop": {"addresses": ["10.1.0.3"], "single": {}},
        });
        let registry: Registry =
            serde_json::from_value(if seed % 2 == 0 { json!({"services": services}) } else { json!({}) })
                .unwrap();
        let mut cluster = Cluster { store: registry.to_records(), registry, ..Cluster::default() };
        for step in 0..300 {
            cluster.step(&mut rng);
            without_address +=
                cluster.run_queries().unwrap_or_else(|error| panic!("seed {seed}, step {step}: {error}"));
            refused += cluster
                .run_unlisted_queries()
                .unwrap_or_else(|error| panic!("seed {seed}, step {step}: {error}"));
        }

        // Removed projects must leave no records behind.
        for number in [HOSTS, HOSTS, HOSTS].concat() {
            let table = Some(Table::default());
            cluster.hosts.insert(number, Host { table, has_docker: true, ..Host::default() });
            cluster.sync_with_store(number);
        }
        assert!(
            !cluster.store.keys().any(|key| records::is_persistent(key) && !key.starts_with('+')),
            "seed {seed}: {:?}",
            cluster.store
        );
    }
    assert!(without_address > 1000, "only {without_address} queries were for a service that was down");
    assert!(refused > 1000, "only {refused} queries of unlisted clients were ambiguous");
}
