//! Reads the age of a departing host's backups for its [`Loss`]. A failure becomes part of the text, and
//! never stops the command.

use std::path::Path;

use cli_common::{
    hosts::LIST,
    output::{to_error_line, with_causes},
};
use cli_protocol::{
    cluster::{packages::Software, requests},
    projects::backups::{Listing, Repository, Snapshot, Versioned},
};
use overlay_api::containers::Name;

use crate::cluster::{
    planning::{
        layout::Layout,
        loss::{Backups, Loss},
        target::Target,
    },
    remote::Remote,
    session::Session,
};

/// Returns the loss of the host that `remove` or `replace` calls `name`.
pub(super) async fn of_departure<R: Remote>(
    session: &Session<'_, R>,
    layout: &Layout,
    name: &str,
) -> Option<Loss> {
    let loss = Loss::of_departure(layout, name)?;
    Some(with_backups(session, layout, loss).await)
}

/// Prints the way back if the store's only host is unreachable. Returns whether it has done so.
pub(super) async fn explain_lost_store<R: Remote>(session: &Session<'_, R>, layout: &Layout) -> bool {
    // An inventory may also be written by hand, before there is a cluster.
    if !layout.has_had_quorum() && session.fingerprints().is_empty() {
        return false;
    }

    // The remembered copy of an inventory is deleted with its cluster.
    let path = &session.inventory.path;
    let is_copy = session.authorities.0.as_ref().is_some_and(|config| path.starts_with(config));
    let Some(loss) = Loss::of_store(layout, if is_copy { Path::new(LIST) } else { path }) else {
        return false;
    };

    session.screen.print(&with_backups(session, layout, loss).await.describe());
    true
}

/// Prints that a departing host keeps secrets, which the operator must accept.
pub(super) fn note_secrets<R>(session: &Session<'_, R>, loss: Option<&Loss>) {
    if let Some(shortfall) = loss.and_then(Loss::kept_secrets) {
        session.screen.print(&format!("Note: {}.", session.screen.shortfalls.note(shortfall)));
    }
}

/// Prints one of the texts of a [`Loss`], unless it is empty.
pub(super) fn print<R>(session: &Session<'_, R>, text: Option<String>) {
    if let Some(text) = text.filter(|text| !text.is_empty()) {
        session.screen.print(text.trim_end());
    }
}

async fn with_backups<R: Remote>(session: &Session<'_, R>, layout: &Layout, mut loss: Loss) -> Loss {
    let mut reader = Reader { remote: session.remote, failures: Vec::new() };
    for project in loss.projects_with_data() {
        let is_trusted =
            |target: &&Target| target.host.is_store || loss.involves(&project, &target.host.name);
        let hosts: Vec<&Target> =
            layout.targets.iter().chain(&layout.departures).filter(is_trusted).collect();

        session.screen.progress(&format!("reading the backups of {project}"));
        let backups = reader.read(&project, &hosts).await;
        loss.backups.insert(project, backups);
    }

    for project in loss.other_scheduled_projects() {
        let stores =
            layout.targets.iter().filter(|target| target.host.is_store && !target.credentials.is_empty());
        for target in stores.filter(|target| !loss.involves(&project, &target.host.name)).collect::<Vec<_>>()
        {
            let copy =
                target.request(session.remote, requests::ReadSchedule { project: project.clone() }).await;
            if !copy.is_ok_and(|copy| copy.as_ref().and_then(credentials).is_none()) {
                loss.scheduled.insert(project);
                break;
            }
        }
    }
    loss
}

fn credentials(copy: &Versioned) -> Option<&Repository> {
    copy.schedule
        .as_ref()
        .map(|schedule| &schedule.repository)
        .filter(|repository| repository.has_credentials())
}

struct Reader<'a, R> {
    remote: &'a R,
    /// The repositories that have failed, each with the reason. Another attempt could take another minute.
    failures: Vec<(Repository, String)>,
}

impl<R: Remote> Reader<'_, R> {
    async fn read(&mut self, project: &Name, hosts: &[&Target]) -> Backups {
        let mut copies: Vec<(&Target, Versioned)> = Vec::new();
        let mut failure = None;
        for target in hosts.iter().filter(|target| !target.credentials.is_empty()) {
            match target.request(self.remote, requests::ReadSchedule { project: project.clone() }).await {
                Ok(copy) => copies.extend(copy.map(|copy| (*target, copy))),
                Err(error) => failure = Some(blame(target, &with_causes(&error))),
            }
        }

        // A worker host must not decide which settings count.
        let newest = copies.iter().max_by_key(|(holder, copy)| (holder.host.is_store, copy.version));
        let Some((_, Versioned { schedule, .. })) = newest else {
            return failure.map_or(Backups::Unscheduled, Backups::Unknown);
        };
        let Some(mut schedule) = schedule.clone() else { return Backups::Unscheduled };

        // The operator has not confirmed the plan yet, so no host may learn the credentials from this.
        let mut holders: Vec<(&Target, &Repository)> =
            copies.iter().filter_map(|(target, copy)| Some((*target, credentials(copy)?))).collect();
        holders.retain(|(_, repository)| repository.completes(&schedule.repository));
        let Some(&(holder, repository)) = holders.first() else {
            return Backups::Scheduled(schedule, Err("no host that responds has its credentials".to_owned()));
        };
        schedule.repository = repository.clone();

        let mut candidates = holders.iter().map(|(target, _)| *target);
        let snapshots = if let Some(target) = candidates.find(|target| !target.machine.facts.lacks_restic) {
            self.list(target, project, &schedule.repository).await
        } else {
            let fix = Software::Restic.install_advice(holder.machine.facts.package_manager);
            Err(blame(holder, &format!("restic is not installed. Run there: {fix}")))
        };
        Backups::Scheduled(schedule, snapshots)
    }

    async fn list(
        &mut self,
        through: &Target,
        project: &Name,
        repository: &Repository,
    ) -> Result<Vec<Snapshot>, String> {
        if let Some((_, why)) = self.failures.iter().find(|(other, _)| other == repository) {
            return Err(why.clone());
        }

        let request = requests::ListSnapshots { project: project.clone(), repository: repository.clone() };
        let listing = through.request(self.remote, request).await;
        let why = match listing.and_then(Listing::complete) {
            Ok(snapshots) => return Ok(snapshots),
            Err(error) => blame(through, &with_causes(&error)),
        };
        self.failures.push((repository.clone(), why.clone()));
        Err(why)
    }
}

fn blame(target: &Target, why: &str) -> String {
    format!("{}: {}", target.host.name, to_error_line(why))
}
