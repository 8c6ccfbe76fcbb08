//! Fuzzes the parsers of `cli pki`. `properties` checks the invariants.

#![no_main]

#[path = "../../../pki/tests/parsers/properties.rs"]
mod properties;

libfuzzer_sys::fuzz_target!(|data: &[u8]| properties::pki(data));
