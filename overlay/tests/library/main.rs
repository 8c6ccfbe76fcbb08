//! Integration tests of the overlay libraries that need no kernel networking. They replay the fuzzing corpus
//! through the parsers.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod parsers_corpus;
