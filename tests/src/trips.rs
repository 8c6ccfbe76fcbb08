//! Sets up each kind of traffic to and from the container on host A, over IPv4 and IPv6, for the fast path
//! tests. A [`Trip`] is one such kind, for example through a Service or from a published port. Host A has a
//! second container, and applies NAT as kube-proxy and Docker do.
//!
//! ```text
//!   container - docker0 - A === router, the outside === B - docker0 - container
//!   neighbour /
//! ```

use std::cell::Cell;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use anyhow::{Context, Result};

use crate::fabric::{Container, Fabric, HOSTS, ROUTER, ping};
use crate::fast_path::{HostDirection, through};
use crate::flows::{Path, Ports};
use crate::ns::Namespace;
use crate::testbed::{A, B, Testbed};
use crate::wait::{SOON, wait_for};

/// Scripts that enable and disable checksum verification in a container. A veth trusts offloaded checksums,
/// so incoming packets are redirected through an ifb device, which completes the checksums so that they are
/// verified.
pub const CHECKSUM_ON_ARRIVAL: [&str; 2] = [
    "ip link add sum up type ifb; ethtool -K sum tx off; tc qdisc add dev eth0 ingress
     tc filter add dev eth0 ingress u32 match u32 0 0 action mirred egress redirect dev sum",
    "tc qdisc del dev eth0 ingress; ip link del sum",
];
/// Scripts that make a container compute its outgoing checksums in software, and that undo this.
pub const CHECKSUM_AT_SOURCE: [&str; 2] = ["ethtool -K eth0 tx off", "ethtool -K eth0 tx on"];

/// The peer of A's container, and the NAT on the path between them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trip {
    /// To B's container, without NAT.
    Direct,
    /// To B's container through a Service, with DNAT of the address and port.
    Service,
    /// To B's container through a Service, with the source address and port also translated.
    Masqueraded,
    /// To the other container on A.
    Local,
    /// To the other container on A, through a Service.
    LocalService,
    /// To the container itself, through a Service.
    Hairpin,
    /// From the router to a published port on A.
    Published,
    /// To the router, which is outside the overlay.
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

/// Pairs each trip with IPv4 and with IPv6.
pub fn with_both_families(trips: &[Trip]) -> impl Iterator<Item = (Trip, Family)> {
    trips.iter().flat_map(|&trip| [(trip, Family::V4), (trip, Family::V6)])
}

impl Family {
    /// Returns the container's address of this family.
    pub fn address_of(self, container: &Container) -> IpAddr {
        container.ipv6.filter(|_| self == Self::V6).map_or(container.address.into(), IpAddr::from)
    }

    /// Returns `ipv4`, or the IPv6 address `first::last`.
    fn select_address(self, ipv4: Ipv4Addr, [first, last]: [u16; 2]) -> IpAddr {
        if self == Self::V4 { ipv4.into() } else { Ipv6Addr::new(first, 0, 0, 0, 0, 0, 0, last).into() }
    }
}

/// A testbed of two hosts with Docker's firewall rules, which supports every [`Trip`].
#[derive(Debug)]
pub struct Trips<'f> {
    pub fabric: &'f Fabric,
    pub testbed: Testbed<'f>,
    pub neighbour: Container,
    /// The number of calls of [`Self::open`], from which it derives unused ports.
    opened: Cell<u16>,
}

impl<'f> Trips<'f> {
    /// Starts overlayd with `flags` on both hosts, and adds A's second container.
    ///
    /// # Errors
    /// See [`Testbed::new`].
    pub fn new(fabric: &'f Fabric, backend: &str, flags: &[&str]) -> Result<Self> {
        Self::on(fabric, Testbed::with_docker(fabric, backend, &[flags, flags])?)
    }

    /// Like [`Self::new`], but the overlay has only IPv4. The containers get IPv6 from Docker's own networks,
    /// between which the hosts have static routes.
    ///
    /// # Errors
    /// See [`Testbed::new`].
    pub fn with_ipv6_outside_the_overlay(fabric: &'f Fabric, backend: &str, flags: &[&str]) -> Result<Self> {
        fabric.add_ipv6()?;
        let mut testbed = Testbed::ipv4_with_docker(fabric, backend, &[flags, flags])?;
        for (own, other) in [(A, B), (B, A)] {
            let host = &fabric.hosts[own];
            let [own_number, other_number] = [own, other].map(|host| HOSTS[host].octets()[3]);
            host.add_ipv6(&mut testbed.containers[own], &format!("fd00:d:{own_number}::1/64"))?;
            host.ns.sh(&format!(
                "ip route add fd00:d:{other_number}::/64 via fd99::{other_number}
                 ip6tables -A DOCKER -j ACCEPT
                 ip6tables -t nat -A POSTROUTING -s fd00:d::/32 ! -d fd00:d::/32 -j MASQUERADE"
            ))?;
        }
        Self::on(fabric, testbed)
    }

