//! Tracks what a client connection is doing, and which timeout applies. This module performs no I/O: callers
//! pass in the current time.
//!
//! | the connection | its timeout | reason |
//! |---|---|---|
//! | is in the TLS handshake | [`HANDSHAKE_TIMEOUT`] | [`Timeout::Handshake`] |
//! | is idle: has not begun a request | [`IDLE_TIMEOUT`] | [`Timeout::Idle`] |
//! | has sent part of a request's head (HTTP/1) | [`HEAD_TIMEOUT`], from its first byte | [`Timeout::Head`] |
//! | waits for a response | the request's own | |
//! | does not read what we write | `--stalled-client-timeout`, from the last byte it read | [`Timeout::Stall`] |
//! | reads responses slowly | [`answer_time`] for the total size of all unsent responses | [`Timeout::Response`] |
//! | leaves a response unread (HTTP/2) | [`answer_time`] for one chunk of each response, from the last chunk read | [`Timeout::Stall`] |
//!
//! A request's body has its own timeout where it is read, because there the client can get an error response.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::shared::limits::{HANDSHAKE_TIMEOUT, HEAD_TIMEOUT, IDLE_TIMEOUT, PIECE_BYTES, answer_time};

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
        }
    }

    /// Returns whether well-behaved clients also run into this timeout.
    pub(crate) const fn is_usual(self) -> bool {
        matches!(self, Timeout::Idle)
    }
}

/// The protocol that a connection speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SpokenProtocol {
    Handshake,
    Http1,
    Http2,
}

/// The state of one connection, with the timestamps from which its deadlines are computed.
#[derive(Debug)]
pub(crate) struct Activity {
    protocol: SpokenProtocol,
    stall_timeout: Duration,
    /// When the connection became idle: at its start, or at the end of the last request.
    quiet: Instant,
    /// When the first byte of an incomplete request head arrived.
    head: Option<Instant>,
    /// When writes began to block because the client is not reading.
    blocked: Option<Instant>,
    /// The number of requests in progress.
    requests: usize,
    /// Whether part of the last request's body is still unread.
    has_body: bool,
    has_asked: bool,
    /// Responses that are being sent.
    answers: BTreeMap<u64, Unsent>,
    next: u64,
}

/// A response that is being sent.
#[derive(Debug)]
struct Unsent {
    bytes: usize,
    /// When the client must have read the whole response.
    by: Instant,
    /// When the client last read a chunk of the response.
    moved: Instant,
}

impl Activity {
    /// Creates the state of a newly accepted connection. With `tls`, it starts in the handshake.
    pub(crate) fn new(now: Instant, tls: bool, stall_timeout: Duration) -> Activity {
        Activity {
            protocol: if tls { SpokenProtocol::Handshake } else { SpokenProtocol::Http1 },
            stall_timeout,
            quiet: now,
            head: None,
            blocked: None,
            requests: 0,
            has_body: false,
            has_asked: false,
            answers: BTreeMap::new(),
            next: 0,
        }
    }

    #[cfg(test)]
    pub(crate) fn plain(now: Instant) -> Activity {
        Activity::new(now, false, weft_test_support::wait::PATIENCE)
    }

    /// Records that the TLS handshake has finished.
    pub(crate) fn end_handshake(&mut self, now: Instant) {
        (self.protocol, self.quiet, self.head) = (SpokenProtocol::Http1, now, None);
    }

    /// Records that the connection uses HTTP/2, where incoming bytes need not be a request.
    pub(crate) fn set_http2(&mut self) {
        (self.protocol, self.head) = (SpokenProtocol::Http2, None);
    }

    pub(crate) fn note_received(&mut self, now: Instant) {
        if self.protocol == SpokenProtocol::Http1 && self.requests == 0 {
            self.head.get_or_insert(now);
        }
    }

    /// Records that a write blocked because the client is not reading.
    pub(crate) fn note_blocked(&mut self, now: Instant) {
        self.blocked.get_or_insert(now);
    }

    /// Records that a blocked write made progress.
    pub(crate) fn note_unblocked(&mut self) {
        self.blocked = None;
    }

    /// Records that the head of a request has arrived completely.
    pub(crate) fn begin_request(&mut self) {
        self.requests += 1;
        self.has_asked = true;
        self.head = None;
    }

    /// Records that a request has ended, because its response was handed over completely or was abandoned.
    pub(crate) fn end_request(&mut self, now: Instant) {
        self.requests -= 1;
        if self.requests == 0 {
            (self.quiet, self.head) = (now, None);
        }
    }

