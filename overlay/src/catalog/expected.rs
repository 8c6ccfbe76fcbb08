//! Remembers the labels that a local container may have although it is not listed. This module performs no
//! I/O.
//!
//! A runtime reports a container only after it has started. After a reboot, Docker even starts its containers
//! before its API responds. DNS and network isolation must be prepared for such a container.

use std::collections::BTreeSet;

use overlay_api::containers::{List, Runtime};
use serde::{Deserialize, Serialize};

/// The labels that an unlisted local container may have.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ExpectedLabels {
    /// The label `weft.allow`.
    pub allow: bool,
    /// The label `weft.internal`.
    pub internal: bool,
}

/// The runtimes that may have a container with a certain label, or `None` if this host has no such container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LabelledRuntimes(Option<BTreeSet<Runtime>>);

impl LabelledRuntimes {
    /// Applies a new list, and returns whether that has changed anything. The label is expected until all of
    /// the runtimes report that they have no container with it.
    pub(super) fn update(&mut self, list: &List, has_label: bool) -> bool {
        let runtimes = if has_label {
            Some(&self.0.clone().unwrap_or_default() | &list.answered)
        } else {
            self.0.clone().filter(|runtimes| !runtimes.is_subset(&list.answered))
        };
        std::mem::replace(&mut self.0, runtimes) != self.0
    }

    pub(super) fn is_expected(&self) -> bool {
        self.0.is_some()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn label_is_expected_until_its_runtime_reports_none() {
        let mut runtimes: LabelledRuntimes = serde_json::from_str(r#"["docker"]"#).unwrap();
        for (runtime, has_label, is_expected) in [
            (Runtime::Podman, false, true),
            (Runtime::Docker, false, false),
            (Runtime::Podman, true, true),
            (Runtime::Docker, false, true),
        ] {
            runtimes.update(&List { answered: [runtime].into(), ..List::default() }, has_label);
            assert_eq!(runtimes.is_expected(), is_expected, "{runtime}");
        }
    }
}
