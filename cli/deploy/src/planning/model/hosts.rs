//! Runs containers on the model's disks, and checks that each of them finds the last write to its data.
//!
//! The check does not use the ledger. It knows each piece of data by the target of its mounts.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};
use cli_protocol::projects::{
    Container, Launch, State, Survey, is_copy,
    release::{Data, Mount, Release},
    tree::hash_reader,
};

use super::{HOSTS, Model, disk::Disk};
use crate::planning::{
    World, ledger,
    stage::{Action, Step},
};

/// The directory in which the project may have been started by hand.
pub(super) const OLD_DIRECTORY: &str = "/root/shop";
/// The first contents of the operator's files.
pub(super) const SETTINGS: &str = "settings";

pub(super) struct Hosts {
    pub(super) model: Model,
    pub(super) disks: BTreeMap<String, Disk>,
    /// The time of the last write to the data at each target.
    pub(super) last_writes: BTreeMap<String, u64>,
    /// The targets whose data the operator has given up with `--accept-data`.
    pub(super) forfeited: BTreeSet<String>,
    /// All mounts of each container, by its ID. A survey omits the copies that nobody has written to.
    mounts: BTreeMap<String, Vec<Mount>>,
    start_times: BTreeMap<String, u64>,
    clock: u64,
}

/// Returns whether a mount's target is a file. Only those have an extension.
pub(super) fn is_file(target: &str) -> bool {
    target.contains('.')
}

impl Hosts {
    pub(super) fn new() -> Self {
        Self {
            model: Model::new(),
            disks: HOSTS.map(|host| (host.to_owned(), Disk::default())).into(),
            last_writes: BTreeMap::new(),
            forfeited: BTreeSet::new(),
            mounts: BTreeMap::new(),
            start_times: BTreeMap::new(),
            clock: 0,
        }
    }

    pub(super) fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    pub(super) fn disk(&mut self, host: &str) -> &mut Disk {
        self.disks.get_mut(host).unwrap()
    }

    pub(super) fn create(&mut self, host: &str, name: &str, is_file: bool) {
        let now = self.tick();
        self.disk(host).create(name, is_file, now);
    }

    pub(super) fn containers(&mut self, host: &str) -> &mut Vec<Container> {
        &mut self.model.world.hosts.get_mut(host).unwrap().survey.containers
    }

    fn container(&mut self, host: &str, id: &str) -> &mut Container {
        self.containers(host).iter_mut().find(|container| container.id == id).unwrap()
    }

    /// Does what the agents and the command do in a survey.
    pub(super) fn survey(&mut self) -> World {
        let now = self.tick();
        let world = &mut self.model.world;
        for (host, state) in &mut world.hosts {
            let Survey { containers, images, revisions, .. } = std::mem::take(&mut state.survey);
            let mut survey = Survey { images, revisions, ..self.disks[host].survey(now) };

            for mut container in containers {
                let is_data = |path: &str| !is_copy(path) || survey.copies[path].is_written;
                container.mounts.clone_from(&self.mounts[&container.id]);
                container.mounts.retain(|mount| mount.data.local_name().is_none_or(is_data));
                container.uptime_ms = now - self.start_times[&container.id];
                survey.containers.push(container);
            }
            for path in survey.files.iter().filter(|path| path.starts_with(OLD_DIRECTORY)) {
                let is_written = self.disks[host].get(path).unwrap().version > 0;
                let contents = if is_written { "rows" } else { SETTINGS };
                survey.hashes.insert(path.clone(), hash_reader(contents.as_bytes()).unwrap());
            }
            state.survey = survey;
        }

        world.current.clone_from(&self.model.history.current);
        self.model.observe();
        self.model.world.clone()
    }

