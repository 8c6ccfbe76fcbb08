//! Performs the requests of the v2 part of `cli migrate`: the initial copy, the replay of each change, and
//! periodic full comparisons of both stores. The `plan` module decides what to write to the new store.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, bail};
use cli_common::shortfall::Shortfall;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use store_client::{Client, ClientError, DeleteOptions, GetOptions, Node, PutOptions, Response};
use tokio::time::Instant;

use super::plan::{CopyStep, KeyStats, is_removal, newest, plan};
use super::prefixes::{KeyScope, Prefixes};
use crate::data::migrate::{SAME_CLUSTER, coordinator::print_line};

/// The interval between full comparisons, which are needed because watches do not report TTL refreshes.
const CHECK_INTERVAL: Duration = Duration::from_secs(20);
/// The interval at which the watch is restarted. A watch reports a change to a hidden key only if the change
/// happened before the watch started.
const WATCH_RESTART_INTERVAL: Duration = Duration::from_secs(2);
/// How many past changes a store keeps.
const HISTORY: u64 = 1000;
/// How many past changes one task requests.
const CHANGES_PER_TASK: u64 = 32;
/// The timeout for a watch of a past change. If there is no such change, the store never answers.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of concurrent requests.
const MAX_CONCURRENCY: usize = 64;
/// A scratch key that is written repeatedly to raise the new store's index.
const COUNTER: &str = "/_cli-migrate";
/// The resume marker: a key in the new store that records which prefixes are being copied from which cluster.
/// It is removed when the migration completes.
const MARKER: &str = "/_cli-migrate-begun";
/// How long the marker outlives an interrupted command. After that the new store may be in use.
const MARKER_TTL_S: u64 = 3600;

/// Copies v2 keys from the old store to the new one.
pub(super) struct Copier {
    old: Client,
    new: Client,
    prefixes: Prefixes,
    /// Whether keys of the new store may be replaced (`--overwrite`).
    overwrites: bool,
    /// The prefixes that an interrupted run started to copy from the same cluster. They may be overwritten
    /// without `--overwrite`.
    resumed: Prefixes,
    cluster_id: String,
    /// Hidden keys that are not copied, because the new store has them already.
    skipped: BTreeSet<String>,
    /// The old store's index up to which everything is copied.
    index: u64,
    next_comparison: Instant,
    /// Whether any in-order keys (keys that the store names after its index) were seen.
    has_in_order_keys: bool,
    notes: Vec<Shortfall>,
    /// One of the keys that clients have written since the last call to [`Copier::copy_remaining`].
    written: Option<String>,
}

/// A failed request to the old or the new store.
#[derive(Debug, thiserror::Error)]
#[error("the {} store: {error}", if *.is_from_new_store { "new" } else { "old" })]
pub(super) struct CopyError {
    pub(super) is_from_new_store: bool,
    pub(super) error: ClientError,
}

impl CopyError {
    fn old_store(error: ClientError) -> Self {
        Self { is_from_new_store: false, error }
    }

    fn new_store(error: ClientError) -> Self {
        Self { is_from_new_store: true, error }
    }

    /// Returns whether a retry may succeed. All requests in this module are safe to repeat.
    pub(super) fn is_temporary(&self) -> bool {
        self.error.is_unavailable() || matches!(self.error, ClientError::Unanswered { .. })
    }
}

/// The responses of both stores for the same key. A response has no node if that store does not have the key.
struct OldAndNew {
    old: Response,
    new: Response,
}

impl Copier {
    pub(super) fn new(old: Client, new: Client, paths: &[String], overwrites: bool) -> Self {
        Self {
            old,
            new,
            prefixes: Prefixes::new(paths),
            overwrites,
            resumed: Prefixes::default(),
            cluster_id: String::new(),
            skipped: BTreeSet::new(),
            index: 0,
            next_comparison: Instant::now(),
            has_in_order_keys: false,
            notes: Vec::new(),
            written: None,
        }
    }

    /// Returns the old store's index up to which everything has been copied.
    pub(super) fn index(&self) -> u64 {
        self.index
    }

    /// Returns the directories and keys that are being copied.
    pub(super) fn prefixes(&self) -> &Prefixes {
        &self.prefixes
    }

    /// Returns whether the old store's history has lost changes, which may have created hidden keys.
    pub(super) fn has_short_history(&self) -> bool {
        self.index > HISTORY
    }

    /// Takes the shortfalls that have accumulated since the last call.
    pub(super) fn take_notes(&mut self) -> Vec<Shortfall> {
        std::mem::take(&mut self.notes)
    }

