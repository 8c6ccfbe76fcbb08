//! Watches Kubernetes objects of one kind, starting at the resource version of a list. It reopens the watch
//! as needed, and tells the caller to relist when a change may have been missed.
//!
//! | what happens to the watch | next step |
//! |---|---|
//! | the server ends it, its connection breaks, or a ping times out | resume from the last version |
//! | no event or bookmark arrives, for example after a restore of the cluster's store | the caller lists again |
//! | the version is too old (410), or the watch cannot be opened or reports another error | the caller lists again after a delay |

use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout};

use crate::client::{ApiError, Client, Watch};
use crate::node::{WatchEvent, Watched};

/// How long a watch may be idle before the caller must relist. Bookmarks arrive about once a minute.
const IDLE_TIMEOUT: Duration = Duration::from_secs(150);
/// The range of the random relist interval, in seconds. Periodic relists are needed because a restored store
/// may have passed our resource version unnoticed.
const RELIST_S: std::ops::Range<u64> = 1800..3600;
/// The minimum interval between opening two watches.
const MIN_WATCH_INTERVAL: Duration = Duration::from_secs(1);

pub enum Change<T> {
    /// A watch has begun.
    Opened,
    Event(WatchEvent<T>),
    /// The connection of the watch has broken. The next call opens a new watch.
    Broken(ApiError),
}

pub struct Changes<'a, T> {
    client: &'a Client,
    version: String,
    watch: Option<Watch<T>>,
    next_watch: Instant,
    next_list: Instant,
}

impl<'a, T: Watched> Changes<'a, T> {
    pub fn after(client: &'a Client, version: String) -> Self {
        let now = Instant::now();
        let next_list = now + Duration::from_secs(rand::random_range(RELIST_S));
        Self { client, version, watch: None, next_watch: now, next_list }
    }

    /// Returns the next change, or `None` when the caller must relist.
    pub async fn next(&mut self) -> Result<Option<Change<T>>, ApiError> {
        if let Some(mut watch) = self.watch.take() {
            let Ok(event) = timeout(IDLE_TIMEOUT, watch.next()).await else { return Ok(None) };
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
        self.next_watch = Instant::now() + MIN_WATCH_INTERVAL;
        Ok(Some(Change::Opened))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;
    use crate::access::{Access, Search};
    use crate::node::Node;

    /// After its store has been restored, the API server accepts a watch from a future resource version and
    /// sends no events.
    #[tokio::test]
    async fn relist_is_requested_after_an_idle_watch_and_periodically() {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = Some(format!("http://{}", server.local_addr().unwrap()));
        let access = Access::find(&Search { url, ..Search::default() }).unwrap();
        let client = Client::new(Access { proxy: None, ..access }).unwrap();
        let mut changes = Changes::<Node>::after(&client, "9".to_owned());
        let (opened, _connection) = tokio::join!(changes.next(), async {
            let (mut connection, _) = server.accept().await.unwrap();
            assert!(connection.read(&mut [0; 4096]).await.unwrap() > 0);
            connection.write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n").await.unwrap();
            connection
        });
        assert!(matches!(opened, Ok(Some(Change::Opened))));

        // Pause the clock only now. Earlier it would have auto-advanced while the kernel was delivering the
        // bytes.
        tokio::time::pause();
        let begun = Instant::now();
        assert!(matches!(changes.next().await, Ok(None)));
        assert_eq!(begun.elapsed().as_secs(), IDLE_TIMEOUT.as_secs());

        let mut changes = Changes::<Node>::after(&client, "9".to_owned());
        tokio::time::advance(Duration::from_secs(RELIST_S.end)).await;
        assert!(matches!(changes.next().await, Ok(None)));
    }
}
