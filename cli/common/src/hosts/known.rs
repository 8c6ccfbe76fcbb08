//! The clusters that `cli` remembers for this user, and the one that the user has selected.
//!
//! | below `~/.config/weft/clusters` | contents |
//! |---|---|
//! | `NAME/weft.hosts` | a copy of the cluster's inventory |
//! | `NAME/original` | a symlink to the inventory that was copied |
//! | `.selected` | the name of the selected cluster |
//!
//! Commands prefer the original, so that it stays current. They use the copy if the original has been
//! deleted, or now describes another cluster.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, bail, ensure};
use weft_common::file::remove_if_exists;

use super::{Fingerprints, Host, LIST, is_name, parse_lenient};
use crate::replace::replace;

const ORIGINAL: &str = "original";
const SELECTED: &str = ".selected";
/// The value of `WEFT_CLUSTER` that names no cluster.
pub(super) const NONE: &str = "none";

/// The directory of the remembered clusters. It is `None` if the user has no home directory.
#[derive(Debug, Clone)]
pub struct KnownClusters(Option<PathBuf>);

impl KnownClusters {
    pub fn new(config_dir: Option<&Path>) -> Self {
        Self(config_dir.map(|dir| dir.join("clusters")))
    }

    pub fn for_current_user() -> Self {
        Self::new(super::config_dir().as_deref())
    }

    /// Returns the names of all clusters, in alphabetical order.
    pub fn names(&self) -> Vec<String> {
        let entries = self.0.iter().flat_map(fs::read_dir).flatten().flatten();
        let mut names: Vec<String> =
            entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
        names.retain(|name| self.read_copy(name).is_some());
        names.sort();
        names
    }

    pub fn selected(&self) -> Option<String> {
        let text = fs::read_to_string(self.root().ok()?.join(SELECTED)).ok()?;
        let name = text.trim();
        self.read_copy(name)?;
        Some(name.to_owned())
    }

    pub fn select(&self, name: &str) -> Result<()> {
        self.inventory(name)?;
        write(&self.root()?.join(SELECTED), &format!("{name}\n"))
    }

    /// Returns the path of a cluster's inventory.
    pub fn inventory(&self, name: &str) -> Result<PathBuf> {
        let Some(copy) = self.read_copy(name) else {
            bail!("no cluster is called {}. {}", crate::output::name(name), self.how_to_select());
        };

        let dir = self.dir(name)?;
        if let Ok(original) = fs::read_link(dir.join(ORIGINAL))
            && weft_common::text::read(&original).is_ok_and(|text| is_same_cluster(&text, &copy))
        {
            return Ok(original);
        }
        Ok(dir.join(LIST))
    }

    /// Returns advice for a user who has not said which cluster a command is for.
    pub fn how_to_select(&self) -> String {
        let names = self.names();
        if names.is_empty() {
            return format!(
                "Select a cluster with `cli cluster use DIR`, where DIR contains its {LIST}. `cli cluster up \
                 HOST` writes that file, for a new cluster or an existing one"
            );
        }
        format!("Select one of these with `cli cluster use NAME`: {}", names.join(", "))
    }

    /// Returns the name of the remembered cluster that this inventory text describes.
    pub fn find(&self, inventory: &str) -> Option<String> {
        self.find_copy(|copy| is_same_cluster(inventory, copy))
    }

    /// Returns the name that a cluster has, or will get when it is remembered. An inventory without hosts has
    /// none.
    pub fn name_for(&self, inventory: &str) -> Option<String> {
        if let Some(name) = self.find(inventory) {
            return Some(name);
        }

        // A cluster that has all hosts of a remembered one has replaced it, as after a reinstallation.
        let hosts = parse_lenient(inventory);
        let is_listed = |old: &Host| hosts.iter().any(|host| is_same_host(host, old) && host.ssh == old.ssh);
        if let Some(name) = self.find_copy(|copy| parse_lenient(copy).iter().all(is_listed)) {
            return Some(name);
        }

        let first = &hosts.first()?.name;
        let numbered = (2..u32::MAX).map(|number| format!("{first}-{number}"));
        std::iter::once(first.clone())
            .chain(numbered)
            .find(|name| name != NONE && self.read_copy(name).is_none())
    }

    /// Saves a copy of the inventory at `path` under this name.
    pub fn remember(&self, name: &str, path: &Path) -> Result<()> {
        let original = path.canonicalize().with_context(|| path.display().to_string())?;
        let text = weft_common::text::read(&original).with_context(|| path.display().to_string())?;

        let dir = self.dir(name)?;
        fs::create_dir_all(&dir).with_context(|| dir.display().to_string())?;
        if self.read_copy(name).as_ref() != Some(&text) {
            write(&dir.join(LIST), &text)?;
        }

        let link = dir.join(ORIGINAL);
        let is_copy = original.starts_with(dir.canonicalize()?);
        if is_copy || fs::read_link(&link).is_ok_and(|target| target == original) {
            return Ok(());
        }
        remove(&link)?;
        symlink(original, &link).with_context(|| link.display().to_string())
    }

