//! The unit of data that a backup, a restore or a move copies.

use std::collections::BTreeMap;

use cli_protocol::projects::{CopyMode, Measurement, Parcel, listing::Listing};
use overlay_api::services::deployment::DataKey;
use serde::{Deserialize, Serialize};

/// One host's copy of a volume, a directory or a file.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Item {
    pub(crate) host: String,
    /// Its key in the ledger. The anonymous volumes of a service's replicas share one.
    pub(crate) key: DataKey,
    /// The name of the volume, or the path.
    pub(crate) name: String,
    #[serde(flatten)]
    pub(crate) measurement: Measurement,
    /// The operator's files inside it as the host had received them, by the paths of their mounts.
    pub(crate) received: BTreeMap<String, Listing>,
    #[serde(default, skip_serializing_if = "CopyMode::is_offline")]
    pub(crate) mode: CopyMode,
}

impl Item {
    /// Describes the item for a host on which it is called `name`.
    pub(crate) fn parcel_as(&self, name: &str) -> Parcel {
        let kind = if matches!(self.key, DataKey::Path(_)) { "" } else { "/volumes/" };
        Parcel {
            name: name.to_owned(),
            prefix: format!("{}{kind}{}", self.host, self.name),
            measurement: self.measurement.clone(),
            mode: self.mode,
        }
    }

    pub(crate) fn parcel(&self) -> Parcel {
        self.parcel_as(&self.name)
    }

    /// Returns the key under which a container knows the item. An anonymous volume has a name there.
    pub(crate) fn local_key(&self) -> DataKey {
        self.name.as_str().into()
    }
}
