//! Chooses the reachable host through which a host behind NAT exchanges packets with each host of another site. This
//! module performs no I/O.
//!
//! The remote host's subnets become allowed IPs of the relay. WireGuard checks those on receipt too, so packets pass
//! only while both ends use the same relay. The store cannot tell them which: it may have failed with the relay, and
//! does not know which paths work. The ends therefore keep a relay while heartbeats arrive, and otherwise search.
//! Both try the next relay. From then on, the end with the lower key waits at each relay until the other has tried all.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_types::site::Site;
use overlay_types::{Subnet, WireGuardKey};
use tracing::info;

use super::peers::{Hosts, LeaseHolder};
use crate::host::kernel::wireguard::DeviceState;

/// The number of reachable hosts that serve as relays. The longest search grows with its square.
const MAX_RELAYS: usize = 4;
/// The number of rounds without a heartbeat after which a relay is given up.
const SILENT_ROUNDS: usize = 3;

pub(super) struct Relays {
    site: Site,
    own_key: WireGuardKey,
    /// The hosts that this host reaches without a relay.
    direct: Hosts,
    /// The reachable hosts with the lowest subnets, so that all hosts have the same list.
    candidates: Vec<WireGuardKey>,
    paths: BTreeMap<WireGuardKey, RelayedPath>,
}

struct RelayedPath {
    subnets: BTreeSet<Subnet>,
    relay: WireGuardKey,
    /// The number of silent rounds until the next relay is tried.
    rounds_left: usize,
    /// The relay through which the last heartbeat arrived.
    confirmed: Option<WireGuardKey>,
}

/// Returns the overlay address of the host with these subnets. IPv4 sorts first.
fn address(subnets: &BTreeSet<Subnet>) -> Option<IpAddr> {
    subnets.first().map(|subnet| subnet.base())
}

impl Relays {
    pub(super) fn new(site: Site, own_key: WireGuardKey) -> Self {
        Self { site, own_key, direct: Hosts::new(), candidates: Vec::new(), paths: BTreeMap::new() }
    }

    /// Replaces the other hosts. A path keeps the relay that it has on the `device`, so a restart interrupts nothing.
    pub(super) fn set_hosts(&mut self, hosts: Hosts, device: &DeviceState) {
        self.candidates = hosts.iter().filter(|(_, host)| host.site.is_none()).map(|(key, _)| *key).collect();
        self.candidates.sort_by_key(|key| address(&hosts[key].subnets));
        self.candidates.truncate(MAX_RELAYS);

        let known = std::mem::take(&mut self.paths);
        self.direct.clear();
        for (key, host) in hosts {
            if host.site.is_none_or(|site| site == self.site) {
                self.direct.insert(key, LeaseHolder { site: None, ..host });
                continue;
            }

            let is_in_use = |relay: &&WireGuardKey| {
                device.peers.get(relay).is_some_and(|relay| !relay.allowed.is_disjoint(&host.subnets))
            };
            if let Some(&relay) = self.candidates.iter().find(is_in_use).or(self.candidates.first()) {
                let rounds_left = known.get(&key).map_or(SILENT_ROUNDS, |path| path.rounds_left);
                let confirmed = known.get(&key).and_then(|path| path.confirmed);
                self.paths.insert(key, RelayedPath { subnets: host.subnets, relay, rounds_left, confirmed });
            }
        }
    }

    /// Returns the device's peers, in which each relay also has the subnets that are reached through it.
    pub(super) fn peers(&self) -> Hosts {
        let mut peers = self.direct.clone();
        for path in self.paths.values() {
            peers.entry(path.relay).and_modify(|relay| relay.subnets.extend(&path.subnets));
        }
        peers
    }

    pub(super) fn relayed_subnets(&self) -> BTreeSet<Subnet> {
        self.paths.values().flat_map(|path| &path.subnets).copied().collect()
    }

    pub(super) fn relay_addresses(&self) -> Vec<IpAddr> {
        self.candidates.iter().filter_map(|key| address(&self.direct[key].subnets)).collect()
    }

    /// Returns the hosts that need heartbeats. With one relay, there is nothing to choose.
    pub(super) fn monitored_addresses(&self) -> Vec<IpAddr> {
        if self.candidates.len() < 2 {
            return Vec::new();
        }
        self.paths.values().filter_map(|path| address(&path.subnets)).collect()
    }

