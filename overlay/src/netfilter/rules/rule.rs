//! A builder for one firewall rule, which can be rendered in the syntax of `iptables` or `nft`.

use overlay_api::wire::mesh::reach::Port;
use overlay_types::{Family, Subnet};

/// Returns the name that `nft` uses for an address family.
pub(crate) fn nft_family(family: Family) -> &'static str {
    match family {
        Family::V4 => "ip",
        Family::V6 => "ip6",
    }
}

/// A match condition. `iptables -S` prints conditions in the order of these variants.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Condition {
    Source(Subnet),
    Destination(Subnet),
    Input(String),
    Output(String),
    Port(&'static str, u16),
    Udp,
    NotTcp,
    TcpAfterSyn,
    MarkBits(u32),
    Mark(u32),
    NewTo(Subnet),
    TranslatedFrom(Subnet),
    TranslatedFromPort(Port),
    NftOnly(String),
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
    pub(super) comment: Option<String>,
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

    /// Matches packets to this port of `udp` or `tcp`.
    pub(crate) fn port(self, protocol: &'static str, port: u16) -> Self {
        self.with(Condition::Port(protocol, port), true)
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

    /// Adds a condition or a statement that only `nft` has. `iptables` rejects such a rule.
    pub(crate) fn nft_only(self, expression: String) -> Self {
        self.with(Condition::NftOnly(expression), true)
    }

    /// Sets the rule's comment. For `iptables`, the text must not need quotes, so it may contain only
    /// letters, digits, `-` and `_`.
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
                Condition::Port(protocol, port) => format!("-p {protocol} -m {protocol} --dport {port}"),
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
                Condition::NftOnly(words) => words.clone(),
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

    /// Renders the rule in `nft` syntax.
    pub(crate) fn for_nft(&self) -> String {
        let ip = |addresses: &Subnet| nft_family(addresses.family());
        let conditions = self.conditions.iter().map(|(condition, holds)| {
            let not = if *holds { "" } else { "!= " };
            match condition {
                Condition::Source(addresses) => format!("{} saddr {not}{addresses}", ip(addresses)),
                Condition::Destination(addresses) => format!("{} daddr {not}{addresses}", ip(addresses)),
                Condition::Input(name) => format!("iifname {not}\"{name}\""),
                Condition::Output(name) => format!("oifname {not}\"{name}\""),
                Condition::Port(protocol, port) => format!("{protocol} dport {port}"),
                Condition::Udp => "meta l4proto udp".to_owned(),
                Condition::NotTcp => "meta l4proto != tcp".to_owned(),
                Condition::TcpAfterSyn => "tcp flags & (syn | ack) != syn".to_owned(),
                Condition::MarkBits(bits) => format!("meta mark & {bits:#010x} == {bits:#010x}"),
                Condition::Mark(mark) => format!("meta mark {mark:#010x}"),
                Condition::NewTo(addresses) => {
                    format!("ct state new ct original {} daddr {addresses}", ip(addresses))
                }
                Condition::TranslatedFrom(addresses) => {
                    format!("ct status dnat ct original {} daddr {addresses}", ip(addresses))
                }
                Condition::TranslatedFromPort(Port { protocol, number }) => {
                    format!("ct status dnat meta l4proto {protocol} ct original proto-dst {number}")
                }
                Condition::NftOnly(words) => words.clone(),
            }
        });
        let verdict = self.verdict.map(|verdict| match verdict {
            Verdict::Accept => "accept",
            Verdict::Drop => "counter drop",
            Verdict::UncountedDrop => "drop",
            Verdict::Return => "return",
            Verdict::Masquerade => "masquerade",
            Verdict::RandomMasquerade => "masquerade fully-random",
        });
        let comment = self.comment.iter().map(|text| format!("comment \"{text}\""));
        conditions.chain(verdict.map(str::to_owned)).chain(comment).collect::<Vec<_>>().join(" ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interface_may_be_named_like_an_option() {
        let rule = Rule::new().not_output("br-data-s").input("veth*").mark_bits(0x4000).count_and_drop();
        assert_eq!(rule.for_iptables(), "-i veth+ ! -o br-data-s -m mark --mark 0x4000/0x4000 -j DROP");
        assert_eq!(
            rule.for_nft(),
            r#"oifname != "br-data-s" iifname "veth*" meta mark & 0x00004000 == 0x00004000 counter drop"#
        );
    }
}
