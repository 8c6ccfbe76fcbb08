//! Fuzzes the parsing of v3 API requests, including its memory use. `properties` checks the invariants.

#![no_main]

#[path = "../../../store/tests/requests/properties.rs"]
mod properties;

libfuzzer_sys::fuzz_target!(|data: &[u8]| properties::requests(data));
