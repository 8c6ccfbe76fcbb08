//! Turns a project and the state of the hosts into a plan. These modules perform no I/O.
//!
//! | Module | Decides |
//! |---|---|
//! | [`migration`] | What an older stored project means, so that the other modules see only one format |
//! | `placement` | Which hosts run each service |
//! | [`images`] | Which image all replicas of a service run, and where it comes from |
//! | [`usage`] | Which service uses which data |
//! | [`ledger`] | What is recorded about the place of the data |
//! | [`adoption`] | Where a project that was started by hand has its data |
//! | `homes` | Which hosts have a service's current data |
//! | `data` | Whether a service would start without its data |
//! | [`moves`], [`volumes`], [`item`] | Which data a move, a backup or a restore copies |
//! | [`backups`] | How each piece of data is backed up, and whether a deployment begins with a backup |
//! | [`dumps`] | Which service loads a restored dump, and that it does so first |
//! | [`trials`] | Which temporary containers show that dumps can be loaded |
//! | [`snapshots`], [`restored`] | Which snapshots a restore reads, and which release runs afterwards |
//! | [`undo`] | Which data and which release were there before the last restore |
//! | [`unused`] | Which data may be deleted |
//! | [`stage`] | What a step can do to a container |
//! | [`steps`] | Which containers start and stop, and in which order |
//! | `layer` | Which of those steps run together |
//! | [`lifecycle`] | Which services `start`, `restart` and `run` start |
//! | [`needs`] | Which hosts a command cannot do without |
//! | `routes` | Whether old and new replicas would confuse Traefik |
//! | [`domains`] | Where each domain leads during and after a deployment |
//! | [`rate_limit`] | Whether the new certificates may exceed the limit of the CA |
//! | [`restore`] | What a failed deployment undoes |
//! | [`describe`], [`rollback`] | How the plan reads |
//! | `notes` | What the plan says, once, about the settings of a service |
//! | [`unmet`] | Which settings a deployment cannot follow |
//! | [`records`] | What the history and the store say afterwards |

pub(crate) mod adoption;
pub(crate) mod backups;
mod data;
pub(crate) mod describe;
pub(crate) mod domains;
pub(crate) mod dumps;
mod existing;
mod groups;
mod homes;
mod hooks;
pub(crate) mod images;
pub(crate) mod item;
mod layer;
pub(crate) mod ledger;
pub(crate) mod lifecycle;
pub(crate) mod migration;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod model;
pub(crate) mod moves;
pub(crate) mod needs;
mod notes;
mod placement;
pub(crate) mod rate_limit;
pub(crate) mod records;
pub(crate) mod restore;
pub(crate) mod restored;
pub(crate) mod rollback;
mod routes;
pub(crate) mod safeguard;
mod shell;
pub(crate) mod snapshots;
pub(crate) mod stage;
pub(crate) mod steps;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests;
pub(crate) mod trials;
pub(crate) mod undo;
pub(crate) mod unmet;
pub(crate) mod unused;
pub(crate) mod usage;
pub(crate) mod volumes;
mod world;

use std::collections::{BTreeMap, BTreeSet};

use cli_common::{section::english_list, shortfall::Shortfall};
use cli_protocol::projects::{
    Definition,
    release::{Data, Exclusive, Mount, PinnedImage, Release, Service},
};

pub(crate) use self::world::{HostState, World};
use self::{
    data::Intent,
    images::{Fetched, ImagePlan},
    stage::Stage,
    steps::Purpose,
    usage::Usage,
};
use crate::project::{Draft, Project};

/// The reasons why a deployment must not begin, each with its fix.
pub(crate) type Problems = Vec<String>;

