//! Simulates clusters that were installed by hand, and tests their adoption with interruptions and faults.

use std::{collections::BTreeSet, net::IpAddr};

use anyhow::{Result, bail, ensure};
use cli_common::exit::Exit::{Success, Unchanged};
use cli_protocol::cluster::{
    adoption::{
        CaKeyCopy, Daemon, ExistingStore, FileId, Installation, OwnUnit, Stage, Switch, WayBack, flags,
        staged_key,
    },
    files, settings,
    wire::{DnsFacts, Facts, Service},
};
use rand::RngExt as _;

use super::{
    Simulation,
    regressions::interrupt_and_rerun,
    seeded::{MACHINES, seeds},
    world::World,
};
use crate::cluster::planning::releases::VERSION;

/// The copy of the CA's key that the tutorial leaves on every host. Its simulated contents name its users.
const CA_KEY: &str = "/opt/etcd/ssl/ca-key.pem";

/// The parts of a machine that `cli cluster` has not set up.
#[derive(Debug, Clone, Default)]
pub(super) struct ManualSetup {
    /// The services that run under the operator's own units.
    pub(super) own_units: Vec<Service>,
    /// Whether those units run etcd and flanneld.
    pub(super) is_foreign: bool,
    /// The simulated files that stand for those of the operator's units, which have other paths.
    pub(super) own_files: BTreeSet<String>,
    originals: Vec<Original>,
    unfinished: Option<Switch>,
}

/// A service before the adoption.
#[derive(Debug, Clone)]
struct Original {
    way_back: WayBack,
    /// The path and the contents of each file, and whether it was one of [`ManualSetup::own_files`].
    files: Vec<(String, Option<String>, bool)>,
}

fn own_unit(service: Service) -> String {
    if service == Service::Store { "etcd" } else { "flanneld" }.to_owned()
}

impl ManualSetup {
    fn original(&mut self, service: Service) -> Option<&mut Original> {
        self.originals.iter_mut().find(|original| original.way_back.service == service)
    }

    fn is_prepared(&self, service: Service) -> bool {
        let mut ways_back = self.originals.iter().map(|original| &original.way_back);
        ways_back.any(|way_back| way_back.service == service && way_back.stage == Stage::Adopted)
    }

    /// Removes from `facts` what an inspection does not see under the operator's own units.
    pub(super) fn conceal(&self, facts: &mut Facts) {
        let weft = &mut facts.weft;
        weft.files.retain(|path, _| !self.own_files.contains(path));
        for &service in &self.own_units {
            weft.running.retain(|name| name != service.name());
            weft.outdated.retain(|name| name != service.name());
            weft.has_data &= service != Service::Store;
            facts.conflicting_services.push(own_unit(service));
        }
    }
}

impl World {
    pub(super) fn find_daemons(&self, at: usize) -> Installation {
        let machine = &self.machines[at];
        let disk = &machine.disk;
        let daemon = |service: Service, certificate: &str, names: &[&str]| {
            let settings = machine.file(files::env_file(service));
            let flag = |name: &&str| {
                let value = files::variable(settings, &flags::variable(service, name))?;
                Some(((*name).to_owned(), value.to_owned()))
            };
            let is_own = disk.manual.own_units.contains(&service);
            Daemon {
                service,
                is_foreign: is_own && disk.manual.is_foreign,
                program: String::new(),
                clients: BTreeSet::new(),
                own_unit: is_own.then(|| OwnUnit { name: own_unit(service), files: Vec::new() }),
                version: VERSION.to_owned(),
                flags: names.iter().filter_map(flag).collect(),
                authorities: vec![machine.file(files::CA).to_owned()],
                certificate: machine.certificate(certificate).to_owned(),
                ca_key: disk.files.contains_key(CA_KEY).then(|| CA_KEY.to_owned()),
                state_dir: None,
                network_config: disk.files.get(files::CONFIG_IN_USE).cloned(),
            }
        };

        let mut daemons = Vec::new();
        if disk.store.is_some() {
            daemons.push(daemon(
                Service::Store,
                "server",
                &["name", "listen-client-urls", "listen-peer-urls"],
            ));
        }
        if disk.overlayd.is_some() {
            daemons.push(daemon(Service::Overlayd, "overlay", &["iface", "ip-masq"]));
        }
        Installation {
            daemons,
            unfinished: disk.manual.unfinished.clone(),
            cutover: self.members.progress(at),
            ways_back: disk.manual.originals.iter().map(|original| original.way_back.clone()).collect(),
            ..Installation::default()
        }
    }

