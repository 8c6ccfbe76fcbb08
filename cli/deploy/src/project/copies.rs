//! Names the copies of the operator's files. A name has the hash of the contents, and that of the owners and
//! modes, so every change that a container can observe updates its service.

use std::collections::BTreeMap;

use anyhow::Result;
use cli_protocol::projects::{
    ARCHIVE_ENTRY, FILES, project_dir,
    tree::{Hashes, Tree},
};

use super::{existing::Existing, source::Source};

/// A file or directory to be copied to a host.
#[derive(Debug, Clone)]
pub(crate) struct Upload {
    pub(crate) tree: Tree,
    /// The path as the Compose file has it.
    pub(crate) shown: String,
}

/// Uploads by their paths on the host.
pub(crate) type Uploads = BTreeMap<String, Upload>;

#[derive(Clone, Copy)]
pub(super) struct Copies<'a> {
    pub(super) source: &'a Source,
    pub(super) existing: &'a Existing,
    pub(super) hashes: &'a Hashes,
}

impl Copies<'_> {
    pub(super) fn upload(self, tree: Tree) -> Upload {
        Upload { shown: self.source.mirror.display(tree.root()), tree }
    }

    /// Returns the beginning of the paths of all copies with these contents.
    fn prefix(self, upload: &Upload) -> Result<String> {
        Ok(format!(
            "{}/{FILES}/{}",
            project_dir(&self.source.name),
            self.hashes.of(&upload.tree, &upload.shown)?
        ))
    }

    /// Returns the path of a copy that is exactly like the operator's files.
    pub(super) fn exact(self, upload: &Upload) -> Result<String> {
        let Existing { copies, written, replaced, .. } = self.existing;
        let is_modified = |path: &String| written.contains_key(path) || replaced.contains(path);
        let (prefix, attributes) = (self.prefix(upload)?, upload.tree.hash_attributes()?);

        let mut path = format!("{prefix}-{attributes}/{ARCHIVE_ENTRY}");
        let mut number = 1;
        while is_modified(&path) {
            number += 1;
            path = format!("{prefix}-{attributes}-{number}/{ARCHIVE_ENTRY}");
        }

        // Release 0.7.0 has kept deploying replicas with the short names of older copies. Such a copy stays
        // in use for as long as it is right, because another path would replace them.
        let short = format!("{prefix}/{ARCHIVE_ENTRY}");
        let is_right = copies.get(&short) == Some(&Some(attributes)) && !is_modified(&short);
        Ok(if is_right && !copies.contains_key(&path) { short } else { path })
    }

    /// Returns the copy of a file that has become data, unless the operator has changed that file's contents
    /// since.
    pub(super) fn written(self, upload: &Upload) -> Result<Option<String>> {
        let mut written = self.existing.written.iter();
        let local = upload.tree.root();
        if self.existing.written.is_empty() || local.is_dir() {
            return Ok(None);
        }

        // A checkout may lack the file, or have only its placeholder.
        let found = if upload.tree.is_empty() {
            written.find(|(_, source)| source.as_ref() == Some(&upload.shown))
        } else {
            let prefix = self.prefix(upload)?;
            written.find(|(path, _)| path.starts_with(&prefix))
        };
        Ok(found.map(|(path, _)| path.clone()))
    }
}

/// Finds the operator's files behind the written copies of release 0.5.0, through the containers that mount
/// them.
pub(super) fn with_sources(source: &Source, existing: &Existing) -> Result<Existing> {
    let mut completed = existing.clone();
    for (name, settings) in &source.view.services {
        let Some(service) = existing.services.get(name) else { continue };
        for mount in &settings.volumes {
            let copy = service.binds.get(&mount.target);
            if let Some(unknown @ None) = copy.and_then(|copy| completed.written.get_mut(copy)) {
                *unknown = source.to_local(&mount.source)?.map(|local| source.mirror.display(&local));
            }
        }
    }
    Ok(completed)
}
