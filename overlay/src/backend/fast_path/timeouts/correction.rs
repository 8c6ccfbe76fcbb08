//! Decides how a conntrack entry has to change. A result of `None` leaves the entry as it is.
//!
//! TCP repeats a segment until it is acknowledged, so a segment that is not repeated counts as acknowledged.
//! When in doubt, an entry gets the longer timeout, because an early expiry cuts a working connection.

use std::time::Duration;

use super::MIN_INTERVAL;
use super::sender::Sender;
use crate::host::kernel::conntrack::tcp::{Delivery, State, Tracking};
use crate::host::kernel::sysctl::TcpTimeouts;

/// The time within which an unacknowledged FIN is retransmitted, with a second for conntrack's rounding.
pub(super) const QUIET_SECONDS: u32 = 3;

/// Returns an interval that allows several passes before an entry with a wrong timeout expires.
pub(super) fn max_interval(timeouts: &TcpTimeouts) -> Duration {
    let shortest = timeouts.fin_wait.min(timeouts.unacknowledged).min(timeouts.max_retrans);
    (Duration::from_secs(shortest.into()) / 4).max(MIN_INTERVAL)
}

/// Returns the time within which two passes have judged a RST. An older one cannot be why an entry is closed now.
fn max_reset_age(timeouts: &TcpTimeouts) -> Duration {
    2 * max_interval(timeouts) + Duration::from_secs(timeouts.close.into())
}

/// Corrects the entry of a connection that has at least one flow entry.
pub(super) fn of_known(
    entry: Tracking,
    senders: [Option<Sender>; 2],
    timeouts: &TcpTimeouts,
) -> Option<Tracking> {
    if !senders.iter().flatten().any(|sender| sender.was_cached) {
        return None;
    }

    match entry.state {
        State::Established | State::CloseWait => correct_timeout(entry, senders, timeouts),
        State::FinWait => acknowledge_fin(entry, State::CloseWait, timeouts),
        // Conntrack also enters this state when the first FIN is retransmitted.
        State::LastAck => {
            let [client, server] = [senders[0]?, senders[1]?];
            if client.may_have_answered_unseen(server) || server.may_have_answered_unseen(client) {
                acknowledge_fin(entry, State::TimeWait, timeouts)
            } else {
                None
            }
        }
        State::Close => reopen([senders[0]?, senders[1]?], timeouts),
        State::TimeWait => None,
    }
}

/// Reopens the entry of a connection that has outlived a RST, whose sequence number must have been wrong.
///
/// An end that has really aborted the connection sends nothing but further RSTs.
fn reopen(senders: [Sender; 2], timeouts: &TcpTimeouts) -> Option<Tracking> {
    // Without a recent RST, the host itself has closed the entry, for example with a rule that rejects packets.
    let since_reset = senders.iter().filter_map(|sender| sender.since_reset).min()?;
    if since_reset > max_reset_age(timeouts) {
        return None;
    }
    if senders.iter().any(|sender| sender.has_aborted()) {
        return None;
    }

    let state = match senders.map(|sender| sender.has_closed) {
        [false, false] => State::Established,
        [true, false] | [false, true] => State::CloseWait,
        [true, true] => return None,
    };
    Some(Tracking { state, delivery: Delivery::Acknowledged, seconds_left: full_timeout(state, timeouts) })
}

/// Corrects the entry of a connection whose flow entries may have been evicted within the last `period`.
pub(super) fn of_evicted(entry: Tracking, period: Duration, timeouts: &TcpTimeouts) -> Option<Tracking> {
    // An earlier pass has already judged an older packet.
    if seconds_since_packet(entry, timeouts)? > seconds(period).saturating_add(QUIET_SECONDS) {
        return None;
    }
    of_unknown(entry, timeouts)
}

