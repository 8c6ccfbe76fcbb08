//! Divides the steps of services that do not depend on each other into stages.

use std::collections::BTreeMap;

use cli_protocol::projects::release::Release;

use super::stage::{Stage, Step};

/// The steps of one layer of the dependency order. They run in the order of the fields.
#[derive(Default)]
pub(super) struct Layer {
    /// The removals that must precede any start.
    pub(super) clearing: Stage,
    pub(super) together: Stage,
    pub(super) replacements: Vec<Replacement>,
    /// The removals of replicas that have no successor.
    pub(super) surplus: Stage,
    /// The removals that must wait until all later layers are done.
    pub(super) deferred: Stage,
}

/// A start, and the removal of the running replica that it replaces. A recreation has no removal of its own.
pub(super) struct Replacement {
    pub(super) before: Option<Step>,
    pub(super) start: Step,
    pub(super) after: Option<Step>,
}

impl Layer {
    /// Returns the stages, without the deferred one. Each round replaces the next replicas of all services.
    pub(super) fn into_stages(mut self, release: &Release) -> Vec<Stage> {
        // A service with a domain must work as soon as it is replaced, and many projects omit its
        // `depends_on`. It therefore follows the databases, which may have got a new password with it.
        let has_domain = |step: &Step| !release.services[&step.service].domains.is_empty();
        self.replacements.sort_by_key(|replacement| has_domain(&replacement.start));

        let mut rounds: BTreeMap<u32, [Stage; 3]> = BTreeMap::new();
        // For each service, its first round and the number of its replacements so far.
        let mut progress: BTreeMap<String, (u32, u32)> = BTreeMap::new();
        let mut next_turn = 0;
        for Replacement { before, start, after } in self.replacements {
            // Services that go down may stand in for each other, as the members of a database cluster do.
            let service = &release.services[&start.service];
            let takes_turns = service.exclusive.is_some();
            let first_round = if takes_turns || has_domain(&start) { next_turn } else { 0 };
            let (first, count) = progress.entry(start.service.clone()).or_insert((first_round, 0));

            let round = *first + count.checked_div(service.parallelism.unwrap_or(1)).unwrap_or(0);
            *count += 1;
            if takes_turns {
                next_turn = round + 1;
            }

            let [stops, starts, removals] = rounds.entry(round).or_default();
            stops.extend(before);
            starts.push(start);
            removals.extend(after);
        }

        let mut stages = vec![self.clearing, self.together];
        stages.extend(rounds.into_values().flatten());
        stages.push(self.surplus);
        stages
    }
}
