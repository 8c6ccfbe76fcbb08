//! Watches the objects of a kind from the version of a list, until a change may have been missed.
//!
//! | what happens to the watch | next step |
//! |---|---|
//! | the server ends it, its connection breaks, or it answers no ping | watch on from the last version |
//! | not even a bookmark comes, as after a restore of the cluster's store | the caller lists again |
//! | that version is too old (410), it cannot be opened, or brings another error | the caller lists again after a pause |

use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout};

use super::client::{ApiError, Client, Watch};
use super::node::{WatchEvent, Watched};

/// How long a watch may be silent. Bookmarks come about once a minute.
const SILENCE: Duration = Duration::from_secs(150);
/// All is listed again after a random number of seconds in this range, because a restored store may have passed our resource version
/// unnoticed.
const RELIST_S: std::ops::Range<u64> = 1800..3600;
/// The least time from one watch to the next, whatever the server does.
const SPACING: Duration = Duration::from_secs(1);

pub(crate) enum Change<T> {
    /// A watch has begun.
    Opened,
    Event(WatchEvent<T>),
    /// Its connection has broken. Another watch follows.
    Broken(ApiError),
}

pub(crate) struct Changes<'a, T> {
    client: &'a Client,
    version: String,
    watch: Option<Watch<T>>,
    next_watch: Instant,
    next_list: Instant,
}

impl<'a, T: Watched> Changes<'a, T> {
    pub(crate) fn after(client: &'a Client, version: String) -> Self {
        let now = Instant::now();
        let next_list = now + Duration::from_secs(rand::random_range(RELIST_S));
        Self { client, version, watch: None, next_watch: now, next_list }
    }

    /// `None` when it is time for a new list.
    pub(crate) async fn next(&mut self) -> Result<Option<Change<T>>, ApiError> {
        if let Some(mut watch) = self.watch.take() {
            let Ok(event) = timeout(SILENCE, watch.next()).await else { return Ok(None) };
            watch.version().clone_into(&mut self.version);
            match event {
                Ok(Some(event)) => {
                    self.watch = Some(watch);
                    return Ok(Some(Change::Event(event)));
                }
                Ok(None) => {}
                Err(error @ ApiError::Unreachable { .. }) => return Ok(Some(Change::Broken(error))),
                Err(error) => return Err(error),
            }
        }
        sleep_until(self.next_watch).await;
        if Instant::now() >= self.next_list {
            return Ok(None);
        }
        self.watch = Some(self.client.watch(&self.version, None).await?);
        self.next_watch = Instant::now() + SPACING;
        Ok(Some(Change::Opened))
    }
}
