//! Deterministic simulation tests of the store. They run whole clusters with virtual time, network and disks,
//! and one seed determines each run.
//!
//! docs/dev/simulation.md says what is simulated, what may go wrong, what is checked and how to run it.

#![allow(clippy::print_stdout, reason = "the tests print their seeds and coverage")]

mod catch_up;
mod checks;
mod clients;
mod disk;
mod durable;
mod failover;
mod faults;
mod leases;
mod linear;
mod member;
mod members;
mod mutant;
mod network;
mod phases;
mod report;
mod rng;
mod time;
mod traffic;
mod v3;
mod watchers;
mod world;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant, SystemTime};

use mutant::Mutant;
use report::SimReport;
use time::SECOND;
use world::{Plan, World};

/// Seeds that run every time.
const FIXED_SEEDS: std::ops::RangeInclusive<u64> = 1..=15;
/// Additional seeds that run until every fault has occurred. Which seed covers which fault changes whenever
/// the course of the runs does.
const EXTRA_SEEDS: std::ops::RangeInclusive<u64> = 16..=60;

/// The number of seeds within which each planted bug must be found. A few suffice, because the checkers test
/// the invariants directly, and not only the effects of a badly timed violation. Every cluster size occurs
/// twice, because some bugs need a particular membership change.
const MUTANT_SEEDS: u64 = 10;

/// The coverage counters that the fixed and extra seeds must hit.
const MUST_OCCUR: [&str; 83] = [
    "bulk writes",
    "checkpoint sync",
    "clients: cancelled a write",
    "clients: gave up on an applied write",
    "backlog full: entries arrived",
    "expiry batch full",
    "expired keys",
    "fault: a running member refuses connections",
    "fault: applying stalled",
    "fault: clock jumped",
    "fault: checkpoint rolled back",
    "fault: late tick",
    "fault: leadership handed over",
    "fault: log torn",
    "fault: member cut off",
    "fault: message cut off",
    "fault: message doubled",
    "fault: message late",
    "fault: message lost",
    "fault: network split",
    "fault: one way cut",
    "fault: power lost",
    "fault: process killed",
    "fault: process paused",
    "fault: proposal lost with its connection",
    "fault: several down at once",
    "fault: slow disk",
    "fault: slow link",
    "fault: snapshot lost",
    "fault: stalled disk",
    "fault: unsynced log writes lost",
    "heartbeat answered while a snapshot was written",
    "proposal of an old release",
    "typed messages",
    "checkpoint waited for the log",
    "leader deposed",
    "leader elected",
    "leader elected by 1 voter, with learners",
    "leader elected by 1 voter, without learners",
    "leader elected by 2 voters",
    "leader elected by 3 voters",
    "leader elected by 4 voters",
    "leader elected by 5 voters or more",
    "backlog full: leadership transferred",
    "members: a leader removed itself",
    "members: a removed one stopped for good",
    "members: asked to add one",
    "members: asked to move one",
    "members: asked to promote one",
    "members: asked to remove one",
    "members: grown from one voter",
    "members: joint change done",
    "members: joint, left manually",
    "members: joint, left by the leader",
    "members: learner added",
    "members: refused, another is pending",
    "members: shrunk to one voter",
    "members: voter added",
    "members: voter removed",
    "op: compare and delete",
    "op: compare and swap",
    "op: compare, refused",
    "op: create",
    "op: create, exists",
    "op: delete",
    "op: quorum get",
    "op: set",
    "op: unknown outcome",
    "backlog full: proposals deferred",
    "reads confirmed across an election",
    "restart in a snapshot",
    "restart in a snapshot, state replaced",
    "snapshot installed",
    "states compared by the store",
    "v3: changes received",
    "v3: compacted",
    "v3: compacted before delivery",
    "v3: ended with a lease",
    "v3: lease granted",
    "v3: renewal promised",
    "v3: operations",
    "watch: cut off, too slow",
    "watch: history cleared (401)",
];

/// Returns the parameters of the run for `seed`. Any 30 consecutive seeds cover every combination of cluster
/// size, learner and method of membership change.
fn plan(seed: u64, mutant: Option<Mutant>) -> Plan {
    let voters = match seed % 5 {
        1 => 3,
        2 => 1,
        3 => 2,
        4 => 5,
        _ => 4,
    };
    let learners = u64::from(seed % 3 == 2);
    Plan {
        seed,
        voters,
        learners,
        fault_duration: 15 * SECOND,
        mutant,
        trace: false,
        by_list: seed % 2 == 1,
        mixes_releases: seed % 7 >= 5,
    }
}

