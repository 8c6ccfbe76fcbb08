//! The ways to and from the container of a scene's host A, by both families. A has a second container, and translates addresses as
//! kube-proxy and Docker do.
//!
//! ```text
//!   container - docker0 - A === router, the outside === B - docker0 - container
//!   neighbour /
//! ```

use std::cell::Cell;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use anyhow::{Context, Result};

use crate::fabric::{Container, Fabric, HOSTS, ROUTER, ping};
use crate::flows::{Path, Ports};
use crate::ns::Namespace;
use crate::scene::{A, B, Scene};
use crate::shortcut::{Passage, through};
use crate::wait::{SOON, wait_for};

/// Scripts for a container that begin and end this: checksums left to a card are computed on arrival, and so checked. A veth trusts them.
pub const SUM_ON_ARRIVAL: [&str; 2] = [
    "ip link add sum up type ifb; ethtool -K sum tx off; tc qdisc add dev eth0 ingress
     tc filter add dev eth0 ingress u32 match u32 0 0 action mirred egress redirect dev sum",
    "tc qdisc del dev eth0 ingress; ip link del sum",
];
/// The same for this: it computes the checksums of what it sends.
pub const SUM_AT_SOURCE: [&str; 2] = ["ethtool -K eth0 tx off", "ethtool -K eth0 tx on"];

/// With whom A's container talks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trip {
    /// B's container.
    Direct,
    /// The same by another address and port.
    Service,
    /// The same, and the source's address and port are translated too.
    Masqueraded,
    /// Its neighbour.
    Local,
    LocalService,
    /// Itself, through a Service.
    Hairpin,
    /// The router, which calls a port of A.
    Published,
    /// The router, which it calls.
    Outside,
}

impl Trip {
    pub const ALL: [Self; 8] = [
        Self::Direct,
        Self::Service,
        Self::Masqueraded,
        Self::Local,
        Self::LocalService,
        Self::Hairpin,
        Self::Published,
        Self::Outside,
    ];
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Family {
    V4,
    V6,
}

/// Each of the trips by each family.
pub fn by_both_families(trips: &[Trip]) -> impl Iterator<Item = (Trip, Family)> {
    trips.iter().flat_map(|&trip| [(trip, Family::V4), (trip, Family::V6)])
}

impl Family {
    /// The container's address.
    pub fn of(self, container: &Container) -> IpAddr {
        container.ipv6.filter(|_| self == Self::V6).map_or(container.address.into(), IpAddr::from)
    }

    /// `ipv4`, or the IPv6 address with this first and last group.
    fn either(self, ipv4: Ipv4Addr, [first, last]: [u16; 2]) -> IpAddr {
        if self == Self::V4 { ipv4.into() } else { Ipv6Addr::new(first, 0, 0, 0, 0, 0, 0, last).into() }
    }
}

/// A scene of two hosts with Docker's rules, in which each [`Trip`] can be made.
#[derive(Debug)]
pub struct Trips<'f> {
    pub fabric: &'f Fabric,
    pub scene: Scene<'f>,
    pub neighbour: Container,
    opened: Cell<u16>,
}

impl<'f> Trips<'f> {
    /// Both hosts get these flags.
    ///
    /// # Errors
    /// As [`Scene::new`].
    pub fn new(fabric: &'f Fabric, backend: &str, flags: &[&str]) -> Result<Self> {
        let (scene, host) = (Scene::with_docker(fabric, backend, &[flags, flags])?, &fabric.hosts[A]);
        let neighbour = host.add_neighbour(&scene.boxes[A])?;
        host.ns.sh(&format!("bridge link set dev {} hairpin on", scene.boxes[A].port()))?;
        // Before overlayd's rules, which keep packets between containers from being masqueraded.
        host.ns.nft(
            "table inet trips { chain pre { type nat hook prerouting priority -101; }; \
             chain post { type nat hook postrouting priority 99; }; }",
        )?;
        for family in [Family::V4, Family::V6] {
            for from in [&scene.boxes[A].ns, &host.ns] {
                wait_for("the neighbour's echo", SOON, || ping(from, family.of(&neighbour), 56))?;
            }
        }
        Ok(Self { fabric, scene, neighbour, opened: Cell::new(0) })
    }

    /// The namespace of A.
    pub fn host(&self) -> &Namespace {
        &self.fabric.hosts[A].ns
    }

    /// A's container, its neighbour, and B's.
    pub fn containers(&self) -> [&Container; 3] {
        [&self.scene.boxes[A], &self.neighbour, &self.scene.boxes[B]]
    }

    /// Both directions through the hosts on the trip.
    pub fn passages(&self, trip: Trip) -> Vec<Passage<'_>> {
        let is_far = matches!(trip, Trip::Direct | Trip::Service | Trip::Masqueraded);
        through(&self.scene.nodes[..=if is_far { B } else { A }])
    }

    /// Where the trip begins and ends.
    pub fn path(&self, trip: Trip, family: Family) -> Path<'_> {
        let ([own, neighbour, far], outside) = (self.containers(), &self.fabric.outside);
        let (to, address) = match trip {
            Trip::Direct | Trip::Service | Trip::Masqueraded => (&far.ns, family.of(far)),
            Trip::Local | Trip::LocalService => (&neighbour.ns, family.of(neighbour)),
            Trip::Hairpin | Trip::Published => (&own.ns, family.of(own)),
            Trip::Outside => (outside, family.either(ROUTER, [0xfd99, 1])),
        };
        Path { from: if trip == Trip::Published { outside } else { &own.ns }, to, address }
    }

    /// Chooses new ports for TCP and UDP, the same in each run, and adds the rules that the trip needs.
    ///
    /// # Errors
    /// When `nft` fails.
    pub fn open(&self, trip: Trip, family: Family) -> Result<(Path<'_>, Ports)> {
        let (path, number) = (self.path(trip, family), self.opened.replace(self.opened.get() + 1));
        let [source, listening, dialled, masked] =
            [10_000, 11_000, 12_000, 13_000].map(|first| first + number);
        let address = match trip {
            Trip::Direct | Trip::Local | Trip::Outside => {
                return Ok((path, Ports { listening, dialled: None, source }));
            }
            Trip::Published => family.either(HOSTS[A], [0xfd99, 0x63]),
            _ => family.either(Ipv4Addr::new(10, 96, 0, 1), [0xfd96, 1]),
        };
        let ports = Ports { listening, dialled: Some((address, dialled).into()), source };
        self.lead_to(path, ports)?;
        if matches!(trip, Trip::Masqueraded | Trip::Hairpin) {
            self.translate("post", listening, &format!("masquerade to :{masked}"))?;
        }
        Ok((path, ports))
    }

    /// Leads new connections to the dialled port to the end of this path.
    ///
    /// # Errors
    /// When `nft` fails.
    pub fn lead_to(&self, path: Path<'_>, ports: Ports) -> Result<()> {
        let target = SocketAddr::new(path.address, ports.listening);
        let family = if target.is_ipv4() { "ip" } else { "ip6" };
        self.translate(
            "pre",
            ports.dialled.context("no Service")?.port(),
            &format!("dnat {family} to {target}"),
        )
    }

    fn translate(&self, chain: &str, port: u16, how: &str) -> Result<()> {
        self.host()
            .nft(&format!("insert rule inet trips {chain} meta l4proto {{ tcp, udp }} th dport {port} {how}"))
    }
}
