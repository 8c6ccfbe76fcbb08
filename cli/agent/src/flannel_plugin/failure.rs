//! The errors that the CNI plugin returns to a container runtime, with the error codes of the CNI
//! specification.

use std::io;
use std::path::Path;

pub(super) const INCOMPATIBLE: u64 = 1;
pub(super) const ENVIRONMENT: u64 = 4;
pub(super) const IO: u64 = 5;
pub(super) const UNREADABLE: u64 = 6;
pub(super) const INVALID: u64 = 7;
pub(super) const TRY_LATER: u64 = 11;
pub(super) const UNAVAILABLE: u64 = 50;
/// The container is in a subnet that this host no longer has. Codes from 100 up are plugin-specific.
pub(super) const STALE_SUBNET: u64 = 100;
/// `CHECK` found that the container has no connectivity.
pub(super) const UNREACHABLE: u64 = 101;

/// A CNI error code and its message.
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
