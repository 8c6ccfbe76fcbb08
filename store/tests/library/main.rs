//! The library from outside, without a server: its files, and the fuzzer's corpus.

mod image_crash;
mod keyspace_size;
mod parsers_corpus;
