//! A host's files about scheduled backups.
//!
//! The schedules are below `/etc/weft`, so a host that leaves its cluster stops making backups.

use std::{
    collections::BTreeSet,
    fs::{self, DirBuilder},
    io::ErrorKind,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};
use cli_common::replace::write_durably;
use overlay_api::{
    backups::{Status, Statuses},
    containers::{Label, Name},
};
use weft_common::file::remove_if_exists;

use super::Assignment;
use crate::projects::project_dir;

pub const SCHEDULES: &str = "/etc/weft/backups";
/// The states are apart from the secrets, because `cli watch-containers` publishes them.
pub const STATUSES: &str = "/var/lib/weft/backups";

pub fn assignment_path(project: &Name) -> PathBuf {
    format!("{SCHEDULES}/{project}.json").into()
}

fn status_path(project: &Name) -> PathBuf {
    format!("{STATUSES}/{project}.json").into()
}

pub fn read_assignment(project: &Name) -> Result<Option<Assignment>> {
    let path = assignment_path(project);
    let json = match fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        read => read.with_context(|| path.display().to_string())?,
    };

    // serde's message is omitted, because it may quote a secret.
    let assignment = serde_json::from_slice(&json).ok();
    assignment.map(Some).with_context(|| format!("{} is unreadable: delete it", path.display()))
}

pub fn write_assignment(project: &Name, assignment: Option<&Assignment>) -> Result<()> {
    let path = assignment_path(project);
    let Some(assignment) = assignment else { return remove(&path) };

    DirBuilder::new().recursive(true).mode(0o700).create(SCHEDULES).context(SCHEDULES)?;
    write_durably(&path, 0o600, &serde_json::to_vec(assignment)?).context(SCHEDULES)
}

/// The text in an error that precedes the messages of a user's command.
pub const BEFORE_MESSAGES: &str = " after it printed: ";

/// Shortens a reason. The state is part of the host's record in the store, which must stay small.
pub fn to_label(why: &str) -> Label {
    why.chars().take(400).collect::<String>().into()
}

pub fn read_status(project: &Name) -> Option<Status> {
    serde_json::from_slice(&fs::read(status_path(project)).ok()?).ok()
}

/// Returns the states for the store. They lack the messages of a user's command, which can contain passwords
/// and rows.
pub fn read_public_statuses() -> Statuses {
    let read = |path: PathBuf| {
        let project: Name = path.file_name()?.to_str()?.strip_suffix(".json")?.parse().ok()?;
        let mut status = read_status(&project)?;
        if let Some((why, _)) =
            status.failure.as_ref().and_then(|why| why.as_str().split_once(BEFORE_MESSAGES))
        {
            let advice = format!("`journalctl -u weft-volume-backup-{project}` there has its messages");
            status.failure = Some(format!("{why}, and {advice}").into());
        }
        Some((project, status))
    };
    fs::read_dir(STATUSES).into_iter().flatten().flatten().filter_map(|entry| read(entry.path())).collect()
}

pub fn write_status(project: &Name, status: Option<&Status>) -> Result<()> {
    let path = status_path(project);
    let Some(status) = status else { return remove(&trials_path(project)).and(remove(&path)) };
    write_durably(&path, 0o600, &serde_json::to_vec(status)?).context(STATUSES)
}

/// Returns the directory in which the archives from before deployments wait for their upload.
pub fn kept_archives(project: &Name) -> PathBuf {
    format!("{}/backups", project_dir(project)).into()
}

fn trials_path(project: &Name) -> PathBuf {
    format!("{STATUSES}/{project}.trials").into()
}

/// Returns the hashes of the images and commands whose dumps a backup of this host has loaded.
pub fn read_passed_trials(project: &Name) -> BTreeSet<String> {
    fs::read(trials_path(project))
        .ok()
        .and_then(|json| serde_json::from_slice(&json).ok())
        .unwrap_or_default()
}

pub fn write_passed_trials(project: &Name, hashes: &BTreeSet<String>) -> Result<()> {
    write_durably(&trials_path(project), 0o600, &serde_json::to_vec(hashes)?).context(STATUSES)
}

fn remove(path: &Path) -> Result<()> {
    remove_if_exists(path).with_context(|| path.display().to_string())
}
