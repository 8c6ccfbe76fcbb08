//! A builder for one firewall rule, which can be rendered for `iptables` or encoded for nftables.

use overlay_api::wire::mesh::reach::{Port, Protocol};
use overlay_types::{Family, Subnet};

use crate::host::kernel::nftables::expression::{
    Expression, Field, has_destination_nat, has_prefix, interface_name, is_new,
};
use crate::host::kernel::nftables::layout::Chain;

const SYN: u8 = 0x02;
const ACK: u8 = 0x10;

/// A match condition. `iptables -S` prints conditions in the order of these variants.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Condition {
    Source(Subnet),
    Destination(Subnet),
    Input(String),
    Output(String),
    Port(Port),
    Udp,
    NotTcp,
    TcpAfterSyn,
    MarkBits(u32),
    Mark(u32),
    NewTo(Subnet),
    TranslatedFrom(Subnet),
    TranslatedFromPort(Port),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Accept,
    Drop,
    UncountedDrop,
    Return,
    Masquerade,
    RandomMasquerade,
}

/// A rule, such as `Rule::new().source(network).not_output(device).masquerade()`. A `*` at the end of an
/// interface's name is a wildcard.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[must_use]
pub(crate) struct Rule {
    /// The conditions, each with `false` if it is negated.
    conditions: Vec<(Condition, bool)>,
    verdict: Option<Verdict>,
    comment: Option<String>,
}

impl Rule {
    pub(crate) fn new() -> Self {
        Self::default()
    }

    fn with(mut self, condition: Condition, holds: bool) -> Self {
        self.conditions.push((condition, holds));
        self
    }

    pub(crate) fn source(self, addresses: Subnet) -> Self {
        self.with(Condition::Source(addresses), true)
    }

    pub(crate) fn not_source(self, addresses: Subnet) -> Self {
        self.with(Condition::Source(addresses), false)
    }

    pub(crate) fn destination(self, addresses: Subnet) -> Self {
        self.with(Condition::Destination(addresses), true)
    }

    pub(crate) fn not_destination(self, addresses: Subnet) -> Self {
        self.with(Condition::Destination(addresses), false)
    }

    pub(crate) fn input(self, interface: &str) -> Self {
        self.with(Condition::Input(interface.to_owned()), true)
    }

    pub(crate) fn not_input(self, interface: &str) -> Self {
        self.with(Condition::Input(interface.to_owned()), false)
    }

    pub(crate) fn output(self, interface: &str) -> Self {
        self.with(Condition::Output(interface.to_owned()), true)
    }

    pub(crate) fn not_output(self, interface: &str) -> Self {
        self.with(Condition::Output(interface.to_owned()), false)
    }

    pub(crate) fn accept(self) -> Self {
        Self { verdict: Some(Verdict::Accept), ..self }
    }

    pub(crate) fn count_and_drop(self) -> Self {
        Self { verdict: Some(Verdict::Drop), ..self }
    }

    /// Drops packets that are expected, so listings do not count them.
    pub(crate) fn drop_uncounted(self) -> Self {
        Self { verdict: Some(Verdict::UncountedDrop), ..self }
    }

    /// Drops the packets with exactly this mark.
    pub(crate) fn drop_marked(self, mark: u32) -> Self {
        self.with(Condition::Mark(mark), true).drop_uncounted()
    }

    pub(crate) fn leave_chain(self) -> Self {
        Self { verdict: Some(Verdict::Return), ..self }
    }

    pub(crate) fn masquerade(self) -> Self {
        Self { verdict: Some(Verdict::Masquerade), ..self }
    }

    /// Precedes a masquerading rule with one that chooses the source ports of UDP at random. Any other rule
    /// stays as it is.
    pub(crate) fn with_random_udp_ports(self) -> Vec<Self> {
        if self.verdict != Some(Verdict::Masquerade) {
            return vec![self];
        }
        let for_udp = self.clone().with(Condition::Udp, true);
        vec![Self { verdict: Some(Verdict::RandomMasquerade), ..for_udp }, self]
    }

