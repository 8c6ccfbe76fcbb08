//! Runs the parsers on the fuzzer's corpus and on mutations of it, without the fuzzer.

#[path = "../parsers/properties.rs"]
mod properties;

use proptest::prelude::*;
use weft_test_support::corpus;

#[test]
fn parser_properties_hold_for_the_corpus() {
    corpus::replay("pki", properties::READERS.len(), properties::pki);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn parser_properties_hold_for_mutations(input in corpus::mutations("pki", properties::READERS.len())) {
        properties::pki(&input);
    }
}
