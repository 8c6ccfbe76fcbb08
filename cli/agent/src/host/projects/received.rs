//! The record of the files that this host has received from operators, as far as containers can write to
//! them. A comparison with it shows what the containers have changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use anyhow::Result;
use cli_protocol::projects::{
    listing::{Content, Listing},
    paths::join,
    tree::hash_file,
};
use serde::{Deserialize, Serialize};

use super::directory::Directory;

const FILE: &str = "received.json";

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Received {
    /// The entries, by their absolute paths.
    pub(super) entries: Listing,
    /// The path that the Compose file has for each copied file.
    pub(super) sources: BTreeMap<PathBuf, String>,
}

impl Received {
    pub(super) fn load(directory: &Directory) -> Result<Self> {
        directory.read(FILE)
    }

    pub(super) fn save(&self, directory: &Directory) -> Result<()> {
        directory.write(FILE, self)
    }

    /// Returns the entries at and below `root`, by their relative paths.
    pub(super) fn below(&self, root: &Path) -> Listing {
        let entries = self.entries.range(root.to_owned()..);
        entries
            .map_while(|(path, entry)| Some((path.strip_prefix(root).ok()?.to_owned(), entry.clone())))
            .collect()
    }

    /// Replaces the entries `old` with `new`, whose paths are relative to `root`.
    pub(super) fn replace(&mut self, root: &Path, old: &Listing, new: &Listing) {
        for path in old.keys() {
            self.entries.remove(&join(root, path));
        }
        self.entries.extend(new.iter().map(|(path, entry)| (join(root, path), entry.clone())));
    }

    /// Returns whether a copy is a file whose contents a container has changed. It may then be a database.
    pub(super) fn is_written(&self, copy: &Path) -> bool {
        let Ok(metadata) = copy.symlink_metadata() else { return false };
        if !metadata.is_file() {
            return false;
        }
        if let Some(Content::File { size, hash }) = self.entries.get(copy).map(|entry| &entry.content) {
            return metadata.len() != *size || hash_file(copy).ok().as_ref() != Some(hash);
        }

        // Release 0.5.0 has recorded no hash, but has given the copy's directory a later time than the copy.
        let unpacked = copy.parent().and_then(|directory| directory.metadata().ok()?.modified().ok());
        metadata.modified().ok() > unpacked
    }
}

/// Deletes the copies of the operator's files, except those that `definitions` mention, those in `keep`, and
/// those that a container has written to.
pub(super) fn clean_copies(directory: &Directory, definitions: &str, keep: &BTreeSet<String>) -> Result<()> {
    let mut received = Received::load(directory)?;
    let recorded = received.entries.len();
    for copy in directory.copies() {
        let name = copy.to_string_lossy();
        if definitions.contains(&*name) || keep.contains(&*name) || received.is_written(&copy) {
            continue;
        }

        fs::remove_dir_all(copy.parent().unwrap_or(&copy))?;
        received.entries.remove(&copy);
        received.sources.remove(&copy);
    }
    if received.entries.len() != recorded {
        received.save(directory)?;
    }
    Ok(())
}
