//! Copies a project's files to a host.

use std::{collections::BTreeSet, path::Path};

use anyhow::{Context as _, Result};
use cli_protocol::projects::{Provenance, Survey, requests};

use crate::{
    cluster::Host,
    planning::is_within,
    project::{Upload, Uploads},
};

/// Copies the files that the host does not have yet.
pub(super) async fn upload_missing(host: &Host, uploads: &Uploads) -> Result<()> {
    if uploads.is_empty() {
        return Ok(());
    }

    let data = uploads.keys().cloned().collect();
    let survey = host.request(requests::Survey { images: BTreeSet::new(), data }).await?;
    for (path, upload) in uploads.iter().filter(|(path, _)| !survey.data.contains(*path)) {
        unpack(host, path, upload, false).await?;
    }
    Ok(())
}

/// Gives the missing paths in the tree of data their first contents. A directory comes before the paths inside it.
pub(super) async fn seed(host: &Host, seeds: &Uploads, survey: &Survey) -> Result<()> {
    let mut seeded: Vec<&str> = Vec::new();
    for (path, upload) in seeds.iter().filter(|(path, _)| !survey.data.contains(*path)) {
        if upload.tree.root().exists() && seeded.iter().any(|outer| is_within(path, outer)) {
            continue;
        }

        // The operator's files must not mix with data that is inside the new directory already.
        let existing = survey.data.iter().filter_map(|inner| Path::new(inner).strip_prefix(path).ok());
        let tree = upload.tree.clone().without(existing.map(Path::to_owned).collect());
        let fills = survey.parents.contains(path);
        unpack(host, path, &Upload { tree, shown: upload.shown.clone() }, fills).await?;
        if !fills {
            seeded.push(path);
        }
    }
    Ok(())
}

async fn unpack(host: &Host, path: &str, upload: &Upload, fills: bool) -> Result<()> {
    host.upload(upload.tree.archive()?).await?;

    let provenance = Provenance { shown: upload.shown.clone(), origin: upload.tree.origin() };
    let request = requests::Unpack { path: path.to_owned(), provenance, fills };
    host.request(request).await.with_context(|| upload.shown.clone())
}
