//! The commands for the store. [`v2`] and [`v3`] are those of etcdctl, for each of etcd's APIs. [`data`] has `backup`, `migrate` and `store`.

#![forbid(unsafe_code)]
#![allow(clippy::missing_errors_doc, reason = "an internal crate, whose errors describe themselves")]

pub mod data;
pub(crate) mod unprotected_api;
pub mod v2;
pub mod v3;

// Linking this crate removes the user's variables, which tests that parse a command line would read.
#[cfg(test)]
use weft_test_support as _;
