//! Runs the chaos test, which `docs/dev/chaos.md` describes.

mod fixed_rounds;
mod planted;

use std::{env, fs};

use anyhow::{Context as _, Result};
use weft_tests::chaos::{Round, generate, parse_replay, with_cluster};

fn play(name: &str, rounds: &[Round]) -> Result<()> {
    with_cluster(name, |run| rounds.iter().try_for_each(|round| run.play(round)))
}

/// Plays the rounds of a seed or of a replay file. Only `tests/run explore` runs this test by default.
#[test]
fn long() -> Result<()> {
    if let Ok(path) = env::var("WEFT_CHAOS_REPLAY") {
        return play("replay", &parse_replay(&fs::read_to_string(&path).context(path)?)?);
    }

    let seed = env::var("WEFT_FAULT_SEED").map_or(Ok(1), |seed| seed.parse()).context("WEFT_FAULT_SEED")?;
    let events =
        env::var("WEFT_CHAOS_EVENTS").map_or(Ok(200), |count| count.parse()).context("WEFT_CHAOS_EVENTS")?;
    play(&format!("seed-{seed}"), &generate(seed, events))
}
