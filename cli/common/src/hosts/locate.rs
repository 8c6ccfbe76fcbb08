//! Finds the inventory of the cluster that a command is meant for. The first of these wins:
//!
//! 1. The cluster that `WEFT_CLUSTER` names.
//! 2. `weft.hosts` in the working directory.
//! 3. `weft.hosts` in the nearest parent directory, and then in or above the project's directory.
//! 4. The cluster that `cli cluster use` has selected.

use std::{
    env, fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use nix::unistd::geteuid;

use super::{Host, KnownClusters, LIST, known::NONE};
use crate::section::english_list;

/// The variable that names the cluster for one command or one shell.
pub const CLUSTER_VARIABLE: &str = "WEFT_CLUSTER";

/// How far to look for an inventory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// Only at the variable and the working directory. This is for commands that have another meaning without
    /// an inventory: they create a new cluster, or use etcdctl's default endpoint.
    WorkingDir,
    Everywhere,
}

/// How an inventory was found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// An option or the variable names it, or it is in the working directory.
    Explicit,
    ParentDir,
    Selection,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Inventory {
    pub path: PathBuf,
    pub source: Source,
}

impl Inventory {
    pub fn explicit(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into(), source: Source::Explicit }
    }

    pub fn find(scope: Scope, project_dir: Option<&Path>) -> Result<Option<Self>> {
        let known = KnownClusters::for_current_user();
        if let Some(name) = named_cluster() {
            return Ok(Some(Self::explicit(known.inventory(&name).context(CLUSTER_VARIABLE)?)));
        }

        // A broken symlink must cause an error, and must not lead to another cluster.
        if fs::symlink_metadata(LIST).is_ok() {
            return Ok(Some(Self::explicit(LIST)));
        }
        if scope == Scope::WorkingDir || env::var_os(CLUSTER_VARIABLE).is_some_and(|name| name == NONE) {
            return Ok(None);
        }

        let starts = [env::current_dir().ok(), project_dir.and_then(|dir| dir.canonicalize().ok())];
        for start in starts.iter().flatten() {
            if let Some(path) = find_above(start, &known)? {
                return Ok(Some(Self { path, source: Source::ParentDir }));
            }
        }

        let Some(selected) = known.selected() else { return Ok(None) };
        Ok(Some(Self { path: known.inventory(&selected)?, source: Source::Selection }))
    }

    pub fn read(&self) -> Result<String> {
        weft_common::text::read(&self.path).with_context(|| self.path.display().to_string())
    }

    /// Names the cluster with these hosts, as in `shop (web1, web2 and web3, listed in weft.hosts)`.
    pub fn describe(&self, hosts: &[Host], known: &KnownClusters) -> String {
        let names = english_list(hosts.iter().map(|host| &host.name));
        match known.name_for(&self.read().unwrap_or_default()) {
            Some(name) => format!("{name} ({names}, listed in {})", self.path.display()),
            None => format!("of {names}"),
        }
    }
}

/// Returns the cluster that the variable names.
pub(crate) fn named_cluster() -> Option<String> {
    let name = env::var_os(CLUSTER_VARIABLE)?.to_string_lossy().into_owned();
    if name.is_empty() || name == NONE { None } else { Some(name) }
}

/// Returns the error message for a command that finds no cluster.
pub fn no_cluster() -> String {
    let advice = KnownClusters::for_current_user().how_to_select();
    format!("no cluster is selected, and there is no {LIST} in this directory or above it. {advice}")
}

fn find_above(start: &Path, known: &KnownClusters) -> Result<Option<PathBuf>> {
    for dir in start.ancestors() {
        let path = dir.join(LIST);
        let Ok(metadata) = fs::symlink_metadata(&path) else { continue };

        // Anyone can create /tmp/weft.hosts, and so receive the secrets of a project below /tmp.
        let trusted_owners = [0, geteuid().as_raw(), fs::metadata(start)?.uid()];
        let is_known =
            || known.names().iter().any(|name| known.inventory(name).is_ok_and(|used| used == path));
        ensure!(
            trusted_owners.contains(&metadata.uid()) || is_known(),
            "{0} belongs to another user. If you trust it, run `cli cluster use {0}`. Otherwise, set \
             {CLUSTER_VARIABLE}",
            path.display()
        );
        return Ok(Some(path));
    }
    Ok(None)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn inventory_has_the_same_text_in_every_encoding() {
        let directory = tempfile::tempdir().unwrap();
        let inventory = Inventory::explicit(directory.path().join("weft.hosts"));
        let text = "# Zürich\r\nweb1 10.0.0.1 store\r\n";
        for bytes in weft_test_support::encodings::all(text) {
            fs::write(&inventory.path, bytes).unwrap();
            assert_eq!(inventory.read().unwrap(), text);
        }

        fs::write(&inventory.path, b"# Z\xfcrich").unwrap();
        let error = format!("{:#}", inventory.read().unwrap_err());
        assert!(error.contains("weft.hosts: line 1, column 4: not UTF-8"), "{error}");
    }
}
