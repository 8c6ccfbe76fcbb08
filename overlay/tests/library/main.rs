//! The library from outside, without a kernel: the fuzzer's corpus, and the levels of its folders.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod levels;
mod parsers_corpus;
