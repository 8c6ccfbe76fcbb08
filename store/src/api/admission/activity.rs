//! Tracks what a client connection is doing, and which timeout applies. This module performs no I/O: callers
//! pass in the current time.
//!
//! | the connection | its timeout | reason |
//! |---|---|---|
//! | is in the TLS handshake | [`HANDSHAKE_TIMEOUT`] | [`Timeout::Handshake`] |
//! | is idle: has not begun a request | [`IDLE_TIMEOUT`] | [`Timeout::Idle`] |
//! | has sent part of a request's head (HTTP/1) | [`HEADER_TIMEOUT`], from its first byte | [`Timeout::Head`] |
//! | waits for a response | the request's own | |
//! | does not read what we write | `--stalled-client-timeout`, from the last byte it read | [`Timeout::Stall`] |
//! | reads responses slowly | [`response_timeout`] for the total size of all unsent responses | [`Timeout::Response`] |
//! | is being drained, and has sent all responses | [`DRAIN_IDLE_TIMEOUT`] | [`Timeout::Drained`] |
//!
//! An HTTP/2 message that waits for flow control has timeouts that reset only its stream.
//! A request's body has its own timeout where it is read, because there the client can get an error response.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::shared::limits::{
    DRAIN_IDLE_TIMEOUT, HANDSHAKE_TIMEOUT, HEADER_TIMEOUT, IDLE_TIMEOUT, PIECE_BYTES, response_timeout,
};

/// The timeout that has expired.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Timeout {
    /// The TLS handshake did not finish.
    Handshake,
    /// The client sent no request.
    Idle,
    /// The request line and headers did not arrive.
    Head,
    /// The client stopped reading.
    Stall,
    /// The client read a response too slowly.
    Response,
    /// The connection is being drained, and has no more requests.
    Drained,
}

impl Timeout {
    /// Returns the text for the log.
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Timeout::Handshake => "closed: its TLS handshake took too long",
            Timeout::Idle => "closed: idle for too long",
            Timeout::Head => "closed: its request headers took too long to arrive",
            Timeout::Stall => "closed: it stopped reading its response",
            Timeout::Response => "closed: it reads its response too slowly",
            Timeout::Drained => "closed: drained",
        }
    }

    /// Returns whether well-behaved clients also run into this timeout.
    pub(crate) const fn is_routine(self) -> bool {
        matches!(self, Timeout::Idle | Timeout::Drained)
    }
}

/// The protocol that a connection speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ConnectionProtocol {
    Handshake,
    Http1,
    Http2,
}

/// The state of one connection, with the timestamps from which its deadlines are computed.
#[derive(Debug)]
pub(crate) struct Activity {
    protocol: ConnectionProtocol,
    stall_timeout: Duration,
    /// When the connection became idle: at its start, or at the end of the last request.
    idle_since: Instant,
    /// When the first byte of an incomplete request head arrived.
    head_started: Option<Instant>,
    /// When writes began to block because the client is not reading.
    blocked_since: Option<Instant>,
    /// The number of requests in progress.
    requests: usize,
    /// Whether part of the last request's body is still unread.
    has_body: bool,
    has_sent_request: bool,
    /// Responses that are being sent.
    responses: BTreeMap<u64, Unsent>,
    next_id: u64,
    /// The number of HTTP/2 messages that wait for flow control.
    blocked_messages: usize,
    /// The total size of those messages and of `responses`.
    unsent_bytes: usize,
    is_draining: bool,
}

/// A response that is being sent.
#[derive(Debug)]
struct Unsent {
    bytes: usize,
    /// When the client must have read the whole response.
    deadline: Instant,
}

impl Activity {
    /// Creates the state of a newly accepted connection. With `tls`, it starts in the handshake.
    pub(crate) fn new(now: Instant, tls: bool, stall_timeout: Duration) -> Activity {
        Activity {
            protocol: if tls { ConnectionProtocol::Handshake } else { ConnectionProtocol::Http1 },
            stall_timeout,
            idle_since: now,
            head_started: None,
            blocked_since: None,
            requests: 0,
            has_body: false,
            has_sent_request: false,
            responses: BTreeMap::new(),
            next_id: 0,
            blocked_messages: 0,
            unsent_bytes: 0,
            is_draining: false,
        }
    }

