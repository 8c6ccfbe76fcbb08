//! Tests what clients notice of a single failure in an otherwise healthy cluster. Time is virtual, so these
//! tests can also require that the failover is quick.

use crate::checks::Violation;
use crate::clients::TIMEOUT;
use crate::member::{SimInput, TICK};
use crate::mutant::Mutant;
use crate::time::{Nanos, SECOND, show};
use crate::world::{Plan, World};

pub(crate) const SEEDS: std::ops::Range<u64> = 0..12;
const ELECTION_TIMEOUT: Nanos = 10 * TICK;

/// A cluster of three or five voters under load, and its leader.
pub(crate) struct Scenario {
    pub(crate) world: World,
    pub(crate) leader: u64,
    term: u64,
    pub(crate) followers: Vec<u64>,
}

impl Scenario {
    pub(crate) fn start(seed: u64) -> Result<Scenario, Violation> {
        Scenario::with_mutant(seed, None)
    }

    pub(crate) fn with_mutant(seed: u64, mutant: Option<Mutant>) -> Result<Scenario, Violation> {
        let voters = 3 + 2 * (seed % 2);
        let mut world =
            World::new(Plan { voters, learners: 0, mixes_releases: false, ..crate::plan(seed, mutant) })?;
        world.run_until("there is no leader", |world| {
            world.now > SECOND && world.current_leader().is_some()
        })?;
        let (leader, voters) = world.current_leader().ok_or("there is no leader")?;
        let followers = voters.voters.into_iter().filter(|id| *id != leader).collect();
        Ok(Scenario { term: highest_term(&world), world, leader, followers })
    }

    pub(crate) fn run_for(&mut self, time: Nanos) -> Result<(), Violation> {
        let end = self.world.now + time;
        self.world.run_until("time stands still", |world| world.now >= end)
    }

    /// Sends a write through each follower, and returns the operations.
    fn write(&mut self) -> Vec<usize> {
        let world = &mut self.world;
        let ops: Vec<usize> = self.followers.iter().map(|id| world.clients.probe(*id, world.now)).collect();
        for op in &ops {
            world.submit(*op);
        }
        ops
    }

    /// Checks that the followers answer all requests that their clients have sent so far.
    fn check_all_answered(&mut self) -> Result<(), Violation> {
        let count = self.world.clients.ops.len();
        self.run_for(TIMEOUT)?;
        let ops = &self.world.clients.ops[..count];
        match ops.iter().find(|op| op.member != self.leader && op.response.is_none()) {
            Some(op) => {
                Err(format!("member {:x} has not answered the request of {}", op.member, show(op.begun)))
            }
            None => Ok(()),
        }
    }
}

pub(crate) fn highest_term(world: &World) -> u64 {
    let members = world.hosts.values().filter_map(|host| host.running.as_ref());
    members.map(|member| member.replica.leadership().term).max().unwrap_or(0)
}

/// Checks that `fault` fails no request of a follower's clients, and that the median pause is within `limit`.
/// A single pause may be longer, because the simulator delays some ticks and writes even without a fault.
fn assert_failover(limit: Nanos, fault: impl Fn(&mut Scenario)) {
    let pause = |seed| -> Result<Nanos, Violation> {
        let mut scenario = Scenario::start(seed)?;
        let failed_at = scenario.world.now;
        fault(&mut scenario);
        let writes = scenario.write();
        let are_answered = |world: &World| writes.iter().all(|op| world.clients.ops[*op].response.is_some());
        scenario.world.run_until("a write has not completed", are_answered)?;
        let pause = scenario.world.now - failed_at;
        scenario.check_all_answered()?;
        if highest_term(&scenario.world) == scenario.term {
            return Err("there was no election".to_owned());
        }
        Ok(pause)
    };
    let mut pauses: Vec<Nanos> =
        SEEDS.map(|seed| pause(seed).unwrap_or_else(|why| panic!("seed {seed}: {why}"))).collect();
    pauses.sort_unstable();
    println!("the pauses are {:?}", pauses.iter().map(|pause| show(*pause)).collect::<Vec<_>>());
    assert!(pauses[pauses.len() / 2] <= limit, "the median pause is above {}", show(limit));
}

#[test]
fn a_killed_leader_is_replaced_at_once() {
    assert_failover(2 * TICK, |scenario| scenario.world.stop(scenario.leader, false));
}

#[test]
fn an_unreachable_leader_is_replaced_after_one_election_timeout() {
    assert_failover(ELECTION_TIMEOUT + 2 * TICK, |scenario| scenario.world.stop(scenario.leader, true));
}

#[test]
fn a_leader_that_cannot_receive_steps_down_and_tells_its_followers() {
    assert_failover(ELECTION_TIMEOUT + 5 * TICK, |scenario| {
        for follower in &scenario.followers {
            scenario.world.network.cut(*follower, scenario.leader);
        }
    });
}

#[test]
fn a_leadership_transfer_loses_no_write() {
    assert_failover(2 * TICK, |scenario| scenario.world.input(scenario.leader, SimInput::TransferLeadership));
}

#[test]
fn a_minority_with_flapping_links_loses_no_write_and_cannot_depose_the_leader() -> Result<(), Violation> {
    for seed in SEEDS {
        let mut scenario = Scenario::start(seed)?;
        let leader = scenario.leader;
        let minority = scenario.followers[..scenario.followers.len() / 2].to_vec();
        for _ in 0..4 {
            for &member in &minority {
                let (from, to) = scenario.world.rng.pick(&[(member, leader), (leader, member)]);
                scenario.world.network.cut(from, to);
            }
            scenario.write();
            scenario.world.refuse_connections(leader, &minority);
            let outage = scenario.world.rng.between(TICK, ELECTION_TIMEOUT + 3 * TICK);
            scenario.run_for(outage)?;
            scenario.world.network.heal();
            for &member in &minority {
                scenario.world.input(member, SimInput::PeerConnected(leader));
            }
            scenario.run_for(4 * TICK)?;
        }
        scenario.check_all_answered().map_err(|why| format!("seed {seed}: {why}"))?;
        assert_eq!(highest_term(&scenario.world), scenario.term, "seed {seed}");
    }
    Ok(())
}
