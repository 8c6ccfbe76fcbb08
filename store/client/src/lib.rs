//! Asynchronous clients for etcd's APIs, which work with Weft's store and with etcd. [`Client`] uses the v2
//! API, and [`v3::Client`] uses the v3 API.
//!
//! A client has one or more endpoints. It keeps using the endpoint that last worked, and fails over to the
//! next. Reads and unconditional writes try every endpoint in turn, and treat a 5xx status as a failure of
//! that endpoint. Creates, conditional writes and deletes are not idempotent, so they fail over only if the
//! endpoint cannot have received them, or has rejected them because it is overloaded or its disk is full.
//!
//! The client caches no keys. Before it opens a connection, it reloads the TLS files if they have changed. It
//! uses a proxy only if [`Client::through`] sets one, and ignores the proxy environment variables. It follows
//! no redirects, because neither etcd nor this store sends any.
//!
//! ```no_run
//! # async fn example() -> Result<(), store_client::ClientError> {
//! use store_client::{Client, Config, GetOptions};
//! let endpoints = vec!["http://127.0.0.1:2379".into()];
//! let client = Client::new(Config { endpoints, ..Config::default() })?;
//! let options = GetOptions { quorum: true, ..Default::default() };
//! let config = client.get("/coreos.com/network/config", options).await?;
//! println!("{:?}", config.node.and_then(|node| node.value));
//! # Ok(()) }
//! ```

#![warn(missing_docs)]

mod call;
pub mod clients;
mod conn;
mod dial;
mod error;
mod files;
pub mod json;
mod member_errors;
mod members;
pub mod pem;
mod printable;
mod revocations;
mod tls;
pub mod trust;
mod types;
mod url;
pub mod usage;
mod users;
pub mod v3;
mod verifier;

#[cfg(test)]
mod tests;
#[cfg(test)]
mod tls_tests;

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use base64::Engine as _;
use bytes::Bytes;
use http_body_util::Full;
use hyper::{Method, Request, header};

use call::{
    CallBody, HttpCall, decode, decode_keys_response, http_error, is_rejected, put_call, server_error,
};
use conn::{ExchangeTimeout, HttpResponse, Pool};
use dial::{Dialer, HttpProxy};
use url::Endpoint;

pub use dial::{connect_any, open_tunnel};
pub use error::ClientError;
pub use files::FromFiles;
pub use member_errors::REJECTED_METADATA;
pub use members::peer_urls;
pub use printable::{Printable, printable};
pub use revocations::Revocations;
pub use tls::TlsFiles;
pub use types::{
    Alarm, DataMemory, DeleteOptions, GetOptions, Health, Identity, Member, Node, PutOptions, Response,
};
pub use url::{escape_path, without_login};
pub use users::UsersRequest;
pub use verifier::{AnyCertificate, ServerCheck, ServerVerifier};

/// The connection settings of a client.
#[derive(Clone)]
pub struct Config {
    /// The server URLs (`http://host:port` or `https://host:port`), in the order in which they are tried. At
    /// least one is required.
    pub endpoints: Vec<String>,
    /// The TLS files for `https` endpoints.
    pub tls: TlsFiles,
    /// The user name. The v2 client sends it with every request, and the v3 client exchanges it for a token.
    pub username: Option<String>,
    /// The user's password.
    pub password: Option<String>,
    /// The TCP connect timeout. The default is 1 s.
    pub dial_timeout: Duration,
    /// The timeout for connecting to one endpoint and receiving its response. `None` disables it. The default
    /// of 10 s exceeds etcd's own request timeout (7 s), so that the server's error arrives first. It does
    /// not apply to watches.
    pub request_timeout: Option<Duration>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            endpoints: vec!["http://127.0.0.1:2379".to_owned()],
            tls: TlsFiles::default(),
            username: None,
            password: None,
            dial_timeout: Duration::from_secs(1),
            request_timeout: Some(Duration::from_secs(10)),
        }
    }
}

