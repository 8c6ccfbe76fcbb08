//! The stages of a plan, and the steps of which they consist.

use std::slice;

use cli_protocol::projects::{Container, Hold, Launch};

/// Steps that begin together. The next stage begins when all their replicas are ready.
pub(crate) type Stage = Vec<Step>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Step {
    pub(crate) host: String,
    pub(crate) service: String,
    pub(crate) action: Action,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Action {
    /// Starts replicas, after draining the containers `drains`, which they replace.
    Start {
        launch: Launch,
        hold: Hold,
        drains: Vec<String>,
    },
    /// Waits for a replica that runs already.
    Await {
        container: String,
    },
    Remove {
        container: String,
        name: String,
        drains: bool,
    },
}

impl Step {
    /// Returns the containers that must lose their traffic before this step.
    pub(crate) fn drains(&self) -> &[String] {
        match &self.action {
            Action::Start { drains, .. } => drains,
            Action::Remove { container, drains: true, .. } => slice::from_ref(container),
            Action::Remove { .. } | Action::Await { .. } => &[],
        }
    }

    pub(crate) fn removes(&self, container: &Container) -> bool {
        matches!(&self.action, Action::Remove { container: id, .. } if *id == container.id)
    }
}
