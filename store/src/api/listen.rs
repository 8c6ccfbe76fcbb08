//! Runs the accept loop of the client port. Each connection gets a slot from admission control and its own
//! task, or is rejected if no slot can be freed.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::coop::unconstrained;
use tokio::time::timeout;

use super::admission::Admission;
use super::admission::activity::Activity;
use super::admission::slots::Slot;
use super::connection::{ClientConnection, TLS_HANDSHAKE};
use super::context::ApiContext;
use super::stream::send_and_close;
use crate::config::{Scheme, Url};
use crate::net::host::canonical;
use crate::net::socket::{Listener, Socket};
use crate::os::clock::now;
use crate::shared::limits::{DRAIN_IDLE_TIMEOUT, HANDSHAKE_TIMEOUT, MAX_REJECTING_CONNECTIONS};
use crate::tls::ServerTls;
use crate::wire::v2::ApiError;

/// How long to wait for an evicted connection to close, or for the first byte of a connection that is being
/// rejected.
const CLOSE_WAIT: Duration = Duration::from_millis(500);
/// The delay after `accept` fails. Accepting needs a file descriptor, and an immediate retry would not free
/// one.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// The maximum number of connections that are taken from a listener's backlog when the member stops.
pub(super) const MAX_FINAL_ACCEPTS: usize = 1024;
/// An unencrypted fatal TLS alert, "internal error" (RFC 8446 section 6). A member at its connection limit
/// sends it instead of the handshake.
const OVERLOAD_TLS_ALERT: &[u8] = &[0x15, 3, 3, 0, 2, 2, 80];

/// The interval of [`run_idle_timer`].
const TIMER_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps a timer on the clients' runtime that fires every [`TIMER_INTERVAL`].
///
/// tokio wakes the thread that waits for the next timer whenever an earlier one is set. Every request sets a
/// timer of several seconds and drops it within a millisecond. Because this timer always fires earlier, no
/// thread is woken.
pub async fn run_idle_timer() {
    loop {
        tokio::time::sleep(TIMER_INTERVAL).await;
    }
}

/// The protocols that a client port accepts, each with the context for its handlers.
#[derive(Clone)]
pub enum ClientPort {
    /// Plaintext only.
    Plain(Arc<ApiContext>),
    /// TLS only.
    Secure(ServerTls, Arc<ApiContext>),
    /// Both protocols, detected from a connection's first byte. The first field is for plaintext, and the
    /// other two are for TLS.
    Either(Arc<ApiContext>, ServerTls, Arc<ApiContext>),
}

impl ClientPort {
    /// Describes the port that `urls` share. `api` builds the context for each URL.
    pub fn new(
        urls: &[Url],
        tls: Option<&ServerTls>,
        context_for: impl Fn(&Url) -> Arc<ApiContext>,
    ) -> ClientPort {
        let context_for = |url: &Url| {
            Arc::new(ApiContext { listener: Some(url.clone()), ..ApiContext::clone(&context_for(url)) })
        };
        let find = |scheme| urls.iter().find(|url| url.scheme() == scheme);
        match (find(Scheme::Http), find(Scheme::Https).zip(tls)) {
            (Some(plain), Some((secure, tls))) => {
                ClientPort::Either(context_for(plain), tls.clone(), context_for(secure))
            }
            (None, Some((secure, tls))) => ClientPort::Secure(tls.clone(), context_for(secure)),
            (plain, None) => ClientPort::Plain(context_for(plain.unwrap_or(&urls[0]))),
        }
    }

    fn admission(&self) -> &Arc<Admission> {
        match self {
            ClientPort::Plain(api) | ClientPort::Secure(_, api) | ClientPort::Either(api, ..) => {
                &api.admission
            }
        }
    }

    /// Returns whether a new connection is assumed to use TLS until its first byte arrives.
    fn begins_with_tls(&self) -> bool {
        !matches!(self, ClientPort::Plain(_))
    }

    /// Chooses the context and the TLS settings for a new connection. Returns `None` if the connection ends
    /// before its protocol is known.
    async fn choose(self, socket: &Socket, slot: &Slot) -> Option<(Arc<ApiContext>, Option<ServerTls>)> {
        let (plain, tls, secure) = match self {
            ClientPort::Plain(api) => return Some((api, None)),
            ClientPort::Secure(tls, api) => return Some((api, Some(tls))),
            ClientPort::Either(plain, tls, secure) => (plain, tls, secure),
        };
        let is_tls = tokio::select! {
            asks = starts_tls_handshake(socket) => asks.ok()?,
            () = slot.state.evicted.notified() => return None,
            () = slot.state.draining().then(|()| tokio::time::sleep(DRAIN_IDLE_TIMEOUT)) => return None,
            () = tokio::time::sleep(HANDSHAKE_TIMEOUT) => return None,
        };
        if is_tls {
            return Some((secure, Some(tls)));
        }
        // There is no handshake to wait for.
        slot.state.activity.lock().end_handshake(now());
        Some((plain, None))
    }
}