/// The operator's choices.
#[derive(Debug, Clone, Default)]
pub(crate) struct Options {
    /// The hosts of new services that have no `x-hosts`.
    pub(crate) hosts: BTreeSet<String>,
    pub(crate) pulls: bool,
    pub(crate) recreate: BTreeSet<String>,
    pub(crate) accept_data: BTreeSet<String>,
    /// The images that this command has pulled, built or copied already, by their names.
    pub(crate) fetched: BTreeMap<String, Fetched>,
    /// The moves whose data this command has copied already.
    pub(crate) moved: Vec<moves::Move>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Plan {
    pub(crate) release: Release,
    pub(crate) definitions: BTreeMap<String, Definition>,
    pub(crate) images: BTreeMap<String, ImagePlan>,
    /// The data that must be copied before the first stage.
    pub(crate) moves: Vec<moves::Move>,
    pub(crate) stages: Vec<Stage>,
    pub(crate) notes: Vec<String>,
    /// The differences from the request that the operator must accept before the first change.
    pub(crate) shortfalls: Vec<Shortfall>,
}

/// Plans a deployment of the project.
pub(crate) fn plan(project: &Project, world: &World, options: &Options) -> Result<Plan, Problems> {
    let named =
        options.recreate.iter().chain(options.accept_data.iter().filter(|name| !name.starts_with('/')));
    let unknown: Problems = named
        .filter(|name| !project.services.contains_key(*name))
        .map(|name| {
            format!("the project has no service {name}, only {}", english_list(project.services.keys()))
        })
        .collect();
    if !unknown.is_empty() {
        return Err(unknown);
    }

    let unclear = adoption::check_stopped_project(project, world, &options.accept_data);
    if let Some(problem) = unclear.or_else(|| adoption::check_enclosed_links(project, world)) {
        return Err(vec![problem]);
    }

    let mut plan = Plan::default();
    let mut problems = Problems::new();
    for (name, hosts) in placement::place(project, world, options, &mut plan)? {
        if let Err(why) = plan.add_service(project, &name, &hosts, world, options) {
            problems.push(format!("{name}: {why}"));
        }
    }
    let intent = if options.moved.is_empty() { Intent::Deploy } else { Intent::AfterMoves(&options.moved) };
    let (data_problems, moves) = data::check(&plan.release, world, &options.accept_data, intent);
    problems.extend(data_problems);
    problems.extend(backups::check(&plan));
    plan.moves = moves;
    problems.extend(moves::check_uncopied(&plan, world, &options.accept_data));
    if !problems.is_empty() {
        return Err(problems);
    }

    let remounted = plan.release.services.iter().filter(|(_, service)| changes_kind(service, world));
    let recreate = &remounted.map(|(name, _)| name).chain(&options.recreate).cloned().collect();
    let untouched = &project.disabled;
    plan.stages = steps::compute(&plan.release, world, Purpose::Deploy { recreate, untouched });
    for name in untouched {
        // Its version of a followed file must not replace the newer one of another service.
        let service =
            world.current_service(name).map(|service| Service { followed: Vec::new(), ..service.clone() });
        plan.release.services.extend(service.map(|service| (name.clone(), service)));
    }
    Ok(plan)
}

/// Plans the return to an earlier release, whose definitions and images the hosts still have.
pub(crate) fn plan_rollback(
    target: &Release,
    world: &World,
    accept_data: &BTreeSet<String>,
) -> Result<Plan, Problems> {
    let mut release = target.clone();
    let mut problems = Problems::new();
    for (name, service) in &mut release.services {
        add_written_copies(service, world, false);
        let recorded: Vec<String> = service.replicas.keys().cloned().collect();
        service.replicas.retain(|host, _| world.has_host(host));
        if service.replicas.is_empty() && !service.is_job {
            problems.push(format!("{name}: it ran on {}, which left the cluster", english_list(recorded)));
        }
    }
    problems.extend(data::check(&release, world, accept_data, Intent::Return).0);

    let stages = steps::compute(&release, world, Purpose::Rollback);
    for (name, host) in steps::starts(&stages) {
        let revision = (name.to_owned(), release.services[name].revision.clone());
        if !world.hosts[host].survey.revisions.contains(&revision) {
            problems.push(format!(
                "{name}: {host} does not have that release: deploy its Compose file again instead"
            ));
        }
    }

    if problems.is_empty() { Ok(Plan { release, stages, ..Plan::default() }) } else { Err(problems) }
}

/// Checks that containers of these services can start from the current release, on their current data.
pub(crate) fn check_current(names: &BTreeSet<String>, world: &World) -> Result<(), Problems> {
    let mut release = world.current.clone().unwrap_or_default();
    release.services.retain(|name, _| names.contains(name));

    let mut problems = Problems::new();
    for (name, service) in &mut release.services {
        add_written_copies(service, world, service.starts_first);
        let differs = world.replicas(name).any(|(_, container)| container.revision != service.revision);
        if !service.is_job && (differs || world.ledger.upgraded.contains(name)) {
            problems.push(format!("{name}: its last deployment is unfinished: complete it, or roll it back"));
        }
    }

    if dumps::exist(world) {
        return Err(vec!["a restored dump is not loaded yet: run `cli deploy`".to_owned()]);
    }

    let (data_problems, _) = data::check(&release, world, &BTreeSet::new(), Intent::Return);
    problems.extend(
        data_problems.into_iter().map(|problem| problem + ". Only `cli deploy` can accept other data"),
    );
    if problems.is_empty() { Ok(()) } else { Err(problems) }
}

impl Plan {
    /// Returns the hosts on which a replica with one of the selected images starts.
    pub(crate) fn hosts_starting(&self, selects: impl Fn(&PinnedImage) -> bool) -> BTreeSet<&str> {
        let starts = steps::starts(&self.stages).into_iter();
        starts
            .filter(|(name, _)| selects(&self.release.services[*name].image))
            .map(|(_, host)| host)
            .collect()
    }

