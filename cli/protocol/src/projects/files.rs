//! The parts of requests and responses that describe a project's files and data on a host.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::Metadata,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use overlay_api::containers::Name;
use serde::{Deserialize, Serialize};

use super::{ROOT, Secret, release::Revision};
use crate::projects::listing::{Listing, Origin};

/// The directory in which a project keeps the copies whose paths contain their hashes.
pub const FILES: &str = "files";
/// The directory in which a project keeps the inputs of its builds, while a command needs them.
pub const BUILDS: &str = "builds";

/// Returns whether a path of a host is a copy whose path contains its hash.
pub fn is_copy(path: impl AsRef<Path>) -> bool {
    path.as_ref().strip_prefix(ROOT).is_ok_and(|rest| rest.iter().nth(1).is_some_and(|top| top == FILES))
}

/// The kernel's facts that tell a directory from another one at the same path. They are only ever compared
/// for equality, so no clock needs to be right.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub inode: u64,
    /// The inode's birth time, which tells the uses of its number apart. It is empty on some file systems.
    pub birth: String,
    /// The inode's change time, which every way of restoring a directory or file updates.
    pub change: String,
}

impl Identity {
    pub fn of(metadata: &Metadata) -> Self {
        let birth = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        Self {
            inode: metadata.ino(),
            birth: birth.map_or_default(|time| time.as_nanos().to_string()),
            change: format!("{}.{}", metadata.ctime(), metadata.ctime_nsec()),
        }
    }
}

/// A copy in [`FILES`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct CopyState {
    /// Whether this is a file whose contents a container has changed.
    pub is_written: bool,
    /// The file's path as the Compose file has it. Release 0.5.0 has not recorded it.
    pub source: Option<String>,
    /// The hash of the owners and modes, for a copy of release 0.5.0, whose path does not contain it.
    pub attributes: Option<String>,
    /// Whether the copy is or contains a file that is not empty.
    pub has_contents: bool,
}

/// The place on the operator's machine that an archive is from.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Provenance {
    /// The path as the Compose file has it.
    pub shown: String,
    pub origin: Origin,
}

/// A path on a host that containers can write to, and that an operator's changes are merged into.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LivePath {
    pub path: String,
    /// The outermost data that contains the path. A symbolic link below it may be a container's, and is not
    /// followed.
    pub root: String,
    /// The relative paths that are left out.
    pub holes: BTreeSet<PathBuf>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Merge {
    pub target: LivePath,
    pub input: MergeInput,
    /// Whether the host only reports what the merge would do.
    pub is_dry_run: bool,
    /// The directory or file of an adopted container, to which the target's root is going to be linked.
    pub link: Option<String>,
    /// The base of the merge, if the data has just moved here from the host that has received the files.
    pub base: Option<Listing>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MergeInput {
    /// Only the owners and modes of these entries are merged.
    Attributes(Listing),
    /// A copy in [`FILES`] is merged. With its entries, a dry run works before the host has the copy.
    /// A rollback does not have them.
    Contents { copy: String, listing: Option<Listing> },
}

/// The facts about a volume or path that a copy of it needs.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Measurement {
    /// The disk space that it takes.
    pub bytes: u64,
    pub labels: BTreeMap<String, String>,
}

/// A volume or path in a stream.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Parcel {
    /// Its name on the host that gets the request.
    pub name: String,
    /// The path of its root in the archive.
    pub prefix: String,
    pub measurement: Measurement,
    #[serde(default)]
    pub mode: CopyMode,
}

/// The way in which data is copied. A backup copies its data in this order, so that each row of a dump finds
/// its files.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyMode {
    /// The output of a command stands for the data.
    Dump,
    /// The files are copied while their writers are stopped.
    #[default]
    Offline,
    /// The files are copied while their writers run.
    Live,
}

/// A saved revision of a service, which loads dumps in a temporary container.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Loader {
    pub project: Name,
    pub service: String,
    pub revision: Revision,
    /// How long the container may take to listen on a port.
    pub port_timeout: Duration,
    pub loads: Vec<Load>,
    /// Whether a restore keeps the dumps, because another image may run on their data.
    #[serde(default)]
    pub keeps_dumps: bool,
}

/// The dump of one of a service's mounts.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Load {
    pub parcel: Parcel,
    /// The mount's path in the container.
    pub target: String,
    /// The service's `restore` command.
    pub command: Secret,
}

/// The state of a restored dump that a host keeps until its service has read it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DumpState {
    Waiting,
    /// The service has failed to read all of it, so its data is incomplete.
    Failed,
}

impl CopyMode {
    pub fn is_offline(&self) -> bool {
        *self == Self::Offline
    }
}

/// Formats a number of bytes in Docker's units.
pub fn format_size(bytes: u64) -> String {
    for (unit, name) in [(1_000_000_000, "GB"), (1_000_000, "MB"), (1000, "kB")] {
        if bytes >= unit {
            return format!("{}.{} {name}", bytes / unit, bytes % unit * 10 / unit);
        }
    }
    format!("{bytes} B")
}

/// Data that a restore or a move has replaced, and has kept beside its successor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptCopy {
    /// The volume or path that it was.
    pub name: String,
    pub path: String,
    pub bytes: u64,
}