impl fmt::Debug for Config {
    /// Leaves the password out.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Config")
            .field("endpoints", &self.endpoints)
            .field("tls", &self.tls)
            .field("username", &self.username)
            .field("dial_timeout", &self.dial_timeout)
            .field("request_timeout", &self.request_timeout)
            .finish_non_exhaustive()
    }
}

/// A client of the v2 API. Clones share the connection pool and the preferred endpoint.
#[derive(Clone)]
pub struct Client {
    endpoints: Arc<[Endpoint]>,
    /// The index of the endpoint to try first.
    pinned: Arc<AtomicUsize>,
    pool: Arc<Pool>,
    authorization: Option<header::HeaderValue>,
    request_timeout: Option<Duration>,
    /// The URL path prefix of the keys API, normally `/v2/keys`.
    keys_prefix: Arc<str>,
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
    /// Returns [`ClientError::Config`], naming the URL or file, if there is no endpoint, a URL is invalid, a
    /// file is unreadable or unusable, a certificate lacks its key, or an `https` endpoint has neither a CA
    /// file nor system CA certificates.
    pub fn new(config: Config) -> Result<Self, ClientError> {
        let is_https = config.endpoints.iter().any(|url| weft_common::url::is_tls(url));
        let tls = tls::open(&config.tls, is_https)?;
        Self::with_tls(config, tls)
    }

    /// Creates a client whose TLS files are already loaded.
    fn with_tls(config: Config, tls: tls::CurrentConfigs) -> Result<Self, ClientError> {
        let Config { endpoints, tls: _, username, password, dial_timeout, request_timeout } = config;
        let pool = Pool::new(Dialer::new(tls, dial_timeout));
        let authorization = username
            .map(|user| basic_auth_header(&user, &password.unwrap_or_default()))
            .transpose()
            .map_err(|e| ClientError::Config { field: "username", why: e.to_string() })?;

        let without_endpoints = Self {
            endpoints: Arc::new([]),
            pinned: Arc::default(),
            pool: Arc::new(pool),
            authorization,
            request_timeout,
            keys_prefix: url::KEYS.into(),
        };
        without_endpoints.with_endpoints(&endpoints)
    }

    /// Sets the URL path prefix of the keys API, for a server that does not use `/v2/keys`.
    #[must_use]
    pub fn with_keys_at(self, path: &str) -> Self {
        Self { keys_prefix: path.into(), ..self }
    }

    /// Makes the client connect through the HTTP proxy at the URL `proxy`.
    ///
    /// # Errors
    /// Returns [`ClientError::Config`] if `proxy` is not `http://host:port` or
    /// `http://name:password@host:port`.
    pub fn through(self, proxy: &str) -> Result<Self, ClientError> {
        let dialer = self.pool.dialer.clone().through(HttpProxy::parse(proxy)?);
        Ok(Self { pool: Arc::new(Pool::new(dialer)), ..self })
    }

    /// Returns a client for other endpoints that shares this client's connections, credentials and timeouts.
    ///
    /// # Errors
    /// [`ClientError::Config`] as for [`Client::new`].
    pub fn with_endpoints(&self, endpoints: &[String]) -> Result<Self, ClientError> {
        if endpoints.is_empty() {
            return Err(ClientError::Config { field: "endpoints", why: "no endpoint given".to_owned() });
        }

        let endpoints = endpoints.iter().map(|url| self.endpoint(url)).collect::<Result<Vec<_>, _>>()?;
        Ok(Self { endpoints: endpoints.into(), pinned: Arc::default(), ..self.clone() })
    }

    /// Returns the endpoints in their configured order, without trailing slashes.
    pub fn endpoints(&self) -> Vec<String> {
        self.endpoints.iter().map(|e| e.url.clone()).collect()
    }

    fn endpoint(&self, url: &str) -> Result<Endpoint, ClientError> {
        self.check_tls_available(Endpoint::parse(url)?)
    }

