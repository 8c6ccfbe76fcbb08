//! Every limit on the memory, connections and time that clients can take from a member. `docs/dev/limits.md`
//! lists them.
//!
//! Sizes are in bytes. Each timeout is long enough for a client on a slow link, and short enough that a
//! client that keeps connections or memory without using them loses them before other clients time out.

use std::time::Duration;

use crate::keyspace::v3::chunks::ChunkSize;

/// The maximum number of connections that are being rejected with an error message at once. Further ones are
/// closed without a message.
pub(crate) const MAX_REJECTING_CONNECTIONS: usize = 32;

/// Time for the TLS handshake, from the first packet.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for the request line and headers, from their first byte.
pub(crate) const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout of an idle connection. It is longer than the clients' own idle timeouts (90 seconds in Go), so
/// that no request races with the close.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// How long shutdown waits for client requests. It exceeds the default request timeout, so that requests get
/// a response even without a quorum, and is less than the 10 seconds after which Docker kills a container.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(8);
/// The idle timeout of a connection that is being drained. A busy client is about to send its next request,
/// and would not know the outcome of that request if the connection closed at once.
pub(crate) const DRAIN_IDLE_TIMEOUT: Duration = Duration::from_millis(500);
/// How much longer than other streams a snapshot download may pause. Backup tools wait for their storage, and
/// a download holds no memory that other clients wait for.
pub(crate) const SNAPSHOT_PAUSE: Duration = Duration::from_secs(600);
/// The number of concurrent downloads that get [`SNAPSHOT_PAUSE`]. Each holds a thread and an old state.
pub(crate) const MAX_PAUSED_SNAPSHOTS: usize = 4;

/// The maximum size of the request line and headers. The longest key takes 12 KiB with every byte escaped,
/// and the query may also contain a value.
pub(crate) const MAX_HEADER_BYTES: usize = 128 << 10;
/// The maximum size of a form-encoded request body, as in etcd.
pub(crate) const MAX_FORM_BYTES: usize = 10 << 20;
/// The maximum size of a JSON body in the v2 API (users, roles and members).
pub(crate) const MAX_JSON_BYTES: usize = 1 << 20;
/// The maximum number of values in a v2 JSON body. Short strings take eight times their size when parsed.
pub(crate) const MAX_JSON_VALUES: usize = 10_000;
/// The size up to which a form or response is not counted against the memory limits.
pub(crate) const UNCOUNTED_BYTES: usize = 16 << 10;
/// The memory budget for requests larger than [`UNCOUNTED_BYTES`]: three quarters for the raw bodies, and one
/// quarter for their decoded form. The two pools are separate because a request holds the first while it
/// waits for the second.
pub(crate) const REQUEST_MEMORY: usize = 256 << 20;
/// The memory budget for unsent responses and events, in two size classes. Each pair is
/// `(largest response, total budget)`. Separate classes ensure that a listing of a thousand keys does not
/// wait for a client that fetches everything.
pub(crate) const RESPONSE_MEMORY: [(usize, usize); 2] = [(1 << 20, 64 << 20), (48 << 20, 192 << 20)];
/// The memory budget for responses that would have to wait for [`RESPONSE_MEMORY`], which hung clients may
/// hold. It is capped at a sixteenth of the host's memory.
pub(crate) const OVERFLOW_MEMORY: usize = 1 << 30;
/// The largest response that may use [`OVERFLOW_MEMORY`]. By default, an event with its previous value fits.
pub(crate) const MAX_OVERFLOW_RESPONSE_BYTES: usize = 4 << 20;
/// The minimum time that the response to a completed write waits for [`RESPONSE_MEMORY`], before it is
/// charged to [`REQUEST_MEMORY`] instead.
pub(crate) const MIN_RESPONSE_WAIT: Duration = Duration::from_millis(500);
/// A response to GET up to this size is encoded by the task that serves the client, in less than a
/// millisecond.
pub(crate) const INLINE_GET_BYTES: usize = 64 << 10;
/// The same limit for a v3 response in protobuf, which is little more than a copy of the values. It covers a
/// chunk of a range, and a range that needs no chunks.
pub(crate) const INLINE_PROTOBUF_BYTES: usize = 1 << 20;
/// The memory of the cached v3 values. The cache takes at most an eighth of the limit for the data.
pub(crate) const MAX_CACHE_BYTES: usize = 32 << 20;
/// The memory allowance up to which the task that serves a client selects the records of a v3 response.
pub(crate) const INLINE_SELECTION_MEMORY: usize = 4 << 20;
/// The size of the stored values that one transaction may copy with `ignore_value`.
pub(crate) const MAX_COPIED_BYTES: usize = 256 << 20;
/// How long pruning waits for the responses that a compaction has overtaken. The slowest client that is
/// tolerated reads 150 MiB in this time.
pub(crate) const MAX_HISTORY_HOLD: Duration = Duration::from_mins(10);
/// The concurrency limits for encoding larger GET responses, in two size classes. Each pair is
/// `(largest response, concurrent responses)`.
pub(crate) const LARGE_GETS: [(usize, usize); 2] = [(RESPONSE_MEMORY[0].0, 2), (usize::MAX, 1)];
/// The size of the pieces in which a large response is sent.
pub(crate) const PIECE_BYTES: usize = 64 << 10;
/// The size above which a range response is read and sent in chunks.
pub(crate) const MAX_UNCHUNKED_RANGE_BYTES: usize = 512 << 10;
/// The size of one chunk of a range response. It is small compared to the memory limit per client address, so
/// that a client can read many ranges at once. It has few keys, because writes are blocked while they are
/// selected.
pub(crate) const RANGE_CHUNK: ChunkSize = ChunkSize { keys: 1024, bytes: 256 << 10 };

