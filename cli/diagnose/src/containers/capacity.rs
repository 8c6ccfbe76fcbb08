//! Warns before a host runs out of addresses in Docker's network `weft`. This module performs no I/O.

use std::{collections::BTreeSet, net::IpAddr};

use overlay_api::{
    containers::{Container, NETWORK, Runtime},
    runtimes::slices::{Runtimes, Slices},
};
use overlay_types::{Subnet, number};

use super::inventory::{Host, is_attached_to};
use crate::problem::Code;

/// The share of the addresses, in percent, at which the warning begins. A rolling update needs spare ones.
const WARNING_PERCENT: u128 = 80;

pub(super) fn check(host: &Host) -> Option<(String, Code, String)> {
    let list = host.list()?;
    let is_member =
        |container: &&Container| container.runtime == Runtime::Docker && is_attached_to(container, NETWORK);
    let addresses = list.containers.iter().filter(is_member).flat_map(Container::addresses).collect();

    let (code, text) = describe_shortage(host.subnet, list.has_wide_range, &addresses)?;
    Some((host.name.clone(), code, text))
}

fn describe_shortage(subnet: Subnet, is_wide: bool, addresses: &BTreeSet<IpAddr>) -> Option<(Code, String)> {
    let slice = Slices::divide(subnet, Runtimes { docker: true, podman: false })?.docker?;
    let [first, last] = if is_wide { slice.widened() } else { slice }.automatic_range();

    let capacity = number(last) - number(first) + 1;
    let used = addresses.range(first..=last).count() as u128;
    if used * 100 / capacity < WARNING_PERCENT {
        return None;
    }

    let alternative = if is_wide { "" } else { ", or double the range as `cli help compose` describes" };
    let text = format!(
        "{used} of the {capacity} dynamic addresses of the network {NETWORK} are in use: move services to \
         other hosts{alternative}"
    );
    Some((if used < capacity { Code::AddressesLow } else { Code::AddressesFull }, text))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn the_warning_begins_at_four_fifths_of_the_hosts_own_range() {
        for (subnet, is_wide, last_bytes, expected) in [
            ("10.1.9.0/24", false, 130..179, ""),
            ("10.1.9.0/24", false, 130..180, "50 of the 62"),
            ("10.1.9.0/24", false, 190..254, ""),
            ("10.1.9.0/24", true, 130..229, ""),
            ("10.1.9.0/24", true, 130..254, "124 of the 124"),
            ("10.1.8.0/23", true, 130..254, ""),
        ] {
            let addresses = last_bytes.map(|last: u8| IpAddr::from([10, 1, 9, last])).collect();
            let (_, text) =
                describe_shortage(subnet.parse().unwrap(), is_wide, &addresses).unwrap_or_default();
            assert_eq!(text.split(" dynamic").next().unwrap(), expected, "{subnet}");
        }
    }
}
