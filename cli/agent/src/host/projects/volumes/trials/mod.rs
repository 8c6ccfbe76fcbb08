//! Loads dumps into new, empty data, in a temporary container without a network. Such a *trial* shows whether
//! a dump works before anything depends on it. A restore then swaps the loaded data in.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `container` | Runs the temporary container |
//! | `definition` | Derives that container from a service, without access to the service's data |
//! | `scratch` | Keeps the files of trials, and deletes them afterwards |

mod container;
mod definition;
mod scratch;

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::Read,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use cli_protocol::projects::{Load, Loader, Parcel, format_size};
use nix::unistd::syncfs;

pub(in crate::host::projects) use self::scratch::sweep;
use self::{container::Purpose, scratch::Scratch};
use super::{
    RESERVE_BYTES, dumps,
    extract::extract,
    free_bytes, in_place, locate,
    staging::{self, NEW},
};
use crate::{
    host::projects::{
        compose::Compose,
        directory::{Directory, entries},
    },
    runtime_api::docker::Docker,
};

/// The directory into which a dump is loaded.
const LOADED: &str = "loaded";
const PARTS: &str = "parts";

/// An unpacked dump, and the empty directory that it is loaded into.
struct Place<'a> {
    load: &'a Load,
    parts: PathBuf,
    data: PathBuf,
}

/// The dumps that a connection has received only to try them, by their paths in the archive.
#[derive(Default)]
pub(in crate::host::projects) struct Samples(BTreeMap<String, (Scratch, PathBuf)>);

impl Samples {
    /// Returns the function that unpacks a dump from a stream.
    pub(in crate::host::projects) async fn begin(
        &mut self,
        docker: &Docker<'_>,
        parcel: &Parcel,
    ) -> Result<impl FnOnce(&mut dyn Read) -> Result<()> + use<>> {
        // The data's own disk is the one that is meant to have room for it. But beside a mount point is
        // another disk, and inside it the service is running.
        let scratch = Scratch::create()?;
        let root = match locate(docker, &parcel.name).await? {
            Some(live) if in_place::roots(&live)?.is_empty() => {
                scratch.extend_to(&staging::existing_parent(&live)?)?
            }
            _ => scratch.path.clone(),
        };
        self.0.insert(parcel.prefix.clone(), (scratch, root.clone()));
        check_room(&root, parcel)?;

        let prefix = PathBuf::from(&parcel.prefix);
        Ok(move |input: &mut dyn Read| {
            let elsewhere = [(dumps::PARTS.into(), root.join(PARTS))].into();
            extract(input, &prefix, &root.join(LOADED), &elsewhere)
        })
    }

    /// Loads the loader's dumps, and then deletes them and the result.
    pub(in crate::host::projects) async fn try_loading(
        &mut self,
        docker: &Docker<'_>,
        compose: Compose,
        loader: &Loader,
    ) -> Result<()> {
        let tried = async {
            let mut places = Vec::new();
            for load in &loader.loads {
                let (_, root) = self.0.get(&load.parcel.prefix).context("the dump was not received")?;
                check_room(root, &load.parcel)?;
                places.push(Place { load, parts: root.join(PARTS), data: root.join(LOADED) });
            }
            container::run(docker, compose, loader, &places, Purpose::Check).await
        };
        let tried = tried.await;

        self.0.retain(|prefix, _| loader.loads.iter().all(|load| load.parcel.prefix != *prefix));
        sweep(docker).await;
        tried.map(drop)
    }
}

/// Keeps a trial from filling the disk of the running service.
fn check_room(directory: &Path, parcel: &Parcel) -> Result<()> {
    let (needed, free) = (parcel.measurement.bytes.saturating_add(RESERVE_BYTES), free_bytes(directory)?);
    ensure!(
        needed <= free,
        "the disk of {} has {} free, but the loaded dump needs {}: make room there",
        directory.parent().unwrap_or(directory).display(),
        format_size(free),
        format_size(needed)
    );
    Ok(())
}

/// Loads the dumps of a restore. Returns whether the loaded data has taken their place in the staging
/// directories.
pub(in crate::host::projects) async fn load_imported(
    docker: &Docker<'_>,
    compose: Compose,
    directory: &Directory,
    loader: &Loader,
) -> Result<bool> {
    let mut places = Vec::new();
    let mut purpose = if loader.keeps_dumps { Purpose::Check } else { Purpose::Restore };
    for load in &loader.loads {
        let name = &load.parcel.name;
        let swaps = staging::swaps_of(docker, directory, name).await?;
        if swaps.len() > 1 {
            // The loaded files would have to be divided among several disks.
            purpose = Purpose::Check;
        }

        let staged = &swaps.first().context("the data has no place")?.staging;
        let data = staged.join(LOADED);
        create_like(&staged.join(NEW), &data)?;
        places.push(Place { load, parts: staging::dump_staging(directory, name).join(NEW), data });
    }

    // A service that keeps its data only in memory leaves the directory empty.
    let is_complete = container::run(docker, compose, loader, &places, purpose).await?
        && places.iter().all(|place| entries(&place.data).next().is_some());
    for Place { parts, data, .. } in &places {
        if is_complete {
            replace_dump(parts, data)?;
        } else {
            fs::remove_dir_all(data)?;
        }
    }
    Ok(is_complete)
}

/// Lets the swap bring the loaded `data` instead of an empty directory and a dump.
fn replace_dump(parts: &Path, data: &Path) -> Result<()> {
    let new = data.with_file_name(NEW);
    fs::remove_dir_all(&new)?;
    fs::rename(data, &new)?;
    entries(parts).try_for_each(fs::remove_file)?;

    syncfs(File::open(parts)?)?;
    Ok(syncfs(File::open(new)?)?)
}

/// Creates an empty directory with the owner and the permissions of another one.
fn create_like(model: &Path, path: &Path) -> Result<()> {
    fs::create_dir_all(path)?;
    in_place::copy_attributes(model, &model.metadata()?, path)
}
