//! Fuzzes the parsers of a store member. `properties` checks the invariants.

#![no_main]

#[path = "../../../store/tests/parsers/properties.rs"]
mod properties;

libfuzzer_sys::fuzz_target!(|data: &[u8]| properties::store(data));
