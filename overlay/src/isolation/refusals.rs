//! Sums up the refused connections by rule and by protected workload, for the metrics. The kernel and the
//! packet queue count them by address. This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_api::containers::INTERNAL;
use overlay_api::wire::mesh::reach::Side;

use super::rules::Rules;

/// The number of series beyond which refusals are counted as [`OTHER`].
const MAX_SERIES: usize = 100;
const OTHER: &str = "other";
/// The maximum length of a rule's name. A label can be ten times as long.
const MAX_RULE_CHARS: usize = 200;

/// The numbers of refusals by the side of the rules, and by the address that they protect or confine.
pub(super) type ByAddress = BTreeMap<(Side, IpAddr), u64>;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Series {
    pub side: Side,
    pub rule: String,
    /// The name of the server, or of the client for an egress rule.
    pub workload: String,
}

impl Series {
    pub(super) fn new(rules: &Rules, (side, address): (Side, IpAddr), workload: Option<&String>) -> Self {
        let is_internal = rules.egress.as_ref().is_some_and(|egress| egress.confines(address));
        let rule = match rules.guards.get(&(side, address)) {
            Some(guard) => Vec::from_iter(guard.iter().map(|index| &*rules.policies[*index].name)).join(", "),
            None if side == Side::Egress && is_internal => format!("the label {INTERNAL}"),
            None => "an address without a known owner".to_owned(),
        };
        let workload = workload.map_or("unknown", String::as_str).to_owned();
        Self { side, rule: rule.chars().take(MAX_RULE_CHARS).collect(), workload }
    }
}

#[derive(Debug, Default)]
pub(super) struct Refusals {
    /// The kernel's counters at the last update. Each restarts when it expires, or with its table.
    pub counted: ByAddress,
    pub totals: BTreeMap<Series, u64>,
}

impl Refusals {
    /// Adds what the `kernel` has counted since the last update, and what the queue has dropped since then.
    pub(super) fn update(
        &mut self,
        kernel: ByAddress,
        queued: ByAddress,
        series_of: impl Fn((Side, IpAddr)) -> Series,
    ) {
        let increase = |(key, count): (&(Side, IpAddr), &u64)| {
            let before = self.counted.get(key).copied().unwrap_or(0);
            (*key, count.checked_sub(before).unwrap_or(*count))
        };
        let increases = kernel.iter().map(increase).chain(queued);
        let increases: Vec<(Series, u64)> = increases.map(|(key, count)| (series_of(key), count)).collect();
        self.counted = kernel;

        // Pods come and go, and must not use up the series for good.
        if self.totals.len() >= MAX_SERIES {
            let recent: BTreeSet<&Series> = increases.iter().map(|(series, _)| series).collect();
            self.totals.retain(|series, _| series.rule == OTHER || recent.contains(series));
        }
        for (mut series, count) in increases {
            if self.totals.len() >= MAX_SERIES && !self.totals.contains_key(&series) {
                series = Series { side: series.side, rule: OTHER.to_owned(), workload: OTHER.to_owned() };
            }
            *self.totals.entry(series).or_default() += count;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(addresses: std::ops::Range<u32>, count: u64) -> ByAddress {
        addresses.map(|bits| ((Side::Ingress, bits.to_be_bytes().into()), count)).collect()
    }

    fn series((side, address): (Side, IpAddr)) -> Series {
        Series { side, rule: "a policy".to_owned(), workload: address.to_string() }
    }

    #[test]
    fn series_are_bounded_and_no_refusal_is_lost_or_counted_twice() {
        let mut refusals = Refusals::default();
        // The third update follows a replacement of the table.
        for (kernel, queued, total) in [(5, 1, 6), (7, 0, 8), (2, 1, 11)] {
            refusals.update(counts(0..300, kernel), counts(0..300, queued), series);
            assert_eq!(refusals.totals.len(), MAX_SERIES + 1);
            assert_eq!(refusals.totals.values().sum::<u64>(), 300 * total);
        }

        refusals.update(counts(300..301, 1), ByAddress::new(), series);
        assert_eq!(refusals.totals.get(&series((Side::Ingress, 300_u32.to_be_bytes().into()))), Some(&1));
    }
}
