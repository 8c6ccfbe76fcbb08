//! Fixtures for the unit tests of several folders.

pub(crate) mod random;
pub(crate) mod small_disk;
