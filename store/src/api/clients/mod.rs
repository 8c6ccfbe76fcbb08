//! Records who uses this member, and serves the record as `/weft/clients`.
//!
//! | module | what it does |
//! |---|---|
//! | `table` | holds the bounded table of clients, and decides which entries a full one drops |
//! | `file` | saves and loads the table |
//! | `connection` | counts the traffic of one connection, and lists it in the table |
//! | `request` | follows one request through the handlers, which report its user |
//! | `slow` | times the phases of a request, and logs a slow one |
//!
//! A request only updates the counters of its own connection. The table's lock is taken when a connection
//! sends its first request, changes its user or closes, and when the table is read.

mod connection;
mod file;
pub(super) mod request;
pub(super) mod slow;
mod table;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use hyper::http::request::Parts;
use hyper::{Response, StatusCode};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

pub(crate) use self::connection::{ConnectedClient, OpenWatch, Traffic};
use self::table::Table;
use super::body::ResponseBody;
use super::context::ApiContext;
use super::response::{json, message};
use crate::client::clients::{ClientId, ClientTable, ONLY_REFUSED};
use crate::os::clock::now_ms;

/// How often the table is saved if no new client appears.
const SAVE_INTERVAL: Duration = Duration::from_mins(1);
/// The pause after a save is a second, and another for this many entries. A flood of new clients then cannot
/// keep the disk of the Raft log busy.
const ENTRIES_PER_SECOND: usize = 256;

const NEEDS_CERTIFICATE: &str = "only an administrator may read the table of clients: connect to the \
    member's https URL with a client certificate, and not through a proxy";

/// The table of this member's clients, and its file.
#[derive(Debug)]
pub struct Clients {
    table: Mutex<Table>,
    /// The lock keeps two saves from overlapping.
    path: Mutex<PathBuf>,
    save_error: Mutex<Option<String>>,
    has_new_client: Notify,
}

impl Clients {
    /// Loads the table from a member's directory. If that fails, it begins a new table, because the member
    /// must start in any case.
    pub fn open(member_dir: &Path) -> Clients {
        let path = member_dir.join("clients");
        let saved = file::load(&path).unwrap_or_else(|error| {
            tracing::warn!("beginning a new table of clients: cannot read {}: {error:#}", path.display());
            None
        });

        let table = saved.map_or_else(|| Table::new(now_ms()), Table::from_saved);
        Clients {
            table: Mutex::new(table),
            path: Mutex::new(path),
            save_error: Mutex::default(),
            has_new_client: Notify::new(),
        }
    }

    /// Saves the table soon after a new client has appeared, and otherwise every [`SAVE_INTERVAL`].
    pub async fn keep_saving(self: Arc<Self>) {
        loop {
            let entries = Arc::clone(&self).save().await;
            sleep(Duration::from_secs(1 + (entries / ENTRIES_PER_SECOND) as u64)).await;
            let _ = timeout(SAVE_INTERVAL, self.has_new_client.notified()).await;
        }
    }

    /// Saves the table, and returns the number of its entries. A failure is logged, and shown in the table.
    pub async fn save(self: Arc<Self>) -> usize {
        spawn_blocking(move || self.save_blocking()).await.unwrap_or_default()
    }

    fn save_blocking(&self) -> usize {
        let path = self.path.lock();
        let table = self.table.lock().snapshot(now_ms());
        let error = file::save(&path, &table).err();
        let error = error.map(|error| format!("cannot write {}: {error}", path.display()));

        let previous = std::mem::replace(&mut *self.save_error.lock(), error.clone());
        if let Some(error) = error.filter(|_| previous.is_none()) {
            tracing::warn!("a restart would lose the latest entries of the table of clients: {error}");
        }
        table.clients.len()
    }

    fn snapshot(&self) -> ClientTable {
        let table = self.table.lock().snapshot(now_ms());
        ClientTable { save_error: self.save_error.lock().clone(), ..table }
    }
}

/// Responds with the table. If authentication is enabled, the client has already been authorized as root.
pub(super) async fn serve(api: &ApiContext, parts: &Parts) -> Response<ResponseBody> {
    let is_anonymous = request::client().is_none_or(|client| is_anonymous(&client));
    if api.verifies_clients && is_anonymous && !api.has_authentication() {
        return message(StatusCode::FORBIDDEN, NEEDS_CERTIFICATE);
    }

    // A full table has several megabytes.
    let clients = Arc::clone(&api.clients);
    let plaintext_urls = api.plaintext_urls.to_vec();
    let only_refused = parts.uri.query() == Some(ONLY_REFUSED);
    let encode = move || {
        let mut table = ClientTable { plaintext_urls, ..clients.snapshot() };
        if only_refused {
            table.clients.retain(|client| client.may_be_locked_out(table.now_ms));
        }
        serde_json::to_vec(&table).expect("the table has only string keys")
    };
    match spawn_blocking(encode).await {
        Ok(body) => json(StatusCode::OK, body),
        Err(_) => message(StatusCode::SERVICE_UNAVAILABLE, "etcdserver: server stopped"),
    }
}

/// Returns whether anybody who reaches the port could be this client. A Unix socket is protected by its
/// file's permissions.
fn is_anonymous(client: &ClientId) -> bool {
    client.is_proxy || client.certificate.is_none() && client.address.is_some()
}
