//! Serves one client connection, over TLS or plaintext, with HTTP/1 or HTTP/2.
//!
//! The connection ends when the client closes it, when a timeout of [`super::admission::activity`] expires,
//! when a new connection needs its slot, when its certificate is no longer trusted, or when it has been
//! drained because the member stops.

use std::future::{pending, poll_fn};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::FutureExt as _;
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::time::{Instant, Sleep, sleep_until};
use tokio_rustls::server::TlsStream;

use super::admission::activity::Timeout;
use super::admission::slots::{ConnectionState, Slot};
use super::body::{ActiveRequest, RequestBody, ResponseFuture, TrackedBody};
use super::clients::ConnectedClient;
use super::clients::request::ObservedRequest;
use super::context::ApiContext;
use super::http2::Http2Stream;
use super::http2::server::Http2Server;
use super::identity::ClientCertificate;
use super::parked::{self, ParkedOrEnded, Parking, UntilParked};
use super::request_body::BodySource;
use super::request_line::RequestLineEscaper;
use super::route;
use super::stream::{ClientStream, send_and_close, tune_client};
use crate::client::clients::{ClientId, Listener, RefusalReason};
use crate::config::Scheme;
use crate::net::socket::Socket;
use crate::os::clock::now;
use crate::shared::limits::{HEADER_TIMEOUT, IDLE_TIMEOUT, MAX_HEADER_BYTES, tcp_user_timeout};
use crate::tls::clients::{refusal_reason, summarize, with_notes};
use crate::tls::{self, Guarded, ServerTls};

/// The first byte of every TLS connection (RFC 8446 section 5.1: content type handshake).
pub(super) const TLS_HANDSHAKE: u8 = 0x16;
/// The response to a plaintext HTTP request on a TLS port. The text is the same as Go's.
const PLAIN_ON_TLS: &[u8] =
    b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n";

/// The log message for a malformed request or connection that is reset.
const MALFORMED: &str =
    "reset a client that violates the HTTP/2 protocol; --log-level=info,h2=debug shows the violation";

/// The reason why this member closed a connection.
#[derive(Debug)]
enum ConnectionEnd {
    /// A timeout has expired.
    TimedOut(Timeout),
    /// A new connection needs its slot.
    Evicted,
    Broken(Box<dyn std::error::Error + Send + Sync>),
}

impl From<hyper::Error> for ConnectionEnd {
    fn from(error: hyper::Error) -> ConnectionEnd {
        ConnectionEnd::Broken(error.into())
    }
}

impl From<io::Error> for ConnectionEnd {
    fn from(error: io::Error) -> ConnectionEnd {
        ConnectionEnd::Broken(error.into())
    }
}

/// A client connection and the state that is needed to serve it.
pub(super) struct ClientConnection {
    /// The state that the handlers use.
    pub(super) api: Arc<ApiContext>,
    /// The client's address.
    pub(super) from: SocketAddr,
    /// The client's certificate, if it presented one.
    pub(super) certificate: Option<Arc<ClientCertificate>>,
    pub(super) slot: Slot,
    /// The connection's place in the table of clients.
    client: Arc<ConnectedClient>,
}

impl ClientConnection {
    /// Describes a new connection from `from` to this member's address `to`.
    pub(super) fn new(api: Arc<ApiContext>, from: SocketAddr, to: Option<IpAddr>, slot: Slot) -> Self {
        let url = api.listener.as_ref();
        let listener = Listener {
            url: url.map_or_default(|url| url.text().to_owned()),
            address: to,
            is_tls: url.is_some_and(|url| url.scheme() == Scheme::Https),
            is_metrics_only: api.is_metrics_only,
        };
        let address = url.is_none_or(|url| url.socket().is_none()).then(|| from.ip());
        let id =
            ClientId { address, listener, certificate: None, is_proxy: false, program: None, user: None };

        let client = ConnectedClient::new(Arc::clone(&api.clients), Arc::clone(&slot.state.traffic), id);
        ClientConnection { api, from, certificate: None, slot, client: Arc::new(client) }
    }

