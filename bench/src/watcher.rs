//! A client that watches its own keys through etcd's v3 API, to measure how long a change takes to it.

use anyhow::{Context, Result, bail, ensure};
use bytes::{Buf, Bytes, BytesMut};
use etcd_proto::etcdserverpb::watch_request::RequestUnion;
use etcd_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use h2::client::SendRequest;
use h2::{RecvStream, SendStream};
use prost::Message;

use crate::grpc::{PREFIX_BYTES, frame, post};

/// One watch, alone on its stream.
pub(crate) struct BenchWatcher {
    answers: RecvStream,
    read: BytesMut,
    /// The watch ends with it.
    _requests: SendStream<Bytes>,
}

impl BenchWatcher {
    /// Watches the keys from `key` on, up to but without `range_end`. They are watched when this returns.
    ///
    /// # Errors
    /// When the connection breaks or the watch is refused.
    pub(crate) async fn start(
        connection: &SendRequest<Bytes>,
        key: String,
        range_end: String,
    ) -> Result<BenchWatcher> {
        let (key, range_end) = (key.into(), range_end.into());
        Self::create(connection, WatchCreateRequest { key, range_end, ..WatchCreateRequest::default() }).await
    }

    /// The same for any watch.
    pub(crate) async fn create(
        connection: &SendRequest<Bytes>,
        create: WatchCreateRequest,
    ) -> Result<BenchWatcher> {
        let mut connection = connection.clone().ready().await?;
        let (answer, mut requests) = connection.send_request(post("/etcdserverpb.Watch/Watch")?, false)?;
        requests.send_data(
            frame(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }),
            false,
        )?;
        let answers = answer.await?.into_body();
        let mut watcher = BenchWatcher { answers, read: BytesMut::new(), _requests: requests };
        let created = watcher.next().await?;
        ensure!(created.created && !created.canceled, "no watch: {}", created.cancel_reason);
        Ok(watcher)
    }

    /// Waits for the next change.
    ///
    /// # Errors
    /// When the connection breaks or the watch has ended.
    pub(crate) async fn changed(&mut self) -> Result<()> {
        let answer = self.next().await?;
        ensure!(answer.events.len() == 1, "one change was made, and the watch was told {answer:?}");
        Ok(())
    }

    /// Waits for the next answer.
    pub(crate) async fn next(&mut self) -> Result<WatchResponse> {
        loop {
            if let Some(&[_, a, b, c, d]) = self.read.first_chunk::<PREFIX_BYTES>() {
                let length = usize::try_from(u32::from_be_bytes([a, b, c, d]))?;
                if self.read.len() >= PREFIX_BYTES + length {
                    self.read.advance(PREFIX_BYTES);
                    return WatchResponse::decode(self.read.split_to(length).freeze())
                        .context("an answer to a watch");
                }
            }
            let Some(data) = self.answers.data().await else { bail!("the watch has ended") };
            let data = data?;
            self.answers.flow_control().release_capacity(data.len())?;
            self.read.extend_from_slice(&data);
        }
    }
}
