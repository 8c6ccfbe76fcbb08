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

/// Prints that a departing host keeps secrets, which makes the command fail.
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
        for target in
            layout.targets.iter().filter(|target| target.host.is_store && !target.credentials.is_empty())
        {
            let copy =
                target.request(session.remote, requests::ReadSchedule { project: project.clone() }).await;
            if !copy.is_ok_and(|copy| copy.is_none_or(|copy| copy.schedule.is_none())) {
                loss.scheduled.insert(project);
                break;
            }
        }
    }
    loss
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

        // The operator has not confirmed the plan yet, so no host may learn the credentials from this.
        let has_credentials = |copy: &&(&Target, Versioned)| copy.1.schedule.is_some();
        let holders: Vec<&Target> =
            copies.iter().filter(has_credentials).map(|(target, _)| *target).collect();

        let newest = copies.into_iter().max_by_key(|(holder, copy)| (copy.version, holder.host.is_store));
        let Some((holder, Versioned { schedule, .. })) = newest else {
            return failure.map_or(Backups::Unscheduled, Backups::Unknown);
        };
        let Some(schedule) = schedule else { return Backups::Unscheduled };

        // The settings are the environment of a program that runs as root, so those of a worker host must not
        // reach another host.
        let others = if holder.host.is_store { &holders[..] } else { &[] };
        let mut candidates = [holder].into_iter().chain(others.iter().copied());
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
