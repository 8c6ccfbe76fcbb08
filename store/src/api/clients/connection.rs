//! Counts the traffic of one connection, and lists the connection under its client in the table.
//!
//! A connection is listed from its first request on, so a port scan leaves no entry. It belongs to the user
//! who has last authenticated on it.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Once};

use hyper::HeaderMap;
use hyper::header::USER_AGENT;
use parking_lot::Mutex;

use super::Clients;
use crate::client::clients::{Certificate, ClientId, Refusal, RefusalReason, shorten};
use crate::os::clock::now_ms;

/// The maximum length of a program's name.
const MAX_PROGRAM_BYTES: usize = 32;

/// The counters of one connection. The table empties all but `watches` whenever it reads them.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    /// The connection's ID.
    pub(super) connection: u64,
    pub(super) requests: AtomicU64,
    pub(super) received_bytes: AtomicU64,
    pub(super) sent_bytes: AtomicU64,
    pub(super) watches: AtomicU64,
}

impl Traffic {
    pub(crate) fn new(connection: u64) -> Arc<Traffic> {
        Arc::new(Traffic { connection, ..Traffic::default() })
    }

    pub(crate) fn count_received(&self, bytes: usize) {
        self.received_bytes.fetch_add(bytes as u64, Relaxed);
    }

    pub(crate) fn count_sent(&self, bytes: usize) {
        self.sent_bytes.fetch_add(bytes as u64, Relaxed);
    }
}

/// Counts a watch as open on its connection until it is dropped.
#[derive(Debug)]
pub(crate) struct OpenWatch(Arc<Traffic>);

impl OpenWatch {
    pub(crate) fn new(traffic: &Arc<Traffic>) -> OpenWatch {
        traffic.watches.fetch_add(1, Relaxed);
        OpenWatch(Arc::clone(traffic))
    }
}

impl Drop for OpenWatch {
    fn drop(&mut self) {
        self.0.watches.fetch_sub(1, Relaxed);
    }
}

/// The client of one connection. Dropping it removes the connection from the table.
#[derive(Debug)]
pub(crate) struct ConnectedClient {
    clients: Arc<Clients>,
    traffic: Arc<Traffic>,
    /// What is known about the client so far.
    id: Mutex<Arc<ClientId>>,
    /// Whether the table lists the connection under `id`. It changes only while `id` is locked.
    is_listed: AtomicBool,
    first_request: Once,
}

impl ConnectedClient {
    pub(crate) fn new(clients: Arc<Clients>, traffic: Arc<Traffic>, id: ClientId) -> ConnectedClient {
        let id = Mutex::new(Arc::new(id));
        ConnectedClient {
            clients,
            traffic,
            id,
            is_listed: AtomicBool::new(false),
            first_request: Once::new(),
        }
    }

    pub(super) fn id(&self) -> Arc<ClientId> {
        Arc::clone(&self.id.lock())
    }

    /// Records the result of the TLS handshake.
    pub(crate) fn set_certificate(&self, certificate: Option<Certificate>, is_proxy: bool) {
        let mut shared_id = self.id.lock();
        let id = Arc::make_mut(&mut shared_id);
        id.certificate = certificate;
        id.is_proxy = is_proxy;
    }

    /// Records that the handshake has failed.
    pub(crate) fn refuse(&self, reason: RefusalReason, message: &str) {
        let refusal = Refusal { at_ms: now_ms(), reason, message: shorten(message) };
        let id = self.id();
        self.clients.table.lock().refuse(&id, refusal);
    }

    /// Records a failed login. The table shows an unknown name only if it has been admitted before, because
    /// it may be a password that was typed into the wrong field.
    pub(super) fn refuse_login(&self, name: &str, is_user: bool) {
        let id = self.id.lock();
        let mut table = self.clients.table.lock();
        if self.is_listed.swap(false, Relaxed) {
            table.remove_connection(&id, &self.traffic, now_ms());
        }

        let mut refused = ClientId { user: Some(shorten(name)), ..ClientId::clone(&id) };
        if !is_user && !table.knows(&refused) {
            refused.user = None;
        }
        let message = "it sent a wrong user name or password".to_owned();
        table.refuse(&refused, Refusal { at_ms: now_ms(), reason: RefusalReason::WrongPassword, message });
    }

    /// Takes the program's name from the headers, if they are those of the connection's first request.
    pub(super) fn note_program(&self, headers: &HeaderMap) {
        self.first_request.call_once(|| Arc::make_mut(&mut self.id.lock()).program = program(headers));
    }

    /// Lists the connection in the table under `user`. Without one, it keeps its previous user.
    pub(super) fn list(&self, user: Option<&str>) {
        if user.is_none() && self.is_listed.load(Relaxed) {
            return;
        }

        let mut id = self.id.lock();
        let new_user = user.filter(|user| id.user.as_deref() != Some(*user));
        let was_listed = self.is_listed.swap(true, Relaxed);
        if was_listed && new_user.is_none() {
            return;
        }

        let user = new_user.map(shorten).or_else(|| id.user.clone());
        let new_id = ClientId { user, ..ClientId::clone(&id) };
        let mut table = self.clients.table.lock();
        if was_listed {
            table.remove_connection(&id, &self.traffic, now_ms());
        }
        if !table.knows(&new_id) {
            self.clients.has_new_client.notify_one();
        }
        *id = table.add_connection(&new_id, &self.traffic, now_ms());
    }

    pub(super) fn count_request(&self) {
        self.traffic.requests.fetch_add(1, Relaxed);
    }
}

impl Drop for ConnectedClient {
    fn drop(&mut self) {
        if *self.is_listed.get_mut() {
            self.clients.table.lock().remove_connection(self.id.get_mut(), &self.traffic, now_ms());
        }
    }
}

/// Returns the first product in `User-Agent`. Its version is left out, so that an upgraded program keeps its
/// entry.
fn program(headers: &HeaderMap) -> Option<String> {
    let name = headers.get(USER_AGENT)?.to_str().ok()?.split(['/', ' ']).next()?;
    // `to_str` accepts only ASCII, so any length is a character boundary.
    (!name.is_empty()).then(|| name[..name.len().min(MAX_PROGRAM_BYTES)].to_owned())
}
