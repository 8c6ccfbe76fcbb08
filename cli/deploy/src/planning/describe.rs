//! Writes a plan as text: one line for each image that must be fetched, and one for each service that
//! changes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
};

use cli_common::{
    section::{count, english_list},
    shortfall::Shortfall,
};
use cli_protocol::projects::{
    Launch,
    release::{Release, Revision, Service},
};
use overlay_api::services::deployment::{DataKey, is_within};

use super::{
    Plan, World, dumps,
    images::Fetch,
    ledger,
    moves::Move,
    routes,
    stage::{Action, Step},
    steps,
    usage::Usages,
    volumes,
};
use crate::project::{Project, missing_note, paths};

/// Returns the lines of the plan. A rollback has no `project`.
pub(crate) fn describe(plan: &Plan, world: &World, project: Option<&Project>) -> String {
    let mut text = String::new();
    let mut fetched = BTreeSet::new();
    for (name, image) in &plan.images {
        let (host, shown) = (&image.host, project.map_or("", |project| &project.services[name].shown_image));
        let line = match image.fetch.filter(|_| fetched.insert(&image.pinned.name)) {
            Some(Fetch::Pull) => format!("pull {} on {host}", image.lost.as_deref().unwrap_or(shown)),
            Some(Fetch::Build) => format!("build {shown} on {host}"),
            Some(Fetch::Copy) => {
                let mut hosts = plan.hosts_starting(|other| other.name == image.pinned.name);
                hosts.insert(host);
                format!("copy {shown} from this machine to {}", english_list(hosts))
            }
            None => continue,
        };
        let _ = writeln!(text, "  {line}");
    }

    for Move { services, source, target, items } in
        plan.moves.iter().filter(|moving| !moving.items.is_empty())
    {
        let data: BTreeSet<String> =
            items.iter().map(|item| volumes::shown(&item.key, &world.ledger, &world.project_dir)).collect();
        let _ = writeln!(
            text,
            "  stop {}, and copy {} from {source} to {target}. The original stays on {source}",
            english_list(services),
            english_list(data)
        );
    }

    text += &dumps::describe(&plan.release, world);

    let mut described = BTreeSet::new();
    for step in plan.stages.iter().flatten() {
        if described.insert(&step.service) {
            let steps: Vec<&Step> =
                plan.stages.iter().flatten().filter(|other| other.service == step.service).collect();
            let _ = writeln!(
                text,
                "  {}: {}",
                step.service,
                describe_service(&step.service, &steps, plan, world)
            );
        }
    }
    text
}

/// A number of replicas, and their hosts.
#[derive(Default)]
struct Tally<'a> {
    replicas: usize,
    hosts: BTreeSet<&'a str>,
}

impl<'a> Tally<'a> {
    fn add(&mut self, host: &'a str, replicas: usize) {
        if replicas > 0 {
            self.replicas += replicas;
            self.hosts.insert(host);
        }
    }

    fn phrase(&self, verb: &str) -> Option<String> {
        if self.replicas == 0 {
            return None;
        }
        Some(format!("{verb} {} on {}", count(self.replicas, "replica"), english_list(&self.hosts)))
    }
}

fn describe_service(name: &str, steps: &[&Step], plan: &Plan, world: &World) -> String {
    let [mut started, mut replaced, mut removed, mut awaited] = std::array::from_fn(|_| Tally::default());
    for host in steps.iter().map(|step| step.host.as_str()).collect::<BTreeSet<_>>() {
        let (mut starts, mut removals) = (0, 0);
        for step in steps.iter().filter(|step| step.host == host) {
            match &step.action {
                Action::Start { launch: Launch::Add(count), .. } => starts += *count as usize,
                Action::Start { launch: Launch::Recreate(count), .. } => replaced.add(host, *count as usize),
                Action::Start { launch: Launch::Resume(_), .. } => started.add(host, 1),
                Action::Await { .. } => awaited.add(host, 1),
                Action::Remove { .. } => removals += 1,
            }
        }
        replaced.add(host, starts.min(removals));
        started.add(host, starts.saturating_sub(removals));
        removed.add(host, removals.saturating_sub(starts));
    }

    let service = plan.release.services.get(name);
    let job_hosts = &started.hosts | &replaced.hosts;
    if service.is_some_and(|service| service.is_job) && !job_hosts.is_empty() {
        return format!("run once on {}", english_list(job_hosts));
    }

    let phrases = [(&started, "start"), (&replaced, "replace"), (&removed, "remove"), (&awaited, "wait for")];
    let mut line =
        phrases.iter().filter_map(|(tally, verb)| tally.phrase(verb)).collect::<Vec<_>>().join(", and ");
    let Some(service) = service else { return line };

    if replaced.replicas > 0 {
        let _ = write!(line, " ({})", reason(name, service, plan, world));
        if let Some(exclusive) = service.exclusive {
            // Compose recreates the replicas of a host together if they have anonymous volumes.
            let all = Launch::Recreate(service.total_replicas());
            let stops_all = steps
                .iter()
                .any(|step| matches!(&step.action, Action::Start { launch, .. } if *launch == all));
            let effect = if service.total_replicas() == 1 || stops_all {
                "It is briefly down"
            } else {
                "Each stops first"
            };
            let _ = write!(line, ". {effect}, because {}", exclusive.reason());
        } else if steps::is_worker(name, service, world) {
            line += ". It stops first, because it listens on no port";
        }
    } else if service.is_single && started.replicas > 0 {
        line += ", as a single instance";
    }
    line
}

