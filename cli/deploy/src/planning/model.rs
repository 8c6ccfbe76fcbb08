//! A seeded model of hosts that carry out plans. Releases change at random, replicas fail, and commands are
//! interrupted after any stage. These invariants must hold:
//!
//! 1. The database never runs twice, and never starts without all of its writes. That also holds for an
//!    operator who copies its data by hand, and then keeps passing `--accept-data`.
//! 2. A stateless service never has fewer running replicas than both the old and the new release want.
//! 3. A sidecar is left in the namespace of a container that exists.
//! 4. A migration that has completed does not run again, until it changes.
//! 5. A completed or restored release is exactly what runs, and leaves nothing to do.
//! 6. A scheduler, which listens on no port, never runs twice.
//!
//! The model in [`data`] adds disks to these hosts, and a project with every kind of data.

mod command;
mod data;
mod disk;
mod hosts;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use cli_protocol::projects::{
    Container, Identity, Launch, State,
    image::Image,
    release::{Data, History, Release, Revision},
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde_json::{Value, json};

use super::{
    HostState, Options, World, ledger, plan, plan_rollback, records,
    restore::{self, Failed},
    stage::{Action, Stage, Step},
};
use crate::project::resolved_project;

pub(super) const HOSTS: [&str; 3] = ["web1", "web2", "web3"];

pub(super) struct Model {
    pub(super) world: World,
    history: History,
    next_id: u64,
    next_inode: u64,
    /// The number of writes in each host's copy of the database.
    writes: BTreeMap<String, u32>,
    /// The revision of the last migration that has completed.
    migrated: Option<Revision>,
}

pub(super) fn image(id: &str, created: i64) -> Image {
    Image {
        id: id.to_owned(),
        layers: vec![id.to_owned()],
        created,
        digests: vec!["pulled".to_owned()],
        ..Image::default()
    }
}

impl Model {
    /// Returns three hosts that have the image `app`.
    pub(super) fn new() -> Self {
        let mut world = World { project_dir: "/srv/weft/shop/".to_owned(), ..World::default() };
        for name in HOSTS {
            let mut host = HostState { ssh: format!("root@{name}"), ..HostState::default() };
            host.survey.images.insert("app".to_owned(), image("a", 1));
            world.hosts.insert(name.to_owned(), host);
        }
        Self {
            world,
            history: History::default(),
            next_id: 0,
            next_inode: 0,
            writes: BTreeMap::new(),
            migrated: None,
        }
    }

    /// Runs a whole deployment that must succeed.
    pub(super) fn deploy(&mut self, services: Value, options: &Options) {
        let release = self.start(services, options);
        self.complete(release);
    }

    /// Runs all steps of a deployment, but does not record it as completed.
    pub(super) fn start(&mut self, services: Value, options: &Options) -> Release {
        let plan = plan(&resolved_project(services), &self.world, options).unwrap();
        for (name, image) in &plan.images {
            for host in plan.release.services[name].replicas.keys() {
                let images = &mut self.world.hosts.get_mut(host).unwrap().survey.images;
                images.insert(image.pinned.tag.clone(), image.image.clone().unwrap());
            }
        }
        self.run(&plan.stages, &plan.release);
        plan.release
    }

    /// Does what a survey does.
    pub(super) fn observe(&mut self) {
        self.world.ledger = ledger::observe(&self.world);
    }

    /// Creates a volume on a host, or replaces it.
    pub(super) fn create_volume(&mut self, host: &str, name: &str) {
        self.next_inode += 1;
        let identity = Identity {
            inode: self.next_inode,
            birth: self.next_inode.to_string(),
            change: self.next_inode.to_string(),
        };
        let survey = &mut self.world.hosts.get_mut(host).unwrap().survey;
        survey.data.insert(name.to_owned());
        survey.ages.insert(name.to_owned(), Duration::from_secs(60));
        survey.identities.insert(name.to_owned(), identity);
    }

    /// Stops the database, and copies its newest data, as a move does.
    pub(super) fn copy_database(&mut self, target: &str) {
        let containers = self.world.hosts.values_mut().flat_map(|host| &mut host.survey.containers);
        for container in containers.filter(|container| container.service == "db") {
            container.state = State::Exited;
            // Before the first release, only the exit code tells a stopped service from a job.
            container.exit_code = if self.world.current.is_some() { 0 } else { 143 };
        }
        self.writes.insert(target.to_owned(), self.all_writes());
        self.create_volume(target, "shop_data");
        self.observe();
    }

    fn all_writes(&self) -> u32 {
        self.writes.values().max().copied().unwrap_or(0)
    }