    fn add_service(
        &mut self,
        project: &Project,
        name: &str,
        hosts: &BTreeSet<String>,
        world: &World,
        options: &Options,
    ) -> Result<(), String> {
        let draft = &project.services[name];
        let current = world.current_service(name);
        let replicas = hosts.iter().map(|host| (host.clone(), draft.wishes.count)).collect();

        if !hosts.iter().any(|host| world.hosts.contains_key(host)) {
            let current =
                current.filter(|current| current.replicas.keys().all(|host| world.skipped.contains(host)));
            let current =
                current.ok_or_else(|| format!("all of its hosts are skipped ({})", english_list(hosts)))?;
            self.notes.push(format!("{name} is left as it is, because all of its hosts are skipped"));
            self.release.services.insert(name.to_owned(), current.clone());
            return Ok(());
        }

        let image = images::choose(project.name.as_str(), draft, hosts, current, world, options)?;
        self.notes.extend(image.notes.clone());
        let (revision, definition) = draft.define(name, &image.pinned.tag);
        let mut service =
            Service { revision, image: image.pinned.clone(), replicas, ..draft.service.clone() };
        if let Some(current) = current.filter(|current| current.revision == service.revision) {
            service.is_job |= current.is_job;
        }

        // The owner of an existing service may rely on its complete logs.
        let is_adopted = world.replicas(name).any(|(_, container)| container.is_adopted());
        service.limits_logs = current.map_or(!is_adopted, |current| current.limits_logs);

        add_implicit_data(&mut service, name, draft, &image, world);
        // A job's anonymous volumes are scratch space, unless another service uses them with `volumes_from`.
        if service.is_job && !project.services.values().any(|other| other.service.joins.contains(name)) {
            service.mounts.retain(|mount| mount.data != Data::Anonymous);
        }
        apply_rules_for_data(&mut service, name, draft, world);
        check_count(&service, draft)?;

        service.notes = notes::of_service(project, name, &service);
        self.notes.extend(notes::unseen(&service, current));

        self.release.services.insert(name.to_owned(), service);
        self.definitions.insert(name.to_owned(), definition);
        self.images.insert(name.to_owned(), image);
        Ok(())
    }
}

/// Adds the data that the Compose file does not show. An unedited PostgreSQL has all its data in an anonymous
/// volume.
fn add_implicit_data(service: &mut Service, name: &str, draft: &Draft, plan: &ImagePlan, world: &World) {
    let targets = plan.image.iter().flat_map(|image| &image.volumes).map(|path| path.trim_end_matches('/'));
    for target in targets.filter(|target| !draft.wishes.mount_targets.contains(*target)) {
        service.mounts.push(Mount { target: target.to_owned(), data: Data::Anonymous, is_writable: true });
    }

    // An image that has yet to be fetched probably asks for the same volumes as its predecessor.
    if plan.image.is_none() {
        let recorded: Vec<Usage> =
            world.hosts.keys().map(|host| Usage::recorded(name, host, world)).collect();
        for old in recorded.iter().flat_map(Usage::written_mounts).filter(|old| old.data == Data::Anonymous) {
            if service.mounts.iter().all(|mount| mount.target != old.target) {
                service.mounts.push(old);
            }
        }
    }
    add_written_copies(service, world, draft.service.starts_first);
}

/// Returns whether a file replaces the empty directory that was made while it was missing. A running
/// container would keep the directory.
fn changes_kind(service: &Service, world: &World) -> bool {
    let mut files = service.followed.iter().filter(|followed| followed.is_file);
    files.any(|file| {
        let mut hosts = service.replicas.keys().filter_map(|host| world.hosts.get(host));
        hosts.any(|host| host.survey.empty.contains(&file.target.path))
    })
}

/// A copied file becomes data when a container writes to it.
fn add_written_copies(service: &mut Service, world: &World, may_overlap: bool) {
    for copy in &service.copies {
        let is_written =
            copy.data.local_name().is_some_and(|path| world.ledger.data.contains_key(&path.into()));
        if is_written && !service.mounts.contains(copy) {
            service.mounts.push(copy.clone());
            if copy.is_writable && !may_overlap {
                service.exclusive = service.exclusive.or(Some(Exclusive::Volume));
            }
        }
    }
}

/// Keeps two replicas from writing to the same data, or from sharing the clients of different data.
fn apply_rules_for_data(service: &mut Service, name: &str, draft: &Draft, world: &World) {
    // A new replica beside the old one would get new anonymous volumes.
    let has_anonymous_volume = service.written_data().any(|data| *data == Data::Anonymous);
    let may_overlap = draft.service.starts_first && !has_anonymous_volume;

    if service.written_data().next().is_some() && !may_overlap {
        service.exclusive = service.exclusive.or(Some(Exclusive::Volume));
        service.is_single = service.total_replicas() == 1 && !service.is_job;
    }

    let was_set_by_deployment = world.current_service(name).is_some_and(|current| current.is_single);
    if world.is_single(name) && !was_set_by_deployment && !service.is_single {
        service.exclusive = Some(Exclusive::SingleInstance);
    }
}

fn check_count(service: &Service, draft: &Draft) -> Result<(), String> {
    let count = draft.wishes.count;
    let fixed_port = service.host_ports.iter().find(|port| !port.contains('-'));
    if count > 1 && service.container_name.is_some() {
        return Err(format!("{count} replicas on one host cannot have the same container_name: remove it"));
    }
    if let Some(port) = fixed_port.filter(|_| count > 1) {
        return Err(format!(
            "{count} replicas on one host cannot all publish port {port}: write x-publish instead of `ports`"
        ));
    }
    Ok(())
}