    /// Records the hosts that were `heard` in one round. Returns whether a path has another relay now.
    pub(super) fn finish_round(&mut self, heard: &BTreeSet<IpAddr>) -> bool {
        let count = self.candidates.len();
        // With one relay, no heartbeats are sent.
        if count < 2 {
            return false;
        }

        let mut has_changed = false;
        for (key, path) in &mut self.paths {
            if address(&path.subnets).is_some_and(|address| heard.contains(&address)) {
                if path.confirmed.replace(path.relay) != Some(path.relay) {
                    let relay = self.direct[&path.relay].endpoint;
                    info!(subnets = ?path.subnets, %relay, "reaching a host of another site through this relay");
                }
                path.rounds_left = SILENT_ROUNDS;
                continue;
            }

            path.rounds_left -= 1;
            if path.rounds_left == 0 {
                let index = self.candidates.iter().position(|relay| *relay == path.relay).unwrap_or_default();
                path.relay = self.candidates[(index + 1) % count];
                path.rounds_left =
                    if self.own_key < *key { (count + 1) * SILENT_ROUNDS } else { SILENT_ROUNDS };
                has_changed = true;
            }
        }
        has_changed
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::host::kernel::wireguard::PeerState;

    fn key(n: u8) -> WireGuardKey {
        WireGuardKey([n; 32])
    }

    fn subnet(n: u8) -> Subnet {
        Subnet::new([172, 17, n, 0].into(), 24).unwrap()
    }

    /// Returns the view of host `own`. Hosts 0 to 3 are reachable, 10 and 11 share a site, and 20 is at another.
    fn view(own: u8, device: &DeviceState) -> Relays {
        let site = |n: u8| if n < 10 { None } else { Some(Site::new(&(n / 10).to_string())) };
        let host = |n| {
            (
                key(n),
                LeaseHolder {
                    endpoint: ([10, 0, 0, n], 1).into(),
                    subnets: [subnet(n)].into(),
                    site: site(n),
                },
            )
        };
        let mut relays = Relays::new(site(own).unwrap(), key(own));
        relays.set_hosts(
            [0, 1, 2, 3, 10, 11, 20].into_iter().filter(|n| *n != own).map(host).collect(),
            device,
        );
        relays
    }

    fn next_hop(relays: &Relays, to: u8) -> u8 {
        relays.peers().iter().find(|(_, host)| host.subnets.contains(&subnet(to))).unwrap().0.0[0]
    }

    /// Runs one round between hosts 10 and 20, and returns whether packets have passed.
    fn round(ends: &mut [Relays; 2], works: impl Fn(u8) -> bool) -> bool {
        let relay = next_hop(&ends[0], 20);
        let passes = relay == next_hop(&ends[1], 10) && works(relay);
        let heard = if passes { [10, 20].map(|n| subnet(n).base()).into() } else { BTreeSet::new() };
        for end in ends {
            end.finish_round(&heard);
        }
        passes
    }

    #[test]
    fn only_hosts_of_other_sites_are_relayed() {
        let relays = view(10, &DeviceState::default());
        assert_eq!([3, 11, 20].map(|to| next_hop(&relays, to)), [3, 11, 0]);
    }

    #[test]
    fn a_restart_keeps_the_relay() {
        let relay = PeerState { allowed: [subnet(2), subnet(20)].into(), ..PeerState::default() };
        let device = DeviceState { peers: [(key(2), relay)].into(), ..DeviceState::default() };
        assert_eq!(next_hop(&view(10, &device), 20), 2);
    }

    #[test]
    fn both_ends_leave_a_failed_relay_together() {
        let mut ends = [10, 20].map(|own| view(own, &DeviceState::default()));
        assert_eq!((0..99).position(|_| round(&mut ends, |relay| relay != 0)), Some(SILENT_ROUNDS));
    }

    proptest! {
        #[test]
        fn the_ends_meet_at_the_only_working_relay_and_stay(working in 0u8..4, head_starts in [0..80, 0..80]) {
            let mut ends = [10, 20].map(|own| view(own, &DeviceState::default()));
            for (end, rounds) in ends.iter_mut().zip(head_starts) {
                for _ in 0..rounds {
                    end.finish_round(&BTreeSet::new());
                }
            }

            let limit = (MAX_RELAYS + 1).pow(2) * SILENT_ROUNDS;
            prop_assert!((0..limit).any(|_| round(&mut ends, |relay| relay == working)));
            prop_assert!((0..limit).all(|_| round(&mut ends, |_| true)));
        }
    }
}
