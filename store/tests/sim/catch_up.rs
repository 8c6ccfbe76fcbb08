//! Tests how a follower catches up over a slow link, while clients keep writing. Time is virtual, so these
//! tests can also require that the link is well used.

use store::keyspace::v2::TreeOp;
use store::storage::raft_log::LogStore as _;
use store::wire::command::Command;

use crate::checks::Violation;
use crate::clients::TIMEOUT;
use crate::failover::Scenario;
use crate::member::{MAX_UNAPPLIED, SimInput, TICK, at};
use crate::network::Traffic;
use crate::time::{MILLI, Nanos, SECOND, show};

const SEEDS: std::ops::Range<u64> = 0..6;
/// The number of entries that the follower misses. It is many times what its backlog admits.
const MISSED_ENTRIES: u64 = 15 * MAX_UNAPPLIED.entries;
const VALUE_BYTES: usize = 1000;

/// A cluster whose leader reaches one follower over a slow link.
struct SlowFollower {
    scenario: Scenario,
    id: u64,
    bytes_per_second: u64,
}

impl SlowFollower {
    fn start(seed: u64) -> Result<SlowFollower, Violation> {
        let mut scenario = Scenario::start(seed)?;
        let id = scenario.followers[0];
        let bytes_per_second = scenario.world.rng.between(150_000, 400_000);
        scenario.world.network.limit_rate(scenario.leader, id, bytes_per_second);
        scenario.world.network.limit_rate(id, scenario.leader, bytes_per_second);

        // Messages that were sent earlier may have been reordered, and their entries sent again.
        scenario.run_for(10 * TICK)?;
        scenario.world.network.take_traffic(scenario.leader, id);
        Ok(SlowFollower { scenario, id, bytes_per_second })
    }

    /// Writes [`MISSED_ENTRIES`] entries much faster than the link can carry them.
    fn write_burst(&mut self) -> Result<(), Violation> {
        for number in 0..MISSED_ENTRIES {
            let world = &mut self.scenario.world;
            let deadline = at(world.base, world.now + TIMEOUT);
            let leader = world.hosts.get_mut(&self.scenario.leader).and_then(|host| host.running.as_mut());
            let op = TreeOp::Set {
                path: format!("/1/load/{}", number % 50),
                dir: false,
                value: "x".repeat(VALUE_BYTES),
                expires_ns: None,
                refresh: false,
            };
            leader.ok_or("the leader is down")?.propose(Command::V2(op), None, None, deadline);
            world.wake(self.scenario.leader, world.now);
            self.scenario.run_for(MILLI)?;
        }
        Ok(())
    }

    /// Waits until the follower has applied all that the leader has now. Checks that no entry was sent twice,
    /// and that the link was busy for at least half of the time, apart from `idle`.
    fn check_catch_up(&mut self, idle: Nanos) -> Result<Traffic, Violation> {
        let (leader, id) = (self.scenario.leader, self.id);
        let world = &mut self.scenario.world;
        let begun = world.now;
        let target = world.hosts[&leader].log.last_index();
        world.run_until("the follower has not caught up", |world| {
            let running = world.hosts[&id].running.as_ref();
            running.is_some_and(|running| running.state.machine.applied.index >= target)
        })?;

        let traffic = world.network.take_traffic(leader, id);
        if let Some([earlier, later]) = traffic.entries.windows(2).find(|pair| pair[0] >= pair[1]) {
            return Err(format!("entry {later} was sent again after entry {earlier}"));
        }
        if traffic.bytes > 2 * traffic.payload_bytes {
            return Err(format!("{} bytes were sent for {} of data", traffic.bytes, traffic.payload_bytes));
        }

        let needed = traffic.payload_bytes * SECOND / self.bytes_per_second;
        let taken = world.now - begun;
        if taken > 2 * needed + idle {
            return Err(format!("catching up took {}, but the link needs {}", show(taken), show(needed)));
        }
        Ok(traffic)
    }
}

fn assert_for_all_seeds(test: impl Fn(SlowFollower) -> Result<(), Violation>) {
    for seed in SEEDS {
        SlowFollower::start(seed).and_then(&test).unwrap_or_else(|why| panic!("seed {seed}: {why}"));
    }
}

#[test]
fn a_follower_behind_a_slow_link_gets_each_entry_once() {
    assert_for_all_seeds(|mut follower| {
        follower.write_burst()?;
        follower.check_catch_up(0).map(drop)
    });
}

#[test]
fn a_follower_that_stops_applying_gets_each_entry_once() {
    const STALL: Nanos = 2 * SECOND;
    assert_for_all_seeds(|mut follower| {
        let world = &mut follower.scenario.world;
        world.hosts.get_mut(&follower.id).ok_or("there is no such host")?.applies_from = world.now + STALL;
        follower.write_burst()?;
        follower.check_catch_up(STALL).map(drop)
    });
}

#[test]
fn the_entries_that_are_written_during_a_snapshot_are_sent_once() {
    /// The longest time that the simulator takes to write a snapshot to disk.
    const INSTALL: Nanos = 2 * SECOND;
    assert_for_all_seeds(|mut follower| {
        let (leader, id) = (follower.scenario.leader, follower.id);
        follower.scenario.world.stop(id, false);
        follower.scenario.world.input(leader, SimInput::Unreachable(id));
        follower.write_burst()?;

        follower.scenario.world.network.take_traffic(leader, id);
        follower.scenario.world.start(id)?;
        follower.write_burst()?;

        let traffic = follower.check_catch_up(INSTALL)?;
        assert!(traffic.snapshots > 0, "the follower must have needed a snapshot");
        Ok(())
    });
}
