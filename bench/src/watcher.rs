//! A minimal watch client for etcd's v3 API. The load generators use it to measure how long a change takes to
//! reach a watcher.

use anyhow::{Result, ensure};
use bytes::Bytes;
use etcd_proto::etcdserverpb::watch_request::RequestUnion;
use etcd_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use h2::client::SendRequest;

use crate::grpc::GrpcStream;

pub(crate) const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// A single watch on its own gRPC stream.
pub(crate) struct BenchWatcher(GrpcStream);

impl BenchWatcher {
    /// Watches the keys in `key..range_end`. The watch is established when this function returns.
    ///
    /// # Errors
    /// Fails if the connection breaks or the watch is refused.
    pub(crate) async fn start(
        connection: &SendRequest<Bytes>,
        key: String,
        range_end: String,
    ) -> Result<BenchWatcher> {
        let key = key.into();
        let range_end = range_end.into();
        Self::create(connection, WatchCreateRequest { key, range_end, ..WatchCreateRequest::default() }).await
    }

    /// Creates a watch from an arbitrary request, and waits until the server confirms it.
    pub(crate) async fn create(
        connection: &SendRequest<Bytes>,
        create: WatchCreateRequest,
    ) -> Result<BenchWatcher> {
        let mut watcher = BenchWatcher(GrpcStream::open(connection, WATCH).await?);
        watcher.0.send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })?;
        let created = watcher.next().await?;
        ensure!(created.created && !created.canceled, "cannot create the watch: {}", created.cancel_reason);
        Ok(watcher)
    }

    /// Waits for the next change.
    ///
    /// # Errors
    /// Fails if the connection breaks or the watch has ended.
    pub(crate) async fn changed(&mut self) -> Result<()> {
        let response = self.next().await?;
        ensure!(response.events.len() == 1, "expected exactly one watch event, got {response:?}");
        Ok(())
    }

    /// Waits for the next watch response.
    pub(crate) async fn next(&mut self) -> Result<WatchResponse> {
        self.0.next().await
    }
}
