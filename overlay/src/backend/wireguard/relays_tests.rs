//! Tests the choice of relays with both ends of a simulated path.

use proptest::prelude::*;
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use super::*;
use crate::host::kernel::wireguard::PeerState;

fn key(n: u8) -> WireGuardKey {
    WireGuardKey([n; 32])
}

fn subnet(n: u8) -> Subnet {
    Subnet::new([172, 17, n, 0].into(), 24).unwrap()
}

/// Returns the view of host `own`. Hosts 0 to 3 are reachable, 10 and 11 share a site, and 20 is at another.
fn view(own: u8, device: &DeviceState) -> Relays {
    let site = |n: u8| if n < 10 { None } else { Some(Site::new(&(n / 10).to_string())) };
    let host = |n| {
        (
            key(n),
            LeaseHolder { endpoint: ([10, 0, 0, n], 1).into(), subnets: [subnet(n)].into(), site: site(n) },
        )
    };
    let mut relays = Relays::new(site(own).unwrap(), key(own));
    relays.set_hosts([0, 1, 2, 3, 10, 11, 20].into_iter().filter(|n| *n != own).map(host).collect(), device);
    relays
}

fn next_hop(relays: &Relays, to: u8) -> u8 {
    relays.peers().iter().find(|(_, host)| host.subnets.contains(&subnet(to))).unwrap().0.0[0]
}

/// Runs one round between hosts 10 and 20, and returns whether packets have passed.
fn round(ends: &mut [Relays; 2], works: impl Fn(u8) -> bool) -> bool {
    let relay = next_hop(&ends[0], 20);
    let passes = relay == next_hop(&ends[1], 10) && works(relay);
    let heard =
        if passes { [10, 20].map(|n| (subnet(n).base(), Probes::default())).into() } else { Heard::new() };
    for end in ends {
        end.finish_round(&heard);
    }
    passes
}

#[test]
fn only_hosts_of_other_sites_are_relayed() {
    let relays = view(10, &DeviceState::default());
    assert_eq!([3, 11, 20].map(|to| next_hop(&relays, to)), [3, 11, 0]);
}

#[test]
fn a_restart_keeps_the_relay() {
    let relay = PeerState { allowed: [subnet(2), subnet(20)].into(), ..PeerState::default() };
    let device = DeviceState { peers: [(key(2), relay)].into(), ..DeviceState::default() };
    assert_eq!(next_hop(&view(10, &device), 20), 2);
}

#[test]
fn both_ends_leave_a_failed_relay_together() {
    let mut ends = [10, 20].map(|own| view(own, &DeviceState::default()));
    assert_eq!((0..99).position(|_| round(&mut ends, |relay| relay != 0)), Some(SILENT_ROUNDS));
}

proptest! {
    #[test]
    fn the_ends_meet_at_the_only_working_relay_and_stay(working in 0u8..4, head_starts in [0..80, 0..80]) {
        let mut ends = [10, 20].map(|own| view(own, &DeviceState::default()));
        for (end, rounds) in ends.iter_mut().zip(head_starts) {
            for _ in 0..rounds {
                end.finish_round(&Heard::new());
            }
        }

        let limit = (MAX_RELAYS + 1).pow(2) * SILENT_ROUNDS;
        prop_assert!((0..limit).any(|_| round(&mut ends, |relay| relay == working)));
        prop_assert!((0..limit).all(|_| round(&mut ends, |_| true)));
    }
}

/// The percentages of each kind of probe that get no reply through a relay.
type Loss = Probes;

const fn uniform(percent: u32) -> Loss {
    Loss { small: percent, large: percent, from_new_port: percent, pings: percent }
}

/// Each of four links loses 2%.
const USUAL: Loss = uniform(8);
const FAULTY: [Loss; 5] = [
    Loss { from_new_port: 100, pings: 100, ..USUAL },
    Loss { from_new_port: 100, ..USUAL },
    Loss { large: 100, ..USUAL },
    uniform(36),
    uniform(60),
];
const HOUR: usize = 3600;

