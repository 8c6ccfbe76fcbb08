//! Fuzzes the store's rewriting of HPACK headers in HTTP/2 requests. `properties` checks the invariants.

#![no_main]

#[path = "../../../store/tests/headers/properties.rs"]
mod properties;

libfuzzer_sys::fuzz_target!(|data: &[u8]| properties::headers(data));
