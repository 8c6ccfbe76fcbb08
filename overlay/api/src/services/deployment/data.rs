//! Names a project's data and its copies. The ledger stores both as strings, which only this module parses.

use std::{cmp::Ordering, collections::BTreeMap, fmt};

use serde::{Deserialize, Deserializer, Serialize};

use super::DataRecord;

/// The name of some data, which is the same on all hosts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum DataKey {
    /// A named volume. Docker allows neither a slash nor a colon in its name.
    Volume(String),
    /// A directory or file, by its absolute path.
    Path(String),
    /// The anonymous volumes of all replicas of a service at one target. It is stored as `SERVICE:TARGET`.
    Anonymous { service: String, target: String },
}

/// The fact that tells a host's copy of some data from another one under the same name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Option<String>", into = "Option<String>")]
pub enum CopyIdentity {
    /// No survey has seen the copy yet, so it may not exist. It is stored as null.
    #[default]
    Pending,
    /// The copy has existed, but nothing identifies it. It is stored as an empty string.
    Unknown,
    /// The birth time of the copy's inode.
    Birth(String),
    /// The names of anonymous volumes, in the order of their replicas. They are stored joined by spaces.
    Volumes(Vec<String>),
}

impl DataKey {
    /// Returns the name or path under which a host has the data. Anonymous volumes have no fixed name.
    pub fn local_name(&self) -> Option<&str> {
        match self {
            Self::Volume(name) | Self::Path(name) => Some(name),
            Self::Anonymous { .. } => None,
        }
    }

    pub fn is_anonymous(&self) -> bool {
        matches!(self, Self::Anonymous { .. })
    }

    /// Returns whether this is the data `outer`, or a path inside it.
    pub fn is_within(&self, outer: &Self) -> bool {
        match (self, outer) {
            (Self::Path(inner), Self::Path(outer)) => is_within(inner, outer),
            _ => self == outer,
        }
    }

    /// Returns whether this is a path inside the directory `outer`.
    pub fn is_inside(&self, outer: &Self) -> bool {
        self != outer && self.is_within(outer)
    }

    fn stored_bytes(&self) -> impl Iterator<Item = u8> {
        let parts = match self {
            Self::Volume(name) | Self::Path(name) => [name.as_str(), "", ""],
            Self::Anonymous { service, target } => [service.as_str(), ":", target.as_str()],
        };
        parts.into_iter().flat_map(str::bytes)
    }
}

/// Keys have the order of their stored forms, so a directory comes before the paths inside it.
impl Ord for DataKey {
    fn cmp(&self, other: &Self) -> Ordering {
        self.stored_bytes().cmp(other.stored_bytes())
    }
}

impl PartialOrd for DataKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl From<&str> for DataKey {
    fn from(text: &str) -> Self {
        if text.starts_with('/') {
            return Self::Path(text.to_owned());
        }
        match text.split_once(':') {
            Some((service, target)) => Self::Anonymous { service: service.into(), target: target.into() },
            None => Self::Volume(text.to_owned()),
        }
    }
}

impl From<String> for DataKey {
    fn from(text: String) -> Self {
        text.as_str().into()
    }
}

impl From<DataKey> for String {
    fn from(key: DataKey) -> Self {
        key.to_string()
    }
}

impl fmt::Display for DataKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Volume(name) | Self::Path(name) => f.write_str(name),
            Self::Anonymous { service, target } => write!(f, "{service}:{target}"),
        }
    }
}

impl CopyIdentity {
    /// Returns the identity of an inode, whose birth time is empty on some file systems.
    pub fn of_birth(time: String) -> Self {
        if time.is_empty() { Self::Unknown } else { Self::Birth(time) }
    }

    /// Returns the names of the anonymous volumes, if the copy consists of such.
    pub fn volumes(&self) -> &[String] {
        match self {
            Self::Volumes(names) => names,
            Self::Pending | Self::Unknown | Self::Birth(_) => &[],
        }
    }
}

/// A volume's name can look like a time, so only a ledger, which has the key, yields [`Self::Volumes`].
impl From<Option<String>> for CopyIdentity {
    fn from(stored: Option<String>) -> Self {
        stored.map_or(Self::Pending, Self::of_birth)
    }
}

impl From<CopyIdentity> for Option<String> {
    fn from(identity: CopyIdentity) -> Self {
        match identity {
            CopyIdentity::Pending => None,
            CopyIdentity::Unknown => Some(String::new()),
            CopyIdentity::Birth(time) => Some(time),
            CopyIdentity::Volumes(names) => Some(names.join(" ")),
        }
    }
}

/// Returns whether `inner` is the volume or path `outer`, or a path inside it.
pub fn is_within(inner: &str, outer: &str) -> bool {
    inner
        .strip_prefix(outer)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/') && outer.starts_with('/'))
}

/// Reads a ledger's records, whose keys say what their identities mean.
pub(super) fn read_records<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<DataKey, DataRecord>, D::Error> {
    let mut records = BTreeMap::<DataKey, DataRecord>::deserialize(deserializer)?;
    let anonymous = records.iter_mut().filter(|(key, _)| key.is_anonymous());
    for identity in anonymous.flat_map(|(_, record)| record.current.values_mut()) {
        if let CopyIdentity::Birth(names) = identity {
            *identity = CopyIdentity::Volumes(names.split(' ').map(str::to_owned).collect());
        }
    }
    Ok(records)
}

#[cfg(test)]
mod tests {
    use super::{super::Ledger, *};

    #[test]
    fn every_kind_of_key_and_identity_is_stored_as_before() -> serde_json::Result<()> {
        let stored = concat!(
            r#"{"version":1,"data":{"#,
            r#""/srv/a:b":{"current":{"web1":"17","web2":"","web3":null},"writers":{}},"#,
            r#""db-x":{"current":{},"writers":{}},"#,
            r#""db:/data":{"current":{"web1":"17","web2":"a b"},"writers":{}},"#,
            r#""db_data":{"current":{},"writers":{}}}}"#,
        );
        let ledger: Ledger = serde_json::from_str(stored)?;
        assert_eq!(serde_json::to_string(&ledger)?, stored);

        let identities = |key| ledger.data[&key].current.values().cloned().collect::<Vec<_>>();
        assert_eq!(
            identities(DataKey::Path("/srv/a:b".into())),
            [CopyIdentity::Birth("17".into()), CopyIdentity::Unknown, CopyIdentity::Pending]
        );
        assert_eq!(
            identities(DataKey::Anonymous { service: "db".into(), target: "/data".into() }),
            [vec!["17".into()], vec!["a".into(), "b".into()]].map(CopyIdentity::Volumes)
        );
        Ok(())
    }
}
