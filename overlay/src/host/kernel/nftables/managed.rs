//! Keeps one table in the kernel equal to a [`Layout`], on behalf of the [owner](super::owner).
//!
//! When any base chain is deleted, the kernel drops all packets that wait in a
//! [netfilter queue](crate::host::kernel::packet_queue). So every change has two steps. The rules change at
//! once and in place, which leaves unwanted base chains empty and without effect. Whatever needs a deletion
//! follows when no packet waits: the removal of those chains or of the table, and a change of its owner.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use netlink_sys::Socket;
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use tracing::debug;

use super::contents::{self, Contents};
use super::layout::Layout;
use super::table::{NetlinkTable, TableChange};
use super::{ISOLATION, means_no_nftables};
use crate::host::kernel::packet_queue::QueueState;
use crate::host::system::mutex::lock;

/// How often a pending deletion checks whether the queue has run empty.
const DRAIN_INTERVAL: Duration = Duration::from_millis(50);
/// After a verification, a table's task rests three times as long, within these bounds. A longer rest would
/// leave containers open after a flush.
const MIN_REST: Duration = Duration::from_millis(10);
const MAX_REST: Duration = Duration::from_millis(200);

/// The receipt of a write: when a caller has it, the kernel has the desired rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Unchanged,
    Written,
    /// Since the last receipt, the rules were rewritten because another program had changed or removed them.
    Repaired,
}

/// The state that all tables of the owner share.
#[derive(Default)]
pub(super) struct Shared {
    pub(super) queue: Mutex<QueueState>,
    pub(super) kept_socket: Mutex<Option<Arc<Mutex<Socket>>>>,
    pub(super) repairs: watch::Sender<()>,
    /// The first and the last generation ID of the latest period in which only this process has written.
    own_period: Mutex<[u32; 2]>,
}

impl Shared {
    fn has_waiting_packets(&self) -> bool {
        lock(&self.queue).has_waiting_packets()
    }

    fn commit(&self, table: &NetlinkTable, changes: &[TableChange<'_>]) -> io::Result<()> {
        let before = table.generation()?;
        let after = before.wrapping_add(table.change(changes)?);
        if table.generation().is_ok_and(|generation| generation == after) {
            let mut period = lock(&self.own_period);
            *period = [if period[1] == before { period[0] } else { before }, after];
        }
        Ok(())
    }

    /// Returns whether no other process has changed the ruleset between these generations.
    fn is_undisturbed(&self, since: u32, now: u32) -> bool {
        let [first, last] = *lock(&self.own_period);
        since == now || (now == last && last.wrapping_sub(since) <= last.wrapping_sub(first))
    }
}

/// A handle to a table. The owner repairs the table for as long as it has a handle. After the last one, the
/// table stays as it is, and the next write replaces its contents. All methods but [`Self::apply`] may block.
pub(crate) struct ManagedTable(Arc<Slot>);

impl ManagedTable {
    pub(super) fn new(slot: &Arc<Slot>) -> Self {
        slot.handles.fetch_add(1, Ordering::SeqCst);
        Self(Arc::clone(slot))
    }

    /// Makes the table equal to `layout`, or removes it. Only the difference from the last layout is written,
    /// unless another program has changed the table.
    ///
    /// # Errors
    /// Fails if the kernel refuses the layout. The table is then not repaired until the next call.
    pub(crate) fn set(&self, layout: Option<Layout>) -> io::Result<Outcome> {
        let mut state = lock(&self.0.state);
        let outcome = match layout {
            Some(layout) => state.set(layout),
            None => state.remove(),
        };
        if state.deletion.is_some() {
            self.0.wake();
        }
        outcome
    }

    /// Like [`Self::set`], for asynchronous code. It wakes no other thread if there is nothing to do.
    pub(crate) async fn apply(&self, layout: Option<Layout>) -> io::Result<Outcome> {
        if self.0.state.try_lock().is_ok_and(|mut state| state.is_known_to_be(layout.as_ref())) {
            return Ok(Outcome::Unchanged);
        }
        let table = Self::new(&self.0);
        spawn_blocking(move || table.set(layout)).await?
    }

    /// Adds the elements of the sets in `additions` to the table, which an earlier process may have written.
    /// In a set with timeouts, they replace all others.
    pub(crate) fn extend(&self, additions: Layout) -> io::Result<()> {
        let mut state = lock(&self.0.state);
        let table = state.open()?;
        state.shared.commit(&table, &additions.additions())?;
        if let Some(written) = &mut state.written {
            written.layout.merge(additions);
        }
        Ok(())
    }

