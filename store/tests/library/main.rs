//! The library from outside, without a server: its files, and the fuzzer's corpus.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod headers_corpus;
mod image_crash;
mod keyspace_size;
mod parsers_corpus;
