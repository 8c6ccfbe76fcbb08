//! What `cli reach` asks the hosts, and their replies. They travel as the requests and reports of [probes](super) do. No I/O.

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
#[error("a port is a number from 1 to 65535, perhaps with /tcp, /udp or /sctp")]
pub struct InvalidPort;

impl FromStr for Port {
    type Err = InvalidPort;

    fn from_str(text: &str) -> Result<Self, InvalidPort> {
        let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let protocol = Protocol::ALL.into_iter().find(|it| it.to_string().eq_ignore_ascii_case(protocol));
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

/// A connection, after any translation of its destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Flow {
    pub client: IpAddr,
    pub server: IpAddr,
    pub port: Port,
}

/// Whose rules: a connection needs the consent of both.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Side {
    /// The server's.
    #[serde(alias = "Ingress")]
    Ingress,
    /// The client's.
    #[serde(alias = "Egress")]
    Egress,
}

impl fmt::Display for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// What one side's rules say of a flow. A side without rules says nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    pub side: Side,
    pub is_allowed: bool,
    /// The labels or policies that allow it, or else all of that side. None if the host does not know whose the address is.
    pub by: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Question {
    /// The addresses that a container of this host gets for a name.
    Resolve { client: IpAddr, name: String },
    /// What the rules in this host's kernel say of each flow.
    Judge(Vec<Flow>),
    /// The open connections to this host's containers that `Isolate` would cut.
    IfIsolated,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inquiry {
    /// A request to nobody, which earlier releases pass over.
    #[serde(flatten)]
    pub probes: ProbeRequest,
    /// Who is to reply; all if there are none.
    pub hosts: Vec<Subnet>,
    pub question: Question,
}

impl Inquiry {
    pub fn new(hosts: Vec<Subnet>, question: Question) -> Self {
        Self { probes: ProbeRequest::to_one(Subnet::ANY), hosts, question }
    }
}

/// Has the field that its question asks for.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Reply {
    /// `None` if the name is no container's.
    pub addresses: Option<Vec<IpAddr>>,
    /// For each flow.
    pub decisions: Vec<Vec<Decision>>,
    pub cut: Vec<Flow>,
    /// Why the reply cannot be relied on.
    pub doubt: Option<String>,
}

impl Reply {
    /// So many flows fit into a key of the store.
    const MOST_CUT: usize = 2000;

    /// The reply to [`Question::IfIsolated`]. If not all flows fit, each server's port is named before any is named again.
    pub fn of_cut(all: BTreeSet<Flow>, are_bridges_tracked: bool) -> Self {
        let mut seen = BTreeSet::new();
        let (mut cut, again): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|flow| seen.insert((flow.server, flow.port)));
        cut.extend(again);
        let more = cut.len().saturating_sub(Self::MOST_CUT);
        cut.truncate(Self::MOST_CUT);
        let untracked =
            "connections between containers on one bridge are not tracked there, and may be cut too";
        let doubts = [
            (more > 0).then(|| {
                format!(
                    "{more} more connections would be cut there than the {} that are listed",
                    Self::MOST_CUT
                )
            }),
            (!are_bridges_tracked).then(|| untracked.to_owned()),
        ];
        let doubt = doubts.into_iter().flatten().reduce(|first, second| format!("{first}; {second}"));
        Self { cut, doubt, ..Self::default() }
    }
}
