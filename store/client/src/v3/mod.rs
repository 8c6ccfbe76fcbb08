//! A client of etcd's v3 API, for this store and for etcd.
//!
//! Configuration and failover work as in the v2 client. A read fails over after any member-local error, and a
//! write only if no server can have applied it. Each endpoint has one HTTP/2 connection, which all calls and
//! watches share. To use a service that has no method here, pass [`Client::channel`] to its generated client.
//!
//! ```no_run
//! # async fn example() -> Result<(), store_client::ClientError> {
//! use store_client::v3::{Client, proto::etcdserverpb::PutRequest};
//! let client = Client::new(store_client::Config::default())?;
//! client.put(PutRequest { key: "/a".into(), value: "1".into(), ..Default::default() }).await?;
//! # Ok(()) }
//! ```
//!
//! | module | what it does |
//! |---|---|
//! | `channel` | manages HTTP/2 connections and sends gRPC requests |
//! | `call` | implements failover and retries |
//! | `unary` | sends all unary calls |
//! | `range_stream` | reads a range in chunks |
//! | `login` | obtains and caches the authentication token |
//! | `members` | lists and changes the members |
//! | `users` | lists and changes users and roles |
//! | `watch`, `keep_alive` | implement watches and lease renewals that survive a member's failure |
//! | `apis` | detects which of etcd's APIs a server has |

mod apis;
mod call;
mod channel;
#[cfg(test)]
mod failover_tests;
mod keep_alive;
mod login;
mod members;
mod range_stream;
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
use tokio::time::Instant;
use tonic::{Request, Status, Streaming};

use super::{ClientError, Config, member_errors::is_member_local};
use call::{FailedCall, is_read_only};
use channel::Http2Pool;
use login::TokenLogin;
use unary::Route;

pub use apis::Apis;
pub use channel::Channel;
pub use etcd_proto as proto;
pub use keep_alive::KeepAlive;
pub use tonic::Code;
pub use watch::Watch;

/// The default limit on the size of a response, which bounds memory use.
const RESPONSE_LIMIT_BYTES: usize = super::conn::BODY_LIMIT_BYTES;

/// A client of the v3 API. Clones share the connections and the preferred endpoint.
#[derive(Clone)]
pub struct Client {
    /// The v2 client, which also holds the endpoint list and the preferred endpoint.
    http: super::Client,
    pool: Arc<Http2Pool>,
    login: Option<Arc<TokenLogin>>,
    request_timeout: Option<Duration>,
    request_limit_bytes: usize,
    response_limit_bytes: usize,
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
    /// Returns the same errors as [`super::Client::new`].
    pub fn new(config: Config) -> Result<Self, ClientError> {
        let http = super::Client::new(config.clone())?;
        Ok(Self::with_http(http, config))
    }

    /// Creates a client that does not verify server certificates, and so needs no CA certificates. A man in
    /// the middle can read and modify all its traffic.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::new`].
    pub fn new_unverified(config: Config) -> Result<Self, ClientError> {
        let tls = crate::tls::open_unverified(&config.tls)?;
        let http = super::Client::with_tls(config.clone(), tls)?;
        Ok(Self::with_http(http, config))
    }

    fn with_http(http: super::Client, config: Config) -> Self {
        let Config { username, password, request_timeout, .. } = config;
        let pool = Arc::new(Http2Pool::new(http.pool.dialer.clone()));
        // Without a password, the client certificate authenticates the user.
        let login = username.zip(password.filter(|password| !password.is_empty()));
        let login = login.map(|(name, password)| Arc::new(TokenLogin::new(name, password)));
        Self {
            http,
            pool,
            login,
            request_timeout,
            request_limit_bytes: usize::MAX,
            response_limit_bytes: RESPONSE_LIMIT_BYTES,
        }
    }

    /// Authenticates v3 calls with a token, such as a JWT, instead of a user name and a password.
    ///
    /// # Errors
    /// Returns [`ClientError::Config`] if the token cannot be sent in an HTTP header.
    pub fn with_token(self, token: &str) -> Result<Self, ClientError> {
        let token = token.parse().map_err(|_| ClientError::Config {
            field: "token",
            why: "the token contains a line break or another control character".to_owned(),
        })?;
        Ok(Self { login: Some(Arc::new(TokenLogin::with_token(token))), ..self })
    }

    /// Makes unary calls fail without being sent if their request is larger than `bytes`. By default, only
    /// the server limits the size.
    #[must_use]
    pub fn with_request_limit(self, bytes: usize) -> Self {
        Self { request_limit_bytes: bytes, ..self }
    }