    pub(super) fn find_ca_keys(&self, at: usize) -> Vec<CaKeyCopy> {
        let copy = |users: &String| CaKeyCopy {
            path: CA_KEY.to_owned(),
            id: FileId::of(&std::fs::metadata("/").unwrap()),
            users: users.lines().map(str::to_owned).collect(),
            has_cfssl_config: false,
        };
        self.machines[at].disk.files.get(CA_KEY).map(copy).into_iter().collect()
    }

    pub(super) fn prepare_adoption(&mut self, at: usize, daemons: &[Daemon]) {
        let disk = &mut self.machines[at].disk;
        let certificate = |name: &str| files::certificate(name)[0].clone();
        for (service, paths) in [
            (Service::Store, vec![files::CLI_ENV.to_owned(), certificate("server"), certificate("admin")]),
            (Service::Overlayd, vec![settings::FILE.to_owned(), certificate("overlay")]),
        ] {
            let daemon = daemons.iter().find(|daemon| daemon.service == service).cloned();
            if disk.manual.is_prepared(service) || service == Service::Store && daemon.is_none() {
                continue;
            }

            let paths = paths.into_iter().chain([files::env_file(service).to_owned()]);
            let keep = |path: String| {
                let (contents, is_own) =
                    (disk.files.get(&path).cloned(), disk.manual.own_files.contains(&path));
                (path, contents, is_own)
            };
            let files = paths.map(keep).collect();
            let (stage, was_absent) = (Stage::Adopted, daemon.is_none());
            let way_back =
                WayBack { service, stage, daemon, was_absent, restarts_docker: false, missing: Vec::new() };
            disk.manual.originals.retain(|original| original.way_back.service != service);
            disk.manual.originals.push(Original { way_back, files });
        }
    }

    pub(super) fn restore_daemon(&mut self, at: usize, service: Service) -> Result<()> {
        let disk = &mut self.machines[at].disk;
        let original = disk.manual.original(service).expect("the service must have been recorded");
        original.way_back.stage = Stage::Returning;
        let Original { way_back, files } = original.clone();

        disk.files.remove(files::HOSTS);
        for (path, contents, is_own) in files {
            disk.files.remove(&path);
            disk.files.extend(contents.map(|contents| (path.clone(), contents)));
            disk.manual.own_files.extend(is_own.then_some(path));
        }
        disk.manual.own_units.retain(|own| *own != service);
        if way_back.daemon.as_ref().is_some_and(|daemon| daemon.own_unit.is_some()) {
            disk.manual.own_units.push(service);
        }

        if service == Service::Store {
            disk.backup = None;
        } else {
            (disk.overlayd, disk.dns) = (None, DnsFacts::default());
            if !way_back.was_absent {
                self.start_overlayd(at)?;
            }
        }
        self.machines[at].disk.manual.original(service).unwrap().way_back.stage = Stage::Returned;
        Ok(())
    }

    pub(super) fn release_store(&mut self, addresses: &[IpAddr]) -> Result<()> {
        ensure!(self.has_quorum(), "the store cannot accept writes");
        self.store.leases.retain(|address| !addresses.contains(&(*address).into()));
        (self.store.roster, self.store.revision) = (None, 0);
        Ok(())
    }

    pub(super) fn forget_adoption(&mut self, at: usize) {
        let originals = std::mem::take(&mut self.machines[at].disk.manual.originals);
        assert!(originals.iter().all(|original| original.way_back.stage == Stage::Returned));
    }

    pub(super) fn install_files(&mut self, at: usize, switch: &Switch) {
        self.write(at, files::CA, &switch.ca);
        self.write(at, files::env_file(switch.daemon.service), &switch.settings);
        for (name, pem) in &switch.certificates {
            let [certificate, key] = files::certificate(name);
            self.write(at, &certificate, pem);
            let keys = &mut self.machines[at].disk.keys;
            let staged = keys.remove(&staged_key(name)).expect("the certificate must be for a staged key");
            keys.insert(key, staged);
        }
    }

    pub(super) fn read_existing_store(&self) -> Result<ExistingStore> {
        let mut store = ExistingStore { state: self.store_state()?, ..ExistingStore::default() };
        for &address in &self.store.leases {
            store.leases.push((
                format!("172.17.{}.0/24", self.index_of(address) + 1).parse().unwrap(),
                address.into(),
            ));
        }
        Ok(store)
    }