    /// Does what happens to the data when a replica starts.
    fn open_data(&mut self, Step { host, service: name, .. }: &Step, release: &Release) {
        let service = &release.services[name];
        let mut claimed = self.world.ledger.clone();
        ledger::claim(name, service, &self.world, &mut claimed);
        claimed.version += 1;
        self.world.ledger = claimed;

        for volume in service.written_data().filter_map(Data::local_name) {
            if !self.world.hosts[host].survey.data.contains(volume) {
                self.create_volume(host, volume);
            }
        }
        if name == "db" {
            let all = self.all_writes();
            assert_eq!(
                self.writes.insert(host.clone(), all + 1).unwrap_or(0),
                all,
                "the database lacks writes"
            );
        }
    }

    fn run(&mut self, stages: &[Stage], release: &Release) {
        for step in stages.iter().flatten() {
            if matches!(step.action, Action::Start { .. }) {
                self.open_data(step, release);
            }
            self.step(step, release);
            assert!(self.running("db") <= 1, "two databases run");
            assert!(self.running("scheduler") <= 1, "two schedulers run");
        }
        self.observe();
    }

    fn step(&mut self, step: &Step, release: &Release) {
        let survey = &mut self.world.hosts.get_mut(&step.host).unwrap().survey;
        let exists = |id: &String| survey.containers.iter().any(|container| container.id == *id);
        let count = match &step.action {
            Action::Await { container } => return assert!(exists(container), "{step:?}"),
            Action::Remove { container, .. } => {
                assert!(exists(container), "{step:?}");
                return survey.containers.retain(|other| other.id != *container);
            }
            Action::Start { launch: Launch::Resume(id), .. } => {
                return survey.containers.iter_mut().find(|container| container.id == *id).unwrap().state =
                    State::Running;
            }
            Action::Start { launch: Launch::Recreate(count), .. } => {
                survey.containers.retain(|container| container.service != step.service);
                *count
            }
            Action::Start { launch: Launch::Add(count), .. } => *count,
        };

        let service = &release.services[&step.service];
        let revision = &service.revision;
        if service.is_job {
            assert_ne!(
                self.migrated.replace(revision.clone()).as_ref(),
                Some(revision),
                "a migration runs twice"
            );
        }

        let owners = survey.containers.iter().filter(|container| service.joins.contains(&container.service));
        let joins: BTreeSet<String> = owners.map(|container| container.id.clone()).collect();
        assert_eq!(joins.len(), service.joins.len(), "a sidecar has no owner");
        survey.revisions.insert((step.service.clone(), revision.clone()));
        for _ in 0..count {
            self.next_id += 1;
            let anonymous = service.mounts.iter().filter(|mount| mount.data == Data::Anonymous);
            let anonymous_volumes: BTreeMap<_, _> =
                anonymous.map(|mount| (mount.target.clone(), format!("volume{}", self.next_id))).collect();
            survey.data.extend(anonymous_volumes.values().cloned());
            if !survey.images.contains_key(&service.image.tag) {
                let image = survey.images["app"].clone();
                survey.images.insert(service.image.tag.clone(), image);
            }
            let image_id = survey.images[&service.image.tag].id.clone();

            survey.containers.push(Container {
                anonymous_volumes,
                image_id,
                id: self.next_id.to_string(),
                name: format!("shop-{}-{}", step.service, self.next_id),
                service: step.service.clone(),
                revision: revision.clone(),
                state: if service.is_job { State::Exited } else { State::Running },
                uptime_ms: u64::MAX - self.next_id,
                mounts: service.mounts.clone(),
                joins: joins.clone(),
                listening: if step.service == "scheduler" { [].into() } else { [80].into() },
                ..Container::default()
            });
        }
    }

    fn complete(&mut self, release: Release) {
        self.world.ledger.upgraded.clear();
        self.world.record = records::deployment(&release, &self.world, 0);
        self.history.complete(release);
        self.world.current.clone_from(&self.history.current);
    }

    fn running(&self, service: &str) -> u32 {
        self.world.replicas(service).map(|(_, container)| u32::from(container.is_running())).sum()
    }

    fn assert_runs(&self, release: &Release) {
        for (name, service) in release.services.iter().filter(|(_, service)| !service.is_job) {
            for (host, state) in &self.world.hosts {
                let wanted = service.replicas.get(host).copied().unwrap_or(0);
                assert_eq!(state.replicas(name).count(), wanted as usize, "{name} on {host}");
                for container in state.replicas(name) {
                    assert_eq!(container.revision, service.revision);
                    assert!(
                        container.joins.iter().all(|id| state
                            .survey
                            .containers
                            .iter()
                            .any(|owner| owner.id == *id))
                    );
                }
            }
        }
    }

