//! What `cli drain` has asked of a host. The host withdraws those containers, and publishes them as such. No I/O.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::containers::Text;
use crate::wire::lease::LeaseName;

/// What the record's key has in place of a container's ID.
const ID: &str = "+drain";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Drain {
    /// The host's name, if all its containers are meant. A later holder of the subnet has another name, and is not drained.
    pub host: Option<Text>,
    /// Their IDs, so a container that replaces one is not drained.
    pub containers: BTreeSet<Text>,
}

pub(super) fn key(lease: &LeaseName) -> String {
    format!("{lease}/{ID}")
}

/// The host, if this is the key of such a record.
pub fn host_of(key: &str) -> Option<LeaseName> {
    LeaseName::parse(key.strip_suffix(ID)?.strip_suffix('/')?)
}

impl Drain {
    /// A value that cannot be read drains nothing.
    pub fn parse(value: &str) -> Self {
        serde_json::from_str(value).unwrap_or_default()
    }

    /// The record's value; `None` if the store need not have one.
    pub(super) fn value(&self) -> Option<String> {
        (*self != Self::default()).then(|| serde_json::to_string(self).expect("it has no map and no float"))
    }
}
