//! A client for the HTTP API on the Unix socket of Docker or podman. The agents inspect and change Docker's
//! objects through it. Besides Compose, only the transfers of images use Docker's command line, which has the
//! logins to registries.
//!
//! [`activation`] keeps a request from starting a stopped Docker, and [`docker`] is the typed client for
//! Docker's containers and networks.

mod activation;
pub(crate) mod docker;

use std::cell::RefCell;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use cli_common::output::to_line;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::{Method, Request, Response, StatusCode, header};
use overlay_api::containers::engine::InvalidResponse;
use overlay_api::http_client::Connection;
use tokio::net::UnixStream;
use tokio::time::timeout;

use self::activation::Activation;

const TIMEOUT: Duration = Duration::from_secs(10);
/// The size limit for a response. It is large because the container list includes all labels.
const MAX_RESPONSE_BYTES: usize = 64 << 20;
/// The size limit for one event, which includes all labels of one container.
const MAX_LINE_BYTES: usize = 4 << 20;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ApiError {
    #[error("it is not running")]
    Stopped,
    #[error("it has closed the connection")]
    Closed,
    #[error("no answer within {0:?}")]
    Timeout(Duration),
    /// A change has failed. Contains the runtime's error message.
    #[error("{0}")]
    Failed(String),
    #[error("it responded with {0}")]
    Refused(StatusCode),
    #[error("its response is truncated or too large")]
    Incomplete,
    #[error(transparent)]
    Invalid(#[from] InvalidResponse),
    #[error(transparent)]
    Connect(io::Error),
}

pub(crate) struct Api<'a> {
    socket: &'a Path,
    activation: Activation,
    /// How long a query may take.
    timeout: Duration,
    /// Idle connections are reused, because opening a new one may require a query to systemd.
    idle: RefCell<Vec<Connection>>,
}

/// A streaming response, which is read line by line.
pub(crate) struct Lines {
    body: Incoming,
    unread: Vec<u8>,
    _connection: Connection,
}

impl<'a> Api<'a> {
    pub(crate) fn new(socket: &'a Path) -> Self {
        Self { socket, activation: Activation::default(), timeout: TIMEOUT, idle: RefCell::default() }
    }

    pub(crate) async fn get(&self, path: &str) -> Result<Bytes, ApiError> {
        let exchange = async {
            let (response, connection) = self.request(path).await?;
            let status = response.status();
            let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await;
            let body = body.map_err(|_| ApiError::Incomplete)?.to_bytes();
            self.idle.borrow_mut().push(connection);
            if status.is_success() { Ok(body) } else { Err(ApiError::Refused(status)) }
        };
        timeout(self.timeout, exchange).await.map_err(|_| ApiError::Timeout(self.timeout))?
    }

    /// Sends a mutating request. It is never retried, so it always uses a new connection. `304 Not Modified`
    /// counts as success. Returns the beginning of the response, once all of it has arrived.
    async fn change(
        &self,
        method: Method,
        path: &str,
        body: Option<&serde_json::Value>,
        limit: Duration,
    ) -> Result<Vec<u8>, ApiError> {
        let request = Request::builder().method(method).uri(format!("http://localhost{path}"));
        let request = request.header(header::CONTENT_TYPE, "application/json");
        let request = request.body(body.map_or_default(ToString::to_string).into());
        let request = request.expect("paths are made of constants, numbers and checked IDs");

        let exchange = async {
            let mut connection = self.connect().await?;
            let response = connection.send(request).await.map_err(|_| ApiError::Closed)?;
            let status = response.status();

            let (mut frames, mut body) = (response.into_body(), Vec::new());
            while let Some(Ok(frame)) = frames.frame().await {
                body.extend_from_slice(&frame.into_data().unwrap_or_default());
                body.truncate(MAX_LINE_BYTES);
            }
            if status.is_success() || status == StatusCode::NOT_MODIFIED {
                return Ok(body);
            }

            let error_body: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
            match error_body["message"].as_str() {
                Some(message) => Err(ApiError::Failed(to_line(message))),
                None => Err(ApiError::Refused(status)),
            }
        };
        timeout(limit, exchange).await.map_err(|_| ApiError::Timeout(limit))?
    }

    pub(crate) async fn lines(&self, path: &str) -> Result<Lines, ApiError> {
        let (response, connection) =
            timeout(TIMEOUT, self.request(path)).await.map_err(|_| ApiError::Timeout(TIMEOUT))??;
        if !response.status().is_success() {
            return Err(ApiError::Refused(response.status()));
        }
        Ok(Lines { body: response.into_body(), unread: Vec::new(), _connection: connection })
    }

    async fn request(&self, path: &str) -> Result<(Response<Incoming>, Connection), ApiError> {
        loop {
            let idle = self.idle.borrow_mut().pop();
            let is_new = idle.is_none();
            let mut connection = match idle {
                Some(connection) => connection,
                None => self.connect().await?,
            };

            let request = Request::get(format!("http://localhost{path}")).body(Full::default());
            let request = request.expect("paths are made of constants, numbers and checked IDs");
            if let Ok(response) = connection.send(request).await {
                return Ok((response, connection));
            }

            // The runtime may have closed an idle connection, so only the failure of a new one is final.
            if is_new {
                return Err(ApiError::Closed);
            }
        }
    }

    async fn connect(&self) -> Result<Connection, ApiError> {
        if self.activation.would_start_docker(self.socket).await {
            return Err(ApiError::Stopped);
        }

        let stream = UnixStream::connect(self.socket).await.map_err(|error| {
            let is_absent = [ErrorKind::NotFound, ErrorKind::ConnectionRefused].contains(&error.kind());
            if is_absent { ApiError::Stopped } else { ApiError::Connect(error) }
        })?;
        Connection::http1(Box::new(stream)).await.map_err(|_| ApiError::Closed)
    }
}

impl Lines {
    /// Returns the next line. This method is cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Vec<u8>, ApiError> {
        loop {
            if let Some(end) = self.unread.iter().position(|byte| *byte == b'\n') {
                return Ok(self.unread.drain(..=end).collect());
            }
            if self.unread.len() > MAX_LINE_BYTES {
                return Err(ApiError::Incomplete);
            }

            let frame = self.body.frame().await.and_then(Result::ok).ok_or(ApiError::Closed)?;
            self.unread.extend_from_slice(&frame.into_data().unwrap_or_default());
        }
    }
}
