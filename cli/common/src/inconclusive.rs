//! The phrases with which `cli ping-mesh` reports an inconclusive test. `cli cluster` looks for them to decide whether to run it again.

pub const TOO_BUSY: &str = "was too busy to take part";

pub const TRIES_DIFFER: &str = "two tries had different results";

/// Whether another run may tell more than the one that has printed this, in any format: the store or a host has lagged.
pub fn is_worth_repeating(printed: &str) -> bool {
    printed.is_empty() || [TOO_BUSY, TRIES_DIFFER].iter().any(|words| printed.contains(words))
}
