//! Records which of conntrack's sysctls overlayd has raised, so that the clean-up can tell them from those
//! that the administrator has set. All networks of a host share the record, which is next to `subnet.env`.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use serde::{Deserialize, Serialize};
use tracing::debug;

use crate::host::system::file;
use crate::host::system::mutex::lock;

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Raise {
    pub from: u32,
    pub to: u32,
}

/// The raised sysctls, by the part of their names after `nf_conntrack_tcp_`.
pub(crate) type Record = BTreeMap<String, Raise>;

fn path(subnet_file: &Path) -> PathBuf {
    subnet_file.with_file_name("overlayd.sysctls.json")
}

/// Adds to the record. Its clones share a lock, which serializes the updates. The default one has no file.
#[derive(Clone, Default)]
pub(crate) struct SysctlRecorder(Option<Arc<Mutex<PathBuf>>>);

impl SysctlRecorder {
    pub(crate) fn beside(subnet_file: &Path) -> Self {
        Self(Some(Arc::new(Mutex::new(path(subnet_file)))))
    }

    /// Records a change. If that fails, the sysctl may keep its value until the next boot.
    pub(super) fn add(&self, name: &str, raise: Raise) {
        let Some(path) = &self.0 else { return };
        let path = lock(path);

        let mut record = read_file(&path);
        // A sysctl that is raised further still had its first value before overlayd.
        let earlier = record.get(name).filter(|earlier| earlier.to == raise.from);
        let from = earlier.map_or(raise.from, |earlier| earlier.from);
        record.insert(name.to_owned(), Raise { from, ..raise });

        let text = serde_json::to_string(&record).unwrap_or_default();
        file::write_atomically(&path, &text).unwrap_or_else(|error| debug!("{}: {error}", path.display()));
    }
}

pub(crate) fn read(subnet_file: &Path) -> Record {
    read_file(&path(subnet_file))
}

fn read_file(path: &Path) -> Record {
    let text = file::read(path, false).unwrap_or_default();
    let mut record: Record = serde_json::from_str(&text).unwrap_or_default();
    // root turns these names into paths, and the file belongs to overlayd's user.
    record.retain(|name, _| name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_'));
    record
}

pub(crate) fn remove(subnet_file: &Path) -> io::Result<()> {
    file::remove(&path(subnet_file))
}