    #[cfg(test)]
    pub(crate) fn plain(now: Instant) -> Activity {
        Activity::new(now, false, weft_test_support::wait::TIMEOUT)
    }

    /// Records that the TLS handshake has finished.
    pub(crate) fn end_handshake(&mut self, now: Instant) {
        self.protocol = ConnectionProtocol::Http1;
        self.idle_since = now;
        self.head_started = None;
    }

    /// Records that the connection uses HTTP/2, where incoming bytes need not be a request.
    pub(crate) fn set_http2(&mut self) {
        self.protocol = ConnectionProtocol::Http2;
        self.head_started = None;
    }

    pub(crate) fn record_received(&mut self, now: Instant) {
        if self.protocol == ConnectionProtocol::Http1 && self.requests == 0 {
            self.head_started.get_or_insert(now);
        }
    }

    /// Records that a write blocked because the client is not reading.
    pub(crate) fn record_blocked(&mut self, now: Instant) {
        self.blocked_since.get_or_insert(now);
    }

    /// Records that a blocked write made progress.
    pub(crate) fn record_unblocked(&mut self) {
        self.blocked_since = None;
    }

    /// Records that the head of a request has arrived completely.
    pub(crate) fn begin_request(&mut self) {
        self.requests += 1;
        self.has_sent_request = true;
        self.head_started = None;
    }

    /// Records that a request has ended, because its response was handed over completely or was abandoned.
    pub(crate) fn end_request(&mut self, now: Instant) {
        self.requests -= 1;
        if self.requests == 0 {
            self.idle_since = now;
            self.head_started = None;
        }
    }

    /// Starts tracking a response of `bytes` bytes, and returns the ID for [`Activity::end_response`]. The
    /// deadline allows for the other unsent responses, which share the connection's bandwidth.
    pub(crate) fn begin_response(&mut self, now: Instant, bytes: usize) -> u64 {
        let id = self.next_id;
        self.next_id += 1;
        self.unsent_bytes += bytes;
        let deadline = now + response_timeout(self.stall_timeout, self.unsent_bytes);
        self.responses.insert(id, Unsent { bytes, deadline });
        id
    }

    /// Stops tracking a response that has been sent.
    pub(crate) fn end_response(&mut self, id: u64) {
        self.unsent_bytes -= self.responses.remove(&id).map_or(0, |unsent| unsent.bytes);
    }

    /// Counts an HTTP/2 message that waits for flow control, and returns the time allowed for reading it.
    pub(crate) fn begin_blocked_message(&mut self, bytes: usize) -> Duration {
        self.blocked_messages += 1;
        self.unsent_bytes += bytes;
        response_timeout(self.stall_timeout, self.unsent_bytes)
    }

    pub(crate) fn end_blocked_message(&mut self, bytes: usize) {
        self.blocked_messages -= 1;
        self.unsent_bytes -= bytes;
    }

    /// Returns the time allowed for reading one piece of each blocked message.
    pub(crate) fn piece_timeout(&self) -> Duration {
        response_timeout(self.stall_timeout, PIECE_BYTES * self.blocked_messages)
    }

    /// Records that the connection must close once its requests have been answered.
    pub(crate) fn begin_draining(&mut self, now: Instant) {
        self.is_draining = true;
        if self.protocol == ConnectionProtocol::Http2 {
            // The client needs time to receive GOAWAY.
            self.idle_since = now;
        }
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.is_draining
    }

