//! Replays what the fuzzer has found interesting for the parsers, without the fuzzer; and mutations of it.

#[path = "../parsers/properties.rs"]
mod properties;

use std::fs;

use proptest::prelude::*;
use weft_test_support::corpus;

#[test]
fn the_readers_hold_for_their_corpus() {
    corpus::replay("store", properties::READERS.len(), properties::store);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn the_readers_hold_for_mutations(input in corpus::mutations("store", properties::READERS.len())) {
        properties::store(&input);
    }
}

/// The one input that cannot be written by hand.
#[test]
#[ignore = "writes a snapshot into the corpus: run it by name when the form of snapshots changes"]
fn write_seeds() {
    const SNAPSHOT: u8 = 4;
    fs::write(
        corpus::folder("store").join("seed-snapshot"),
        [&[SNAPSHOT], &properties::machine().snapshot()[..]].concat(),
    )
    .unwrap();
}
