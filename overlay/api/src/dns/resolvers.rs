//! Parses the host's `resolv.conf` into the upstream servers and search domains for overlayd's DNS server.
//! This module performs no I/O.
//!
//! The stub resolver of systemd-resolved is used like any other server. overlayd sends its queries from the
//! host, so it can reach 127.0.0.53, and the stub knows which domains belong to a VPN.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV6};

use resolv_conf::{Config, ScopedIp};

use crate::wire::dns::{MAX_SERVERS, PORT};

/// The address of systemd-resolved's stub resolver.
const STUB: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 53);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Resolvers {
    /// The upstream servers, in query order.
    pub servers: Vec<SocketAddr>,
    /// The search domains, in lower case and without leading or trailing dots.
    pub search: Vec<String>,
}

impl Resolvers {
    /// Whether systemd-resolved is the only name server.
    pub fn is_stub(&self) -> bool {
        self.servers == [SocketAddr::from((STUB, PORT))]
    }

    /// Parses a `resolv.conf`, skipping invalid lines as the C library does. The `upstream` servers, if any,
    /// replace those in the file. `own` is overlayd's own listening address, which is excluded. `index_of`
    /// maps an interface name to its index.
    pub fn parse(
        file: &[u8],
        upstream: &[SocketAddr],
        own: Option<SocketAddr>,
        index_of: impl Fn(&str) -> Option<u32>,
    ) -> Self {
        let config = Config::parse_with_errors(file).0;
        let address = |server: ScopedIp| match server {
            ScopedIp::V4(address) => SocketAddr::from((address, PORT)),
            ScopedIp::V6(address, scope) => {
                let scope = scope.and_then(|scope| scope.parse().ok().or_else(|| index_of(&scope)));
                SocketAddrV6::new(address, PORT, 0, scope.unwrap_or(0)).into()
            }
        };
        let mut servers = upstream.to_vec();
        if servers.is_empty() {
            servers.extend(config.get_nameservers_or_local().into_iter().map(address));
        }
        servers.retain(|server| Some(*server) != own);
        servers.truncate(MAX_SERVERS);
        let search =
            config.get_last_search_or_domain().map(|domain| domain.trim_matches('.').to_ascii_lowercase());
        Self { servers, search: search.filter(|domain| !domain.is_empty()).collect() }
    }
}