    /// Performs the initial copy and returns the number of keys. `explain` adds advice to errors from the old
    /// store.
    pub(super) async fn initial_sync(
        &mut self,
        explain: impl Fn(ClientError) -> anyhow::Error,
    ) -> Result<usize> {
        let mut pairs = Vec::new();
        let marker = match read(&self.new, MARKER).await {
            // A user who is restricted to certain keys cannot read the marker, and cannot have written one.
            Err(ClientError::Api { .. }) => Response::default(),
            answer => answer.map_err(CopyError::new_store)?,
        };
        let marker = marker.node.and_then(|node| node.value).unwrap_or_default();
        for prefix in self.prefixes.all() {
            let old = read(&self.old, prefix).await.map_err(&explain)?;
            self.resumed = Prefixes::from_marker(&marker, &old.cluster_id);
            self.cluster_id.clone_from(&old.cluster_id);
            if old.node.is_none() {
                bail!("--prefix: the old store has no key {prefix}");
            }
            let new = read(&self.new, prefix).await.map_err(CopyError::new_store)?;
            if old.cluster_id == new.cluster_id && !old.cluster_id.is_empty() {
                bail!(SAME_CLUSTER);
            }
            let existing = stats(&new).count;
            if existing > 0 && !self.may_replace(prefix) {
                bail!(
                    "the new store has {existing} keys in {prefix} already: to replace them with those of \
                     the old store, use --overwrite"
                );
            }
            pairs.push(OldAndNew { old, new });
        }
        // Take over the hidden keys that an earlier run found. The changes that revealed them may no longer
        // be in the old store's history.
        for name in self.resumed.all() {
            if matches!(self.prefixes.scope_of(name), KeyScope::Hidden(_)) {
                self.prefixes.add(name.clone());
            }
        }
        self.write_marker().await;
        let mut copied = 0;
        for pair in &pairs {
            copied += self.sync_subtree(pair).await?;
        }
        self.index = min_index(&pairs);
        copied += self.find_hidden(self.index.saturating_sub(HISTORY)).await?;
        self.raise_index().await?;
        self.next_comparison = Instant::now() + CHECK_INTERVAL;
        Ok(copied)
    }

    fn may_replace(&self, prefix: &str) -> bool {
        self.overwrites || self.resumed.scope_of(prefix) == KeyScope::Inside
    }

    /// Writes the marker, so that the command can be run again after an interruption. If that fails, the next
    /// run needs `--overwrite`.
    async fn write_marker(&self) {
        let value = Some(self.prefixes.to_marker(&self.cluster_id));
        let options = PutOptions { value, ttl: Some(MARKER_TTL_S), ..PutOptions::default() };
        let _ = self.new.put(MARKER, options).await;
    }

    /// Replays the next change, or compares all keys when that is due.
    pub(super) async fn follow(&mut self) -> Result<(), CopyError> {
        let until = self.next_comparison.min(Instant::now() + WATCH_RESTART_INTERVAL);
        match tokio::time::timeout_at(until, self.next_change()).await {
            Ok(Ok(Some(change))) => {
                self.replay(&change).await?;
                self.index = change.node.map_or(self.index, |node| node.modified_index);
            }
            Ok(Ok(None)) => {}
            Err(_) if until < self.next_comparison => {}
            // A comparison is due, or the next change is no longer in the old store's history (error 401).
            Err(_) | Ok(Err(CopyError { error: ClientError::Api { code: 401, .. }, .. })) => {
                self.compare().await?;
                self.write_marker().await;
                self.next_comparison = Instant::now() + CHECK_INTERVAL;
            }
            Ok(Err(error)) => return Err(error),
        }
        Ok(())
    }

    /// Copies the remaining changes. Returns a key that a client has written since the last call, if there is
    /// one.
    pub(super) async fn copy_remaining(&mut self) -> Result<Option<String>, CopyError> {
        self.compare().await?;
        self.raise_index().await?;
        Ok(self.written.take())
    }

    /// Waits for the first change that has not been copied yet.
    async fn next_change(&self) -> Result<Option<Response>, CopyError> {
        let watched = self.prefixes.common_ancestor();
        let next = self.index + 1;
        let change = self.old.watch_once(&watched, Some(next), true).await.map_err(CopyError::old_store)?;
        let is_next = |change: &Response| change.node.as_ref().is_none_or(|node| node.modified_index == next);
        if change.as_ref().is_none_or(is_next) {
            return Ok(change);
        }
        // Hidden keys may have changed at the skipped indexes. Those changes are now in the past, so a second
        // watch reports them.
        self.old.watch_once(&watched, Some(next), true).await.map_err(CopyError::old_store)
    }

