//! Every limit on what clients can make a member hold, and for how long. `docs/dev/limits.md` lists them.
//!
//! Sizes are in bytes. Each timeout is long enough for a client on a slow link, and short enough that a client that
//! keeps connections or memory without using them loses them before other clients time out.

use std::time::Duration;

use crate::mvcc::chunks::ChunkSize;

/// Connections that are refused with a message at one time; beyond that they are closed without one.
pub(super) const MAX_TURNED_AWAY: usize = 32;

/// Time for the TLS handshake, from the first packet on.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for request line and headers, from their first byte on.
pub(super) const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// Time without a request: so long that a client's own limit on idle connections (90 seconds in Go) comes first, and
/// no request meets a connection that is just being closed.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// Time in which a client must take at least one byte of what waits for it.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(20);

/// Bytes of request line and headers: the longest key, each byte escaped, is 12 KiB, and a value may stand in the
/// query too.
pub(super) const HEAD_BYTES: usize = 128 << 10;
/// The largest form, as in etcd.
pub(super) const MAX_FORM_BYTES: usize = 10 << 20;
/// The largest body in JSON of the v2 API, for users, roles and members, and what it may hold: parsed, short names take eight times
/// their size.
pub(super) const MAX_JSON_BYTES: usize = 1 << 20;
pub(super) const MAX_JSON_VALUES: usize = 10_000;
/// The size up to which a form or response is not counted against the memory limits.
pub(super) const UNCOUNTED_BYTES: usize = 16 << 10;
/// Memory for forms over [`UNCOUNTED_BYTES`] while they arrive: the largest form, and the bytes of all together.
pub(super) const FORM_MEMORY: [(usize, usize); 1] = [(MAX_FORM_BYTES, 256 << 20)];
/// The same for responses and events until they are sent, in two size classes: a list of a thousand keys does not wait
/// for a client that fetches everything.
pub(super) const RESPONSE_MEMORY: [(usize, usize); 2] = [(1 << 20, 64 << 20), (48 << 20, 192 << 20)];
/// A response to GET up to this size is encoded by the task that serves the client, in less than a millisecond.
pub(super) const INLINE_GET_BYTES: usize = 64 << 10;
/// How many larger ones are encoded at one time: up to some size, and above it.
pub(super) const LARGE_GETS: [(usize, usize); 2] = [(RESPONSE_MEMORY[0].0, 2), (usize::MAX, 1)];
/// The size of the pieces in which a large response is sent.
pub(super) const PIECE_BYTES: usize = 64 << 10;
/// A chunk of `RangeStream`. It is small beside the memory for one address, so that a client can read many lists at once. It has few
/// keys, because writes wait while they are looked up.
pub(super) const RANGE_CHUNK: ChunkSize = ChunkSize { keys: 1024, bytes: 256 << 10 };

/// Streams on one HTTP/2 connection. Clients of the v3 API share one among all that they do, with a stream for each call and
/// each group of watches. All connections together have as many as there may be requests.
pub(super) const MAX_STREAMS: u32 = 4096;
/// Bytes that an HTTP/2 client may send before we have read them: for a stream, and for all of a connection.
///
/// Half of the latter is also what small frames may take that have not been read, at 256 bytes each, or h2 ends the connection
/// with all that is on it. A client may renew as many leases at once as fit into a stream, each in a frame of 8 bytes or more.
pub(super) const WINDOW_BYTES: (u32, u32) = (64 << 10, 4 << 20);
/// The same for a connection when others have an eighth of the host's memory in that way.
pub(super) const NARROW_WINDOW_BYTES: u32 = 128 << 10;
const _: () = assert!(WINDOW_BYTES.0 / 8 * (256 - 8) <= WINDOW_BYTES.1 / 2);
/// Streams that an HTTP/2 client may open and reset before we have handled them; more ends the connection.
pub(super) const MAX_PENDING_RESETS: usize = 20;

/// Events that may wait for one watcher; a watch that lags further behind is ended, as in etcd.
pub(super) const WATCHER_BACKLOG: usize = 100;
/// And their bytes, unless it is only one event.
pub(super) const WATCHER_BACKLOG_BYTES: usize = 4 << 20;

/// Bytes of the names of watches of the v3 API, and what each takes beside them: room for some 200,000.
pub(super) const MAX_V3_WATCH_BYTES: usize = 128 << 20;
/// Bytes of changes that wait for the thread that tells those watches; they read more from the history.
pub(super) const MAX_UNTOLD_BYTES: usize = 32 << 20;
/// Bytes of changes that wait for one stream of those watches, and for all of them; they read more from the history.
pub(super) const STREAM_NOTICE_BYTES: usize = 4 << 20;
pub(super) const MAX_NOTICE_BYTES: usize = 256 << 20;
/// What a call of gRPC may have beside the largest request, as in etcd.
pub(super) const GRPC_OVERHEAD_BYTES: usize = 512 << 10;

/// Bytes of all events that some watcher has not read, unless it is only one event; each event counts once.
pub(super) const MAX_UNREAD_BYTES: usize = 256 << 20;

/// Requests waiting for consensus at one time; more are refused.
pub(super) const MAX_PROPOSALS: usize = 16 * 1024;
/// Bytes of commands on the way to the log, whether somebody still waits for them or not; more are refused.
pub(super) const MAX_PROPOSAL_BYTES: usize = 256 << 20;

/// TCP keepalive: idle time before the first probe, interval, and number of unanswered probes.
pub(super) const KEEPALIVE: (Duration, Duration, u32) = (Duration::from_secs(15), Duration::from_secs(5), 3);
/// Time in which a client's host must acknowledge sent data (`TCP_USER_TIMEOUT`).
pub(super) const ACK_TIMEOUT: Duration = Duration::from_secs(30);

/// Time for a form of which so many bytes have come: a grace, and then at least 64 KiB a second.
pub(super) const fn form_time(bytes: usize) -> Duration {
    allowance(10, 64 << 10, bytes)
}

/// Time to take an answer of that length: as long as a silent reader has, and then at least 256 KiB a second.
pub(super) const fn answer_time(bytes: usize) -> Duration {
    allowance(STALL_TIMEOUT.as_secs(), 256 << 10, bytes)
}

const fn allowance(grace_s: u64, bytes_a_second: u64, bytes: usize) -> Duration {
    Duration::from_secs(grace_s + bytes as u64 / bytes_a_second)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_goes_with_the_length() {
        assert_eq!(form_time(0), Duration::from_secs(10));
        assert_eq!(form_time(MAX_FORM_BYTES), Duration::from_secs(170));
        assert_eq!(answer_time(1), STALL_TIMEOUT);
        assert_eq!(answer_time(100 << 20), Duration::from_secs(420));
    }
}