fn reason(name: &str, service: &Service, plan: &Plan, world: &World) -> &'static str {
    let revisions: Vec<&Revision> = world.replicas(name).map(|(_, container)| &container.revision).collect();
    let is_unchanged = revisions.iter().all(|revision| **revision == service.revision);
    let Some(image) = plan.images.get(name) else {
        return if is_unchanged { "a restart" } else { "the earlier release" };
    };
    let current_tag = world.current_service(name).map(|current| &current.image.tag);

    if revisions.contains(&&Revision::Adopted) {
        "started by hand"
    } else if image.image.is_none() {
        "if the image or the settings differ"
    } else if current_tag.is_some_and(|tag| *tag != service.image.tag) {
        "new image"
    } else if is_unchanged {
        "a restart"
    } else {
        "new settings or files"
    }
}

/// Returns what the operator should know about the services that start for the first time, and about files.
pub(crate) fn notes(project: &Project, plan: &Plan, world: &World) -> Vec<String> {
    let mut notes = plan.notes.clone();
    if !project.unset_variables.is_empty() {
        let names = english_list(&project.unset_variables);
        notes.push(format!(
            "a variable without a value becomes an empty string: set {names} in .env or in your shell"
        ));
    }

    let is_new = |name: &str| world.current_service(name).is_none();
    if project.services.keys().any(|name| is_new(name)) {
        notes.extend(project.notes.iter().cloned());
    }

    // Any other service may still turn out to be a job.
    notes.extend(restart_note(project, world, |_, service| !service.may_be_job));

    notes.extend(project.warnings.iter().cloned());
    notes.extend(project.services.values().flat_map(|draft| draft.files.notes.iter().cloned()));
    notes.extend(new_data(project, plan, world));
    notes.extend(plan.moves.iter().flat_map(|moving| moving.notes(&plan.stages, world)));
    notes.extend(routes::notes(project, plan, world));
    notes.extend(separate_copies(project, plan));
    notes.extend(anonymous_volumes(plan, world));
    notes
}

/// Returns the shortfalls of the paths inside data whose changes cannot be read on this machine.
pub(crate) fn unreadable_paths(project: &Project) -> Vec<Shortfall> {
    let paths: BTreeMap<&String, &String> =
        project.services.values().flat_map(|draft| &draft.files.unreadable).collect();
    let shortfall = |(shown, why): (&String, &String)| {
        let text = format!("{shown} belongs to its host, and no change in it is deployed: {why}");
        Shortfall::new(shown, text)
    };
    paths.into_iter().map(shortfall).collect()
}

/// Names those of the selected services that are new, and have no restart policy.
pub(crate) fn restart_note(
    project: &Project,
    before: &World,
    selects: impl Fn(&str, &Service) -> bool,
) -> Option<String> {
    let mut names = Vec::new();
    for (name, draft) in project.services.iter().filter(|(name, _)| before.current_service(name).is_none()) {
        if !draft.service.is_job && !draft.wishes.has_restart_policy && selects(name, &draft.service) {
            names.push(name);
        }
    }

    if names.is_empty() {
        return None;
    }
    Some(format!(
        "a crash or a reboot would stop {} for good: set `restart: unless-stopped`",
        english_list(names)
    ))
}

fn is_moved(plan: &Plan, key: &DataKey, host: &str) -> bool {
    plan.moves.iter().any(|moving| moving.brings(key, host))
}

