//! Asks the kernel which addresses are behind the ports of the containers' bridges, and has those bridges show their packets to the packet
//! filter. The numbers are those of `linux/if_link.h` and `linux/if_addr.h`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use netlink_sys::Socket;
use netlink_sys::protocols::NETLINK_ROUTE;
use overlay_types::{Family, Subnet};

use super::answers::{self, address, number};
use super::bulk::{ALL, ONE, ask};
use super::netlink::is_made_by_itself;
use super::nftables::batch::{self, attribute, nested, text};
use super::nftables::expression::Expression;
use super::nftables::table::{NetlinkTable, TableChange};
use super::nftables::{self, PROBES};
use super::sysctl;

const CHANGE_LINK: [u16; 2] = [16, ONE];
const LINKS: [u16; 2] = [18, ALL];
const ADDRESSES: [u16; 2] = [22, ALL];
/// `IFLA_LINKINFO`, and `IFLA_INFO_DATA` in it.
const SETTINGS: [u16; 2] = [18, 2];

/// A network namespace behind a port: a container or a pod.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Station {
    /// The index of its first port. No later one has it.
    pub id: u32,
    /// Its ports at the bridges of the overlay.
    pub ports: Vec<String>,
    /// Its ports at any bridge, each with the hardware address behind it. Its packets may leave by any. A later station may get a
    /// port's name, as with podman, or its hardware address, as with Docker, but not both.
    pub ways: Vec<(String, [u8; 6])>,
    /// Its addresses at the other bridges.
    pub other_addresses: Vec<IpAddr>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Stations {
    /// Only addresses of this host's subnets.
    pub by_address: BTreeMap<IpAddr, Station>,
    /// All ports of the bridges that have such an address.
    pub ports: BTreeSet<String>,
    /// The host's own addresses.
    pub of_host: BTreeSet<IpAddr>,
    /// Those bridges, each with the families whose packets it is not asked to show.
    unfiltered: BTreeMap<u32, Vec<Family>>,
}

struct Link {
    index: u32,
    name: String,
    bridge: Option<u32>,
    namespace: Option<u32>,
    /// The index of its other end there.
    peer: Option<u32>,
    /// Of a bridge.
    unfiltered: Vec<Family>,
}

/// `IFLA_BR_NF_CALL_IPTABLES` or its like for IPv6.
fn calls_filter(family: Family) -> u16 {
    if family == Family::V4 { 36 } else { 37 }
}

impl Stations {
    /// If two stations have an address, it stays with the one that had it `before`.
    ///
    /// # Errors
    /// When the kernel cannot be asked. It looks into other namespaces since Linux 4.20.
    pub(crate) fn read(own: &[Subnet], before: &Self) -> io::Result<Self> {
        let socket = Socket::new(NETLINK_ROUTE)?;
        socket.set_netlink_get_strict_chk(true)?;
        let is_own = |address: &IpAddr| own.iter().any(|subnet| subnet.contains(*address));
        let mut links = ask(&socket, LINKS, 0, &[0; 12], |body| link(body, own))?;
        links.sort_by_key(|link| link.index);
        let of_host = addresses(&socket, None)?;
        let ours: BTreeSet<u32> = of_host.iter().filter(|it| is_own(&it.1)).map(|it| it.0).collect();
        let mut found = Self { of_host: of_host.iter().map(|it| it.1).collect(), ..Self::default() };
        let mut stations: BTreeMap<u32, Station> = BTreeMap::new();
        let (mut other_ends, mut all_ports) = (BTreeSet::new(), BTreeMap::new());
        for Link { index, name, bridge, namespace, peer, unfiltered } in links {
            if ours.contains(&index) && !unfiltered.is_empty() {
                found.unfiltered.insert(index, unfiltered);
            }
            let Some(is_ours) = bridge.map(|bridge| ours.contains(&bridge)) else { continue };
            found.ports.extend(is_ours.then(|| name.clone()));
            let Some(station) = namespace.map(|it| stations.entry(it).or_default()) else { continue };
            other_ends.extend(namespace.zip(peer).filter(|_| !is_ours));
            if is_ours && station.ports.is_empty() {
                station.id = index;
            }
            station.ports.extend(is_ours.then(|| name.clone()));
            all_ports.extend(namespace.zip(peer).map(|end| (end, name)));
        }
        for (namespace, mut station) in stations.into_iter().filter(|(_, it)| !it.ports.is_empty()) {
            // It may have ended meanwhile.
            let devices = hardware_addresses(&socket, namespace).unwrap_or_default();
            station.ways = devices
                .into_iter()
                .filter_map(|(index, mac)| Some((all_ports.remove(&(namespace, index))?, mac)))
                .collect();
            if station.ways.is_empty() {
                continue;
            }
            let inside = addresses(&socket, Some(namespace)).unwrap_or_default();
            let others = inside
                .iter()
                .filter(|it| other_ends.contains(&(namespace, it.0)) && !is_made_by_itself(it.1));
            station.other_addresses = others.map(|it| it.1).collect();
            for address in inside.into_iter().map(|it| it.1).filter(is_own) {
                let rank = |it: &Station| (before.holder(address) == Some(it.id), it.id);
                if found.by_address.get(&address).is_none_or(|other| rank(other) < rank(&station)) {
                    found.by_address.insert(address, station.clone());
                }
            }
        }
        Ok(found)
    }

