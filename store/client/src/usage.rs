//! What fills the store (`/weft/usage`): the JSON format, and the call that fetches it. etcd has no
//! equivalent.

use std::ops::AddAssign;
use std::time::Duration;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};

use super::call::{HttpCall, decode};
use super::conn::ExchangeTimeout;
use super::{Client, ClientError};

/// The path at which a member measures its keys.
pub const PATH: &str = "/weft/usage";

/// The longest time for which a member counts writes.
pub const MAX_INTERVAL: Duration = Duration::from_mins(1);

/// Which keys to measure, and how to group them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UsageQuery {
    /// Only the keys that begin with this text count.
    pub prefix: String,
    /// The number of path components after `prefix` by which keys are grouped. The keys of Kubernetes are
    /// grouped at least by resource and namespace.
    pub depth: u8,
    /// For how long writes are counted. It is at most [`MAX_INTERVAL`].
    pub interval: Duration,
}

/// The keys of one member.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Usage {
    /// The member's name.
    pub member: String,
    /// For how long the writes were counted.
    pub interval_seconds: f64,
    /// The v2 keys, including the hidden ones. They have no history.
    pub v2: ApiUsage,
    /// The v3 keys.
    pub v3: ApiUsage,
}

/// The keys of one API.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ApiUsage {
    /// The sum of `groups` and `other`.
    pub total: Amounts,
    /// The groups, the largest first. Each key counts in only one.
    pub groups: Vec<Group>,
    /// The smallest groups, if there were too many to list.
    pub other: Amounts,
    /// Whether some writes may have left the history before they were counted.
    pub may_lack_writes: bool,
}

/// The keys that have one prefix, and belong to no group with a longer one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Group {
    /// The prefix, with `\xNN` for each byte that is not UTF-8. It comes from clients, so it must be
    /// [escaped](crate::printable) before it is printed.
    pub prefix: String,
    /// The Kubernetes resource, such as `pods` or `cert-manager.io/certificates`.
    pub resource: Option<String>,
    /// The Kubernetes namespace.
    pub namespace: Option<String>,
    /// The size and the activity of these keys.
    #[serde(flatten)]
    pub amounts: Amounts,
}

/// The size and the activity of some keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Amounts {
    /// The number of keys that exist.
    pub keys: u64,
    /// The size of these keys and their values. For a v3 key, it includes a few bytes of metadata.
    pub bytes: u64,
    /// The number of stored versions, including the current ones and the deletions.
    pub revisions: u64,
    /// The size of all these versions.
    pub stored_bytes: u64,
    /// The number of writes and deletions in the interval.
    pub writes: u64,
}

impl AddAssign for Amounts {
    fn add_assign(&mut self, other: Amounts) {
        self.keys = self.keys.saturating_add(other.keys);
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.revisions = self.revisions.saturating_add(other.revisions);
        self.stored_bytes = self.stored_bytes.saturating_add(other.stored_bytes);
        self.writes = self.writes.saturating_add(other.writes);
    }
}

impl Client {
    /// Lets one member measure its keys. Returns `None` if that member runs etcd, or release 0.8.0 or
    /// earlier.
    ///
    /// # Errors
    /// Fails if no member responds. Returns [`ClientError::Http`] with 401 or 403 if this client is not an
    /// administrator.
    pub async fn usage(&self, query: &UsageQuery) -> Result<Option<Usage>, ClientError> {
        let prefix = utf8_percent_encode(&query.prefix, NON_ALPHANUMERIC);
        let interval_ms = query.interval.as_millis();
        let call =
            HttpCall::get(format!("{PATH}?prefix={prefix}&depth={}&intervalMs={interval_ms}", query.depth));
        let timeout = ExchangeTimeout::Total(self.request_timeout.map(|limit| limit + query.interval));

        let (endpoint, response) = self.send_with_failover(&call, timeout).await?;
        if response.status == 404 {
            return Ok(None);
        }
        decode(endpoint, &response, "the usage of the store").map(Some)
    }
}
