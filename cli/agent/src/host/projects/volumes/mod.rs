//! Copies a project's data out of this host, and replaces it. The data is named as in the ledger: by the name
//! of its volume, or by its path.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `pack`, `extract` | Convert between files and a section of an archive |
//! | `sparse` | Writes a file with holes |
//! | `attributes` | Converts between extended attributes and their records |
//! | [`dumps`] | Runs the commands that write and read a dump |
//! | [`trials`] | Loads dumps in a temporary container |
//! | [`staging`] | Keeps new data beside the old until all of it is complete |
//! | `in_place` | Swaps data that is or contains a mount point |
//! | [`kept`] | Finds and deletes replaced and unused data |
//! | [`replaced`] | Brings back the data that the last restore has replaced |
//! | `reserved` | Names the staging directories and the kept copies |
//! | [`saving`] | Saves the parts of a backup that do not pass through the command |
//! | [`snapshots`] | Reads the snapshots of scheduled backups |

mod attributes;
pub(super) mod dumps;
mod extract;
mod in_place;
pub(super) mod kept;
mod pack;
pub(super) mod replaced;
mod reserved;
pub(super) mod saving;
pub(super) mod snapshots;
mod sparse;
pub(super) mod staging;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests;
pub(super) mod trials;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io::{self, BufReader, BufWriter, Seek as _},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, bail, ensure};
use cli_protocol::projects::{
    CopyMode, Measurement, Parcel, ROOT, release::Data, requests::CheckUnused, stream::Chunks,
};
use tokio::task::spawn_blocking;

use super::{directory::transfer_file, survey::Volume};
use crate::runtime_api::docker::Docker;

const BUFFER_BYTES: usize = 256 << 10;
/// The disk space that a copy leaves to the running services.
const RESERVE_BYTES: u64 = 256_000_000;

/// Archives of data whose writers may run again, by the data's names.
#[derive(Default)]
pub(super) struct Spool(BTreeMap<String, File>);

async fn find_volume(docker: &Docker<'_>, name: &str) -> Result<Option<Volume>> {
    if name.starts_with('/') {
        return Ok(None);
    }

    let is_valid = name.chars().all(|letter| letter.is_ascii_alphanumeric() || "_.-".contains(letter));
    ensure!(is_valid && name.starts_with(char::is_alphanumeric), "{name:?} is not the name of a volume");
    docker.get_if_exists(&format!("volumes/{name}")).await
}

/// Returns the real path of data, or `None` for a volume that does not exist. A path is returned even if it
/// is missing.
async fn locate(docker: &Docker<'_>, name: &str) -> Result<Option<PathBuf>> {
    let path = match find_volume(docker, name).await? {
        None if name.starts_with('/') => name.to_owned(),
        None => return Ok(None),
        Some(volume) if volume.is_plain_directory() => volume.mountpoint,
        Some(volume) => match volume.data() {
            Some(Data::Path(path)) => path,
            _ => bail!(
                "the volume {name} is not a directory of its host: copy it with the tools of its driver"
            ),
        },
    };
    Ok(Some(Path::new(&path).canonicalize().unwrap_or_else(|_| path.into())))
}

/// Works like [`locate`] for data that must exist.
async fn require(docker: &Docker<'_>, name: &str) -> Result<PathBuf> {
    locate(docker, name).await?.with_context(|| format!("{name} is gone"))
}

fn free_bytes(path: &Path) -> Result<u64> {
    let disk = rustix::fs::statvfs(path).with_context(|| path.display().to_string())?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}

pub(super) async fn measure(
    docker: &Docker<'_>,
    names: &BTreeSet<String>,
) -> Result<BTreeMap<String, Measurement>> {
    let mut found = BTreeMap::new();
    for name in names {
        let Some(path) = locate(docker, name).await?.filter(|path| path.exists()) else { continue };
        let mut labels =
            find_volume(docker, name).await?.and_then(|volume| volume.labels).unwrap_or_default();
        // Another version of Compose may compute another hash, and would then offer to delete the volume.
        labels.remove("com.docker.compose.config-hash");
        let bytes = spawn_blocking(move || pack::disk_usage(&path)).await?;
        found.insert(name.clone(), Measurement { bytes, labels });
    }
    Ok(found)
}

/// Returns whether data is or contains a mount point.
pub(super) async fn is_mounted(docker: &Docker<'_>, name: &str) -> Result<bool> {
    let Some(live) = locate(docker, name).await? else { return Ok(false) };
    Ok(!in_place::roots(&live)?.is_empty())
}

/// Fails if a running container of any project mounts the data, or a part of it.
pub(super) async fn check_unused(docker: &Docker<'_>, call: &CheckUnused) -> Result<()> {
    let mut running = docker.containers("").await?;
    running.retain(|container| !call.except.iter().any(|id| id == container.id.as_str()));

    for name in &call.names {
        let Some(root) = locate(docker, name).await? else { continue };
        for container in &running {
            let mut mounts =
                container.mounts.iter().flatten().filter(|mount| mount.is_writable || !call.allows_readers);
            let is_inside =
                |source: &str| Path::new(source).canonicalize().is_ok_and(|source| source.starts_with(&root));
            ensure!(
                !mounts.any(|mount| mount.name == *name || is_inside(&mount.source)),
                "the container {} is using {name}: stop it, or wait until it has ended",
                container.name()
            );
        }
    }
    Ok(())
}

impl Spool {
    /// Returns `false` if the archives would take more than half of the free disk space.
    pub(super) async fn fill(&mut self, docker: &Docker<'_>, parcels: &[Parcel]) -> Result<bool> {
        let bytes: u64 = parcels.iter().map(|parcel| parcel.measurement.bytes).sum();
        if bytes + RESERVE_BYTES > free_bytes(Path::new(ROOT))? / 2 {
            return Ok(false);
        }

        for Parcel { name, prefix, .. } in parcels {
            let root = require(docker, name).await?;
            let prefix = PathBuf::from(prefix);
            let packed = spawn_blocking(move || {
                let mut file = BufWriter::with_capacity(BUFFER_BYTES, transfer_file()?);
                pack::pack(&root, &prefix, CopyMode::Offline, &mut file)?;
                anyhow::Ok(file.into_inner()?)
            });
            self.0.insert(name.clone(), packed.await??);
        }
        Ok(true)
    }

    /// Begins a stream from the spooled archive, or else from the data itself.
    pub(super) async fn export(&mut self, docker: &Docker<'_>, parcel: &Parcel) -> Result<Chunks> {
        let Parcel { name, prefix, mode, .. } = parcel.clone();
        if let Some(mut file) = self.0.remove(&name) {
            file.rewind()?;
            let mut file = BufReader::with_capacity(BUFFER_BYTES, file);
            return Ok(Chunks::spawn(move |out| Ok(io::copy(&mut file, out).map(drop)?)));
        }

        let root = require(docker, &name).await?;
        Ok(Chunks::spawn(move |out| pack::pack(&root, Path::new(&prefix), mode, out)))
    }
}
