//! `cli volume verify`: reads a whole backup, verifies its checksums, and loads its dumps in temporary
//! containers. It changes nothing, and does not lock the project.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, anyhow, ensure};
use cli_common::{
    exit::Exit,
    output::{OutputFormat, with_causes},
    section::english_list,
};
use cli_protocol::projects::{CopyMode, requests};
use cli_ssh::{screen::Screen, ssh::Ssh};

use super::{Manifest, repository::Reader, source::Source};
use crate::{
    apply::dumps::follow_trial,
    args::VerifyArgs,
    cluster::{Cluster, Host, all},
    planning::{
        backups, restored,
        trials::{self, PORT_TIMEOUT, Trial},
    },
};

pub(crate) async fn run(ssh: &Ssh, args: &VerifyArgs) -> Result<Exit> {
    let screen = &Screen::new(OutputFormat::Simple);
    let project = &args.source.project;
    let Some(path) = &args.source.file else {
        let cluster = Cluster::connect_briefly(ssh, &args.cluster, &[]).await?;
        let reader =
            Reader::open(&cluster, project, args.source.restic_env.as_deref(), &BTreeSet::new()).await?;
        let source = Source::from_snapshots(&reader, args.source.snapshot.as_deref()).await?;
        let trials = plan_trials(&cluster, &source, args).await;
        return verify(&source, Some(&reader), trials, screen).await;
    };

    let verified = async {
        let source = Source::from_archive(path, project)?;
        if !loads_dumps(&source.manifest, args) {
            return verify(&source, None, Ok(Vec::new()), screen).await;
        }
        match Cluster::connect_briefly(ssh, &args.cluster, &[]).await {
            Ok(cluster) => verify(&source, None, plan_trials(&cluster, &source, args).await, screen).await,
            Err(error) => verify(&source, None, Err(error), screen).await,
        }
    };
    Box::pin(verified).await.with_context(|| path.display().to_string())
}

fn loads_dumps(manifest: &Manifest, args: &VerifyArgs) -> bool {
    !args.checksums_only && restored::has_dump(&manifest.items)
}

/// Returns the trials of the backup's dumps, each with its host.
async fn plan_trials<'a>(
    cluster: &'a Cluster,
    source: &Source,
    args: &VerifyArgs,
) -> Result<Vec<(Trial, &'a Host)>> {
    let (manifest, project) = (&source.manifest, &args.source.project);
    if !loads_dumps(manifest, args) {
        return Ok(Vec::new());
    }

    cluster.docker_hosts().try_for_each(Host::require_own_release)?;
    let read = async |host: &Host| host.request(requests::ReadHistory { project: project.clone() }).await;
    let copies = all(cluster.docker_hosts().map(read)).await?;
    let history = copies.into_iter().max_by_key(|copy| copy.generation).unwrap_or_default();
    let release = trials::loading_release(&history, manifest.release.as_ref());
    let release = release.ok_or_else(|| anyhow!("{project} is not deployed in this cluster"))?;

    for item in manifest.items.iter().filter(|item| item.mode == CopyMode::Dump) {
        let has_command = backups::dump_of(&item.key, &release).is_some();
        ensure!(has_command, "no service has a restore command for {}", manifest.shown(item));
    }

    let mut placed = Vec::new();
    for trial in trials::plan(project, &manifest.items, &release, PORT_TIMEOUT) {
        let host = cluster.host(&trial.host)?;
        source.check_hosts([host].into_iter())?;
        placed.push((trial, host));
    }
    Ok(placed)
}

/// Verifies the checksums even if the `trials` cannot be made.
async fn verify(
    source: &Source,
    reader: Option<&Reader<'_>>,
    trials: Result<Vec<(Trial, &Host)>>,
    screen: &Screen,
) -> Result<Exit> {
    let possible = trials.as_deref().unwrap_or_default();
    source.verify(reader, possible, screen).await?;

    let (manifest, project) = (&source.manifest, &source.manifest.project);
    for item in &manifest.items {
        let shown = manifest.shown(item);
        screen.print(&format!("  {shown} from {} has correct checksums: {}", item.host, source.origin(item)));
    }
    for note in unchecked(manifest, possible).iter().chain(&source.notes).chain(&source.gaps) {
        screen.print(&format!("Note: {note}."));
    }

    for (trial, host) in possible {
        let tried = host.request(requests::TryDumps(trial.loader.clone()));
        if let Err(error) = follow_trial(screen, trial, tried).await {
            screen.fail(&with_causes(&error));
        }
    }
    if let Err(error) = &trials {
        screen.fail(&format!(
            "the dumps cannot be tried: {}. To verify only the checksums, add --checksums-only",
            with_causes(error)
        ));
    }

    if !source.gaps.is_empty() {
        screen.fail(&format!("the backup of {project} is incomplete"));
    }
    if screen.has_failed() {
        return Ok(Exit::Failure);
    }
    screen.step(&format!("the backup of {project} is readable, and its checksums are correct"));
    Ok(Exit::Success)
}

/// Returns the notes about the data for which correct checksums prove too little.
fn unchecked(manifest: &Manifest, trials: &[(Trial, &Host)]) -> Vec<String> {
    let mut notes = Vec::new();
    let dumps = manifest.items.iter().filter(|item| item.mode == CopyMode::Dump);
    let untried = dumps.filter(|item| !trials.iter().any(|(trial, _)| trial.loads(item)));
    let untried = english_list(untried.map(|item| manifest.shown(item)).collect::<BTreeSet<_>>());
    if !untried.is_empty() {
        notes.push(format!("the dump of {untried} is not loaded, so only a restore shows whether it works"));
    }
    if !manifest.left_out().is_empty() {
        notes.push(format!("the backup excludes {}", english_list(manifest.left_out())));
    }
    notes
}
