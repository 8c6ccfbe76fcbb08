//! The CNI plugin's on-disk state. It saves the delegate configuration of each attachment, so that `DEL` uses
//! the same configuration as `ADD` did.
//!
//! | file below `dataDir` | holds |
//! |---|---|
//! | `_networks/NETWORK/CONTAINER:INTERFACE` | the delegated plugin's configuration, the boot ID, and the container's metadata |
//! | `CONTAINER` | legacy format: only the configuration, from flannel's plugin or an earlier release. It is read and removed, never written |

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use weft_common::file::{self, Writers};

use super::failure::Failure;

/// The subdirectory for per-network state. It cannot collide with a legacy file, because container IDs never
/// start with `_`.
pub(super) const NETWORKS: &str = "_networks";
/// The name that runtimes give to a container's first interface.
const FIRST_INTERFACE: &str = "eth0";

/// The owner of an address: a container ID, and the interface name if `host-local` has recorded it.
pub(super) type Holder = (String, Option<String>);

/// An interface of a container.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub(super) struct Attachment {
    #[serde(rename = "containerID")]
    pub(super) container: String,
    #[serde(rename = "ifname")]
    pub(super) interface: String,
}

impl Attachment {
    fn checked(container: &str, interface: &str) -> Option<Self> {
        (is_name(container) && is_interface(interface))
            .then(|| Self { container: container.to_owned(), interface: interface.to_owned() })
    }
}

/// Returns whether `text` is a valid network name or container ID under the CNI specification.
pub(super) fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c))
}

/// Returns whether `text` is a valid Linux interface name.
pub(super) fn is_interface(text: &str) -> bool {
    (1..16).contains(&text.len())
        && ![".", ".."].contains(&text)
        && !text.contains(|c: char| c.is_whitespace() || "/:".contains(c))
}

/// The saved attachments of one network.
pub(super) struct State {
    data_dir: PathBuf,
    network: String,
    dir: PathBuf,
    boot_id: Option<String>,
}

impl State {
    /// Locates the state of `network`, which must satisfy [`is_name`].
    pub(super) fn new(data_dir: &Path, network: &str) -> Self {
        let boot_id = weft_common::host::boot_id();
        let dir = data_dir.join(NETWORKS).join(network);
        Self { data_dir: data_dir.to_owned(), network: network.to_owned(), dir, boot_id }
    }

