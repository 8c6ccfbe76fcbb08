//! The queries that `cli reach` sends to the hosts to find out whether network isolation allows a connection,
//! and their replies. They use the same transport as the requests and reports of [probes](super). This module
//! performs no I/O.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use overlay_types::Subnet;
use serde::{Deserialize, Serialize};

use super::ProbeRequest;

/// The protocols that labels and policies can name.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    #[default]
    #[serde(alias = "TCP")]
    Tcp = 6,
    #[serde(alias = "UDP")]
    Udp = 17,
    #[serde(alias = "SCTP")]
    Sctp = 132,
}

impl Protocol {
    pub const ALL: [Self; 3] = [Self::Tcp, Self::Udp, Self::Sctp];

    /// Returns the protocol with this number in an IP header.
    pub fn from_number(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|protocol| *protocol as u8 == number)
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// A port as Docker writes it: `80` or `53/udp`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Port {
    pub protocol: Protocol,
    pub number: u16,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a port is a number from 1 to 65535, optionally followed by /tcp, /udp or /sctp")]
pub struct InvalidPort;

impl FromStr for Port {
    type Err = InvalidPort;

    fn from_str(text: &str) -> Result<Self, InvalidPort> {
        let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let protocol =
            Protocol::ALL.into_iter().find(|known| known.to_string().eq_ignore_ascii_case(protocol));
        let number = number.parse().ok().filter(|number| *number > 0);
        protocol.zip(number).map(|(protocol, number)| Self { protocol, number }).ok_or(InvalidPort)
    }
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.protocol {
            Protocol::Tcp => write!(f, "{}", self.number),
            other => write!(f, "{}/{other}", self.number),
        }
    }
}

/// A connection, after any destination NAT.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Flow {
    pub client: IpAddr,
    pub server: IpAddr,
    pub port: Port,
}

/// The side of a connection to which rules apply. Both sides must allow a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Side {
    /// The server's rules.
    #[serde(alias = "Ingress")]
    Ingress,
    /// The client's rules.
    #[serde(alias = "Egress")]
    Egress,
}

impl fmt::Display for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The decision of one side's rules on a flow. A side without rules produces no decision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    pub side: Side,
    pub is_allowed: bool,
    /// The labels or policies that allow the flow, or all those of this side if it is denied. The list is
    /// empty if the host does not know the owner of the address.
    pub by: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReachQuery {
    /// Resolve `name` as the container `client` on this host would.
    Resolve { client: IpAddr, name: String },
    /// Evaluate each flow against the rules in this host's kernel.
    Judge(Vec<Flow>),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReachRequest {
    /// A probe request that addresses no host, so that a daemon that does not know the query ignores it.
    #[serde(flatten)]
    pub probes: ProbeRequest,
    /// The hosts that should reply. An empty list means all hosts.
    pub hosts: Vec<Subnet>,
    pub question: ReachQuery,
    /// Whether the hosts should [trace](Trace) the flows of [`ReachQuery::Judge`] instead of evaluating them.
    #[serde(default)]
    pub is_trace: bool,
}

impl ReachRequest {
    pub fn new(hosts: Vec<Subnet>, question: ReachQuery) -> Self {
        Self { probes: ProbeRequest::to_one(Subnet::ANY), hosts, question, is_trace: false }
    }
}

/// What a host's firewall has done with test packets that had a flow's addresses and destination port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Trace {
    Passed,
    /// This rule has dropped a test packet, or the reply to one.
    Dropped(String),
    /// This rule may have dropped a test packet.
    Suspected(String),
    /// The firewall was not tested, for this reason.
    Untested(String),
}

/// A host's reply. Only the field that corresponds to the query is filled in.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Reply {
    /// The resolved addresses, or `None` if the name does not belong to a container.
    pub addresses: Option<Vec<IpAddr>>,
    /// The service addresses for which `addresses` lists the replicas.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub service_addresses: Vec<IpAddr>,
    /// The decisions for each flow of the query.
    pub decisions: Vec<Vec<Decision>>,
    /// For each flow of the query, the addresses at which its server listens on the port. An entry is `None`
    /// if this host cannot see the server's sockets.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub listeners: Vec<Option<BTreeSet<IpAddr>>>,
    /// The result for each flow of a trace.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub traces: Vec<Trace>,
    /// Why the reply cannot be relied on.
    pub doubt: Option<String>,
}

/// Returns whether a socket at one of the addresses `listeners` accepts connections to `server`.
pub fn accepts(listeners: &BTreeSet<IpAddr>, server: IpAddr) -> bool {
    // By default, a socket at `::` accepts IPv4 too.
    let is_wildcard =
        |listener: &IpAddr| listener.is_unspecified() && (listener.is_ipv6() || server.is_ipv4());
    listeners.contains(&server) || listeners.iter().any(is_wildcard)
}