    fn check_tls_available(&self, endpoint: Endpoint) -> Result<Endpoint, ClientError> {
        if endpoint.https && !self.pool.dialer.has_tls() {
            return Err(ClientError::Config {
                field: "tls.ca",
                why: format!("{}: {}", endpoint.url, dial::NO_CA),
            });
        }
        Ok(endpoint)
    }

    /// Reads a key or directory.
    ///
    /// # Errors
    /// Returns [`ClientError::Api`] with the store's error (100 if the key does not exist), or a transport
    /// error.
    pub async fn get(&self, key: &str, options: GetOptions) -> Result<Response, ClientError> {
        let query = [
            ("quorum", options.quorum.to_string()),
            ("recursive", options.recursive.to_string()),
            ("sorted", options.sorted.to_string()),
        ];
        let call = HttpCall::get(url::with_query(&url::key_path(key), &query));
        decode_keys_response(self.send_with_failover(&call, self.exchange_timeout()).await?)
    }

    /// Writes a key or directory: set, create, update or compare-and-swap, depending on the options.
    ///
    /// # Errors
    /// Returns [`ClientError::Api`] with the store's error, such as 101 (compare failed), 105 (key exists) or
    /// 100 (key not found).
    pub async fn put(&self, key: &str, options: PutOptions) -> Result<Response, ClientError> {
        let call = put_call(key, &options);
        let timeout = self.exchange_timeout();
        let result = if options.is_conditional() {
            self.send_at_most_once(&call, timeout).await
        } else {
            self.send_with_failover(&call, timeout).await
        };
        decode_keys_response(result?)
    }

    /// Creates an in-order key below `dir`. Its name is the store's index, so names sort in order of
    /// creation.
    ///
    /// # Errors
    /// Fails like [`Client::put`].
    pub async fn post(&self, dir: &str, value: &str, ttl: Option<u64>) -> Result<Response, ClientError> {
        let mut body = vec![("value", value.to_owned())];
        body.extend(ttl.map(|ttl| ("ttl", ttl.to_string())));
        let call =
            HttpCall { method: Method::POST, path: url::key_path(dir), body: Some(CallBody::form(&body)) };
        decode_keys_response(self.send_at_most_once(&call, self.exchange_timeout()).await?)
    }

    /// Deletes a key or directory, or compares and deletes.
    ///
    /// # Errors
    /// Fails like [`Client::put`], or with error code 108 if a directory is not empty.
    pub async fn delete(&self, key: &str, options: DeleteOptions) -> Result<Response, ClientError> {
        let mut query = Vec::new();
        if options.dir {
            query.push(("dir", "true".to_owned()));
        }
        query.extend(options.prev_index.map(|index| ("prevIndex", index.to_string())));
        query.extend(options.prev_value.map(|value| ("prevValue", value)));
        if options.recursive {
            query.push(("recursive", "true".to_owned()));
        }

        let path = url::with_query(&url::key_path(key), &query);
        let call = HttpCall { method: Method::DELETE, path, body: None };
        decode_keys_response(self.send_at_most_once(&call, self.exchange_timeout()).await?)
    }

    /// Waits for the first change whose index is at least `wait_index`, or for the next change if that is
    /// `None`.
    ///
    /// A result of `None` means that the server closed the poll without an event: poll again. There is no
    /// time limit once the server has accepted the poll; drop the future to give up.
    ///
    /// # Errors
    /// Returns [`ClientError::Api`] with code 401 if `wait_index` is older than the store's history. Read the
    /// key again, and resume at that response's `etcd_index` plus one.
    pub async fn watch_once(
        &self,
        key: &str,
        wait_index: Option<u64>,
        recursive: bool,
    ) -> Result<Option<Response>, ClientError> {
        let mut query = vec![("recursive", recursive.to_string()), ("wait", "true".to_owned())];
        query.extend(wait_index.map(|index| ("waitIndex", index.to_string())));
        let call = HttpCall::get(url::with_query(&url::key_path(key), &query));

        let (endpoint, response) = self.send_with_failover(&call, ExchangeTimeout::LongPoll).await?;
        if response.status == 200 && response.body.is_empty() {
            return Ok(None);
        }
        decode_keys_response((endpoint, response)).map(Some)
    }

