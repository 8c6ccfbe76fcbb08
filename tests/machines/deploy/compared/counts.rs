//! Counts what the histories have done, so that a run cannot pass by refusing or excusing everything.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Mutex, MutexGuard};

use anyhow::{Result, ensure};

pub(super) const HISTORIES: &str = "histories";
pub(super) const CUT_SHORT: &str = "histories that a refusal has ended";
pub(super) const DEPLOYED: &str = "deployments that have succeeded";
pub(super) const GIVEN_UP: &str = "deployments that were given up after a refusal";
pub(super) const RESTORED: &str = "releases whose damage the advised restore has undone";
pub(super) const CONTAINERS: &str = "compared: containers";
pub(super) const PARTLY: &str = "compared: containers that were left alone, only for their data";
pub(super) const FILES: &str = "compared: files and directories";
pub(super) const WRITTEN: &str = "compared: files with written data";
pub(super) const COMMANDS: &str = "compared: daily commands";
pub(super) const EXCUSED: &str = "compared: files with a named difference";

/// Shares mean nothing in a shorter run, such as the repetition of one seed.
const MIN_HISTORIES: usize = 8;

#[derive(Default)]
pub(super) struct Counts(Mutex<BTreeMap<String, usize>>);

impl Counts {
    pub(super) fn add(&self, event: &str) {
        *self.lock().entry(event.to_owned()).or_default() += 1;
    }

    /// Counts a refusal under its reason, without the names that vary between histories.
    pub(super) fn add_refusal(&self, output: &str) {
        let reason = output.lines().next().unwrap_or_default();

        let is_name = |word: &str| word.contains(|letter: char| letter == '/' || letter.is_ascii_digit());
        let words = reason.split_whitespace().map(|word| if is_name(word) { "_" } else { word });
        self.add(&format!("refusal: {}", words.take(14).collect::<Vec<_>>().join(" ")));
    }

    /// Checks that enough has been deployed and compared.
    pub(super) fn expect_substance(&self) -> Result<()> {
        let counts = self.lock();
        let count = |event: &str| counts.get(event).copied().unwrap_or(0);
        ensure!(count(CONTAINERS) > 0, "no container was compared");
        if count(HISTORIES) < MIN_HISTORIES {
            return Ok(());
        }

        ensure!(count(DEPLOYED) >= 2 * count(HISTORIES), "too few deployments have succeeded");
        ensure!(count(RESTORED) > 0, "no release has damaged data");
        ensure!(count(WRITTEN) >= count(DEPLOYED), "too little written data was compared");
        ensure!(count(COMMANDS) >= 2 * count(HISTORIES), "too few daily commands were compared");
        for (part, whole, percent) in [
            (CUT_SHORT, HISTORIES, 15),
            (GIVEN_UP, DEPLOYED, 25),
            (PARTLY, CONTAINERS, 20),
            (EXCUSED, FILES, 10),
        ] {
            ensure!(100 * count(part) <= percent * count(whole), "`{part}` exceeds {percent}% of `{whole}`");
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, usize>> {
        self.0.lock().expect("counting does not panic")
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.lock().iter().try_for_each(|(event, count)| writeln!(f, "{count:7}  {event}"))
    }
}