    /// Returns the earliest deadline and its kind, or `None` while the client is waiting for the server.
    pub(crate) fn deadline(&self) -> Option<(Instant, Timeout)> {
        let idle = (self.requests == 0).then(|| match (self.protocol, self.head_started) {
            (ConnectionProtocol::Handshake, _) => (self.idle_since + HANDSHAKE_TIMEOUT, Timeout::Handshake),
            (_, Some(head)) => (head + HEADER_TIMEOUT, Timeout::Head),
            (_, None) => (self.idle_since + IDLE_TIMEOUT, Timeout::Idle),
        });
        let stall = self.blocked_since.map(|since| (since + self.stall_timeout, Timeout::Stall));
        let response = self
            .responses
            .values()
            .map(|unsent| unsent.deadline)
            .min()
            .map(|deadline| (deadline, Timeout::Response));
        let drained = (self.is_draining && self.requests == 0 && self.has_sent_all())
            .then(|| (self.head_started.unwrap_or(self.idle_since) + DRAIN_IDLE_TIMEOUT, Timeout::Drained));
        [idle, stall, response, drained].into_iter().flatten().min_by_key(|(deadline, _)| *deadline)
    }

    /// Records whether part of the last request's body is still unread (HTTP/1).
    pub(crate) fn set_has_body(&mut self, has_body: bool) {
        self.has_body = has_body;
    }

    /// Returns whether the next byte begins a new request: no request is in progress, and the last body was
    /// read completely.
    pub(crate) fn is_between_requests(&self) -> bool {
        self.requests == 0 && !self.has_body
    }

    /// Estimates how many request permits the connection holds. An unsent response can outlive its request.
    pub(crate) fn held_permits(&self) -> usize {
        self.requests.max(self.responses.len())
    }

    /// Returns whether all responses so far have been sent.
    pub(crate) fn has_sent_all(&self) -> bool {
        self.blocked_since.is_none() && self.responses.is_empty()
    }

