//! Access to one of the two stores: repeats requests until it answers, and says what to do about its errors.

use std::cell::Cell;

use anyhow::Result;
use etcd_proto::etcdserverpb::{RangeRequest, RangeResponse};
use etcd_proto::mvccpb::KeyValue;
use store_client::{
    ClientError,
    v3::{Client, Code},
};

use super::ALL;
use crate::data::migrate::coordinator::{one_line, wait};

pub(super) struct StoreAccess {
    pub(super) client: Client,
    is_old: bool,
    /// Whether the user was told that the store does not answer.
    is_cut_off: Cell<bool>,
}

/// A summary of a store's contents.
pub(super) struct StoreState {
    pub(super) cluster_id: u64,
    pub(super) revision: i64,
    /// How many keys there are.
    pub(super) keys: i64,
}

impl StoreAccess {
    pub(super) fn old(client: Client) -> Self {
        Self { client, is_old: true, is_cut_off: Cell::default() }
    }

    pub(super) fn new(client: Client) -> Self {
        Self { client, is_old: false, is_cut_off: Cell::default() }
    }

    /// Retries until there is an answer or a permanent error.
    pub(super) async fn ask<T, F>(&self, asking: impl Fn() -> F) -> Result<T, ClientError>
    where
        F: Future<Output = Result<T, ClientError>>,
    {
        loop {
            match asking().await {
                Err(error) if is_temporary(&error) => self.wait(&error).await,
                answer => {
                    self.is_cut_off.set(false);
                    return answer;
                }
            }
        }
    }

    /// Waits before the next try, and tells the user why, the first time.
    pub(super) async fn wait(&self, error: &ClientError) {
        // If standard output is closed, the next line reports it.
        let _ = wait(&format!("{}: {}", self.name(), one_line(error)), self.is_cut_off.replace(true)).await;
    }

    /// To be called when the store has answered, so that the next outage is reported again.
    pub(super) fn note_answer(&self) {
        self.is_cut_off.set(false);
    }

    /// The cluster's id, its revision and the number of keys.
    pub(super) async fn state(&self) -> Result<StoreState> {
        let all = RangeRequest {
            key: ALL.to_vec().into(),
            range_end: ALL.to_vec().into(),
            count_only: true,
            ..RangeRequest::default()
        };
        let RangeResponse { header, count, .. } = self.read(all).await?;
        let header = header.unwrap_or_default();
        Ok(StoreState { cluster_id: header.cluster_id, revision: header.revision, keys: count })
    }

    /// The last revision.
    pub(super) async fn revision(&self) -> Result<i64> {
        Ok(self.read(empty_read()).await?.header.map_or(0, |header| header.revision))
    }

    /// The error if the store does not answer now.
    pub(super) async fn outage(&self) -> Option<ClientError> {
        self.client.range(empty_read()).await.err().filter(is_temporary)
    }

    /// The keys of a range, without their values.
    pub(super) async fn keys(&self, key: Vec<u8>, end: Vec<u8>) -> Result<Vec<KeyValue>> {
        let request = RangeRequest {
            key: key.into(),
            range_end: end.into(),
            keys_only: true,
            ..RangeRequest::default()
        };
        Ok(self.read(request).await?.kvs)
    }

    async fn read(&self, request: RangeRequest) -> Result<RangeResponse> {
        self.ask(|| self.client.range(request.clone())).await.map_err(|error| self.explain(error))
    }

    /// An error with what to do about it.
    pub(super) fn explain(&self, error: ClientError) -> anyhow::Error {
        let context = if error.is_permission_denied() {
            "this user may not read and write all v3 keys: use root, or copy only v2 keys with --only v2"
        } else if !error.to_string().contains("user name is empty") {
            self.name()
        } else if self.is_old {
            "the old store requires a user: give root with --from-username, or copy only v2 keys with --only v2"
        } else {
            "the new store requires a user, because the backup has users: give root with --username, or copy only v2 keys with --only v2"
        };
        anyhow::Error::new(error).context(context)
    }

    fn name(&self) -> &'static str {
        if self.is_old { "the old store" } else { "the new store" }
    }
}

/// A read of no keys: only the header of the answer matters.
pub(super) fn empty_read() -> RangeRequest {
    RangeRequest { key: ALL.to_vec().into(), count_only: true, ..RangeRequest::default() }
}

/// Whether a retry may help. A write may have been applied despite the error.
pub(super) fn is_temporary(error: &ClientError) -> bool {
    match error {
        ClientError::Unavailable { .. } | ClientError::Unanswered { .. } => true,
        // Too many requests, or a full disk; but also a request that is too large.
        ClientError::Rpc { code: Code::ResourceExhausted, message, .. } => {
            !message.contains("larger than max")
        }
        ClientError::Rpc { code, .. } => {
            matches!(code, Code::Unavailable | Code::DeadlineExceeded | Code::Aborted | Code::Cancelled)
        }
        ClientError::Api { .. }
        | ClientError::WentBack { .. }
        | ClientError::Http { .. }
        | ClientError::Decode { .. }
        | ClientError::Config { .. } => false,
    }
}
