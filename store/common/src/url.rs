//! Hosts and ports in URLs, flags and headers: `10.0.0.1:2379`, `etcd1`, `[::1]:2379`, `[fe80::1%25eth0]:2379`.
//!
//! A link-local address of IPv6 is good on one network only. Its zone says which: the name of the interface that leads there. In a URL
//! the `%` before it is written `%25` (RFC 6874), but people write it as they do for `ping`. Both are read. The first is printed, because
//! etcd's clients take nothing else.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};

/// A host, and its port if there is one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostPort {
    host: String,
    port: Option<u16>,
}

/// Why a text is no host with a port.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HostPortError {
    /// Nobody can tell where the address ends and the port begins.
    #[error("write an IPv6 address in brackets, as in [::1]:2379")]
    NoBrackets,
    /// Something else than an IPv6 address is in brackets, or something else than a port is behind them.
    #[error("brackets are for an IPv6 address, as in [::1]:2379 or [fe80::1%25eth0]:2379")]
    Brackets,
    /// Nobody can tell which network it is on.
    #[error(
        "a link-local address needs the name of the interface that leads there, as in [fe80::1%25eth0]:2379"
    )]
    NoZone,
    #[error("there is no port")]
    NoPort,
    #[error("the port is not a number from 0 to 65535")]
    Port,
    #[error("there is no host")]
    NoHost,
    /// A character that no host has.
    #[error("{0:?} cannot be in a host")]
    Character(char),
}

impl HostPortError {
    /// Whether this says more than that the form is not `host:port`.
    pub fn is_about_ipv6(&self) -> bool {
        matches!(self, Self::NoBrackets | Self::Brackets | Self::NoZone)
    }
}

impl HostPort {
    /// Puts a host, as [`HostPort::host`] returns it, and a port together.
    pub fn new(host: &str, port: u16) -> Self {
        Self { host: host.to_owned(), port: Some(port) }
    }

    /// Reads `host`, `host:port` or `:port`.
    ///
    /// # Errors
    /// What is wrong with it.
    pub fn parse(text: &str) -> Result<Self, HostPortError> {
        let (host, port) = match text.strip_prefix('[') {
            Some(rest) => {
                let (address, rest) = rest.split_once(']').ok_or(HostPortError::Brackets)?;
                let port = match rest.strip_prefix(':') {
                    None if !rest.is_empty() => return Err(HostPortError::Brackets),
                    port => port,
                };
                (ipv6(address).ok_or(HostPortError::Brackets)?, port)
            }
            None => match text.split_once(':') {
                Some(_) if lacks_brackets(text) => return Err(HostPortError::NoBrackets),
                Some((host, port)) => (host.to_owned(), Some(port)),
                None => (text.to_owned(), None),
            },
        };
        let is_wrong = |c: &char| c.is_whitespace() || c.is_control() || "@/?#[]\\".contains(*c);
        let wrong = host.chars().find(|c| is_wrong(c) || *c == '%' && !text.starts_with('['));
        if let Some(wrong) = wrong {
            return Err(HostPortError::Character(wrong));
        }
        let port = port.map(|port| number(port).ok_or(HostPortError::Port)).transpose()?;
        Ok(Self { host, port })
    }

    /// Checks that connections can be made to the host, or accepted there.
    ///
    /// # Errors
    /// [`HostPortError::NoZone`].
    pub fn for_connections(self) -> Result<Self, HostPortError> {
        match self.host.parse::<Ipv6Addr>() {
            Ok(ip) if ip.is_unicast_link_local() => Err(HostPortError::NoZone),
            _ => Ok(self),
        }
    }

    /// The host without brackets, as the system's lookup takes it: `::1`, `fe80::1%eth0`. May be empty.
    pub fn host(&self) -> &str {
        &self.host
    }

    pub fn port(&self) -> Option<u16> {
        self.port
    }

    /// The same without a zone, as HTTP's `Host` header has it: the zone means nothing on another host.
    #[must_use]
    pub fn without_zone(&self) -> Self {
        Self { host: without_zone(&self.host).to_owned(), port: self.port }
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]", self.host.replace('%', "%25"))?;
        } else {
            f.write_str(&self.host)?;
        }
        self.port.map_or(Ok(()), |port| write!(f, ":{port}"))
    }
}

