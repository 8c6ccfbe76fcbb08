//! The main loop: renews the lease, follows the other hosts' leases, and repairs the devices. One task owns the lease,
//! the tables of leases and the data paths, so nothing is locked.

#![expect(clippy::disallowed_methods, reason = "a shell: it reads the clock")]

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use sd_notify::NotifyState;
use tokio::sync::{mpsc, watch};
use tracing::{info, warn};

use super::DaemonError;
use super::saved_subnet::Saver;
use super::stack::{PeerChange, RECONCILE_RETRY, Stack};
use super::upkeep::Upkeep;
use crate::lease::events::{InvalidKey, LeaseEvent};
use crate::lease::{Loss, Seen};
use crate::registry::Update;
use crate::service_manager::tell;
use crate::wire::lease::{Lease, LeaseName};

/// Delay after a change to the device, so that changes that follow each other are repaired together.
const CHANGE_DELAY: Duration = Duration::from_millis(100);
/// How long readiness waits for the first listing of the leases. After that containers may start even if the store has
/// stopped answering.
const READY_TIMEOUT: Duration = Duration::from_secs(5);

/// Everything the main loop owns.
pub(super) struct MainLoop {
    pub(super) upkeep: Upkeep,
    /// The name of our lease.
    pub(super) own: LeaseName,
    /// One for each address family of the overlay.
    pub(super) stacks: Vec<Stack>,
    pub(super) updates: mpsc::Receiver<Update>,
    pub(super) ready: watch::Sender<bool>,
    /// Notified when another program changes one of our devices.
    pub(super) device_changes: mpsc::Receiver<()>,
    /// Keeps the lease over a reboot.
    pub(super) saver: Saver,
    /// Whether the leases have been listed. Until then the kernel keeps the entries of an earlier run.
    pub(super) is_listed: bool,
}

fn earlier(one: Option<tokio::time::Instant>, other: tokio::time::Instant) -> tokio::time::Instant {
    one.map_or(other, |one| one.min(other))
}

impl MainLoop {
    /// Runs until the lease is lost or the host's address has changed; returns why.
    pub(super) async fn run(mut self) -> DaemonError {
        let mut reconcile = tokio::time::Instant::now() + RECONCILE_RETRY;
        let mut announced = false;
        let announce_by = tokio::time::Instant::now() + READY_TIMEOUT;
        loop {
            self.saver.save(self.upkeep.keeper.held());
            if let Some(loss) = self.upkeep.keeper.lost() {
                if let Loss::Twin { left, .. } = loss {
                    // If that fails it runs out.
                    let _ = tokio::time::timeout(RECONCILE_RETRY, self.upkeep.perform(left)).await;
                }
                return loss.clone().into();
            }
            tokio::select! {
                update = self.updates.recv() => {
                    // The watch task has ended, which it does not do while this loop runs; the periodic comparison goes
                    // on.
                    let Some(update) = update else { tokio::time::sleep(RECONCILE_RETRY).await; continue };
                    self.handle(update);
                    while let Ok(update) = self.updates.try_recv() {
                        self.handle(update);
                    }
                    // After the lease is lost nothing is changed any more; forwarding goes on, as with flannel.
                    if self.upkeep.keeper.lost().is_some() {
                        continue;
                    }
                    // A change of somebody else's is known, but not repaired yet.
                    let is_due = reconcile <= tokio::time::Instant::now() + CHANGE_DELAY;
                    let is_unchanged = self.is_listed && !is_due && self.device_changes.is_empty();
                    match self.follow_leases(is_unchanged, !announced).await {
                        // Events do not put off the next comparison with the kernel.
                        Ok(next) => reconcile = next.map_or(reconcile, |next| next.min(reconcile)),
                        Err(error) => return error,
                    }
                }
                outcome = self.upkeep.step() => {
                    if let Err(error) = outcome {
                        return error.into();
                    }
                }
                Some(()) = self.device_changes.recv() => {
                    for stack in &mut self.stacks {
                        stack.surroundings.have_changed();
                    }
                    reconcile = reconcile.min(tokio::time::Instant::now() + CHANGE_DELAY);
                }
                () = tokio::time::sleep_until(reconcile) => {
                    reconcile = match self.compare().await {
                        Ok(next) => next,
                        Err(error) => return error,
                    };
                }
                () = tokio::time::sleep_until(announce_by), if !announced => {}
            }
            if !announced && (self.is_listed || tokio::time::Instant::now() >= announce_by) {
                announced = true;
                let peers = self.stacks.iter().map(|stack| stack.peers().len()).max().unwrap_or_default();
                info!(subnet = %self.own.subnet, peers, "ready");
                if let Err(error) = tell(&[NotifyState::Ready], &[]) {
                    warn!("NOTIFY_SOCKET: {error}");
                }
            }
        }
    }

