//! Copies a project's files to a host.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};

use crate::{
    cluster::Host,
    project::Uploads,
    protocol::{Request, Survey},
};

/// Copies the files that the host does not have yet. A directory comes before the paths inside it.
pub(super) async fn upload_missing(host: &Host, uploads: &Uploads) -> Result<()> {
    if uploads.is_empty() {
        return Ok(());
    }

    let data = uploads.keys().cloned().collect();
    let survey: Survey = host.request(Request::Survey { images: BTreeSet::new(), data }).await?;
    for (path, upload) in uploads.iter().filter(|(path, _)| !survey.data.contains(*path)) {
        host.upload(upload.tree.archive()?).await?;
        host.request::<()>(Request::Unpack { path: path.clone() })
            .await
            .with_context(|| upload.shown.clone())?;
    }
    Ok(())
}