/// Whether this is an IPv6 address, maybe with a port.
fn lacks_brackets(text: &str) -> bool {
    let without_port = text.rsplit_once(':').map_or(text, |(address, _)| address);
    [text, without_port].iter().any(|address| ipv6(address).is_some())
}

/// Go takes no sign before it, which Rust does.
fn number(port: &str) -> Option<u16> {
    port.parse().ok().filter(|_| port.bytes().all(|digit| digit.is_ascii_digit()))
}

/// An IPv6 address with its zone, if it has one and needs it: `fe80::1%eth0`.
fn ipv6(text: &str) -> Option<String> {
    let (address, zone) = text.split_once('%').map_or((text, None), |(address, zone)| (address, Some(zone)));
    let ip: Ipv6Addr = address.parse().ok()?;
    let Some(zone) = zone else { return Some(text.to_owned()) };
    let zone = zone.strip_prefix("25").filter(|name| !name.is_empty()).unwrap_or(zone);
    let is_name = |c: char| c.is_ascii_alphanumeric() || "-._~".contains(c);
    if zone.is_empty() || !zone.chars().all(is_name) {
        return None;
    }
    // Other addresses lead to the same host on every network, and the system's lookup takes no names of interfaces with them.
    Some(if ip.is_unicast_link_local() { format!("{address}%{zone}") } else { address.to_owned() })
}

/// A host without its zone, as certificates have it.
pub fn without_zone(host: &str) -> &str {
    host.split_once('%').map_or(host, |(address, _)| address)
}

/// The address that a host is, with or without brackets and zone; `None` for names.
pub fn ip(host: &str) -> Option<IpAddr> {
    let bare = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    match bare {
        None if !host.contains(':') => host.parse().ok(),
        _ => without_zone(&ipv6(bare.unwrap_or(host))?).parse().ok(),
    }
}

/// The parts of a URL: `https`, `[::1]:2379` and `/health`. `None` without a scheme.
pub fn parts(url: &str) -> Option<(&str, &str, &str)> {
    let (scheme, rest) = url.split_once("://")?;
    let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    Some((scheme, authority, path))
}

/// Whether a URL asks for TLS.
pub fn is_tls(url: &str) -> bool {
    url.starts_with("https://") || url.starts_with("unixs:")
}

/// The path of the Unix socket in a `unix://` or `unixs://` URL. As in etcd, it is all that follows the scheme: `unix://etcd.socket:2379`
/// is the file `etcd.socket:2379` in the working directory. As in etcd's clients, the two slashes may be left out.
pub fn socket_path(url: &str) -> Option<&str> {
    let rest = url.strip_prefix("unix:").or_else(|| url.strip_prefix("unixs:"))?;
    Some(rest.strip_prefix("//").unwrap_or(rest))
}

