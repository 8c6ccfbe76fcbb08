//! Decides which release runs on restored data. The jobs run again, because one may be a migration. A newer
//! image or job may convert the data at once, so a restore returns to the backup's release, or refuses.

use std::{collections::BTreeSet, slice};

use anyhow::{Result, ensure};
use cli_protocol::projects::{
    Container, CopyMode,
    release::{History, Release, Service},
};

use super::{
    Plan, Problems, World, add_written_copies,
    data::{self, Intent},
    item::Item,
    needs::Needs,
    rollback,
    steps::{self, Purpose},
    trials,
    usage::Usage,
    volumes,
};

/// What happens after the data has been swapped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Sequel {
    /// The containers that the restore has stopped start again.
    Restart,
    /// They start in the order of their dependencies, and the jobs run between them.
    RunJobs,
    /// This release replaces the present one, and its jobs run.
    Return(Release),
    /// All services stay stopped, because only a deployment can start the one that loads a dump.
    AwaitDeployment,
}

/// The facts about a restore that decide its sequel.
#[derive(Clone, Copy)]
pub(crate) struct Restoring<'a> {
    pub(crate) project: &'a str,
    /// The release that ran when the backup was made, if the backup says so.
    pub(crate) saved: Option<&'a Release>,
    pub(crate) history: &'a History,
    /// Whether the operator has passed `--keep-release`.
    pub(crate) keeps_release: bool,
    /// Whether the operator has passed `--missing`, in order to go on with the data that has survived.
    pub(crate) is_for_missing: bool,
}

/// Returns whether the services that both releases have run the same images, even under another name, and
/// `other` adds no service with a new image. Other settings, such as a password that has been changed since,
/// are not undone for their own sake.
pub(crate) fn has_same_images(one: &Release, other: &Release) -> bool {
    // Such a service may migrate a database when it starts. Jobs are compared separately.
    let is_known = |new: &Service| one.services.values().any(|own| own.image.tag == new.image.tag);
    if other.services.values().any(|new| !new.is_job && new.total_replicas() > 0 && !is_known(new)) {
        return false;
    }

    one.services.iter().all(|(name, own)| {
        if let Some(theirs) = other.services.get(name) {
            return theirs.image.tag == own.image.tag;
        }

        let usage = Usage::of_service(name, own);
        let added = other.services.iter().filter(|(name, _)| !one.services.contains_key(*name));
        let mut successors = added.filter(|(name, new)| Usage::of_service(name, new).shares_data(&usage));
        successors.all(|(_, new)| new.image.tag == own.image.tag)
    })
}

fn jobs(release: &Release) -> impl Iterator<Item = &String> {
    let services = release.services.iter();
    services.filter(|(_, service)| service.is_job && service.total_replicas() > 0).map(|(name, _)| name)
}

/// Returns whether `other` has no job that is new or has changed since `saved`.
fn has_same_jobs(saved: &Release, other: &Release) -> bool {
    let revision = |release: &Release, name| release.services.get(name).map(|job| job.revision.clone());
    jobs(other).all(|name| revision(saved, name) == revision(other, name))
}

pub(crate) fn has_dump(items: &[Item]) -> bool {
    items.iter().any(|item| item.mode == CopyMode::Dump)
}

/// Returns the containers that use these items. While a dump is loaded, any client would see a part of it.
fn users<'a>(items: &[Item], world: &'a World) -> Vec<(&'a String, &'a Container)> {
    if has_dump(items) { world.containers().collect() } else { volumes::users(items, world, true) }
}

/// Records that the release's jobs have not run on the present data.
pub(crate) fn mark_jobs_due(release: &mut Release) {
    for service in release.services.values_mut() {
        service.is_due = service.is_job && service.total_replicas() > 0;
    }
}

impl<'a> Restoring<'a> {
    /// Returns whether the containers are known to have the backup's images.
    fn runs_saved_images(self) -> bool {
        let both = self.saved.zip(self.history.current.as_ref());
        !self.history.phase.is_unfinished()
            && both.is_some_and(|(saved, current)| has_same_images(saved, current))
    }