    /// Lists the members (`GET /v2/members`), ordered by numeric id.
    ///
    /// # Errors
    /// Fails if no endpoint returns a valid response.
    pub async fn members(&self) -> Result<Vec<Member>, ClientError> {
        let (endpoint, response) = self
            .send_with_failover(&HttpCall::get("/v2/members".to_owned()), self.exchange_timeout())
            .await?;
        let list: types::MemberList = decode(endpoint, &response, "the list of members")?;
        Ok(list.members)
    }

    /// Returns the leader (`GET /v2/members/leader`).
    ///
    /// # Errors
    /// Fails if no endpoint returns a valid response. During an election the error is
    /// [`ClientError::Unavailable`].
    pub async fn leader(&self) -> Result<Member, ClientError> {
        let (endpoint, response) = self
            .send_with_failover(&HttpCall::get("/v2/members/leader".to_owned()), self.exchange_timeout())
            .await?;
        decode(endpoint, &response, "the leader")
    }

    /// Returns the health and the alarms that the server at `client_url` reports (`GET <url>/health`),
    /// without failover.
    ///
    /// # Errors
    /// Fails if the server is unreachable or its response is not a health report.
    pub async fn health(&self, client_url: &str) -> Result<Health, ClientError> {
        let endpoint = self.endpoint(client_url)?;
        let response = self.send_to(&endpoint, &HttpCall::get("/health".to_owned())).await?;
        // Ignore the status: an unhealthy server sends its report with a 503.
        let body: types::HealthBody =
            serde_json::from_slice(&response.body).map_err(|_| http_error(&endpoint, &response))?;
        Ok(body.into())
    }

    /// Returns the version of the server at `client_url` (`GET <url>/version`), such as `3.4.23`, without
    /// failover.
    ///
    /// # Errors
    /// Fails if the server is unreachable or its response is invalid.
    pub async fn version(&self, client_url: &str) -> Result<String, ClientError> {
        let endpoint = self.endpoint(client_url)?;
        let response = self.send_to(&endpoint, &HttpCall::get("/version".to_owned())).await?;
        let version: types::VersionBody = decode(&endpoint, &response, "the version")?;
        Ok(version.etcdserver)
    }

    /// Returns the member ID, clock and peer certificate of the server at `client_url`
    /// (`GET <url>/v2/stats/self`), without failover.
    ///
    /// # Errors
    /// Fails if the server is unreachable.
    pub async fn identity(&self, client_url: &str) -> Result<Identity, ClientError> {
        let endpoint = self.endpoint(client_url)?;
        let response = self.send_to(&endpoint, &HttpCall::get("/v2/stats/self".to_owned())).await?;
        // An etcd without the v2 API reports its member ID only through the v3 API.
        let mut stats: types::SelfStats = serde_json::from_slice(&response.body).unwrap_or_default();

        if stats.id.is_empty() {
            let status = HttpCall {
                method: Method::POST,
                path: V3_STATUS_PATH.to_owned(),
                body: Some(CallBody::json("{}".to_owned())),
            };
            let response = self.send_to(&endpoint, &status).await;
            stats.id = response.ok().and_then(|response| member_id(&response.body)).unwrap_or_default();
        }

        let number = |name: &str| response.headers.get(name)?.to_str().ok()?.parse::<u64>().ok();
        let memory = number("x-data-memory-bytes").zip(number("x-data-memory-limit-bytes"));
        let date = response.headers.get(header::DATE).and_then(|date| date.to_str().ok());
        let peer_certificate = base64::engine::general_purpose::STANDARD.decode(stats.peer_certificate).ok();
        Ok(Identity {
            member: Some(stats.id).filter(|id| !id.is_empty()),
            date: date.map(str::to_owned),
            peer_certificate: peer_certificate.filter(|der| !der.is_empty()),
            save_time_ms: number("x-save-time-ms"),
            data_memory: memory.map(|(used_bytes, limit_bytes)| DataMemory { used_bytes, limit_bytes }),
        })
    }

