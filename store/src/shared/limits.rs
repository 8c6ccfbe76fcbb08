//! Every limit on the memory, connections and time that clients can take from a member. `docs/dev/limits.md` lists them.
//!
//! Sizes are in bytes. Each timeout is long enough for a client on a slow link, and short enough that a client that
//! keeps connections or memory without using them loses them before other clients time out.

use std::time::Duration;

use crate::keyspace::v3::chunks::ChunkSize;

/// The most connections that are being refused with a message at one time. Further ones are closed without a message.
pub(crate) const MAX_TURNED_AWAY: usize = 32;

/// Time for the TLS handshake, from the first packet.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for the request line and headers, from their first byte.
pub(crate) const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// Time without a request. It is longer than clients' own idle timeouts (90 seconds in Go), so that no request races with the close.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// Bytes of request line and headers: the longest key, each byte escaped, is 12 KiB, and a value may stand in the
/// query too.
pub(crate) const HEAD_BYTES: usize = 128 << 10;
/// The largest form, as in etcd.
pub(crate) const MAX_FORM_BYTES: usize = 10 << 20;
/// The largest JSON body of the v2 API (users, roles, members), and the most values in it: short strings take eight times their size
/// when parsed.
pub(crate) const MAX_JSON_BYTES: usize = 1 << 20;
pub(crate) const MAX_JSON_VALUES: usize = 10_000;
/// The size up to which a form or response is not counted against the memory limits.
pub(crate) const UNCOUNTED_BYTES: usize = 16 << 10;
/// Memory for requests over [`UNCOUNTED_BYTES`]: three quarters for them as they arrive, and a quarter for their parts once they are
/// parsed. These are apart because a request holds the first while it waits for the second.
pub(crate) const REQUEST_MEMORY: usize = 256 << 20;
/// Memory for unsent responses and events: the largest one, and the total. There are two size classes, so that a list of a thousand keys does not wait for a client
/// that fetches everything.
pub(crate) const RESPONSE_MEMORY: [(usize, usize); 2] = [(1 << 20, 64 << 20), (48 << 20, 192 << 20)];
/// The least time that the response to a completed write waits for that memory, before the memory for requests counts it.
pub(crate) const LEAST_WAIT: Duration = Duration::from_millis(500);
/// A response to GET up to this size is encoded by the task that serves the client, in less than a millisecond.
pub(crate) const INLINE_GET_BYTES: usize = 64 << 10;
/// How many larger responses are encoded at one time, for each size class: its largest size, and the number.
pub(crate) const LARGE_GETS: [(usize, usize); 2] = [(RESPONSE_MEMORY[0].0, 2), (usize::MAX, 1)];
/// The size of the pieces in which a large response is sent.
pub(crate) const PIECE_BYTES: usize = 64 << 10;
/// A larger list is read and sent in chunks.
pub(crate) const WHOLE_LIST_BYTES: usize = 512 << 10;
/// One chunk of a list. It is small compared to the memory limit of one address, so that a client can read many lists at once.
/// It has few keys, because writes wait while they are selected.
pub(crate) const RANGE_CHUNK: ChunkSize = ChunkSize { keys: 1024, bytes: 256 << 10 };

/// Streams on one HTTP/2 connection. A v3 client uses one connection for everything, with a stream for each call and each group of
/// watches. The limit on requests bounds the streams of all connections together.
pub(crate) const MAX_STREAMS: u32 = 4096;
/// HTTP/2's flow-control windows: for a stream, and for a connection.
///
/// h2 closes a connection whose unread small frames, counted as 256 bytes each, take more than half of its window. A client may fill a
/// stream's window with lease renewals, each in a frame of 8 bytes or more. The assertion below checks that these fit.
pub(crate) const WINDOW_BYTES: (u32, u32) = (64 << 10, 4 << 20);
/// While half of the memory for windows is free, a connection gets both so many times as large. A request of 1 MB then takes four round
/// trips instead of sixteen.
pub(crate) const WIDEST: u32 = 4;
/// The window of a connection when the windows of the others add up to an eighth of the host's memory.
pub(crate) const NARROW_WINDOW_BYTES: u32 = 128 << 10;
const _: () = assert!(WINDOW_BYTES.0 / 8 * (256 - 8) <= WINDOW_BYTES.1 / 2);
/// Streams that an HTTP/2 client may open and reset before we have handled them; more ends the connection. All calls of a sound client
/// time out while the member pauses.
pub(crate) const MAX_PENDING_RESETS: usize = MAX_STREAMS as usize;

