//! Orders the starts and removals that take the hosts from their present containers to a release.
//!
//! The services are handled in the order of their dependencies. Within each layer of that order, the replicas
//! that replace no running one start together, because the members of a cluster become healthy only once they
//! find each other. The running replicas of each service are then replaced one at a time, or as its
//! `parallelism` says.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use cli_protocol::projects::{
    Container, Hold, Launch, State,
    ingress::RELAY,
    release::{Data, Release, Revision, Service},
};
use overlay_api::domains::INGRESS;

use super::{
    HostState, World, dumps,
    layer::{Layer, Replacement},
    stage::{Action, Stage, Step},
    usage::Usage,
};

#[derive(Debug, Clone, Copy)]
pub(crate) enum Purpose<'a> {
    Deploy {
        /// The services whose replicas are replaced even if they are current.
        recreate: &'a BTreeSet<String>,
        /// The services that are not in the release, but must stay as they are.
        untouched: &'a BTreeSet<String>,
    },
    /// Returns to an earlier release on request. Its jobs do not run again.
    Rollback,
    /// Undoes the deployment of the `failed` release, which has begun to change the `touched` services.
    Restore { failed: &'a Release, touched: &'a BTreeSet<String> },
}

pub(crate) fn compute(release: &Release, world: &World, purpose: Purpose<'_>) -> Vec<Stage> {
    let mut planner = Planner {
        release,
        world,
        purpose,
        stages: Vec::new(),
        replaced: BTreeSet::new(),
        started: BTreeSet::new(),
    };

    let is_orphan = |container: &Container| {
        !release.services.contains_key(&container.service) && planner.covers(&container.service)
    };
    let orphans: Vec<_> = world.containers().filter(|(_, container)| is_orphan(container)).collect();
    // Clients stop before the services that they depend on.
    let layers = world.current.as_ref().map_or_default(Release::layers);
    let in_stages = |orphans: Vec<(&String, &Container)>| {
        let mut stages: BTreeMap<_, Stage> = BTreeMap::new();
        for (host, container) in orphans {
            let layer = layers.iter().position(|layer| layer.contains(&container.service.as_str()));
            // A service that has handed its domains over may still be answering requests for them.
            let name = format!("{}.{}", container.service, container.project);
            let is_routed =
                world.record.domains.values().flatten().any(|target| target.service.as_str() == name);
            let had_domains =
                world.current_service(&container.service).is_some_and(|old| !old.domains.is_empty());
            let drains = is_routed || had_domains;
            stages.entry(Reverse(layer)).or_default().push(remove(host, container, drains));
        }
        stages.into_values()
    };

    let (blocking, harmless) =
        orphans.into_iter().partition(|(host, container)| is_in_the_way(container, host, release));
    planner.stages.extend(in_stages(blocking));
    let deferred: Vec<Stage> =
        dumps::layers(release, world).iter().map(|layer| planner.add_layer(layer)).collect();
    planner.stages.extend(deferred.into_iter().rev());
    planner.stages.extend(in_stages(harmless));

    planner.stages.retain(|stage| !stage.is_empty());
    planner.stages
}

/// Returns each service with each host on which the stages start a replica of it.
pub(crate) fn starts(stages: &[Stage]) -> BTreeSet<(&str, &str)> {
    let starts = stages.iter().flatten().filter(|step| matches!(step.action, Action::Start { .. }));
    starts.map(|step| (step.service.as_str(), step.host.as_str())).collect()
}

/// Returns whether a service runs without listening on any port. It has no requests to lose, but may be a
/// scheduler that must not run twice.
pub(super) fn is_worker(name: &str, service: &Service, world: &World) -> bool {
    // A server that is just restarting does not listen either.
    let has_listened = world.current_service(name).is_some_and(|current| !current.listening.is_empty());
    let listens = world.replicas(name).any(|(_, container)| container.listens());
    world.is_running(name) && !listens && !has_listened && !service.starts_first
}

/// Returns whether the container of a removed service has something that another service needs, as after a
/// rename.
fn is_in_the_way(container: &Container, host: &str, release: &Release) -> bool {
    // Docker does not know the ports of the IPv6 relay, which the proxy takes back.
    if container.project == INGRESS && container.service == RELAY {
        return true;
    }

    let usage = Usage::of_container(container);
    release.services.iter().any(|(name, service)| {
        let has_conflict = !service.host_ports.is_disjoint(&container.host_ports)
            || service.container_name.as_ref() == Some(&container.name);
        usage.depends_on(&Usage::of_service(name, service))
            || (has_conflict && service.replicas.contains_key(host))
    })
}