    /// Makes unary calls and watches fail if a response is larger than `bytes`. The default is 128 MiB.
    #[must_use]
    pub fn with_response_limit(self, bytes: usize) -> Self {
        Self { response_limit_bytes: bytes, ..self }
    }

    /// Disables the verification of server certificates. A man in the middle can then read and modify all
    /// traffic.
    #[must_use]
    pub fn unverified(mut self) -> Self {
        let dialer = self.http.pool.dialer.clone().unverified();
        self.http.pool = Arc::new(super::Pool::new(dialer.clone()));
        Self { pool: Arc::new(Http2Pool::new(dialer)), ..self }
    }

    /// Requests a snapshot of all keys, which is streamed in chunks. If the store requires the v2 root user
    /// because v2 authentication is enabled, the request is retried with the credentials of `v2`.
    ///
    /// # Errors
    /// Returns the store's error or a transport error.
    pub async fn snapshot(&self, v2: &super::Client) -> Result<Streaming<SnapshotResponse>, Status> {
        let mut reasons = Vec::new();
        let mut last_error = Status::unavailable("no endpoint given");
        for (_, endpoint) in self.http.failover_order() {
            last_error = match Self::snapshot_from(self.channel().only(endpoint.clone()), v2).await {
                Err(status) if is_member_local(status.code(), status.message()) => status,
                result => return result,
            };
            reasons.push(last_error.message().to_owned());
        }
        Err(Status::new(last_error.code(), reasons.join("; ")))
    }

    async fn snapshot_from(
        channel: Channel,
        v2: &super::Client,
    ) -> Result<Streaming<SnapshotResponse>, Status> {
        let mut snapshots = MaintenanceClient::new(channel);
        let result = snapshots.snapshot(SnapshotRequest {}).await;
        let result = match (result, v2.basic_auth_metadata()) {
            (Err(refused), Some(login)) if login::wants_v2_root(&refused) => {
                let mut request = Request::new(SnapshotRequest {});
                request.metadata_mut().insert("authorization", login);
                snapshots.snapshot(request).await
            }
            (result, _) => result,
        };
        Ok(result?.into_inner())
    }

    /// Returns a client for other endpoints that shares this client's connections, credentials and timeouts.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::new`].
    pub fn with_endpoints(&self, endpoints: &[String]) -> Result<Self, ClientError> {
        Ok(Self { http: self.http.with_endpoints(endpoints)?, ..self.clone() })
    }

    /// Returns the endpoints in their configured order, without trailing slashes.
    pub fn endpoints(&self) -> Vec<String> {
        self.http.endpoints()
    }

    /// Connects to the server at `client_url`, unless there is a connection already. Later calls use this
    /// connection. A new connection proves that the server's process is running.
    ///
    /// # Errors
    /// Returns [`ClientError::Unavailable`] if the server does not complete the HTTP/2 handshake in time.
    pub async fn connect(&self, client_url: &str) -> Result<(), ClientError> {
        let endpoint = self.http.endpoint(client_url)?;
        let deadline = self.request_timeout.map(|limit| Instant::now() + limit);
        let connected = self.channel().only(endpoint.clone()).connect(deadline).await;
        connected.map_err(|failure| FailedCall::Unanswered(failure).into_error(&endpoint))
    }

    /// Returns a v2 client with the same endpoints and settings.
    pub fn v2(&self) -> &super::Client {
        &self.http
    }

    /// Reads the keys of a range.
    ///
    /// # Errors
    /// Returns [`ClientError::Rpc`] with the store's error, or a transport error. This applies to every call.
    pub async fn range(&self, request: RangeRequest) -> Result<RangeResponse, ClientError> {
        let route = if request.serializable { Route::LocalRead } else { Route::Read };
        self.unary(route, "/etcdserverpb.KV/Range", &request).await
    }

    /// Writes a key.
    ///
    /// # Errors
    /// Fails like [`Client::range`], or with [`ClientError::Unanswered`] if the outcome is unknown. This
    /// applies to every write.
    pub async fn put(&self, request: PutRequest) -> Result<PutResponse, ClientError> {
        self.unary(Route::Write, "/etcdserverpb.KV/Put", &request).await
    }

