//! The transport of the v2 client: sends HTTP/1.1 requests over a small pool of keep-alive connections.
//!
//! hyper-util's pool does not report two facts that failover depends on: whether a request was ever passed to
//! a connection, and which TLS error ended the handshake.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{HeaderMap, Request, body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use tokio::{
    task::JoinHandle,
    time::{Instant, timeout, timeout_at},
};
use weft_common::failure::NO_RESPONSE;

use super::{
    dial::{DialError, Dialer, HttpVersion, StoreStream, describe_error},
    url::Endpoint,
};

/// The timeout for the response headers of a long poll. A working server sends them at once.
const WATCH_HEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of idle connections that are kept for each endpoint.
const IDLE_PER_ENDPOINT: usize = 16;
/// The maximum size of a response body, which bounds memory use.
pub(super) const BODY_LIMIT_BYTES: usize = 128 * 1024 * 1024;

type RequestSender = http1::SendRequest<Full<Bytes>>;
/// The task that drives a connection. It finishes with the connection's result.
type ConnectionTask = JoinHandle<hyper::Result<()>>;

/// The timeout policy for one request and its response.
#[derive(Debug, Clone, Copy)]
pub(super) enum ExchangeTimeout {
    /// One timeout covers connecting and the response. With `None`, only connecting is limited.
    Total(Option<Duration>),
    /// The response headers must arrive within `WATCH_HEAD_TIMEOUT`, and the body has no timeout.
    LongPoll,
}

/// A complete HTTP response.
#[derive(Debug)]
pub(super) struct HttpResponse {
    pub(super) status: u16,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
}

/// The error of a request that got no response.
#[derive(Debug, thiserror::Error)]
#[error("{why}")]
pub(super) struct NoResponse {
    /// Whether the server may have received the request.
    pub(super) sent: bool,
    pub(super) why: String,
}

impl NoResponse {
    pub(super) fn timed_out() -> Self {
        Self { sent: true, why: NO_RESPONSE.to_owned() }
    }
}

/// A pool of idle connections, shared by all clones of a client.
pub(super) struct Pool {
    pub(super) dialer: Dialer,
    idle: Mutex<BTreeMap<Endpoint, Vec<RequestSender>>>,
}

impl Pool {
    pub(super) fn new(dialer: Dialer) -> Self {
        Self { dialer, idle: Mutex::new(BTreeMap::new()) }
    }

