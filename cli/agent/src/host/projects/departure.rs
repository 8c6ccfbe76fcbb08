//! Deletes the secrets of the projects that have left a host, when the host itself leaves its cluster.

use std::{collections::BTreeSet, path::Path};

use anyhow::{Context as _, Result};
use cli_protocol::projects::ROOT;
use overlay_api::containers::Name;

use super::{
    blocks::BlockCache,
    containers,
    directory::{Directory, entries},
    received,
};
use crate::runtime_api::docker::Docker;

pub(in crate::host) fn deployed_projects() -> Vec<Name> {
    entries(Path::new(ROOT)).filter_map(|path| path.file_name()?.to_str()?.parse().ok()).collect()
}

/// Deletes the definitions and the copied files of a project, unless a container still needs them. They would
/// otherwise stay for a rollback. Files that a container has written to are data, and stay.
pub(in crate::host) async fn delete_unused_secrets(docker: &Docker<'_>, project: Name) -> Result<()> {
    if !docker.containers(&format!("all=1&{}", containers::project_filter(Some(&project)))).await?.is_empty()
    {
        return Ok(());
    }

    let directory = Directory::lock(project, "`cli cluster remove`").await?;
    directory.clean_revisions(&BTreeSet::new())?;
    directory.end_builds()?;
    received::clean_copies(&directory, "", &BTreeSet::new())?;
    BlockCache::default().keep(&directory, &BTreeSet::new()).context("cannot delete the cached uploads")
}
