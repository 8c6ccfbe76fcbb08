//! A seeded model of hosts that carry out plans. Releases change at random, replicas fail, and commands are
//! interrupted after any stage. These invariants must hold:
//!
//! 1. The database never runs twice, and never starts on a host without its current data.
//! 2. A stateless service never has fewer running replicas than both the old and the new release want.
//! 3. A sidecar is left in the namespace of a container that exists.
//! 4. A migration that has completed does not run again, until it changes.
//! 5. A completed or restored release is exactly what runs, and leaves nothing to do.

use std::collections::BTreeSet;

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde_json::{Value, json};

use super::{
    HostState, Options, World, plan, plan_rollback, records,
    steps::{self, Action, Purpose, Stage, Step},
};
use crate::{
    image::Image,
    project::resolved_project,
    protocol::{Container, Launch, State},
    release::{Data, History, Release},
};

pub(super) const HOSTS: [&str; 3] = ["web1", "web2", "web3"];

pub(super) struct Model {
    pub(super) world: World,
    history: History,
    next_id: u64,
    /// The host with the database's current data.
    data_host: Option<String>,
    /// The revision of the last migration that has completed.
    migrated: Option<String>,
}

pub(super) fn image(fingerprint: &str, created: i64) -> Image {
    Image {
        id: fingerprint.to_owned(),
        fingerprint: fingerprint.to_owned(),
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
            let mut host = HostState {
                ssh: format!("root@{name}"),
                data_root: "/var/lib/docker".to_owned(),
                ..HostState::default()
            };
            host.survey.images.insert("app".to_owned(), image("a", 1));
            world.hosts.insert(name.to_owned(), host);
        }
        Self { world, history: History::default(), next_id: 0, data_host: None, migrated: None }
    }

    /// Runs a whole deployment that must succeed.
    pub(super) fn deploy(&mut self, services: Value, options: &Options) {
        let plan = plan(&resolved_project(services), &self.world, options).unwrap();
        for (name, image) in &plan.images {
            for host in plan.release.services[name].replicas.keys() {
                let images = &mut self.world.hosts.get_mut(host).unwrap().survey.images;
                images.insert(image.pinned.tag.clone(), image.image.clone().unwrap());
            }
        }
        self.run(&plan.stages, &plan.release);
        self.complete(plan.release);
    }

    fn run(&mut self, stages: &[Stage], release: &Release) {
        for step in stages.iter().flatten() {
            self.step(step, release);
            assert!(self.running("db") <= 1, "two databases run");
        }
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
        if step.service == "db" {
            assert_eq!(
                self.data_host.get_or_insert(step.host.clone()),
                &step.host,
                "the database starts without its data"
            );
        }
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
        survey.data.extend(service.written_data().filter_map(Data::local_name).map(str::to_owned));
        survey.revisions.insert((step.service.clone(), revision.clone()));
        for _ in 0..count {
            self.next_id += 1;
            survey.containers.push(Container {
                id: self.next_id.to_string(),
                name: format!("shop-{}-{}", step.service, self.next_id),
                service: step.service.clone(),
                revision: revision.clone(),
                state: if service.is_job { State::Exited } else { State::Running },
                uptime_ms: u64::MAX - self.next_id,
                mounts: service.mounts.clone(),
                joins: joins.clone(),
                ..Container::default()
            });
        }
    }

    fn complete(&mut self, release: Release) {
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
            self.run(
                &steps::compute(&current, &self.world, Purpose::Restore { touched: &touched }),
                &current,
            );
            self.assert_runs(&current);
        }
        false
    }
}

fn random_services(random: &mut StdRng, migration: u32) -> Value {
    let mut version = || json!({"VERSION": random.random_range(0..2).to_string()});
    let mut services = json!({
        "web": {"image": "app", "environment": version(), "depends_on": {"migrate": {"condition": "service_completed_successfully"}}},
        "migrate": {"image": "app", "command": [migration.to_string()], "depends_on": {"db": {"condition": "service_healthy"}}},
        "db": {"image": "app", "environment": version(), "volumes": [{"type": "volume", "source": "data", "target": "/data"}]},
        "agent": {"image": "app", "environment": version(), "network_mode": "service:db", "depends_on": {"db": {"restart": true}}},
    });

    services["web"]["deploy"] = json!({"replicas": random.random_range(1..4)});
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
    let (mut completed, mut refused) = (0, 0);
    for seed in 0..60 {
        let random = &mut StdRng::seed_from_u64(seed);
        let mut model = Model::new();
        for round in 0..25 {
            let project = resolved_project(random_services(random, round / 3));
            let options =
                Options { hosts: [HOSTS[random.random_range(0..3)].to_owned()].into(), ..Options::default() };
            let rollback = model.history.rollback_target().filter(|_| random.random_bool(0.15));
            let planned = match rollback {
                Some(target) => plan_rollback(target, &model.world, &BTreeSet::new()),
                None => plan(&project, &model.world, &options),
            };
            let is_rollback = rollback.is_some();

            let Ok(planned) = planned else {
                refused += 1;
                continue;
            };
            if model.attempt(&planned.stages, &planned.release, random) && !is_rollback {
                completed += 1;
                let again = plan(&project, &model.world, &options).unwrap();
                assert_eq!(again.stages, Vec::<Stage>::new(), "seed {seed}, round {round}");
            }
        }
    }
    assert!(completed > 300, "only {completed} deployments have completed");
    assert!(refused > 100, "only {refused} moves of the database were refused");
}
