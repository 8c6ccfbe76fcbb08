//! The library from outside, without a kernel: the fuzzer's corpus.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod parsers_corpus;