    /// Starts tracking a response of `bytes` bytes, and returns the ID for [`Activity::end_response`]. The
    /// deadline allows for the other unsent responses, which share the connection's bandwidth.
    pub(crate) fn begin_answer(&mut self, now: Instant, bytes: usize) -> u64 {
        let id = self.next;
        self.next += 1;
        let beside: usize = self.answers.values().map(|leaving| leaving.bytes).sum();
        self.answers.insert(
            id,
            Unsent { bytes, by: now + answer_time(self.stall_timeout, bytes + beside), moved: now },
        );
        id
    }

    /// Records that the client has read another chunk of a response.
    pub(crate) fn note_piece_read(&mut self, id: u64, now: Instant) {
        if let Some(leaving) = self.answers.get_mut(&id) {
            leaving.moved = now;
        }
    }

    /// Stops tracking a response that has been sent.
    pub(crate) fn end_answer(&mut self, id: u64) {
        self.answers.remove(&id);
    }

    /// Returns the earliest deadline and its kind, or `None` while the client is waiting for the server.
    pub(crate) fn deadline(&self) -> Option<(Instant, Timeout)> {
        let quiet = (self.requests == 0).then(|| match (self.protocol, self.head) {
            (SpokenProtocol::Handshake, _) => (self.quiet + HANDSHAKE_TIMEOUT, Timeout::Handshake),
            (_, Some(head)) => (head + HEAD_TIMEOUT, Timeout::Head),
            (_, None) => (self.quiet + IDLE_TIMEOUT, Timeout::Idle),
        });
        let stall = self.blocked.map(|since| (since + self.stall_timeout, Timeout::Stall));
        let answer = self.answers.values().map(|leaving| leaving.by).min().map(|by| (by, Timeout::Response));
        [quiet, stall, answer, self.stuck()].into_iter().flatten().min_by_key(|(by, _)| *by)
    }

    /// Returns the stall deadline of HTTP/2 responses. Flow control can stall one stream while the TCP
    /// connection still makes progress.
    fn stuck(&self) -> Option<(Instant, Timeout)> {
        if self.protocol != SpokenProtocol::Http2 {
            return None;
        }
        let moved = self.answers.values().map(|leaving| leaving.moved).min()?;
        Some((moved + answer_time(self.stall_timeout, PIECE_BYTES * self.answers.len()), Timeout::Stall))
    }

    /// Records whether part of the last request's body is still unread (HTTP/1).
    pub(crate) fn set_has_body(&mut self, is_left: bool) {
        self.has_body = is_left;
    }

    /// Returns whether the next byte begins a new request: no request is in progress, and the last body was
    /// read completely.
    pub(crate) fn is_between_requests(&self) -> bool {
        self.requests == 0 && !self.has_body
    }

    /// Estimates how many request permits the connection holds. An unsent response can outlive its request.
    pub(crate) fn places(&self) -> usize {
        self.requests.max(self.answers.len())
    }

    /// Returns whether all responses so far have been sent.
    pub(crate) fn has_sent_all(&self) -> bool {
        self.blocked.is_none() && self.answers.is_empty()
    }