    /// Serves the connection until it ends, and logs the client's errors.
    pub(super) async fn serve(mut self, socket: Socket, tls: Option<ServerTls>) {
        tune_client(&socket, tcp_user_timeout(self.api.admission.stall_timeout));
        // Each branch is boxed. Otherwise, the future of a plaintext connection would be as large as that of
        // a TLS connection.
        let ended = match tls {
            None => Box::pin(self.serve_plaintext(socket)).await,
            Some(server_tls) => Box::pin(self.serve_tls(socket, server_tls)).await,
        };
        let from = self.from;
        match ended {
            Err(ConnectionEnd::TimedOut(expired)) if !expired.is_routine() => {
                self.api.admission.log_limit(from, expired.as_str());
            }
            Err(ConnectionEnd::Broken(error)) => tracing::debug!(%from, %error, "client connection ended"),
            Err(end) => tracing::debug!(%from, ?end, "client connection closed"),
            Ok(()) => {}
        }
    }

    async fn serve_plaintext(&mut self, socket: Socket) -> Result<(), ConnectionEnd> {
        let mut io = ClientStream::new(socket, Arc::clone(&self.slot.state));
        let is_http2 = self.supervise(&mut pin!(io.sniff())).await??;
        if is_http2 { Box::pin(self.serve_http2(io)).await } else { self.serve_http1(io).await }
    }

    async fn serve_tls(&mut self, socket: Socket, server_tls: ServerTls) -> Result<(), ConnectionEnd> {
        // Boxed, so that the handshake's memory is freed afterwards.
        let handshake = Box::pin(self.tls_handshake(socket, &server_tls)).await?;
        let Some((stream, is_tolerated)) = handshake else { return Ok(()) };
        self.slot.state.activity.lock().end_handshake(now());
        let (_, session) = stream.get_ref();
        let presented = session.peer_certificates().and_then(<[_]>::first).filter(|_| !is_tolerated);
        let protocol = session.alpn_protocol().unwrap_or(tls::HTTP1);
        let user_certificate =
            presented.filter(|_| server_tls.authenticates_users && !tls::is_proxied(protocol));
        let guard = server_tls.guard(session, None)?;
        self.certificate = guard.as_ref().map(|guard| {
            Arc::new(ClientCertificate {
                name: user_certificate.and_then(tls::common_name),
                identity: guard.identity().clone(),
            })
        });
        self.client.set_certificate(presented.and_then(summarize), tls::is_proxied(protocol));
        let is_http2 = [tls::HTTP2, tls::PROXIED_HTTP2].contains(&protocol);
        let stream = Guarded::new(stream, guard);
        if is_http2 { Box::pin(self.serve_http2(stream)).await } else { self.serve_http1(stream).await }
    }

    /// Performs the TLS handshake, and returns `None` if it fails. The stream comes with whether the client's
    /// certificate is invalid. It is boxed, because each async function that it passes through would
    /// otherwise reserve space for it.
    async fn tls_handshake(
        &mut self,
        mut socket: Socket,
        server_tls: &ServerTls,
    ) -> Result<Option<(Box<TlsStream<ClientStream>>, bool)>, ConnectionEnd> {
        let mut first = [0];
        let peeked = self.supervise(&mut pin!(socket.peek(&mut first))).await??;
        if peeked == 1 && first[0] != TLS_HANDSHAKE {
            self.client
                .refuse(RefusalReason::NotTls, "it sent plaintext to a TLS port; give it an https URL");
            send_and_close(&mut socket, PLAIN_ON_TLS).await;
            return Ok(None);
        }
        let io = ClientStream::new(socket, Arc::clone(&self.slot.state));
        let handshake = with_notes(server_tls.accept(io));
        match self.supervise(&mut pin!(handshake)).await? {
            (Ok(stream), notes) => Ok(Some((Box::new(stream), notes.is_tolerated))),
            (Err((error, mut io)), notes) => {
                let reason = refusal_reason(&error);
                // `cli` needs the member's certificate to find the CA with which it issues its own.
                let is_expected = notes.is_probe && reason == Some(RefusalReason::NoCertificate);
                if !is_expected && let Some(reason) = reason {
                    self.client.set_certificate(notes.refused, false);
                    self.client.refuse(reason, &tls::describe_client(&error));
                }
                // The client may already be sending its request. Closing with unread data causes a reset,
                // which can discard the alert.
                let _ = io.shutdown().await;
                if !is_expected && error.kind() != io::ErrorKind::UnexpectedEof {
                    self.api.admission.log_failed_handshake(
                        self.from,
                        tls::kind_of(&error),
                        &tls::describe_client(&error),
                    );
                }
                Ok(None)
            }
        }
    }

