//! The library from outside: beside cfssl, checked by openssl and rustls, and with the fuzzer's corpus.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod cfssl;
mod openssl;
mod parsers_corpus;
mod rustls;
mod support;
