//! A client of etcd's v3 API, for this store and for etcd.
//!
//! It is configured as the v2 client is, and changes endpoints as that does: a read goes to the next one after any failure that
//! passes, a write only while no server can have received it. Each endpoint has one HTTP/2 connection, which all calls and
//! watches share. Whoever needs a service that has no method here passes [`Client::channel`] to its generated client.
//!
//! ```no_run
//! # async fn example() -> Result<(), store_client::ClientError> {
//! use store_client::v3::{Client, proto::etcdserverpb::PutRequest};
//! let client = Client::new(store_client::Config::default())?;
//! client.put(PutRequest { key: "/a".into(), value: "1".into(), ..Default::default() }).await?;
//! # Ok(()) }
//! ```
//!
//! | file | job |
//! |---|---|
//! | `channel` | connections, and gRPC over them |
//! | `call` | which endpoint gets a call, and what its failure means |
//! | `unary` | the one code path of all unary calls |
//! | `login` | the token of a user |
//! | `members` | lists and changes the members |
//! | `users` | lists and changes users and roles |
//! | `watch`, `keep_alive` | streams that outlive a member |
//! | `apis` | which of etcd's APIs a server has |

mod apis;
mod call;
mod channel;
mod keep_alive;
mod login;
mod members;
mod unary;
mod users;
mod watch;

use std::{fmt, sync::Arc, time::Duration};

use etcd_proto::etcdserverpb::{
    AlarmRequest, AlarmResponse, CompactionRequest, CompactionResponse, DefragmentRequest,
    DefragmentResponse, DeleteRangeRequest, DeleteRangeResponse, HashKvRequest, HashKvResponse,
    LeaseGrantRequest, LeaseGrantResponse, LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest,
    LeaseRevokeResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, MoveLeaderRequest,
    MoveLeaderResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, SnapshotRequest,
    SnapshotResponse, StatusRequest, StatusResponse, TxnRequest, TxnResponse, WatchCreateRequest,
    maintenance_client::MaintenanceClient,
};
use tonic::{Request, Status, Streaming};

use super::{ClientError, Config};
use call::is_read_only;
use channel::Links;
use login::TokenLogin;
use unary::Route;

pub use apis::Apis;
pub use channel::Channel;
pub use etcd_proto as proto;
pub use keep_alive::KeepAlive;
pub use tonic::Code;
pub use watch::Watch;

/// An answer larger than this is refused rather than kept in memory.
const ANSWER_LIMIT_BYTES: usize = super::conn::BODY_LIMIT_BYTES;

/// A client; clones share connections and the memory of which endpoint works.
#[derive(Clone)]
pub struct Client {
    /// Has the endpoints, and speaks HTTP/1.1.
    http: super::Client,
    links: Arc<Links>,
    login: Option<Arc<TokenLogin>>,
    request_timeout: Option<Duration>,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("endpoints", &self.endpoints()).finish_non_exhaustive()
    }
}

impl Client {
    /// Checks the configuration and reads the TLS files. Opens no connection.
    ///
    /// # Errors
    /// As [`super::Client::new`].
    pub fn new(config: Config) -> Result<Self, ClientError> {
        let Config { username, password, request_timeout, .. } = config.clone();
        let http = super::Client::new(config)?;
        let links = Arc::new(Links::new(http.pool.dialer.clone()));
        // A user without a password has a certificate.
        let login = username.zip(password.filter(|password| !password.is_empty()));
        let login = login.map(|(name, password)| Arc::new(TokenLogin::new(name, password)));
        Ok(Self { http, links, login, request_timeout })
    }

    /// The same client, which takes any certificate from a server. Whoever is on the way can then read and change all that passes.
    #[must_use]
    pub fn unverified(mut self) -> Self {
        let dialer = self.http.pool.dialer.clone().unverified();
        self.http.pool = Arc::new(super::Pool::new(dialer.clone()));
        Self { links: Arc::new(Links::new(dialer)), ..self }
    }