    /// Returns the sort key for evicting idle connections: first those that never sent a request, and then
    /// the longest idle. Returns `None` if the connection is not idle.
    pub(crate) fn eviction_rank(&self) -> Option<(bool, Instant)> {
        let spare = self.requests == 0 && self.blocked.is_none() && self.answers.is_empty();
        spare.then_some((self.has_asked, self.quiet))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::os::clock::now;

    /// This differs from the default, so that the tests fail if the code uses the default instead.
    const STALL_TIMEOUT: Duration = Duration::from_secs(22);

    fn late(activity: &Activity, start: Instant) -> Option<(Duration, Timeout)> {
        activity.deadline().map(|(by, late)| (by - start, late))
    }

    #[test]
    fn a_dribbled_head_has_as_long_as_one_that_stops() {
        let start = now();
        let mut activity = Activity::new(start, false, STALL_TIMEOUT);
        assert_eq!(late(&activity, start), Some((IDLE_TIMEOUT, Timeout::Idle)));
        for second in 1..9 {
            activity.note_received(start + Duration::from_secs(second));
            assert_eq!(late(&activity, start), Some((HEAD_TIMEOUT + Duration::from_secs(1), Timeout::Head)));
        }
        activity.begin_request();
        assert_eq!(late(&activity, start), None, "the client is waiting for the server");
        activity.note_received(start + Duration::from_secs(10));
        assert_eq!(late(&activity, start), None, "that is the body");
        activity.end_request(start + Duration::from_secs(20));
        assert_eq!(late(&activity, start), Some((IDLE_TIMEOUT + Duration::from_secs(20), Timeout::Idle)));
    }

    #[test]
    fn a_handshake_is_not_prolonged_by_its_bytes() {
        let start = now();
        let mut activity = Activity::new(start, true, STALL_TIMEOUT);
        activity.note_received(start + Duration::from_secs(9));
        assert_eq!(late(&activity, start), Some((HANDSHAKE_TIMEOUT, Timeout::Handshake)));
        activity.end_handshake(start + Duration::from_secs(9));
        assert_eq!(late(&activity, start), Some((IDLE_TIMEOUT + Duration::from_secs(9), Timeout::Idle)));
    }

    #[test]
    fn frames_of_http2_are_no_head() {
        let start = now();
        let mut activity = Activity::new(start, false, STALL_TIMEOUT);
        activity.note_received(start);
        activity.set_http2();
        activity.note_received(start + Duration::from_secs(1));
        assert_eq!(late(&activity, start), Some((IDLE_TIMEOUT, Timeout::Idle)));
    }

    #[test]
    fn who_takes_nothing_is_late_and_who_takes_a_little_is_late_by_the_answers_length() {
        let start = now();
        let mut activity = Activity::new(start, false, STALL_TIMEOUT);
        activity.begin_request();
        let answer = activity.begin_answer(start, 100 << 20);
        assert_eq!(late(&activity, start), Some((answer_time(STALL_TIMEOUT, 100 << 20), Timeout::Response)));
        for second in [1, 2, 40] {
            activity.note_blocked(start + Duration::from_secs(second));
            let since = if second == 40 { 40 } else { 1 };
            assert_eq!(late(&activity, start).unwrap().0, STALL_TIMEOUT + Duration::from_secs(since));
            if second == 2 {
                activity.note_unblocked();
                assert_eq!(late(&activity, start).unwrap().1, Timeout::Response);
            }
        }
        activity.note_unblocked();
        activity.end_answer(answer);
        assert_eq!(late(&activity, start), None);
    }

    #[test]
    fn an_answer_that_stands_still_is_late_however_long_it_is() {
        let start = now();
        let at = |second| start + Duration::from_secs(second);
        let mut activity = Activity::new(start, false, STALL_TIMEOUT);
        activity.set_http2();
        activity.begin_request();
        let large = activity.begin_answer(start, 100 << 20);
        assert_eq!(late(&activity, start), Some((STALL_TIMEOUT, Timeout::Stall)));
        activity.note_piece_read(large, at(15));
        assert_eq!(late(&activity, start), Some((STALL_TIMEOUT + Duration::from_secs(15), Timeout::Stall)));
        let small: Vec<u64> = (0..99).map(|_| activity.begin_answer(at(15), 1)).collect();
        let beside = STALL_TIMEOUT + Duration::from_secs(15 + 25);
        assert_eq!(
            late(&activity, start),
            Some((beside, Timeout::Stall)),
            "each response adds the time for one chunk"
        );
        for id in small {
            activity.end_answer(id);
        }
        activity.note_piece_read(
            large,
            answer_time(STALL_TIMEOUT, 100 << 20).checked_sub(STALL_TIMEOUT).map(|by| start + by).unwrap(),
        );
        activity.note_piece_read(large, start + answer_time(STALL_TIMEOUT, 100 << 20));
        assert_eq!(late(&activity, start), Some((answer_time(STALL_TIMEOUT, 100 << 20), Timeout::Response)));
    }

    #[test]
    fn answers_of_one_connection_share_its_time() {
        let start = now();
        let mut activity = Activity::new(start, false, STALL_TIMEOUT);
        activity.begin_request();
        let first = activity.begin_answer(start, 10 << 20);
        let second = activity.begin_answer(start, 10 << 20);
        activity.end_answer(first);
        assert_eq!(late(&activity, start), Some((answer_time(STALL_TIMEOUT, 20 << 20), Timeout::Response)));
        activity.end_answer(second);
    }

    #[test]
    fn only_who_waits_for_nothing_makes_room() {
        let start = now();
        let mut activity = Activity::new(start, false, STALL_TIMEOUT);
        assert_eq!(activity.eviction_rank(), Some((false, start)));
        activity.note_received(start);
        assert_eq!(activity.eviction_rank(), Some((false, start)), "a partial head is not a request");
        activity.begin_request();
        assert_eq!(activity.eviction_rank(), None);
        let answer = activity.begin_answer(start, 1);
        activity.end_request(start + IDLE_TIMEOUT);
        assert_eq!(activity.eviction_rank(), None, "the response has not been sent");
        activity.end_answer(answer);
        assert_eq!(activity.eviction_rank(), Some((true, start + IDLE_TIMEOUT)));
    }
}
