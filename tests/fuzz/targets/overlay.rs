//! Fuzzes the parsers of `overlayd`. `properties` checks the invariants.

#![no_main]

#[path = "../../../overlay/tests/parsers/properties.rs"]
mod properties;

libfuzzer_sys::fuzz_target!(|data: &[u8]| properties::overlay(data));
