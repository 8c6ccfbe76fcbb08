//! Tests the cases that would take too long in `tests/overlay/fast_path_conntrack`.

use std::net::SocketAddr;
use std::time::Duration;

use overlay_bpf::history::History;
use overlay_datapath::kernel::fast_path::TcpFlows;

use super::correction::{of_evicted, of_known};
use super::sender::{self, Sender};
use crate::host::kernel::conntrack::tcp::Delivery::{self, Acknowledged, Stalled, Unacknowledged};
use crate::host::kernel::conntrack::tcp::{State, Tracking};
use crate::host::kernel::sysctl::TcpTimeouts;

const DAYS: u32 = 432_000;
const TIMEOUTS: TcpTimeouts = TcpTimeouts {
    established: DAYS,
    fin_wait: 120,
    close_wait: 60,
    last_ack: 30,
    time_wait: 120,
    close: 10,
    unacknowledged: 300,
    max_retrans: 300,
};

fn entry(delivery: Delivery, seconds_left: u32) -> Tracking {
    Tracking { state: State::Established, delivery, seconds_left }
}

/// Returns an end that has sent the same segment so many seconds ago. The clock has just wrapped around.
fn sender(ages: &[u32], was_cached: bool) -> Option<Sender> {
    const NOW: u32 = 7;
    let direction = [SocketAddr::from(([10, 0, 0, 1], 80)); 2];
    let mut history = History::default();
    history.was_cached = was_cached.into();
    for age in ages {
        history.seen_at = NOW.wrapping_sub(*age);
        history.record_sample(1);
    }

    let histories = if ages.is_empty() { Vec::new() } else { vec![(direction, history)] };
    let flows = TcpFlows { histories, now: NOW, jiffy: Duration::from_secs(1), may_have_evicted: false };
    sender::find(&flows, direction)
}

#[test]
fn only_repeats_without_a_response_get_the_short_timeout() {
    let idle = entry(Acknowledged, DAYS - 5);
    let stalled = entry(Stalled, 295);
    for (name, before, client, server, after) in [
        ("the last retransmission", idle, &[125, 5][..], &[900][..], Some(stalled)),
        ("a response on the fast path", idle, &[8, 5], &[9], None),
        ("keepalives with slow responses", idle, &[68, 8], &[65, 5], None),
        ("keepalives on an asymmetric route", idle, &[7205, 5], &[], None),
        ("a retransmission after a restart", stalled, &[5], &[], None),
        ("a recovery", stalled, &[65, 5], &[5], Some(idle)),
        ("an outdated zero window", entry(Acknowledged, 295), &[5], &[5], Some(idle)),
        ("five idle days", entry(Acknowledged, 295), &[DAYS - 295], &[DAYS - 295], None),
        ("a reset", entry(Unacknowledged, 9), &[1], &[1], None),
    ] {
        let senders = [client, server].map(|ages| sender(ages, true));
        assert_eq!(of_known(before, senders, &TIMEOUTS), after, "{name}");
    }
}

#[test]
fn packets_that_were_never_cached_change_nothing() {
    let uncached = sender(&[8, 5], false);
    assert_eq!(of_known(entry(Acknowledged, DAYS), [uncached, sender(&[60], true)], &TIMEOUTS), None);
    assert_eq!(of_known(entry(Unacknowledged, 295), [uncached, None], &TIMEOUTS), None);
}

#[test]
fn evicted_connection_is_extended_once_unless_it_was_judged() {
    let correct = |entry| of_evicted(entry, Duration::from_secs(30), &TIMEOUTS);
    let extended = entry(Unacknowledged, DAYS - 20);
    assert_eq!(correct(entry(Unacknowledged, 280)), Some(extended));
    for unchanged in [extended, entry(Unacknowledged, 200), entry(Stalled, 280), entry(Acknowledged, 280)] {
        assert_eq!(correct(unchanged), None, "{unchanged:?}");
    }
}

#[test]
fn closed_entry_is_reopened_only_if_the_connection_has_outlived_its_resets() {
    let end = |quiet_for, since_reset: Option<u64>| Sender {
        quiet_for: Duration::from_secs(quiet_for),
        repeating_for: None,
        since_reset: since_reset.map(Duration::from_secs),
        was_cached: true,
        has_closed: false,
    };
    let with_fin = |sender| Sender { has_closed: true, ..sender };
    let (peer, survivor, aborted) = (end(1, None), end(1, Some(3)), end(3, Some(3)));

    let closed = Tracking { state: State::Close, delivery: Unacknowledged, seconds_left: 7 };
    for (name, [client, server], state) in [
        ("a stray reset", [survivor, peer], Some(State::Established)),
        ("a stray reset and a FIN", [survivor, with_fin(peer)], Some(State::CloseWait)),
        ("a stray reset and both FINs", [with_fin(survivor), with_fin(peer)], None),
        ("a reset that has crossed the peer's data", [aborted, peer], None),
        ("a reset that has overtaken data", [survivor, aborted], None),
        ("a reset from the host", [peer, peer], None),
        ("a reset from the host, long after a stray one", [end(1, Some(3600)), peer], None),
    ] {
        for senders in [[client, server], [server, client]] {
            let corrected = of_known(closed, senders.map(Some), &TIMEOUTS);
            assert_eq!(corrected.map(|entry| entry.state), state, "{name}");
        }
    }

    // With longer timeouts, the passes may be further apart.
    let senders = [Some(end(1, Some(100))), Some(peer)];
    assert_eq!(of_known(closed, senders, &TIMEOUTS), None);
    let corrected = of_known(closed, senders, &TcpTimeouts { fin_wait: 300, ..TIMEOUTS });
    assert_eq!(corrected.map(|entry| entry.state), Some(State::Established));
}
