//! `cli cluster backup`: downloads a backup of the store through one of the hosts, verifies it, and saves it
//! in a new local file.

use std::{fs::File, path::Path};

use anyhow::{Context as _, Result, bail};
use cli_common::{exit::Exit, output::with_causes};
use cli_protocol::cluster::{files, requests};
use cli_ssh::finding::Finding;
use time::OffsetDateTime;

use super::survey;
use crate::cluster::{
    planning::{
        cluster_checks,
        recognize::{Machine, has_host_address},
    },
    remote::{BackupSummary, Remote},
    session::{Refusal, Session},
};

pub(crate) async fn run<R: Remote>(session: &Session<'_, R>, file: Option<&Path>) -> Result<Exit> {
    if let Some(file) = file.filter(|file| file.symlink_metadata().is_ok()) {
        bail!(Refusal::Because(format!(": {} exists. Name another file.", file.display())));
    }
    let parent =
        file.and_then(Path::parent).filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let cannot_write = || format!("cannot write into {}", parent.display());
    let directory = File::open(parent).with_context(cannot_write)?;
    let survey = survey::survey(session, false).await?;
    let hosts = survey.current_roster().list();
    let has_store_access = |machine: &&Machine| {
        machine.credentials.has("admin")
            && hosts.iter().any(|host| has_host_address(&machine.inspected, host))
    };
    let mut admins: Vec<&Machine> = survey.machines.iter().filter(has_store_access).collect();
    admins.sort_by_key(|machine| !machine.inspected.runs("store"));
    let mut findings: Vec<Finding> =
        survey.failures.iter().map(|(host, why)| Finding::warning("login", host, why.as_str())).collect();
    findings.extend(cluster_checks::other_cluster(&survey));
    session.screen.print_check_results(survey.machines.len(), &findings);
    let Some(first) = admins.first() else {
        session.screen.print("No backup was saved: no host with a store member is reachable.");
        return Ok(Exit::Failure);
    };
    let now = OffsetDateTime::from_unix_timestamp(first.inspected.facts.unix_ms / 1000)?;
    let file = file.map_or_else(|| files::backup_name(now), Path::to_owned);
    // The temporary file is private, and gets its final name only after the check.
    let temp_file =
        tempfile::Builder::new().prefix(".weft-backup").tempfile_in(parent).with_context(cannot_write)?;
    for machine in admins {
        session.screen.progress("saving the store's keys");
        let (is_current, summary) = match fetch(session.remote, machine, temp_file.path()).await {
            Ok(checked) => checked,
            Err(error) => {
                session.screen.step(&format!("{}: {}", machine.inspected.facts.name, with_causes(&error)));
                continue;
            }
        };
        temp_file.as_file().sync_all().with_context(cannot_write)?;
        temp_file.persist_noclobber(&file).map_err(|failure| failure.error).with_context(cannot_write)?;
        directory.sync_all().with_context(cannot_write)?;
        session.screen.step(&format!("{} is saved and checked: {summary}", file.display()));
        if is_current {
            return Ok(Exit::Success);
        }
        session.screen.print("The store has no quorum, so the backup may lack the latest changes.");
        return Ok(Exit::Failure);
    }
    session.screen.print("No backup was saved. Run `cli cluster check` to diagnose the store.");
    Ok(Exit::Failure)
}

/// Downloads a backup into an existing file, and verifies it. Also returns whether a quorum has confirmed
/// that it is current.
async fn fetch(remote: &impl Remote, through: &Machine, file: &Path) -> Result<(bool, BackupSummary)> {
    let machine = &through.inspected;
    let is_current = remote.request(machine, requests::SaveBackup { endpoints: through.endpoints() }).await?;
    remote.download_backup(machine, file).await?;
    Ok((is_current, remote.check_backup(file)?))
}
