//! The accept loop of the client port.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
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
use crate::shared::limits::{HANDSHAKE_TIMEOUT, MAX_TURNED_AWAY};
use crate::tls::ServerTls;
use crate::wire::v2::ApiError;

/// Time for an evicted connection to close.
const LEAVING: Duration = Duration::from_millis(500);
/// Pause after a connection could not be accepted: it needs a descriptor, and none comes free by asking again at once.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// A TLS alert in the clear: fatal, internal error (RFC 8446 section 6). A client of a full member sees it in place
/// of the handshake.
const FULL_TLS: &[u8] = &[0x15, 3, 3, 0, 2, 2, 80];

/// The interval of [`keep_timer`].
const TIMER_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps a timer on the clients' runtime that fires every [`TIMER_INTERVAL`].
///
/// tokio wakes the thread that waits for the next timer whenever an earlier one is set. Every request sets a timer of
/// several seconds and drops it within a millisecond. Because this timer always fires earlier, no thread is woken.
pub async fn keep_timer() {
    loop {
        tokio::time::sleep(TIMER_INTERVAL).await;
    }
}

/// How clients are served at a port.
#[derive(Clone)]
pub enum ClientPort {
    /// Without TLS.
    Plain(Arc<ApiContext>),
    /// With TLS.
    Secure(ServerTls, Arc<ApiContext>),
    /// Each as it begins: with TLS by the last two, or without it.
    Either(Arc<ApiContext>, ServerTls, Arc<ApiContext>),
}

impl ClientPort {
    /// The port that these URLs share. `api` makes what each of them is answered from.
    pub fn new(urls: &[Url], tls: Option<&ServerTls>, api: impl Fn(&Url) -> Arc<ApiContext>) -> ClientPort {
        let find = |scheme| urls.iter().find(|url| url.scheme() == scheme);
        match (find(Scheme::Http), find(Scheme::Https).zip(tls)) {
            (Some(plain), Some((secure, tls))) => ClientPort::Either(api(plain), tls.clone(), api(secure)),
            (None, Some((secure, tls))) => ClientPort::Secure(tls.clone(), api(secure)),
            (plain, None) => ClientPort::Plain(api(plain.unwrap_or(&urls[0]))),
        }
    }

    fn admission(&self) -> &Arc<Admission> {
        match self {
            ClientPort::Plain(api) | ClientPort::Secure(_, api) | ClientPort::Either(api, ..) => {
                &api.admission
            }
        }
    }

    /// Whether clients begin with TLS, as far as that is known before they do.
    fn begins_with_tls(&self) -> bool {
        !matches!(self, ClientPort::Plain(_))
    }

    /// Chooses the context and the TLS settings for a new connection. `None` if it ends before its protocol is known.
    async fn choose(
        self,
        socket: &Socket,
        slot: &Slot,
        stop: &mut watch::Receiver<bool>,
    ) -> Option<(Arc<ApiContext>, Option<ServerTls>)> {
        let (plain, tls, secure) = match self {
            ClientPort::Plain(api) => return Some((api, None)),
            ClientPort::Secure(tls, api) => return Some((api, Some(tls))),
            ClientPort::Either(plain, tls, secure) => (plain, tls, secure),
        };
        let asks_for_tls = tokio::select! {
            asks = asks_for_tls(socket) => asks.ok()?,
            () = slot.state.evicted.notified() => return None,
            _ = stop.wait_for(|&stop| stop) => return None,
            () = tokio::time::sleep(HANDSHAKE_TIMEOUT) => return None,
        };
        if asks_for_tls {
            return Some((secure, Some(tls)));
        }
        // There is no handshake to wait for.
        slot.state.activity.lock().end_handshake(now());
        Some((plain, None))
    }
}

/// Whether the first byte that comes is one of TLS. It stays to be read.
async fn asks_for_tls(socket: &Socket) -> io::Result<bool> {
    let mut first = [0];
    let read = socket.peek(&mut first).await?;
    Ok(read == 1 && first[0] == TLS_HANDSHAKE)
}

/// Accepts clients on one listener until `stop` is set.
pub async fn serve(listener: Listener, port: ClientPort, mut stop: watch::Receiver<bool>) {
    let turning_away = Arc::new(Semaphore::new(MAX_TURNED_AWAY));
    let admission = Arc::clone(port.admission());
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            _ = stop.wait_for(|&stop| stop) => return,
        };
        let (socket, from) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                if let Ok(here) = listener.local_addr() {
                    admission.log_client_error(here, "cannot accept clients", &error.to_string());
                }
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let from = canonical(from);
        let (port, mut stop) = (port.clone(), stop.clone());
        if let Some(slot) = take_slot(&admission, from, port.begins_with_tls()).await {
            tokio::spawn(async move {
                if let Some((api, tls)) = port.choose(&socket, &slot, &mut stop).await {
                    ClientConnection { api, from, certificate: None, slot, stop }.serve(socket, tls).await;
                }
            });
        } else {
            admission.log_limit(from, "turned away: all connections of this member are in use");
            if let Ok(turn) = Arc::clone(&turning_away).try_acquire_owned() {
                tokio::spawn(turn_away(socket, port, turn));
            }
        }
    }
}

/// Takes a slot for a new connection; an idle one may be closed for it.
async fn take_slot(admission: &Admission, from: SocketAddr, tls: bool) -> Option<Slot> {
    let activity = || Activity::new(now(), tls, admission.stall_timeout);
    let mut entered = admission.slots.take(activity());
    if entered.is_none() {
        let _ = timeout(LEAVING, admission.slots.slot_freed()).await;
        entered = admission.slots.take(activity());
    }
    let (slot, gone) = entered?;
    if gone > 0 {
        admission.log_limit(from, "all connections were in use: the longest idle are closed for new ones");
    }
    Some(slot)
}

async fn turn_away(mut socket: Socket, port: ClientPort, _turn: OwnedSemaphorePermit) {
    let asks_for_tls = match port {
        ClientPort::Either(..) => {
            timeout(LEAVING, asks_for_tls(&socket)).await.is_ok_and(|asks| asks.unwrap_or(false))
        }
        ClientPort::Plain(_) | ClientPort::Secure(..) => port.begins_with_tls(),
    };
    if asks_for_tls {
        return send_and_close(&mut socket, FULL_TLS).await;
    }
    let body = ApiError::busy("all connections of this member are in use").body();
    let words = format!(
        "HTTP/1.1 503 Service Unavailable\r\nContent-Type: application/json\r\nConnection: close\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    );
    send_and_close(&mut socket, words.as_bytes()).await;
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_new_connection_waits_a_moment_for_an_evicted_one_to_close() {
        let (admission, begun) = (Admission::small(), Instant::now());
        let take = || take_slot(&admission, SocketAddr::from(([192, 0, 2, 1], 1)), false);
        // The last one evicts the first. No other is evicted until that has closed.
        let mut open = Vec::new();
        for _ in 0..17 {
            open.push(take().await.unwrap());
        }
        assert_eq!((take().await.is_some(), begun.elapsed()), (false, LEAVING));
        let (slot, ()) = tokio::join!(take(), async {
            sleep(LEAVING / 2).await;
            drop(open.remove(0));
        });
        assert_eq!((slot.is_some(), begun.elapsed()), (true, LEAVING * 3 / 2));
    }
}
