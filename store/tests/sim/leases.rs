//! Tests that a lease lasts for the TTL of each renewal, even if the leader that has acknowledged it from
//! memory was already deposed. The checkers compare every expiry with the acknowledged renewals.

use store::keyspace::v3::request::{GrantLease, V3Op};

use crate::checks::Violation;
use crate::failover::{SEEDS, Scenario, highest_term};
use crate::member::SimInput;
use crate::time::{MILLI, Nanos, SECOND};
use crate::world::World;

const LEASE: i64 = 1;
const TTL_S: i64 = 2;

fn keep_renewing(scenario: &mut Scenario, duration: Nanos) -> Result<(), Violation> {
    let end = scenario.world.now + duration;
    while scenario.world.now < end {
        scenario.world.send_v3_request(scenario.leader, V3Op::RenewLease(LEASE));
        scenario.run_for(5 * MILLI)?;
    }
    Ok(())
}

/// Renews a lease at a leader that hands over its role, and never learns that the transfer has succeeded.
/// Returns whether it has acknowledged a renewal that it got after the election of its successor.
fn renew_at_deposed_leader(mut scenario: Scenario) -> Result<bool, Violation> {
    let leader = scenario.leader;
    let term = highest_term(&scenario.world);
    scenario.world.send_v3_request(leader, V3Op::GrantLease(GrantLease { id: LEASE, ttl_s: TTL_S }));
    let duration = scenario.world.rng.between(SECOND / 2, SECOND);
    keep_renewing(&mut scenario, duration)?;

    scenario.world.input(leader, SimInput::TransferLeadership);
    scenario.world.run_until("there is no election", |world| highest_term(world) > term)?;
    for follower in &scenario.followers {
        scenario.world.network.cut(*follower, leader);
    }
    let has_successor = |world: &World| world.current_leader().is_some_and(|(current, _)| current != leader);
    scenario.world.run_until("there is no successor", has_successor)?;
    let deposed_at = scenario.world.now;
    keep_renewing(&mut scenario, SECOND / 2)?;

    scenario.world.run_until("the lease does not expire", |world| world.checks.v3.has_ended(LEASE))?;
    Ok(scenario.world.checks.v3.lasts_until(LEASE) > Some(deposed_at + TTL_S.unsigned_abs() * SECOND))
}

#[test]
fn a_lease_outlasts_the_renewals_of_a_deposed_leader() {
    let has_acknowledged = |seed: &u64| {
        let result = Scenario::start(*seed).and_then(renew_at_deposed_leader);
        result.unwrap_or_else(|why| panic!("seed {seed}: {why}"))
    };
    assert!(SEEDS.filter(has_acknowledged).count() > 0, "no deposed leader has acknowledged a renewal");
}

#[test]
fn a_leader_that_restarts_leases_at_once_is_detected() {
    let mutant = Some(crate::mutant::Mutant::LeasesRestartAtOnce);
    let mut results = SEEDS.map(|seed| Scenario::with_mutant(seed, mutant).and_then(renew_at_deposed_leader));
    assert!(results.any(|result| result.is_err_and(|why| why.contains("has expired before"))));
}
