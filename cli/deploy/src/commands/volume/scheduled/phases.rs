//! Decides what a scheduled backup does after each of its steps. This module performs no I/O.
//!
//! | Phase | When it is done | After a failure | While the repository is locked |
//! |---|---|---|---|
//! | `MakingRoom` | `Saving` | `Saving` | Waits for two minutes, then `Saving` |
//! | `Saving` | `Following` | Is repeated for an hour, unless services were stopped | Waits for an hour |
//! | `Following` | `SavingLive` | Is repeated for an hour, then `SavingLive` | The same, also while other hosts lag |
//! | `SavingLive` | `Checking` | Is repeated until two hours have passed | The same |
//! | `Checking` | `Loading` | Ends | Waits for 12 hours, or until the next backup |
//! | `Loading` | `Forgetting` | Ends | Needs no lock |
//! | `Forgetting` | Ends | Ends | `ForgettingLater`, and the backup counts as complete |
//! | `ForgettingLater` | Ends | Ends | Waits for 12 hours, or until the next backup |
//!
//! A backup that another command has interrupted begins again, and so do these periods. Each round may stop
//! services, so the run ends as a failure after [`MAX_INTERRUPTIONS`].

use crate::planning::snapshots::RETRY_PERIOD_S;

const MAX_INTERRUPTIONS: u32 = 3;
const RETRY_DELAY_S: i64 = 60;
const MIN_LOCK_DELAY_S: i64 = 2;
const MAX_LOCK_DELAY_S: i64 = 300;
/// Another host's upload may hold a lock for hours, and the backup may well fit without more room.
const MAX_ROOM_WAIT_S: i64 = 120;
/// A repository that has been locked for this long is reported.
const MAX_LOCKED_S: i64 = 12 * 3600;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// Old snapshots are deleted first, because the repository may be full.
    MakingRoom,
    Saving,
    /// A host with live copies waits for the snapshots of the project's other data.
    Following,
    SavingLive,
    Checking,
    /// The dumps of new images and commands are tried. While that fails, the earlier snapshots stay.
    Loading,
    Forgetting,
    /// The backup has been reported, and the deletion of old snapshots waits for the other hosts' uploads.
    ForgettingLater,
}

/// The result of one attempt at a phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Done,
    /// Hosts that share a repository wait for each other, which is no failure.
    Locked,
    Failed,
    FailedAfterOutage,
    /// An operator's command has taken the project's lock, which is no failure either.
    Interrupted,
    InterruptedTooOften,
}

impl Outcome {
    /// Adds an interruption to the run's `interruptions`, and returns the outcome that counts.
    pub(super) fn counted(self, interruptions: &mut u32) -> Self {
        if self != Self::Interrupted {
            return self;
        }
        *interruptions += 1;
        if *interruptions < MAX_INTERRUPTIONS { self } else { Self::InterruptedTooOften }
    }
}

/// The times of a run, in seconds since 1970.
#[derive(Debug, Clone, Copy)]
#[expect(clippy::struct_field_names, reason = "the suffix is the unit")]
pub(super) struct Times {
    pub(super) began_s: i64,
    pub(super) now_s: i64,
    /// While this run goes on, the timer cannot start that backup.
    pub(super) next_backup_s: i64,
}

/// The news for `cli health`, and for a command that waits for the backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Report {
    Nothing,
    Waiting,
    Success,
    Failure,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Enter(Phase),
    /// The phase begins after at least this number of seconds.
    Retry(Phase, i64),
    End,
}

