//! The record that `cli deploy` keeps of a project. It holds only names and numbers, because every host can read
//! it. This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The state in which the last completed deployment has left a project.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Deployment {
    /// The hosts' copies of the project's release history are outdated if they have a lower generation.
    pub generation: u64,
    /// The services, by their names in the Compose file.
    pub services: BTreeMap<String, DeployedService>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DeployedService {
    /// The wanted number of replicas on each host. It is empty if the service was removed and only its data remains.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub replicas: BTreeMap<String, u32>,
    /// Whether the service runs to completion, as a migration does.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_job: bool,
    /// The hosts that have the service's current data. Copies on other hosts are outdated.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub data_hosts: BTreeSet<String>,
    /// The names of the volumes and the paths of the directories that hold the data.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub data: BTreeSet<String>,
}
