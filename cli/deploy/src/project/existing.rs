//! The facts about a deployed project that decide where its files belong. This module performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use overlay_api::domains::Location;

#[derive(Debug, Clone, Default)]
pub(crate) struct Existing {
    /// The paths with data, relative to the project's directory.
    pub(crate) data: BTreeSet<PathBuf>,
    /// The relative paths that adopted containers mount in any way.
    pub(crate) adopted: BTreeSet<PathBuf>,
    /// The paths of the hosts that are known to be files.
    pub(crate) files: BTreeSet<String>,
    /// The hosts' copies. Each one with a short name comes with the hash of its owners and modes.
    pub(crate) copies: BTreeMap<String, Option<String>>,
    /// Those of the copies that are known to be more than an empty directory.
    pub(crate) copies_with_contents: BTreeSet<String>,
    /// The files of which a service mounts a copy, as the Compose file has their paths.
    pub(crate) deployed_files: BTreeSet<String>,
    /// The copies that have become data, each with its path in the Compose file if that is known.
    pub(crate) written: BTreeMap<String, Option<String>>,
    /// The copies that were data until the operator replaced them.
    pub(crate) replaced: BTreeSet<String>,
    pub(crate) services: BTreeMap<String, ExistingService>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct ExistingService {
    pub(crate) hosts: BTreeSet<String>,
    /// The name of the image, or the tag of the build.
    pub(crate) image: String,
    /// The followed copies that the revision does not cover.
    pub(crate) unhashed: BTreeSet<String>,
    /// The sources of the replicas' bind mounts, by their targets.
    pub(crate) binds: BTreeMap<String, String>,
    /// The copies that the current release mounts, by their targets. The service may have no replica.
    pub(crate) copies: BTreeMap<String, String>,
    /// The current and former domains, whose ports admit the proxy.
    pub(crate) domains: BTreeMap<Location, u16>,
}