/// Events that may wait for one watcher; a watch that lags further behind is ended, as in etcd.
pub(crate) const WATCHER_BACKLOG: usize = 100;
/// The bytes of those events. A single event may be larger.
pub(crate) const WATCHER_BACKLOG_BYTES: usize = 4 << 20;

/// Memory for v3 watches, with their keys: enough for about 200,000.
pub(crate) const MAX_V3_WATCH_BYTES: usize = 128 << 20;
/// Bytes of changes that wait for the watch thread. Beyond that, watches read from the history.
pub(crate) const MAX_UNTOLD_BYTES: usize = 32 << 20;
/// Bytes of notices that wait for one watch stream, and for all streams. Beyond that, watches read from the history.
pub(crate) const STREAM_NOTICE_BYTES: usize = 4 << 20;
pub(crate) const MAX_NOTICE_BYTES: usize = 256 << 20;
/// By how much a gRPC message may exceed the largest request, as in etcd.
pub(crate) const GRPC_OVERHEAD_BYTES: usize = 512 << 10;

/// Bytes of all events that some watcher has not read; each event counts once. A single event may be larger.
pub(crate) const MAX_UNREAD_BYTES: usize = 256 << 20;

/// Memory for writes that wait for consensus, including those whose client has gone: an eighth for small ones, which count 4 KiB or more
/// each, an eighth for lease renewals, and the rest for large ones.
pub(crate) const WRITE_MEMORY: usize = 256 << 20;
/// The memory of a queued lease renewal.
pub(crate) const RENEWAL_BYTES: usize = 512;
/// Lease renewals whose client waits for consensus. With the small writes, they must fit into the raft thread's queue.
pub(crate) const MAX_RENEWALS: usize = 4096;

/// TCP keepalive: idle time before the first probe, interval, and number of unanswered probes.
pub(crate) const KEEPALIVE: (Duration, Duration, u32) = (Duration::from_secs(15), Duration::from_secs(5), 3);
/// Time in which a proxy's client or member must acknowledge sent data (`TCP_USER_TIMEOUT`).
pub(crate) const ACK_TIMEOUT: Duration = Duration::from_secs(30);

/// The same for a member's clients. The kernel counts a closed window too, and must not end the connection before we do.
pub(crate) fn ack_time(stall_timeout: Duration) -> Duration {
    stall_timeout + Duration::from_secs(10)
}

/// Time for a form of which `bytes` have arrived: a grace period, and then at least 64 KiB a second.
pub(crate) const fn form_time(bytes: usize) -> Duration {
    allowance(Duration::from_secs(10), 64 << 10, bytes)
}

/// Time for a client to read a response of `bytes`: the stall timeout, and then at least 256 KiB a second.
pub(crate) const fn answer_time(stall_timeout: Duration, bytes: usize) -> Duration {
    allowance(stall_timeout, 256 << 10, bytes)
}

const fn allowance(grace: Duration, bytes_a_second: u64, bytes: usize) -> Duration {
    grace.saturating_add(Duration::from_secs(bytes as u64 / bytes_a_second))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_goes_with_the_length() {
        assert_eq!(form_time(0), Duration::from_secs(10));
        assert_eq!(form_time(MAX_FORM_BYTES), Duration::from_secs(170));
        let stall_timeout = Duration::from_secs(20);
        assert_eq!(answer_time(stall_timeout, 1), stall_timeout);
        assert_eq!(answer_time(stall_timeout, 100 << 20), Duration::from_secs(420));
    }
}