    /// Programs what has become of the leases, or everything if that `is_first`. Nothing else may have changed if it `is_unchanged`. Returns
    /// when to compare everything, if that is known anew.
    async fn follow_leases(
        &mut self,
        is_unchanged: bool,
        is_first: bool,
    ) -> Result<Option<tokio::time::Instant>, DaemonError> {
        let mut next = None;
        for stack in &mut self.stacks {
            let change = stack.refresh();
            // The second may share a device with the first.
            if change == PeerChange::None && !is_first && next.is_none() {
                continue;
            }
            self.upkeep.keeper.handle_skipped(stack.skipped());
            let soon = if is_unchanged && stack.surroundings.were_good_just_now() {
                stack.program(&mut self.upkeep, true, change).await
            } else {
                let change = if is_unchanged { change } else { PeerChange::Other };
                stack.sync(&mut self.upkeep, self.is_listed, change).await?
            };
            next = Some(earlier(next, soon));
        }
        if next.is_some() {
            self.tell_whether_ready();
        }
        Ok(next)
    }

    /// Compares everything with what should be there; returns when to do so again.
    async fn compare(&mut self) -> Result<tokio::time::Instant, DaemonError> {
        let mut next = None;
        for stack in &mut self.stacks {
            let registry = self.upkeep.registry.clone();
            let store = stack.surroundings.follow_store(&registry, stack.peers());
            if let Some(Err(moved)) = self.upkeep.during(store).await {
                return Err(moved);
            }
            let soon = stack.sync(&mut self.upkeep, self.is_listed, PeerChange::Other).await?;
            next = Some(earlier(next, soon));
        }
        self.tell_whether_ready();
        Ok(next.unwrap_or_else(|| tokio::time::Instant::now() + RECONCILE_RETRY))
    }

    fn tell_whether_ready(&self) {
        self.ready.send_replace(self.stacks.iter().all(|stack| stack.is_ready));
    }

    /// Updates the tables of leases, and passes what concerns our own lease to the keeper.
    fn handle(&mut self, update: Update) {
        let now = Instant::now();
        let (own, keeper) = (self.own.clone(), &mut self.upkeep.keeper);
        match update {
            Update::All(listing) => {
                let held = keeper.held().map(|held| held.modified_index);
                keeper.handle_seen(Seen::Listed { index: listing.index }, now);
                // What is there instead of a lease does not end the one before.
                let spoilt = listing.invalid.iter().filter_map(|invalid| invalid.name.clone());
                let listed: BTreeSet<LeaseName> =
                    listing.leases.iter().map(Lease::name).chain(spoilt).collect();
                // A store that was wiped has nobody's lease. The keeper reads our key and finds it gone; until then, and after,
                // forwarding goes on.
                let is_wiped = held.is_some_and(|held| listing.index < held) && !listed.contains(&own);
                if !is_wiped {
                    self.stacks.iter_mut().for_each(|stack| stack.retain(&listed));
                }
                let invalid = listing.invalid.into_iter().find(|o| o.name.as_ref() == Some(&own));
                let seen = match (listing.leases.iter().find(|l| l.name() == own), invalid) {
                    (Some(lease), _) => Seen::Put(lease.clone()),
                    (None, Some(InvalidKey { index, why, .. })) => Seen::Unreadable { index, why },
                    (None, None) => Seen::Gone { index: listing.index },
                };
                keeper.handle_seen(seen, now);
                for lease in listing.leases {
                    keeper.handle_other(&lease);
                    self.stacks.iter_mut().for_each(|stack| stack.take(&lease));
                }
                self.is_listed = true;
            }
            Update::One(event, index) => match event {
                LeaseEvent::Put(lease) => {
                    if lease.name() == own {
                        keeper.handle_seen(Seen::Put(lease.clone()), now);
                    }
                    keeper.handle_other(&lease);
                    self.stacks.iter_mut().for_each(|stack| stack.take(&lease));
                }
                LeaseEvent::Gone(name) => {
                    if name == own {
                        keeper.handle_seen(Seen::Gone { index }, now);
                    }
                    self.stacks.iter_mut().for_each(|stack| stack.remove(&name));
                }
                LeaseEvent::Invalid(InvalidKey { name, index, why, .. }) => {
                    if name == Some(own) {
                        keeper.handle_seen(Seen::Unreadable { index, why }, now);
                    }
                }
                LeaseEvent::AllGone => {
                    keeper.handle_seen(Seen::Gone { index }, now);
                    self.stacks.iter_mut().for_each(|stack| stack.retain(&BTreeSet::new()));
                }
                LeaseEvent::Unrelated => {}
            },
        }
    }
}
