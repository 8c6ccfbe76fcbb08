//! The steps of one `cli ping-mesh`. Each is a request of its own, and the next begins when all hosts have reported. So the hosts set the
//! pace, and `cli` knows in which order they have done things without comparing clocks.
//!
//! Earlier releases do not know steps: they probe all hosts each time.

use std::collections::BTreeSet;

use overlay_types::{Subnet, number};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// Each host probes those that are `nearest` to `farthest` places before and after it in the [`ring`].
    Ring { seed: u64, nearest: usize, farthest: usize },
    /// The two hosts of each pair probe each other. In a second try they also look for the cause of a loss.
    Pairs { pairs: Vec<(Subnet, Subnet)>, is_second_try: bool },
    /// These hosts keep their stand-ins, and watch whether they run without a pause.
    Attend { session: u64, hosts: BTreeSet<Subnet> },
    /// They end that, and report [`super::ProbeReport::was_steady`].
    Release { session: u64, hosts: BTreeSet<Subnet> },
}

impl Step {
    /// The hosts that the one with the subnet `own` probes, among the `others`. `None` if the step is not for it.
    pub fn peers(&self, own: Subnet, others: impl Iterator<Item = Subnet>) -> Option<BTreeSet<Subnet>> {
        match self {
            Self::Ring { seed, nearest, farthest } => {
                let ring = ring(*seed, others.chain([own]));
                Some(neighbours(&ring, ring.iter().position(|it| *it == own)?, *nearest, *farthest).collect())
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

    /// Whether hosts look for what drops packets: even without a loss, and after one. That costs far more than probes.
    pub fn examines(step: Option<&Self>) -> (bool, bool) {
        match step {
            None | Some(Self::Pairs { is_second_try: true, .. }) => (true, true),
            Some(step) => (matches!(step, Self::Ring { nearest: 1, .. }), false),
        }
    }
}

/// The hosts in a random order that all who know the seed agree on. A host that lacks one lease differs only near that.
pub fn ring(seed: u64, hosts: impl Iterator<Item = Subnet>) -> Vec<Subnet> {
    // The mixing function of SplitMix64.
    let mix = |number: u64| {
        let number = (number ^ number >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let number = (number ^ number >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        number ^ number >> 31
    };
    let place = |host: &Subnet| {
        number(host.base()).to_be_bytes().into_iter().fold(seed, |all, byte| mix(all ^ u64::from(byte)))
    };
    let mut ring: Vec<Subnet> = hosts.collect();
    ring.sort_by_cached_key(|host| (place(host), *host));
    ring
}

/// The hosts that are `nearest` to `farthest` places away from `at`, by the shorter way round.
pub fn neighbours(
    ring: &[Subnet],
    at: usize,
    nearest: usize,
    farthest: usize,
) -> impl Iterator<Item = Subnet> {
    let distances = nearest.max(1)..=farthest.min(ring.len() / 2);
    distances
        .flat_map(move |distance| [at + distance, at + ring.len() - distance])
        .map(|place| ring[place % ring.len()])
}
