//! Implements [`Keys`](super::Keys), the overlay's access to the store, on etcd's v2 API. Watches use long
//! polls, which are pipelined while the watch catches up.

use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesOrdered;
use futures_util::{FutureExt as _, StreamExt as _};
use store_client::{Client, ClientError, DeleteOptions, GetOptions, Node, PutOptions, Response};
use tokio::time::timeout;

use super::Condition;

const QUORUM: GetOptions = GetOptions { recursive: false, sorted: false, quorum: true };

pub(super) async fn get(client: &Client, key: &str) -> Result<Response, ClientError> {
    client.get(key, QUORUM).await
}

pub(super) async fn list(client: &Client, dir: &str) -> Result<Response, ClientError> {
    client.get(dir, GetOptions { recursive: true, sorted: true, ..QUORUM }).await
}

pub(super) async fn put(
    client: &Client,
    key: &str,
    value: String,
    ttl: Option<u64>,
    condition: Condition,
) -> Result<Node, ClientError> {
    let mut options = PutOptions { value: Some(value), ttl, ..PutOptions::default() };
    match condition {
        Condition::Always => {}
        Condition::Absent => options.prev_exist = Some(false),
        Condition::Unchanged(index) => options.prev_index = Some(index),
    }
    Ok(client.put(key, options).await?.node.unwrap_or_default())
}

pub(super) async fn create_dir(client: &Client, dir: &str, ttl_s: u64) -> Result<(), ClientError> {
    let options = PutOptions { dir: true, ttl: Some(ttl_s), ..PutOptions::default() };
    client.put(dir, options).await.map(drop)
}

pub(super) async fn delete(client: &Client, key: &str, index: u64) -> Result<(), ClientError> {
    let options = DeleteOptions { prev_index: Some(index), ..DeleteOptions::default() };
    client.delete(key, options).await.map(drop)
}

pub(super) async fn delete_all(client: &Client, key: &str) -> Result<(), ClientError> {
    let options = DeleteOptions { recursive: true, ..DeleteOptions::default() };
    client.delete(key, options).await.map(drop)
}

/// The maximum number of concurrent polls while the watch is catching up. With thousands of hosts, changes
/// arrive faster than sequential polls can fetch them.
const MAX_CONCURRENT_POLLS: usize = 4;
/// If a pipelined poll takes this long, the watch has caught up and returns to a single poll.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);

/// A long poll. It yields the requested index and the first change at or after that index. The server may
/// close a poll without a change.
type Poll = BoxFuture<'static, (u64, Result<Option<Response>, ClientError>)>;

/// A watch that uses long polls.
#[derive(Debug)]
pub struct PolledChanges {
    client: Client,
    key: String,
    index: u64,
    /// The pending polls for the indices after `index`, in order.
    polls: FuturesOrdered<Poll>,
}

impl PolledChanges {
    pub(super) fn new(client: Client, key: &str, index: u64) -> Self {
        Self { client, key: key.to_owned(), index, polls: FuturesOrdered::new() }
    }

    pub(super) fn index(&self) -> u64 {
        self.index
    }

    pub(super) async fn next(&mut self) -> Result<Response, ClientError> {
        // Take the polls, so that dropping this future cancels them. The member that serves them may hang,
        // and the next call then tries another member.
        let mut polls = std::mem::take(&mut self.polls);
        loop {
            if polls.is_empty() {
                polls.push_back(self.poll(self.index + 1));
            }
            let limit = if polls.len() > 1 { CATCH_UP_TIMEOUT } else { Duration::MAX };
            let Ok(Some((requested_index, result))) = timeout(limit, polls.next()).await else {
                polls = FuturesOrdered::new();
                continue;
            };
            if requested_index <= self.index {
                // An earlier poll has already delivered this change.
                continue;
            }
            let Some(response) = result? else {
                // The remaining polls start at later indices and could skip a change, so start over.
                polls = FuturesOrdered::new();
                continue;
            };
            // Advance past every change, even an unreadable one, so that no change is delivered twice.
            self.index = response.node.as_ref().map_or(0, |node| node.modified_index).max(requested_index);
            // Pipeline only if the change had exactly the requested index. Otherwise most writes are probably
            // to unrelated keys.
            if self.index == requested_index {
                let next = requested_index + 1 + polls.len() as u64;
                let free = MAX_CONCURRENT_POLLS.saturating_sub(polls.len());
                polls.extend((next..=response.etcd_index).take(free).map(|index| self.poll(index)));
            }
            self.polls = polls;
            return Ok(response);
        }
    }

    fn poll(&self, index: u64) -> Poll {
        let client = self.client.clone();
        let key = self.key.clone();
        async move { (index, client.watch_once(&key, Some(index), true).await) }.boxed()
    }
}