/// The name that a server's certificate needs on a Unix socket. As in etcd's client, it is the file's name without a port. It is
/// `localhost` if no certificate can have that name.
pub fn socket_host(path: &str) -> &str {
    let file = path.rsplit('/').next().unwrap_or(path);
    let name = file.split_once(':').map_or(file, |(name, _)| name);
    let is_label = |label: &str| {
        !label.is_empty() && label.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
    };
    if name.split('.').all(is_label) { name } else { "localhost" }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_socket_has_a_path_and_a_name_for_certificates() {
        for (url, path, host) in [
            ("unix:///run/etcd.sock", "/run/etcd.sock", "etcd.sock"),
            ("unix:/run/etcd.sock", "/run/etcd.sock", "etcd.sock"),
            ("unixs:etcd.sock", "etcd.sock", "etcd.sock"),
            ("unixs://localhost:2379", "localhost:2379", "localhost"),
            ("unixs://run/127.0.0.1:1", "run/127.0.0.1:1", "127.0.0.1"),
            ("unixs:///run/.my socket", "/run/.my socket", "localhost"),
        ] {
            assert_eq!((socket_path(url), socket_host(path)), (Some(path), host));
        }
        assert_eq!(socket_path("http://unix:2379"), None);
    }

    #[test]
    fn hosts_are_read_in_every_form_and_printed_in_one() {
        for (text, host, port, printed) in [
            ("10.0.0.1:2379", "10.0.0.1", Some(2379), "10.0.0.1:2379"),
            ("etcd1", "etcd1", None, "etcd1"),
            (":2379", "", Some(2379), ":2379"),
            ("[::1]:2379", "::1", Some(2379), "[::1]:2379"),
            ("[fe80::1%eth0]:1", "fe80::1%eth0", Some(1), "[fe80::1%25eth0]:1"),
            ("[fe80::1%25eth0]", "fe80::1%eth0", None, "[fe80::1%25eth0]"),
            ("[fe80::1%25]", "fe80::1%25", None, "[fe80::1%2525]"),
            ("[::1%25lo]:1", "::1", Some(1), "[::1]:1"),
        ] {
            let read = HostPort::parse(text).unwrap();
            assert_eq!((read.host(), read.port()), (host, port), "{text}");
            assert_eq!(read.to_string(), printed);
        }
        let link_local = HostPort::parse("[fe80::1%eth0]:1").unwrap();
        assert_eq!(link_local.clone().for_connections(), Ok(link_local.clone()));
        let without = link_local.without_zone();
        assert_eq!(without.to_string(), "[fe80::1]:1");
        assert_eq!(without.for_connections(), Err(HostPortError::NoZone));
    }

    #[test]
    fn what_is_no_host_with_a_port_is_refused() {
        for (text, why) in [
            ("::1", HostPortError::NoBrackets),
            ("::1:2379", HostPortError::NoBrackets),
            ("fe80::1%eth0", HostPortError::NoBrackets),
            ("fe80::1%eth0:2379", HostPortError::NoBrackets),
            ("2001:db8:1:2:3:4:5:6:2379", HostPortError::NoBrackets),
            ("h:1,http://h:2", HostPortError::Port),
            ("[::1", HostPortError::Brackets),
            ("[etcd1]:2379", HostPortError::Brackets),
            ("[::1]2379", HostPortError::Brackets),
            ("[fe80::1%]:1", HostPortError::Brackets),
            ("[fe80::1%a b]:1", HostPortError::Brackets),
            ("h:", HostPortError::Port),
            ("h:+1", HostPortError::Port),
            ("h:65536", HostPortError::Port),
            ("u@h:1", HostPortError::Character('@')),
            ("a%20b:1", HostPortError::Character('%')),
        ] {
            assert_eq!(HostPort::parse(text).unwrap_err(), why, "{text}");
        }
    }

    #[test]
    fn urls_have_three_parts() {
        assert_eq!(parts("https://[::1]:2379/a?b"), Some(("https", "[::1]:2379", "/a?b")));
        assert_eq!(parts("http://h?b"), Some(("http", "h", "?b")));
        assert_eq!(parts("h:1"), None);
    }

    proptest! {
        #[test]
        fn what_is_printed_is_read_again(
            address in any::<IpAddr>(),
            link_local in any::<u64>(),
            zone in "[a-z0-9][a-z0-9._-]{0,14}",
            name in "[a-z][a-z0-9.-]{0,20}",
            port in any::<u16>(),
        ) {
            let link_local = Ipv6Addr::from_bits(0xfe80 << 112 | u128::from(link_local));
            for host in [address.to_string(), name, format!("{link_local}%{zone}")] {
                let made = HostPort::new(&host, port);
                prop_assert_eq!(HostPort::parse(&made.to_string()), Ok(made));
            }
            prop_assert_eq!(ip(&address.to_string()), Some(address));
            for text in [format!("{link_local}%{zone}"), format!("[{link_local}%25{zone}]"), format!("[{link_local}]")] {
                prop_assert_eq!(ip(&text), Some(link_local.into()), "{}", text);
            }
        }

        #[test]
        fn whatever_is_read_is_printed_and_read_again(text in "[\\[\\]:%./a-f0-9\\PC]{0,30}") {
            if let Ok(read) = HostPort::parse(&text) {
                prop_assert_eq!(HostPort::parse(&read.to_string()), Ok(read));
            }
            let _ = ip(&text);
        }
    }
}
