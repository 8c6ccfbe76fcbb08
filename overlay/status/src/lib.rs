//! The client of overlayd's status socket, which speaks HTTP.
//!
//! This crate is separate from `overlay-api` because it needs the types of the data path, on which `cli-common` should not depend.
//!
//! | request | answer |
//! |---|---|
//! | `GET /v1/datapath` | a [`Report`](overlay_datapath::status::Report), as JSON |
//! | `GET /v1/datapath/pcap?packets=N&bytes=N&seconds=N&snaplen=N` | a capture as a pcapng stream, see [`overlay_datapath::recording`] |
//! | `POST /v1/datapath/pause?ms=N` | a line of text, once the shortcut is paused for so long; 0 ends a pause |
//! | `POST /v1/pod?namespace=N&name=N&uid=U&address=A` | a line of text, once the rules for a [new pod](overlay_api::wire::cni::NewPod) stand |

#![forbid(unsafe_code)]

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::{Method, Request, Response, StatusCode};
use overlay_api::http_client::send_http1;
use overlay_api::wire::cni::NewPod;
use overlay_datapath::capture::recording::Limits;
use overlay_datapath::status::Report;
use tokio::net::UnixStream;
use tokio::time::timeout;
use weft_common::error::innermost;

/// The longest pause of the shortcut. One that is forgotten ends by itself.
pub const LONGEST_PAUSE: Duration = Duration::from_secs(3600);

/// How long overlayd may take to answer, or to begin to.
const PATIENCE: Duration = Duration::from_secs(10);

/// The longest report that is read: 5,000 peers are about 1 MB.
const MAX_REPORT_BYTES: usize = 64 << 20;

/// Why there is no answer. Each text names the socket.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error(
        "{}: no such socket: overlayd is not running or has not got its subnet yet (see its log), \
         or its -status-socket says another path",
        .0.display()
    )]
    Absent(PathBuf),
    #[error("{}: no server: the overlayd that created this socket has ended; start it again and see its log", .0.display())]
    Dead(PathBuf),
    #[error("{}: permission denied: only root may ask overlayd", .0.display())]
    Denied(PathBuf),
    #[error("{}: no answer within {} s: overlayd hangs or is stopped", .0.display(), PATIENCE.as_secs())]
    Slow(PathBuf),
    #[error("{}: {text}", path.display())]
    Refused { path: PathBuf, status: u16, text: String },
    #[error("{}: {}", path.display(), innermost(&**error))]
    Broken { path: PathBuf, error: Box<dyn std::error::Error + Send + Sync> },
    #[error("{}: its report cannot be read: {error}; use the same release of cli and overlayd", path.display())]
    Report { path: PathBuf, error: serde_json::Error },
}

/// Asks one overlayd. Each question is a connection of its own.
#[derive(Debug, Clone)]
pub struct Client {
    path: PathBuf,
    pub patience: Duration,
}

/// A capture as it comes. Dropping it ends it.
#[derive(Debug)]
pub struct CaptureStream {
    path: PathBuf,
    body: Incoming,
}

impl Client {
    /// A client of the overlayd that listens on this socket.
    pub fn new(path: &Path) -> Self {
        Self { path: path.to_owned(), patience: PATIENCE }
    }

    /// The data path's report.
    ///
    /// # Errors
    /// When there is no answer, or one that is no report.
    pub async fn report(&self) -> Result<Report, ClientError> {
        let asking = async {
            let response = self.ask(Method::GET, "/v1/datapath").await?;
            let body = Limited::new(response.into_body(), MAX_REPORT_BYTES).collect().await;
            Ok(body.map_err(|error| self.broken(error))?.to_bytes())
        };
        let body = self.in_time(asking).await?;
        serde_json::from_slice(&body).map_err(|error| ClientError::Report { path: self.path.clone(), error })
    }

    /// Starts a capture.
    ///
    /// # Errors
    /// When there is no answer, another capture is running, or the kernel carries the packets.
    pub async fn capture(&self, limits: Limits) -> Result<CaptureStream, ClientError> {
        let path = format!("/v1/datapath/pcap?{}", limits.query());
        let response = self.in_time(self.ask(Method::GET, &path)).await?;
        Ok(CaptureStream { path: self.path.clone(), body: response.into_body() })
    }

    /// Has all packets take the ordinary way through the host for this long, in the place of an earlier pause. Zero ends a pause.
    ///
    /// # Errors
    /// When there is no answer or no shortcut, or the time is longer than [`self::LONGEST_PAUSE`].
    pub async fn pause_shortcut(&self, time: Duration) -> Result<(), ClientError> {
        let path = format!("/v1/datapath/pause?ms={}", time.as_millis());
        self.in_time(self.ask(Method::POST, &path)).await.map(drop)
    }

    /// Tells of a new pod, and waits until its rules stand.
    ///
    /// # Errors
    /// When there is no answer, or they do not stand.
    pub async fn announce(&self, pod: &NewPod) -> Result<(), ClientError> {
        self.in_time(self.ask(Method::POST, &pod.request())).await.map(drop)
    }

    async fn in_time<T>(
        &self,
        asking: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        timeout(self.patience, asking).await.map_err(|_| ClientError::Slow(self.path.clone()))?
    }

    /// The response to a request that was granted.
    async fn ask(&self, method: Method, path: &str) -> Result<Response<Incoming>, ClientError> {
        let stream = UnixStream::connect(&self.path).await.map_err(|error| self.unreachable(error))?;
        let request = Request::builder().method(method).uri(format!("http://overlayd{path}"));
        let request = request.body(Full::default()).map_err(|error| self.broken(error))?;
        let response = send_http1(Box::new(stream), request).await.map_err(|error| self.broken(error))?;
        let status = response.status();
        if status == StatusCode::OK {
            return Ok(response);
        }
        let body = Limited::new(response.into_body(), 64 << 10).collect().await;
        let body = body.map_err(|error| self.broken(error))?.to_bytes();
        let text = String::from_utf8_lossy(&body).trim_end().to_owned();
        Err(ClientError::Refused { path: self.path.clone(), status: status.as_u16(), text })
    }

    fn unreachable(&self, error: io::Error) -> ClientError {
        let path = self.path.clone();
        match error.kind() {
            io::ErrorKind::NotFound => ClientError::Absent(path),
            io::ErrorKind::ConnectionRefused => ClientError::Dead(path),
            io::ErrorKind::PermissionDenied => ClientError::Denied(path),
            _ => self.broken(error),
        }
    }

    fn broken(&self, error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> ClientError {
        ClientError::Broken { path: self.path.clone(), error: error.into() }
    }
}

impl CaptureStream {
    /// The next piece of the pcapng stream; `None` at its end.
    ///
    /// # Errors
    /// When it breaks off. What came before can be used.
    pub async fn next(&mut self) -> Option<Result<Bytes, ClientError>> {
        loop {
            let frame = match self.body.frame().await? {
                Ok(frame) => frame,
                Err(error) => {
                    return Some(Err(ClientError::Broken { path: self.path.clone(), error: error.into() }));
                }
            };
            // What is no data would be trailers.
            if let Ok(data) = frame.into_data() {
                return Some(Ok(data));
            }
        }
    }
}
