//! Replaces the contents of a directory that cannot be renamed, because it is or contains a mount point. Its
//! entries move one by one, and the staging directory and the kept copies are inside it.

use std::{
    collections::BTreeSet,
    fs::{self, DirBuilder, File, Metadata},
    io::ErrorKind,
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, lchown},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use cli_protocol::projects::paths::join;
use nix::unistd::syncfs;

use super::{attributes, reserved::is_reserved};

/// The file in a staging directory that shows that the old entries are out of the way.
const EMPTIED: &str = "emptied";

/// Returns the directories whose entries must be swapped: `live`, and the mount points inside it. The list is
/// empty if `live` itself can be renamed.
pub(super) fn roots(live: &Path) -> Result<Vec<PathBuf>> {
    let table = String::from_utf8_lossy(&fs::read("/proc/self/mounts")?).into_owned();
    let mounts = table.lines().filter_map(|line| Some(line.split(' ').nth(1)?.replace("\\040", " ")));
    let mut roots: BTreeSet<PathBuf> =
        mounts.map(PathBuf::from).filter(|mount| mount.starts_with(live)).collect();

    if !roots.is_empty() {
        roots.insert(live.to_owned());
    }
    Ok(roots.into_iter().collect())
}

/// Returns the paths that a swap renames, relative to `root`. The `holes`, which are mount points, and the
/// directories around them stay where they are.
pub(super) fn movable(root: &Path, holes: &[PathBuf]) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for directory in frame(holes) {
        let entries = match fs::read_dir(root.join(&directory)) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            entries => entries?,
        };

        for entry in entries {
            let name = entry?.file_name();
            let path = directory.join(&name);
            if !is_reserved(&name) && !holes.iter().any(|hole| hole.starts_with(&path)) {
                found.push(path);
            }
        }
    }
    Ok(found)
}

/// Returns the root and the other directories around the holes, each before those inside it.
fn frame(holes: &[PathBuf]) -> BTreeSet<PathBuf> {
    let around = holes.iter().flat_map(|hole| hole.ancestors().skip(1)).chain([Path::new("")]);
    let is_in_hole = |path: &Path| holes.iter().any(|hole| path.starts_with(hole));
    around.filter(|path| !is_in_hole(path)).map(Path::to_owned).collect()
}

/// Gives new data the directories around the holes, so that the swap cannot fail, or follow a link.
pub(super) fn complete_frame(new: &Path, live: &Path, holes: &[PathBuf]) -> Result<()> {
    for directory in frame(holes) {
        // A trailing slash would follow a link.
        let [wanted, present] = [new, live].map(|root| join(root, &directory));
        if let Ok(metadata) = wanted.symlink_metadata() {
            ensure!(metadata.is_dir(), "{} is no directory in the backup", present.display());
        } else {
            fs::create_dir(&wanted)?;
            copy_attributes(&present, &present.metadata()?, &wanted)?;
        }
    }
    Ok(())
}

/// Makes a kept copy fit for a swap. Its directories around the holes have only served to hold its entries.
pub(super) fn restore_frame(copy: &Path, live: &Path, holes: &[PathBuf]) -> Result<()> {
    complete_frame(copy, live, holes)?;
    for directory in frame(holes) {
        let present = join(live, &directory);
        copy_attributes(&present, &present.metadata()?, &join(copy, &directory))?;
    }
    Ok(())
}

/// Moves the entries of `live` to `aside`, and those of `new` to `live`. This can be repeated after an
/// interruption at any point.
pub(super) fn swap(live: &Path, holes: &[PathBuf], new: &Path, aside: &Path) -> Result<()> {
    let disk = File::open(live)?;
    let emptied = new.with_file_name(EMPTIED);
    if !emptied.exists() {
        for directory in frame(holes) {
            DirBuilder::new().recursive(true).mode(0o700).create(aside.join(directory))?;
        }
        move_entries(live, aside, holes)?;
        syncfs(&disk)?;

        File::create(&emptied)?;
        syncfs(&disk)?;
    }

    // The moves change the directories' times.
    let mut directories = Vec::new();
    for directory in frame(holes) {
        directories.push((new.join(&directory).metadata()?, directory));
    }

    move_entries(new, live, holes)?;
    for (metadata, directory) in directories {
        copy_attributes(&new.join(&directory), &metadata, &live.join(&directory))?;
    }
    syncfs(&disk)?;

    fs::rename(new, new.with_file_name("done"))?;
    Ok(syncfs(disk)?)
}

fn move_entries(from: &Path, to: &Path, holes: &[PathBuf]) -> Result<()> {
    for path in movable(from, holes)? {
        fs::rename(from.join(&path), to.join(&path)).with_context(|| path.display().to_string())?;
    }
    Ok(())
}

pub(super) fn copy_attributes(from: &Path, metadata: &Metadata, to: &Path) -> Result<()> {
    lchown(to, Some(metadata.uid()), Some(metadata.gid()))?;
    attributes::clear(to)?;
    attributes::write(to, &attributes::read(attributes::Source::Path(from))?)?;

    fs::set_permissions(to, metadata.permissions())?;
    Ok(File::open(to)?.set_modified(metadata.modified()?)?)
}
