//! A minimal gRPC client for the load generators. It uses HTTP/2 directly, so that a request can be encoded
//! once and sent many times.

use std::net::SocketAddr;

use anyhow::{Result, bail, ensure};
use bytes::{Buf as _, BufMut, Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use http::Request;
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

/// The HTTP/2 flow control window. It is large enough that the server never has to wait.
const WINDOW_BYTES: u32 = 16 << 20;
/// The size of the gRPC message prefix: a compression flag and a four-byte length.
const PREFIX_BYTES: usize = 5;

/// Opens a connection, which lasts as long as the runtime.
pub(crate) async fn connect(target: SocketAddr) -> Result<SendRequest<Bytes>> {
    let stream = TcpStream::connect(target).await?;
    stream.set_nodelay(true)?;
    handshake(stream).await
}

/// Starts HTTP/2 on a connection, which lasts as long as the runtime.
pub(crate) async fn handshake(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> Result<SendRequest<Bytes>> {
    let mut builder = h2::client::Builder::new();
    builder.initial_window_size(WINDOW_BYTES).initial_connection_window_size(WINDOW_BYTES);
    let (sender, connection) = builder.handshake::<_, Bytes>(stream).await?;
    tokio::spawn(connection);
    Ok(sender)
}

/// Encodes `message` with the gRPC message prefix.
pub(crate) fn frame(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut frame = BytesMut::with_capacity(5 + length);
    frame.put_u8(0);
    frame.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    message.encode(&mut frame).expect("encoding into a growable buffer cannot fail");
    frame.freeze()
}

/// Builds the HTTP request headers for a call to the gRPC method `path`.
fn post(path: &str) -> http::Result<Request<()>> {
    Request::post(format!("http://bench{path}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(())
}

/// Makes a unary call and decodes its response.
pub(crate) async fn call<A: Message + Default>(
    connection: &SendRequest<Bytes>,
    path: &str,
    request: &impl Message,
) -> Result<A> {
    let mut chunks = Vec::new();
    exchange(connection, path, frame(request), |piece| chunks.push(piece)).await?;
    Ok(A::decode(Bytes::from(chunks.concat()).slice(PREFIX_BYTES..))?)
}

/// Sends a pre-encoded request, checks that it succeeds, and discards the response.
pub(crate) async fn call_encoded(connection: &SendRequest<Bytes>, path: &str, frame: Bytes) -> Result<()> {
    exchange(connection, path, frame, drop).await
}

/// Sends a request and passes each chunk of the response body to `on_chunk`. Fails unless the gRPC status is
/// OK.
async fn exchange(
    connection: &SendRequest<Bytes>,
    path: &str,
    frame: Bytes,
    mut on_chunk: impl FnMut(Bytes),
) -> Result<()> {
    let mut connection = connection.clone().ready().await?;
    let (response, mut stream) = connection.send_request(post(path)?, false)?;
    stream.send_data(frame, true)?;
    let response = response.await?;
    let status = |headers: &http::HeaderMap| {
        let text =
            |name| headers.get(name).map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
        text("grpc-status").map(|status| (status, text("grpc-message").unwrap_or_default()))
    };
    let mut grpc_status = status(response.headers());
    let mut body = response.into_body();
    let mut bytes = 0;
    while let Some(data) = body.data().await {
        let data = data?;
        bytes += data.len();
        body.flow_control().release_capacity(data.len())?;
        on_chunk(data);
    }
    if let Some(trailers) = body.trailers().await? {
        grpc_status = status(&trailers);
    }
    let Some((status, message)) = grpc_status else { bail!("the response has no gRPC status") };
    ensure!(status == "0" && bytes > 5, "refused: status {status}, {message}");
    Ok(())
}

/// A call with a stream of requests and a stream of responses. Dropping it ends the call.
pub(crate) struct GrpcStream {
    requests: SendStream<Bytes>,
    /// The response's headers, which etcd may send only with the first message.
    head: ResponseFuture,
    body: Option<RecvStream>,
    buffer: BytesMut,
}

impl GrpcStream {
    pub(crate) async fn open(connection: &SendRequest<Bytes>, path: &str) -> Result<GrpcStream> {
        let (head, requests) = connection.clone().ready().await?.send_request(post(path)?, false)?;
        Ok(GrpcStream { requests, head, body: None, buffer: BytesMut::new() })
    }

    pub(crate) fn send(&mut self, request: &impl Message) -> Result<()> {
        Ok(self.requests.send_data(frame(request), false)?)
    }

    /// Waits for the next response.
    pub(crate) async fn next<A: Message + Default>(&mut self) -> Result<A> {
        let body = match &mut self.body {
            Some(body) => body,
            None => self.body.insert((&mut self.head).await?.into_body()),
        };
        loop {
            if let Some(&[_, a, b, c, d]) = self.buffer.first_chunk::<PREFIX_BYTES>() {
                let length = usize::try_from(u32::from_be_bytes([a, b, c, d]))?;
                if self.buffer.len() >= PREFIX_BYTES + length {
                    self.buffer.advance(PREFIX_BYTES);
                    return Ok(A::decode(self.buffer.split_to(length).freeze())?);
                }
            }
            let Some(data) = body.data().await.transpose()? else { bail!("the stream has ended") };
            body.flow_control().release_capacity(data.len())?;
            self.buffer.extend_from_slice(&data);
        }
    }
}
