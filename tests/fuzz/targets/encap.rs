//! Fuzzes `overlay_datapath::packet::encap`. `properties::encap` checks the invariants.

#![no_main]

#[path = "../../../overlay/datapath/tests/packets/mod.rs"]
mod packets;
#[path = "../../../overlay/datapath/tests/packets/properties.rs"]
mod properties;

libfuzzer_sys::fuzz_target!(|data: &[u8]| properties::encap(data));