    pub(super) fn switch_daemon(&mut self, at: usize, switch: &Switch) -> Result<()> {
        let service = switch.daemon.service;
        for (index, machine) in self.machines.iter().enumerate() {
            let is_cut_short = machine.disk.manual.unfinished.is_some();
            assert!(
                index == at || !is_cut_short,
                "a daemon is stopped while one on {} is down",
                machine.name
            );
        }
        let before = self.machines[at].disk.clone();
        assert!(before.manual.is_prepared(service), "the switch could not be undone");
        assert!(before.binaries.is_some(), "there is no packaged unit");

        if self.has_faults && self.rng.random_bool(0.15) {
            let machine = &mut self.machines[at];
            machine.login = None;
            machine.disk.manual.unfinished = Some(switch.clone());
            match service {
                Service::Store => machine.disk.store = None,
                Service::Overlayd => machine.disk.overlayd = None,
            }
            bail!("the connection is lost");
        }

        self.install_files(at, switch);
        let manual = &mut self.machines[at].disk.manual;
        manual.own_units.retain(|own| *own != service);
        manual.unfinished = None;

        let started = self.start_switched(at, service);
        assert_eq!(self.machines[at].disk.data, before.data, "the member must keep its data");
        if started.is_err() {
            // The host undoes a failed switch.
            self.machines[at].disk = before;
        }
        started
    }

    fn start_switched(&mut self, at: usize, service: Service) -> Result<()> {
        if service == Service::Overlayd {
            return self.start_overlayd(at);
        }
        self.start_store(at);
        ensure!(self.machines[at].disk.store.is_some(), "store does not start");
        Ok(())
    }
}

impl Simulation {
    /// Installs a cluster by hand on the first `count` machines, and returns the command that adopts it. With
    /// `has_own_units`, it looks like the etcd and flannel tutorial's, whose first host has no overlayd.
    pub(super) fn create_manual_cluster(&mut self, count: usize, has_own_units: bool) -> String {
        self.create_legacy_cluster(count);
        self.admins.iter().for_each(|admin| admin.set_inventory(&[]));
        let world = &mut *self.world();
        // The certificates from before an adoption stay valid when their host is removed.
        world.issued.clear();
        world.tables.are_young = true;

        for machine in &mut world.machines[..count] {
            let disk = &mut machine.disk;
            disk.files.retain(|path, _| path != files::HOSTS && path != files::CRL);
            disk.files.get_mut(files::OVERLAYD_ENV).unwrap().push_str("FLANNELD_IP_MASQ=true\n");
            if has_own_units {
                disk.binaries = None;
                disk.files.insert(CA_KEY.to_owned(), String::new());
                disk.manual.own_units.extend(disk.store.map(|_| Service::Store));
                disk.manual.own_units.push(Service::Overlayd);
                let is_own = |path: &&String| path.starts_with("/etc/");
                disk.manual.own_files = disk.files.keys().filter(is_own).cloned().collect();
            }
        }

        if has_own_units {
            let master = &mut world.machines[0];
            world.store.leases.remove(&master.address);
            master.disk.overlayd = None;
            master.disk.manual.own_units.retain(|service| *service == Service::Store);
            let of_overlayd = [files::SUBNET_ENV, files::CONFIG_IN_USE, files::OVERLAYD_ENV];
            master.disk.files.retain(|path, _| !of_overlayd.contains(&path.as_str()));
        }
        (1..=count).fold("adopt".to_owned(), |command, number| format!("{command} @{number}"))
    }

    /// Asserts that the hosts run their old daemons, and that `cli cluster` has left nothing behind.
    pub(super) fn assert_is_not_managed(&self) {
        let world = self.world();
        assert_eq!(world.store.roster, None);
        assert!(self.admins[0].inventory().is_empty());
        assert!(world.store.members.iter().all(|member| world.running(member).is_some()));
        for machine in &world.machines {
            assert!(machine.disk.manual.originals.is_empty());
            assert_eq!(machine.file(files::HOSTS), "");
            assert_eq!(world.store.leases.contains(&machine.address), machine.disk.overlayd.is_some());
        }
    }

    fn count_ca_keys(&self) -> usize {
        self.world().machines.iter().filter(|machine| machine.disk.files.contains_key(CA_KEY)).count()
    }

    fn member_ids(&self) -> Vec<u64> {
        self.world().store.members.iter().map(|member| member.id).collect()
    }
}

#[test]
fn adoption_can_be_interrupted() {
    interrupt_the_adoption(11);
}

#[test]
#[ignore = "slow: tests/run"]
fn adoption_can_be_interrupted_at_every_step() {
    interrupt_the_adoption(1);
}

