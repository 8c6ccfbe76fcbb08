//! Hashes and archives a file or a directory on this machine.

use std::{
    fs::{self, File, Metadata},
    io::{self, Seek as _},
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};

use super::ignore::Ignore;
use crate::{hash::Hasher, protocol::ARCHIVE_ENTRY};

/// The permission bits that are part of a hash: executable by the owner, and readable by others. The others vary with
/// each operator's umask.
const HASHED_MODE: u32 = 0o104;

/// A file, or a directory with its contents.
#[derive(Debug, Clone)]
pub(crate) struct Tree {
    root: PathBuf,
    ignore: Ignore,
}

impl Tree {
    pub(super) fn new(root: PathBuf, ignore: Ignore) -> Self {
        Self { root, ignore }
    }

    /// Returns a hash of `name`, and of the tree's names, contents and modes.
    pub(super) fn hash(&self, name: &str) -> Result<String> {
        let mut hasher = Hasher::new();
        hasher.add(name);

        self.visit(&mut |relative, path, metadata| {
            hasher.add(relative.as_os_str().as_bytes());
            hasher.add((metadata.mode() & HASHED_MODE).to_be_bytes());
            if metadata.is_symlink() {
                hasher.add(fs::read_link(path)?.as_os_str().as_bytes());
            } else if metadata.is_file() {
                hasher.add(metadata.len().to_be_bytes());
                io::copy(&mut File::open(path)?, &mut hasher)?;
            }
            Ok(())
        })?;
        Ok(hasher.finish())
    }

    /// Returns a temporary file with a tar archive. A missing tree becomes an empty directory, as it does in Docker.
    pub(crate) fn archive(&self) -> Result<File> {
        let mut archive = tar::Builder::new(tempfile::tempfile()?);
        archive.follow_symlinks(false);
        archive.sparse(false);

        if self.root.exists() {
            self.visit(&mut |relative, path, _| {
                let name: PathBuf =
                    Path::new(ARCHIVE_ENTRY).components().chain(relative.components()).collect();
                archive.append_path_with_name(path, name)
            })?;
        } else {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(tar::EntryType::Directory);
            header.set_mode(0o755);
            header.set_uid(0);
            header.set_gid(0);
            header.set_size(0);
            archive.append_data(&mut header, ARCHIVE_ENTRY, io::empty())?;
        }

        let mut file = archive.into_inner()?;
        file.rewind()?;
        Ok(file)
    }

    /// Calls `visitor` with the relative path, the full path and the metadata of each entry, in a fixed order. Like
    /// a bind mount, it follows a symbolic link only at the root.
    fn visit(&self, visitor: &mut dyn FnMut(&Path, &Path, &Metadata) -> io::Result<()>) -> Result<()> {
        let root = self.root.canonicalize().with_context(|| self.root.display().to_string())?;
        let mut pending = vec![(PathBuf::new(), root)];
        while let Some((relative, path)) = pending.pop() {
            let failed = || format!("cannot read {}", path.display());
            let metadata = fs::symlink_metadata(&path).with_context(failed)?;
            let is_excluded = self.ignore.excludes(&relative);

            // Sockets and devices mean nothing on another machine.
            let is_portable = metadata.is_file() || metadata.is_dir() || metadata.is_symlink();
            if is_portable && !is_excluded {
                visitor(&relative, &path, &metadata).with_context(failed)?;
            }

            if metadata.is_dir() && (!is_excluded || self.ignore.may_include_below(&relative)) {
                let entries = fs::read_dir(&path).with_context(failed)?;
                let mut names =
                    entries.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
                names.sort();
                pending.extend(names.iter().rev().map(|name| (relative.join(name), path.join(name))));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn excluded_files_and_link_targets_are_neither_hashed_nor_archived() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("context");
        fs::create_dir(&root).unwrap();
        std::os::unix::fs::symlink("../private", root.join("link")).unwrap();
        let tree = Tree::new(root.clone(), Ignore::parse(".env").unwrap());
        let write_and_hash = |name: &str, text: &str| {
            fs::write(root.join(name), text).unwrap();
            tree.hash("").unwrap()
        };

        let first = write_and_hash("app", "1");
        assert_eq!(write_and_hash(".env", "secret"), first);
        assert_eq!(write_and_hash("../private", "secret"), first);
        assert_ne!(write_and_hash("app", "2"), first);

        let archive = io::read_to_string(tree.archive().unwrap()).unwrap();
        assert!(archive.contains("content/app"));
        assert!(!archive.contains("secret"));
    }
}