    /// Returns the sort key for evicting idle connections: first those that never sent a request, and then
    /// the longest idle. Returns `None` if the connection is not idle.
    pub(crate) fn eviction_rank(&self) -> Option<(bool, Instant)> {
        let is_idle = self.requests == 0 && self.blocked_since.is_none() && self.responses.is_empty();
        is_idle.then_some((self.has_sent_request, self.idle_since))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::os::clock::now;

    /// This differs from the default, so that the tests fail if the code uses the default instead.
    const STALL_TIMEOUT: Duration = Duration::from_secs(22);

    fn next_timeout(activity: &Activity, start: Instant) -> Option<(Duration, Timeout)> {
        activity.deadline().map(|(deadline, kind)| (deadline - start, kind))
    }

    #[test]
    fn trickling_bytes_do_not_extend_the_head_timeout() {
        let start = now();
        let mut activity = Activity::new(start, false, STALL_TIMEOUT);
        assert_eq!(next_timeout(&activity, start), Some((IDLE_TIMEOUT, Timeout::Idle)));
        for second in 1..9 {
            activity.record_received(start + Duration::from_secs(second));
            assert_eq!(
                next_timeout(&activity, start),
                Some((HEADER_TIMEOUT + Duration::from_secs(1), Timeout::Head))
            );
        }
        activity.begin_request();
        assert_eq!(
            next_timeout(&activity, start),
            None,
            "no timeout may apply while the client waits for the server"
        );
        activity.record_received(start + Duration::from_secs(10));
        assert_eq!(next_timeout(&activity, start), None, "body bytes must not start the head timeout");
        activity.end_request(start + Duration::from_secs(20));
        assert_eq!(
            next_timeout(&activity, start),
            Some((IDLE_TIMEOUT + Duration::from_secs(20), Timeout::Idle))
        );
    }

    #[test]
    fn received_bytes_do_not_extend_the_handshake_timeout() {
        let start = now();
        let mut activity = Activity::new(start, true, STALL_TIMEOUT);
        activity.record_received(start + Duration::from_secs(9));
        assert_eq!(next_timeout(&activity, start), Some((HANDSHAKE_TIMEOUT, Timeout::Handshake)));
        activity.end_handshake(start + Duration::from_secs(9));
        assert_eq!(
            next_timeout(&activity, start),
            Some((IDLE_TIMEOUT + Duration::from_secs(9), Timeout::Idle))
        );
    }

    #[test]
    fn http2_frames_do_not_start_the_head_timeout() {
        let start = now();
        let mut activity = Activity::new(start, false, STALL_TIMEOUT);
        activity.record_received(start);
        activity.set_http2();
        activity.record_received(start + Duration::from_secs(1));
        assert_eq!(next_timeout(&activity, start), Some((IDLE_TIMEOUT, Timeout::Idle)));
    }

    #[test]
    fn blocked_client_gets_the_stall_timeout_and_slow_client_the_response_timeout() {
        let start = now();
        let mut activity = Activity::new(start, false, STALL_TIMEOUT);
        activity.begin_request();
        let response_id = activity.begin_response(start, 100 << 20);
        assert_eq!(
            next_timeout(&activity, start),
            Some((response_timeout(STALL_TIMEOUT, 100 << 20), Timeout::Response))
        );
        for second in [1, 2, 40] {
            activity.record_blocked(start + Duration::from_secs(second));
            let since = if second == 40 { 40 } else { 1 };
            assert_eq!(next_timeout(&activity, start).unwrap().0, STALL_TIMEOUT + Duration::from_secs(since));
            if second == 2 {
                activity.record_unblocked();
                assert_eq!(next_timeout(&activity, start).unwrap().1, Timeout::Response);
            }
        }
        activity.record_unblocked();
        activity.end_response(response_id);
        assert_eq!(next_timeout(&activity, start), None);
    }

    #[test]
    fn blocked_messages_extend_each_others_timeouts_and_never_close_the_connection() {
        let mut activity = Activity::new(now(), false, STALL_TIMEOUT);
        activity.begin_request();
        let whole = activity.begin_blocked_message(100 << 20);
        assert_eq!(
            (whole, activity.piece_timeout()),
            (response_timeout(STALL_TIMEOUT, 100 << 20), STALL_TIMEOUT)
        );
        assert!((0..99).all(|_| activity.begin_blocked_message(1) == whole));
        assert_eq!(activity.piece_timeout(), STALL_TIMEOUT + Duration::from_secs(25));
        assert_eq!(activity.deadline(), None);
        activity.end_blocked_message(100 << 20);
        assert_eq!(activity.begin_blocked_message(1), STALL_TIMEOUT);
    }

    #[test]
    fn draining_connection_closes_only_after_its_responses_are_sent() {
        let start = now();
        let mut activity = Activity::new(start, false, STALL_TIMEOUT);
        activity.begin_request();
        activity.begin_draining(start);
        assert_eq!(next_timeout(&activity, start), None);
        let response_id = activity.begin_response(start, 1);
        activity.end_request(start);
        assert_eq!(next_timeout(&activity, start), Some((STALL_TIMEOUT, Timeout::Response)));
        activity.end_response(response_id);
        assert_eq!(next_timeout(&activity, start), Some((DRAIN_IDLE_TIMEOUT, Timeout::Drained)));
    }

    #[test]
    fn response_deadline_allows_for_other_unsent_responses() {
        let start = now();
        let mut activity = Activity::new(start, false, STALL_TIMEOUT);
        activity.begin_request();
        let first = activity.begin_response(start, 10 << 20);
        let second = activity.begin_response(start, 10 << 20);
        activity.end_response(first);
        assert_eq!(
            next_timeout(&activity, start),
            Some((response_timeout(STALL_TIMEOUT, 20 << 20), Timeout::Response))
        );
        activity.end_response(second);
    }

    #[test]
    fn only_idle_connections_can_be_evicted() {
        let start = now();
        let mut activity = Activity::new(start, false, STALL_TIMEOUT);
        assert_eq!(activity.eviction_rank(), Some((false, start)));
        activity.record_received(start);
        assert_eq!(
            activity.eviction_rank(),
            Some((false, start)),
            "a partial head must not count as a request"
        );
        activity.begin_request();
        assert_eq!(activity.eviction_rank(), None);
        let response_id = activity.begin_response(start, 1);
        activity.end_request(start + IDLE_TIMEOUT);
        assert_eq!(activity.eviction_rank(), None, "an unsent response must prevent eviction");
        activity.end_response(response_id);
        assert_eq!(activity.eviction_rank(), Some((true, start + IDLE_TIMEOUT)));
    }
}