/// Runs one seed. The error describes the violated invariant. A panic also counts as a violation.
fn run(plan: Plan) -> Result<SimReport, String> {
    let mut world = None;
    let result = catch_unwind(AssertUnwindSafe(|| {
        let world = world.insert(World::new(plan)?);
        world.run_to_the_end()
    }));
    let result = result.unwrap_or_else(|_| Err("a panic, see above".to_owned()));
    let trace = |world: &World| world.trace().collect::<Vec<_>>().join("\n");
    let at = world.as_ref().map_or(0, |world| world.now);
    match result {
        Ok(()) => Ok(world.map_or_default(|world| world.report)),
        Err(violation) => {
            Err(format!("{}\nat {}: {violation}", world.as_ref().map_or_default(trace), time::show(at)))
        }
    }
}

/// Runs a seed that must pass. If it fails, reruns it with a trace, and panics with the command that
/// reproduces it.
fn assert_seed_passes(seed: u64) -> SimReport {
    run(plan(seed, None)).unwrap_or_else(|_| {
        let again = run(Plan { trace: true, ..plan(seed, None) });
        let why = again
            .err()
            .unwrap_or_else(|| "the second run passed: the simulation is not deterministic".into());
        // Print the seed first, because logs truncate long output.
        panic!(
            "seed {seed} failed; repeat it with\n  WEFT_SIM_SEED={seed} cargo test -p store --test sim -- \
             one_seed --ignored --nocapture\n{why}"
        );
    })
}

/// Runs consecutive seeds from `first` for the duration `time`. Returns their coverage and the number of
/// seeds.
fn run_for(first: u64, time: Duration) -> (SimReport, u64) {
    let begun = now();
    let mut report = SimReport::default();
    let mut seeds = 0;
    while begun.elapsed() < time {
        report.merge(&assert_seed_passes(first + seeds));
        seeds += 1;
    }
    (report, seeds)
}

#[expect(clippy::disallowed_methods, reason = "the duration of a test run is measured in real time")]
fn now() -> Instant {
    Instant::now()
}

/// Returns `WEFT_SIM_SEED` if it is set, or else a seed that has probably never been run.
#[expect(clippy::disallowed_methods, reason = "fresh seeds come from the clock and are printed")]
fn fresh_seed() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    env_number("WEFT_SIM_SEED").unwrap_or(u64::try_from(since.as_millis()).unwrap_or(0) << 8)
}

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

#[test]
fn same_seed_gives_the_same_run() {
    assert_eq!(run(plan(3, None)), run(plan(3, None)));
}

#[test]
fn fixed_seeds_pass_and_cover_every_fault() {
    let mut report = SimReport::default();
    for seed in FIXED_SEEDS {
        report.merge(&assert_seed_passes(seed));
    }
    let missing = |report: &SimReport| -> Vec<&str> {
        MUST_OCCUR.iter().copied().filter(|name| report.count(name) == 0).collect()
    };
    for seed in EXTRA_SEEDS {
        if missing(&report).is_empty() {
            return;
        }
        report.merge(&assert_seed_passes(seed));
    }
    let missing = missing(&report);
    assert!(missing.is_empty(), "the fixed seeds never cover {missing:?}:\n{report}");
}

#[test]
fn watchers_find_the_last_member_among_removed_ones() {
    assert_seed_passes(460_367_288_030_209);
}

#[test]
fn a_member_that_writes_a_snapshot_slowly_serves_afterwards() {
    assert_seed_passes(1_798_663_487_522);
}

#[test]
fn planted_bugs_are_found() {
    for mutant in Mutant::ALL {
        let found = (1..=MUTANT_SEEDS).find_map(|seed| {
            let violation = run(plan(seed, Some(mutant))).err()?;
            Some((seed, violation))
        });
        let (seed, violation) =
            found.unwrap_or_else(|| panic!("{mutant:?} is not found in {MUTANT_SEEDS} seeds"));
        println!(
            "{mutant:?} is found by seed {seed}, {}",
            violation.trim().lines().next().unwrap_or_default()
        );
    }
}

#[test]
#[ignore = "one seed, given in WEFT_SIM_SEED"]
fn one_seed() {
    let seed = env_number("WEFT_SIM_SEED").expect("WEFT_SIM_SEED must be set to a number");
    println!("{}", assert_seed_passes(seed));
}

#[test]
#[ignore = "long-running: runs fresh seeds for WEFT_SIM_SECONDS (default: ten minutes)"]
fn long() {
    let first = fresh_seed();
    let time = Duration::from_secs(env_number("WEFT_SIM_SECONDS").unwrap_or(600));
    let (report, seeds) = run_for(first, time);
    println!("{seeds} seeds from {first} on:\n{report}");
}
