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
//! | `releaser` | releases the entries of the other connections when they are dead |
//! | `verdict` | decides which connections are dead |

mod policy;
mod releaser;
mod verdict;

pub(super) use self::policy::TimeoutPolicy;
pub use self::policy::restore_timeouts;
pub(super) use self::releaser::Releaser;