    /// Returns whether the kernel has the last layout, and has had it since the last receipt.
    pub(crate) fn is_intact(&self) -> bool {
        let mut state = lock(&self.0.state);
        !state.was_repaired && state.verify()
    }

    pub(crate) fn is_written(&self) -> bool {
        lock(&self.0.state).written.is_some()
    }

    /// Returns the kernel's table, for queries.
    pub(crate) fn read(&self) -> io::Result<NetlinkTable> {
        lock(&self.0.state).open()
    }

    /// Returns whether the table exists or could not be queried.
    pub(crate) fn may_exist(&self) -> bool {
        self.read().map_or_else(|error| !means_no_nftables(&error), |table| table.may_exist())
    }

    /// Sets whether this process [owns](TableChange::CreateOwned) the table. An orphaned table is adopted at
    /// once. Any other change follows the next write.
    pub(crate) fn set_owned(&self, is_owned: bool) {
        let mut state = lock(&self.0.state);
        if std::mem::replace(&mut state.is_owned, is_owned) == is_owned {
            return;
        }
        state.deletion.get_or_insert(Deletion::Leftovers);
        if is_owned
            && let Ok(table) = state.open()
            && matches!(table.is_active(), Ok(Some(true)))
        {
            // This fails for a table that has never had an owner.
            state.shared.commit(&table, &[TableChange::CreateOwned]).ok();
        }
    }

    /// Sets whether the table may be another overlayd's. Only [`Self::set`] repairs such a table, because two
    /// owners would overwrite each other forever.
    pub(crate) fn set_contested(&self, is_contested: bool) {
        self.0.is_contested.store(is_contested, Ordering::SeqCst);
    }
}

impl Drop for ManagedTable {
    fn drop(&mut self) {
        let Slot { handles, state, .. } = &*self.0;
        if handles.fetch_sub(1, Ordering::SeqCst) == 1 {
            let mut state = lock(state);
            if handles.load(Ordering::SeqCst) == 0 {
                state.release();
            }
        }
    }
}

/// A table as the owner keeps it, with or without handles.
pub(super) struct Slot {
    state: Mutex<State>,
    shared: Arc<Shared>,
    handles: AtomicUsize,
    is_contested: AtomicBool,
    wake: Notify,
}

impl Slot {
    pub(super) fn new(shared: Arc<Shared>, family: u8, name: String) -> Self {
        let state = Mutex::new(State { shared: Arc::clone(&shared), family, name, ..State::default() });
        Self { state, shared, handles: 0.into(), is_contested: false.into(), wake: Notify::new() }
    }

    pub(super) fn wake(&self) {
        self.wake.notify_one();
    }

    /// Repairs the table whenever it is woken, and completes the deletions that wait for the queue.
    pub(super) async fn maintain(self: Arc<Self>) {
        let mut has_deletion = false;
        loop {
            let drained = async {
                while self.shared.has_waiting_packets() {
                    sleep(DRAIN_INTERVAL).await;
                }
            };
            tokio::select! {
                () = self.wake.notified() => {}
                () = drained, if has_deletion => {}
            }

            let begin = Instant::now();
            let slot = Arc::clone(&self);
            has_deletion = spawn_blocking(move || slot.attend()).await.unwrap_or(false);
            sleep((begin.elapsed() * 3).clamp(MIN_REST, MAX_REST)).await;
        }
    }

    /// Returns whether a deletion still waits for the queue.
    fn attend(&self) -> bool {
        let mut state = lock(&self.state);
        if !self.is_contested.load(Ordering::SeqCst) {
            state.repair();
        }
        // The holder of a handle may rely on the table of an earlier process, which nobody can repair.
        let is_relied_on = state.written.is_none() && self.handles.load(Ordering::SeqCst) > 0;
        if is_relied_on && state.open().is_ok_and(|table| !table.may_exist()) {
            self.shared.repairs.send_replace(());
        }
        state.try_deletion();
        state.deletion.is_some()
    }

