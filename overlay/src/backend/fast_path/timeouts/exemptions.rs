//! Describes the connections that are exempt from the host's timeout policy, because they may take the fast
//! path. This module performs no I/O.
//!
//! All overlayd processes of a host share one table. Each reads the others' exemptions from the comments of
//! their rules, and writes them back.

use std::collections::BTreeMap;

use overlay_types::Subnet;

use crate::host::kernel::nftables::expression::{Expression, Field, host_bits, is_in};

/// The number of rules of each exemption.
pub(super) const RULES_PER_EXEMPTION: usize = 2;

/// The host's subnets, each with its overlay network. Only the connections between a container in the subnet
/// and a container in that network are exempt.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Exemptions(BTreeMap<Subnet, Subnet>);

impl Exemptions {
    /// Reads the comments that [`Self::rules`] has written, and skips all others.
    pub(super) fn parse<'a>(comments: impl IntoIterator<Item = &'a str>) -> Self {
        let parse = |comment: &str| -> Option<(Subnet, Subnet)> {
            let (subnet, network) = comment.split_once(" in ")?;
            Some((subnet.parse().ok()?, network.parse().ok()?))
        };
        Self(comments.into_iter().filter_map(parse).collect())
    }

    pub(super) fn insert(&mut self, subnet: Subnet, network: Subnet) {
        self.0.insert(subnet, network);
    }

    pub(super) fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns the matches and the comment of each rule.
    pub(super) fn rules(&self) -> Vec<(Vec<Expression<'static>>, String)> {
        let mut rules = Vec::new();
        for (&subnet, &network) in &self.0 {
            let source = Field::Source(subnet.family());
            let destination = Field::Destination(subnet.family());
            for (local, other) in [(source, destination), (destination, source)] {
                let matches = vec![
                    is_in(local, subnet),
                    is_in(other, network),
                    Expression::Has(local, container_bits(subnet)),
                    Expression::Has(other, container_bits(subnet)),
                ];
                rules.push((matches, format!("{subnet} in {network}")));
            }
        }
        rules
    }
}

/// Returns the bits of which a container's address has at least one. The first two addresses of a subnet
/// belong to its host. This must agree with [`overlay_bpf::fast_path::Settings::is_container`].
fn container_bits(subnet: Subnet) -> Vec<u8> {
    let mut bits = host_bits(subnet);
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
    fn exemptions_of_other_networks_are_written_back() {
        let mut exemptions = Exemptions::parse(["10.1.0.0/16", "10.2.7.0/24 in 10.2.0.0/16", "other", ""]);
        exemptions.insert("10.1.5.0/24".parse().unwrap(), "10.1.0.0/16".parse().unwrap());

        let mut comments: Vec<String> = exemptions.rules().into_iter().map(|(_, comment)| comment).collect();
        assert_eq!(comments.len(), 2 * RULES_PER_EXEMPTION);
        comments.dedup();
        assert_eq!(comments, ["10.1.5.0/24 in 10.1.0.0/16", "10.2.7.0/24 in 10.2.0.0/16"]);
    }

    #[test]
    fn container_has_a_host_bit_other_than_the_lowest() {
        assert_eq!(container_bits("10.1.4.0/23".parse().unwrap()), [0, 0, 1, 254]);
    }
}
