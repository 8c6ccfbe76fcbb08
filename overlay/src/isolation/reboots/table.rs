//! The nftables table that resets the TCP connections of some clients to some addresses.
//!
//! Its elements expire in the kernel, so nothing stays blocked if overlayd stops. The empty table remains, because
//! deleting a base chain would drop the packets that wait in the [queue](crate::isolation::queue).

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use overlay_api::wire::mesh::reach::Protocol;
use overlay_types::{Family, Vni};

use crate::host::kernel::nftables::expression::Expression::{Accept, In, Is, Reset};
use crate::host::kernel::nftables::expression::{Field, bytes, has_destination_nat};
use crate::host::kernel::nftables::table::{Element, Hook, NetlinkTable, SetKind, TableChange};
use crate::host::kernel::nftables::{INET, ISOLATION};
use crate::isolation::tables::{is_family, named};

/// The chains run before the host's firewall, which may drop the packets as invalid.
const PRIORITY: i32 = -10;

/// The addresses of a client and of a server.
pub(super) type Pair = [IpAddr; 2];

fn open(vni: Vni) -> io::Result<NetlinkTable> {
    NetlinkTable::open_in_family(INET, format!("{ISOLATION}reboots-{vni}"))
}

/// Replaces the refused pairs. Each comes with the time for which it is refused.
pub(super) fn write(vni: Vni, refused: &[(Pair, Duration)]) -> io::Result<()> {
    let sets = Family::ALL.map(|family| (family, named("refused", family)));
    let key = |family| vec![Field::Source(family), Field::Destination(family)];
    let mut changes = vec![TableChange::Create];

    for (family, name) in &sets {
        let pairs = refused.iter().filter(|([client, _], _)| Family::of(*client) == *family);
        let elements = pairs.map(|(pair, time)| Element {
            key: pair.map(bytes).concat(),
            // With a timeout of 0 ms, the element would never expire.
            timeout: Some(Duration::from_millis(1).max(*time)),
            ..Element::default()
        });
        changes.push(TableChange::Set { name, key: key(*family), kind: SetKind::WithTimeouts });
        changes.extend([TableChange::FlushSet(name), TableChange::Add(name, elements.collect())]);
    }

    for (chain, hook) in [("forward", Hook::Forward), ("output", Hook::Output)] {
        let rule = |expressions, comment| TableChange::Rule { chain, expressions, comment };
        changes.push(TableChange::Chain { name: chain, hook: Some((hook, PRIORITY)) });
        changes.push(TableChange::DeleteRules(chain));
        changes.push(rule(vec![has_destination_nat(), Accept], "a service address"));
        changes.push(rule(vec![Is(Field::Direction, vec![1]), Accept], "a reply"));

        for (family, name) in &sets {
            let is_tcp = Is(Field::Protocol, vec![Protocol::Tcp as u8]);
            let reset = vec![is_family(*family), is_tcp, In(key(*family), name), Reset];
            changes.push(rule(reset, "the host of the server has rebooted"));
        }
    }
    open(vni)?.change(&changes)
}

pub(crate) fn remove(vni: Vni) -> io::Result<()> {
    open(vni)?.remove()
}
