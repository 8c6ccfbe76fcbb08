//! The steps of one `cli ping-mesh` run. Each step is a separate request, and the next one starts when all
//! hosts have reported. The hosts thus set the pace, and `cli` knows the order of events without comparing
//! clocks.

use std::collections::BTreeSet;

use overlay_types::{Subnet, number};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// Each host probes the hosts that are `nearest` to `farthest` positions before and after it in the
    /// [`ring`].
    Ring { seed: u64, nearest: usize, farthest: usize },
    /// The two hosts of each pair probe each other. On the second attempt they also diagnose any loss.
    Pairs { pairs: Vec<(Subnet, Subnet)>, is_second_try: bool },
    /// These hosts keep their probe endpoints (emulated containers) up, and monitor whether they stall.
    Attend { session: u64, hosts: BTreeSet<Subnet> },
    /// These hosts end the session that `Attend` started, and report [`super::ProbeReport::was_steady`].
    Release { session: u64, hosts: BTreeSet<Subnet> },
}

impl Step {
    /// Returns the hosts that the host with the subnet `own` must probe, or `None` if it does not take part
    /// in this step. `others` lists all other hosts.
    pub fn peers(&self, own: Subnet, others: impl Iterator<Item = Subnet>) -> Option<BTreeSet<Subnet>> {
        match self {
            Self::Ring { seed, nearest, farthest } => {
                let ring = ring(*seed, others.chain([own]));
                Some(
                    neighbours(&ring, ring.iter().position(|host| *host == own)?, *nearest, *farthest)
                        .collect(),
                )
            }
            Self::Pairs { pairs, .. } => {
                let both_ways = pairs.iter().flat_map(|(a, b)| [(*a, *b), (*b, *a)]);
                let peers: BTreeSet<Subnet> = both_ways.filter(|(a, _)| *a == own).map(|(_, b)| b).collect();
                Some(peers).filter(|peers| !peers.is_empty())
            }
            Self::Attend { hosts, .. } | Self::Release { hosts, .. } => {
                hosts.contains(&own).then(BTreeSet::new)
            }
        }
    }

    /// Returns whether hosts search for causes of packet drops, as `(even without a loss, after a loss)`. The
    /// search costs far more than the probes.
    pub fn runs_diagnosis(step: Option<&Self>) -> (bool, bool) {
        match step {
            None | Some(Self::Pairs { is_second_try: true, .. }) => (true, true),
            Some(step) => (matches!(step, Self::Ring { nearest: 1, .. }), false),
        }
    }
}

/// Sorts the hosts into a pseudo-random order that depends only on `seed`. If a host has missed a lease, its
/// ring differs only around that lease's position.
pub fn ring(seed: u64, hosts: impl Iterator<Item = Subnet>) -> Vec<Subnet> {
    // The mixing function of SplitMix64.
    let mix = |number: u64| {
        let number = (number ^ number >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let number = (number ^ number >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        number ^ number >> 31
    };
    let hash = |host: &Subnet| {
        number(host.base()).to_be_bytes().into_iter().fold(seed, |all, byte| mix(all ^ u64::from(byte)))
    };
    let mut ring: Vec<Subnet> = hosts.collect();
    ring.sort_by_cached_key(|host| (hash(host), *host));
    ring
}

/// Returns the hosts whose shortest distance around the ring from the index `at` is between `nearest` and
/// `farthest`.
pub fn neighbours(
    ring: &[Subnet],
    at: usize,
    nearest: usize,
    farthest: usize,
) -> impl Iterator<Item = Subnet> {
    let distances = nearest.max(1)..=farthest.min(ring.len() / 2);
    distances
        .flat_map(move |distance| [at + distance, at + ring.len() - distance])
        .map(|index| ring[index % ring.len()])
}