    /// Deletes the keys of a range.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::put`].
    pub async fn delete_range(
        &self,
        request: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, ClientError> {
        self.unary(Route::Write, "/etcdserverpb.KV/DeleteRange", &request).await
    }

    /// Compares keys, and then reads and writes at one revision.
    ///
    /// # Errors
    /// Fails like [`Client::put`], or like [`Client::range`] if the transaction is read-only.
    pub async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, ClientError> {
        let route = if is_read_only(&request) { Route::Read } else { Route::Write };
        self.unary(route, "/etcdserverpb.KV/Txn", &request).await
    }

    /// Discards the history before a revision.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::put`].
    pub async fn compact(&self, request: CompactionRequest) -> Result<CompactionResponse, ClientError> {
        self.unary(Route::Write, "/etcdserverpb.KV/Compact", &request).await
    }

    /// Grants a lease, to which keys can be attached.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::put`].
    pub async fn lease_grant(&self, request: LeaseGrantRequest) -> Result<LeaseGrantResponse, ClientError> {
        self.unary(Route::Write, "/etcdserverpb.Lease/LeaseGrant", &request).await
    }

    /// Revokes a lease and deletes its keys.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::put`].
    pub async fn lease_revoke(
        &self,
        request: LeaseRevokeRequest,
    ) -> Result<LeaseRevokeResponse, ClientError> {
        self.unary(Route::Write, "/etcdserverpb.Lease/LeaseRevoke", &request).await
    }

    /// Returns a lease's remaining TTL. An unknown lease yields a TTL of -1 instead of an error.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::range`].
    pub async fn lease_time_to_live(
        &self,
        request: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, ClientError> {
        self.unary(Route::Read, "/etcdserverpb.Lease/LeaseTimeToLive", &request).await
    }

    /// Lists all leases.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::range`].
    pub async fn lease_leases(
        &self,
        request: LeaseLeasesRequest,
    ) -> Result<LeaseLeasesResponse, ClientError> {
        self.unary(Route::Read, "/etcdserverpb.Lease/LeaseLeases", &request).await
    }

    /// Renews a lease periodically, for as long as the result is polled.
    pub fn lease_keep_alive(&self, id: i64) -> KeepAlive {
        KeepAlive::new(self.clone(), id)
    }

    /// Watches a range. Opens no stream until the result is polled.
    pub fn watch(&self, request: WatchCreateRequest) -> Watch {
        Watch::new(self.clone(), request)
    }

    /// Returns the status of the member at `client_url`, without failover.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::range`].
    pub async fn status(&self, client_url: &str) -> Result<StatusResponse, ClientError> {
        self.unary(
            Route::At(client_url, self.request_timeout),
            "/etcdserverpb.Maintenance/Status",
            &StatusRequest {},
        )
        .await
    }

    /// Lists, raises or disarms alarms through the member at `client_url`, without failover.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::put`].
    pub async fn alarm(&self, client_url: &str, request: AlarmRequest) -> Result<AlarmResponse, ClientError> {
        self.unary(Route::At(client_url, self.request_timeout), "/etcdserverpb.Maintenance/Alarm", &request)
            .await
    }

    /// Reclaims the disk space of deleted keys on the member at `client_url`. This may take minutes, so the
    /// request timeout does not apply. The connection's keepalive still detects a hung server.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::put`].
    pub async fn defragment(&self, client_url: &str) -> Result<DefragmentResponse, ClientError> {
        self.unary(Route::At(client_url, None), "/etcdserverpb.Maintenance/Defragment", &DefragmentRequest {})
            .await
    }

    /// Transfers leadership away from the member at `client_url`, which must be the leader.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::put`].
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

    /// Returns the keyspace hash of the member at `client_url`, without failover.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::range`].
    pub async fn hash_kv(
        &self,
        client_url: &str,
        request: HashKvRequest,
    ) -> Result<HashKvResponse, ClientError> {
        self.unary(Route::At(client_url, self.request_timeout), "/etcdserverpb.Maintenance/HashKV", &request)
            .await
    }

    /// Returns a channel for any generated gRPC client. A call goes to the preferred endpoint, or to the next
    /// one that accepts it, and is never resent. Generated clients have their own response limit of 4 MiB.
    pub fn channel(&self) -> Channel {
        Channel::new(&self.pool, self.login.as_ref(), &self.http.endpoints, &self.http.pinned)
    }

    /// Returns a channel like [`Client::channel`] that uses only the server at `client_url`.
    ///
    /// # Errors
    /// Returns [`ClientError::Config`] if the URL is invalid.
    pub fn channel_to(&self, client_url: &str) -> Result<Channel, ClientError> {
        Ok(self.channel().only(self.http.endpoint(client_url)?))
    }
}

/// Returns the `range_end` that selects all keys that begin with `prefix`.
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
    fn end_of_prefix_is_the_first_key_after_the_range() {
        assert_eq!(end_of_prefix(b"/a/"), b"/a0");
        assert_eq!(end_of_prefix(b"a\xff\xff"), b"b");
        assert_eq!(end_of_prefix(b"\xff"), b"\0");
        assert_eq!(end_of_prefix(b""), b"\0");
    }
}