    pub(crate) fn port(self, protocol: Protocol, number: u16) -> Self {
        self.with(Condition::Port(Port { protocol, number }), true)
    }

    pub(crate) fn not_tcp(self) -> Self {
        self.with(Condition::NotTcp, true)
    }

    /// Matches all TCP packets except the SYN that opens a connection.
    pub(crate) fn tcp_after_syn(self) -> Self {
        self.with(Condition::TcpAfterSyn, true)
    }

    /// Matches packets whose mark has all of these bits.
    pub(crate) fn mark_bits(self, bits: u32) -> Self {
        self.with(Condition::MarkBits(bits), true)
    }

    /// Matches new connections whose client has named one of these addresses, whatever DNAT has done.
    pub(crate) fn new_to(self, addresses: Subnet) -> Self {
        self.with(Condition::NewTo(addresses), true)
    }

    /// Matches connections to these addresses that DNAT has sent elsewhere.
    pub(crate) fn translated_from(self, addresses: Subnet) -> Self {
        self.with(Condition::TranslatedFrom(addresses), true)
    }

    /// Matches connections to this port that DNAT has sent elsewhere.
    pub(crate) fn translated_from_port(self, port: Port) -> Self {
        self.with(Condition::TranslatedFromPort(port), true)
    }

    /// Sets the comment by which the rule is recognised in a chain of `iptables`. The text must not need
    /// quotes, so it may contain only letters, digits, `-` and `_`.
    pub(crate) fn comment(self, text: String) -> Self {
        Self { comment: Some(text), ..self }
    }

    /// Renders the rule as `iptables -S` prints it, without `-A CHAIN`.
    pub(crate) fn for_iptables(&self) -> String {
        let pattern = |name: &str| name.strip_suffix('*').map_or(name.to_owned(), |stem| format!("{stem}+"));
        let mut conditions: Vec<_> = self.conditions.iter().collect();
        conditions.sort();
        let conditions = conditions.into_iter().map(|(condition, holds)| {
            let not = if *holds { "" } else { "! " };
            match condition {
                Condition::Source(addresses) => format!("{not}-s {addresses}"),
                Condition::Destination(addresses) => format!("{not}-d {addresses}"),
                Condition::Input(name) => format!("{not}-i {}", pattern(name)),
                Condition::Output(name) => format!("{not}-o {}", pattern(name)),
                Condition::Port(Port { protocol, number }) => {
                    format!("-p {protocol} -m {protocol} --dport {number}")
                }
                Condition::Udp => "-p udp".to_owned(),
                Condition::NotTcp => "! -p tcp".to_owned(),
                Condition::TcpAfterSyn => "-p tcp -m tcp ! --tcp-flags SYN,ACK SYN".to_owned(),
                Condition::MarkBits(bits) => format!("-m mark --mark {bits:#x}/{bits:#x}"),
                Condition::Mark(mark) => format!("-m mark --mark {mark:#x}"),
                Condition::NewTo(addresses) => format!("-m conntrack --ctstate NEW --ctorigdst {addresses}"),
                Condition::TranslatedFrom(addresses) => {
                    format!("-m conntrack --ctstate DNAT --ctorigdst {addresses}")
                }
                Condition::TranslatedFromPort(Port { protocol, number }) => format!(
                    "-m conntrack --ctstate DNAT --ctproto {} --ctorigdstport {number}",
                    *protocol as u8
                ),
            }
        });
        let comment = self.comment.iter().map(|text| format!("-m comment --comment {text}"));
        let verdict = self.verdict.map(|verdict| match verdict {
            Verdict::Accept => "-j ACCEPT",
            Verdict::Drop | Verdict::UncountedDrop => "-j DROP",
            Verdict::Return => "-j RETURN",
            Verdict::Masquerade => "-j MASQUERADE",
            Verdict::RandomMasquerade => "-j MASQUERADE --random-fully",
        });
        conditions.chain(comment).chain(verdict.map(str::to_owned)).collect::<Vec<_>>().join(" ")
    }

