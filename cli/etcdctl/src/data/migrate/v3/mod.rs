//! The v3 part of `cli migrate`: watches the old store and replays each of its revisions in the new store,
//! which was restored from a backup of the old one. Keys therefore keep their revision numbers.
//!
//! | file | job |
//! |---|---|
//! | `revision` | builds the transaction that replays a revision, without I/O |
//! | `leases` | keeps each lease alive in the new store while it exists in the old one |
//! | `difference` | checks whether both stores have the same keys |
//! | `lag` | decides when to report the replication lag, without I/O |
//! | `store` | retries requests to one store, and adds advice to its errors |

mod difference;
mod distance;
mod leases;
mod revision;
mod store;

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use cli_common::output::name;
use etcd_proto::{
    etcdserverpb::{AuthUserListRequest, Compare, RangeRequest, TxnRequest, WatchCreateRequest},
    mvccpb::Event,
};
use futures_util::{FutureExt as _, future::join_all};
use prost::Message as _;
use store_client::{
    ClientError,
    v3::{Client, Code, Watch},
};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{
    SAME_CLUSTER, USERS_TIMEOUT,
    coordinator::{Coordinator, WARN_AFTER, say},
};
use crate::data::migrate::v3::store::{StoreAccess, empty_read, is_temporary};
use difference::difference;
use distance::Distance;
use leases::RenewedLeases;
use revision::{MigratedRevision, revisions, sent_together};

/// How often the leases and the new store's revision are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The interval between reports of the replication lag.
const REPORT_AGAIN: Duration = Duration::from_secs(5);
/// The number of watch events after which no more are added to a batch.
const MOST_TAKEN: usize = 1000;
/// The maximum number of transactions in flight. Sending one at a time would not keep up with a busy store.
/// They are sent in order, and nearly all of them arrive in order.
const AT_ONCE: usize = 30;
/// The revision of a store that has never been written to.
const FIRST: i64 = 1;
/// Selects all keys: it is the lowest possible key, and as a range end it means "no upper bound".
const ALL: [u8; 1] = [0];
const BEGIN_AGAIN: &str = "start again with a new backup: run `cli backup save` on the old store, `cli backup restore` on each new \
host, then this command, and start the new members last. To copy only v2 keys, use --only v2";

/// The connections to the old (source) and the new (destination) store.
struct Stores {
    old: StoreAccess,
    new: StoreAccess,
    /// A second client for the new store. Its short timeout makes it fail over to another member quickly.
    quick: StoreAccess,
}

/// How the two stores relate when the command starts.
pub(super) enum StartState {
    /// There is nothing to replay, because the old store has never had v3 keys.
    Unused,
    /// The new store matches the old store at some revision, from which the replay can start.
    Same(Box<Replayer>),
}

/// Replays the old store's revisions in the new one.
///
/// Concurrent futures renew leases, follow changes and check both stores. All of them must keep being polled,
/// because a suspended one could hold the lock on the authentication token that another one needs.
pub(super) struct Replayer {
    stores: Rc<Stores>,
    leases: RenewedLeases,
    /// The revision up to which both stores are equal.
    revision: Cell<i64>,
    /// A transaction condition that holds in the new store at `revision`, until another client writes there.
    /// Only the holder of this lock may write keys or revoke leases.
    last: Mutex<Option<Compare>>,
    /// The revision and the key of the last put.
    written: RefCell<Option<(i64, Vec<u8>)>>,
}

