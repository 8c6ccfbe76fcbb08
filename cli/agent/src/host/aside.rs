//! Moves files and directories aside instead of deleting them. A directory on its own disk cannot be renamed,
//! and other programs may use that disk too. Only Weft's entries in it are moved, and the disk stays in use.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};
use cli_protocol::cluster::files;

/// The entries that a member creates in its data directory.
const MEMBER_ENTRIES: [&str; 2] = ["member", "fixtures"];
/// The entries of `/var/lib/weft`, except the member's data directory.
const STATE_ENTRIES: [&str; 4] = ["overlay", "cni", "network", "backups"];
/// The name of the directory in which restored data is kept until it is used.
const STAGED: &str = "weft-restored";

/// The mount points of this host.
pub(super) struct Mounts(Vec<PathBuf>);

impl Mounts {
    pub(super) fn read() -> Result<Self> {
        let table = fs::read("/proc/self/mounts").context("/proc/self/mounts")?;
        Ok(Self(
            String::from_utf8_lossy(&table)
                .lines()
                .filter_map(|line| line.split(' ').nth(1))
                .map(PathBuf::from)
                .collect(),
        ))
    }

    /// Returns whether `dir` is a mount point or a symlink to a directory.
    pub(super) fn must_stay(&self, dir: &Path) -> bool {
        dir.is_dir() && (dir.is_symlink() || dir.canonicalize().is_ok_and(|real| self.0.contains(&real)))
    }

    /// Returns a staging directory on the same file system as the data directory.
    pub(super) fn staging_dir(&self, data: &Path) -> PathBuf {
        if self.must_stay(data) { data.join(STAGED) } else { data.with_file_name(STAGED) }
    }

    /// Moves a member's data aside. Returns the new path, or `None` if there was no data.
    pub(super) fn move_data_aside(&self, data: &Path, stamp: &str) -> Result<Option<PathBuf>> {
        if !has_data(data) {
            return Ok(None);
        }
        if !self.must_stay(data) {
            return put_aside(data, stamp);
        }
        let aside = data.join(format!("until-{stamp}"));
        fs::create_dir(&aside).with_context(|| aside.display().to_string())?;
        for name in MEMBER_ENTRIES.into_iter().filter(|name| data.join(name).exists()) {
            rename(&data.join(name), &aside.join(name))?;
        }
        Ok(Some(aside))
    }

    /// Moves aside the state of all services, which is in the parent of the member's data directory.
    pub(super) fn put_state_aside(&self, data: &Path, stamp: &str) -> Result<()> {
        let state = data.parent().context("the data directory has no parent")?;
        if !self.must_stay(state) && !self.must_stay(data) {
            return put_aside(state, stamp).map(drop);
        }
        self.move_data_aside(data, stamp)?;
        STATE_ENTRIES.into_iter().try_for_each(|name| put_aside(&state.join(name), stamp).map(drop))
    }

    /// Returns the services' state, and everything that [`Self::put_state_aside`] has ever made of it.
    pub(super) fn state_paths(&self, data: &Path) -> Vec<PathBuf> {
        let Some(state) = data.parent() else { return Vec::new() };
        let mut paths = moved_aside(state);
        if !self.must_stay(state) && !self.must_stay(data) {
            paths.push(state.to_owned());
            return paths;
        }

        for entry in STATE_ENTRIES.map(|name| state.join(name)) {
            paths.extend(moved_aside(&entry));
            paths.push(entry);
        }
        paths.extend(moved_aside(data));
        paths.extend(stamped(&data.join("until-"), ""));
        paths.extend([self.staging_dir(data), state.join("restore.db")]);
        paths
    }
}

/// Returns the names that [`put_aside`] has given to `path`.
pub(super) fn moved_aside(path: &Path) -> Vec<PathBuf> {
    stamped(Path::new(&format!("{}.", path.display())), "")
}

/// Returns the existing paths that consist of `beginning`, a timestamp and `end`.
pub(super) fn stamped(beginning: &Path, end: &str) -> Vec<PathBuf> {
    let is_match = |path: &PathBuf| {
        let stamp = path.to_str().and_then(|path| path.strip_prefix(beginning.to_str()?)?.strip_suffix(end));
        stamp.is_some_and(files::is_stamp)
    };
    let entries = beginning.parent().into_iter().flat_map(fs::read_dir).flatten().flatten();
    entries.map(|entry| entry.path()).filter(is_match).collect()
}

/// Appends `stamp` to the name of a file or directory. Returns the new path, or `None` if `path` does not
/// exist.
pub(super) fn put_aside(path: &Path, stamp: &str) -> Result<Option<PathBuf>> {
    if path.symlink_metadata().is_err() {
        return Ok(None);
    }
    let aside = PathBuf::from(format!("{}.{stamp}", path.display()));
    rename(path, &aside).map(|()| Some(aside))
}

pub(super) fn rename(from: &Path, to: &Path) -> Result<()> {
    fs::rename(from, to).with_context(|| format!("cannot rename {} to {}", from.display(), to.display()))
}

/// Returns whether a member has used this data directory. Entries such as `lost+found` do not count.
pub(super) fn has_data(data: &Path) -> bool {
    MEMBER_ENTRIES.iter().any(|name| data.join(name).symlink_metadata().is_ok())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    #[test]
    fn state_paths_cover_all_data_and_nothing_else_on_a_shared_disk() {
        for mount in ["none", "weft", "weft/store"] {
            let dir = tempfile::tempdir().unwrap();
            let root = dir.path().canonicalize().unwrap();
            let others = [root.join(mount).join("other"), root.join("weft.backup"), root.join("weftlike")];
            for path in others.iter().chain(&[root.join("weft/store/member"), root.join("weft/overlay")]) {
                fs::create_dir_all(path).unwrap();
            }
            let data = root.join("weft/store");
            let secrets = [data.join("member/log"), root.join("weft/overlay/key")]
                .map(|path| fs::File::create(path).unwrap());

            let mounts = Mounts(vec![root.join(mount)]);
            mounts.put_state_aside(&data, "2027-01-01-120000").unwrap();
            for path in mounts.state_paths(&data).iter().filter(|path| path.exists()) {
                fs::remove_dir_all(path).unwrap();
            }

            assert!(others.iter().all(|path| path.exists()), "{mount}");
            assert!(secrets.iter().all(|file| file.metadata().unwrap().nlink() == 0), "{mount}");
        }
    }

    #[test]
    fn data_stays_on_its_disk_and_other_files_stay_in_place() {
        for (mount, data, member, other) in [
            ("none", "weft/store", "weft.1/store/member", "weft.1/other"),
            ("none", "weft/link", "weft/link/until-1/member", "weft/store/other"),
            ("weft", "weft/store", "weft/store.1/member", "weft/other"),
            ("weft/store", "weft/store", "weft/store/until-1/member", "weft/store/other"),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let root = dir.path().canonicalize().unwrap();
            for path in ["weft/store/other", "weft/other", "weft/overlay"] {
                fs::create_dir_all(root.join(path)).unwrap();
            }
            std::os::unix::fs::symlink("store", root.join("weft/link")).unwrap();
            let data = root.join(data);
            assert!(!has_data(&data));
            fs::create_dir(data.join("member")).unwrap();
            Mounts(vec![root.join(mount)]).put_state_aside(&data, "1").unwrap();
            assert!(root.join(member).exists() && root.join(other).exists(), "{member}");
            assert!(!has_data(&data) && !root.join("weft/overlay").exists(), "{member}");
        }
    }
}
