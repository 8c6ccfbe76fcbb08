//! Reads a range with `RangeStream`, which spares the server from holding the whole response in memory.

use etcd_proto::etcdserverpb::{RangeRequest, RangeResponse, kv_client::KvClient};
use tonic::{Request, Response, Status};

use super::{Channel, Client, call::CallKind};
use crate::ClientError;

impl Client {
    /// Reads the keys of a range in chunks, and joins them. The limit on a response applies to each chunk.
    ///
    /// # Errors
    /// Fails like [`Client::range`]. The server also rejects sorting and revision filters, and etcd before
    /// 3.7 does not have this call.
    pub async fn range_stream(&self, request: RangeRequest) -> Result<RangeResponse, ClientError> {
        let kind = if request.serializable { CallKind::LocalRead } else { CallKind::Read };
        let limit = self.response_limit_bytes;
        self.call_with_failover(kind, request, move |channel, request| read_chunks(channel, request, limit))
            .await
    }
}

async fn read_chunks(
    channel: Channel,
    request: Request<RangeRequest>,
    response_limit_bytes: usize,
) -> Result<Response<RangeResponse>, Status> {
    let mut client = KvClient::new(channel).max_decoding_message_size(response_limit_bytes);
    let mut chunks = client.range_stream(request).await?.into_inner();
    let mut whole = RangeResponse::default();
    while let Some(message) = chunks.message().await? {
        let chunk = message.range_response.unwrap_or_default();
        whole.kvs.extend(chunk.kvs);
        // Only one of the chunks has these fields.
        whole.header = chunk.header.or(whole.header);
        whole.more |= chunk.more;
        whole.count = whole.count.max(chunk.count);
    }
    Ok(Response::new(whole))
}