    /// Asks for a snapshot of all keys, which comes in pieces. A store whose v2 API has users gives it to the root of that API only, who
    /// is then the user of `v2`.
    ///
    /// # Errors
    /// The store's answer, or there is none.
    pub async fn snapshot(&self, v2: &super::Client) -> Result<Streaming<SnapshotResponse>, Status> {
        let mut snapshots = MaintenanceClient::new(self.channel());
        let answered = snapshots.snapshot(SnapshotRequest {}).await;
        let answered = match (answered, v2.login_of_v2()) {
            (Err(refused), Some(login)) if login::wants_v2_root(&refused) => {
                let mut request = Request::new(SnapshotRequest {});
                request.metadata_mut().insert("authorization", login);
                snapshots.snapshot(request).await
            }
            (answered, _) => answered,
        };
        Ok(answered?.into_inner())
    }

    /// The same client for other endpoints; connections, credentials and limits are shared.
    ///
    /// # Errors
    /// As [`Client::new`].
    pub fn with_endpoints(&self, endpoints: &[String]) -> Result<Self, ClientError> {
        Ok(Self { http: self.http.with_endpoints(endpoints)?, ..self.clone() })
    }

    /// The endpoints in the order given, without trailing slashes.
    pub fn endpoints(&self) -> Vec<String> {
        self.http.endpoints()
    }

    /// A client of the v2 API for the same endpoints and with the same settings.
    pub fn v2(&self) -> &super::Client {
        &self.http
    }

    /// Reads the keys of a range.
    ///
    /// # Errors
    /// [`ClientError::Rpc`] as the store answered, or what kept it from answering. This holds for every call.
    pub async fn range(&self, request: RangeRequest) -> Result<RangeResponse, ClientError> {
        self.unary(Route::Read, "/etcdserverpb.KV/Range", &request).await
    }

    /// Writes a key.
    ///
    /// # Errors
    /// As [`Client::range`]; [`ClientError::Unanswered`] if it may have been carried out. This holds for every write.
    pub async fn put(&self, request: PutRequest) -> Result<PutResponse, ClientError> {
        self.unary(Route::Write, "/etcdserverpb.KV/Put", &request).await
    }

