//! Finds and deletes the data that restores and moves have replaced, and deletes unused data.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, bail, ensure};
use cli_protocol::projects::{KeptCopy, ROOT, listing::Listing};

use super::{
    find_volume, in_place, locate, pack,
    reserved::{KEPT_SUFFIX, is_numbered},
};
use crate::{
    host::projects::{
        directory::{Directory, entries},
        received::Received,
    },
    runtime_api::docker::Docker,
};

/// The suffix of release 0.6.0. Outside the directories of Weft and Docker, it may be the operator's own.
const FORMER_SUFFIX: &str = ".old";

async fn paths(docker: &Docker<'_>, name: &str) -> Result<Vec<PathBuf>> {
    let Some(live) = locate(docker, name).await? else { return Ok(Vec::new()) };
    let is_plain_volume = find_volume(docker, name).await?.is_some_and(|volume| volume.is_plain_directory());

    let mut beginnings = vec![format!("{}{KEPT_SUFFIX}", live.display())];
    if is_plain_volume || live.starts_with(ROOT) {
        beginnings.push(format!("{}{FORMER_SUFFIX}", live.display()));
    }

    let mut candidates: Vec<PathBuf> = live.parent().into_iter().flat_map(entries).collect();
    for root in in_place::roots(&live)? {
        beginnings.push(format!("{}/{KEPT_SUFFIX}", root.display()));
        candidates.extend(entries(&root));
    }

    candidates.retain(|path| {
        let path = path.to_string_lossy();
        beginnings.iter().any(|beginning| is_numbered(&path, beginning))
    });
    candidates.sort();
    Ok(candidates)
}

pub(in crate::host::projects) async fn find(
    docker: &Docker<'_>,
    names: &BTreeSet<String>,
) -> Result<Vec<KeptCopy>> {
    let mut found = Vec::new();
    for name in names {
        for path in paths(docker, name).await? {
            let bytes = pack::disk_usage(&path);
            found.push(KeptCopy { name: name.clone(), path: path.to_string_lossy().into_owned(), bytes });
        }
    }
    Ok(found)
}

pub(in crate::host::projects) async fn delete_copy(docker: &Docker<'_>, copy: &KeptCopy) -> Result<()> {
    let path = Path::new(&copy.path);
    ensure!(paths(docker, &copy.name).await?.iter().any(|found| found == path), "{} is gone", copy.path);
    delete_path(docker, path).await
}

pub(in crate::host::projects) async fn delete_data(
    docker: &Docker<'_>,
    directory: &Directory,
    name: &str,
) -> Result<()> {
    if let Some(volume) = find_volume(docker, name).await? {
        require_unmounted(docker, Path::new(&volume.mountpoint)).await?;
        docker.delete(&format!("volumes/{name}")).await.with_context(|| format!("{name}: Docker"))?;
        return super::dumps::delete(directory, name);
    }

    // A link leads to the files of an adopted container, which are not the project's.
    let path = Path::new(name);
    let real = path.canonicalize().with_context(|| name.to_owned())?;
    directory.require_inside(path)?;
    ensure!(real.starts_with(directory.path().canonicalize()?), "{name} is outside the project's directory");
    delete_path(docker, &real).await?;
    super::dumps::delete(directory, name)?;

    // The next deployment would otherwise take the files for ones that a container has deleted.
    let mut received = Received::load(directory)?;
    received.replace(path, &received.below(path), &Listing::new());
    received.save(directory)
}

/// Fails if a container in any state mounts the path, or a part of it.
async fn require_unmounted(docker: &Docker<'_>, path: &Path) -> Result<()> {
    for container in docker.containers("all=1").await? {
        let is_inside =
            |source: &str| Path::new(source).canonicalize().is_ok_and(|real| real.starts_with(path));
        if container.mounts.iter().flatten().any(|mount| is_inside(&mount.source)) {
            bail!(
                "the container {} mounts {}: remove that container first",
                container.name(),
                path.display()
            );
        }
    }
    Ok(())
}

async fn delete_path(docker: &Docker<'_>, path: &Path) -> Result<()> {
    let shown = path.display();
    require_unmounted(docker, path).await?;
    ensure!(in_place::roots(path)?.is_empty(), "{shown} is or contains a mount point: delete it yourself");

    let deleted =
        if path.symlink_metadata()?.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    deleted
        .with_context(|| format!("cannot delete {shown}, which may have an immutable file (see `lsattr -R`)"))
}