    pub(super) fn finish_deletions(&self) {
        lock(&self.state).try_deletion();
    }
}

#[derive(Default)]
struct State {
    shared: Arc<Shared>,
    family: u8,
    name: String,
    /// The socket stays open, because closing it blocks on the kernel's clean-up.
    table: Option<NetlinkTable>,
    /// `None` before the first write, and after a failure or a removal.
    written: Option<Written>,
    is_owned: bool,
    /// Whether the next receipt is [`Outcome::Repaired`].
    was_repaired: bool,
    deletion: Option<Deletion>,
}

struct Written {
    layout: Layout,
    /// The rules as the kernel listed them after the write. See [`contents::rule_code`].
    code: Option<Vec<Vec<u8>>>,
    /// The generation ID at which the table was last known to be correct.
    verified: u32,
}

/// A change that waits for an empty packet queue.
#[derive(Clone, Copy)]
enum Deletion {
    Table,
    /// The base chains that the layout lacks, or the table if it must be recreated for another owner.
    Leftovers,
}

impl State {
    fn open(&mut self) -> io::Result<NetlinkTable> {
        if let Some(table) = &self.table {
            return Ok(table.clone());
        }
        let table = match self.kept_socket() {
            Some(socket) => NetlinkTable::with_kept_socket(socket, self.family, self.name.clone()),
            None => NetlinkTable::open_in_family(self.family, self.name.clone())?,
        };
        Ok(self.table.insert(table).clone())
    }

    fn kept_socket(&self) -> Option<Arc<Mutex<Socket>>> {
        if self.name.starts_with(ISOLATION) { lock(&self.shared.kept_socket).clone() } else { None }
    }

    /// Returns whether there is nothing to write or to report, as far as the kernel can tell without a dump.
    fn is_known_to_be(&mut self, layout: Option<&Layout>) -> bool {
        let Ok(table) = self.open() else { return false };
        match (layout, &self.written) {
            (None, None) => !table.may_exist(),
            (Some(layout), Some(written)) if written.layout == *layout && !self.was_repaired => {
                table.generation().is_ok_and(|now| self.shared.is_undisturbed(written.verified, now))
            }
            _ => false,
        }
    }

    /// Returns whether the kernel has the last layout. Reads the table back only if another process has
    /// changed the ruleset.
    fn verify(&mut self) -> bool {
        let (Some(table), Some(written)) = (&self.table, &mut self.written) else { return false };
        let Ok(now) = table.generation() else { return false };

        // Try twice, because a dump may skip elements while the kernel resizes a set.
        let matches = |_| contents::matches(table, &written.layout, written.code.as_deref()).unwrap_or(false);
        let is_intact = self.shared.is_undisturbed(written.verified, now) || (0..2).any(matches);
        if is_intact {
            written.verified = now;
        }
        is_intact
    }

    fn take_if_damaged(&mut self) -> Option<Layout> {
        let written = if self.verify() { None } else { self.written.take() }?;
        self.was_repaired = true;
        Some(written.layout)
    }

    fn repair(&mut self) {
        let Some(layout) = self.take_if_damaged() else { return };
        if let Err(error) = self.replace(layout) {
            debug!("cannot repair the nftables table {}: {error}", self.name);
        }
        self.shared.repairs.send_replace(());
    }

    fn set(&mut self, layout: Layout) -> io::Result<Outcome> {
        self.take_if_damaged();
        let is_new = self.written.as_ref().is_none_or(|written| written.layout != layout);
        if is_new {
            match self.written.take() {
                Some(old) if self.update(&old.layout, &layout) => {
                    let code = if layout.has_rules_of(&old.layout) { old.code } else { self.code(&layout) };
                    self.written = Some(Written { layout, code, verified: old.verified });
                }
                _ => self.replace(layout)?,
            }
        }
        self.try_deletion();

        let unrepaired = if is_new { Outcome::Written } else { Outcome::Unchanged };
        Ok(if std::mem::take(&mut self.was_repaired) { Outcome::Repaired } else { unrepaired })
    }

    fn code(&self, layout: &Layout) -> Option<Vec<Vec<u8>>> {
        contents::rule_code(self.table.as_ref()?, layout)
    }

    /// Writes the difference between two layouts, and returns whether that has worked.
    fn update(&mut self, old: &Layout, new: &Layout) -> bool {
        if old.base_chains().any(|(name, _)| !new.has_chain(name)) {
            self.deletion = Some(Deletion::Leftovers);
        }
        let Some(table) = &self.table else { return false };
        new.can_follow(old) && self.shared.commit(table, &new.changes_since(old)).is_ok()
    }

