//! The phrases with which `cli ping-mesh` reports an inconclusive test. `cli cluster` looks for them to decide whether to run it again.

pub const TOO_BUSY: &str = "was too busy to take part";

pub const ATTEMPTS_DIFFER: &str = "two tries had different results";

/// Returns whether this `ping-mesh` output, in any format, is inconclusive because the store or a host was
/// slow, so that another run may help.
pub fn is_worth_repeating(printed: &str) -> bool {
    printed.is_empty() || [TOO_BUSY, ATTEMPTS_DIFFER].iter().any(|phrase| printed.contains(phrase))
}
