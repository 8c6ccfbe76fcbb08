//! Names the services that `cli cluster` manages on a host.

use serde::{Deserialize, Serialize};

/// One of Weft's services on a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Service {
    Store,
    Overlayd,
}

impl Service {
    pub fn name(self) -> &'static str {
        match self {
            Self::Store => "store",
            Self::Overlayd => "overlayd",
        }
    }
}