    /// Replaces whatever the table contains.
    fn replace(&mut self, layout: Layout) -> io::Result<()> {
        let table = self.open()?;
        let verified = table.generation()?;
        match self.replace_in_place(&table, &layout) {
            Ok(true) => {}
            Err(error) if self.shared.has_waiting_packets() => return Err(error),
            Ok(false) | Err(_) => {
                self.shared.commit(&table, &layout.recreation(self.is_owned))?;
                self.deletion = None;
            }
        }
        self.written = Some(Written { code: self.code(&layout), layout, verified });
        Ok(())
    }

    /// Replaces everything but the base chains, so that each packet meets either the old or the new rules.
    /// Returns false if the table is missing, or can get its new owner at once.
    fn replace_in_place(&mut self, table: &NetlinkTable, layout: &Layout) -> io::Result<bool> {
        let Some(mut contents) = Contents::read(table)? else { return Ok(false) };
        let keeps_owner = contents.has_owner(self.is_owned);
        if !keeps_owner && !self.shared.has_waiting_packets() {
            return Ok(false);
        }

        // A chain's name is free only after the transaction that renames it.
        let renamings = contents.rename_unsuitable_chains(layout);
        if !renamings.is_empty() {
            self.shared.commit(table, &renamings)?;
        }
        let kept = contents.kept_for(layout);
        self.shared.commit(table, &[contents.clearing(), layout.changes_since(&kept)].concat())?;

        let is_tidy = keeps_owner && contents.deletion_of_unused_chains(layout).is_empty();
        self.deletion = if is_tidy { None } else { Some(Deletion::Leftovers) };
        Ok(true)
    }

    fn remove(&mut self) -> io::Result<Outcome> {
        (self.written, self.deletion, self.was_repaired) = (None, None, false);
        let table = match self.open() {
            Err(error) if means_no_nftables(&error) => return Ok(Outcome::Unchanged),
            table => table?,
        };
        if !table.may_exist() {
            return Ok(Outcome::Unchanged);
        }

        self.deletion = Some(Deletion::Table);
        self.delete_unless_packets_wait()?;
        if self.deletion.is_some()
            && let Some(contents) = Contents::read(&table)?
        {
            self.shared.commit(&table, &contents.clearing())?;
        }
        Ok(Outcome::Written)
    }

    /// A failure leaves only empty chains, or the right rules with the wrong owner.
    fn try_deletion(&mut self) {
        if let Err(error) = self.delete_unless_packets_wait() {
            debug!("cannot delete the leftovers of the nftables table {}: {error}", self.name);
        }
    }

    fn delete_unless_packets_wait(&mut self) -> io::Result<()> {
        let Some(deletion) = self.deletion.take_if(|_| !self.shared.has_waiting_packets()) else {
            return Ok(());
        };
        let table = self.open()?;
        let contents;
        let changes = match (deletion, &self.written) {
            // With the creation first, the transaction also succeeds if there is no table.
            (Deletion::Table, _) => vec![TableChange::Create, TableChange::Delete],
            (Deletion::Leftovers, Some(Written { layout, .. })) => {
                contents = Contents::read(&table)?;
                match &contents {
                    Some(found) if found.has_owner(self.is_owned) => found.deletion_of_unused_chains(layout),
                    Some(_) => layout.recreation(self.is_owned),
                    None => Vec::new(),
                }
            }
            (Deletion::Leftovers, None) => return Ok(()),
        };

        // The kernel cannot make the deletion conditional, so ask again at the last moment.
        if self.shared.has_waiting_packets() {
            self.deletion = Some(deletion);
            return Ok(());
        }
        if changes.is_empty() { Ok(()) } else { self.shared.commit(&table, &changes) }
    }

    /// Stops repairing the table, and lets another process become its owner.
    fn release(&mut self) {
        let written = self.written.take();
        let is_owned = std::mem::take(&mut self.is_owned);
        self.was_repaired = false;
        let Some(table) = self.table.take_if(|table| is_owned || table.has_kept_socket) else { return };

        // `nft` before 1.1 cannot load its own listing of an orphaned table, so leave an ordinary one. No
        // packet is spared here, because the queue closes together with the owned tables.
        if let Some(written) = written
            && !table.has_kept_socket
        {
            self.shared.commit(&table, &written.layout.recreation(false)).ok();
        }
    }
}
