//! Sockets, listeners and name lookups, for both the client port and the peer port.

pub(crate) mod bind;
pub(crate) mod dns;
pub(crate) mod host;
pub mod peer_urls;
pub(crate) mod socket;
