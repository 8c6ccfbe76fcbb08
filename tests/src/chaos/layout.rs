//! Names the hosts and the projects of the chaos test.
//!
//! | web1 | web2 | web3 | home, behind NAT |
//! |---|---|---|---|
//! | Store member | Store member | Store member | |
//! | Traefik | Traefik, `db.shop`, `db.blog` | `web.shop`, `web.blog` | `web.shop`, `web.blog` |
//! | Caddy | Caddy | | |

use std::fmt;
use std::net::Ipv4Addr;

/// The addresses of all containers and services.
pub(super) const OVERLAY_NETWORK: &str = "10.77.0.0/16";
/// The hosts that run Traefik and Caddy, and to which the clients connect.
pub(super) const ENTRY_HOSTS: [Host; 2] = [Host::Web1, Host::Web2];
/// The Caddy of `cli ingress` has ports 80 and 443.
pub(super) const TRAEFIK_PORT: u16 = 8000;
pub(super) const STORE_HOSTS: [Host; 3] = [Host::Web1, Host::Web2, Host::Web3];
/// The hosts that run a replica of each project's `web` between two rounds.
pub(super) const REPLICA_HOSTS: [Host; 2] = [Host::Web3, Host::Home];
pub(super) const DATABASE_HOST: Host = Host::Web2;
/// The host that takes additional replicas, and the accidental copy of a database.
pub(super) const SPARE_HOST: Host = Host::Web1;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Host {
    Web1,
    Web2,
    Web3,
    Home,
}

impl Host {
    pub(super) const ALL: [Self; 4] = [Self::Web1, Self::Web2, Self::Web3, Self::Home];

    /// Returns the address of a machine of this host. Each replacement has the next generation.
    pub(super) fn address(self, generation: u8) -> Ipv4Addr {
        match self {
            Self::Web1 => Ipv4Addr::new(198, 51, 100, 11),
            Self::Web2 => Ipv4Addr::new(198, 51, 100, 12),
            Self::Web3 => Ipv4Addr::new(198, 51, 100, 13 + generation),
            Self::Home => Ipv4Addr::new(192, 168, 1, 4),
        }
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(["web1", "web2", "web3", "home"][*self as usize])
    }
}

/// A Compose project. Both have the same service names and ports, but only `web.shop` has a health check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Project {
    Shop,
    Blog,
}

impl Project {
    pub(super) const ALL: [Self; 2] = [Self::Shop, Self::Blog];

    pub(super) fn other(self) -> Self {
        match self {
            Self::Shop => Self::Blog,
            Self::Blog => Self::Shop,
        }
    }

    /// Returns the port of every host that leads to the project's `web` without Traefik.
    pub(super) fn published_port(self) -> u16 {
        8001 + self as u16
    }
}

impl fmt::Display for Project {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(["shop", "blog"][*self as usize])
    }
}
