//! Integration tests of the `store` library that need no server: its on-disk files, and replays of the fuzz
//! corpus.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod headers_corpus;
mod image_crash;
mod keyspace_size;
mod parsers_corpus;
