//! A minimal client for the Kubernetes API, with get, list, watch and patch. Retries are left to the caller.

use std::collections::BTreeMap;
use std::error::Error;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HeaderValue, RETRY_AFTER, USER_AGENT};
use hyper::{Method, Request, StatusCode};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, PercentEncode, utf8_percent_encode};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::time::timeout;
use weft_common::error::innermost;

use crate::access::{Access, AccessError, Login};
use crate::connection;
use crate::login::ExpiringLogin;
use crate::node::{Node, Page, WatchEvent, WatchLine, Watched, message};

/// How long a request may take. The API server's own limit is a minute.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(65);
/// The number of objects per page of a list.
const PAGE_SIZE: usize = 500;
/// The maximum size of a response body.
const MAX_RESPONSE_BYTES: usize = 64 << 20;
/// The maximum length of a line in a watch. The API server accepts no object larger than 3 MiB.
const MAX_LINE_BYTES: usize = 8 << 20;
/// The number of characters to show from an error response that is not a `Status` object.
const SHOWN_CHARS: usize = 200;
/// The range of a watch's `timeoutSeconds`. The value is random, so that the hosts do not all reconnect at
/// once.
const WATCH_TIMEOUT_S: std::ops::Range<u32> = 300..600;
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.');

/// Why a request has failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ApiError {
    #[error("the Kubernetes API at {server} does not answer: {why}")]
    Unreachable { server: String, why: String },
    #[error("the Kubernetes API answers {code}: {message}{}", fix(*code))]
    Status { code: u16, message: String, retry_after_s: Option<u64> },
    #[error("the answer of the Kubernetes API cannot be read: {0}")]
    Unreadable(String),
    #[error(transparent)]
    Access(#[from] AccessError),
}

fn fix(code: u16) -> &'static str {
    match code {
        401 => "; the token or client certificate has expired, or belongs to another cluster",
        403 => "; add that permission to the ClusterRole of this user",
        _ => "",
    }
}

impl ApiError {
    /// Returns the HTTP status code, if the server rejected the request.
    pub fn code(&self) -> Option<u16> {
        if let Self::Status { code, .. } = self { Some(*code) } else { None }
    }
}

/// A client of one API server. It keeps no connection.
#[derive(Debug, Clone)]
pub struct Client {
    access: Arc<Access>,
    /// The cached credentials from the exec plugin or auth provider.
    cached_login: Arc<Mutex<Option<ExpiringLogin>>>,
}

impl Client {
    /// Checks the certificates and the token. Opens no connection.
    ///
    /// # Errors
    /// Fails if a certificate, key or token is unreadable or invalid.
    pub fn new(access: Access) -> Result<Self, AccessError> {
        connection::tls(&access, &access.login)?;
        authorization(&access.login)?;
        Ok(Self { access: Arc::new(access), cached_login: Arc::default() })
    }

    /// The server's URL.
    pub fn server(&self) -> &str {
        &self.access.server.url
    }

    /// Runs the kubeconfig's exec plugin, if it has one. Requests also run it on demand, but their timeout
    /// may be too short for an interactive login.
    ///
    /// # Errors
    /// Fails if no credentials can be obtained.
    pub async fn log_in(&self) -> Result<(), AccessError> {
        self.login().await.map(drop)
    }

