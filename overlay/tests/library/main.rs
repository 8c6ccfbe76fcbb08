//! The library from outside, without a kernel: recorded packets, and the fuzzer's corpus.

#[path = "../packets/mod.rs"]
mod packets;

mod captures;
mod fuzz_corpus;
mod parsers_corpus;
