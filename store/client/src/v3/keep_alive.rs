//! Renews a v3 lease periodically. Each renewal opens its own stream, and fails over like a read.

use std::time::Duration;

use etcd_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse, lease_client::LeaseClient};
use futures_util::future::BoxFuture;
use futures_util::stream;
use tokio::time::{Instant, sleep_until};
use tonic::{Code, Request, Status};

use super::{Client, RESPONSE_LIMIT_BYTES, call::CallKind};
use crate::ClientError;

/// How long to wait after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Renews a lease each time a third of its TTL has passed.
#[derive(Debug)]
pub struct KeepAlive {
    client: Client,
    id: i64,
    due: Instant,
}

impl KeepAlive {
    pub(super) fn new(client: Client, id: i64) -> Self {
        Self { client, id, due: Instant::now() }
    }

    /// Waits until the next renewal is due, and renews the lease. The first call does not wait. The method is
    /// cancel-safe, and can be called again after an error.
    ///
    /// # Errors
    /// Fails if the store is unavailable, or with [`ClientError::is_lease_not_found`] if the lease has
    /// expired or was revoked.
    pub async fn next(&mut self) -> Result<LeaseKeepAliveResponse, ClientError> {
        sleep_until(self.due).await;
        let renewed = self.client.lease_keep_alive_once(self.id).await;
        let delay = renewed.as_ref().map_or(RETRY_DELAY, |response| {
            Duration::from_secs(u64::try_from(response.ttl).unwrap_or(0)).max(Duration::from_secs(1)) / 3
        });
        self.due = Instant::now() + delay;
        renewed
    }
}

impl Client {
    /// Renews a lease once, which resets its TTL.
    ///
    /// # Errors
    /// Returns the same errors as [`KeepAlive::next`].
    pub async fn lease_keep_alive_once(&self, id: i64) -> Result<LeaseKeepAliveResponse, ClientError> {
        self.renew_lease(id).await
    }

    fn renew_lease(&self, id: i64) -> BoxFuture<'_, Result<LeaseKeepAliveResponse, ClientError>> {
        Box::pin(async move {
            let renew = |channel, request: Request<LeaseKeepAliveRequest>| async move {
                let request = request.map(|request| stream::iter([request]));
                let mut client = LeaseClient::new(channel).max_decoding_message_size(RESPONSE_LIMIT_BYTES);
                let mut responses = client.lease_keep_alive(request).await?.into_inner();
                let response = responses.message().await?;
                let response =
                    response.ok_or_else(|| Status::unavailable("the stream ended without an answer"))?;
                if response.ttl <= 0 {
                    return Err(Status::new(Code::NotFound, "etcdserver: requested lease not found"));
                }
                Ok(tonic::Response::new(response))
            };
            self.call_with_failover(CallKind::Read, LeaseKeepAliveRequest { id }, renew).await
        })
    }
}
