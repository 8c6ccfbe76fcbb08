//! What the daemon records about itself for the log, `cli health` and `/metrics`: warnings, repairs, and how the store answers.

pub(crate) mod recent_warnings;
pub(crate) mod repeated_warning;
pub(crate) mod stats;
