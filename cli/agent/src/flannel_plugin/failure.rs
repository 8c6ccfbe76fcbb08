//! The errors that a container runtime is told, with the codes of the CNI specification.

use std::io;
use std::path::Path;

pub(super) const INCOMPATIBLE: u64 = 1;
pub(super) const ENVIRONMENT: u64 = 4;
pub(super) const IO: u64 = 5;
pub(super) const UNREADABLE: u64 = 6;
pub(super) const INVALID: u64 = 7;
pub(super) const TRY_LATER: u64 = 11;
pub(super) const UNAVAILABLE: u64 = 50;
/// Codes from 100 on are each plugin's own.
pub(super) const EARLIER_SUBNET: u64 = 100;
pub(super) const UNREACHABLE: u64 = 101;

#[derive(Debug)]
pub(super) struct Failure {
    pub(super) code: u64,
    pub(super) text: String,
}

impl Failure {
    pub(super) fn new(code: u64, text: impl Into<String>) -> Self {
        Self { code, text: text.into() }
    }

    pub(super) fn io(path: &Path, error: &io::Error) -> Self {
        Self::new(IO, format!("{}: {error}", path.display()))
    }
}
