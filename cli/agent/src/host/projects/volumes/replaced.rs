//! Records the old copies that the last restore has kept, and brings them back for
//! `cli volume restore --undo`.

use std::{collections::BTreeMap, path::PathBuf};

use anyhow::{Result, ensure};
use cli_protocol::projects::{CopyMode, requests::ImportReplaced};
use serde::{Deserialize, Serialize};

use super::{
    in_place,
    staging::{self, Swap},
};
use crate::{host::projects::directory::Directory, runtime_api::docker::Docker};

const FILE: &str = "replaced.json";

#[derive(Default, Serialize, Deserialize)]
struct Replaced {
    /// The time of the restore.
    restore_s: i64,
    /// The old copies, by the real paths of their data. Empty data has none.
    copies: BTreeMap<PathBuf, Option<PathBuf>>,
}

/// Records completed swaps, which may be those of a restore. This can be repeated.
pub(super) fn record(directory: &Directory, restore_s: Option<i64>, swaps: &[Swap]) -> Result<()> {
    if swaps.is_empty() {
        return Ok(());
    }

    let mut replaced: Replaced = directory.read(FILE)?;
    if let Some(restore_s) = restore_s {
        if replaced.restore_s != restore_s {
            replaced = Replaced { restore_s, copies: BTreeMap::new() };
        }
        // A repeated restore replaces only what its first attempt has left.
        for swap in swaps {
            replaced.copies.entry(swap.live.clone()).or_insert_with(|| swap.kept_as.clone());
        }
    } else {
        // The name of a deleted copy may now belong to another one.
        replaced.copies.retain(|live, _| swaps.iter().all(|swap| swap.live != *live));
    }

    if replaced.copies.is_empty() { directory.delete(FILE) } else { directory.write(FILE, &replaced) }
}

pub(in crate::host::projects) async fn import(
    docker: &Docker<'_>,
    directory: &Directory,
    call: &ImportReplaced,
) -> Result<bool> {
    let swaps = staging::swaps_of(docker, directory, &call.name).await?;
    let Some(swaps) = with_old_copies(directory, call.restore_s, swaps)? else { return Ok(false) };
    staging::prepare_all(docker, directory, &call.name, CopyMode::Offline, &swaps).await?;
    swaps.iter().try_for_each(prepare_copy).map(|()| true)
}

/// Returns the swaps that bring the old copies back, unless this restore is not the last swap of the data.
fn with_old_copies(directory: &Directory, restore_s: i64, swaps: Vec<Swap>) -> Result<Option<Vec<Swap>>> {
    let replaced: Replaced = directory.read(FILE)?;
    if replaced.restore_s != restore_s {
        return Ok(None);
    }

    let mut returning = Vec::new();
    for swap in swaps {
        let Some(copy) = replaced.copies.get(&swap.live) else { return Ok(None) };
        if copy.is_some() {
            returning.push(Swap { returning: copy.clone(), ..swap });
        }
    }
    Ok(Some(returning))
}

/// Fails if the swap, which cannot be given up once it has begun, could not bring its old copy back.
fn prepare_copy(swap: &Swap) -> Result<()> {
    let Some(copy) = &swap.returning else { return Ok(()) };
    let shown = copy.display();
    ensure!(copy.exists() && !copy.is_symlink(), "the old copy {shown} has been deleted");
    ensure!(copy.parent() == swap.staging.parent(), "the old copy {shown} is on another disk than the data");

    staging::check_renamable(copy, &swap.staging)?;
    swap.holes.as_ref().map_or(Ok(()), |holes| in_place::restore_frame(copy, &swap.live, holes))
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        os::unix::fs::{MetadataExt as _, PermissionsExt as _},
        path::Path,
    };

    use anyhow::Context as _;

    use super::{
        super::{reserved, staging::NEW},
        *,
    };

    /// Returns the swap of `live` as a whole, or of its entries.
    fn swap_of(live: &Path, is_in_place: bool) -> Swap {
        let parent = if is_in_place { live.to_owned() } else { live.with_file_name("") };
        let staging = parent.join(format!("{}1", reserved::STAGING_PREFIX));
        Swap { live: live.to_owned(), staging, holes: is_in_place.then(Vec::new), ..Swap::default() }
    }

    fn commit(directory: &Directory, mut swap: Swap, restore_s: Option<i64>) -> Result<()> {
        swap.kept_as = reserved::free_path(&swap.live, swap.holes.is_some());
        // The next command repeats a swap whose journal is still there.
        for _ in 0..2 {
            swap.complete()?;
            record(directory, restore_s, std::slice::from_ref(&swap))?;
        }
        Ok(fs::remove_dir_all(&swap.staging)?)
    }

    fn restore(directory: &Directory, swap: Swap, restore_s: Option<i64>, rows: &str) -> Result<()> {
        swap.prepare()?;
        let new = swap.staging.join(NEW);
        fs::create_dir(&new)?;
        fs::write(new.join("table"), rows)?;
        fs::set_permissions(&new, fs::Permissions::from_mode(0o750))?;
        commit(directory, swap, restore_s)
    }

    fn undo(directory: &Directory, swap: Swap, restore_s: i64) -> Result<()> {
        let swaps = with_old_copies(directory, restore_s, vec![swap])?;
        let swap = swaps.context("it is not the last swap")?.remove(0);
        swap.prepare()?;
        prepare_copy(&swap)?;
        commit(directory, swap, None)
    }

    #[test]
    fn undo_returns_once_to_the_data_from_before_the_first_attempt() -> Result<()> {
        for is_in_place in [false, true] {
            let root = tempfile::tempdir()?;
            let (directory, live) = (Directory::at(root.path().to_owned()), root.path().join("live"));
            let swap = || swap_of(&live, is_in_place);
            fs::create_dir(&live)?;

            for (restore_s, rows) in [(1, "working"), (2, "partial"), (2, "restored")] {
                restore(&directory, swap(), Some(restore_s), rows)?;
            }
            assert!(undo(&directory, swap(), 1).is_err());

            undo(&directory, swap(), 2)?;
            assert_eq!(fs::read_to_string(live.join("table"))?, "working");
            assert_eq!(live.metadata()?.mode() & 0o777, 0o750);
            assert!(undo(&directory, swap(), 2).is_err());
        }
        Ok(())
    }

    #[test]
    fn copy_that_was_deleted_is_not_mistaken_for_a_later_one() -> Result<()> {
        let root = tempfile::tempdir()?;
        let (directory, live) = (Directory::at(root.path().to_owned()), root.path().join("live"));
        let swap = || swap_of(&live, false);
        let error = || undo(&directory, swap(), 1).err().map_or_default(|error| error.to_string());
        fs::create_dir(&live)?;

        restore(&directory, swap(), Some(1), "restored")?;
        fs::remove_dir(root.path().join("live.weft-old1"))?;
        assert!(error().ends_with("has been deleted"));

        restore(&directory, swap(), None, "moved")?;
        assert_eq!(error(), "it is not the last swap");
        Ok(())
    }
}
