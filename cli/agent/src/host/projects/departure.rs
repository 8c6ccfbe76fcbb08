//! Deletes the projects' replicas without data, and their secrets, when a host leaves its cluster.

use std::{collections::BTreeSet, path::Path};

use anyhow::{Context as _, Result};
use cli_protocol::projects::{
    Container, REVISION_LABEL, ROOT, is_copy,
    release::{Data, Revision},
    requests::Survey,
};
use futures_util::future::join_all;
use overlay_api::containers::Name;

use super::{
    blocks::BlockCache,
    containers,
    directory::{Directory, entries},
    received, survey,
    volumes::trials,
};
use crate::runtime_api::docker::Docker;

pub(in crate::host) fn deployed_projects() -> Vec<Name> {
    entries(Path::new(ROOT)).filter_map(|path| path.file_name()?.to_str()?.parse().ok()).collect()
}

/// Returns whether a container stays on the host. A file that it has written to outlives it.
fn stays(container: &Container) -> bool {
    let mut written = container.mounts.iter().filter(|mount| mount.is_writable);
    container.is_adopted()
        || written.any(|mount| match &mount.data {
            Data::Volume(_) | Data::Anonymous => true,
            Data::Path(path) => !is_copy(path),
            Data::Remote(_) => false,
        })
}

async fn remove(docker: &Docker<'_>, container: &Container) -> Result<()> {
    // The removal kills a container that cannot be stopped, such as a paused one.
    let _ = docker.post_and_wait(&format!("containers/{}/stop", container.id), None).await;
    docker.remove(&container.id).await.with_context(|| format!("cannot remove {}", container.name))
}

/// Removes the project's replicas without data, and deletes the definitions and the copied files that no
/// other container needs. Files that a container has written to are data, and stay.
pub(in crate::host) async fn delete_unused_secrets(docker: &Docker<'_>, project: Name) -> Result<()> {
    let directory = Directory::lock(project, "`cli cluster remove`").await?;
    let found =
        survey::run(docker, &directory, &Survey { images: BTreeSet::new(), data: BTreeSet::new() }).await?;
    let removed = found.containers.iter().filter(|container| !stays(container));
    join_all(removed.map(|container| remove(docker, container))).await.into_iter().collect::<Result<()>>()?;
    trials::sweep(docker).await;

    let mut keep = BTreeSet::new();
    let filter = containers::project_filter(Some(directory.project()));
    for container in docker.containers(&format!("all=1&{filter}")).await? {
        let revision =
            container.label(REVISION_LABEL).map_or(Revision::Adopted, |word| word.to_owned().into());
        keep.extend(container.label("com.docker.compose.service").map(|name| (name.to_owned(), revision)));
    }
    keep.retain(|kept| found.revisions.contains(kept));

    let definitions = directory.clean_revisions(&keep)?;
    directory.end_builds()?;
    received::clean_copies(&directory, &definitions, &BTreeSet::new())?;
    BlockCache::default().keep(&directory, &BTreeSet::new()).context("cannot delete the cached uploads")
}

#[cfg(test)]
mod tests {
    use cli_protocol::projects::release::Mount;

    use super::*;

    #[test]
    fn only_a_container_with_data_on_the_host_stays() {
        let (volume, copy) = (Data::Volume("shop_data".to_owned()), format!("{ROOT}/shop/files/1/content"));
        for (data, is_writable, expected) in [
            (volume.clone(), true, true),
            (Data::Anonymous, true, true),
            (Data::Path("/mnt/disk".to_owned()), true, true),
            (volume, false, false),
            (Data::Path(copy), true, false),
            (Data::Remote("shop_nfs".to_owned()), true, false),
        ] {
            let mounts = vec![Mount { target: "/data".to_owned(), data, is_writable }];
            let container = Container { mounts, ..Container::default() };
            assert_eq!(stays(&container), expected, "{:?}", container.mounts);
        }
        assert!(stays(&Container { revision: Revision::Adopted, ..Container::default() }));
    }
}