    async fn serve_http1<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        stream: S,
    ) -> Result<(), ConnectionEnd> {
        let state = Arc::clone(&self.slot.state);
        let mut stream = RequestLineEscaper::new(stream, Arc::clone(&state), b"");
        loop {
            // Boxed, so that this memory is freed while a watch waits.
            let Some((connection, response, buffered)) = Box::pin(self.serve_until_watch(stream)).await?
            else {
                return Ok(());
            };
            let (mut connection, mut rest) = connection.into_parts();
            rest.splice(0..0, buffered);
            let Some(buffered) =
                self.supervise(&mut pin!(parked::serve(&mut connection, *response, rest))).await??
            else {
                return Ok(());
            };
            stream = RequestLineEscaper::new(connection, Arc::clone(&state), &buffered);
        }
    }

    /// Serves HTTP/1 requests until one is a watch. Returns the connection, the watch's response and the
    /// bytes that hyper has read ahead, or `None` if the connection has ended.
    async fn serve_until_watch<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        stream: RequestLineEscaper<S>,
    ) -> Result<Option<(RequestLineEscaper<S>, Box<Response<TrackedBody>>, Vec<u8>)>, ConnectionEnd> {
        let mut builder = http1::Builder::new();
        builder.title_case_headers(true).max_buf_size(MAX_HEADER_BYTES).header_read_timeout(None);
        let parking = Parking::default();
        let handler = self.service(Some(parking.clone()));
        let service = service_fn(move |request: Request<Incoming>| handler(request.map(BodySource::Http1)));
        let mut connection = builder.serve_connection(TokioIo::new(stream), service);
        let mut serving = UntilParked { connection: &mut connection, parking: &parking };
        match self.supervise(&mut serving).await {
            Ok(ParkedOrEnded::Ended(ended)) => Ok(ended.map(|()| None)?),
            Ok(ParkedOrEnded::Parked(response)) => {
                let http1::Parts { io, read_buf, .. } = connection.into_parts();
                // Copied, because hyper's buffer is much larger than the bytes left in it.
                Ok(Some((io.into_inner(), response, read_buf.to_vec())))
            }
            Err(ConnectionEnd::TimedOut(Timeout::Head)) => {
                send_and_close(
                    &mut connection.into_parts().io.into_inner(),
                    head_timeout_response().as_bytes(),
                )
                .await;
                Err(ConnectionEnd::TimedOut(Timeout::Head))
            }
            Err(end) => Err(end),
        }
    }

    async fn serve_http2<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        stream: S,
    ) -> Result<(), ConnectionEnd> {
        let admission = Arc::clone(&self.api.admission);
        let from = self.from;
        let stream = Http2Stream::new(stream, move |code| {
            admission.log_client_error(from, MALFORMED, &format!("{code:?}: {code}"));
        });
        let server = Http2Server::new(Arc::clone(&self.api.admission), Arc::clone(&self.slot.state), from);
        let mut serving = pin!(server.serve(stream, self.service(None)));
        let mut ended = self.supervise(&mut serving).await;
        if matches!(ended, Err(ConnectionEnd::TimedOut(Timeout::Idle))) {
            // GOAWAY tells the client, which may be about to send a request, to use another connection.
            self.slot.state.drain();
            ended = self.supervise(&mut serving).await;
        }
        ended?.map_err(ConnectionEnd::Broken)
    }

    /// Returns the request handler. With HTTP/1, the handler moves a waiting watch into `parking`.
    fn service(&self, parking: Option<Parking>) -> impl Fn(Request<BodySource>) -> ResponseFuture + use<> {
        let is_http2 = parking.is_none();
        let api = Arc::clone(&self.api);
        let state = Arc::clone(&self.slot.state);
        let from = self.from;
        let certificate = self.certificate.clone();
        let client = Arc::clone(&self.client);
        move |request| {
            // The request is split here and passed on by reference. A value that is passed through async
            // functions takes space in each of their futures, which are allocated for every request.
            let (mut parts, body) = request.into_parts();
            if let Some(certificate) = &certificate {
                parts.extensions.insert(Arc::clone(certificate));
            }
            let api = Arc::clone(&api);
            let held = if is_http2 { state.activity.lock().held_permits() } else { 0 };
            let active = ActiveRequest::new(Arc::clone(&state), is_http2);
            let body = RequestBody::new(body, Arc::clone(&state));
            let parking_spot = parking.as_ref().filter(|_| Parking::can_park(&parts)).cloned();
            let state = Arc::clone(&state);
            let observed = ObservedRequest::new(&api, &client, &parts.headers);
            Box::pin(async move {
                let permit = api.admission.requests.take(held);
                // A refusal in a response would take memory until the client reads it. `REFUSED_STREAM` takes
                // none, and tells the client that it can safely retry, here or elsewhere (RFC 9113 section
                // 8.7). Every connection may have one request.
                if permit.is_none() && held > 0 {
                    api.admission
                        .log_limit(from, "stream reset: this member is at its limit of concurrent requests");
                    return Err(h2::Reason::REFUSED_STREAM.into());
                }
                let mut response = observed.scope(route::route(&api, from, &parts, body)).await;
                if !is_http2 && state.activity.lock().is_draining() {
                    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
                }
                let response = response.map(|response| TrackedBody::new(response, active, permit));
                if let Some(parking_spot) = parking_spot
                    && response.body().is_waiting_watch()
                    && state.activity.lock().has_sent_all()
                {
                    parking_spot.park(response);
                    return pending().await;
                }
                Ok(response)
            })
        }
    }

    /// Drives `future` until it is done, or the connection has to end.
    async fn supervise<F: Future + Unpin>(&mut self, future: &mut F) -> Result<F::Output, ConnectionEnd> {
        let state = Arc::clone(&self.slot.state);
        let mut evicted = pin!(state.evicted.notified());
        let mut draining = pin!(state.draining().fuse());
        let mut timer = pin!(sleep_until(Instant::from_std(now() + IDLE_TIMEOUT)));
        poll_fn(|cx| {
            if let Poll::Ready(output) = Pin::new(&mut *future).poll(cx) {
                return Poll::Ready(Ok(output));
            }
            if evicted.as_mut().poll(cx).is_ready() {
                return Poll::Ready(Err(ConnectionEnd::Evicted));
            }
            // Draining and `future` can both bring the deadline forward, so it is polled last.
            let _ = draining.as_mut().poll(cx);
            poll_deadline(&state, timer.as_mut(), cx).map(|expired| Err(ConnectionEnd::TimedOut(expired)))
        })
        .await
    }
}

/// Returns `Ready` when the connection has timed out. The timer is reset only if it would fire too late, so
/// that a fast request causes no timer operations.
fn poll_deadline(state: &ConnectionState, mut timer: Pin<&mut Sleep>, cx: &mut Context<'_>) -> Poll<Timeout> {
    loop {
        let Some((deadline, kind)) = state.activity.lock().deadline() else { return Poll::Pending };
        let deadline = Instant::from_std(deadline);
        if deadline < timer.deadline() {
            timer.as_mut().reset(deadline);
        }
        ready!(timer.as_mut().poll(cx));
        if deadline <= timer.deadline() {
            return Poll::Ready(kind);
        }
        timer.as_mut().reset(deadline);
    }
}

/// Returns the response for an HTTP/1 client whose request line and headers did not arrive in time.
fn head_timeout_response() -> String {
    let body =
        format!("the request line and headers did not arrive within {} seconds\n", HEADER_TIMEOUT.as_secs());
    format!(
        "HTTP/1.1 408 Request Timeout\r\nContent-Type: text/plain; charset=utf-8\r\nConnection: close\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    )
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
#[path = "connection_tests.rs"]
mod tests;
