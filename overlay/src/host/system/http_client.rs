//! One HTTP request on a connection of its own, for servers that overlayd asks rarely.

use std::error::Error;
use std::time::Duration;

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1;
use hyper::header::{HOST, HeaderValue};
use hyper::{Request, Response, Uri};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// How long connecting may take.
pub(crate) const CONNECT: Duration = Duration::from_secs(10);

pub(crate) type Failure = Box<dyn Error + Send + Sync>;

pub(crate) async fn connect(host: &str, port: u16) -> Result<TcpStream, Failure> {
    let connecting = timeout(CONNECT, TcpStream::connect((host, port)));
    let tcp = connecting.await.map_err(|_| "connecting has timed out")??;
    tcp.set_nodelay(true)?;
    Ok(tcp)
}

/// Sends a request with a whole URL, and returns the answer's head. The connection ends with the body.
pub(crate) async fn send_http1(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    mut request: Request<Full<Bytes>>,
) -> Result<Response<Incoming>, Failure> {
    let url = request.uri().clone().into_parts();
    if let Some(host) = url.authority {
        request.headers_mut().insert(HOST, HeaderValue::from_str(host.as_str())?);
    }
    if let Some(path) = url.path_and_query {
        *request.uri_mut() = Uri::from(path);
    }
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection.with_upgrades());
    Ok(sender.send_request(request).await?)
}

/// The first cause of an error: hyper's own words say only at which step it was.
pub(crate) fn innermost(mut error: &(dyn Error + 'static)) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}
