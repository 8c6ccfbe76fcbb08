//! Translates between paths on this machine and in the *mirror*, the directory in which a host's Compose
//! reads copies of the project's files. This module performs no I/O.
//!
//! Compose makes relative paths absolute. The mirror's prefix then tells them apart from the paths that were
//! absolute already, which belong to the host.

use std::{
    collections::BTreeSet,
    path::{Component, Path, PathBuf},
};

use anyhow::{Result, ensure};
pub(crate) use cli_protocol::projects::data_names::{display, from_data_path};
use cli_protocol::projects::{MIRROR, data_names::MAX_DEPTH, paths::normalize};

/// Returns the path that leads from the directory `base` to `path`. Both must be absolute and normalized.
pub(crate) fn relative(base: &Path, path: &Path) -> PathBuf {
    let common = base.components().zip(path.components()).take_while(|(left, right)| left == right).count();
    let upwards = base.components().skip(common).map(|_| Component::ParentDir);
    upwards.chain(path.components().skip(common)).collect()
}

#[derive(Debug, Clone)]
pub(super) struct Mirror {
    /// The project's directory on this machine.
    pub(super) local: PathBuf,
    /// The project's directory in the mirror. It does not depend on where the operator keeps the project.
    pub(super) mirrored: PathBuf,
}

impl Mirror {
    pub(super) fn new(local: PathBuf) -> Self {
        let mut mirrored = PathBuf::from(MIRROR);
        mirrored.extend(["_"; MAX_DEPTH]);
        // Compose derives the project's default name from the directory's.
        mirrored.push(local.file_name().unwrap_or("project".as_ref()));
        Self { local, mirrored }
    }

    pub(super) fn to_mirror(&self, local: &Path) -> String {
        normalize(&self.mirrored.join(relative(&self.local, local))).to_string_lossy().into_owned()
    }

    /// Returns the local path, or `None` if `path` belongs to the host.
    pub(super) fn to_local(&self, path: &str) -> Option<PathBuf> {
        let path = normalize(Path::new(path));
        if !path.starts_with(MIRROR) {
            return None;
        }
        Some(normalize(&self.local.join(relative(&self.mirrored, &path))))
    }

    /// Translates a path of the resolved project. Returns `None` if it belongs to the host.
    ///
    /// The path comes from a host, which must not be able to ask for the operator's other files.
    pub(super) fn to_local_within(&self, path: &str, roots: &BTreeSet<PathBuf>) -> Result<Option<PathBuf>> {
        let Some(local) = self.to_local(path) else { return Ok(None) };
        ensure!(
            roots.iter().any(|root| local.starts_with(root)),
            "the project refers to {}, which is outside its directory: write that path out in \
             the Compose file or in .env",
            self.display(&local)
        );
        Ok(Some(local))
    }

    /// Formats a local path as the Compose file would have it.
    pub(super) fn display(&self, local: &Path) -> String {
        display(&relative(&self.local, local))
    }

    /// Returns the place of a writable path below the project's directory on a host.
    pub(super) fn data_path(&self, local: &Path) -> String {
        let path = relative(&self.local, local);
        let levels = path.components().take_while(|component| *component == Component::ParentDir).count();
        let top = if levels == 0 { "data".to_owned() } else { format!("data-up-{levels}") };
        let place: PathBuf = Path::new(&top).components().chain(path.components().skip(levels)).collect();
        place.to_string_lossy().into_owned()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn paths_round_trip_and_host_paths_are_recognized() {
        let mirror = Mirror::new("/home/ann/shop".into());
        for (local, shown, data) in [
            ("/home/ann/shop", "./", "data"),
            ("/home/ann/shop/a b/c", "./a b/c", "data/a b/c"),
            ("/home/ann/shared/c", "../shared/c", "data-up-1/shared/c"),
        ] {
            let local = Path::new(local);
            assert_eq!(mirror.to_local(&mirror.to_mirror(local)).unwrap(), local);
            assert_eq!(mirror.display(local), shown);
            assert_eq!(mirror.data_path(local), data);
            assert_eq!(from_data_path(data).unwrap(), relative(&mirror.local, local));
        }
        assert_eq!(mirror.to_local("/home/ann/shop/a"), None);
        assert_eq!(mirror.to_local("/.weft-project/../etc"), None);
    }
}
