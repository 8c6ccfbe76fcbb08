//! Copies a project's files to the hosts. Only the blocks that a host lacks travel.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    os::unix::fs::FileExt as _,
    path::Path,
};

use anyhow::{Context as _, Result};
use cli_protocol::projects::{
    Provenance, Survey,
    blocks::{self, Block},
    requests,
    stream::Chunks,
};
use cli_ssh::screen::Screen;
use overlay_api::services::deployment::is_within;

use super::transfer::{Meter, Sender};
use crate::{
    cluster::{Host, all},
    project::{Upload, Uploads},
    session::Session,
};

/// An archive that can go to several hosts.
struct Archive<'a> {
    upload: &'a Upload,
    file: File,
    blocks: Vec<Block>,
    /// The name under which the hosts keep its blocks. The first contents of data are never sent again.
    source: Option<String>,
}

/// Copies the files that each of these hosts does not have yet.
pub(super) async fn upload_missing<'a>(
    session: &Session<'_>,
    wanted: impl IntoIterator<Item = (&'a str, &'a Uploads)>,
) -> Result<()> {
    let mut uploads = BTreeMap::new();
    let mut paths: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for (host, own) in wanted.into_iter().filter(|(_, own)| !own.is_empty()) {
        uploads.extend(own);
        paths.entry(host).or_default().extend(own.keys().cloned());
    }

    let missing = all(paths.into_iter().map(async |(host, data)| {
        let host = session.cluster.host(host)?;
        let survey = host.request(requests::Survey { images: BTreeSet::new(), data: data.clone() }).await?;
        Ok((host, &data - &survey.data))
    }));
    let missing = missing.await?;

    for (path, upload) in uploads {
        let hosts: Vec<&Host> =
            missing.iter().filter(|(_, paths)| paths.contains(path)).map(|(host, _)| *host).collect();
        if !hosts.is_empty() {
            let archive = Archive::new(upload, upload.tree.timeless_archive()?, Some(upload.shown.clone()))?;
            all(hosts.iter().map(|host| archive.unpack(session.screen, host, path, false))).await?;
        }
    }
    Ok(())
}

/// Gives the missing paths in the tree of data their first contents. A directory comes before the paths
/// inside it.
pub(super) async fn seed(screen: &Screen, host: &Host, seeds: &Uploads, survey: &Survey) -> Result<()> {
    let mut seeded: Vec<&str> = Vec::new();
    for (path, upload) in seeds.iter().filter(|(path, _)| !survey.data.contains(*path)) {
        if upload.tree.root().exists() && seeded.iter().any(|outer| is_within(path, outer)) {
            continue;
        }

        // The operator's files must not mix with data that is inside the new directory already.
        let existing = survey.data.iter().filter_map(|inner| Path::new(inner).strip_prefix(path).ok());
        let tree = upload.tree.clone().without(existing.map(Path::to_owned).collect());
        let fills = survey.parents.contains(path);
        let upload = Upload { tree, shown: upload.shown.clone() };
        Archive::new(&upload, upload.tree.archive()?, None)?.unpack(screen, host, path, fills).await?;
        if !fills {
            seeded.push(path);
        }
    }
    Ok(())
}

impl<'a> Archive<'a> {
    fn new(upload: &'a Upload, file: File, source: Option<String>) -> Result<Self> {
        Ok(Self { upload, blocks: blocks::split(&file)?, file, source })
    }

    async fn unpack(&self, screen: &Screen, host: &Host, path: &str, fills: bool) -> Result<()> {
        let Upload { tree, shown } = self.upload;
        let (file, blocks) = (self.file.try_clone()?, self.blocks.clone());
        let missing =
            host.request(requests::Assemble { blocks: blocks.clone(), source: self.source.clone() }).await?;

        let chunks = Chunks::spawn(move |out| {
            for (offset, block) in
                blocks::with_offsets(&blocks).filter(|(offset, _)| missing.contains(offset))
            {
                let mut contents = vec![0; block.length];
                file.read_exact_at(&mut contents, offset)?;
                out.write_all(&contents)?;
            }
            Ok(())
        });
        Sender::Local(chunks).send(&[host], Meter::new(screen, shown, None)).await?;
        host.request(requests::EndStream).await?;

        let provenance = Provenance { shown: shown.clone(), origin: tree.origin() };
        let request = requests::Unpack { path: path.to_owned(), provenance, fills };
        host.request(request).await.with_context(|| shown.clone())
    }
}