/// Returns what the operator should know before a rollback.
pub(crate) fn rollback_notes(plan: &Plan, world: &World) -> Vec<String> {
    let mut notes = anonymous_volumes(plan, world);
    for (name, service) in &plan.release.services {
        notes.extend(super::notes::unseen(service, world.current_service(name)));

        let has_other_image = world.ledger.upgraded.contains(name)
            || world.current_service(name).is_some_and(|current| current.image.tag != service.image.tag);
        if has_other_image && !service.is_job && service.written_data().next().is_some() {
            notes.push(format!(
                "{name} returns to its earlier image, but its data stays as the later one has left it"
            ));
        }
    }

    let follows = |release: &Release, key: &DataKey| {
        release.followed().any(|followed| key.local_name() == Some(&followed.target.path))
    };
    for (key, record) in world.ledger.data.iter().filter(|(key, _)| !follows(&plan.release, key)) {
        let path = volumes::operators_path(key, &world.project_dir);
        if let Some(shown) = path.map(|path| paths::display(&path)).or(record.source.clone())
            && !record.is_replaced
        {
            if world.current.as_ref().is_some_and(|current| follows(current, key)) {
                notes.push(kept_files(&shown));
            }
            notes.extend(record.current.keys().map(|host| kept_attributes(&shown, host)));
        }
    }
    notes
}

pub(crate) fn kept_files(shown: &str) -> String {
    format!(
        "{shown} belongs to its host, and keeps its files, because the earlier release has no copy of them"
    )
}

pub(crate) fn kept_attributes(shown: &str, host: &str) -> String {
    format!(
        "{shown} keeps its owners and modes on {host}, because data does not return to an earlier release"
    )
}

/// Names the writable paths that a host does not have yet. The operator may expect data there.
fn new_data(project: &Project, plan: &Plan, world: &World) -> Vec<String> {
    let mut notes = Vec::new();
    for (name, host) in steps::starts(&plan.stages) {
        let (files, state) = (&project.services[name].files, &world.hosts[host]);
        let stays_away = |path: &String| !is_moved(plan, &DataKey::Path(path.clone()), host);
        let is_missing = |path: &String| !state.survey.data.contains(path) && stays_away(path);
        let is_new = state.replicas(name).next().is_none();

        for path in files.missing.iter().filter(|path| is_missing(path)) {
            notes.push(missing_note(&files.seeds[path].shown));
        }
        for (path, writable) in &project.writable {
            let is_seeded = files.seeds.keys().any(|seed| is_within(seed, path)) && is_missing(path);
            let mut copies = files.copies.iter().filter(|(_, upload)| upload.shown == writable.shown);
            let is_copied = writable.is_copy
                && is_new
                && copies.any(|(copy, _)| !state.survey.copies.contains_key(copy) && stays_away(copy));
            if is_seeded || is_copied {
                let how = if writable.is_empty { "empty" } else { "as a copy of this machine's" };
                notes.push(format!("{} starts {how} on {host}", writable.shown));
            }
        }
    }
    notes
}

/// Names the mounts in which a service cannot see what another one writes, because they run on different
/// hosts.
fn separate_copies(project: &Project, plan: &Plan) -> Vec<String> {
    let mut notes = Vec::new();
    let usages = Usages::new(&plan.release.services);
    for (name, draft) in &project.services {
        let reader = &plan.release.services[name];
        for (other, writer) in &plan.release.services {
            if writer.replicas.keys().all(|host| reader.replicas.contains_key(host)) {
                continue;
            }

            let Some(path) = usages.of(name).would_see(usages.of(other)).and_then(DataKey::local_name) else {
                continue;
            };
            let shown = draft.files.copies.get(path).map_or(path, |upload| &upload.shown);
            notes.push(format!(
                "{shown} is a separate copy for {name}, which does not see what other services write to it"
            ));
        }
    }
    notes
}

fn anonymous_volumes(plan: &Plan, world: &World) -> Vec<String> {
    let mut notes = Vec::new();
    for (name, host) in steps::starts(&plan.stages) {
        for (key, target) in ledger::abandoned_volumes(name, &plan.release.services[name], host, world) {
            if !is_moved(plan, &key, host) {
                notes.push(format!("{name} gets an empty anonymous volume at {target} on {host}"));
            }
        }

        let replicas = ledger::recorded_volumes(name, &plan.release.services[name], host, world);
        for (target, volume) in replicas.iter().flatten() {
            if world.hosts[host].replicas(name).any(|container| container.volume_at(target).is_some()) {
                continue;
            }

            notes.push(format!(
                "{name} gets its anonymous volume back at {target}. For an empty one, first run \
                 `docker volume rm {volume}` on {host}"
            ));
        }
    }
    notes
}
