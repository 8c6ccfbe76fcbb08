//! Simulates hosts that get new addresses or are rolled back to a VM snapshot, and tests the recovery.

use cli_common::exit::Exit::{Failure, Success, Unchanged};
use cli_protocol::cluster::files;

use super::{
    Simulation,
    regressions::{cluster, interrupt_and_rerun},
    world::Disk,
};

impl Simulation {
    /// Reboots a machine with an address that is higher by 10.
    pub(super) fn change_address(&mut self, index: usize) {
        self.log.push(format!("# @{} gets a new address", index + 1));
        let machine = &mut self.world().machines[index];
        machine.former_addresses.push(machine.address);
        machine.address = (machine.address.to_bits() + 10).into();
        machine.login = None;
        machine.disk.store = None;
        machine.disk.overlayd = None;
    }

    /// Boots a machine from an earlier snapshot of its disk.
    pub(super) fn roll_back(&mut self, index: usize, mut snapshot: Disk) {
        self.log.push(format!("# @{} is rolled back", index + 1));
        let mut world = self.world();
        let machine = &mut world.machines[index];
        snapshot.is_data_stale = snapshot.data.is_some();
        // The invariant about reported downgrades assumes that a host does not forget.
        snapshot.protection = machine.disk.protection.clone();
        machine.disk = snapshot;
        machine.login = None;
        // overlayd stays down if the store has moved or rejects the old certificate.
        let _ = world.start_overlayd(index);
        world.settle();
    }

    fn member_data(&self) -> Vec<Option<u64>> {
        self.world().machines.iter().map(|machine| machine.disk.data).collect()
    }
}

#[test]
fn members_keep_their_data_when_most_addresses_change() {
    for (hosts, moved, up) in
        [("@1 @2", 1, "up @11"), ("@1 @2 @3", 2, "up @11 @12"), ("@1 @2 @3 @4", 4, "up @11 @12 @13 @14")]
    {
        for steps in (0..).step_by(3) {
            let mut sim = cluster(hosts);
            let data = sim.member_data();
            (0..moved).for_each(|index| sim.change_address(index));
            let has_ended = interrupt_and_rerun(&mut sim, up, steps);
            assert_eq!(sim.member_data(), data);
            if has_ended {
                break;
            }
        }
    }
}

#[test]
fn host_gets_the_old_address_of_another_host() {
    let mut sim = cluster("@1 @2 @3 @4 @5");
    (3..5).for_each(|index| sim.change_address(index));
    sim.world().machines[4].address = [10, 91, 0, 4].into();
    sim.expect(0, "up @14 @4", Success, "web5 has the address 10.91.0.4");
    sim.assert_works();
}

#[test]
fn a_move_reminds_the_operator_to_update_prometheus() {
    let mut sim = cluster("@1 --metrics");
    sim.change_address(0);
    sim.expect(0, "up @11", Success, "Prometheus needs the new addresses");
}

#[test]
fn moves_that_cannot_succeed_are_refused_before_any_change() {
    let mut sim = cluster("@1 @2 @3");
    (0..3).for_each(|index| sim.change_address(index));
    sim.expect(0, "up @11", Unchanged, "the store has no quorum");
    sim.world().machines[0].address = [10, 91, 0, 2].into();
    sim.expect(0, "up @2 @12 @13 --ignore address", Unchanged, "its new address 10.91.0.2 belongs to web2");
}

#[test]
fn clone_does_not_replace_a_member_of_a_stopped_store() {
    let mut sim = cluster("@1 @2 @3");
    for machine in &mut sim.world().machines {
        machine.disk.store = None;
    }
    let disk = sim.world().machines[2].disk.clone();
    sim.world().machines[3].disk = disk.clone();
    sim.world().machines[2].has_ssh = false;
    sim.expect(0, "up @4", Unchanged, "is not a clone");
    assert_eq!(sim.world().machines[3].file(files::STORE_ENV), disk.files[files::STORE_ENV]);
}

#[test]
fn member_is_replaced_only_on_request_and_only_if_it_is_unhealthy() {
    let mut sim = cluster("@1 @2 @3");
    let data = sim.member_data();
    sim.expect(0, "up --replace-member web3", Success, "nothing to do");
    let snapshot = sim.world().machines[2].disk.clone();
    sim.roll_back(2, snapshot);
    for command in ["check", "up", "up @4"] {
        sim.expect(0, command, Failure, "`cli cluster up --replace-member web3`");
    }
    assert_eq!(sim.member_data(), data);
    sim.expect(0, "up --replace-member web3", Success, "replace its store member with a new one");
    sim.assert_works();
}