    async fn replay(&mut self, change: &Response) -> Result<(), CopyError> {
        let Some(node) = &change.node else { return Ok(()) };
        match self.prefixes.scope_of(&node.key) {
            KeyScope::Inside => match CopyStep::from_change(change) {
                Some(step) => self.apply(&step).await,
                None => Ok(()),
            },
            KeyScope::Hidden(name) => self.copy_hidden(name).await.map(drop),
            KeyScope::Above(prefixes) if is_removal(change) => {
                for prefix in prefixes {
                    self.apply(&CopyStep::Delete(prefix)).await?;
                }
                Ok(())
            }
            KeyScope::Above(_) | KeyScope::Elsewhere => Ok(()),
        }
    }

    /// Reads all keys from both stores and corrects any differences in the new store.
    async fn compare(&mut self) -> Result<(), CopyError> {
        let since = self.index;
        let mut pairs = Vec::new();
        for prefix in self.prefixes.all().to_vec() {
            let pair = self.read_both(&prefix).await?;
            self.sync_subtree(&pair).await?;
            pairs.push(pair);
        }
        self.index = min_index(&pairs);
        self.find_hidden(since.max(self.index.saturating_sub(HISTORY))).await?;
        Ok(())
    }

    /// Copies hidden keys that have changed after `since`. Returns the number of keys.
    async fn find_hidden(&mut self, since: u64) -> Result<usize, CopyError> {
        let watched = self.prefixes.common_ancestor();
        let until = self.index + 1;
        let mut parts = Vec::new();
        let mut from = since + 1;
        while from < until {
            parts.push(changed_keys(&self.old, &watched, from, until.min(from + CHANGES_PER_TASK)));
            from += CHANGES_PER_TASK;
        }
        let keys: Vec<BTreeSet<String>> = stream::iter(parts)
            .buffered(MAX_CONCURRENCY)
            .try_collect()
            .await
            .map_err(CopyError::old_store)?;
        let mut copied = 0;
        for key in keys.into_iter().flatten().collect::<BTreeSet<_>>() {
            // There may be hidden keys below hidden keys.
            while let KeyScope::Hidden(name) = self.prefixes.scope_of(&key) {
                match self.copy_hidden(name).await? {
                    Some(keys) => copied += keys,
                    None => break,
                }
            }
        }
        Ok(copied)
    }

    /// Copies a hidden key and adds it to the replicated prefixes. Returns the number of keys under it, or
    /// `None` if it is skipped.
    async fn copy_hidden(&mut self, name: String) -> Result<Option<usize>, CopyError> {
        // The old store may have been the new store of an earlier migration.
        if self.skipped.contains(&name) || name == MARKER {
            return Ok(None);
        }
        let pair = self.read_both(&name).await?;
        if pair.new.node.is_some() && !self.may_replace(&name) {
            let text = format!(
                "{name} is not copied, because the new store has it already: to replace it, use --overwrite"
            );
            self.notes.push(Shortfall::new(&name, text));
            self.skipped.insert(name);
            return Ok(None);
        }
        if pair.old.node.is_none() && pair.new.node.is_none() {
            return Ok(None);
        }
        // Add the prefix first, so that the next comparison includes it even if this copy fails.
        self.prefixes.add(name);
        self.write_marker().await;
        self.sync_subtree(&pair).await.map(Some)
    }

    async fn read_both(&self, key: &str) -> Result<OldAndNew, CopyError> {
        let old = read(&self.old, key).await.map_err(CopyError::old_store)?;
        let new = read(&self.new, key).await.map_err(CopyError::new_store)?;
        Ok(OldAndNew { old, new })
    }

    /// Synchronizes one subtree of the new store with the old store. Returns the number of keys in it.
    async fn sync_subtree(&mut self, pair: &OldAndNew) -> Result<usize, CopyError> {
        let nothing = Node::default();
        let [old, new] = [&pair.old, &pair.new].map(|response| response.node.as_ref().unwrap_or(&nothing));
        for step in plan(old, new) {
            self.apply(&step).await?;
        }
        // Only a new modification counts as a write, not a TTL that has run down.
        let newest = newest(old).filter(|node| node.modified_index > self.index);
        self.written = newest.map(|node| node.key.clone()).or(self.written.take());
        let stats = stats(&pair.old);
        self.has_in_order_keys |= stats.has_in_order_keys;
        Ok(stats.count)
    }

