//! Replays the fuzz corpus of v3 API requests, and mutations of it. The test has its own process, because it
//! measures memory.

#![allow(missing_docs, reason = "a test")]

#[path = "requests/properties.rs"]
mod properties;

use proptest::test_runner::{Config, TestRunner};
use weft_test_support::corpus;

#[test]
fn parsing_a_request_takes_a_small_multiple_of_its_size() {
    for input in corpus::inputs("requests", 1) {
        properties::requests(&input);
    }
    let mut runner = TestRunner::new(Config::with_cases(100));
    let inputs = corpus::mutations("requests", 7);
    let result = runner.run(&inputs, |input| {
        properties::requests(&input);
        Ok(())
    });
    result.unwrap_or_else(|error| panic!("{error}"));
}