/// Corrects the entry of a connection that may have used the fast path, but has no flow entries.
pub(super) fn of_unknown(entry: Tracking, timeouts: &TcpTimeouts) -> Option<Tracking> {
    match entry.state {
        State::Established | State::CloseWait if !may_be_reset(entry, timeouts) => {}
        State::FinWait => return acknowledge_fin(entry, State::CloseWait, timeouts),
        State::Established | State::CloseWait | State::LastAck | State::TimeWait | State::Close => {
            return None;
        }
    }
    let short_timeout = match entry.delivery {
        Delivery::Unacknowledged => timeouts.unacknowledged,
        Delivery::Acknowledged => timeouts.max_retrans,
        Delivery::Stalled => return None,
    };
    let quiet_seconds = short_timeout.checked_sub(entry.seconds_left)?;

    // The delivery stays as it is, so that a retransmission brings the short timeout back.
    let seconds_left = full_timeout(entry.state, timeouts).saturating_sub(quiet_seconds);
    (seconds_left > entry.seconds_left).then_some(Tracking { seconds_left, ..entry })
}

/// Chooses between the timeout of the entry's state and that for unacknowledged data.
fn correct_timeout(
    entry: Tracking,
    senders: [Option<Sender>; 2],
    timeouts: &TcpTimeouts,
) -> Option<Tracking> {
    if may_be_reset(entry, timeouts) {
        return None;
    }
    let quiet_seconds = seconds(senders.iter().flatten().map(|sender| sender.quiet_for).min()?);

    let [client, server] = senders;
    let is_stalled = client.is_some_and(|client| client.is_ignored_by(server))
        || server.is_some_and(|server| server.is_ignored_by(client));
    // If the entry has outlived the short timeout, its later packets did not pass the programs.
    if is_stalled && quiet_seconds < timeouts.unacknowledged {
        let seconds_left = entry.seconds_left.min(timeouts.unacknowledged - quiet_seconds);
        let stalled = Tracking { delivery: Delivery::Stalled, seconds_left, ..entry };
        return (entry.delivery != Delivery::Stalled).then_some(stalled);
    }

    let is_too_short = match entry.delivery {
        Delivery::Unacknowledged => true,
        // One end alone does not show that the connection has recovered.
        Delivery::Stalled => client.is_some() && server.is_some(),
        // Conntrack also remembers a zero window and duplicate ACKs, which only the timeout reveals.
        Delivery::Acknowledged => {
            entry.seconds_left.saturating_add(quiet_seconds).abs_diff(timeouts.max_retrans) <= QUIET_SECONDS
        }
    };
    let elapsed = quiet_seconds.min(timeouts.unacknowledged);
    let seconds_left = full_timeout(entry.state, timeouts).saturating_sub(elapsed).max(entry.seconds_left);
    is_too_short.then_some(Tracking { delivery: Delivery::Acknowledged, seconds_left, ..entry })
}

/// Moves a quiet entry to the state that follows the acknowledgement of its FIN.
fn acknowledge_fin(entry: Tracking, state: State, timeouts: &TcpTimeouts) -> Option<Tracking> {
    let quiet_seconds = seconds_since_packet(entry, timeouts)?;
    if quiet_seconds < QUIET_SECONDS {
        return None;
    }

    let seconds_left = full_timeout(state, timeouts).saturating_sub(quiet_seconds);
    Some(Tracking { state, delivery: Delivery::Acknowledged, seconds_left })
}

/// A RST with an unexpected sequence number shortens the timeout, but does not change the state.
fn may_be_reset(entry: Tracking, timeouts: &TcpTimeouts) -> bool {
    entry.seconds_left <= timeouts.close
}

/// Returns how long ago conntrack has set the timeout, or `None` if it would not have set such a long one.
fn seconds_since_packet(entry: Tracking, timeouts: &TcpTimeouts) -> Option<u32> {
    let mut timeout = full_timeout(entry.state, timeouts);
    if entry.delivery != Delivery::Acknowledged {
        timeout = timeout.min(timeouts.unacknowledged);
    }
    timeout.checked_sub(entry.seconds_left)
}

fn full_timeout(state: State, timeouts: &TcpTimeouts) -> u32 {
    match state {
        State::Established => timeouts.established,
        State::FinWait => timeouts.fin_wait,
        State::CloseWait => timeouts.close_wait,
        State::LastAck => timeouts.last_ack,
        State::TimeWait => timeouts.time_wait,
        State::Close => timeouts.close,
    }
}

fn seconds(time: Duration) -> u32 {
    u32::try_from(time.as_secs()).unwrap_or(u32::MAX)
}
