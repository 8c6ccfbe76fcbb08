//! The name servers and search domains of the host, from the text of its `resolv.conf`. No I/O.
//!
//! systemd-resolved's stub is a name server like any other: overlayd asks from the host, so it reaches 127.0.0.53, and the stub knows
//! which domains belong to a VPN.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV6};

use resolv_conf::{Config, ScopedIp};

use crate::wire::dns::{MOST_SERVERS, PORT};

/// Where systemd-resolved answers.
const STUB: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 53);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Resolvers {
    /// In the order in which they are asked.
    pub servers: Vec<SocketAddr>,
    /// In lower case, without dots at their ends.
    pub search: Vec<String>,
}

impl Resolvers {
    /// Whether systemd-resolved is the only name server.
    pub fn is_stub(&self) -> bool {
        self.servers == [SocketAddr::from((STUB, PORT))]
    }

    /// Skips what it cannot read, as the C library does. `given` servers replace those of the file. `own` is where overlayd answers, and is
    /// left out. `index_of` tells the number of an interface.
    pub fn parse(
        file: &[u8],
        given: &[SocketAddr],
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
        let mut servers = given.to_vec();
        if servers.is_empty() {
            servers.extend(config.get_nameservers_or_local().into_iter().map(address));
        }
        servers.retain(|server| Some(*server) != own);
        servers.truncate(MOST_SERVERS);
        let search =
            config.get_last_search_or_domain().map(|domain| domain.trim_matches('.').to_ascii_lowercase());
        Self { servers, search: search.filter(|domain| !domain.is_empty()).collect() }
    }
}
