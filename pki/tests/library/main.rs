//! Integration tests of the `pki` crate. They compare its output with cfssl's, verify it with openssl and
//! rustls, and replay the fuzzing corpus.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod cfssl;
mod openssl;
mod parsers_corpus;
mod revoke;
mod rustls;
mod support;