/// Returns whether the first byte starts a TLS handshake, without consuming the byte.
async fn starts_tls_handshake(socket: &Socket) -> io::Result<bool> {
    let mut first = [0];
    let read = socket.peek(&mut first).await?;
    Ok(read == 1 && first[0] == TLS_HANDSHAKE)
}

/// Accepts clients on one listener until `stop` is set. It drops `stop` after it has closed the listener.
pub async fn serve(listener: Listener, port: ClientPort, mut stop: watch::Receiver<bool>) {
    let rejections = Arc::new(Semaphore::new(MAX_REJECTING_CONNECTIONS));
    let admission = Arc::clone(port.admission());
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            _ = stop.wait_for(|&stop| stop) => break,
        };
        let (socket, from) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                if let Ok(local_addr) = listener.local_addr() {
                    admission.log_client_error(local_addr, "cannot accept clients", &error.to_string());
                }
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        admit(socket, from, port.clone(), &rejections).await;
    }
    // Closing the listener resets the connections in its backlog, whose clients may have sent a request.
    for _ in 0..MAX_FINAL_ACCEPTS {
        let Some(Ok((socket, from))) = unconstrained(listener.accept()).now_or_never() else { break };
        admit(socket, from, port.clone(), &rejections).await;
    }
    drop(listener);
}

/// Starts a task that serves a new connection, or one that rejects it.
async fn admit(socket: Socket, from: SocketAddr, port: ClientPort, rejections: &Arc<Semaphore>) {
    let from = canonical(from);
    let admission = port.admission();
    if let Some(slot) = take_slot(admission, from, port.begins_with_tls()).await {
        tokio::spawn(async move {
            if let Some((api, tls)) = port.choose(&socket, &slot).await {
                ClientConnection::new(api, from, socket.local_ip(), slot).serve(socket, tls).await;
            }
        });
    } else {
        admission.log_limit(from, "connection rejected: all connections of this member are in use");
        if let Ok(permit) = Arc::clone(rejections).try_acquire_owned() {
            tokio::spawn(reject(socket, port, permit));
        }
    }
}

/// Takes a slot for a new connection, evicting idle connections if necessary.
async fn take_slot(admission: &Admission, from: SocketAddr, tls: bool) -> Option<Slot> {
    let activity = || Activity::new(now(), tls, admission.stall_timeout);
    let mut taken = admission.slots.take(activity());
    if taken.is_none() {
        let _ = timeout(CLOSE_WAIT, admission.slots.slot_freed()).await;
        taken = admission.slots.take(activity());
    }
    let (slot, evicted) = taken?;
    if evicted > 0 {
        admission.log_limit(
            from,
            "all connections were in use: closing those that were idle longest to admit new ones",
        );
    }
    Some(slot)
}

/// Rejects a connection with a TLS alert or an HTTP 503 response, and closes it.
async fn reject(mut socket: Socket, port: ClientPort, _permit: OwnedSemaphorePermit) {
    let is_tls = match port {
        ClientPort::Either(..) => {
            timeout(CLOSE_WAIT, starts_tls_handshake(&socket)).await.is_ok_and(|asks| asks.unwrap_or(false))
        }
        ClientPort::Plain(_) | ClientPort::Secure(..) => port.begins_with_tls(),
    };
    if is_tls {
        return send_and_close(&mut socket, OVERLOAD_TLS_ALERT).await;
    }
    let body = ApiError::busy("all connections of this member are in use").body();
    let response = format!(
        "HTTP/1.1 503 Service Unavailable\r\nContent-Type: application/json\r\nConnection: close\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    );
    send_and_close(&mut socket, response.as_bytes()).await;
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_new_connection_waits_a_moment_for_an_evicted_one_to_close() {
        let admission = Admission::small();
        let started_at = Instant::now();
        let take = || take_slot(&admission, SocketAddr::from(([192, 0, 2, 1], 1)), false);
        // The 17th connection evicts the first. No other connection is evicted until the first has closed.
        let mut open = Vec::new();
        for _ in 0..17 {
            open.push(take().await.unwrap());
        }
        assert_eq!((take().await.is_some(), started_at.elapsed()), (false, CLOSE_WAIT));
        let (slot, ()) = tokio::join!(take(), async {
            sleep(CLOSE_WAIT / 2).await;
            drop(open.remove(0));
        });
        assert_eq!((slot.is_some(), started_at.elapsed()), (true, CLOSE_WAIT * 3 / 2));
    }
}