    /// Creates this network's state directory, and locks it against other plugin invocations until the guard
    /// is dropped.
    pub(super) fn lock(&self) -> Result<Flock<File>, Failure> {
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.dir);
        created
            .and_then(|()| File::open(&self.dir))
            .and_then(|dir| Flock::lock(dir, FlockArg::LockExclusive).map_err(|(_, errno)| errno.into()))
            .map_err(|error| Failure::io(&self.dir, &error))
    }

    /// Saves an attachment's delegate configuration and container metadata. [`Self::lock`] must have created
    /// the directory.
    pub(super) fn save(
        &self,
        attachment: &Attachment,
        delegate: &Value,
        metadata: Option<&impl Serialize>,
    ) -> Result<(), Failure> {
        let path = self.file(attachment);
        let record = json!({"bootId": self.boot_id, "delegate": delegate, "note": metadata});
        let written =
            file::replace(&path, record.to_string().as_bytes(), Writers::Several, 0o600, File::sync_all);
        written.map(drop).map_err(|error| Failure::io(&path, &error))
    }

    /// Returns the container metadata of all attachments created since the last boot, in all networks.
    pub(super) fn container_metadata(data_dir: &Path) -> Result<Vec<Value>, Failure> {
        let mut metadata = Vec::new();
        for network in file_names(&data_dir.join(NETWORKS))?.iter().filter(|name| is_name(name)) {
            let state = Self::new(data_dir, network);
            for attachment in state.saved_attachments()? {
                let record = read(&state.file(&attachment))?.unwrap_or_default();
                metadata
                    .extend(record.get("note").filter(|_| record["bootId"] == json!(state.boot_id)).cloned());
            }
        }
        Ok(metadata)
    }

    /// Returns whether the attachment has its own state file. A legacy file does not count.
    pub(super) fn has(&self, attachment: &Attachment) -> bool {
        self.file(attachment).exists()
    }

    /// Returns the delegate configuration that the attachment was created with, if it was saved.
    pub(super) fn delegate(&self, attachment: &Attachment) -> Result<Option<Value>, Failure> {
        match read(&self.file(attachment))?.and_then(|record| record.get("delegate").cloned()) {
            Some(delegate) => Ok(Some(delegate)),
            None => Ok(self.read_legacy(&attachment.container)?.filter(Value::is_object)),
        }
    }

    pub(super) fn forget(&self, attachment: &Attachment) -> Result<(), Failure> {
        let has_own_file = self.has(attachment);
        remove(&self.file(attachment))?;
        if !has_own_file && self.read_legacy(&attachment.container)?.is_some() {
            remove(&self.data_dir.join(&attachment.container))?;
        }
        Ok(())
    }

    /// Returns the attachments that were created before this host last booted.
    pub(super) fn attachments_from_earlier_boots(&self) -> Result<Vec<Attachment>, Failure> {
        Ok(self
            .saved_attachments()?
            .into_iter()
            .filter(|attachment| self.is_from_earlier_boot(attachment))
            .collect())
    }

    pub(super) fn is_from_earlier_boot(&self, attachment: &Attachment) -> bool {
        let record = read(&self.file(attachment)).ok().flatten().unwrap_or_default();
        record["bootId"].as_str().zip(self.boot_id.as_deref()).is_some_and(|(then, now)| then != now)
    }

    /// Returns all attachments that hold resources in this network and are not in `valid`. This includes the
    /// `holders` of addresses, because `host-local` does no garbage collection and may have reservations for
    /// which no other state remains.
    pub(super) fn stale(
        &self,
        valid: &[Attachment],
        mut holders: Vec<Holder>,
    ) -> Result<BTreeSet<Attachment>, Failure> {
        let mut all: BTreeSet<Attachment> = self.saved_attachments()?.into_iter().collect();
        for container in file_names(&self.data_dir)?.into_iter().filter(|name| is_name(name)) {
            if self.read_legacy(&container)?.is_some_and(|record| record.is_object()) {
                holders.push((container, None));
            }
        }
        for (container, interface) in holders {
            let is_known = || valid.iter().chain(&all).any(|one| one.container == container);
            if interface.is_some() || !is_known() {
                all.extend(Attachment::checked(&container, interface.as_deref().unwrap_or(FIRST_INTERFACE)));
            }
        }
        all.retain(|attachment| !valid.contains(attachment));
        Ok(all)
    }

    fn saved_attachments(&self) -> Result<Vec<Attachment>, Failure> {
        let attachment = |name: &String| {
            let (container, interface) = name.split_once(':')?;
            Attachment::checked(container, interface)
        };
        Ok(file_names(&self.dir)?.iter().filter_map(attachment).collect())
    }

    /// Reads a container's legacy state file, unless it belongs to another network.
    fn read_legacy(&self, container: &str) -> Result<Option<Value>, Failure> {
        let record = read(&self.data_dir.join(container))?;
        Ok(record.filter(|record| record.is_null() || record["name"] == self.network))
    }

    fn file(&self, Attachment { container, interface }: &Attachment) -> PathBuf {
        self.dir.join(format!("{container}:{interface}"))
    }
}

/// Reads a JSON file. Returns `None` if it does not exist, and null if it cannot be parsed, as after
/// truncation by a crash.
fn read(path: &Path) -> Result<Option<Value>, Failure> {
    match fs::read(path) {
        Ok(text) => Ok(Some(serde_json::from_slice(&text).unwrap_or_default())),
        Err(error) if [ErrorKind::NotFound, ErrorKind::IsADirectory].contains(&error.kind()) => Ok(None),
        Err(error) => Err(Failure::io(path, &error)),
    }
}

pub(super) fn remove(path: &Path) -> Result<(), Failure> {
    file::remove_if_exists(path).map_err(|error| Failure::io(path, &error))
}

pub(super) fn file_names(dir: &Path) -> Result<Vec<String>, Failure> {
    match fs::read_dir(dir) {
        Ok(entries) => Ok(entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok()).collect()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(Failure::io(dir, &error)),
    }
}
