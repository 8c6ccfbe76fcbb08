//! A minimal watch client for etcd's v3 API. The load generators use it to measure how long a change takes to
//! reach a watcher.

use anyhow::{Context, Result, bail, ensure};
use bytes::{Buf, Bytes, BytesMut};
use etcd_proto::etcdserverpb::watch_request::RequestUnion;
use etcd_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use h2::client::SendRequest;
use h2::{RecvStream, SendStream};
use prost::Message;

use crate::grpc::{PREFIX_BYTES, frame, post};

/// A single watch on its own gRPC stream.
pub(crate) struct BenchWatcher {
    responses: RecvStream,
    buffer: BytesMut,
    /// The request stream. Dropping it ends the watch.
    _requests: SendStream<Bytes>,
}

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
        let mut connection = connection.clone().ready().await?;
        let (response, mut requests) = connection.send_request(post("/etcdserverpb.Watch/Watch")?, false)?;
        requests.send_data(
            frame(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }),
            false,
        )?;
        let responses = response.await?.into_body();
        let mut watcher = BenchWatcher { responses, buffer: BytesMut::new(), _requests: requests };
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
        loop {
            if let Some(&[_, a, b, c, d]) = self.buffer.first_chunk::<PREFIX_BYTES>() {
                let length = usize::try_from(u32::from_be_bytes([a, b, c, d]))?;
                if self.buffer.len() >= PREFIX_BYTES + length {
                    self.buffer.advance(PREFIX_BYTES);
                    return WatchResponse::decode(self.buffer.split_to(length).freeze())
                        .context("cannot decode a watch response");
                }
            }
            let Some(data) = self.responses.data().await else { bail!("the watch has ended") };
            let data = data?;
            self.responses.flow_control().release_capacity(data.len())?;
            self.buffer.extend_from_slice(&data);
        }
    }
}
