//! Tracks the subnet leases of all hosts and keeps the selection of peers up to date. New leases, the most
//! common event in a large network, are evaluated incrementally. Any other change re-evaluates all leases.

use std::collections::{BTreeMap, BTreeSet};

use overlay_types::{Peer, Subnet};

use crate::leases::peers::{Judgement, ThisHost, Verdict};
use crate::wire::lease::{Lease, LeaseName};

/// The known leases, and the peers that were selected from them.
#[derive(Debug)]
pub struct LeaseTable {
    leases: BTreeMap<LeaseName, Lease>,
    judged: Judgement,
    /// Whether a lease was changed or removed since the last evaluation.
    is_outdated: bool,
    /// The leases that were added since the last evaluation.
    new: Vec<LeaseName>,
}

/// How the selection of peers has changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VerdictChange {
    /// These peers are new, and nothing else has changed.
    Added(BTreeMap<Subnet, Peer>),
    /// Anything may have changed. This holds the previous selection.
    Other(Verdict),
}

impl LeaseTable {
    /// Creates an empty table.
    pub fn new(us: ThisHost) -> Self {
        // Start as outdated, so that the first evaluation is reported even if there are no peers.
        let (judged, is_outdated) = (Judgement::new([], us), true);
        Self { leases: BTreeMap::new(), judged, is_outdated, new: Vec::new() }
    }

    pub fn leases(&self) -> impl ExactSizeIterator<Item = &Lease> {
        self.leases.values()
    }

    /// Returns the selection of peers as of the last call to [`LeaseTable::evaluate`].
    pub fn verdict(&self) -> &Verdict {
        self.judged.verdict()
    }

    /// Inserts or updates a lease. Returns `false` if the update is ignored.
    ///
    /// Any host can overwrite any lease by mistake, so an invalid value does not replace a valid one, unless
    /// it is the holder's announcement that it has lost its address.
    #[must_use]
    pub fn take(&mut self, lease: Lease) -> bool {
        let name = lease.name();
        match self.leases.get(&name) {
            None => self.new.push(name.clone()),
            Some(known)
                if known.value.is_possible()
                    && !lease.value.is_possible()
                    && lease.value != known.value.without_address() =>
            {
                return false;
            }
            // A renewal does not affect the selection.
            Some(known) if (&known.value, known.created_index) == (&lease.value, lease.created_index) => {}
            Some(_) => self.is_outdated = true,
        }
        self.leases.insert(name, lease);
        true
    }

    /// Removes the lease with this name.
    pub fn remove(&mut self, name: &LeaseName) {
        self.is_outdated |= self.leases.remove(name).is_some();
    }

    /// Removes all leases that are not in `listed`.
    pub fn retain(&mut self, listed: &BTreeSet<LeaseName>) {
        let before = self.leases.len();
        self.leases.retain(|name, _| listed.contains(name));
        self.is_outdated |= self.leases.len() != before;
    }

