//! Describes the connections that are exempt from the host's timeout policy, because they may take the fast
//! path. This module performs no I/O.
//!
//! All overlayd processes of a host share one table. Each reads the others' exemptions from the comments of
//! their rules, and writes them back.

use std::collections::BTreeMap;

use overlay_types::Subnet;

use crate::host::kernel::nftables::expression::{Expression, Field, bytes, is_in};

/// The number of rules of each exemption.
pub(super) const RULES_PER_EXEMPTION: usize = 2;

/// The host's subnets, each with its overlay network. Only the connections between a container in the subnet
/// and a container in that network are exempt.
///
/// A subnet without a network comes from Weft 0.8.0, which needs the exemption for all of its connections.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Exemptions(BTreeMap<Subnet, Option<Subnet>>);

impl Exemptions {
    /// Reads the comments that [`Self::rules`] has written, and skips all others.
    pub(super) fn parse<'a>(comments: impl IntoIterator<Item = &'a str>) -> Self {
        let mut exemptions = BTreeMap::new();
        for comment in comments {
            let (subnet, network) = comment.split_once(" in ").unwrap_or((comment, ""));
            let Ok(subnet) = subnet.parse::<Subnet>() else { continue };
            let known: &mut Option<Subnet> = exemptions.entry(subnet).or_default();
            *known = known.or(network.parse().ok());
        }
        Self(exemptions)
    }

    /// Adds the exemption of a subnet, and removes those that Weft 0.8.0 has written for the same network.
    pub(super) fn insert(&mut self, subnet: Subnet, network: Subnet) {
        self.0.retain(|other, other_network| other_network.is_some() || !network.overlaps(*other));
        self.0.insert(subnet, Some(network));
    }

    pub(super) fn contains(&self, subnet: Subnet) -> bool {
        self.0.contains_key(&subnet)
    }

    /// Returns whether any exemption comes from Weft 0.8.0.
    pub(super) fn has_any_without_network(&self) -> bool {
        self.0.values().any(Option::is_none)
    }

    pub(super) fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns the matches and the comment of each rule. Weft 0.8.0 keeps an exemption only if one of its
    /// comments is a plain subnet.
    pub(super) fn rules(&self) -> Vec<(Vec<Expression<'static>>, String)> {
        let mut rules = Vec::new();
        for (&subnet, &network) in &self.0 {
            let source = Field::Source(subnet.family());
            let destination = Field::Destination(subnet.family());
            let Some(network) = network else {
                rules.push((vec![is_in(source, subnet)], subnet.to_string()));
                rules.push((vec![is_in(destination, subnet)], subnet.to_string()));
                continue;
            };

            let between = |local, other| {
                vec![
                    is_in(local, subnet),
                    is_in(other, network),
                    Expression::Has(local, container_bits(subnet)),
                    Expression::Has(other, container_bits(subnet)),
                ]
            };
            rules.push((between(source, destination), subnet.to_string()));
            rules.push((between(destination, source), format!("{subnet} in {network}")));
        }
        rules
    }
}

/// Returns the bits of which a container's address has at least one. The first two addresses of a subnet
/// belong to its host. This must agree with [`overlay_bpf::fast_path::Settings::is_container`].
fn container_bits(subnet: Subnet) -> Vec<u8> {
    let [base, last] = [subnet.base(), subnet.last()].map(bytes);
    let mut bits: Vec<u8> = base.iter().zip(&last).map(|(base, last)| base ^ last).collect();
    if let Some(lowest) = bits.last_mut() {
        *lowest &= !1;
    }
    bits
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn upgrade_narrows_only_the_exemptions_of_its_own_network() {
        let mut exemptions = Exemptions::parse(["10.1.0.0/16", "10.1.5.0/24", "10.2.7.0/24", "other", ""]);
        exemptions.insert("10.1.5.0/24".parse().unwrap(), "10.1.0.0/16".parse().unwrap());

        let comments: Vec<String> = exemptions.rules().into_iter().map(|(_, comment)| comment).collect();
        assert_eq!(comments, ["10.1.5.0/24", "10.1.5.0/24 in 10.1.0.0/16", "10.2.7.0/24", "10.2.7.0/24"]);
        assert_eq!(Exemptions::parse(comments.iter().map(String::as_str)), exemptions);
    }

    #[test]
    fn container_has_a_host_bit_other_than_the_lowest() {
        assert_eq!(container_bits("10.1.4.0/23".parse().unwrap()), [0, 0, 1, 254]);
    }
}