/// Verifies that the new store was restored from the old one, and prepares the replay. `quick` is a client
/// for the new store with a short timeout. `old` and `new` have timeouts that allow for large responses.
pub(super) async fn begin(old: Client, new: Client, quick: Client) -> Result<StartState> {
    let stores = Rc::new(Stores {
        old: StoreAccess::old(old),
        new: StoreAccess::new(new),
        quick: StoreAccess::new(quick),
    });
    let old = stores.old.state().await?;
    let new = stores.quick.state().await?;
    if old.cluster_id == new.cluster_id {
        bail!(SAME_CLUSTER);
    }
    if new.revision == FIRST && old.revision > FIRST {
        bail!(
            "the old store has v3 keys ({}), so the new one must start from a backup of it: run `cli backup save` on the old store, `cli \
             backup restore` on each new host, and then this command again. To copy only v2 keys, use --only v2",
            old.keys
        );
    }
    if old.revision == FIRST && new.revision > FIRST {
        return Ok(StartState::Unused);
    }
    let revision = new.revision;
    if revision > old.revision {
        return Err(other_history(&format!(
            "it is at revision {revision}, and the old one at {}",
            old.revision
        )));
    }
    let mut leases = RenewedLeases::new(Rc::clone(&stores));
    if revision > FIRST {
        leases.adopt_all().await?;
    }
    let found = tokio::select! {
        found = difference(&stores, revision) => found?,
        never = leases.keep() => match never {},
    };
    if let Some(key) = found {
        let key = String::from_utf8_lossy(&key);
        return Err(other_history(&format!("at revision {revision} they differ in the key {}", name(&key))));
    }
    if revision > FIRST {
        say(&format!("The new store has the v3 keys of the old one up to revision {revision}"))?;
    }
    let (revision, last, written) = (Cell::new(revision), Mutex::default(), RefCell::default());
    Ok(StartState::Same(Box::new(Replayer { stores, leases, revision, last, written })))
}

fn other_history(detail: &str) -> anyhow::Error {
    anyhow!(
        "the v3 keys of the new store do not come from a backup of the old one, or have changed since: {detail}. Stop the clients that \
         write to the new store, and {BEGIN_AGAIN}. Leases that expired in the new store change its keys too"
    )
}

fn written_by_others(now: i64, expected: i64) -> anyhow::Error {
    anyhow!(
        "another client writes to the new store: it is at revision {now} instead of {expected}. Stop that client, or remove \
         --mirror-overlay, and {BEGIN_AGAIN}"
    )
}

fn history_is_lost(revision: i64) -> anyhow::Error {
    anyhow!(
        "the old store has compacted the changes after revision {revision}, which the new one still needs. Before the next compaction, \
         {BEGIN_AGAIN}"
    )
}

impl Replayer {
    /// Replays each revision until the command ends. Returns the last one, or `None` if there are no keys.
    pub(super) async fn run(self, coordinator: &Coordinator) -> Result<Option<i64>> {
        tokio::select! {
            done = self.follow(coordinator) => done,
            failed = self.sync_leases() => match failed? {},
            failed = self.report() => match failed? {},
            never = self.leases.keep() => match never {},
        }
    }

    async fn follow(&self, coordinator: &Coordinator) -> Result<Option<i64>> {
        if has_users(&self.stores.old.client).await {
            say("Changes of v3 users and roles are not copied: make them in both stores from now on")?;
        }
        let mut watch = self.stores.old.client.watch(WatchCreateRequest {
            key: ALL.to_vec().into(),
            range_end: ALL.to_vec().into(),
            start_revision: self.revision.get() + 1,
            fragment: true,
            ..WatchCreateRequest::default()
        });
        let goal = self.stores.old.revision().await?;
        self.reach(&mut watch, goal).await?;
        coordinator.caught_up();
        loop {
            let events = tokio::select! {
                events = self.next(&mut watch) => events?,
                () = coordinator.v3_may_end() => break,
            };
            self.repeat_all(events).await?;
        }
        if let Some(error) = self.stores.old.outage().await {
            let revision = self.revision.get();
            return Err(self.stores.old.explain(error)).with_context(|| {
                format!(
                    "the new store has all v3 keys up to revision {revision}, but the old one no longer answers: later changes may be \
                     missing"
                )
            });
        }
        self.end(&mut watch, coordinator).await
    }

    /// Periodically mirrors the old store's lease grants and revocations, and checks that no other client
    /// writes to the new store. Does nothing while the old store has no v3 keys.
    async fn sync_leases(&self) -> Result<Infallible> {
        loop {
            sleep(CHECK_INTERVAL).await;
            if self.revision.get() > FIRST {
                // List the leases before taking the lock, because the old store may be slow.
                let living = self.leases.living().await?;
                let _turn = self.last.lock().await;
                self.leases.follow(living).await?;
                self.check_alone().await?;
            }
        }
    }

    /// Checks that no other client has written to the new store.
    async fn check_alone(&self) -> Result<()> {
        let (now, expected) = (self.stores.quick.revision().await?, self.revision.get());
        if now == expected { Ok(()) } else { Err(written_by_others(now, expected)) }
    }

    /// Periodically prints the replication lag while the new store is behind.
    async fn report(&self) -> Result<Infallible> {
        let mut distance = Distance::default();
        loop {
            sleep(REPORT_AGAIN).await;
            let goal = self.stores.old.revision().await?;
            if let Some(line) = distance.update(self.revision.get(), goal) {
                say(&line)?;
            }
        }
    }

