//! Finds the checksum and segmentation offloads that have been disabled on each device, like `ethtool -k`.

use std::collections::BTreeMap;
use std::io;

use netlink_sys::Socket;
use nix::libc::NETLINK_GENERIC;

use super::bulk::{REQUEST_DUMP, query};
use super::requests::{NESTED, append};
use super::responses::{attribute, attributes, read_u32};
use super::wireguard::genl_family_id;

/// The offloads that virtual devices have by default. If one is disabled, the kernel checksums or segments
/// packets in software before the device gets them.
const OFFLOADS: [&str; 6] = [
    "tx-checksum-ip-generic",
    "tx-scatter-gather",
    "tx-generic-segmentation",
    "tx-tcp-segmentation",
    "tx-tcp6-segmentation",
    "tx-udp-segmentation",
];

/// `ETHTOOL_MSG_FEATURES_GET`.
const GET_FEATURES: u8 = 11;
/// `ETHTOOL_A_FEATURES_*`.
const HEADER: u16 = 1;
const CHANGEABLE: u16 = 2;
const WANTED: u16 = 3;

/// Returns the first disabled offload of each device that has one, by interface index.
pub(crate) fn disabled_offloads() -> io::Result<BTreeMap<u32, &'static str>> {
    // Older kernels want a header, even if it names no device.
    let mut header = Vec::new();
    append(&mut header, &[(NESTED + HEADER, &[])]);
    let found = query(
        &Socket::new(NETLINK_GENERIC)?,
        [genl_family_id("ethtool")?, REQUEST_DUMP],
        GET_FEATURES,
        &header,
        |device| {
            let has = |set, name: &str| attribute(device, 4, set).is_some_and(|set| is_set(set, name));
            let off = OFFLOADS.into_iter().find(|name| !has(WANTED, name) && has(CHANGEABLE, name))?;
            Some((read_u32(attribute(attribute(device, 4, HEADER)?, 0, 1)?, 0)?, off))
        },
    );
    Ok(found?.into_iter().collect())
}

/// Returns whether the bit `name` is set in an ethtool bitset (`ETHTOOL_A_BITSET_*`). A bitset either lists
/// only the set bits, or has a value for each bit.
fn is_set(set: &[u8], name: &str) -> bool {
    let mut bits = attributes(attribute(set, 0, 3).unwrap_or_default(), 0).map(|(_, bit)| bit);
    bits.find(|bit| attribute(bit, 0, 2).and_then(|bytes| bytes.strip_suffix(&[0])) == Some(name.as_bytes()))
        .is_some_and(|bit| attribute(set, 0, 1).is_some() || attribute(bit, 0, 3).is_some())
}