    /// Sends `request` to `endpoint` and reads the whole response.
    ///
    /// If a pooled connection does not accept the request, it is sent on another connection. With
    /// `repeatable`, a request that was lost on a pooled connection is resent too, because the server may
    /// have been closing that connection.
    pub(super) fn exchange<'a>(
        &'a self,
        endpoint: &'a Endpoint,
        mut request: Request<Full<Bytes>>,
        timeout_policy: ExchangeTimeout,
        repeatable: bool,
    ) -> BoxFuture<'a, Result<HttpResponse, NoResponse>> {
        Box::pin(async move {
            let deadline = match timeout_policy {
                ExchangeTimeout::Total(limit) => limit.map(|limit| Instant::now() + limit),
                ExchangeTimeout::LongPoll => None,
            };
            while let Some(sender) = self.take_idle(endpoint).await {
                let retry_copy = repeatable.then(|| request.clone());
                match self.send(endpoint, sender, request, timeout_policy, deadline).await {
                    Ok(response) => return Ok(response),
                    Err((failure, unsent)) => match (unsent, retry_copy) {
                        (Some(unsent), _) => request = unsent,
                        (None, Some(retry_copy)) if !failure.timed_out => request = retry_copy,
                        _ => return Err(failure.into()),
                    },
                }
            }
            let unsent = |why| NoResponse { sent: false, why };
            let sender = with_deadline(deadline, self.connect(endpoint))
                .await
                .ok_or_else(|| unsent("timed out".into()))?;
            let (sender, connection) = sender.map_err(|error| unsent(error.to_string()))?;
            match self.send(endpoint, sender, request, timeout_policy, deadline).await {
                Ok(response) => Ok(response),
                // The server closed the connection before the request was sent. Only the connection task has
                // the cause, such as a rejected client certificate.
                Err((lost, Some(_))) => match with_deadline(deadline, connection).await {
                    Some(Ok(Err(error))) => Err(unsent(describe_error(&error, endpoint))),
                    _ => Err(lost.into()),
                },
                Err((lost, None)) => Err(lost.into()),
            }
        })
    }

    async fn take_idle(&self, endpoint: &Endpoint) -> Option<RequestSender> {
        loop {
            let mut sender = {
                let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
                idle.get_mut(endpoint)?.pop()?
            };
            // If the sender is not ready, the server has not finished reading the previous request.
            if !sender.is_closed()
                && matches!(timeout(Duration::from_millis(20), sender.ready()).await, Ok(Ok(())))
            {
                return Some(sender);
            }
        }
    }

    fn put_idle(&self, endpoint: &Endpoint, sender: RequestSender) {
        if sender.is_closed() {
            return;
        }
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        let senders = idle.entry(endpoint.clone()).or_default();
        senders.retain(|s| !s.is_closed());
        if senders.len() < IDLE_PER_ENDPOINT {
            senders.push(sender);
        }
    }

    /// Sends a request on one connection. If the request was not sent, the error hands it back.
    #[expect(clippy::result_large_err, reason = "the response is as large as the returned request")]
    async fn send(
        &self,
        endpoint: &Endpoint,
        mut sender: RequestSender,
        request: Request<Full<Bytes>>,
        timeout_policy: ExchangeTimeout,
        deadline: Option<Instant>,
    ) -> Result<HttpResponse, (LostRequest, Option<Request<Full<Bytes>>>)> {
        let head_deadline = match timeout_policy {
            ExchangeTimeout::Total(_) => deadline,
            ExchangeTimeout::LongPoll => Some(Instant::now() + WATCH_HEAD_TIMEOUT),
        };
        let Some(head) = with_deadline(head_deadline, sender.try_send_request(request)).await else {
            return Err((LostRequest::timed_out(), None));
        };
        let response = head.map_err(|mut error| {
            let unsent = error.take_message();
            let mut why = describe_error(error.error(), endpoint);
            // A TLS server closes the connection like this when a client sends plaintext.
            if !endpoint.https && error.error().is_incomplete_message() {
                why.push_str(" (is it an https:// endpoint?)");
            }
            (LostRequest { sent: unsent.is_none(), timed_out: false, why }, unsent)
        })?;
        let (parts, body) = response.into_parts();
        let body = match with_deadline(deadline, read(body)).await {
            None => return Err((LostRequest::timed_out(), None)),
            Some(Err(lost)) => return Err((lost, None)),
            Some(Ok(body)) => body,
        };
        self.put_idle(endpoint, sender);
        Ok(HttpResponse { status: parts.status.as_u16(), headers: parts.headers, body })
    }

    async fn connect(&self, endpoint: &Endpoint) -> Result<(RequestSender, ConnectionTask), DialError> {
        handshake(self.dialer.open(endpoint, HttpVersion::Http1).await?).await
    }
}

/// A request that failed on one connection, with the facts that decide whether to retry it.
struct LostRequest {
    sent: bool,
    timed_out: bool,
    why: String,
}

impl LostRequest {
    fn timed_out() -> Self {
        let NoResponse { sent, why } = NoResponse::timed_out();
        Self { sent, timed_out: true, why }
    }
}

impl From<LostRequest> for NoResponse {
    fn from(lost: LostRequest) -> Self {
        Self { sent: lost.sent, why: lost.why }
    }
}

/// Awaits `future`, or returns `None` if the deadline passes first.
pub(super) async fn with_deadline<T>(
    deadline: Option<Instant>,
    future: impl Future<Output = T>,
) -> Option<T> {
    match deadline {
        Some(deadline) => timeout_at(deadline, future).await.ok(),
        None => Some(future.await),
    }
}

async fn handshake(stream: StoreStream) -> Result<(RequestSender, ConnectionTask), DialError> {
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(DialError::setup)?;
    // The task exits when the sender is dropped or the server closes the connection. The request in flight
    // also gets its error.
    Ok((sender, tokio::spawn(connection)))
}

async fn read(body: Incoming) -> Result<Bytes, LostRequest> {
    let collected = Limited::new(body, BODY_LIMIT_BYTES).collect().await;
    collected.map(http_body_util::Collected::to_bytes).map_err(|e| LostRequest {
        sent: true,
        timed_out: false,
        why: format!("cannot read the response body: {e}"),
    })
}
