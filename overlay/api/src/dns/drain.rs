//! The store record in which `cli drain` tells a host which containers to drain. The host publishes those
//! containers as withdrawn, so that DNS prefers other containers. This module performs no I/O.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::containers::Text;
use crate::wire::lease::LeaseName;

/// The last component of the record's key, where container records have the container ID.
const ID: &str = "+drain";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Drain {
    /// The hostname, if the whole host is drained. A later holder of the subnet has a different hostname and
    /// is not drained.
    pub host: Option<Text>,
    /// The IDs of the drained containers. A replacement container has a new ID and is not drained.
    pub containers: BTreeSet<Text>,
}

pub(crate) fn key(lease: &LeaseName) -> String {
    format!("{lease}/{ID}")
}

/// Returns the host's lease name if `key` is the key of a drain record.
pub fn host_of(key: &str) -> Option<LeaseName> {
    LeaseName::parse(key.strip_suffix(ID)?.strip_suffix('/')?)
}

impl Drain {
    /// Parses a drain record. An invalid value drains nothing.
    pub fn parse(value: &str) -> Self {
        serde_json::from_str(value).unwrap_or_default()
    }

    /// Serializes the record. Returns `None` if nothing is drained, so that no key is needed.
    pub(crate) fn value(&self) -> Option<String> {
        (*self != Self::default())
            .then(|| serde_json::to_string(self).expect("a drain record is always serializable as JSON"))
    }
}
