//! `cli volume verify`: reads a whole backup and verifies its checksums, but changes nothing.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use cli_common::{exit::Exit, output::OutputFormat, section::english_list};
use cli_protocol::projects::CopyMode;
use cli_ssh::{screen::Screen, ssh::Ssh};

use super::{Manifest, repository::Reader, source::Source};
use crate::{args::VerifyArgs, cluster::Cluster};

pub(crate) async fn run(ssh: &Ssh, args: &VerifyArgs) -> Result<Exit> {
    let screen = &Screen::new(OutputFormat::Simple);
    let source = if let Some(path) = &args.source.file {
        let source =
            Source::from_archive(path, &args.source.project).with_context(|| path.display().to_string())?;
        source.verify(None, screen).await.with_context(|| path.display().to_string())?;
        source
    } else {
        let cluster = Cluster::connect_briefly(ssh, &args.cluster, &[]).await?;
        let reader =
            Reader::open(&cluster, &args.source.project, args.source.restic_env.as_deref(), &BTreeSet::new())
                .await?;
        let source = Source::from_snapshots(&reader, args.source.snapshot.as_deref()).await?;
        source.verify(Some(&reader), screen).await?;
        source
    };

    for item in &source.manifest.items {
        let shown = source.manifest.shown(item);
        screen.print(&format!("  {shown} from {} has correct checksums: {}", item.host, source.origin(item)));
    }
    for note in unchecked(&source.manifest).iter().chain(&source.notes).chain(&source.gaps) {
        screen.print(&format!("Note: {note}."));
    }

    if source.gaps.is_empty() {
        screen.step(&format!(
            "the backup of {} is readable, and its checksums are correct",
            args.source.project
        ));
        Ok(Exit::Success)
    } else {
        screen.step(&format!("the backup of {} is incomplete", args.source.project));
        Ok(Exit::Failure)
    }
}

/// Returns the notes about the data for which correct checksums prove too little.
fn unchecked(manifest: &Manifest) -> Vec<String> {
    let mut notes = Vec::new();
    let dumps = manifest.items.iter().filter(|item| item.mode == CopyMode::Dump);
    let dumps = english_list(dumps.map(|item| manifest.shown(item)).collect::<BTreeSet<_>>());
    if !dumps.is_empty() {
        notes.push(format!("no dump was loaded, so only a restore shows whether that of {dumps} works"));
    }
    if !manifest.excluded.is_empty() {
        notes.push(format!("the backup excludes {}", english_list(&manifest.excluded)));
    }
    notes
}