    fn login(&self) -> BoxFuture<'_, Result<Login, AccessError>> {
        Box::pin(async move {
            let Some(renewal) = &self.access.renewal else { return Ok(self.access.login.clone()) };
            let mut last = self.cached_login.lock().await;
            let granted = match last.take().filter(ExpiringLogin::is_valid) {
                Some(granted) => granted,
                None => renewal.run().await?,
            };
            Ok(last.insert(granted).login.clone())
        })
    }

    /// Sends a request and returns the response body. `body` holds the content type and the content.
    ///
    /// # Errors
    /// Fails if the server does not respond or returns an error status.
    pub fn request<'a>(
        &'a self,
        method: Method,
        path: &'a str,
        body: Option<(&'a str, String)>,
    ) -> BoxFuture<'a, Result<Bytes, ApiError>> {
        Box::pin(async move {
            self.with_timeout(async { self.read(self.open(method, path, body).await?).await }).await
        })
    }

    /// Reads an object. `path` may have a query.
    ///
    /// # Errors
    /// Fails if the request fails or the response cannot be parsed as `T`.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, ApiError> {
        decode(&self.request(Method::GET, path, None).await?)
    }

    /// Returns the Node with this name, if it exists.
    ///
    /// # Errors
    /// See [`Self::get`].
    pub async fn node(&self, name: &str) -> Result<Option<Node>, ApiError> {
        match self.get(&format!("/api/v1/nodes/{}", escape(name))).await {
            Err(ApiError::Status { code: 404, .. }) => Ok(None),
            outcome => outcome.map(Some),
        }
    }

    /// The name of the Node on which a pod runs.
    ///
    /// # Errors
    /// Fails if [`Self::get`] fails or the pod has no Node.
    pub async fn node_of_pod(&self, namespace: &str, name: &str) -> Result<String, ApiError> {
        let pod: Value =
            self.get(&format!("/api/v1/namespaces/{}/pods/{}", escape(namespace), escape(name))).await?;
        let node = pod["spec"]["nodeName"].as_str().filter(|node| !node.is_empty()).map(str::to_owned);
        node.ok_or_else(|| ApiError::Unreadable(format!("the pod {namespace}/{name} has no spec.nodeName")))
    }

    /// Lists all objects of a kind from a consistent, current snapshot, and passes them to `each`. Returns
    /// the snapshot's resource version.
    ///
    /// # Errors
    /// Fails if a page cannot be read. `each` may already have received some objects.
    pub async fn list<T: Watched>(&self, mut each: impl FnMut(T)) -> Result<String, ApiError> {
        let first = format!("{}?limit={PAGE_SIZE}", T::PATH);
        let mut path = first.clone();
        loop {
            let Page { metadata, items } = self.get(&path).await?;
            items.into_iter().for_each(&mut each);
            if metadata.next_page.is_empty() {
                return Ok(metadata.resource_version);
            }
            path = format!("{first}&continue={}", escape(&metadata.next_page));
        }
    }

    /// Watches all objects of a kind, or just the one named `only`, for changes after the resource version
    /// `version`.
    ///
    /// # Errors
    /// See [`Self::request`].
    pub async fn watch<T: Watched>(&self, version: &str, only: Option<&str>) -> Result<Watch<T>, ApiError> {
        let selector = only.map(|name| format!("&fieldSelector=metadata.name%3D{}", escape(name)));
        let path = format!(
            "{}?watch=1&allowWatchBookmarks=true&resourceVersion={}&timeoutSeconds={}{}",
            T::PATH,
            escape(version),
            rand::random_range(WATCH_TIMEOUT_S),
            selector.unwrap_or_default()
        );
        let body = self.with_timeout(self.open(Method::GET, &path, None)).await?;
        Ok(Watch {
            client: self.clone(),
            body,
            version: version.to_owned(),
            unread: Bytes::new(),
            line: Vec::new(),
            kind: PhantomData,
        })
    }

    /// Applies a strategic merge patch to a Node's `status` subresource, which accepts annotations too.
    /// flannel's RBAC role may patch nothing else.
    ///
    /// # Errors
    /// See [`Self::get`].
    pub async fn patch_node(&self, name: &str, patch: &Value) -> Result<Node, ApiError> {
        let path = format!("/api/v1/nodes/{}/status", escape(name));
        let body = ("application/strategic-merge-patch+json", patch.to_string());
        decode(&self.request(Method::PATCH, &path, Some(body)).await?)
    }

    /// Sets these annotations of a Node atomically, and removes those without a value.
    ///
    /// # Errors
    /// See [`Self::get`].
    pub async fn annotate(
        &self,
        name: &str,
        annotations: &BTreeMap<String, Option<String>>,
    ) -> Result<Node, ApiError> {
        self.patch_node(name, &json!({ "metadata": { "annotations": annotations } })).await
    }

    /// Sends a request and returns the unread body of a successful response.
    fn open<'a>(
        &'a self,
        method: Method,
        path: &'a str,
        body: Option<(&'a str, String)>,
    ) -> BoxFuture<'a, Result<Incoming, ApiError>> {
        Box::pin(async move {
            let mut request = Request::builder()
                .method(method)
                .uri(format!("{}{path}", self.server()))
                .header(ACCEPT, "application/json")
                .header(USER_AGENT, concat!("weft/", env!("CARGO_PKG_VERSION")));
            let login = self.login().await?;
            if let Some(authorization) = authorization(&login)? {
                request = request.header(AUTHORIZATION, authorization);
            }
            for (name, value) in &self.access.impersonation {
                request = request.header(*name, value);
            }
            if let Some((content_type, _)) = &body {
                request = request.header(CONTENT_TYPE, *content_type);
            }
            let body = Full::new(Bytes::from(body.map_or_default(|(_, text)| text)));
            let request = request.body(body).map_err(|error| self.unreachable(&error))?;
            let sent = connection::client(&self.access, &login)?.send(request).await;
            let (head, body) = sent.map_err(|error| self.unreachable(&*error))?.into_parts();
            if head.status.is_success() {
                return Ok(body);
            }
            if head.status == StatusCode::UNAUTHORIZED {
                self.cached_login.lock().await.take();
            }
            let body = self.read(body).await?;
            let raw_body = || String::from_utf8_lossy(&body).trim().chars().take(SHOWN_CHARS).collect();
            Err(ApiError::Status {
                code: head.status.as_u16(),
                message: message(&body).unwrap_or_else(raw_body),
                retry_after_s: head
                    .headers
                    .get(RETRY_AFTER)
                    .and_then(|value| value.to_str().ok()?.parse().ok()),
            })
        })
    }

    async fn read(&self, body: Incoming) -> Result<Bytes, ApiError> {
        match Limited::new(body, MAX_RESPONSE_BYTES).collect().await {
            Ok(all) => Ok(all.to_bytes()),
            Err(error) if error.is::<hyper::Error>() => Err(self.unreachable(&*error)),
            Err(_) => {
                Err(ApiError::Unreadable(format!("it is larger than {} MiB", MAX_RESPONSE_BYTES >> 20)))
            }
        }
    }

    async fn with_timeout<T>(
        &self,
        request: impl Future<Output = Result<T, ApiError>>,
    ) -> Result<T, ApiError> {
        timeout(REQUEST_TIMEOUT, Box::pin(request))
            .await
            .unwrap_or_else(|elapsed| Err(self.unreachable(&elapsed)))
    }

    fn unreachable(&self, error: &(dyn Error + 'static)) -> ApiError {
        ApiError::Unreachable { server: self.server().to_owned(), why: innermost(error) }
    }
}