    /// Updates the selection of peers, and returns `None` if there was nothing to do. If leases were only
    /// added, the existing ones are normally not re-evaluated.
    pub fn judge(&mut self, us: &ThisHost) -> Option<VerdictChange> {
        let is_valid = !self.is_outdated && self.judged.us() == Some(us);
        if is_valid && self.new.is_empty() {
            return None;
        }
        let left_out = self.verdict().left_out().count();
        let mut added = Vec::new();
        let new = std::mem::take(&mut self.new);
        let is_judged = is_valid
            && new.iter().filter_map(|name| self.leases.get(name)).all(|lease| {
                let is_added = self.judged.add(lease);
                added.extend(is_added.then_some(lease.subnet));
                is_added
            });
        if !is_judged {
            let anew = Judgement::new(self.leases.values(), us.clone());
            self.is_outdated = false;
            let before = std::mem::replace(&mut self.judged, anew).into_verdict();
            return Some(VerdictChange::Other(before.without(&added)));
        }
        if self.verdict().left_out().count() > left_out {
            return Some(VerdictChange::Other(self.verdict().clone().without(&added)));
        }
        let peers = &self.verdict().peers;
        Some(VerdictChange::Added(
            added.into_iter().filter_map(|subnet| Some((subnet, *peers.get(&subnet)?))).collect(),
        ))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use overlay_types::HostId;
    use proptest::prelude::*;

    use super::*;
    use crate::host_networks::{HostNetworks, Reached, ReachedBy};
    use crate::leases::peers::tests::{any_lease, mac, us, vxlan};

    #[test]
    fn a_lease_that_no_host_can_have_does_not_end_a_good_one() {
        let good = vxlan("172.17.6.0/24", 6, 6, 3);
        let mut bad = good.clone();
        bad.value.public_ip = [127, 0, 0, 1].into();
        let mut table = LeaseTable::new(us());
        assert!(table.take(bad.clone()) && table.take(good.clone()) && !table.take(bad));
        assert_eq!(table.leases().collect::<Vec<_>>(), [&good]);
        assert_eq!(table.judge(&us()), Some(VerdictChange::Other(Verdict::default())));
        assert_eq!(table.verdict().peers.len(), 1);
        let renewed = Lease { modified_index: 900, ..good };
        assert!(table.take(renewed) && table.judge(&us()).is_none(), "renewals change nothing");
    }

    #[test]
    fn a_new_peer_is_told_without_the_others() {
        let mut table = LeaseTable::new(us());
        let mut news_of = |lease| {
            assert!(table.take(lease));
            table.judge(&us())
        };
        assert_eq!(news_of(vxlan("172.17.6.0/24", 6, 6, 3)), Some(VerdictChange::Other(Verdict::default())));
        let peer = Peer { id: HostId::Vtep(mac(7)), public_ip: [10, 0, 0, 7].into(), port: None };
        let added = [("172.17.7.0/24".parse().unwrap(), peer)].into();
        assert_eq!(news_of(vxlan("172.17.7.0/24", 7, 7, 4)), Some(VerdictChange::Added(added)));
        // A skipped lease is reported too.
        let news = news_of(vxlan("172.17.7.128/25", 8, 8, 5));
        assert!(
            matches!(news, Some(VerdictChange::Other(before)) if before.peers.len() == 2 && before.skipped.is_empty())
        );
    }

    #[test]
    fn a_lease_that_was_made_anew_counts_from_then_on() {
        // Two hosts with one VTEP address.
        let (first, second) = (vxlan("172.17.6.0/24", 6, 6, 3), vxlan("172.17.7.0/24", 7, 6, 4));
        let mut table = LeaseTable::new(us());
        let anew = Lease { created_index: 5, ..first.clone() };
        for (lease, peer) in [(&first, &first), (&second, &first), (&anew, &second)] {
            assert!(table.take(lease.clone()) && table.judge(&us()).is_some());
            assert_eq!(table.verdict().peers.keys().collect::<Vec<_>>(), [&peer.subnet]);
        }
    }

    #[test]
    fn a_host_that_has_lost_its_address_is_no_peer_until_it_has_one() {
        let lease = vxlan("172.17.6.0/24", 6, 6, 3);
        let away = Lease { value: lease.value.without_address(), ..lease.clone() };
        let mut table = LeaseTable::new(us());
        for (lease, peers) in [(&lease, 1), (&away, 0), (&lease, 1)] {
            assert!(table.take(lease.clone()));
            assert!(table.judge(&us()).is_some());
            assert_eq!(table.verdict().peers.len(), peers);
        }
        // A value that another host wrote by mistake has a different VTEP address, or none.
        let other = vxlan("172.17.6.0/24", 7, 7, 4);
        assert!(!table.take(Lease { value: other.value.without_address(), ..other }));
    }

    #[test]
    fn a_lease_that_gets_another_key_leaves_its_route_alone() {
        // flannel makes a host dual-stack by writing the value under the new key and then deleting the old
        // key.
        let ipv4 = vxlan("172.17.6.0/24", 6, 6, 3);
        let both = Lease { rest: "&fd00::-64".to_owned(), created_index: 4, ..ipv4.clone() };
        let mut table = LeaseTable::new(us());
        for lease in [&ipv4, &both] {
            assert!(table.take(lease.clone()) && table.judge(&us()).is_some());
            assert_eq!(table.verdict().peers.len(), 1);
        }
        table.remove(&ipv4.name());
        assert!(table.judge(&us()).is_some());
        assert_eq!((table.verdict().peers.len(), table.verdict().skipped.len()), (1, 0));
    }

    #[derive(Debug, Clone)]
    enum Step {
        Take(Box<Lease>),
        Remove(usize),
        Retain(usize),
        Judge,
    }

    fn any_step() -> impl Strategy<Value = Step> {
        prop_oneof![
            6 => any_lease().prop_map(|lease| Step::Take(Box::new(lease))),
            1 => (0usize..4).prop_map(Step::Remove),
            1 => (0usize..4).prop_map(Step::Retain),
            4 => Just(Step::Judge),
        ]
    }

    proptest! {
        /// After any sequence of changes, the selection equals a fresh evaluation of the current leases.
        #[test]
        fn the_past_makes_no_difference(steps in prop::collection::vec(any_step(), 1..30)) {
            let by = ReachedBy::Address { is_gateway: false };
            let uplink = Reached { network: "172.17.3.0/25".parse().unwrap(), interface: "eth1".into(), by };
            let us = ThisHost { networks: HostNetworks::new(us().network, [uplink]), ..us() };
            let mut table = LeaseTable::new(us.clone());
            let mut leases = BTreeMap::new();
            for step in steps {
                match step {
                    Step::Take(lease) => {
                        if table.take(*lease.clone()) {
                            leases.insert(lease.name(), *lease);
                        }
                    }
                    Step::Remove(n) => {
                        if let Some(name) = leases.keys().nth(n).cloned() {
                            leases.remove(&name);
                            table.remove(&name);
                        }
                    }
                    Step::Retain(n) => {
                        leases = leases.into_iter().take(n).collect();
                        table.retain(&leases.keys().cloned().collect());
                    }
                    Step::Judge => {
                        let before = table.verdict().clone();
                        match table.judge(&us) {
                            None => prop_assert_eq!(table.verdict(), &before),
                            Some(VerdictChange::Other(was)) => prop_assert_eq!(was, before),
                            Some(VerdictChange::Added(peers)) => {
                                let mut now = before;
                                now.peers.extend(peers);
                                prop_assert_eq!(table.verdict(), &now);
                            }
                        }
                        let anew = Judgement::new(table.leases(), us.clone());
                        prop_assert_eq!(table.verdict(), anew.verdict());
                        prop_assert!(anew.verdict().skipped.is_sorted() && anew.verdict().apart.is_sorted());
                    }
                }
                prop_assert!(table.leases().eq(leases.values()));
            }
        }
    }
}