pub(super) fn next(phase: Phase, outcome: Outcome, times: Times) -> (Report, Action) {
    use self::{
        Action::{End, Enter, Retry},
        Outcome::{Done, Failed, FailedAfterOutage, Interrupted, InterruptedTooOften, Locked},
        Phase::{Checking, Following, Forgetting, ForgettingLater, Loading, MakingRoom, Saving, SavingLive},
        Report::{Failure, Nothing, Success, Waiting},
    };

    let elapsed_s = times.now_s - times.began_s;
    let may_repeat = elapsed_s < if phase == SavingLive { 2 * RETRY_PERIOD_S } else { RETRY_PERIOD_S };
    let has_time = times.now_s + 2 * MAX_LOCK_DELAY_S < times.next_backup_s;
    let may_wait = has_time && elapsed_s < MAX_LOCKED_S;
    let backoff_s = (elapsed_s / 4).clamp(MIN_LOCK_DELAY_S, MAX_LOCK_DELAY_S);

    match (phase, outcome) {
        // The command may change the release, which must be the same in all of a host's snapshots.
        (_, Interrupted) => (Waiting, Retry(Saving, RETRY_DELAY_S)),
        (_, InterruptedTooOften) => (Failure, End),

        (MakingRoom, Locked) if elapsed_s < MAX_ROOM_WAIT_S => (Waiting, Retry(MakingRoom, MIN_LOCK_DELAY_S)),
        (MakingRoom, _) => (Nothing, Enter(Saving)),

        (Saving, Done) => (Nothing, Enter(Following)),
        (Saving | SavingLive, Locked) if may_repeat => (Waiting, Retry(phase, MIN_LOCK_DELAY_S)),
        (Saving | Following | SavingLive, Failed) if may_repeat => (Failure, Retry(phase, RETRY_DELAY_S)),

        (Following, Locked) if may_repeat => (Waiting, Retry(Following, backoff_s.min(RETRY_DELAY_S))),
        // A host that is down must not keep the others from saving their files.
        (Following, _) => (Nothing, Enter(SavingLive)),
        (SavingLive, Done) => (Nothing, Enter(Checking)),

        (Checking, Done) => (Nothing, Enter(Loading)),
        (Loading, Done) => (Nothing, Enter(Forgetting)),
        (Checking | ForgettingLater, Locked) if may_wait => (Waiting, Retry(phase, backoff_s)),

        (Forgetting, Done) => (Success, End),
        (Forgetting, Locked) => (Success, Retry(ForgettingLater, MIN_LOCK_DELAY_S)),
        (ForgettingLater, Done) => (Nothing, End),
        // The next backup deletes those snapshots too.
        (ForgettingLater, Locked) if !has_time => (Nothing, End),

        (_, Locked | Failed | FailedAfterOutage) => (Failure, End),
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::*;

    const DAY_S: i64 = 24 * 3600;

    /// Plays a run, and returns its steps, each with its time.
    fn play(first: Phase, mut attempt: impl FnMut(Phase) -> Outcome) -> Vec<(i64, Phase, Outcome, Report)> {
        let (mut phase, mut now_s, mut steps) = (first, 0, Vec::new());
        let mut interruptions = 0;
        loop {
            let outcome = attempt(phase).counted(&mut interruptions);
            let (report, action) = next(phase, outcome, Times { began_s: 0, now_s, next_backup_s: DAY_S });
            steps.push((now_s, phase, outcome, report));

            assert!(now_s < DAY_S, "the run keeps the next backup from starting");
            match action {
                Action::Enter(then) => phase = then,
                Action::Retry(then, delay_s) => (phase, now_s) = (then, now_s + delay_s),
                Action::End => return steps,
            }
        }
    }

    #[test]
    fn every_run_stops_services_at_most_once_and_succeeds_only_after_a_check() {
        for seed in 0..2000 {
            let mut rng = StdRng::seed_from_u64(seed);
            let first = if rng.random() { Phase::MakingRoom } else { Phase::Saving };
            let steps = play(first, |phase| match rng.random_range(0..8) {
                0 if phase == Phase::Saving => Outcome::FailedAfterOutage,
                0 | 1 => Outcome::Failed,
                2..5 => Outcome::Locked,
                _ => Outcome::Done,
            });

            let (mut outages, mut is_checked, mut is_loaded, mut last_report) = (0, false, false, None);
            for &(_, phase, outcome, report) in &steps {
                if phase == Phase::Saving && matches!(outcome, Outcome::Done | Outcome::FailedAfterOutage) {
                    outages += 1;
                }
                is_checked |= (phase, outcome) == (Phase::Checking, Outcome::Done);
                is_loaded |= (phase, outcome) == (Phase::Loading, Outcome::Done);
                assert!(phase != Phase::Forgetting || is_loaded, "{steps:?}");
                assert!(report != Report::Success || is_checked, "{steps:?}");
                if matches!(report, Report::Success | Report::Failure) {
                    last_report = Some(report);
                }
            }
            assert!(outages <= 1, "{steps:?}");

            let has_ended_well = steps.last().is_some_and(|step| step.2 == Outcome::Done);
            assert_eq!(last_report, Some(if has_ended_well { Report::Success } else { Report::Failure }));
        }
    }

    #[test]
    fn interrupted_backup_is_repeated_from_its_dumps_and_is_no_failure() {
        for interrupted in [Phase::Saving, Phase::SavingLive] {
            let mut pending = Some(Outcome::Interrupted);
            let steps = play(Phase::Saving, |phase| {
                if phase == interrupted { pending.take().unwrap_or(Outcome::Done) } else { Outcome::Done }
            });

            assert_eq!(steps.iter().filter(|step| step.1 == Phase::Saving).count(), 2, "{steps:?}");
            assert!(steps.iter().all(|step| step.3 != Report::Failure), "{steps:?}");
            assert_eq!(steps.last().map(|step| step.3), Some(Report::Success));
        }
    }

    #[test]
    fn backup_that_is_always_interrupted_ends_as_a_failure() {
        for interrupted in [Phase::Saving, Phase::SavingLive] {
            let attempt = |phase| if phase == interrupted { Outcome::Interrupted } else { Outcome::Done };
            let steps = play(Phase::Saving, attempt);

            assert_eq!(steps.iter().filter(|step| step.1 == Phase::Saving).count(), 3, "{steps:?}");
            assert_eq!(steps.last().map(|step| step.3), Some(Report::Failure));
        }
    }

    #[test]
    fn lock_that_stays_is_reported_at_once_and_ends_as_a_failure() {
        for (locked, limit_s) in [
            (&[Phase::MakingRoom, Phase::Saving][..], RETRY_PERIOD_S),
            (&[Phase::Following, Phase::SavingLive], 2 * RETRY_PERIOD_S),
            (&[Phase::Checking], MAX_LOCKED_S),
            (&[Phase::Forgetting, Phase::ForgettingLater], MAX_LOCKED_S),
        ] {
            let attempt = |phase| if locked.contains(&phase) { Outcome::Locked } else { Outcome::Done };
            let steps = play(Phase::MakingRoom, attempt);
            let time_of = |report| steps.iter().find(|step| step.3 == report).map(|step| step.0);

            assert!(time_of(Report::Waiting).is_some_and(|time_s| time_s <= MIN_LOCK_DELAY_S), "{locked:?}");
            let expected = limit_s..=limit_s + MAX_LOCK_DELAY_S;
            assert!(time_of(Report::Failure).is_some_and(|time_s| expected.contains(&time_s)), "{locked:?}");
            assert_eq!(time_of(Report::Success).is_some(), locked[0] == Phase::Forgetting);
        }
    }
}