    /// Returns the release of the history to which the restore would return.
    fn target(self) -> Option<&'a Release> {
        let saved = self.saved.filter(|_| !self.keeps_release)?;
        let History { current, previous, phase, .. } = self.history;
        let candidates = current.iter().chain(previous).filter(|release| has_same_images(saved, release));
        let closest = candidates.min_by_key(|release| !has_same_jobs(saved, release))?;
        (phase.is_unfinished() || Some(closest) != current.as_ref()).then_some(closest)
    }

    /// Returns whether this revision of a job had already run when the backup was made.
    fn has_run_before_backup(self, name: &str, job: &Service) -> bool {
        let saved = self.saved.and_then(|release| release.services.get(name));
        saved.is_some_and(|saved| saved.revision == job.revision && !saved.is_due)
    }

    /// Returns the hosts that the sequel needs, beside those of the data.
    pub(crate) fn needs(self, items: &[Item]) -> Needs {
        let target = self.target();
        let mut needs = Needs::new();
        for (name, service) in target.into_iter().chain(&self.history.current).flat_map(|all| &all.services) {
            let is_new_job = service.is_job && !self.has_run_before_backup(name, service);
            if target.is_some() || is_new_job || has_dump(items) && !service.is_job {
                let hosts = service.replicas.keys();
                needs.extend(hosts.map(|host| (host.clone(), format!("the restore runs {name} there"))));
            }
        }
        needs
    }

    /// Returns the sequel of restoring `items`, and the notes that the operator must read beforehand. Fails
    /// if another release than the backup's would run on the data, unless the operator has asked for that.
    pub(crate) fn decide(self, items: &[Item], world: &World) -> Result<(Sequel, Vec<String>)> {
        let project = self.project;
        let Some(current) = &self.history.current else {
            let note = |saved| format!("the backup is from {}", rollback::summary(project, saved, None));
            return Ok((Sequel::Restart, self.saved.map(note).into_iter().collect()));
        };

        let reason = match self.target() {
            Some(target) => {
                let Some(obstacle) = self.obstacle_to_return(target, items, world) else {
                    let notes = newer_data_notes(target, current, items, world);
                    return Ok((Sequel::Return(trials::with_present_commands(target, current)), notes));
                };
                format!("The restore cannot return to it, because {obstacle}")
            }
            None if self.keeps_release => "--keep-release does not return to it".to_owned(),
            None => "The hosts no longer have that release".to_owned(),
        };
        if self.runs_saved_images() && self.target().is_none() {
            return Ok(self.keep(current, items, world, Vec::new()));
        }

        let risk = match self.saved {
            Some(saved) => format!(
                "the backup is from {}. {reason}, so the present release may convert the restored data",
                rollback::summary(project, saved, Some(current))
            ),
            None => "the backup does not record its release. If the images have changed since, the present \
                     ones may convert the restored data"
                .to_owned(),
        };
        ensure!(
            self.keeps_release || self.is_for_missing,
            "{risk}. To accept that, add --keep-release. To prevent it, run `cli stop {project}`, restore \
             with --keep-release, and deploy the backup's release"
        );

        let note = format!(
            "{risk}. To prevent that, run `cli stop {project}` before the restore, and deploy the backup's \
             release after it"
        );
        Ok(self.keep(current, items, world, vec![note]))
    }

    /// Returns why the `target` cannot run on the restored data, and on the data that stays as it is.
    fn obstacle_to_return(self, target: &Release, items: &[Item], world: &World) -> Option<String> {
        let untouched = volumes::untouched(items, world);
        for own in &untouched {
            let shown = volumes::shown(&own.key, &world.ledger, &world.project_dir);
            if self.is_for_missing {
                return Some(format!(
                    "{shown} is not restored, and the present release may have converted it"
                ));
            }

            // The rollout would refuse to start a service without its data, but only after the swap.
            let copies = || untouched.iter().chain(items).filter(|copy| copy.key == own.key);
            for (name, service) in &target.services {
                if service.total_replicas() == 0 || !Usage::of_service(name, service).mounts(&own.key) {
                    continue;
                }
                if !copies().any(|copy| service.replicas.contains_key(&copy.host)) {
                    return Some(format!("{shown} has moved to {} since", own.host));
                }
                if service.replicas.contains_key(&own.host)
                    && let Some(doubt) = volumes::doubt(own, world)
                {
                    return Some(format!("{shown} {doubt}"));
                }
            }
        }
        obstacle(target, items, world)
    }

    /// Returns the sequel with which the `current` release stays, and adds to the `notes`.
    fn keep(
        self,
        current: &Release,
        items: &[Item],
        world: &World,
        mut notes: Vec<String>,
    ) -> (Sequel, Vec<String>) {
        let jobs: Vec<&String> = jobs(current).collect();
        if jobs.is_empty() && !has_dump(items) {
            return (Sequel::Restart, notes);
        }
        if self.can_run_jobs(current, items, world) {
            return (Sequel::RunJobs, notes);
        }
        if has_dump(items) {
            return (Sequel::AwaitDeployment, notes);
        }
        notes.extend(jobs.iter().map(|job| format!("{job} runs again at the next `cli deploy`")));
        (Sequel::Restart, notes)
    }

    fn can_run_jobs(self, current: &Release, items: &[Item], world: &World) -> bool {
        let is_stopped = world.record.services.values().any(|service| service.is_stopped);

        // Only a deployment can give a service a new host.
        let is_in_place = current.services.iter().all(|(name, service)| {
            let mut hosts = service.replicas.keys();
            service.is_job
                || hosts.all(|host| world.has_host(host)) && world.replicas(name).next().is_some()
                || service.total_replicas() == 0
        });

        let mut involved = current.clone();
        let covered = covered_services(items, world);
        involved.services.retain(|name, _| covered.contains(name));
        !self.history.phase.is_unfinished()
            && !is_stopped
            && is_in_place
            && obstacle(&involved, items, world).is_none()
    }
}

