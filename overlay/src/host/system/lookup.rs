//! Resolves the host names in the store's URLs with the system resolver.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use tracing::debug;
use weft_common::url::{self, HostPort};

/// The timeout for resolving a store member's name.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the addresses of the store's members. Names that cannot be resolved in time are skipped.
pub(crate) async fn addresses(endpoints: &[String]) -> BTreeSet<IpAddr> {
    let mut addresses = BTreeSet::new();
    for endpoint in endpoints {
        let address = url::parts(endpoint).and_then(|(_, address, _)| HostPort::parse(address).ok());
        let Some(address) = address else { continue };
        let host = address.host();
        match tokio::time::timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host((host, 0))).await {
            Ok(Ok(found)) => addresses.extend(found.map(|address| address.ip())),
            Ok(Err(error)) => debug!(host, "{host} cannot be looked up: {error}"),
            Err(_) => debug!(host, "{host} cannot be looked up: no answer"),
        }
    }
    addresses
}
