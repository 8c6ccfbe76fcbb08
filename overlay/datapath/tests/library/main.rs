//! Integration tests of the user-space data path's packet code that need no devices. They replay recorded
//! packets and the fuzzer's corpus.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

#[path = "../packets/mod.rs"]
mod packets;

mod captures;
mod fuzz_corpus;