    /// Replays revisions until at least `goal`.
    async fn reach(&self, watch: &mut Watch, goal: i64) -> Result<()> {
        while self.revision.get() < goal {
            let events = self.next(watch).await?;
            self.repeat_all(events).await?;
        }
        Ok(())
    }

    /// Waits for the next changes of the old store, and adds all others that have already arrived. A watch that has caught up reports one
    /// revision at a time, which would be too slow to replay.
    async fn next(&self, watch: &mut Watch) -> Result<Vec<Event>> {
        let mut events = self.next_told(watch).await?;
        while events.len() < MOST_TAKEN
            && let Some(more) = self.next_told(watch).now_or_never()
        {
            events.append(&mut more?);
        }
        Ok(events)
    }

    /// Returns the events of the next watch response, retrying on temporary errors.
    async fn next_told(&self, watch: &mut Watch) -> Result<Vec<Event>> {
        loop {
            match watch.next().await {
                Ok(told) => {
                    self.stores.old.note_answer();
                    return Ok(told.events);
                }
                Err(error) if is_temporary(&error) => self.stores.old.wait(&error).await,
                Err(error) if error.is_compacted() => {
                    return Err(history_is_lost(self.revision.get()));
                }
                Err(error) => return Err(self.stores.old.explain(error)),
            }
        }
    }

    async fn repeat_all(&self, events: Vec<Event>) -> Result<()> {
        let revisions = revisions(events);
        let mut rest = revisions.as_slice();
        while !rest.is_empty() {
            let (together, later) = rest.split_at(sent_together(rest));
            self.repeat(together).await?;
            rest = later;
        }
        Ok(())
    }

    /// Replays a batch of revisions that may be in flight concurrently.
    async fn repeat(&self, revisions: &[MigratedRevision]) -> Result<()> {
        let Some(first) = revisions.first() else { return Ok(()) };
        let mut last = self.last.lock().await;
        for (revision, expected) in revisions.iter().zip(self.revision.get() + 1..) {
            if revision.number != expected {
                return Err(history_is_lost(expected - 1));
            }
            if let Some(key) = revision.key_changed_twice() {
                let key = String::from_utf8_lossy(key);
                bail!(
                    "revision {expected} of the old store changes the key {} twice, which cannot be copied: {BEGIN_AGAIN}",
                    name(&key)
                );
            }
        }
        self.leases.need(revisions.iter().flat_map(MigratedRevision::leases).collect()).await?;
        let mut present = match first.range_of_many() {
            Some((key, end)) => self.stores.new.keys(key, end).await?,
            None => Vec::new(),
        };
        let mut requests = Vec::with_capacity(revisions.len());
        for revision in revisions {
            if let Some(key) = revision.written() {
                self.written.replace(Some((revision.number, key.to_vec())));
            }
            requests.push((revision, revision.request(last.as_ref(), &present)));
            *last = revision.applied_condition();
            present.clear();
        }
        let mut rest = requests.as_slice();
        while !rest.is_empty() {
            let count = self.send(rest).await?;
            if count == 0 {
                return Err(written_by_others(self.stores.quick.revision().await?, self.revision.get()));
            }
            rest = &rest[count..];
        }
        Ok(())
    }

    /// Sends transactions concurrently, in order, and returns how many were applied. A transaction that
    /// overtakes its predecessor fails its condition, and so do all later ones.
    async fn send(&self, requests: &[(&MigratedRevision, TxnRequest)]) -> Result<usize> {
        let sent = requests.iter().take(AT_ONCE).map(|(revision, request)| self.carry_out(revision, request));
        // A server may process the newest of several simultaneous requests first, so send a dummy read last.
        let (answers, _) = tokio::join!(join_all(sent), self.stores.quick.client.range(at_this_member()));
        let answers: Vec<bool> = answers.into_iter().collect::<Result<_>>()?;
        let count = answers.iter().take_while(|is_done| **is_done).count();
        self.revision.set(self.revision.get() + i64::try_from(count)?);
        Ok(count)
    }

