//! Finds the watches that a batch of changes matches, with bounded memory.

use super::ranges::IntervalTree;
use crate::keyspace::v3::request::V3Change;

/// The number of matches beyond which some watches are postponed. A revision cannot be divided, and one
/// request can delete any number of keys that all watches match.
pub(super) const MAX_MATCHES: usize = 1 << 20;

/// The watches that match a batch of changes.
#[derive(Debug, Default)]
pub(super) struct Matches {
    /// Pairs of a watch's slot number and the index of a change that the watch matches, in order.
    pub(super) pairs: Vec<(usize, usize)>,
    /// The watches from this slot on have been left out, and must get these changes later.
    pub(super) first_postponed_slot: Option<usize>,
}

impl Matches {
    /// Matches `changes` against the watches in `ranges` for which `wants` is true. Once there are `limit`
    /// matches, the remaining revisions are removed from `changes`. Beyond `max_matches`, watches are
    /// postponed.
    pub(super) fn find(
        ranges: &IntervalTree,
        changes: &mut Vec<V3Change>,
        [limit, max_matches]: [usize; 2],
        wants: impl Fn(usize, &V3Change) -> bool,
    ) -> Matches {
        let mut found = Matches::default();
        // One watch alone always fits, so that every batch makes progress.
        let max_pairs = max_matches.max(2 * changes.len());
        for (at, change) in changes.iter().enumerate() {
            if found.pairs.len() >= limit && change.at.main != changes[at - 1].at.main {
                changes.truncate(at);
                break;
            }
            ranges.containing(&change.kv().key, |slot| {
                if !found.is_postponed(slot) && wants(slot, change) {
                    found.pairs.push((slot, at));
                }
            });
            if found.pairs.len() > max_pairs {
                found.postpone_half();
            }
        }
        found.pairs.sort_unstable();
        found
    }

    /// Whether the watch in this slot has been left out.
    pub(super) fn is_postponed(&self, slot: usize) -> bool {
        self.first_postponed_slot.is_some_and(|first| slot >= first)
    }

    /// Leaves out the watches with the higher slot numbers. The lowest one stays, because it has fewer than
    /// half of the matches.
    fn postpone_half(&mut self) {
        let middle = self.pairs.len() / 2;
        let (_, &mut (first, _), _) = self.pairs.select_nth_unstable(middle);
        self.pairs.retain(|(slot, _)| *slot < first);
        self.first_postponed_slot = Some(first);
    }
}