    /// Deletes the keys of a range.
    ///
    /// # Errors
    /// As [`Client::put`].
    pub async fn delete_range(
        &self,
        request: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, ClientError> {
        self.unary(Route::Write, "/etcdserverpb.KV/DeleteRange", &request).await
    }

    /// Compares keys, and then reads and writes at one revision.
    ///
    /// # Errors
    /// As [`Client::put`], or as [`Client::range`] if it only reads.
    pub async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, ClientError> {
        let route = if is_read_only(&request) { Route::Read } else { Route::Write };
        self.unary(route, "/etcdserverpb.KV/Txn", &request).await
    }

    /// Forgets the history before a revision.
    ///
    /// # Errors
    /// As [`Client::put`].
    pub async fn compact(&self, request: CompactionRequest) -> Result<CompactionResponse, ClientError> {
        self.unary(Route::Write, "/etcdserverpb.KV/Compact", &request).await
    }

    /// Grants a lease, to which keys can be attached.
    ///
    /// # Errors
    /// As [`Client::put`].
    pub async fn lease_grant(&self, request: LeaseGrantRequest) -> Result<LeaseGrantResponse, ClientError> {
        self.unary(Route::Write, "/etcdserverpb.Lease/LeaseGrant", &request).await
    }

    /// Ends a lease and deletes its keys.
    ///
    /// # Errors
    /// As [`Client::put`].
    pub async fn lease_revoke(
        &self,
        request: LeaseRevokeRequest,
    ) -> Result<LeaseRevokeResponse, ClientError> {
        self.unary(Route::Write, "/etcdserverpb.Lease/LeaseRevoke", &request).await
    }

    /// How much time a lease has left. A lease that is unknown has a TTL of -1, which is no error.
    ///
    /// # Errors
    /// As [`Client::range`].
    pub async fn lease_time_to_live(
        &self,
        request: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, ClientError> {
        self.unary(Route::Read, "/etcdserverpb.Lease/LeaseTimeToLive", &request).await
    }

    /// All leases.
    ///
    /// # Errors
    /// As [`Client::range`].
    pub async fn lease_leases(
        &self,
        request: LeaseLeasesRequest,
    ) -> Result<LeaseLeasesResponse, ClientError> {
        self.unary(Route::Read, "/etcdserverpb.Lease/LeaseLeases", &request).await
    }

    /// Renews a lease again and again, for as long as the result is polled.
    pub fn lease_keep_alive(&self, id: i64) -> KeepAlive {
        KeepAlive::new(self.clone(), id)
    }

    /// Watches a range. Opens no stream until the result is polled.
    pub fn watch(&self, request: WatchCreateRequest) -> Watch {
        Watch::new(self.clone(), request)
    }

    /// The state of the member at exactly this URL.
    ///
    /// # Errors
    /// As [`Client::range`].
    pub async fn status(&self, client_url: &str) -> Result<StatusResponse, ClientError> {
        self.unary(
            Route::At(client_url, self.request_timeout),
            "/etcdserverpb.Maintenance/Status",
            &StatusRequest {},
        )
        .await
    }

    /// Lists, raises or disarms alarms, through the member at exactly this URL.
    ///
    /// # Errors
    /// As [`Client::put`].
    pub async fn alarm(&self, client_url: &str, request: AlarmRequest) -> Result<AlarmResponse, ClientError> {
        self.unary(Route::At(client_url, self.request_timeout), "/etcdserverpb.Maintenance/Alarm", &request)
            .await
    }

    /// Gives the disk space of deleted keys back, at the member at exactly this URL. It may take minutes, so there is no limit
    /// but that of the connection, which notices a server that hangs.
    ///
    /// # Errors
    /// As [`Client::put`].
    pub async fn defragment(&self, client_url: &str) -> Result<DefragmentResponse, ClientError> {
        self.unary(Route::At(client_url, None), "/etcdserverpb.Maintenance/Defragment", &DefragmentRequest {})
            .await
    }

    /// Hands leadership over from the member at exactly this URL, which leads.
    ///
    /// # Errors
    /// As [`Client::put`].
    pub async fn move_leader(
        &self,
        client_url: &str,
        request: MoveLeaderRequest,
    ) -> Result<MoveLeaderResponse, ClientError> {
        self.unary(
            Route::At(client_url, self.request_timeout),
            "/etcdserverpb.Maintenance/MoveLeader",
            &request,
        )
        .await
    }

    /// The hash of the keys that the member at exactly this URL has.
    ///
    /// # Errors
    /// As [`Client::range`].
    pub async fn hash_kv(
        &self,
        client_url: &str,
        request: HashKvRequest,
    ) -> Result<HashKvResponse, ClientError> {
        self.unary(Route::At(client_url, self.request_timeout), "/etcdserverpb.Maintenance/HashKV", &request)
            .await
    }

    /// For any generated client. A call goes to the endpoint that worked last, or to the next one that takes it, and is not
    /// repeated. The generated client's own limit for an answer is 4 MiB.
    pub fn channel(&self) -> Channel {
        Channel::new(&self.links, self.login.as_ref(), &self.http.endpoints, &self.http.pinned)
    }

    /// As [`Client::channel`], for the server at exactly this URL.
    ///
    /// # Errors
    /// [`ClientError::Config`] if it is no URL.
    pub fn channel_to(&self, client_url: &str) -> Result<Channel, ClientError> {
        Ok(self.channel().only(self.http.endpoint(client_url)?))
    }
}

/// The end of the range of all keys that begin with `prefix`, as requests want it.
pub fn end_of_prefix(prefix: &[u8]) -> Vec<u8> {
    match prefix.iter().rposition(|byte| *byte < 0xff) {
        Some(last) => {
            let mut end = prefix[..=last].to_vec();
            end[last] += 1;
            end
        }
        None => vec![0],
    }
}

#[cfg(test)]
mod tests {
    use super::end_of_prefix;

    #[test]
    fn the_end_of_a_prefix_is_the_first_key_behind_it() {
        assert_eq!(end_of_prefix(b"/a/"), b"/a0");
        assert_eq!(end_of_prefix(b"a\xff\xff"), b"b");
        assert_eq!(end_of_prefix(b"\xff"), b"\0");
        assert_eq!(end_of_prefix(b""), b"\0");
    }
}
