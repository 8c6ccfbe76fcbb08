//! Runs the fuzzer's corpus and mutations of it through the parsers, without the fuzzer.

#[path = "../parsers/properties.rs"]
mod properties;

use proptest::prelude::*;
use weft_test_support::corpus;

#[test]
fn the_readers_hold_for_their_corpus() {
    corpus::replay("overlay", properties::READERS.len(), properties::overlay);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn the_readers_hold_for_mutations(input in corpus::mutations("overlay", properties::READERS.len())) {
        properties::overlay(&input);
    }
}