    /// Performs a step of a plan that was made for the world `planned`.
    pub(super) fn step(&mut self, step: &Step, release: &Release, planned: &World) -> Result<()> {
        let Step { host, service: name, action } = step;
        let before: Vec<Container> = self.model.world.hosts[host].replicas(name).cloned().collect();
        self.model.step(step, release);

        let Action::Start { launch, .. } = action else { return Ok(()) };
        if let Launch::Resume(id) = launch {
            return self.start(host, id);
        }

        // Compose hands a container's anonymous volumes to its successor, and the agent attaches the others.
        let service = &release.services[name];
        let mut volumes = BTreeMap::new();
        if matches!(launch, Launch::Recreate(_)) {
            volumes.extend(before.iter().flat_map(|old| old.anonymous_volumes.clone()));
        }
        let is_attached = |volume: &String| {
            before.iter().any(|old| old.anonymous_volumes.values().any(|own| own == volume))
        };
        let mut recorded = ledger::recorded_volumes(name, service, host, planned).into_iter();
        volumes.extend(recorded.find(|volumes| !volumes.values().all(is_attached)).unwrap_or_default());

        let container = self.containers(host).last_mut().unwrap();
        container.anonymous_volumes.extend(volumes);
        let id = container.id.clone();
        self.mount(host, &id, service.mounts.iter().chain(&service.copies).cloned().collect());
        self.start(host, &id)
    }

    /// Gives a new container its mounts.
    pub(super) fn mount(&mut self, host: &str, id: &str, mut mounts: Vec<Mount>) {
        mounts.sort_by(|one, other| one.target.cmp(&other.target));
        mounts.dedup();
        for mount in &mounts {
            if let Data::Path(path) = &mount.data {
                self.container(host, id).binds.insert(mount.target.clone(), path.clone());
            }
        }
        self.mounts.insert(id.to_owned(), mounts);
    }

    /// Returns a container's mounts, each with the name of its volume or path.
    fn sources(&mut self, host: &str, id: &str) -> Vec<(Mount, String)> {
        let volumes = self.container(host, id).anonymous_volumes.clone();
        let name =
            |mount: &Mount| mount.data.local_name().unwrap_or_else(|| &volumes[&mount.target]).to_owned();
        self.mounts[id].iter().map(|mount| (mount.clone(), name(mount))).collect()
    }

    pub(super) fn stop(&mut self, host: &str, id: &str) {
        let container = self.container(host, id);
        container.state = State::Exited;
        container.exit_code = 143;
    }

    pub(super) fn start(&mut self, host: &str, id: &str) -> Result<()> {
        let now = self.tick();
        self.start_times.insert(id.to_owned(), now);
        self.container(host, id).state = State::Running;

        for (mount, name) in self.sources(host, id) {
            // Docker creates a directory for whatever is missing.
            self.create(host, &name, false);
            self.check(host, &mount.target, &name).context("a replica starts")?;
        }
        self.work(|_| false)
    }

    fn check(&mut self, host: &str, target: &str, name: &str) -> Result<()> {
        let entry = self.disks[host].get(name).with_context(|| format!("{host} lacks {name}"))?;
        ensure!(entry.is_file == is_file(target), "{target} is the wrong kind of file on {host}");

        let last_write = self.last_writes.entry(target.to_owned()).or_default();
        if self.forfeited.contains(target) {
            *last_write = entry.version;
        }
        ensure!(entry.version == *last_write, "{target} lacks writes on {host}, where it is {name}");
        Ok(())
    }

    /// Checks the data of all running containers. During a restore, a reader on a move's target can fall
    /// behind until it is removed, so this holds only between commands.
    pub(super) fn check_running(&mut self) -> Result<()> {
        let world = self.model.world.clone();
        for (host, container) in world.containers().filter(|(_, container)| container.is_running()) {
            for (mount, name) in self.sources(host, &container.id) {
                self.check(host, &mount.target, &name).context("a replica runs")?;
            }
        }
        Ok(())
    }

    /// Lets all running containers write. `begins` says whether one writes to a copied file for the first
    /// time, given its service's number of containers.
    pub(super) fn work(&mut self, mut begins: impl FnMut(usize) -> bool) -> Result<()> {
        let world = &self.model.world;
        let running: Vec<(String, String, usize)> = world
            .containers()
            .filter(|(_, container)| container.is_running())
            .map(|(host, own)| (host.clone(), own.id.clone(), world.replicas(&own.service).count()))
            .collect();

        for (host, id, replicas) in running {
            for (Mount { target, is_writable, .. }, name) in self.sources(&host, &id) {
                let is_settings = is_file(&target) && self.last_writes[&target] == 0;
                if is_writable && (!is_settings || begins(replicas)) {
                    self.check(&host, &target, &name).context("a replica writes")?;
                    let now = self.tick();
                    self.disk(&host).write(&name, now);
                    self.last_writes.insert(target, now);
                }
            }
        }
        Ok(())
    }
}
