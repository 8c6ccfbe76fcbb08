//! The section of `cli health` about the scheduled backups of the projects' data. This module performs no
//! I/O.

use std::{
    collections::BTreeMap,
    io::{self, Write},
};

use cli_common::section::{count, english_list};
use overlay_api::{
    backups::{Status, format_age},
    containers::{Label, Name},
    services::backups::{self, Part, Project},
};
use serde::Serialize;

use super::inventory::Inventory;
use crate::problem::Problems;

#[derive(Debug, Serialize)]
pub(crate) struct VolumeBackups {
    projects: Vec<Row>,
    pub(crate) problems: Problems,
}

#[derive(Debug, Serialize)]
struct Row {
    project: Name,
    /// `None` if no host with the project's data responds.
    is_scheduled: Option<bool>,
    /// The age of the newest snapshot of each host with data, if one is known.
    ages_s: BTreeMap<String, Option<i64>>,
    /// The lock for which a host's backup is waiting.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    waiting: BTreeMap<String, Label>,
    #[serde(skip)]
    text: String,
}

/// Returns `None` if no project has data.
pub(super) fn evaluate(inventory: &Inventory, now_s: i64) -> Option<VolumeBackups> {
    let lists = inventory.hosts.iter().filter_map(|host| Some((host.name.as_str(), host.list()?)));
    let projects = backups::projects(&inventory.registry, &lists.collect());
    if projects.is_empty() {
        return None;
    }

    let mut problems = Problems::default();
    for project in &projects {
        let found = project.problems(now_s);
        problems.add_each(found.map(|(host, part, code)| (host.to_owned(), code, cause(project.name, part))));
    }
    Some(VolumeBackups { projects: projects.iter().map(|project| row(project, now_s)).collect(), problems })
}

fn cause(project: &Name, part: Part<'_>) -> String {
    let retry = format!("run `cli volume schedule {project}`");
    match part {
        Part::Scheduled(Status { failure: Some(why), .. }) => {
            format!("the backup of {project} has failed ({}). When that is fixed, {retry}", why.as_str())
        }
        Part::Scheduled(_) => format!(
            "the backup of {project} is overdue, because its timer has not fired, or it is still running: \
             see `systemctl status 'weft-volume-backup-{project}.*'` there, or {retry}"
        ),
        Part::Unscheduled | Part::Unknown => {
            format!("the data of {project} there is not backed up, because it lacks the schedule: {retry}")
        }
    }
}

fn row(project: &Project<'_>, now_s: i64) -> Row {
    let mut ages_s = BTreeMap::new();
    let mut waiting = BTreeMap::new();
    let mut parts = Vec::new();
    for (host, part) in &project.parts {
        if let Part::Scheduled(Status { waiting: Some(why), .. }) = part {
            waiting.insert((*host).to_owned(), why.clone());
        }

        let age_s = match part {
            Part::Scheduled(status) => status.saved_s.map(|saved_s| now_s.saturating_sub(saved_s).max(0)),
            Part::Unknown | Part::Unscheduled => None,
        };
        ages_s.insert((*host).to_owned(), age_s);

        parts.push(match age_s {
            Some(age_s) => format!("{} old on {host}", format_age(age_s)),
            None if *part == Part::Unknown => format!("unknown on {host}"),
            None => format!("not made yet on {host}"),
        });
    }

    let name = project.name;
    let hosts = english_list(project.parts.keys());
    let text = match project.is_scheduled {
        Some(true) => format!("{name}: the newest is {}", parts.join(", ")),
        Some(false) => format!("{name}: its data on {hosts} has no scheduled backup: see `cli help volumes`"),
        None => format!("{name}: no host reports a backup of its data on {hosts}"),
    };
    Row { project: name.clone(), is_scheduled: project.is_scheduled, ages_s, waiting, text }
}

impl VolumeBackups {
    pub(crate) fn print(&self, out: &mut dyn Write) -> io::Result<()> {
        let scheduled = self.projects.iter().filter(|row| row.is_scheduled == Some(true)).count();
        let all = count(self.projects.len(), "project");
        self.problems
            .print_section(out, &format!("backups of volumes: scheduled for {scheduled} of {all}"))?;
        for row in &self.projects {
            writeln!(out, "  {}", row.text)?;
            for (host, why) in &row.waiting {
                writeln!(out, "  {}: {host} is waiting, because {}", row.project, why.as_str())?;
            }
        }
        Ok(())
    }
}