fn interrupt_the_adoption(stride: usize) {
    for has_own_units in [true, false] {
        for steps in (0..).step_by(stride) {
            let mut sim = Simulation::new(0, 4);
            sim.world().machines[1].has_docker = true;
            let adopt = sim.create_manual_cluster(4, has_own_units);
            let members = sim.member_ids();

            let has_ended = interrupt_and_rerun(&mut sim, &adopt, steps);
            assert_eq!(sim.member_ids(), members);
            if has_ended {
                sim.expect(0, &adopt, Success, "nothing to do");
                assert_eq!(sim.count_ca_keys(), 0);
                break;
            }
        }
    }
}

#[test]
fn return_to_the_old_units_can_be_interrupted() {
    interrupt_the_return(11);
}

#[test]
#[ignore = "slow: tests/run"]
fn return_to_the_old_units_can_be_interrupted_at_every_step() {
    interrupt_the_return(1);
}

fn interrupt_the_return(stride: usize) {
    for has_own_units in [true, false] {
        let mut sim = Simulation::new(0, 4);
        let adopt = sim.create_manual_cluster(4, has_own_units);
        let undo = format!("{adopt} --undo");
        for steps in (0..).step_by(stride) {
            sim.expect(0, &adopt, Success, "");
            let mut command = sim.start(0, "adopt --undo");
            let has_ended = (0..steps).any(|_| sim.step(0, &mut command).is_some());
            drop(command);

            sim.expect(0, &undo, Success, "");
            sim.assert_is_not_managed();
            if has_ended {
                break;
            }
        }
    }
}

#[test]
fn return_is_refused_after_a_new_ca_or_a_new_host() {
    for (change, expected) in
        [("renew --new-ca --ignore clients", "CA has changed"), ("up @4", "it was not adopted")]
    {
        let mut sim = Simulation::new(0, 4);
        let adopt = sim.create_manual_cluster(3, true);
        sim.expect(0, &adopt, Success, "");
        sim.expect(0, change, Success, "");
        sim.expect(0, "adopt --undo", Unchanged, expected);
    }
}

#[test]
fn copy_of_the_cas_key_stays_while_it_is_used_or_may_be_the_last_one() {
    let mut sim = Simulation::new(0, 4);
    let adopt = sim.create_manual_cluster(4, true);
    sim.world().write(0, CA_KEY, "kube-controller");
    sim.expect(0, &adopt, Success, "It stays because of kube-controller");
    assert_eq!(sim.count_ca_keys(), 1);

    sim.world().write(0, CA_KEY, "");
    sim.expect(0, "up --ignore rights", Success, "nothing to do");
    let [config, away] = ["config", "away"].map(|name| sim.admins[0].path(name));
    std::fs::rename(&config, &away).unwrap();
    sim.expect(0, "up", Success, "It may be the last copy");
    assert_eq!(sim.count_ca_keys(), 1);

    std::fs::rename(&away, &config).unwrap();
    sim.expect(0, "up", Success, "web1: delete the CA's key in /opt/etcd/ssl/ca-key.pem");
    assert_eq!(sim.count_ca_keys(), 0);
}

#[test]
fn adoption_without_all_members_changes_nothing() {
    let mut sim = Simulation::new(0, 3);
    let adopt = sim.create_manual_cluster(3, true);
    sim.expect(0, "up @1 @2 @3", Unchanged, "`cli cluster adopt`");
    sim.expect(0, "adopt @1 @2", Unchanged, "name its host too");
    sim.world().machines[2].has_ssh = false;
    sim.expect(0, &adopt, Unchanged, "Connection timed out");
}

#[test]
fn adopted_cluster_survives_some_histories() {
    play_histories_after_an_adoption(seeds().take(4));
}

#[test]
#[ignore = "slow: tests/run"]
fn adopted_cluster_survives_any_history() {
    play_histories_after_an_adoption(seeds());
}

fn play_histories_after_an_adoption(seeds: impl Iterator<Item = u64>) {
    for seed in seeds {
        let mut sim = Simulation::new(seed, MACHINES);
        let count = sim.random_below(5) + 1;
        let adopt = sim.create_manual_cluster(count, seed % 2 == 0);
        let members = sim.member_ids();

        sim.world().has_faults = true;
        for _ in 0..4 {
            let admin = sim.random_below(2);
            let mut command = sim.start(admin, &adopt);
            (0..sim.random_below(40)).find_map(|_| sim.step(admin, &mut command));
        }
        sim.world().has_faults = false;
        sim.expect(0, &adopt, Success, "");
        sim.assert_works();
        assert_eq!(sim.member_ids(), members);
        assert_eq!(sim.count_ca_keys(), 0);

        // With complete tables, the history also revokes the keys from before the adoption.
        sim.world().tables.are_young = seed % 3 != 0;
        sim.run_random_history();
    }
}