    pub fn rename(&self, old: &str, new: &str) -> Result<()> {
        ensure!(self.read_copy(new).is_none(), "another cluster is called {new}: choose a different name");
        fs::rename(self.dir(old)?, self.dir(new)?).with_context(|| format!("cannot rename {old} to {new}"))
    }

    /// Forgets a cluster. If it was selected, no other takes its place, because the next command may be meant
    /// for it.
    pub fn forget(&self, name: &str) -> Result<()> {
        let selected = self.root()?.join(SELECTED);
        if fs::read_to_string(&selected).is_ok_and(|text| text.trim() == name) {
            remove(&selected)?;
        }

        let dir = self.dir(name)?;
        remove(&dir.join(LIST))?;
        remove(&dir.join(ORIGINAL))?;
        // The directory stays if the user has put other files there.
        let _ = fs::remove_dir(dir);
        Ok(())
    }

    fn root(&self) -> Result<&Path> {
        self.0.as_deref().context("HOME is not set, so clusters cannot be remembered")
    }

    fn dir(&self, name: &str) -> Result<PathBuf> {
        ensure!(name != NONE, "the name {NONE} is reserved: choose a different one");
        ensure!(
            is_name(name),
            "{name:?} is not a valid cluster name: use letters, digits, and - . _ after the first"
        );
        Ok(self.root()?.join(name))
    }

    fn read_copy(&self, name: &str) -> Option<String> {
        let text = weft_common::text::read(self.dir(name).ok()?.join(LIST)).ok()?;
        if parse_lenient(&text).is_empty() { None } else { Some(text) }
    }

    fn find_copy(&self, is_match: impl Fn(&str) -> bool) -> Option<String> {
        self.names().into_iter().find(|name| self.read_copy(name).is_some_and(|copy| is_match(&copy)))
    }
}

/// Compares two inventories. Neither test is enough alone: clusters can share a CA, and can have the same
/// private addresses.
fn is_same_cluster(one: &str, other: &str) -> bool {
    if Fingerprints::read(one).contradict(&Fingerprints::read(other)) {
        return false;
    }

    let others = parse_lenient(other);
    parse_lenient(one).iter().any(|host| others.iter().any(|other| is_same_host(host, other)))
}

fn is_same_host(one: &Host, other: &Host) -> bool {
    one.name == other.name && one.reached_at() == other.reached_at()
}

fn write(path: &Path, text: &str) -> Result<()> {
    replace(path, text).with_context(|| path.display().to_string())
}

fn remove(path: &Path) -> Result<()> {
    remove_if_exists(path).with_context(|| path.display().to_string())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn inventory(fingerprints: &str, hosts: &str) -> String {
        format!("# Fingerprints of the cluster's CA and members: {fingerprints}\n{hosts}\n")
    }

    fn with_production(dir: &Path) -> (KnownClusters, PathBuf) {
        let original = dir.canonicalize().unwrap().join(LIST);
        fs::write(&original, inventory("ca one", "web1 10.0.0.1 store\nweb2 10.0.0.2")).unwrap();
        let known = KnownClusters::new(Some(dir));
        known.remember("production", &original).unwrap();
        (known, original)
    }

    #[test]
    fn a_name_never_passes_to_a_cluster_on_other_machines() {
        let dir = tempfile::tempdir().unwrap();
        let (known, _) = with_production(dir.path());

        for (fingerprints, hosts, name) in [
            ("ca two", "web2 10.0.0.2 store\nweb3 10.0.0.3", "production"),
            ("reinstalled", "web1 10.0.0.1 store\nweb2 10.0.0.2", "production"),
            ("ca two", "web1 10.9.0.1 store", "web1"),
            ("other", "web1 10.0.0.1 store ssh=staging1\nweb2 10.0.0.2 ssh=staging2", "web1"),
            ("other", "web2 10.0.0.2 store", "web2"),
            ("other", "production 10.9.0.1 store", "production-2"),
            ("other", "none 10.9.0.1 store", "none-2"),
        ] {
            assert_eq!(known.name_for(&inventory(fingerprints, hosts)).unwrap(), name, "{hosts}");
        }
    }

    #[test]
    fn the_copy_is_used_once_the_original_is_gone_or_describes_another_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let (known, original) = with_production(dir.path());
        let copy = dir.path().join("clusters/production").join(LIST);
        assert_eq!(known.inventory("production").unwrap(), original);

        fs::write(&original, inventory("other", "web1 10.0.0.1 store")).unwrap();
        assert_eq!(known.inventory("production").unwrap(), copy);

        fs::remove_file(&original).unwrap();
        assert_eq!(known.inventory("production").unwrap(), copy);
    }

    #[test]
    fn a_new_cluster_does_not_inherit_the_selection_of_a_forgotten_one() {
        let dir = tempfile::tempdir().unwrap();
        let (known, original) = with_production(dir.path());
        known.select("production").unwrap();

        known.forget("production").unwrap();
        known.remember("production", &original).unwrap();
        assert_eq!(known.selected(), None);
    }
}
