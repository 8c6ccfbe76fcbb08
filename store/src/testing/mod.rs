//! Fixtures for the unit tests of several modules.

pub(crate) mod random;
pub(crate) mod small_disk;