struct Simulation {
    ends: [Relays; 2],
    random: StdRng,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        Self {
            ends: [10, 20].map(|own| view(own, &DeviceState::default())),
            random: StdRng::seed_from_u64(seed),
        }
    }

    /// Returns the relays to which the path has moved. Heartbeats always arrive.
    fn run(&mut self, relays: [Loss; 4], rounds: usize) -> Vec<u8> {
        let [leader, follower] = &mut self.ends;
        let mut heard = Heard::from([0, 1, 2, 3, 10].map(|n| (subnet(n).base(), Probes::default())));
        let mut moves = Vec::new();
        for round in 0..rounds {
            let loss = relays[usize::from(leader.paths[&key(20)].relay.0[0])];
            let Outgoing { to, probes, proposal } =
                leader.start_round(round % MIN_CONNECTION_ROUNDS == 0).remove(0);
            let mut answered =
                |sent: u32, loss| (0..sent).map(|_| u32::from(!self.random.random_ratio(loss, 100))).sum();
            let replies = Probes {
                small: answered(probes.small, loss.small),
                large: answered(probes.large, loss.large),
                from_new_port: answered(probes.from_new_port, loss.from_new_port),
                pings: answered(probes.pings, loss.pings),
            };
            heard.insert(to, replies);

            if let Some(relay) = proposal.filter(|relay| follower.accepts(subnet(10).base(), *relay)) {
                assert!(follower.agree(subnet(10).base(), relay));
                assert!(leader.agree(to, relay));
                moves.push(relay.0[0]);
            }
            leader.finish_round(&heard);
            follower.finish_round(&heard);
        }
        moves
    }
}

#[test]
fn path_finds_the_only_good_relay_and_stays() {
    for seed in 0..40 {
        let mut simulation = Simulation::new(seed);
        assert_eq!(simulation.run([USUAL; 4], 60), [0; 0], "seed {seed}");

        let good: u8 = simulation.random.random_range(1..4);
        let mut relays = [(); 4].map(|()| FAULTY[simulation.random.random_range(0..FAULTY.len())]);
        relays[usize::from(good)] = uniform(2);
        assert_eq!(simulation.run(relays, 150), (1..=good).collect::<Vec<_>>(), "seed {seed}");
        assert_eq!(simulation.run(relays, HOUR / 4), [0; 0], "seed {seed}");
    }
}

#[test]
fn fault_that_all_relays_share_causes_ever_fewer_moves() {
    for loss in [FAULTY[0], FAULTY[2], uniform(20), uniform(36)] {
        let mut simulation = Simulation::new(1);
        assert!(simulation.run([loss; 4], 3 * HOUR).len() <= 5 * 3, "{loss:?}");
        assert_eq!(simulation.run([loss; 4], 2 * HOUR), [0; 0], "{loss:?}");
    }
}

#[test]
fn path_returns_to_the_least_faulty_relay_and_later_finds_a_repaired_one() {
    let mut simulation = Simulation::new(1);
    assert_eq!(simulation.run([uniform(36), FAULTY[0], FAULTY[2], FAULTY[0]], 500), [1, 2, 3, 0]);
    assert_eq!(simulation.run([uniform(36), uniform(0), FAULTY[2], FAULTY[0]], 500), [1]);
}

#[test]
fn harmless_conditions_move_no_path() {
    for (what, loss) in [
        ("the usual loss of the internet", USUAL),
        ("a stopped overlayd", Loss { pings: 0, ..uniform(100) }),
        ("a host that drops pings", Loss { pings: 100, ..uniform(0) }),
        ("a host that admits only pings", Loss { from_new_port: 100, ..uniform(0) }),
    ] {
        assert_eq!(Simulation::new(1).run([loss; 4], HOUR), [0; 0], "{what}");
    }

    let mut simulation = Simulation::new(1);
    for stall in 1..60 {
        simulation.run([uniform(100); 4], stall);
        assert_eq!(simulation.run([uniform(0); 4], 2), [0; 0], "a stall of {stall} rounds");
    }
}

#[test]
fn relay_that_does_not_respond_is_refused() {
    let mut relays = view(20, &DeviceState::default());
    relays.finish_round(&[(subnet(2).base(), Probes::default())].into());
    assert_eq!([1, 2].map(|relay| relays.accepts(subnet(10).base(), key(relay))), [false, true]);
}
