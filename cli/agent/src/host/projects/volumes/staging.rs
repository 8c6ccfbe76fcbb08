//! Unpacks new data beside the data that it replaces, and then swaps all of it.
//!
//! A journal names each staging directory before it exists. After an interruption, [`settle`] completes a
//! swap that was committed, and deletes one that was not.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    fs::{self, DirBuilder, File},
    io::{ErrorKind, Read},
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, bail, ensure};
use cli_protocol::projects::{
    CopyMode, Parcel, format_size, hash, is_copy,
    listing::Content,
    requests::{CheckUnused, CommitData},
    tree::{self, Tree},
};
use nix::unistd::syncfs;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{
    RESERVE_BYTES, check_unused, dumps,
    extract::{Elsewhere, extract},
    free_bytes, in_place, locate, replaced, require, reserved,
};
use crate::{
    host::projects::{directory::Directory, received::Received},
    runtime_api::docker::Docker,
};

const FILE: &str = "staging.json";
/// The entries of a staging directory.
pub(super) const NEW: &str = "new";
const OLD: &str = "old";

#[derive(Default, Serialize, Deserialize)]
struct Journal {
    is_committed: bool,
    swaps: Vec<Swap>,
    /// The swaps of the data's [dumps], which are never kept. Restored files replace a dump with none.
    #[serde(default)]
    dumps: Vec<Swap>,
    created_volumes: Vec<String>,
    /// See [`CommitData::restore_s`].
    #[serde(default)]
    restore_s: Option<i64>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Swap {
    pub(super) live: PathBuf,
    pub(super) staging: PathBuf,
    /// Whether the data is a path outside the project's directory, which may not be the project's alone.
    pub(super) is_foreign: bool,
    pub(super) kept_as: Option<PathBuf>,
    /// For a swap [in place](in_place), the mount points inside `live`, which have swaps of their own.
    #[serde(default)]
    pub(super) holes: Option<Vec<PathBuf>>,
    /// The old copy that is the new data. It stays where it is until the commit, because a staging directory
    /// is deleted after an interruption.
    #[serde(default)]
    pub(super) returning: Option<PathBuf>,
}

/// Returns the innermost directory around a path that exists.
pub(super) fn existing_parent(path: &Path) -> Result<PathBuf> {
    let parent = path.ancestors().skip(1).find_map(|parent| parent.canonicalize().ok());
    parent.with_context(|| format!("{} cannot be replaced", path.display()))
}

pub(in crate::host::projects) async fn check_room(docker: &Docker<'_>, parcels: &[Parcel]) -> Result<()> {
    let new_volume = Path::new(&docker.data_root().await?).join("volumes").join(NEW);

    let mut needs = BTreeMap::new();
    for Parcel { name, measurement, .. } in parcels {
        let live = locate(docker, name).await?.unwrap_or_else(|| new_volume.clone());
        let mut places = in_place::roots(&live)?;
        if let Some(file) = places.iter().find(|root| !root.is_dir()) {
            bail!("{} is a mounted file, which cannot be replaced: unmount it", file.display());
        }
        if places.is_empty() {
            places.push(existing_parent(&live)?);
        }

        // It is not known how data is divided among several disks. If one fills up, the unpacking fails.
        let mut disks = BTreeMap::new();
        for place in &places {
            disks.insert(place.metadata()?.dev(), free_bytes(place)?);
        }
        let free = disks.values().fold(0, |sum: u64, free| sum.saturating_add(*free));

        let needed: &mut u64 = needs.entry(places[0].metadata()?.dev()).or_default();
        *needed = needed.saturating_add(measurement.bytes);
        let needed = needed.saturating_add(RESERVE_BYTES.min(*needed / 10));
        ensure!(
            needed <= free,
            "the disk of {} has {} free, but the data needs {}: make room there. `cli volume list` shows the \
             old copies",
            places[0].display(),
            format_size(free),
            format_size(needed)
        );
    }
    Ok(())
}

/// Creates a staging directory, and returns the function that fills it from a stream.
pub(in crate::host::projects) async fn begin(
    docker: &Docker<'_>,
    directory: &Directory,
    parcel: &Parcel,
) -> Result<impl FnOnce(&mut dyn Read) -> Result<()> + use<>> {
    let Staged { prefix, swaps, dump } = stage(docker, directory, parcel).await?;
    Ok(move |input: &mut dyn Read| fill(input, Path::new(&prefix), &swaps, dump.as_ref()))
}

/// The empty staging directories of a parcel.
pub(super) struct Staged {
    pub(super) prefix: String,
    pub(super) swaps: Vec<Swap>,
    pub(super) dump: Option<Swap>,
}

pub(super) async fn stage(docker: &Docker<'_>, directory: &Directory, parcel: &Parcel) -> Result<Staged> {
    let Parcel { name, prefix, measurement, mode } = parcel.clone();
    if locate(docker, &name).await?.is_none() {
        let mut journal: Journal = directory.read(FILE)?;
        journal.created_volumes.push(name.clone());
        directory.write(FILE, &journal)?;
        docker.post("volumes/create", Some(&json!({"Name": name, "Labels": measurement.labels}))).await?;
    }

    let swaps = swaps_of(docker, directory, &name).await?;
    let dump = prepare_all(docker, directory, &name, mode, &swaps).await?;
    Ok(Staged { prefix, swaps, dump })
}

/// Adds the swaps of some data to the journal, and creates their staging directories. Returns the swap of the
/// dump that the data gets.
pub(super) async fn prepare_all(
    docker: &Docker<'_>,
    directory: &Directory,
    name: &str,
    mode: CopyMode,
    swaps: &[Swap],
) -> Result<Option<Swap>> {
    if swaps.iter().any(|swap| swap.holes.is_some()) {
        // A container that could change the staging directory could redirect our writes to any path.
        let writers = CheckUnused { names: vec![name.to_owned()], allows_readers: true, except: Vec::new() };
        check_unused(docker, &writers).await?;
    }
    let mut dump = plan_dump(directory, name, mode)?;
    let mut journal: Journal = directory.read(FILE)?;
    journal.swaps.extend(swaps.iter().cloned());
    journal.dumps.extend(dump.clone());
    directory.write(FILE, &journal)?;

    swaps.iter().chain(&dump).try_for_each(Swap::prepare)?;
    if let Some(outdated) = dump.take_if(|_| mode != CopyMode::Dump) {
        fs::create_dir(outdated.staging.join(NEW))?;
        File::open(&outdated.staging)?.sync_all()?;
    }
    Ok(dump)
}

/// Returns the swaps that replace some data. See [`plan_swaps`].
pub(super) async fn swaps_of(docker: &Docker<'_>, directory: &Directory, name: &str) -> Result<Vec<Swap>> {
    let live = require(docker, name).await?;
    let is_foreign = name.starts_with('/') && !Path::new(name).starts_with(directory.path());
    plan_swaps(&live, &hash::of_json(&json!([directory.project(), name])), is_foreign)
}

/// Returns the staging directory of the data's dump.
pub(super) fn dump_staging(directory: &Directory, name: &str) -> PathBuf {
    dumps::path(directory, name).with_extension("staging")
}

/// Returns the swap of the data's dump, if it has one or gets one.
fn plan_dump(directory: &Directory, name: &str, mode: CopyMode) -> Result<Option<Swap>> {
    if mode != CopyMode::Dump && dumps::state(directory, name).is_none() {
        return Ok(None);
    }

    let live = dumps::path(directory, name);
    directory.create_parent(&live)?;
    let staging = dump_staging(directory, name);
    Ok(Some(Swap { live, staging, ..Swap::default() }))
}

/// Returns the swap of some data, followed by those of the disks that are mounted inside it.
pub(super) fn plan_swaps(live: &Path, id: &str, is_foreign: bool) -> Result<Vec<Swap>> {
    let roots = in_place::roots(live)?;
    if roots.is_empty() {
        let staging = existing_parent(live)?.join(format!(".weft-{id}"));
        return Ok(vec![Swap { live: live.to_owned(), staging, is_foreign, ..Swap::default() }]);
    }

    let swap = |root: &PathBuf| {
        let inner = roots.iter().filter(|other| *other != root);
        let holes = inner.filter_map(|other| Some(other.strip_prefix(root).ok()?.to_owned())).collect();
        let staging = root.join(format!("{}{id}", reserved::STAGING_PREFIX));
        Swap { live: root.clone(), staging, is_foreign, holes: Some(holes), ..Swap::default() }
    };
    Ok(roots.iter().map(swap).collect())
}

/// Unpacks a section into the staging directories of its swaps.
pub(super) fn fill(input: &mut dyn Read, prefix: &Path, swaps: &[Swap], dump: Option<&Swap>) -> Result<()> {
    fill_with(swaps, dump, |root, elsewhere| extract(input, prefix, root, elsewhere))
}

/// Works like [`fill`] with a function that creates the new data, as [`extract`] does.
pub(super) fn fill_with(
    swaps: &[Swap],
    dump: Option<&Swap>,
    create: impl FnOnce(&Path, &Elsewhere) -> Result<()>,
) -> Result<()> {
    let (outer, inner) = swaps.split_first().context("the data has no place")?;
    let mut elsewhere = Elsewhere::new();
    for swap in inner {
        elsewhere.insert(swap.live.strip_prefix(&outer.live)?.to_owned(), swap.staging.join(NEW));
    }
    elsewhere.extend(dump.map(|dump| (dumps::PARTS.into(), dump.staging.join(NEW))));
    let swaps: Vec<&Swap> = swaps.iter().chain(dump).collect();

    // A write error is reported only to those who had the disk open at the time.
    let disks = swaps.iter().map(|swap| File::open(&swap.staging)).collect::<Result<Vec<_>, _>>()?;
    create(&outer.staging.join(NEW), &elsewhere)?;
    if let Some(dump) = dump {
        dumps::parts(&dump.staging.join(NEW))?;
    }
    for (swap, disk) in swaps.iter().zip(disks) {
        if let Some(holes) = &swap.holes {
            in_place::complete_frame(&swap.staging.join(NEW), &swap.live, holes)?;
        }
        syncfs(disk)?;
    }
    Ok(())
}

/// Fails if the file system would refuse the swap, which could not be given up once it has begun.
///
/// Nothing can replace a directory that has contents, but the kernel says so only after its other checks.
pub(super) fn check_renamable(live: &Path, staging: &Path) -> Result<()> {
    let obstacle = staging.join(OLD);
    fs::create_dir(&obstacle)?;
    let Err(error) = fs::rename(live, staging) else {
        // A FUSE file system may break that rule. The data must not stay at a path that is deleted next.
        return fs::rename(staging, live).and_then(|()| fs::create_dir(staging)).map_err(Into::into);
    };
    fs::remove_dir(obstacle)?;

    let harmless = [
        ErrorKind::NotFound,
        ErrorKind::DirectoryNotEmpty,
        ErrorKind::AlreadyExists,
        ErrorKind::IsADirectory,
    ];
    if harmless.contains(&error.kind()) {
        return Ok(());
    }
    Err(error).with_context(|| cannot_replace(live))
}

fn cannot_replace(live: &Path) -> String {
    format!(
        "cannot replace {}, which must be neither immutable (see `lsattr -d`) nor read-only",
        live.display()
    )
}

fn delete_staging(staging: &Path) -> Result<()> {
    if !staging.exists() {
        return Ok(());
    }
    fs::remove_dir_all(staging).with_context(|| {
        format!(
            "cannot delete the unneeded {}, which may have an immutable file (see `lsattr -R`)",
            staging.display()
        )
    })
}

/// Swaps all staged data in. Returns the paths at which previous data is kept. [`settle`] deletes the rest of
/// it.
pub(in crate::host::projects) fn commit(directory: &Directory, call: &CommitData) -> Result<Vec<String>> {
    let mut journal: Journal = directory.read(FILE)?;
    let mut kept = Vec::new();
    for swap in &mut journal.swaps {
        let mut has_contents = swap.has_contents()?;
        if is_copy(&swap.live) {
            // A file that no container has written to is only the operator's version.
            has_contents &= Received::load(directory)?.is_written(&swap.live);
            mark_written(directory, swap)?;
        }

        if has_contents && (call.keeps_previous || swap.is_foreign) {
            swap.kept_as = reserved::free_path(&swap.live, swap.holes.is_some());
            kept.extend(swap.kept_as.iter().map(|path| path.display().to_string()));
        }
    }

    journal.is_committed = true;
    journal.restore_s = call.restore_s;
    directory.write(FILE, &journal)?;
    complete_all(directory, &journal)?;
    Ok(kept)
}

fn complete_all(directory: &Directory, journal: &Journal) -> Result<()> {
    for swap in journal.swaps.iter().chain(&journal.dumps) {
        swap.complete().with_context(|| cannot_replace(&swap.live))?;
    }
    replaced::record(directory, journal.restore_s, &journal.swaps)
}

/// Makes a file count as data on a host that has never received the operator's version of it.
fn mark_written(directory: &Directory, swap: &Swap) -> Result<()> {
    let new = swap.returning.clone().unwrap_or_else(|| swap.staging.join(NEW));
    let mut entry = tree::entry(&new, &new.symlink_metadata()?)?;
    entry.content = Content::File { size: 0, hash: String::new() };

    let mut received = Received::load(directory)?;
    received.entries.entry(swap.live.clone()).or_insert(entry);
    received.save(directory)
}

/// Completes or discards what the journal has.
pub(in crate::host::projects) async fn settle(
    docker: &Docker<'_>,
    directory: &Directory,
    warnings: &RefCell<Vec<String>>,
) -> Result<()> {
    let journal: Journal = directory.read(FILE)?;
    if journal.is_committed {
        complete_all(directory, &journal)?;
    }

    // What is left only takes disk space, so it must not block the project's other commands.
    for swap in journal.swaps.iter().chain(&journal.dumps) {
        if let Err(error) = delete_staging(&swap.staging) {
            warnings.borrow_mut().push(format!("{error:#}"));
        }
    }
    if !journal.is_committed {
        for name in &journal.created_volumes {
            // An empty volume would pass for the project's data. Someone else may have filled it since a
            // power cut.
            if locate(docker, name).await?.is_some_and(|path| Tree::new(path).is_empty()) {
                let _ = docker.delete(&format!("volumes/{name}")).await;
            }
        }
    }
    directory.delete(FILE)
}

impl Swap {
    /// Creates an empty staging directory, and checks that the swap will be possible.
    pub(super) fn prepare(&self) -> Result<()> {
        let Self { live, staging, .. } = self;
        delete_staging(staging)?;
        DirBuilder::new().mode(0o700).create(staging).with_context(|| staging.display().to_string())?;

        let renamed = match &self.holes {
            Some(holes) => in_place::movable(live, holes)?.iter().map(|path| live.join(path)).collect(),
            None => vec![live.clone()],
        };
        renamed.iter().try_for_each(|path| check_renamable(path, staging))?;

        // The files must not inherit an ACL that they did not have.
        let _ = rustix::fs::removexattr(staging, "system.posix_acl_default");
        Ok(())
    }

    fn has_contents(&self) -> Result<bool> {
        match &self.holes {
            Some(holes) => Ok(!in_place::movable(&self.live, holes)?.is_empty()),
            None => Ok(!Tree::new(self.live.clone()).is_empty()),
        }
    }

    /// Puts the new data in its place. This can be repeated after an interruption at any point.
    pub(super) fn complete(&self) -> Result<()> {
        let new = self.staging.join(NEW);
        if let Some(copy) = self.returning.as_ref().filter(|copy| copy.exists()) {
            fs::rename(copy, &new)?;
        }
        if !new.exists() {
            return Ok(());
        }

        let aside = self.kept_as.clone().unwrap_or_else(|| self.staging.join(OLD));
        if let Some(holes) = &self.holes {
            return in_place::swap(&self.live, holes, &new, &aside);
        }

        let parent = self.live.parent().context("the path has no directory")?;
        fs::create_dir_all(parent)?;
        // After an interruption, Docker may have created an empty directory, which the next rename replaces.
        if self.live.exists() && !aside.exists() {
            fs::rename(&self.live, aside)?;
        }

        fs::rename(new, &self.live)?;
        Ok(syncfs(File::open(parent)?)?)
    }
}
