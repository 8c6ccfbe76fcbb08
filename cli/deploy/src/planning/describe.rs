//! Writes a plan as text: one line for each image that must be fetched, and one for each service that changes.

use std::{collections::BTreeSet, fmt::Write as _};

use cli_common::section::{count, english_list};

use super::{
    Plan, World,
    images::Fetch,
    steps::{Action, Step},
};
use crate::{
    project::Project,
    protocol::Launch,
    release::{ADOPTED, Data, Service},
};

/// Returns the lines of the plan. A rollback has no `project`.
pub(crate) fn describe(plan: &Plan, world: &World, project: Option<&Project>) -> String {
    let mut text = String::new();
    let mut fetched = BTreeSet::new();
    for (name, image) in &plan.images {
        let (host, shown) = (&image.host, project.map_or("", |project| &project.services[name].shown_image));
        let line = match image.fetch.filter(|_| fetched.insert(&image.pinned.name)) {
            Some(Fetch::Pull) => format!("pull {shown} on {host}"),
            Some(Fetch::Build) => format!("build {shown} on {host}"),
            Some(Fetch::Copy) => format!("copy {shown} from this machine to {host}"),
            None => continue,
        };
        let _ = writeln!(text, "  {line}");
    }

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
    let Some(service) = service else {
        let mut mounts = world.replicas(name).flat_map(|(_, container)| &container.mounts);
        if mounts.any(|mount| mount.data == Data::Anonymous) {
            line += ". No rollback or later deployment will find its anonymous volume again";
        }
        return line;
    };

    if replaced.replicas > 0 {
        let _ = write!(line, " ({})", reason(name, service, plan, world));
        if let Some(exclusive) = service.exclusive {
            let effect =
                if service.total_replicas() == 1 { "It is briefly down" } else { "Each stops first" };
            let _ = write!(line, ". {effect}, because {}", exclusive.reason());
        }
    } else if service.is_single && started.replicas > 0 {
        line += ", as a single instance";
    }
    line
}

fn reason(name: &str, service: &Service, plan: &Plan, world: &World) -> &'static str {
    let Some(image) = plan.images.get(name) else { return "the earlier release" };
    let revisions: Vec<&str> =
        world.replicas(name).map(|(_, container)| container.revision.as_str()).collect();
    let current_tag = world.current_service(name).map(|current| &current.image.tag);

    if revisions.contains(&ADOPTED) {
        "started by hand"
    } else if image.image.is_none() {
        "if the image or the settings differ"
    } else if current_tag.is_some_and(|tag| *tag != service.image.tag) {
        "new image"
    } else if revisions.iter().any(|revision| *revision != service.revision) {
        "new settings or files"
    } else {
        "a restart"
    }
}

/// Returns what the operator should know about the services that start for the first time, and about seeds.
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

    let without_policy = project
        .services
        .iter()
        .filter(|(name, draft)| is_new(name) && !draft.service.is_job && !draft.wishes.has_restart_policy);
    let without_policy: Vec<&String> = without_policy.map(|(name, _)| name).collect();
    if !without_policy.is_empty() {
        notes.push(format!(
            "a crash or a reboot would stop {} for good: set `restart: unless-stopped`",
            english_list(without_policy)
        ));
    }

    let uploads = project.services.values().flat_map(|draft| draft.uploads.values());
    let seeds: BTreeSet<&String> =
        uploads.filter(|upload| upload.has_contents).map(|upload| &upload.shown).collect();
    if !seeds.is_empty() {
        notes.push(format!(
            "a writable directory is copied only once ({}). Mount it with :ro to deploy its changes",
            english_list(seeds)
        ));
    }
    notes
}
