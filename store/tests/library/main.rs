//! Integration tests of the `store` library that need no server: its on-disk files, and replays of the fuzz
//! corpus.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod checkpoint_crash;
mod headers_corpus;
mod keyspace_size;
mod parsers_corpus;
