//! The simulation's virtual time, in nanoseconds since the run began.

/// A point in virtual time, or a span of it.
pub(crate) type Nanos = u64;

pub(crate) const MICRO: Nanos = 1_000;
pub(crate) const MILLI: Nanos = 1_000_000;
pub(crate) const SECOND: Nanos = 1_000_000_000;

/// Formats a time in seconds, such as `12.345678`.
pub(crate) fn show(time: Nanos) -> String {
    format!("{}.{:06}", time / SECOND, time % SECOND / MICRO)
}