fn remove(host: &str, container: &Container, drains: bool) -> Step {
    let action = Action::Remove {
        container: container.id.clone(),
        name: container.name.clone(),
        drains: drains && container.is_running() && !container.is_outside_overlay(),
    };
    Step { host: host.to_owned(), service: container.service.clone(), action }
}

struct Planner<'a> {
    release: &'a Release,
    world: &'a World,
    purpose: Purpose<'a>,
    stages: Vec<Stage>,
    /// The services of which earlier stages replace a replica.
    replaced: BTreeSet<&'a str>,
    /// The services that earlier stages start, each with the host.
    started: BTreeSet<(String, String)>,
}

/// The replicas of one service on one host.
struct ReplicaGroup<'a> {
    name: &'a str,
    service: &'a Service,
    host: &'a str,
    wanted: usize,
    /// The containers that can stay, beginning with the best.
    current: Vec<&'a Container>,
    outdated: Vec<&'a Container>,
}

impl ReplicaGroup<'_> {
    fn step(&self, action: Action) -> Step {
        Step { host: self.host.to_owned(), service: self.name.to_owned(), action }
    }

    fn start(&self, launch: Launch, hold: Hold) -> Step {
        self.step(Action::Start { launch, hold, drains: Vec::new() })
    }

    fn wait_for(&self, container: &Container) -> Step {
        self.step(Action::Await { container: container.id.clone() })
    }
}

