//! Finds containers of this host that have the same overlay address. That happens when two IPAM plugins or
//! runtimes allocate from one subnet, or when one loses its records.

use std::io;

use overlay_api::wire::mesh::Fault;
use overlay_api::wire::problem::Code;
use overlay_types::Subnet;
use tokio::task::spawn_blocking;
use tracing::debug;

use crate::host::kernel::bridge_endpoints::BridgeEndpoints;

/// Returns a fault if several containers have the same address in the subnets `own`.
pub(super) async fn fault(own: Vec<Subnet>) -> Option<Fault> {
    let found = spawn_blocking(move || describe(&own)).await.unwrap_or_else(|panic| Err(panic.into()));
    let what =
        found.inspect_err(|error| debug!("the containers' addresses cannot be read: {error}")).ok()??;
    let fix = "make sure that only one runtime or CNI configuration uses this host's subnet, and recreate \
               those containers";
    Some(Fault::new(Code::DuplicateAddress, what, fix))
}

fn describe(own: &[Subnet]) -> io::Result<Option<String>> {
    let scan = || BridgeEndpoints::read(own, &BridgeEndpoints::default()).map(|found| found.duplicates);
    let first = scan()?;
    if first.is_empty() {
        return Ok(None);
    }

    // A scan is not atomic, so it can see both the old and the new owner of a reused address.
    let mut duplicates = scan()?;
    duplicates.retain(|address, _| first.contains_key(address));
    let Some((address, ports)) = duplicates.pop_first() else { return Ok(None) };

    let others = match duplicates.len() {
        0 => String::new(),
        more => format!(" (duplicate addresses in total: {})", more + 1),
    };
    Ok(Some(format!(
        "the containers at the bridge ports {} have the same address {address}{others}",
        ports.join(" and ")
    )))
}