    async fn apply(&self, step: &CopyStep) -> Result<(), CopyError> {
        let result = match step {
            CopyStep::Delete(key) => {
                let options = DeleteOptions { recursive: true, dir: true, ..DeleteOptions::default() };
                self.new.delete(key, options).await
            }
            CopyStep::File { key, value, ttl } => {
                let options = PutOptions { value: Some(value.clone()), ttl: *ttl, ..PutOptions::default() };
                self.new.put(key, options).await
            }
            CopyStep::Directory { key, ttl } => {
                let make = |exists| PutOptions {
                    dir: true,
                    ttl: *ttl,
                    ttl_empty: ttl.is_none() && exists,
                    prev_exist: Some(exists),
                    ..PutOptions::default()
                };
                match self.new.put(key, make(false)).await {
                    // Error 105: the directory already exists, because a key in it was written first.
                    Err(ClientError::Api { code: 105, .. }) => self.new.put(key, make(true)).await,
                    other => other,
                }
            }
        };
        match result {
            // Error 100 (key not found): the key has already expired in the new store.
            Err(ClientError::Api { code: 100, .. }) if matches!(step, CopyStep::Delete(_)) => Ok(()),
            other => other.map(drop).map_err(CopyError::new_store),
        }
    }

    /// Raises the new store's index to that of the old one, because in-order keys are named after the index:
    /// new ones must sort after those that were copied.
    async fn raise_index(&self) -> Result<(), CopyError> {
        if !self.has_in_order_keys {
            return Ok(());
        }
        let counter = read(&self.new, COUNTER).await.map_err(CopyError::new_store)?;
        let from = counter.etcd_index;
        let until = self.index;
        if from < until {
            // If standard output is closed, printing the next message reports the error.
            let _ = print_line(&format!(
                "Raising the index of the new store to {until}, so that new in-order keys come after the \
                 copied ones"
            ));
        } else if counter.node.is_none() {
            return Ok(());
        }
        let bump_index = |_| self.new.put(COUNTER, PutOptions::default());
        stream::iter(from..until)
            .map(bump_index)
            .buffer_unordered(MAX_CONCURRENCY)
            .try_for_each(|_| async { Ok(()) })
            .await
            .map_err(CopyError::new_store)?;
        self.new.delete(COUNTER, DeleteOptions::default()).await.map_err(CopyError::new_store)?;
        Ok(())
    }
}

/// Removes the marker from the new store, because everything is copied. If that fails, the marker expires.
pub(in crate::data::migrate) async fn remove_marker(new: &Client) {
    let _ = new.delete(MARKER, DeleteOptions::default()).await;
}

/// Reads a key recursively. The response has no node if the key does not exist.
async fn read(store: &Client, key: &str) -> Result<Response, ClientError> {
    let options = GetOptions { recursive: true, quorum: true, ..GetOptions::default() };
    match store.get(key, options).await {
        Err(ClientError::Api { code: 100, index, .. }) => {
            Ok(Response { etcd_index: index, ..Response::default() })
        }
        other => other,
    }
}

/// Returns the keys below a directory, including hidden ones, that changed at an index in `next..end`, as far
/// as the store's history reaches.
async fn changed_keys(
    store: &Client,
    directory: &str,
    mut next: u64,
    end: u64,
) -> Result<BTreeSet<String>, ClientError> {
    let mut keys = BTreeSet::new();
    while next < end {
        let change = store.watch_once(directory, Some(next), true);
        match tokio::time::timeout(HISTORY_TIMEOUT, change).await {
            Ok(Ok(Some(Response { node: Some(node), .. }))) if node.modified_index < end => {
                next = node.modified_index + 1;
                keys.insert(node.key);
            }
            // Error 401: this change is no longer in the store's history.
            Ok(Err(ClientError::Api { code: 401, .. })) => next += 1,
            Ok(Err(error)) => return Err(error),
            Ok(Ok(_)) | Err(_) => break,
        }
    }
    Ok(keys)
}

fn stats(response: &Response) -> KeyStats {
    response.node.as_ref().map_or_default(KeyStats::from_node)
}

/// Returns the lowest index among the old store's responses. All of them are complete up to that index.
fn min_index(pairs: &[OldAndNew]) -> u64 {
    pairs.iter().map(|pair| pair.old.etcd_index).min().unwrap_or_default()
}