    /// Returns the release of Weft that the member at `client_url` runs. etcd does not report one.
    ///
    /// # Errors
    /// Fails if the member is unreachable.
    pub async fn release(&self, client_url: &str) -> Result<Option<String>, ClientError> {
        let endpoint = self.endpoint(client_url)?;
        let response = self.send_to(&endpoint, &HttpCall::get("/v2/stats/self".to_owned())).await?;
        Ok(response.headers.get("x-weft-release").and_then(|value| value.to_str().ok()).map(str::to_owned))
    }

    /// Returns the DER certificate chain of the server at `client_url`, leaf first, or an empty list without
    /// TLS. The chain is not verified, so expired certificates are returned too. Only a TLS handshake is
    /// sent.
    ///
    /// # Errors
    /// Fails if the connection or the handshake fails.
    pub async fn presented_certificates(&self, client_url: &str) -> Result<Vec<Vec<u8>>, ClientError> {
        let endpoint = self.endpoint(client_url)?;
        match self.pool.dialer.certificates(&endpoint).await {
            Ok(certificates) => Ok(certificates.into_iter().map(|der| der.to_vec()).collect()),
            Err(why) => Err(ClientError::Unavailable { attempts: vec![(endpoint.url, why.to_string())] }),
        }
    }

    /// Sends a GET request to any URL with this client's certificates and credentials. Returns the HTTP
    /// status and the body.
    ///
    /// # Errors
    /// Fails only if no response arrives. Any HTTP status is a success.
    pub async fn raw_get(&self, url: &str) -> Result<(u16, Vec<u8>), ClientError> {
        let (endpoint, path) = Endpoint::split(url)?;
        let endpoint = self.check_tls_available(endpoint)?;
        let response = self.send_to(&endpoint, &HttpCall::get(path)).await?;
        Ok((response.status, response.body.into()))
    }

    fn exchange_timeout(&self) -> ExchangeTimeout {
        ExchangeTimeout::Total(self.request_timeout)
    }

    /// Sends `call` to one endpoint, without failover.
    async fn send_to(&self, endpoint: &Endpoint, call: &HttpCall) -> Result<HttpResponse, ClientError> {
        let request = self.request(endpoint, call)?;
        self.pool.exchange(endpoint, request, self.exchange_timeout(), true).await.map_err(|failure| {
            ClientError::Unavailable { attempts: vec![(endpoint.url.clone(), failure.why)] }
        })
    }

    /// Tries every endpoint in turn, starting with the preferred one, until one responds with a status below
    /// 500.
    async fn send_with_failover(
        &self,
        call: &HttpCall,
        timeout: ExchangeTimeout,
    ) -> Result<(&Endpoint, HttpResponse), ClientError> {
        let mut attempts = Vec::new();
        for (index, endpoint) in self.failover_order() {
            let request = self.request(endpoint, call)?;
            let why = match self.pool.exchange(endpoint, request, timeout, true).await {
                Ok(response) if response.status < 500 => {
                    self.pin(index);
                    return Ok((endpoint, response));
                }
                Ok(response) => server_error(&response),
                Err(failure) => failure.why,
            };

            tracing::debug!(endpoint = endpoint.url, why, "endpoint failed");
            attempts.push((endpoint.url.clone(), why));
        }

        Err(ClientError::Unavailable { attempts })
    }

