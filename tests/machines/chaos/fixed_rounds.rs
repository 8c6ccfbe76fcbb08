//! Plays the rounds of `fixed.replay`, divided among four tests. They take turns in the full tier
//! (`tests/tools/groups`).

use anyhow::Result;
use weft_tests::chaos::parse_replay;

/// Plays every fourth round, beginning with the round `first`, which counts from 1.
fn play_quarter(first: usize) -> Result<()> {
    let all = parse_replay(include_str!("fixed.replay"))?;
    let rounds: Vec<_> = all.into_iter().skip(first - 1).step_by(4).collect();
    super::play(&format!("fixed-{first}"), &rounds)
}

#[test]
fn invariants_hold_in_the_first_quarter() -> Result<()> {
    play_quarter(1)
}

#[test]
fn invariants_hold_in_the_second_quarter() -> Result<()> {
    play_quarter(2)
}

#[test]
fn invariants_hold_in_the_third_quarter() -> Result<()> {
    play_quarter(3)
}

#[test]
fn invariants_hold_in_the_fourth_quarter() -> Result<()> {
    play_quarter(4)
}