/// Names the services that return to an earlier image while their data is not restored.
fn newer_data_notes(target: &Release, current: &Release, items: &[Item], world: &World) -> Vec<String> {
    let kept: BTreeSet<_> = volumes::untouched(items, world).into_iter().map(|item| item.key).collect();
    let mut notes = Vec::new();
    for (name, service) in &target.services {
        if current.services.get(name).is_some_and(|later| later.image.tag == service.image.tag) {
            continue;
        }
        for key in kept.iter().filter(|key| Usage::of_service(name, service).mounts(key)) {
            let shown = volumes::shown(key, &world.ledger, &world.project_dir);
            notes.push(format!(
                "{name} returns to its earlier image, but {shown} stays as the later one has left it"
            ));
        }
    }
    notes
}

/// Returns why a release cannot run on its recorded hosts, and on the restored data.
fn obstacle(release: &Release, items: &[Item], world: &World) -> Option<String> {
    for (name, service) in release.services.iter().filter(|(_, service)| service.total_replicas() > 0) {
        for host in service.replicas.keys() {
            let Some(state) = world.hosts.get(host) else {
                return Some(format!("{name} ran on {host}, which is not available"));
            };
            if !state.survey.revisions.contains(&(name.clone(), service.revision.clone())) {
                return Some(format!("{host} no longer has its {name}"));
            }
        }

        let usage = Usage::of_service(name, service);
        let mut used = items.iter().filter(|item| usage.mounts(&item.key));
        if let Some(moved) = used.find(|item| !service.replicas.contains_key(&item.host)) {
            return Some(format!("the data of {name} has moved to {} since", moved.host));
        }
    }
    None
}

