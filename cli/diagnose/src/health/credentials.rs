//! Recognizes that `cli` itself lacks a CA or a certificate, which says nothing about a member's health. This
//! module performs no I/O.

use weft_common::failure::FailureCause;

/// The error for an `https` URL that was not tried, because there is no CA file.
pub(super) const NO_CA: &str =
    "the CA that signed the server's certificate is not known: pass its file with --ca-file";

/// What `cli` lacks for asking a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Missing {
    Ca,
    Certificate,
}

impl Missing {
    /// Returns what is missing according to the error of a request.
    pub(super) fn of(error: &str) -> Option<Self> {
        match FailureCause::of(error) {
            _ if error == NO_CA => Some(Self::Ca),
            Some(FailureCause::WrongCa) => Some(Self::Ca),
            Some(FailureCause::NoClientCertificate) => Some(Self::Certificate),
            _ => None,
        }
    }

    pub(super) fn cause(self) -> &'static str {
        match self {
            Self::Ca => "cli lacks the CA that signed the store's certificate",
            Self::Certificate => "cli lacks a client certificate that the store accepts",
        }
    }

    pub(super) fn advice(self) -> String {
        let options = match self {
            Self::Ca => "--ca-file",
            Self::Certificate => "--cert-file and --key-file",
        };
        format!(
            "{}: pass {options}, or run this as root and without --endpoints on a host where the store or \
             overlayd is running",
            self.cause()
        )
    }
}