    /// Returns the rule's matches and its verdict for an nftables table of their address family.
    pub(crate) fn expressions(&self) -> Vec<Expression<'static>> {
        let matches = self.conditions.iter().flat_map(|(condition, holds)| condition.expressions(*holds));
        let verdict = self.verdict.map_or_default(|verdict| match verdict {
            Verdict::Accept => vec![Expression::Accept],
            Verdict::Drop => vec![Expression::Count(0), Expression::Drop],
            Verdict::UncountedDrop => vec![Expression::Drop],
            Verdict::Return => vec![Expression::Return],
            Verdict::Masquerade => vec![Expression::Masquerade],
            Verdict::RandomMasquerade => vec![Expression::RandomMasquerade],
        });
        matches.chain(verdict).collect()
    }
}

/// Appends the rules to a chain of nftables.
pub(super) fn add_rules(chain: &mut Chain, rules: impl IntoIterator<Item = Rule>) {
    for rule in rules {
        chain.rule(rule.expressions());
    }
}

impl Condition {
    /// Only addresses and interfaces can be negated.
    fn expressions(&self, holds: bool) -> Vec<Expression<'static>> {
        let address =
            |field: fn(Family) -> Field, subnet: &Subnet| has_prefix(field(subnet.family()), *subnet, holds);
        let interface = |field, name: &str| {
            let value = name.strip_suffix('*').map_or_else(|| interface_name(name), Into::into);
            if holds { Expression::Is(field, value) } else { Expression::IsNot(field, value) }
        };
        let is_protocol = |protocol: Protocol| Expression::Is(Field::Protocol, vec![protocol as u8]);
        let is_port = |field, port: &Port| {
            vec![is_protocol(port.protocol), Expression::Is(field, port.number.to_be_bytes().to_vec())]
        };
        match self {
            Self::Source(addresses) => vec![address(Field::Source, addresses)],
            Self::Destination(addresses) => vec![address(Field::Destination, addresses)],
            Self::Input(name) => vec![interface(Field::InputInterface, name)],
            Self::Output(name) => vec![interface(Field::OutputInterface, name)],
            Self::Port(port) => is_port(Field::DestinationPort, port),
            Self::Udp => vec![Expression::IsUdp],
            Self::NotTcp => vec![Expression::IsNot(Field::Protocol, vec![Protocol::Tcp as u8])],
            Self::TcpAfterSyn => {
                let (mask, value) = (vec![SYN | ACK], vec![SYN]);
                let is_no_syn = Expression::Masked { field: Field::TcpFlags, mask, value, is_equal: false };
                vec![is_protocol(Protocol::Tcp), is_no_syn]
            }
            Self::MarkBits(bits) => {
                let mask = bits.to_ne_bytes().to_vec();
                vec![Expression::Masked { field: Field::Mark, value: mask.clone(), mask, is_equal: true }]
            }
            Self::Mark(mark) => vec![Expression::Is(Field::Mark, mark.to_ne_bytes().to_vec())],
            Self::NewTo(addresses) => vec![is_new(), address(Field::OriginalDestination, addresses)],
            Self::TranslatedFrom(addresses) => {
                vec![has_destination_nat(), address(Field::OriginalDestination, addresses)]
            }
            Self::TranslatedFromPort(port) => {
                [vec![has_destination_nat()], is_port(Field::OriginalPort, port)].concat()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interface_may_be_named_like_an_option() {
        let rule = Rule::new().not_output("br-data-s").input("veth*").mark_bits(0x4000).count_and_drop();
        assert_eq!(rule.for_iptables(), "-i veth+ ! -o br-data-s -m mark --mark 0x4000/0x4000 -j DROP");
    }
}