    /// Runs a plan until it completes, is interrupted, or fails. Returns whether it has completed.
    fn attempt(&mut self, stages: &[Stage], release: &Release, random: &mut StdRng) -> bool {
        let floor = self.running("web").min(release.services["web"].total_replicas());
        let end = if random.random_bool(0.5) { stages.len() } else { random.random_range(0..=stages.len()) };
        for stage in &stages[..end] {
            self.run(std::slice::from_ref(stage), release);
            assert!(self.running("web") >= floor, "web has lost capacity");
        }

        if end == stages.len() {
            self.assert_runs(release);
            self.complete(release.clone());
            return true;
        }

        if let Some(current) = self.history.current.clone().filter(|_| random.random_bool(0.5)) {
            let touched = release.services.keys().chain(current.services.keys()).cloned().collect();
            let restore =
                restore::plan(Failed { release, touched: &touched, accepted: &BTreeSet::new() }, &self.world);
            assert!(!restore.left.contains_key("web"), "{:?}", restore.left);
            self.run(&restore.stages, &restore.release);
            self.assert_runs(&restore.release);
        }
        false
    }
}

fn random_services(random: &mut StdRng, migration: u32) -> Value {
    let mut version = || json!({"VERSION": random.random_range(0..2).to_string()});
    let mut services = json!({
        "web": {
            "image": "app",
            "environment": version(),
            "depends_on": {"migrate": {"condition": "service_completed_successfully"}},
        },
        "scheduler": {"image": "app", "environment": version()},
        "migrate": {
            "image": "app",
            "command": [migration.to_string()],
            "depends_on": {"db": {"condition": "service_healthy"}},
        },
        "db": {
            "image": "app",
            "environment": version(),
            "volumes": [{"type": "volume", "source": "data", "target": "/data"}],
        },
        "agent": {
            "image": "app",
            "environment": version(),
            "network_mode": "service:db",
            "depends_on": {"db": {"restart": true}},
        },
    });

    services["web"]["deploy"] = json!({"replicas": random.random_range(1..4)});
    services["web"]["deploy"]["update_config"] = json!({"parallelism": random.random_range(0..3)});
    services["scheduler"]["x-hosts"] = json!([HOSTS[random.random_range(0..3)]]);
    let first = random.random_range(0..3);
    services["web"]["x-hosts"] = json!(HOSTS[first..random.random_range(first + 1..4)]);
    if random.random_bool(0.3) {
        services["db"]["x-hosts"] = json!([HOSTS[random.random_range(0..3)]]);
    }
    if random.random_bool(0.3) {
        services.as_object_mut().unwrap().remove("agent");
    }
    services
}

#[test]
fn random_releases_keep_the_invariants() {
    let (mut completed, mut moved, mut outdated) = (0, 0, 0);
    for seed in 0..60 {
        let random = &mut StdRng::seed_from_u64(seed);
        let mut model = Model::new();
        for round in 0..25 {
            let services = random_services(random, round / 3);
            let target = services["db"]["x-hosts"][0].as_str().map(str::to_owned);
            let project = resolved_project(services);
            let mut options =
                Options { hosts: [HOSTS[random.random_range(0..3)].to_owned()].into(), ..Options::default() };
            if let Some(target) = target.filter(|_| model.all_writes() > 0 && random.random_bool(0.5)) {
                options.accept_data.insert("db".to_owned());
                let is_outdated = plan(&project, &model.world, &options).is_err();
                outdated += u32::from(is_outdated);
                if is_outdated || !model.writes.contains_key(&target) {
                    model.copy_database(&target);
                }
            }

            let rollback = model.history.rollback_target().filter(|_| random.random_bool(0.15));
            let planned = match rollback {
                Some(target) => plan_rollback(target, &model.world, &BTreeSet::new()),
                None => plan(&project, &model.world, &options),
            };
            let is_rollback = rollback.is_some();

            let Ok(mut planned) = planned else { continue };
            if let Some(moving) = planned.moves.pop() {
                assert_eq!(model.writes[&moving.source], model.all_writes(), "an outdated copy moves");
                model.copy_database(&moving.target);
                options.moved.push(moving);
                planned = plan(&project, &model.world, &options).unwrap();
                moved += 1;
            }
            if model.attempt(&planned.stages, &planned.release, random) && !is_rollback {
                completed += 1;
                options.moved.clear();
                let again = plan(&project, &model.world, &options).unwrap();
                assert_eq!(again.stages, Vec::<Stage>::new(), "seed {seed}, round {round}");
            }
        }
    }
    assert!(completed > 300, "only {completed} deployments have completed");
    assert!(outdated > 20, "only {outdated} outdated copies were refused");
    assert!(moved > 100, "the database has moved only {moved} times");
}