fn count(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

impl<'a> Planner<'a> {
    fn covers(&self, service: &str) -> bool {
        match self.purpose {
            Purpose::Deploy { untouched, .. } => !untouched.contains(service),
            Purpose::Rollback => true,
            Purpose::Restore { touched, .. } => touched.contains(service),
        }
    }

    /// Adds the stages of a layer, and returns its deferred removals.
    fn add_layer(&mut self, names: &[&'a str]) -> Stage {
        let mut layer = Layer::default();
        for &name in names {
            let service = &self.release.services[name];
            let is_forced = self.is_forced(name, service);
            // A service that has joined a namespace must follow its owner, even if the failure did not reach
            // it.
            let owner_starts = self.started.iter().any(|(started, _)| service.joins.contains(started));
            let is_restore = matches!(self.purpose, Purpose::Restore { .. });
            let follows = if is_restore { !service.joins.is_empty() } else { owner_starts };
            if !self.covers(name) && !follows {
                continue;
            }

            for (host, state) in &self.world.hosts {
                let group = self.group(name, host, state, is_forced);
                if !group.outdated.is_empty() && group.wanted > 0 {
                    self.replaced.insert(name);
                }
                if !dumps::pending(name, service, host, self.world).is_empty() {
                    // An interrupted command has started the replica, but has not loaded its dump.
                    let running = group.current.iter().filter(|container| container.is_running());
                    layer.together.extend(running.map(|container| group.wait_for(container)));
                }
                if service.is_job {
                    self.add_job(&group, is_forced, &mut layer);
                } else {
                    self.add_replicas(group, &mut layer);
                }
            }
        }

        let starts = layer
            .together
            .iter()
            .chain(layer.replacements.iter().map(|replacement| &replacement.start))
            .filter(|step| matches!(step.action, Action::Start { .. }));
        let started: BTreeSet<_> = starts.map(|step| (step.service.clone(), step.host.clone())).collect();
        self.stages.push(self.await_dependencies(&started));
        self.started.extend(started);

        let deferred = std::mem::take(&mut layer.deferred);
        self.stages.extend(layer.into_stages(self.release));
        deferred
    }

    /// Returns whether the service's replicas must be replaced even if they have the right revision.
    fn is_forced(&self, name: &str, service: &Service) -> bool {
        // A program may keep running the files that it has read at its start.
        let may_run_other_files = |later: Option<&Service>| {
            !service.is_job && later.is_some_and(|later| later.has_other_files(service))
        };
        let recreate = match self.purpose {
            Purpose::Deploy { recreate, .. } => recreate,
            Purpose::Rollback => return may_run_other_files(self.world.current_service(name)),
            Purpose::Restore { failed, touched } => {
                return touched.contains(name) && may_run_other_files(failed.services.get(name));
            }
        };

        let mut restarting = service.depends_on.iter().filter(|(_, dependency)| dependency.restarts);
        let is_due = self.world.current_service(name).is_some_and(|current| current.is_due);
        is_due
            || recreate.contains(name)
            || restarting.any(|(needed, _)| self.replaced.contains(needed.as_str()))
    }

    fn group(&self, name: &'a str, host: &'a str, state: &'a HostState, is_forced: bool) -> ReplicaGroup<'a> {
        let service = &self.release.services[name];

        // A namespace ends with the container that owns it.
        let owner_restarts =
            service.joins.iter().any(|owner| self.started.contains(&(owner.clone(), host.to_owned())));
        let exists = |id: &String| state.survey.containers.iter().any(|other| other.id == *id);
        let can_stay = |container: &&Container| {
            let has_owners = service.joins.is_empty() || container.joins.iter().all(exists);
            let is_intact = has_owners && !owner_restarts && !container.is_disconnected;
            container.revision == service.revision && is_intact && !is_forced
        };

        let (mut current, outdated): (Vec<_>, Vec<_>) = state.replicas(name).partition(can_stay);
        current.sort_by_key(|container| {
            Reverse((container.is_ready(), container.is_running(), container.uptime_ms))
        });
        let wanted = service.replicas.get(host).map_or(0, |wanted| *wanted as usize);
        ReplicaGroup { name, service, host, wanted, current, outdated }
    }

    /// Returns whether a completed deployment has seen this revision work on this host.
    fn is_proven(&self, group: &ReplicaGroup<'_>) -> bool {
        let current = self.world.current_service(group.name);
        current.is_some_and(|current| {
            current.revision == group.service.revision && current.replicas.contains_key(group.host)
        })
    }

    fn add_job(&self, group: &ReplicaGroup<'_>, is_forced: bool, layer: &mut Layer) {
        // Only a deployment runs a job: an old migration must not run against a newer schema.
        let is_deployment = matches!(self.purpose, Purpose::Deploy { .. });
        let has_run = self.world.current_service(group.name).is_some_and(|current| {
            let is_per_host = group.service.has_local_data();
            current.revision == group.service.revision
                && (!is_per_host || current.replicas.contains_key(group.host))
        });
        let is_due = is_deployment && group.wanted > 0 && (is_forced || !has_run);

        let is_usable = |container: &&&Container| {
            group.wanted > 0 && (container.has_completed() || container.is_running())
        };
        let kept: Vec<&Container> =
            group.current.iter().filter(is_usable).take(group.wanted).copied().collect();
        for container in
            group.current.iter().chain(&group.outdated).filter(|container| !kept.contains(container))
        {
            // The container of a completed job is the proof that it need not run again.
            if is_due || group.wanted == 0 || !container.has_completed() {
                layer.clearing.push(remove(group.host, container, false));
            }
        }

        if is_due {
            layer.together.extend(kept.iter().map(|container| group.wait_for(container)));
            if kept.is_empty() {
                layer.together.push(group.start(Launch::Add(count(group.wanted)), Hold::None));
            }
        }
    }

    fn add_replicas(&self, mut group: ReplicaGroup<'_>, layer: &mut Layer) {
        let service = group.service;
        let is_worker = is_worker(group.name, service, self.world);
        let stops_first = service.exclusive.is_some() || is_worker;
        let running = self.world.replicas(group.name).filter(|(_, container)| container.is_running()).count();
        // Draining and holding make sense only if another replica can take the traffic.
        let has_others = !stops_first || service.total_replicas() > 1 && !is_worker;
        let hold =
            |hold: Hold| if running > 0 && has_others && service.is_in_overlay { hold } else { Hold::None };
        let drains = has_others && service.is_in_overlay && service.total_replicas() > 0;

        let surplus = group.current.split_off(group.wanted.min(group.current.len()));
        if group.wanted == 0 && (is_worker || service.written_data().next().is_some()) {
            // The old instance must not accept writes or start tasks once the new one runs on another host.
            layer.clearing.extend(
                surplus.iter().chain(&group.outdated).map(|container| remove(group.host, container, drains)),
            );
            return;
        }
        for container in surplus {
            // Compose would start a stopped container together with the new ones.
            let steps = if container.is_running() { &mut layer.surplus } else { &mut layer.clearing };
            steps.push(remove(group.host, container, drains));
        }

        let has_anonymous_volume = service.written_data().any(|data| *data == Data::Anonymous);
        let has_only_outdated = group.current.is_empty() && !group.outdated.is_empty();
        if stops_first && has_only_outdated && (group.wanted == 1 || has_anonymous_volume) {
            Self::recreate(group, hold(Hold::Keep), layer);
            return;
        }

        let (mut serving, stopped): (Vec<&Container>, Vec<&Container>) =
            group.outdated.iter().partition(|container| container.is_running());
        layer.clearing.extend(stopped.iter().map(|container| remove(group.host, container, false)));
        self.revive(&group, hold(Hold::Keep), layer);

        let missing = group.wanted - group.current.len();
        let additions = missing.saturating_sub(serving.len());
        if additions > 0 {
            // An interruption must not stop a database that is initializing.
            let fate = if stops_first && service.has_local_data() { Hold::Keep } else { Hold::Discard };
            layer.together.push(group.start(Launch::Add(count(additions)), hold(fate)));
        }

        // The replicas that are not ready go first, so that the others keep serving for as long as possible.
        serving.sort_by_key(|container| container.is_ready());
        for (index, old) in serving.iter().enumerate() {
            let removal = remove(group.host, old, drains);
            if index >= missing {
                layer.surplus.push(removal);
                continue;
            }

            let start =
                group.start(Launch::Add(1), hold(if stops_first { Hold::Keep } else { Hold::Discard }));
            let mut replacement = Replacement { before: None, start, after: None };
            if stops_first {
                replacement.before = Some(removal);
            } else if old.is_outside_overlay() {
                // Its clients cannot reach the successor until they are replaced themselves.
                layer.deferred.push(removal);
            } else {
                replacement.after = Some(removal);
            }
            layer.replacements.push(replacement);
        }
    }

    /// Lets Compose replace the host's replicas, which preserves their numbers and their anonymous volumes.
    fn recreate(mut group: ReplicaGroup<'_>, hold: Hold, layer: &mut Layer) {
        group.outdated.sort_by_key(|container| Reverse((container.is_running(), container.uptime_ms)));
        let surplus = group.outdated.split_off(group.wanted.min(group.outdated.len()));
        layer
            .clearing
            .extend(surplus.iter().map(|container| remove(group.host, container, hold != Hold::None)));

        let serving = || group.outdated.iter().filter(|container| container.is_running());
        let drained = serving().filter(|container| hold != Hold::None && !container.is_outside_overlay());
        let drains = drained.map(|container| container.id.clone()).collect();

        let start = group.step(Action::Start { launch: Launch::Recreate(count(group.wanted)), hold, drains });
        if serving().next().is_some() {
            layer.replacements.push(Replacement { before: None, start, after: None });
        } else {
            layer.together.push(start);
        }
    }

    /// Starts the current replicas that have stopped, and checks those that an interrupted command has left.
    fn revive(&self, group: &ReplicaGroup<'_>, hold: Hold, layer: &mut Layer) {
        let is_proven = self.is_proven(group);
        // A database that a move has stopped also exits with 0.
        let has_kept_running = self
            .world
            .current_service(group.name)
            .is_some_and(|current| !current.is_job && current.revision != Revision::Adopted);
        for container in &group.current {
            let may_have_completed =
                !is_proven && !has_kept_running && group.service.may_be_job && container.has_completed();
            if matches!(container.state, State::Created | State::Exited) && !may_have_completed {
                layer.together.push(group.start(Launch::Resume(container.id.clone()), hold));
            } else if !is_proven && !matches!(self.purpose, Purpose::Restore { .. }) {
                layer.together.push(group.wait_for(container));
            }
        }
    }

    /// Waits for the unchanged services that those about to start need in a healthy state.
    fn await_dependencies(&self, starting: &BTreeSet<(String, String)>) -> Stage {
        if !matches!(self.purpose, Purpose::Deploy { .. }) {
            return Stage::new();
        }
        let services = starting.iter().map(|(name, _)| &self.release.services[name]);
        await_healthy(services, &self.stages, self.world)
    }
}

/// Waits for the dependencies that these services need in a healthy state, unless the `earlier` stages start
/// them.
pub(super) fn await_healthy<'a>(
    services: impl Iterator<Item = &'a Service>,
    earlier: &[Stage],
    world: &World,
) -> Stage {
    let dependencies = services.flat_map(|service| &service.depends_on);
    let needed: BTreeSet<&String> =
        dependencies.filter(|(_, how)| how.must_be_healthy).map(|(name, _)| name).collect();
    let started = starts(earlier);

    let mut stage = Stage::new();
    for name in needed {
        let is_started = started.iter().any(|(service, _)| service == name);
        if is_started || world.replicas(name).any(|(_, container)| container.is_ready()) {
            continue;
        }

        let is_removed = |container: &Container| earlier.iter().flatten().any(|step| step.removes(container));
        if let Some((host, container)) = world.replicas(name).find(|(_, container)| !is_removed(container)) {
            let action = Action::Await { container: container.id.clone() };
            stage.push(Step { host: host.clone(), service: name.clone(), action });
        }
    }
    stage
}
