//! Counts equal observations, within limits on the memory and on the size of a report. This module performs
//! no I/O.

use std::collections::BTreeMap;

use overlay_api::wire::mesh::flows::{Counts, FlowReport, Observation};

/// The maximum number of different observations. Half of the places are reserved for failures.
const MAX_OBSERVATIONS: usize = 8192;
/// The maximum size of a report's observations as JSON. A report is one value in the store.
const MAX_REPORT_BYTES: usize = 256 << 10;

#[derive(Debug, Clone, Default)]
pub(super) struct Tally {
    pub counts: BTreeMap<Observation, Counts>,
    pub is_truncated: bool,
}

impl Tally {
    pub(super) fn add(&mut self, observation: Observation, Counts { open, new }: Counts) {
        let capacity = if observation.outcome.is_failure() { MAX_OBSERVATIONS } else { MAX_OBSERVATIONS / 2 };
        if self.counts.len() >= capacity && !self.counts.contains_key(&observation) {
            self.is_truncated = true;
            return;
        }

        let counts = self.counts.entry(observation).or_default();
        counts.open += open;
        counts.new += new;
    }

    /// Counts one new connection or lookup for each observation.
    pub(super) fn add_new(&mut self, observations: impl IntoIterator<Item = Observation>) {
        for observation in observations {
            self.add(observation, Counts { open: 0, new: 1 });
        }
    }

    /// Returns a report with as many observations as fit, starting with the failures.
    pub(super) fn into_report(self) -> FlowReport {
        let mut observations = Vec::from_iter(self.counts);
        observations.sort_by_key(|(observation, _)| !observation.outcome.is_failure());

        let mut bytes = 0;
        let first_omitted = observations.iter().position(|observation| {
            bytes += serde_json::to_vec(observation).map_or(0, |json| json.len());
            bytes > MAX_REPORT_BYTES
        });
        observations.truncate(first_omitted.unwrap_or(usize::MAX));
        let is_truncated = self.is_truncated || first_omitted.is_some();
        FlowReport { observations, is_truncated, ..FlowReport::default() }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use overlay_api::wire::mesh::flows::{ObservedFlow, Outcome, Subject};
    use overlay_api::wire::mesh::reach::Flow;

    use super::*;

    #[test]
    fn failure_survives_any_number_of_successes() {
        let observation = |client: u32, outcome| {
            let [client, server] = [client, 1].map(|bits| bits.to_be_bytes().into());
            let flow = Flow { client, server, port: "80".parse().unwrap() };
            let flow = ObservedFlow { flow, dialled: None, masqueraded: None };
            Observation { subject: Subject::Connection(flow), outcome }
        };
        let mut tally = Tally::default();
        tally.add_new((0..10_000).map(|client| observation(client, Outcome::Connected)));
        tally.add_new([observation(u32::MAX, Outcome::NothingListens)]);
        assert_eq!(tally.counts.len(), MAX_OBSERVATIONS / 2 + 1);

        let report = tally.into_report();
        assert!(report.is_truncated);
        assert_eq!(report.observations[0].0.outcome, Outcome::NothingListens);
        assert!(serde_json::to_vec(&report).unwrap().len() < MAX_REPORT_BYTES * 11 / 10);
    }
}
