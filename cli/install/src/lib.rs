//! The installers. [`cluster`] installs and maintains Weft on hosts over SSH, and [`kube`] installs the overlay in Kubernetes.

#![forbid(unsafe_code)]
#![allow(clippy::missing_errors_doc, reason = "an internal crate, whose errors describe themselves")]

pub mod cluster;
pub mod kube;

// Linking this crate removes the user's variables, which tests that parse a command line would read.
#[cfg(test)]
use weft_test_support as _;