    /// Sends one transaction, retrying until the store responds. Earlier ones may still be in flight. Returns
    /// `false` if it arrived before its predecessor and was not applied.
    async fn carry_out(&self, revision: &MigratedRevision, request: &TxnRequest) -> Result<bool> {
        let (number, new) = (revision.number, &self.stores.quick);
        let mut is_in_doubt = false;
        loop {
            match new.client.txn(request.clone()).await {
                Ok(answer) => {
                    new.note_answer();
                    let now = answer.header.map_or(0, |header| header.revision);
                    if answer.succeeded {
                        return if now == number { Ok(true) } else { Err(written_by_others(now, number)) };
                    }
                    if now < number - 1 {
                        return Ok(false);
                    }
                    // An earlier attempt, whose response was lost, may have been applied.
                    let is_done = is_in_doubt && now >= number;
                    return if is_done { Ok(true) } else { Err(written_by_others(now, number - 1)) };
                }
                Err(error) if error.is_lease_not_found() => {
                    self.leases.grant_again(revision.leases()).await?;
                }
                Err(error) if is_temporary(&error) => {
                    is_in_doubt = true;
                    new.wait(&error).await;
                    // If another client created this revision instead, the next transaction's condition
                    // fails.
                    if new.revision().await? >= number {
                        return Ok(true);
                    }
                }
                Err(error) => return Err(refused(new, error, number, request.encoded_len())),
            }
        }
    }

    /// Copies the last revisions, and checks that all clients have stopped writing. A deletion by an expired lease does not count as a
    /// client's write.
    async fn end(&self, watch: &mut Watch, coordinator: &Coordinator) -> Result<Option<i64>> {
        let mut goal = self.stores.old.revision().await?;
        let mut patience = None;
        while goal > FIRST {
            let asked = Instant::now();
            self.reach(watch, goal).await?;
            self.check_equal().await?;
            let until = *patience.get_or_insert_with(|| Instant::now() + WARN_AFTER);
            sleep_until(asked + coordinator.quiet_time()).await;
            let now = self.stores.old.revision().await?;
            self.reach(watch, now).await?;
            let written = self.written.borrow();
            let Some((_, key)) = written.as_ref().filter(|(revision, _)| *revision > goal) else { break };
            if Instant::now() >= until {
                coordinator.report_writer(&String::from_utf8_lossy(key))?;
                patience = None;
            }
            goal = now;
        }
        if goal > FIRST {
            let _turn = self.last.lock().await;
            self.leases.end().await?;
        }
        Ok((goal > FIRST).then(|| self.revision.get()))
    }

    /// Checks that both stores have the same keys, and that no other client has written to the new one.
    async fn check_equal(&self) -> Result<()> {
        let _turn = self.last.lock().await;
        self.check_alone().await?;
        if let Some(key) = difference(&self.stores, self.revision.get()).await? {
            let (key, revision) = (String::from_utf8_lossy(&key), self.revision.get());
            bail!("the stores differ in the key {} at revision {revision}: {BEGIN_AGAIN}", name(&key));
        }
        Ok(())
    }
}

/// Builds the error for a revision that the new store rejected, including the suggested fix.
fn refused(new: &StoreAccess, error: ClientError, number: i64, bytes: usize) -> anyhow::Error {
    let text = error.to_string();
    let cure = if text.contains("too large") || text.contains("larger than max") {
        format!(
            "start its members with --max-request-bytes={}, and run this command again",
            bytes + bytes / 8
        )
    } else if text.contains("too many operations") {
        "start its members with --max-txn-ops=128 or more, and run this command again".to_owned()
    } else {
        return new.explain(error);
    };
    anyhow::Error::new(error)
        .context(format!("the new store refused revision {number} of the old one ({bytes} bytes): {cure}"))
}

/// Returns an empty serializable read, which any member can serve immediately.
fn at_this_member() -> RangeRequest {
    RangeRequest { serializable: true, ..empty_read() }
}

/// Returns whether a store has ever had v3 keys.
pub(super) async fn has_keys(store: &Client) -> Result<bool, ClientError> {
    Ok(store.range(at_this_member()).await?.header.is_some_and(|header| header.revision > FIRST))
}

/// Returns whether a store appears to have users. Being denied the user list counts as having them.
async fn has_users(store: &Client) -> bool {
    match timeout(USERS_TIMEOUT, store.user_list(AuthUserListRequest {})).await {
        Ok(Ok(answer)) => !answer.users.is_empty(),
        Ok(Err(error)) => error.rpc_code() == Some(Code::PermissionDenied),
        Err(_) => false,
    }
}
