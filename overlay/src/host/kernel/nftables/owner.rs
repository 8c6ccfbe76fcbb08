//! The one owner of this process's nftables tables. A feature describes its table as an
//! `Option<`[`Layout`](super::layout::Layout)`>`, and passes that to its [`ManagedTable`]. The owner has the
//! sockets, notices and repairs changes by other programs, and removes leftovers.
//!
//! One task reads the kernel's notifications, and wakes the task of the table that they name. Each table has
//! its own task, lock and socket, so a large table delays no other. Nothing runs while the ruleset is
//! unchanged.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::{Arc, Mutex};

use netlink_sys::Socket;
use overlay_types::Family;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::debug;

use super::managed::{ManagedTable, Shared, Slot};
use super::table::open_socket;
use super::{family_number, generation, ruleset};
use crate::host::handover::SOCKETS_CHANGED;
use crate::host::kernel::packet_queue::QueueState;
use crate::host::kernel::ruleset_watch::RulesetWatch;
use crate::host::system::mutex::lock;

/// The tables by their family and name.
type Slots = Arc<Mutex<BTreeMap<(u8, String), Arc<Slot>>>>;

/// A handle to the owner. The tables stay in the kernel when the last handle is dropped.
#[derive(Clone)]
pub struct Nftables(Arc<Owner>);

struct Owner {
    shared: Arc<Shared>,
    slots: Slots,
    changes: watch::Sender<()>,
    /// The socket for [`Nftables::generation`], once it has been needed.
    socket: Mutex<Option<Socket>>,
    runtime: Handle,
    tasks: Mutex<JoinSet<()>>,
}

impl Nftables {
    /// Starts the owner. It must be called from a tokio runtime.
    pub fn start() -> Self {
        let slots = Slots::default();
        let changes = watch::Sender::default();
        let mut tasks = JoinSet::new();
        match RulesetWatch::open() {
            Ok(watch) => drop(tasks.spawn(dispatch(watch, Arc::clone(&slots), changes.clone()))),
            Err(error) => debug!("no notifications from the kernel about firewall rules: {error}"),
        }
        Self(Arc::new(Owner {
            shared: Arc::default(),
            slots,
            changes,
            socket: Mutex::default(),
            runtime: Handle::current(),
            tasks: Mutex::new(tasks),
        }))
    }

    /// Returns a handle to a table of this address family.
    pub(crate) fn table(&self, family: Family, name: String) -> ManagedTable {
        self.table_in(family_number(family), name)
    }

    /// Returns a handle to a table of any nftables family, given as an `NFPROTO_*` number.
    pub(crate) fn table_in(&self, family: u8, name: String) -> ManagedTable {
        let Owner { shared, slots, runtime, tasks, .. } = &*self.0;
        let mut slots = lock(slots);
        let slot = slots.entry((family, name)).or_insert_with_key(|(family, name)| {
            let slot = Arc::new(Slot::new(Arc::clone(shared), *family, name.clone()));
            lock(tasks).spawn_on(Arc::clone(&slot).maintain(), runtime);
            slot
        });
        ManagedTable::new(slot)
    }

    /// Removes those of overlayd's tables that `is_leftover` selects by their family and name.
    ///
    /// # Errors
    /// Returns the first error, with the name of its table, after it has tried all tables.
    pub(crate) fn remove_leftovers(&self, is_leftover: impl Fn(u8, &str) -> bool) -> io::Result<()> {
        let mut outcome = Ok(());
        for ruleset::Table { family, name, .. } in ruleset::own_tables()? {
            if is_leftover(family, &name)
                && let Err(error) = self.table_in(family, name.clone()).set(None)
            {
                let named = io::Error::new(error.kind(), format!("the nftables table {name}: {error}"));
                outcome = outcome.and(Err(named));
            }
        }
        outcome
    }

    /// Subscribes to the changes of the host's rules, including those of `iptables-nft`.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.0.changes.subscribe()
    }

    /// Subscribes to the repairs of any table, including those that fail. The table's next
    /// [receipt](ManagedTable::set) tells the result. It also reports the loss of a table that has a handle,
    /// but that this process has not written.
    pub(crate) fn repairs(&self) -> watch::Receiver<()> {
        self.0.shared.repairs.subscribe()
    }

    /// Returns the ruleset's generation ID, which changes whenever a rule does, or `None` without nftables.
    pub(crate) fn generation(&self) -> Option<u32> {
        let mut socket = lock(&self.0.socket);
        if socket.is_none() {
            *socket = open_socket().ok();
        }
        generation(socket.as_ref()?).ok()
    }

    /// Makes all changes spare the packets in this queue, for as long as it is open.
    pub(crate) fn protect(&self, queue: QueueState) {
        *lock(&self.0.shared.queue) = queue;
    }

    /// Makes the isolation tables use the `inherited` socket, or else a new one, and keeps it open for the
    /// next process. The kernel ties an owned table to a socket, so a flush skips the tables for as long as
    /// any process has it open.
    pub(crate) fn keep_socket(&self, inherited: Option<OwnedFd>) -> io::Result<()> {
        let socket = inherited.map(Socket::from).map_or_else(open_socket, Ok)?;
        // The previous process may have exited in the middle of a request.
        while socket.recv_from_full().is_ok() {}

        *lock(&self.0.shared.kept_socket) = Some(Arc::new(Mutex::new(socket)));
        Ok(())
    }

    /// Returns a copy of the [kept socket](Self::keep_socket), if there is one.
    pub(crate) fn kept_socket(&self) -> Option<OwnedFd> {
        let socket = lock(&self.0.shared.kept_socket).clone()?;
        lock(&socket).as_fd().try_clone_to_owned().ok()
    }

    /// Lets the kept socket close with the handles of its tables, so that another process can adopt them.
    pub(crate) fn release_socket(&self) {
        *lock(&self.0.shared.kept_socket) = None;
        SOCKETS_CHANGED.notify_one();
    }
}

impl Drop for Owner {
    /// The packet queue has closed by now, so the deletions that have waited for it can proceed.
    fn drop(&mut self) {
        lock(&self.slots).values().for_each(|slot| slot.finish_deletions());
    }
}

/// Passes the kernel's notifications on to the tables that they concern, and to the subscribers.
async fn dispatch(watch: RulesetWatch, slots: Slots, changes: watch::Sender<()>) {
    while let Some(notification) = watch.next().await {
        for (table, slot) in lock(&slots).iter() {
            if notification.may_concern(table) {
                slot.wake();
            }
        }
        if notification.is_relevant {
            changes.send_replace(());
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
#[path = "owner_tests.rs"]
mod tests;
