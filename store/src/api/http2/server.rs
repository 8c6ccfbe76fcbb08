//! Accepts the streams of an HTTP/2 connection, and sends GOAWAY when the connection is drained.
//!
//! The store uses `h2` directly, because hyper cannot reset a stream that is blocked by flow control.

use std::error::Error;
use std::future::{pending, poll_fn};
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Poll, ready};

use bytes::Bytes;
use futures_util::FutureExt as _;
use h2::server::{Builder, SendResponse};
use h2::{Ping, PingPong};
use hyper::Request;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::batch::with_batched_writes;
use super::respond::{SendError, respond};
use super::tasks::{NewRequests, RequestTasks};
use crate::api::admission::Admission;
use crate::api::admission::slots::ConnectionState;
use crate::api::body::ResponseFuture;
use crate::api::request_body::BodySource;
use crate::shared::limits::{MAX_HEADER_BYTES, MIN_DEFAULT_STREAMS, PIECE_BYTES};

/// The server's side of one HTTP/2 connection.
pub(in crate::api) struct Http2Server {
    admission: Arc<Admission>,
    state: Arc<ConnectionState>,
    from: SocketAddr,
    /// Notified when a stream has been reset because the client did not read it.
    stream_stalled: Notify,
}

impl Http2Server {
    pub(in crate::api) fn new(
        admission: Arc<Admission>,
        state: Arc<ConnectionState>,
        from: SocketAddr,
    ) -> Arc<Http2Server> {
        Arc::new(Http2Server { admission, state, from, stream_stalled: Notify::new() })
    }

    /// Passes each request to `handler` and sends its response, until the connection ends.
    ///
    /// # Errors
    /// Fails if the connection breaks, or the client violates the protocol.
    pub(in crate::api) async fn serve(
        self: Arc<Self>,
        io: impl AsyncRead + AsyncWrite + Unpin,
        handler: impl Fn(Request<BodySource>) -> ResponseFuture,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        Ok(with_batched_writes(io, |io| self.serve_streams(io, handler)).await??)
    }

    async fn serve_streams(
        self: Arc<Self>,
        io: impl AsyncRead + AsyncWrite + Unpin,
        handler: impl Fn(Request<BodySource>) -> ResponseFuture,
    ) -> Result<(), h2::Error> {
        let (_memory, windows) = self.admission.windows();
        let mut connection = self.configure(windows).handshake::<_, Bytes>(io).await?;
        let mut unresponsive = pin!(self.until_unresponsive(connection.ping_pong()));
        let mut draining = pin!(self.state.draining().fuse());
        let new_requests = NewRequests::default();
        let mut tasks = RequestTasks::new_requests(new_requests.clone());
        let mut accepting = pin!(poll_fn(|cx| {
            if unresponsive.as_mut().poll(cx).is_ready() {
                self.admission
                    .log_limit(self.from, "closed: it stopped reading and does not respond to pings");
                return Poll::Ready(Ok(()));
            }
            if draining.as_mut().poll(cx).is_ready() {
                connection.graceful_shutdown();
            }
            while let Some(accepted) = ready!(connection.poll_accept(cx)) {
                let (request, sender) = accepted?;
                let response = handler(BodySource::from_http2(request));
                new_requests.spawn(Arc::clone(&self).serve_stream(response, sender));
            }
            Poll::Ready(Ok(()))
        }));
        poll_fn(|cx| tasks.poll_with(accepting.as_mut(), cx)).await
    }

    /// Records the connection's limits in its state, and returns the same limits for `h2`.
    fn configure(&self, (stream_window, window): (u32, u32)) -> Builder {
        let max_streams = self.admission.max_streams(window);
        self.state.activity.lock().set_http2();
        self.state.unread.add_permits((window / 4 * 3) as usize);
        self.state.stream_window.store(stream_window, Ordering::Relaxed);
        self.state.streams.set_http2_limit(max_streams as usize);
        let mut builder = Builder::new();
        builder
            .max_concurrent_streams(max_streams)
            .initial_window_size(stream_window)
            .initial_connection_window_size(window)
            .max_header_list_size(u32::try_from(MAX_HEADER_BYTES).unwrap_or(u32::MAX))
            // All calls of a well-behaved client can time out and be reset while the member is paused.
            .max_pending_accept_reset_streams(max_streams.max(MIN_DEFAULT_STREAMS) as usize)
            .max_send_buffer_size(PIECE_BYTES);
        builder
    }

    async fn serve_stream(self: Arc<Self>, response: ResponseFuture, sender: SendResponse<Bytes>) {
        match respond(&self.state, response, sender).await {
            Ok(()) => {}
            Err(SendError::Stalled) => {
                self.admission.log_limit(
                    self.from,
                    "stream reset: it did not read its response within --stalled-client-timeout",
                );
                self.stream_stalled.notify_one();
            }
            Err(SendError::Closed(error)) => {
                tracing::debug!(from = %self.from, %error, "client stream ended");
            }
        }
    }

    /// Pings the client after a stream has stalled, and returns if the client does not respond. Otherwise the
    /// streams of a hung process would take the memory one after another, each until its own timeout.
    async fn until_unresponsive(&self, pings: Option<PingPong>) {
        let Some(mut pings) = pings else { return pending().await };
        loop {
            self.stream_stalled.notified().await;
            if timeout(self.admission.stall_timeout, pings.ping(Ping::opaque())).await.is_err() {
                return;
            }
        }
    }
}
