//! The record that `cli deploy` keeps of a project. It holds only names and numbers, because every host can
//! read it. This module performs no I/O.

mod data;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

pub use self::data::{CopyIdentity, DataKey, is_within};
use crate::domains::{Routes, domains_of, extended_domains};

/// The state in which the last completed deployment has left a project.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Deployment {
    /// The hosts' copies of the project's release history are outdated if they have a lower generation.
    pub generation: u64,
    /// The services, by their names in the Compose file.
    pub services: BTreeMap<String, DeployedService>,
    #[serde(skip_serializing_if = "Ledger::is_unused")]
    pub ledger: Ledger,
    #[serde(flatten, serialize_with = "write_routes", deserialize_with = "read_routes")]
    pub domains: Routes,
}

/// The stored form of the routes. The routes of a domain with a path prefix or a redirect have their own
/// field.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct StoredRoutes {
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    domains: Routes,
    /// All routes of those domains.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    locations: Routes,
}

fn write_routes<S: Serializer>(routes: &Routes, serializer: S) -> Result<S::Ok, S::Error> {
    let extended = extended_domains(routes);
    let (locations, mut domains): (Routes, Routes) =
        routes.clone().into_iter().partition(|(location, _)| extended.contains(&location.domain));
    domains.extend(extended.into_iter().map(|domain| (domain.into(), Vec::new())));
    StoredRoutes { domains, locations }.serialize(serializer)
}

fn read_routes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Routes, D::Error> {
    let StoredRoutes { mut domains, locations } = StoredRoutes::deserialize(deserializer)?;
    let extended = domains_of(&locations);
    domains.retain(|location, _| !extended.contains(&location.domain));
    domains.extend(locations);
    Ok(domains)
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DeployedService {
    /// The wanted number of replicas on each host. It is empty if the service was removed and only its data
    /// remains.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub replicas: BTreeMap<String, u32>,
    /// Whether the service runs to completion, as a migration does.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_job: bool,
    /// Whether `cli stop` has stopped the service.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_stopped: bool,
    /// The hosts that have the service's current data. Release 0.5.0 reads this and the next field in place
    /// of the ledger.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub data_hosts: BTreeSet<String>,
    /// The names of the volumes and the paths of the directories that hold the data.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub data: BTreeSet<String>,
}

/// The record of where a project's data is. It also follows failed deployments, and outlives `cli undeploy`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Ledger {
    /// The number of times that the ledger has been saved. It is 0 in a record that release 0.5.0 has
    /// written.
    pub version: u64,
    #[serde(deserialize_with = "data::read_records")]
    pub data: BTreeMap<DataKey, DataRecord>,
    /// The services whose data has been opened by another image than that of the last completed deployment.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub upgraded: BTreeSet<String>,
}

/// A volume, a directory, or a file that a container has written to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DataRecord {
    /// The host of the current copy, or several if each replica has its own data.
    pub current: BTreeMap<String, CopyIdentity>,
    /// The hosts with an outdated copy, each with the change time of its inode.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub outdated: BTreeMap<String, String>,
    /// The services that mounted the data writable when they last ran, each with the targets of its mounts.
    pub writers: BTreeMap<String, BTreeSet<String>>,
    /// The path that the Compose file has for a written file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    /// Whether the operator has replaced the written file with a new version.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_replaced: bool,
}

impl Ledger {
    fn is_unused(&self) -> bool {
        self.version == 0
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use serde_json::{from_value, json, to_value};

    use super::*;

    #[test]
    fn domain_with_a_prefix_or_a_redirect_is_stored_in_its_own_field() {
        let web = json!([{"service": "web.shop", "port": 80}]);
        let redirect = json!([{"service": "web.shop", "redirect": "a.test"}]);
        let routes =
            json!({"a.test": web, "b.test": web, "b.test/api": web, "c.test/api": web, "d.test": redirect});
        let record = Deployment { domains: from_value(routes).unwrap(), ..Deployment::default() };

        let stored = to_value(&record).unwrap();
        assert_eq!(stored["domains"], json!({"a.test": web, "b.test": [], "c.test": [], "d.test": []}));
        assert_eq!(from_value::<Deployment>(stored).unwrap(), record);

        let released = json!({"generation": 1, "services": {}, "domains": {"a.test": web}});
        assert_eq!(to_value(from_value::<Deployment>(released.clone()).unwrap()).unwrap(), released);
    }
}