    /// Works like [`Client::send_with_failover`], but stops at the first endpoint that may have applied the
    /// request.
    async fn send_at_most_once(
        &self,
        call: &HttpCall,
        timeout: ExchangeTimeout,
    ) -> Result<(&Endpoint, HttpResponse), ClientError> {
        let mut attempts = Vec::new();
        let mut rejection = None;
        for (index, endpoint) in self.failover_order() {
            let request = self.request(endpoint, call)?;
            match self.pool.exchange(endpoint, request, timeout, false).await {
                Ok(response) if is_rejected(&response) => {
                    tracing::debug!(
                        endpoint = endpoint.url,
                        why = server_error(&response),
                        "endpoint failed"
                    );
                    rejection = Some((endpoint, response));
                }
                Ok(response) => {
                    // After a 5xx response, the next request starts at the next endpoint.
                    let next = if response.status < 500 { index } else { index + 1 };
                    self.pin(next);
                    return Ok((endpoint, response));
                }
                Err(failure) if failure.sent => {
                    self.pin(index + 1);
                    return Err(ClientError::Unanswered { endpoint: endpoint.url.clone(), why: failure.why });
                }
                Err(failure) => attempts.push((endpoint.url.clone(), failure.why)),
            }
        }

        rejection.ok_or(ClientError::Unavailable { attempts })
    }

    /// Makes the next request start at the endpoint `index`, which wraps around.
    fn pin(&self, index: usize) {
        self.pinned.store(index % self.endpoints.len(), Ordering::Relaxed);
    }

    fn failover_order(&self) -> impl Iterator<Item = (usize, &Endpoint)> {
        let count = self.endpoints.len();
        let first = self.pinned.load(Ordering::Relaxed);
        (0..count).map(move |step| (first + step) % count).map(|index| (index, &self.endpoints[index]))
    }

    fn request(&self, endpoint: &Endpoint, call: &HttpCall) -> Result<Request<Full<Bytes>>, ClientError> {
        let path = match call.path.strip_prefix(url::KEYS) {
            Some(key) => [&*self.keys_prefix, key].concat(),
            None => call.path.clone(),
        };

        // A proxy needs the absolute URL (RFC 9112 section 3.2.2). With TLS the request is tunnelled, so only
        // the server reads it.
        let is_for_proxy = self.pool.dialer.has_proxy() && !endpoint.https && endpoint.socket.is_none();
        let path = if is_for_proxy { format!("{}{path}", endpoint.url) } else { path };

        let mut request = Request::builder()
            .method(call.method.clone())
            .uri(path)
            .header(header::HOST, &endpoint.authority)
            .header(header::USER_AGENT, concat!("weft/", env!("CARGO_PKG_VERSION")));
        if is_for_proxy && let Some(login) = self.pool.dialer.proxy_authorization() {
            request = request.header(header::PROXY_AUTHORIZATION, login);
        }
        if let Some(value) = &self.authorization {
            request = request.header(header::AUTHORIZATION, value);
        }
        if let Some(body) = &call.body {
            request = request.header(header::CONTENT_TYPE, body.content_type);
        }

        tracing::debug!("cURL Command: {}", call.as_curl(endpoint));
        let body = call.body.as_ref().map_or_else(String::new, |body| body.text.clone());
        request
            .body(Full::new(Bytes::from(body)))
            .map_err(|e| ClientError::Config { field: "endpoints", why: e.to_string() })
    }
}

/// The path of the v3 status call, which reports the member ID. It exists since etcd 3.4.
const V3_STATUS_PATH: &str = "/v3/maintenance/status";

/// Extracts the member ID from a v3 status response, in hexadecimal as in the v2 API.
fn member_id(status: &[u8]) -> Option<String> {
    let status: serde_json::Value = serde_json::from_slice(status).ok()?;
    let id: u64 = status["header"]["member_id"].as_str()?.parse().ok()?;
    Some(format!("{id:x}"))
}

/// Builds the header for HTTP basic authentication (RFC 7617), marked as sensitive to keep it out of debug
/// output.
fn basic_auth_header(user: &str, password: &str) -> Result<header::HeaderValue, header::InvalidHeaderValue> {
    let encoded = base64::engine::general_purpose::STANDARD.encode(format!("{user}:{password}"));
    let mut value = header::HeaderValue::from_str(&format!("Basic {encoded}"))?;
    value.set_sensitive(true);
    Ok(value)
}
