//! Keeps the conntrack entries of live TCP connections, and releases those of dead ones.
//!
//! Conntrack shortens an entry's timeout to five minutes while it believes that data is unacknowledged. With
//! the eBPF fast path it often sees the data and misses the ACK, so overlayd raises these timeouts for the
//! whole host. The kernel then holds the safe value, whatever happens to overlayd or to the flow cache.
//!
//! The price is that a connection whose peer has vanished would keep its entry for days.
//!
//! | file | purpose |
//! |---|---|
//! | `policy` | raises the timeouts, and gives the host's own to all traffic that cannot take the fast path |
//! | `exemptions` | describes the connections that keep the raised timeouts |
//! | `resets` | closes the entries of connections that were reset |
//! | `departures` | releases the entries of removed containers, and of hosts without a lease |

mod departures;
mod exemptions;
mod policy;
mod resets;

pub(super) use self::departures::{Leases, release_departed};
pub(crate) use self::policy::{TimeoutPolicy, restore_conntrack};
pub(super) use self::resets::ResetHandler;

use super::FamilyConfig;
use crate::host::kernel::conntrack::tcp::Key;

/// Returns whether a connection has one end in a subnet of this host, and the other in the same network. No
/// other connection takes the fast path.
fn is_in_overlay(key: &Key, families: &[FamilyConfig]) -> bool {
    families.iter().any(|config| {
        key.has_end_in(&[config.subnet])
            && key.ends.iter().all(|[local, _]| config.network.contains(local.ip()))
    })
}
