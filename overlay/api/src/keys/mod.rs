//! The keys of an overlay network by either API of etcd.
//!
//! Answers and errors are in the words of the v2 API, whichever was asked: a [`Node`] is a key, its value, its indices and the
//! seconds that it has left; error 100 says that there is no such key, 101 and 105 that a condition does not hold. What the v3
//! API calls a revision is an index here.

pub mod search;
mod v2;
mod v3;

use std::sync::atomic::AtomicI64;

use futures_util::future::BoxFuture;
use store_client::{Client, ClientError, Node, Response};

use crate::leases::events::{Listing, listing_or_empty};
use crate::wire::lease::leases_dir;

/// On which condition a key is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    Always,
    /// Only if there is no such key, else error 105.
    Absent,
    /// Only if its modified index is still this, else error 101, or 100 if it is gone.
    Unchanged(u64),
}

/// The keys of one of the two APIs, which know nothing of each other's.
#[derive(Debug, Clone)]
pub enum Keys {
    /// `/v2/keys`.
    V2(Client),
    V3(store_client::v3::Client),
}

impl Keys {
    /// Reads all leases of the network at `prefix`.
    pub async fn leases(&self, prefix: &str) -> Result<Listing, ClientError> {
        listing_or_empty(self.list(&leases_dir(prefix.trim_end_matches('/')), false).await)
    }

    pub fn endpoints(&self) -> Vec<String> {
        match self {
            Self::V2(client) => client.endpoints(),
            Self::V3(client) => client.endpoints(),
        }
    }

    /// Reads a key through a quorum.
    ///
    /// # Errors
    /// Error 100 if it is not there, or why the store does not tell.
    pub fn get<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Response, ClientError>> {
        Box::pin(async move {
            match self {
                Self::V2(client) => v2::get(client, key).await,
                Self::V3(client) => v3::get(client, key).await,
            }
        })
    }

    /// Reads everything below a directory through a quorum, in the order of keys. The v3 API does not tell with a key how long it
    /// lasts: a key that has an end counts as just written, unless `with_times`, which costs a request for each and at most two seconds.
    ///
    /// # Errors
    /// Error 100 if there is nothing, or why the store does not tell.
    pub fn list<'a>(
        &'a self,
        dir: &'a str,
        with_times: bool,
    ) -> BoxFuture<'a, Result<Response, ClientError>> {
        Box::pin(async move {
            match self {
                Self::V2(client) => v2::list(client, dir).await,
                Self::V3(client) => v3::list(client, dir, with_times).await,
            }
        })
    }

    /// Writes a key, which then lives for so many seconds, or for ever.
    ///
    /// # Errors
    /// When the condition does not hold, or the store refuses or does not answer.
    pub fn put<'a>(
        &'a self,
        key: &'a str,
        value: String,
        ttl_s: Option<u64>,
        condition: Condition,
    ) -> BoxFuture<'a, Result<Node, ClientError>> {
        Box::pin(async move {
            match self {
                Self::V2(client) => v2::put(client, key, value, ttl_s, condition).await,
                Self::V3(client) => v3::put(client, key, value, ttl_s, condition).await,
            }
        })
    }

    /// Writes a key that always gets the same time to live. With the v3 API it reuses one `lease`, which is 0 at first, where
    /// [`Self::put`] leaves one behind each time.
    ///
    /// # Errors
    /// When the store refuses or does not answer.
    pub fn rewrite<'a>(
        &'a self,
        key: &'a str,
        value: String,
        ttl_s: u64,
        lease: &'a AtomicI64,
    ) -> BoxFuture<'a, Result<(), ClientError>> {
        Box::pin(async move {
            match self {
                Self::V2(_) => self.put(key, value, Some(ttl_s), Condition::Always).await.map(drop),
                Self::V3(client) => v3::rewrite(client, key, value, ttl_s, lease).await,
            }
        })
    }

    /// Makes a directory that goes after so many seconds, with all that is in it. With the v3 API there are no directories, and
    /// each key goes by itself.
    ///
    /// # Errors
    /// When the store refuses or does not answer.
    pub async fn make_dir(&self, dir: &str, ttl_s: u64) -> Result<(), ClientError> {
        match self {
            Self::V2(client) => v2::make_dir(client, dir, ttl_s).await,
            Self::V3(_) => Ok(()),
        }
    }

    /// Deletes a key whose modified index is still `index`.
    ///
    /// # Errors
    /// As [`Self::put`].
    pub fn delete<'a>(&'a self, key: &'a str, index: u64) -> BoxFuture<'a, Result<(), ClientError>> {
        Box::pin(async move {
            match self {
                Self::V2(client) => v2::delete(client, key, index).await,
                Self::V3(client) => v3::delete(client, key, index).await,
            }
        })
    }

    /// Deletes a key and everything below it.
    ///
    /// # Errors
    /// When the store refuses or does not answer. That there is nothing may be error 100.
    pub fn delete_all<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<(), ClientError>> {
        Box::pin(async move {
            match self {
                Self::V2(client) => v2::delete_all(client, key).await,
                Self::V3(client) => v3::delete_all(client, key).await,
            }
        })
    }

    /// Watches a key and everything below it, for what comes after `index`.
    pub fn watch(&self, key: &str, index: u64) -> Changes {
        match self {
            Self::V2(client) => Changes::V2(v2::PolledChanges::new(client.clone(), key, index)),
            Self::V3(client) => Changes::V3(Box::new(v3::StreamedChanges::new(client, key, index))),
        }
    }
}

#[derive(Debug)]
pub enum Changes {
    V2(v2::PolledChanges),
    V3(Box<v3::StreamedChanges>),
}

impl Changes {
    /// Waits for the next change: its action, and the key as it is now. A future that is dropped loses nothing.
    ///
    /// # Errors
    /// When the store does not answer, or [`is_gap`]. Changes may have been missed then: list, and begin another watch.
    pub async fn next(&mut self) -> Result<Response, ClientError> {
        match self {
            Self::V2(changes) => changes.next().await,
            Self::V3(changes) => changes.next().await,
        }
    }

    /// The index of the last change, or that which the watch began after.
    pub fn index(&self) -> u64 {
        match self {
            Self::V2(changes) => changes.index(),
            Self::V3(changes) => changes.index(),
        }
    }
}

/// Whether a watch came too late: the store has dropped changes that it did not get.
pub fn is_gap(error: &ClientError) -> bool {
    error.api_code() == Some(401) || error.is_compacted()
}
