//! The record that a host writes to `<prefix>/refused/<public address>` when it gets no lease because another
//! host advertises the same address. `cli health` shows the record, because a host without a lease is
//! otherwise invisible.
//!
//! ```json
//! {"hostname":"web2","public_ip":"10.0.2.15","addresses":["192.168.33.12"],
//!  "holder":{"subnet":"172.17.9.0/24","hostname":"web1"}}
//! ```

use std::net::IpAddr;

use overlay_types::Subnet;
use serde::{Deserialize, Serialize};

/// The TTL of the record, in seconds. The service manager restarts the host's overlayd long before it
/// expires.
pub const TTL_S: u64 = 600;

/// A host that got no subnet lease because another host advertises the same address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressConflict {
    /// The hostname, which a cloned machine shares with its original.
    pub hostname: String,
    /// The address that two hosts advertise.
    pub public_ip: IpAddr,
    /// The host's other addresses, which help the operator to find it.
    pub addresses: Vec<IpAddr>,
    /// The host that already holds the lease.
    pub holder: Holder,
    /// The MAC address of another machine on the LAN that has the same address, if nothing else is known
    /// about that machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub neighbour: Option<String>,
}

/// The host that has the lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    pub subnet: Subnet,
    pub hostname: String,
}

pub fn address_conflicts_dir(prefix: &str) -> String {
    format!("{}/refused", prefix.trim_end_matches('/'))
}

/// Returns the key of the conflict record for a host that advertises `public_ip`.
pub fn address_conflict_key(prefix: &str, public_ip: IpAddr) -> String {
    format!("{}/{public_ip}", address_conflicts_dir(prefix))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn format_is_as_documented() {
        let text = r#"{"hostname":"web2","public_ip":"10.0.2.15","addresses":["192.168.33.12"],"holder":{"subnet":"172.17.9.0/24","hostname":"web1"}}"#;
        let conflict: AddressConflict = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_string(&conflict).unwrap(), text);
        assert_eq!(
            address_conflict_key("/coreos.com/network/", conflict.public_ip),
            "/coreos.com/network/refused/10.0.2.15"
        );
    }
}