/// By default, an HTTP/2 connection may have one stream for this many bytes of its window. Each stream can
/// then have one unread small frame (see [`WINDOW_BYTES`]). The limit on requests bounds the streams of all
/// connections together.
pub(crate) const WINDOW_BYTES_PER_STREAM: u32 = 512;
/// The default stream limit of a connection with a narrow window. A v3 client uses one connection for
/// everything, and some clients open a stream for each watch.
pub(crate) const MIN_DEFAULT_STREAMS: u32 = 5000;
/// HTTP/2's flow-control windows: for a stream, and for a connection.
///
/// h2 closes a connection whose unread small frames, counted as 256 bytes each, take more than half of its
/// window. A client may fill a stream's window with lease renewals, each in a frame of 8 bytes or more. The
/// assertion below checks that these fit.
pub(crate) const WINDOW_BYTES: (u32, u32) = (64 << 10, 4 << 20);
/// The factor by which a connection's two windows are enlarged while half of the memory for windows is free.
/// A request of 1 MB then takes four round trips instead of sixteen.
pub(crate) const WIDE_WINDOW_FACTOR: u32 = 4;
/// The reduced window that a connection gets once the windows of all other connections total an eighth of the
/// host's memory.
pub(crate) const NARROW_WINDOW_BYTES: u32 = 128 << 10;
const _: () = assert!(WINDOW_BYTES.0 / 8 * (256 - 8) <= WINDOW_BYTES.1 / 2);

/// The maximum number of events queued for one v2 watcher. A watch that lags further behind is closed, as in
/// etcd.
pub(crate) const WATCHER_BACKLOG: usize = 100;
/// The maximum total size of the events queued for one v2 watcher. A single event may be larger.
pub(crate) const WATCHER_BACKLOG_BYTES: usize = 4 << 20;

/// Memory for v3 watches, with their keys: enough for about 200,000.
pub(crate) const MAX_V3_WATCH_BYTES: usize = 128 << 20;
/// The memory of the events of one revision. A watch that matches more is canceled.
pub(crate) const MAX_REVISION_EVENT_BYTES: usize = 2 << 30;
/// The maximum size of the changes queued for the watch thread. Beyond that, watches read from the history.
pub(crate) const MAX_WATCH_INBOX_BYTES: usize = 32 << 20;
/// The maximum size of the notifications queued for one v3 watch stream. Beyond that, its watches read from
/// the history.
pub(crate) const STREAM_NOTIFICATION_BYTES: usize = 4 << 20;
/// The maximum size of the notifications queued for all v3 watch streams together.
pub(crate) const MAX_NOTIFICATION_BYTES: usize = 256 << 20;
/// The size up to which an empty queue always accepts a notification.
pub(crate) const SMALL_NOTIFICATION_BYTES: usize = 2 * UNCOUNTED_BYTES;
/// By how much a gRPC message may exceed the largest request, as in etcd.
pub(crate) const GRPC_OVERHEAD_BYTES: usize = 512 << 10;

/// Bytes of all events that some watcher has not read; each event counts once. A single event may be larger.
pub(crate) const MAX_UNREAD_BYTES: usize = 256 << 20;

/// The memory budget for writes that wait for consensus, including those whose client has disconnected. An
/// eighth is for small writes, which are charged at least 4 KiB each, an eighth for lease renewals, and the
/// rest for large writes.
pub(crate) const WRITE_MEMORY: usize = 256 << 20;
/// The memory of a queued lease renewal.
pub(crate) const RENEWAL_BYTES: usize = 512;
/// The maximum number of lease renewals whose clients wait for consensus. Together with the small writes,
/// they must fit into the Raft thread's queue.
pub(crate) const MAX_RENEWALS: usize = 4096;

/// The free memory that each heap of the allocator keeps. It covers the buffers of the largest v3 write.
pub(crate) const SPARE_HEAP_BYTES: i32 = 8 << 20;

/// TCP keepalive: idle time before the first probe, interval, and number of unanswered probes.
pub(crate) const KEEPALIVE: (Duration, Duration, u32) = (Duration::from_secs(15), Duration::from_secs(5), 3);
/// Time in which a proxy's client or member must acknowledge sent data (`TCP_USER_TIMEOUT`).
pub(crate) const ACK_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the `TCP_USER_TIMEOUT` for a member's clients. It exceeds the stall timeout because the kernel
/// also applies it to a zero window, and must not close the connection before the store does.
pub(crate) fn tcp_user_timeout(stall_timeout: Duration) -> Duration {
    stall_timeout + Duration::from_secs(10)
}

/// Returns the time allowed for a request body of which `bytes` have arrived: a grace period, and then at
/// least 64 KiB per second.
pub(crate) const fn body_timeout(bytes: usize) -> Duration {
    allowance(Duration::from_secs(10), 64 << 10, bytes)
}

/// Returns the time allowed for a client to read a response of `bytes`: the stall timeout, and then at least
/// 256 KiB per second.
pub(crate) const fn response_timeout(stall_timeout: Duration, bytes: usize) -> Duration {
    allowance(stall_timeout, 256 << 10, bytes)
}

const fn allowance(grace: Duration, bytes_per_second: u64, bytes: usize) -> Duration {
    grace.saturating_add(Duration::from_secs(bytes as u64 / bytes_per_second))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_grow_with_the_size() {
        assert_eq!(body_timeout(0), Duration::from_secs(10));
        assert_eq!(body_timeout(MAX_FORM_BYTES), Duration::from_secs(170));
        let stall_timeout = Duration::from_secs(20);
        assert_eq!(response_timeout(stall_timeout, 1), stall_timeout);
        assert_eq!(response_timeout(stall_timeout, 100 << 20), Duration::from_secs(420));
    }
}
