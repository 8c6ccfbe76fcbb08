//! Any bytes through `overlay_datapath::packet::decap`: see `properties::decap` for what must hold.

#![no_main]

#[path = "../../../overlay/datapath/tests/packets/mod.rs"]
mod packets;
#[path = "../../../overlay/datapath/tests/packets/properties.rs"]
mod properties;

libfuzzer_sys::fuzz_target!(|data: &[u8]| properties::decap(data));
