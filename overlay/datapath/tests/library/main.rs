//! The data path from outside, without a kernel: recorded packets, and the fuzzer's corpus.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

#[path = "../packets/mod.rs"]
mod packets;

mod captures;
mod fuzz_corpus;