    fn on(fabric: &'f Fabric, testbed: Testbed<'f>) -> Result<Self> {
        let host = &fabric.hosts[A];
        let neighbour = host.add_neighbour(&testbed.containers[A])?;
        host.ns.sh(&format!("bridge link set dev {} hairpin on", testbed.containers[A].port()))?;
        // These chains run before overlayd's rules, which exempt traffic between containers from
        // masquerading.
        host.ns.nft(
            "table inet trips { chain pre { type nat hook prerouting priority -101; }; \
             chain post { type nat hook postrouting priority 99; }; }",
        )?;
        for family in [Family::V4, Family::V6] {
            for from in [&testbed.containers[A].ns, &host.ns] {
                wait_for("the neighbour's echo", SOON, || ping(from, family.address_of(&neighbour), 56))?;
            }
        }
        Ok(Self { fabric, testbed, neighbour, opened: Cell::new(0) })
    }

    /// The namespace of A.
    pub fn host(&self) -> &Namespace {
        &self.fabric.hosts[A].ns
    }

    /// Returns A's container, its neighbour, and B's container.
    pub fn containers(&self) -> [&Container; 3] {
        [&self.testbed.containers[A], &self.neighbour, &self.testbed.containers[B]]
    }

    /// Returns both directions through each host that the trip crosses. B is left out of a masqueraded trip,
    /// because it sees A's own address, and so keeps that trip on the slow path.
    pub fn directions(&self, trip: Trip) -> Vec<HostDirection<'_>> {
        let is_remote = matches!(trip, Trip::Direct | Trip::Service);
        through(&self.testbed.nodes[..=if is_remote { B } else { A }])
    }

    /// Returns the trip's source and destination.
    pub fn path(&self, trip: Trip, family: Family) -> Path<'_> {
        let [own, neighbour, remote] = self.containers();
        let outside = &self.fabric.outside;
        let (to, address) = match trip {
            Trip::Direct | Trip::Service | Trip::Masqueraded => (&remote.ns, family.address_of(remote)),
            Trip::Local | Trip::LocalService => (&neighbour.ns, family.address_of(neighbour)),
            Trip::Hairpin | Trip::Published => (&own.ns, family.address_of(own)),
            Trip::Outside => (outside, family.select_address(ROUTER, [0xfd99, 1])),
        };
        Path { from: if trip == Trip::Published { outside } else { &own.ns }, to, address }
    }

    /// Allocates the next ports for TCP and UDP deterministically, and adds the NAT rules that the trip
    /// needs.
    ///
    /// # Errors
    /// Fails if `nft` fails.
    pub fn open(&self, trip: Trip, family: Family) -> Result<(Path<'_>, Ports)> {
        let path = self.path(trip, family);
        let number = self.opened.replace(self.opened.get() + 1);
        let [source, listening, dialled, masqueraded] =
            [10_000, 11_000, 12_000, 13_000].map(|first| first + number);
        let address = match trip {
            Trip::Direct | Trip::Local | Trip::Outside => {
                return Ok((path, Ports { listening, dialled: None, source }));
            }
            Trip::Published => family.select_address(HOSTS[A], [0xfd99, 0x63]),
            _ => family.select_address(Ipv4Addr::new(10, 96, 0, 1), [0xfd96, 1]),
        };
        let ports = Ports { listening, dialled: Some((address, dialled).into()), source };
        self.add_dnat(path, ports)?;
        if matches!(trip, Trip::Masqueraded | Trip::Hairpin) {
            self.add_nat_rule("post", listening, &format!("masquerade to :{masqueraded}"))?;
        }
        Ok((path, ports))
    }

    /// Adds a DNAT rule that sends new connections for the dialled port to the destination of `path`.
    ///
    /// # Errors
    /// Fails if `nft` fails.
    pub fn add_dnat(&self, path: Path<'_>, ports: Ports) -> Result<()> {
        let target = SocketAddr::new(path.address, ports.listening);
        let family = if target.is_ipv4() { "ip" } else { "ip6" };
        self.add_nat_rule(
            "pre",
            ports.dialled.context("no Service")?.port(),
            &format!("dnat {family} to {target}"),
        )
    }

    fn add_nat_rule(&self, chain: &str, port: u16, action: &str) -> Result<()> {
        self.host().nft(&format!(
            "insert rule inet trips {chain} meta l4proto {{ tcp, udp }} th dport {port} {action}"
        ))
    }
}
