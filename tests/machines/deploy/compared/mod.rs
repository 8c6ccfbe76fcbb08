//! Compares `cli deploy` with the real Compose. Each seed yields a project and a history, which is played
//! twice: with `cli deploy` on a cluster, and with plain `docker compose` on the *reference* host.
//!
//! After each step, every container must have the same image, environment and files on both sides. Otherwise
//! the command must have refused without changing anything, or must have named a difference that the manual
//! lists. The test has no model of the planner: it knows only the manual, and what the command prints.

mod counts;
mod daily;
mod damage;
mod differences;
mod generate;
mod history;
mod hosts;
mod project;
mod relations;
mod sides;
mod tree;
mod view;
mod writes;

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{env, fs, thread};

use anyhow::{Context as _, Result, ensure};
use weft_tests::fabric::{Fabric, HOSTS};

use self::counts::Counts;
use self::history::History;
use super::restic;

/// A history mostly waits for new replicas, so it takes this many to keep two CPUs busy.
const CONCURRENT_HISTORIES: usize = 8;

#[test]
fn containers_see_the_same_as_under_compose() -> Result<()> {
    // In the last two, a move fails between services that share data, or would leave one of them behind.
    play((0..8).chain([174, 110]))
}

/// Plays the histories of `WEFT_HISTORY_SEEDS`. Only `tests/run explore` runs this test by default.
#[test]
fn long() -> Result<()> {
    let seeds = env::var("WEFT_HISTORY_SEEDS").unwrap_or_else(|_| "0..200".to_owned());
    let mut all = Vec::new();
    for part in seeds.split(',') {
        all.extend(parse_seeds(part).context("WEFT_HISTORY_SEEDS must look like 0..200, or like 7,31")?);
    }
    play(all)
}

#[test]
fn manual_lists_every_accepted_difference() -> Result<()> {
    let page =
        fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/deployment.md"))?;
    let section = page.split("\n## ").find(|section| section.starts_with("Differences from Compose\n"));
    let section = section.context("the page has no section `Differences from Compose`")?;

    for phrase in differences::PHRASES {
        let mut quoted = section.split('`').skip(1).step_by(2);
        ensure!(quoted.any(|text| text.contains(phrase)), "the manual does not list `{phrase}`");
    }
    Ok(())
}

fn parse_seeds(text: &str) -> Result<Range<u64>> {
    if let Some((first, end)) = text.split_once("..") {
        return Ok(first.parse()?..end.parse()?);
    }
    let seed = text.parse()?;
    Ok(seed..seed + 1)
}

/// Plays all histories on one cluster, even if some of them fail.
fn play(seeds: impl IntoIterator<Item = u64>) -> Result<()> {
    let fabric = Fabric::new(&HOSTS)?;
    let site = hosts::boot(&fabric)?;
    let _server = restic::start_server(&site)?;
    let counts = Counts::default();

    let seeds: Vec<u64> = seeds.into_iter().collect();
    let next = AtomicUsize::new(0);
    let work = || {
        let mut failed = Vec::new();
        while let Some(&seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed)) {
            match History::new(&site, &counts, seed).play() {
                Ok(()) => eprintln!("seed {seed} has passed"),
                Err(error) => {
                    eprintln!("===== seed {seed} has failed\n{error:#}\n===== end of seed {seed}");
                    failed.push(seed.to_string());
                }
            }
        }
        failed
    };
    let failed: Vec<String> = thread::scope(|scope| {
        let workers = [(); CONCURRENT_HISTORIES].map(|()| scope.spawn(work));
        workers.into_iter().flat_map(|worker| worker.join().expect("a history has panicked")).collect()
    });

    eprintln!("{counts}");
    ensure!(
        failed.is_empty(),
        "{} of {} histories have failed. To repeat them: WEFT_HISTORY_SEEDS={} tests/run --test machines \
         --ignore-default-filter --no-capture deploy::compared::long",
        failed.len(),
        seeds.len(),
        failed.join(",")
    );
    counts.expect_substance()
}
