//! Tests that later commands, of any admin, keep what the operator has chosen.

use std::net::Ipv4Addr;

use cli_common::exit::Exit::Success;
use cli_protocol::cluster::{ports::CLUSTER_PORTS, wire::AllowRule};
use overlay_types::Subnet;

use super::{Simulation, regressions::cluster};

fn stores(sim: &Simulation) -> Vec<String> {
    sim.assert_works();
    sim.world()
        .roster()
        .unwrap()
        .list()
        .into_iter()
        .filter(|host| host.is_store)
        .map(|host| host.name)
        .collect()
}

#[test]
fn a_single_member_stays_single_until_more_are_named() {
    let mut sim = cluster("@1 @2 @3 --store web2");
    sim.expect(1, "up", Success, "nothing to do");
    sim.expect(1, "up @4", Success, "");
    assert_eq!(stores(&sim), ["web2"]);

    sim.expect(0, "up --store web4 --no-store web2", Success, "");
    assert_eq!(stores(&sim), ["web4"]);
    sim.expect(0, "up @5 --store web1,web2", Success, "");
    sim.expect(0, "remove web1", Success, "");
    assert_eq!(stores(&sim), ["web2", "web3", "web4"]);
}

#[test]
fn a_host_that_has_given_up_its_member_gets_no_other() {
    let mut sim = cluster("@1 @2 @3 @4 @5");
    sim.expect(0, "up --no-store web1", Success, "");
    sim.reinstall(0);
    sim.expect(0, "up", Success, "");
    sim.expect(1, "remove web2", Success, "");
    assert_eq!(stores(&sim), ["web3", "web4", "web5"]);
}

#[test]
fn a_replacement_inherits_a_member_beyond_the_third() {
    let mut sim = cluster("@1 @2 @3 @4 --store web1,web2,web3,web4");
    sim.world().machines[3].is_on = false;
    sim.expect(1, "replace web4 @5", Success, "");
    assert_eq!(stores(&sim), ["web1", "web2", "web3", "web5"]);
}

#[test]
fn the_tunnels_port_is_open_for_exactly_the_current_hosts() {
    let [client, peer, tunnel] = CLUSTER_PORTS;
    let assert_open_for = |sim: &Simulation, hosts: &[u8]| {
        let rule = |last: &u8| AllowRule::PortFrom(tunnel, Subnet::host(Ipv4Addr::new(10, 91, 0, *last)));
        let expected = hosts.iter().map(rule).chain([client, peer].map(AllowRule::Port));
        assert_eq!(sim.world().machines[0].disk.opened, expected.collect());
    };
    let mut sim = cluster("@1 @2 @3");
    // Release 0.4.0 has opened these for all sources.
    sim.world().machines[0].disk.opened.extend(CLUSTER_PORTS.map(AllowRule::Port));
    sim.expect(0, "up", Success, "nothing to do");

    sim.expect(0, "up --open-ports", Success, "web1: open 8472/udp in ufw, for 10.91.0.2, 10.91.0.3");
    assert_open_for(&sim, &[2, 3]);
    sim.expect(1, "up @4", Success, "");
    sim.expect(1, "remove web2", Success, "");
    assert_open_for(&sim, &[3, 4]);
    sim.expect(1, "up", Success, "nothing to do");

    sim.expect(0, "up @5 --no-open-ports", Success, "ufw allow from 10.91.0.5 to any port 8472 proto udp");
    assert_open_for(&sim, &[3, 4]);
}