    pub(crate) fn holder(&self, address: IpAddr) -> Option<u32> {
        Some(self.by_address.get(&address)?.id)
    }

    /// Whether the packet filter sees the packets between the ports of these bridges.
    pub(crate) fn are_filtered(&self) -> bool {
        let is_on = |family: &Family| sysctl::bridges_call_filter(*family).1 == Some(true);
        has_bridge_filter() && self.unfiltered.values().flatten().all(is_on)
    }

    /// Has these bridges show the packets between their ports to the packet filter, whatever the host's other bridges do. That takes
    /// the module `br_netfilter`.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub(crate) fn show_to_filter(&self) -> io::Result<()> {
        self.unfiltered.iter().try_for_each(|(index, families)| {
            let on: Vec<Vec<u8>> = families.iter().map(|it| attribute(calls_filter(*it), &[1])).collect();
            let settings = nested(SETTINGS[0], &[text(1, "bridge"), nested(SETTINGS[1], &on)]);
            let link = [&index.to_ne_bytes()[..], &[0; 8], &settings].concat();
            ask(&Socket::new(NETLINK_ROUTE)?, CHANGE_LINK, 0, &link, |_| Some(())).map(drop)
        })
    }
}

fn link(body: &[u8], own: &[Subnet]) -> Option<Link> {
    let field = |kind| answers::attribute(body, 16, kind);
    let is_bridge = |info: &&[u8]| answers::attribute(info, 0, 1) == Some(b"bridge\0");
    let settings =
        field(SETTINGS[0]).filter(is_bridge).and_then(|info| answers::attribute(info, 0, SETTINGS[1]));
    let is_off = |family: &Family| {
        settings.and_then(|settings| answers::attribute(settings, 0, calls_filter(*family))) == Some(&[0])
    };
    Some(Link {
        index: number(body, 4)?,
        name: nftables::text(field(3)?),
        bridge: field(10).and_then(|value| number(value, 0)),
        namespace: field(37).and_then(|value| number(value, 0)),
        peer: field(5).and_then(|value| number(value, 0)),
        unfiltered: own.iter().map(|subnet| subnet.family()).filter(is_off).collect(),
    })
}

/// Those of another namespace, each with its device.
fn hardware_addresses(socket: &Socket, namespace: u32) -> io::Result<Vec<(u32, [u8; 6])>> {
    let request = [&[0; 12], &attribute(46, &namespace.to_ne_bytes())[..]].concat();
    ask(socket, LINKS, 0, &request, |body| {
        Some((number(body, 4)?, answers::attribute(body, 16, 1)?.try_into().ok()?))
    })
}

/// Those of this namespace or of another one, each with its device.
fn addresses(socket: &Socket, namespace: Option<u32>) -> io::Result<Vec<(u32, IpAddr)>> {
    let target = namespace.map(|id| attribute(10, &id.to_ne_bytes())).unwrap_or_default();
    ask(socket, ADDRESSES, 0, &[&[0; 4], &target[..]].concat(), |body| {
        // `IFA_ADDRESS` is the peer's where there is an `IFA_LOCAL`.
        let own = answers::attribute(body, 8, 2).or(answers::attribute(body, 8, 1))?;
        Some((number(body, 4)?, address(own)?))
    })
}

/// Whether bridges can show their packets to the packet filter.
pub(crate) fn has_bridge_filter() -> bool {
    sysctl::bridges_call_filter(Family::V4).1.is_some()
}

/// Has the kernel load `br_netfilter`, as it does for the first rule of iptables that asks for a bridge's port. The module comes with all
/// bridges filtered, and Docker's rules would then cut off other programs' virtual machines. So that is turned off, unless it `is_for_all`.
///
/// # Errors
/// When the kernel refuses. [`has_bridge_filter`] says whether it has worked.
pub(crate) fn load_bridge_filter(is_for_all: bool) -> io::Result<()> {
    // `struct xt_physdev_info` with `XT_PHYSDEV_OP_BRIDGED`.
    let mut is_bridged = [0; 72];
    is_bridged[65] = 4;
    let physdev =
        batch::expression("match", &[text(1, "physdev"), batch::number(2, 0), attribute(3, &is_bridged)]);
    NetlinkTable::open(Family::V4, format!("{PROBES}bridges"))?.change(&[
        TableChange::Create,
        TableChange::Chain { name: "load", hook: None },
        TableChange::Rule { chain: "load", expressions: vec![Expression::Encoded(&physdev)], comment: "" },
        TableChange::Delete,
    ])?;
    if is_for_all { Ok(()) } else { sysctl::leave_bridges_alone() }
}
