//! The fuzzer's corpus (`tests/fuzz/corpus`), for tests that run it and mutations of it without the fuzzer.

use std::fs;
use std::path::{Path, PathBuf};

use proptest::prelude::*;
use proptest::sample::Index;

/// Returns the corpus directory of a fuzz target.
pub fn directory(target: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz/corpus").join(target)
}

/// Returns the inputs of a fuzz target, sorted by file name.
///
/// # Panics
/// Panics if there are fewer than `min_count`, because a test without its corpus would pass without checking
/// anything.
pub fn inputs(target: &str, min_count: usize) -> Vec<Vec<u8>> {
    let dir = directory(target);
    let read = || -> std::io::Result<Vec<Vec<u8>>> {
        let files = fs::read_dir(&dir)?.map(|entry| Ok(entry?.path()));
        let mut files = files.collect::<std::io::Result<Vec<_>>>()?;
        files.sort();
        files.iter().map(fs::read).collect()
    };
    let inputs = read().unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
    assert!(inputs.len() >= min_count, "the corpus of {target} is missing or incomplete");
    inputs
}

/// Runs `property` on every input of a fuzz target. The first byte of an input selects one of `parsers`
/// parsers.
///
/// # Panics
/// Panics if `property` panics, or a parser has no input.
pub fn replay(target: &str, parsers: usize, property: fn(&[u8])) {
    let inputs = inputs(target, parsers);
    for parser in 0..parsers {
        assert!(
            inputs.iter().any(|input| input.first().is_some_and(|&b| usize::from(b) == parser)),
            "the corpus has no input for parser {parser}"
        );
    }
    for input in &inputs {
        property(input);
    }
}

/// Returns a strategy that picks a corpus input and changes up to five of its bytes.
///
/// # Panics
/// See [`inputs`].
pub fn mutations(target: &str, parsers: usize) -> impl Strategy<Value = Vec<u8>> + use<> {
    let inputs = inputs(target, parsers);
    let changes = prop::collection::vec((any::<Index>(), any::<u8>()), 0..6);
    (any::<Index>(), changes).prop_map(move |(pick, changes)| {
        let mut input = pick.get(&inputs).clone();
        for (at, value) in changes {
            let at = at.index(input.len());
            input[at] = value;
        }
        input
    })
}
