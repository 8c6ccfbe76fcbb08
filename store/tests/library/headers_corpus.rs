//! Replays the fuzzer's corpus for the rewriting of HTTP/2 headers, and mutations of it.

#[path = "../headers/properties.rs"]
mod properties;

use properties::{READERS, accepted, connection, filtered, headers};
use proptest::prelude::*;
use weft_test_support::corpus;

#[test]
fn header_filter_properties_hold_for_the_corpus() {
    corpus::replay("headers", READERS.len(), headers);
}

/// Guards against a vacuous property: the comparison with h2 would also pass if h2 accepted nothing.
#[test]
fn h2_accepts_a_list_of_hosts_only_with_the_filter() {
    let sent = connection(b"\x0c\x82\x86\x84\x41\x07a:1,b:1\x06\x82\x86\x84\x41\x01a");
    assert_eq!(accepted(&sent), ["3 GET http://a/ {}"]);
    assert_eq!(accepted(&filtered(&sent, 1)), ["1 GET http://x/ {}", "3 GET http://a/ {}"]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn header_filter_properties_hold_for_mutations(input in corpus::mutations("headers", READERS.len())) {
        headers(&input);
    }
}