/// Returns the services that [`Sequel::RunJobs`] starts.
fn covered_services(items: &[Item], world: &World) -> BTreeSet<String> {
    let users = users(items, world).into_iter().map(|(_, container)| &container.service);
    users.chain(world.current.iter().flat_map(jobs)).cloned().collect()
}

impl Sequel {
    /// Returns the containers that must be stopped while the data is swapped.
    pub(crate) fn users<'a>(&self, items: &[Item], world: &'a World) -> Vec<(&'a String, &'a Container)> {
        let mut users = users(items, world);
        let Self::Return(target) = self else { return users };

        // An application without data of its own could migrate the database as soon as that is back.
        for (host, container) in world.containers().filter(|entry| !users.contains(entry)).collect::<Vec<_>>()
        {
            let service = target.services.get(&container.service);
            if service.is_none_or(|service| world.hosts[host].has_other_image(container, service)) {
                users.push((host, container));
            }
        }
        users
    }

    /// Returns the release that the restore starts with a rollout.
    pub(crate) fn release<'a>(&'a self, world: &'a World) -> Option<&'a Release> {
        match self {
            Self::Return(target) => Some(target),
            Self::RunJobs => world.current.as_ref(),
            Self::Restart | Self::AwaitDeployment => None,
        }
    }

    /// Returns the lines of the plan.
    pub(crate) fn describe(&self, project: &str, world: &World) -> String {
        let mut text = match self {
            Self::Restart | Self::RunJobs => String::new(),
            Self::AwaitDeployment => "  leave all services stopped until you run `cli deploy`\n".to_owned(),
            Self::Return(target) => rollback::describe_target(project, target, world.current.as_ref()),
        };
        for job in self.release(world).into_iter().flat_map(jobs) {
            text += &["  run ", job, " on the restored data\n"].concat();
        }
        text
    }

    /// Plans the start of the history's current release, from the state after the swap.
    pub(crate) fn plan(&self, items: &[Item], world: &mut World) -> Result<Plan, Problems> {
        let mut release = world.current.clone().unwrap_or_default();
        for service in release.services.values_mut() {
            add_written_copies(service, world, service.starts_first);
            service.is_due = false;
        }

        if *self == Self::RunJobs {
            let existing = world.containers().map(|(_, container)| &container.service);
            let all: BTreeSet<String> = existing.chain(release.services.keys()).cloned().collect();
            world.disabled = &all - &covered_services(items, world);
        }

        let mut covered = release.clone();
        covered.services.retain(|name, _| !world.disabled.contains(name));
        let (problems, _) = data::check(&covered, world, &BTreeSet::new(), Intent::Return);
        if !problems.is_empty() {
            return Err(problems);
        }

        let purpose = Purpose::Deploy { recreate: &BTreeSet::new(), untouched: &world.disabled };
        let stages = steps::compute(&release, world, purpose);
        Ok(Plan { release, stages, ..Plan::default() })
    }
}

/// Returns the saved items of which the project has no intact copy.
pub(crate) fn missing(saved: &[Item], world: &World) -> Vec<Item> {
    let own = volumes::items(&world.ledger);
    let is_missing = |item: &&Item| {
        let copies: Vec<&Item> = own.iter().filter(|copy| copy.key == item.key).collect();
        let is_lost = |copy: &&Item| volumes::doubt(copy, world).is_some();

        // Each replica may have its own copy, and the data may have moved since the backup.
        match copies.iter().find(|copy| copy.host == item.host) {
            Some(same) => is_lost(same),
            None => copies.iter().all(is_lost),
        }
    };
    saved.iter().filter(is_missing).cloned().collect()
}

/// Returns a placed item that would replace intact data.
pub(crate) fn first_intact<'a>(items: &'a [Item], world: &World) -> Option<&'a Item> {
    let own = volumes::items(&world.ledger);
    items.iter().find(|item| {
        let is_recorded = own.iter().any(|copy| copy.key == item.key && copy.host == item.host);
        is_recorded && missing(slice::from_ref(item), world).is_empty()
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests;
