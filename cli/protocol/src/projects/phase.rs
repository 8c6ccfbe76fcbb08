//! Says whether a command has begun to change a project, and has not finished. This module performs no I/O.

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Stored", into = "Stored")]
pub enum Phase {
    /// The containers are those of the history's current release.
    #[default]
    Settled,
    /// A later deployment has begun, and has neither completed nor been undone.
    Unfinished,
    /// A restore has begun to swap the data, which may therefore be from different times.
    Restoring,
    /// Such a restore has begun during an unfinished deployment.
    RestoringUnfinished,
}

/// The form that a phase has in a history.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Stored {
    is_unfinished: bool,
    is_restoring: bool,
}

impl Phase {
    pub fn is_unfinished(self) -> bool {
        matches!(self, Self::Unfinished | Self::RestoringUnfinished)
    }

    pub fn is_restoring(self) -> bool {
        matches!(self, Self::Restoring | Self::RestoringUnfinished)
    }

    pub fn begin_deployment(&mut self) {
        *self = if self.is_restoring() { Self::RestoringUnfinished } else { Self::Unfinished };
    }

    /// Records that a deployment has completed, or has been undone.
    pub fn end_deployment(&mut self) {
        *self = if self.is_restoring() { Self::Restoring } else { Self::Settled };
    }

    pub fn begin_restore(&mut self) {
        *self = if self.is_unfinished() { Self::RestoringUnfinished } else { Self::Restoring };
    }

    /// Records that all data is swapped, or that the operator has accepted it as it is.
    pub fn end_restore(&mut self) {
        *self = if self.is_unfinished() { Self::Unfinished } else { Self::Settled };
    }
}

impl From<Stored> for Phase {
    fn from(stored: Stored) -> Self {
        match (stored.is_unfinished, stored.is_restoring) {
            (false, false) => Self::Settled,
            (true, false) => Self::Unfinished,
            (false, true) => Self::Restoring,
            (true, true) => Self::RestoringUnfinished,
        }
    }
}

impl From<Phase> for Stored {
    fn from(phase: Phase) -> Self {
        Self { is_unfinished: phase.is_unfinished(), is_restoring: phase.is_restoring() }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;
    use crate::projects::release::History;

    #[test]
    fn history_stores_each_phase_as_two_flags() -> anyhow::Result<()> {
        for (is_unfinished, is_restoring, phase) in [
            (false, false, Phase::Settled),
            (true, false, Phase::Unfinished),
            (false, true, Phase::Restoring),
            (true, true, Phase::RestoringUnfinished),
        ] {
            let history: History =
                from_value(json!({"is_unfinished": is_unfinished, "is_restoring": is_restoring}))?;
            assert_eq!(history.phase, phase);

            let stored = json!(history);
            assert_eq!([&stored["is_unfinished"], &stored["is_restoring"]], [is_unfinished, is_restoring]);
        }
        assert_eq!(from_value::<History>(json!({}))?.phase, Phase::Settled);
        Ok(())
    }

    #[test]
    fn deployment_and_restore_end_separately() {
        let mut phase = Phase::Unfinished;
        phase.begin_restore();
        phase.end_restore();
        assert_eq!(phase, Phase::Unfinished);

        phase.begin_restore();
        phase.end_deployment();
        assert_eq!(phase, Phase::Restoring);
    }
}