/// Builds the `Authorization` header. The token is read every time, because the kubelet rotates a pod's token
/// within an hour.
fn authorization(login: &Login) -> Result<Option<HeaderValue>, AccessError> {
    let Some(token) = &login.token else { return Ok(None) };
    let text = [b"Bearer ".as_slice(), token.read()?.trim_ascii()].concat();
    let mut value =
        HeaderValue::from_bytes(&text).map_err(|_| token.error("a token must be one line of text"))?;
    value.set_sensitive(true);
    Ok(Some(value))
}

/// Percent-encodes a name or value for use in a URL.
pub fn escape(text: &str) -> PercentEncode<'_> {
    utf8_percent_encode(text, ESCAPED)
}

fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
    serde_json::from_slice(body).map_err(|error| ApiError::Unreadable(error.to_string()))
}

/// A running watch. It ends when it is dropped.
#[derive(Debug)]
pub struct Watch<T = Node> {
    client: Client,
    body: Incoming,
    version: String,
    /// The received bytes that have not yet been appended to `line`.
    unread: Bytes,
    /// The beginning of the next line.
    line: Vec<u8>,
    kind: PhantomData<fn() -> T>,
}

impl<T: Watched> Watch<T> {
    /// Returns the resource version from which the next watch resumes.
    pub fn version(&self) -> &str {
        &self.version
    }

    /// Returns the next event, or `None` when the server has closed the watch. This method is cancel safe.
    ///
    /// # Errors
    /// Fails if the connection breaks or the server sends an error. The code is 410 if the resource version
    /// is too old.
    pub async fn next(&mut self) -> Result<Option<WatchEvent<T>>, ApiError> {
        let Some(line) = self.next_line().await? else { return Ok(None) };
        match WatchLine::parse(&line).map_err(|error| ApiError::Unreadable(error.to_string()))? {
            WatchLine::Event { event, version } => {
                self.version = version;
                Ok(Some(event))
            }
            WatchLine::Error { code, message } => {
                Err(ApiError::Status { code, message, retry_after_s: None })
            }
        }
    }

    async fn next_line(&mut self) -> Result<Option<Vec<u8>>, ApiError> {
        loop {
            let end = self.unread.iter().position(|byte| *byte == b'\n');
            let part = self.unread.split_to(end.map_or(self.unread.len(), |end| end + 1));
            if self.line.len() + part.len() > MAX_LINE_BYTES {
                return Err(ApiError::Unreadable(format!(
                    "an event is larger than {} MiB",
                    MAX_LINE_BYTES >> 20
                )));
            }
            self.line.extend_from_slice(&part);
            if end.is_some() {
                return Ok(Some(std::mem::take(&mut self.line)));
            }
            let Some(frame) = self.body.frame().await else { return Ok(None) };
            self.unread =
                frame.map_err(|error| self.client.unreachable(&error))?.into_data().unwrap_or_default();
        }
    }
}
