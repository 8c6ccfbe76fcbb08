//! Replays the fuzz corpus of the store's parsers, and mutations of it, without running the fuzzer.

#[path = "../parsers/properties.rs"]
mod properties;

use std::fs;

use proptest::prelude::*;
use weft_test_support::corpus;

#[test]
fn parser_properties_hold_for_the_corpus() {
    corpus::replay("store", properties::READERS.len(), properties::store);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn parser_properties_hold_for_mutations(input in corpus::mutations("store", properties::READERS.len())) {
        properties::store(&input);
    }
}

/// Generates the snapshot seed, which is the only corpus input that cannot be written manually.
#[test]
#[ignore = "writes a snapshot into the corpus: run it by name when the snapshot format changes"]
fn write_seeds() {
    // The index of `snapshot` in `properties::READERS`.
    const SNAPSHOT: u8 = 4;
    fs::write(
        corpus::directory("store").join("seed-snapshot"),
        [&[SNAPSHOT], &properties::machine().snapshot()[..]].concat(),
    )
    .unwrap();
}
