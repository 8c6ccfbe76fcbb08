//! Chooses the fixed addresses of deployed containers. This module performs no I/O.
//!
//! Docker gives a free address to the next container at once, and in any order after a reboot. A client that
//! still has the address would then reach another project, so each address stays with its service.
//!
//! Addresses are counted from the top of the network, because Docker assigns its own from the bottom. Such a
//! *position* means one address in each family, and stays valid when the host gets another subnet.

use std::net::IpAddr;

use overlay_api::runtimes::slices::Slice;
use overlay_types::{Subnet, number};
use serde::{Deserialize, Serialize};

/// The positions and their services, beginning with the one that has been unused for the longest time.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Owners(Vec<(u16, String)>);

/// Returns the address at a position in each subnet, unless that is outside the range for fixed addresses.
fn addresses_at(position: u16, subnets: &[Subnet]) -> Option<Vec<IpAddr>> {
    let address = |subnet: &Subnet| {
        let [first, last] = Slice::new(*subnet)?.fixed_range().map(number);
        let chosen = last.checked_sub(position.into()).filter(|chosen| *chosen >= first)?;
        Some(subnet.family().address(chosen))
    };
    subnets.iter().map(address).collect()
}

impl Owners {
    /// Makes the addresses of the user's own containers the last choice, even after those are removed.
    pub(super) fn reserve(&mut self, subnets: &[Subnet], reserved: &[IpAddr]) {
        for position in 0..u16::MAX {
            let Some(addresses) = addresses_at(position, subnets) else { break };
            if addresses.iter().any(|address| reserved.contains(address)) {
                self.set(position, "");
            }
        }
    }

    /// Returns whether an address was last assigned to this service.
    pub(super) fn has(&self, service: &str, subnets: &[Subnet], address: IpAddr) -> bool {
        let own = self.0.iter().filter(|(_, owner)| owner == service);
        own.filter_map(|(position, _)| addresses_at(*position, subnets)).any(|own| own.contains(&address))
    }

    fn set(&mut self, position: u16, service: &str) {
        self.0.retain(|(other, _)| *other != position);
        self.0.push((position, service.to_owned()));
    }

    /// Returns the addresses for a new replica, or `None` if all are `taken`.
    pub(super) fn assign(
        &mut self,
        service: &str,
        subnets: &[Subnet],
        taken: &[IpAddr],
    ) -> Option<Vec<IpAddr>> {
        let is_free = |position: u16| {
            let addresses = addresses_at(position, subnets);
            addresses.is_some_and(|addresses| addresses.iter().all(|address| !taken.contains(address)))
        };
        self.0.sort_by_key(|(position, owner)| (owner.is_empty(), !is_free(*position)));

        let own = self.0.iter().filter(|(_, owner)| owner == service).map(|(position, _)| *position);
        let used: Vec<u16> = self.0.iter().map(|(position, _)| *position).collect();
        let all = (0..u16::MAX).take_while(|position| addresses_at(*position, subnets).is_some());
        let unused = all.filter(|position| !used.contains(position));
        let chosen = own.chain(unused).chain(used.iter().copied()).find(|position| is_free(*position))?;

        self.set(chosen, service);
        addresses_at(chosen, subnets)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::collections::BTreeMap;

    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::*;

    #[test]
    fn address_changes_its_service_only_after_all_have_been_used() {
        const FIXED_ADDRESSES: usize = 62;
        let subnets = ["10.1.9.128/25".parse().unwrap()];

        for seed in 0..10 {
            let random = &mut StdRng::seed_from_u64(seed);
            let (mut owners, mut taken, mut last_service) = (Owners::default(), Vec::new(), BTreeMap::new());
            loop {
                if !taken.is_empty() && random.random_bool(0.7) {
                    taken.remove(random.random_range(0..taken.len()));
                }

                let service = random.random_range(0..20).to_string();
                let Some(addresses) = owners.assign(&service, &subnets, &taken) else { break };
                assert!(!taken.contains(&addresses[0]), "seed {seed}");
                taken.push(addresses[0]);

                if last_service.insert(addresses[0], service.clone()).is_some_and(|last| last != service) {
                    assert_eq!(last_service.len(), FIXED_ADDRESSES, "seed {seed}");
                }
            }
            assert_eq!(taken.len(), FIXED_ADDRESSES, "seed {seed}");
        }
    }

    #[test]
    fn address_of_the_user_is_avoided_after_its_container_is_removed() {
        let (mut owners, subnets) = (Owners::default(), ["10.1.9.128/25".parse().unwrap()]);
        let reserved = [IpAddr::from([10, 1, 9, 253])];
        owners.reserve(&subnets, &reserved);

        for service in 0..200 {
            assert_ne!(owners.assign(&service.to_string(), &subnets, &[]).unwrap(), reserved);
        }
    }

    #[test]
    fn service_keeps_its_position_in_new_subnets() {
        let mut owners = Owners::default();
        for service in ["web.blog", "web.shop"] {
            owners.assign(service, &["10.1.9.128/25".parse().unwrap()], &[]).unwrap();
        }

        let subnets = ["10.1.7.128/25", "fd00::/112"].map(|subnet| subnet.parse().unwrap());
        let expected = ["10.1.7.252", "fd00::fffc"].map(|address| address.parse::<IpAddr>().unwrap());
        assert_eq!(owners.assign("web.shop", &subnets, &[]).unwrap(), expected);
    }
}
