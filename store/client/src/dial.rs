//! Opens the client's connections: TCP (optionally through an HTTP proxy) or a Unix socket, then TLS if the
//! URL requires it. [`super::conn`] runs HTTP/1.1 over them, and [`super::v3`] runs HTTP/2.

use std::{
    io,
    net::SocketAddr,
    os::fd::AsFd,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use hyper::header::HeaderValue;
use percent_encoding::percent_decode_str;
use rustls::ClientConfig;
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf},
    net::{TcpStream, UnixStream, lookup_host},
    time::{Instant, sleep, timeout, timeout_at},
};
use tokio_rustls::{TlsConnector, client::TlsStream};
use weft_common::error::innermost;
use weft_common::failure::TLS;
use weft_common::url::{HostPort, without_zone};

use super::{
    ClientError, basic_auth_header,
    tls::{self, Configs, CurrentConfigs},
    url::{Endpoint, without_login},
};

/// The TLS handshake timeout, as in etcd's client.
const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The idle time before the first TCP keepalive probe, and the interval between probes. A watch sends
/// nothing, so it needs the probes to detect a dead host.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_PROBES: u32 = 3;
/// The delay before the next address of a host name is tried in parallel (Happy Eyeballs).
const CONNECTION_ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// The delay between attempts to connect to a Unix socket whose backlog is full.
const BACKLOG_RETRY_DELAY: Duration = Duration::from_millis(10);
/// The timeout for a proxy to resolve the host name and connect, as in Go's client.
const PROXY_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum size of a proxy's response headers.
const PROXY_HEAD_BYTES: usize = 16 * 1024;
/// The error message for an `https` endpoint without a CA file.
pub(super) const NO_CA: &str = "https needs a CA file to verify the server, and none is given";
/// The error message for a server that does not support HTTP/2, which gRPC needs.
pub(super) const NO_HTTP2: &str = "the server does not speak HTTP/2, which etcd's v3 API needs";

/// A failure to connect. The messages use Go's wording where Go has an equivalent error.
#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum DialError {
    #[error("{NO_CA}")]
    NoCa,
    #[error("{NO_HTTP2}")]
    NoHttp2,
    #[error("dial tcp: lookup {host}: {why}")]
    Lookup { host: String, why: String },
    /// Connecting timed out. The field is the network and address, such as `tcp 192.0.2.1:2379`.
    #[error("dial {0}: i/o timeout")]
    Timeout(String),
    #[error("dial {0}: connect: {why}", why = go_error_text(.1))]
    Connect(String, Arc<io::Error>),
    #[error("proxy {url}: {why}")]
    Proxy { url: String, why: String },
    #[error("{TLS}handshake timeout")]
    TlsTimeout,
    /// The socket was connected, but could not be set up for TLS or HTTP.
    #[error("{0}")]
    Setup(String),
}

impl DialError {
    pub(super) fn setup(why: impl std::fmt::Display) -> DialError {
        DialError::Setup(why.to_string())
    }
}

/// A connection, with TLS or without.
pub(super) type StoreStream = Box<dyn Io>;

/// An asynchronous byte stream that can be used as a trait object.
pub(super) trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// A connection below TLS: TCP, or a Unix socket.
trait Socket: Io + AsFd {}
impl<T: Io + AsFd> Socket for T {}

/// The protocol that a connection will carry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HttpVersion {
    Http1,
    Http2,
}

/// Opens connections with a client's TLS configuration, timeout and proxy.
#[derive(Clone)]
pub(super) struct Dialer {
    tls: Arc<CurrentConfigs>,
    timeout: Duration,
    /// The proxy for all TCP endpoints.
    proxy: Option<HttpProxy>,
    is_unverified: bool,
}

/// An HTTP proxy.
#[derive(Clone)]
pub(super) struct HttpProxy {
    endpoint: Endpoint,
    /// The value of the `Proxy-Authorization` header.
    authorization: Option<HeaderValue>,
}

impl HttpProxy {
    /// Parses a proxy URL, which may contain credentials.
    pub(super) fn parse(url: &str) -> Result<Self, ClientError> {
        let invalid = |why: &str| {
            let why = format!("{}: {why}", without_login(url));
            ClientError::Config { field: "proxy", why }
        };
        let address =
            url.strip_prefix("http://").ok_or_else(|| invalid("a proxy must begin with http://"))?;
        let (login, address) = match address.rsplit_once('@') {
            Some((login, address)) => (Some(login), address),
            None => (None, address),
        };
        let login = login.map(|login| {
            let (name, password) = login.split_once(':').unwrap_or((login, ""));
            let [name, password] =
                [name, password].map(|word| percent_decode_str(word).decode_utf8_lossy().into_owned());
            basic_auth_header(&name, &password).map_err(|error| invalid(&error.to_string()))
        });
        Ok(Self {
            endpoint: Endpoint::parse(&format!("http://{address}"))?,
            authorization: login.transpose()?,
        })
    }
}

impl Dialer {
    pub(super) fn new(tls: CurrentConfigs, timeout: Duration) -> Self {
        Self { tls: Arc::new(tls), timeout, proxy: None, is_unverified: false }
    }

    pub(super) fn unverified(self) -> Self {
        Self { is_unverified: true, ..self }
    }

    pub(super) fn through(self, proxy: HttpProxy) -> Self {
        Self { proxy: Some(proxy), ..self }
    }

    pub(super) fn has_proxy(&self) -> bool {
        self.proxy.is_some()
    }

    pub(super) fn proxy_authorization(&self) -> Option<&HeaderValue> {
        self.proxy.as_ref()?.authorization.as_ref()
    }

    /// Whether `https` endpoints can be used, that is, there are CA certificates.
    pub(super) fn has_tls(&self) -> bool {
        self.tls.current().is_some()
    }

    /// Opens a connection.
    pub(super) async fn open(
        &self,
        endpoint: &Endpoint,
        protocol: HttpVersion,
    ) -> Result<StoreStream, DialError> {
        let socket = self.connect_socket(endpoint).await?;
        if !endpoint.https {
            return Ok(socket);
        }
        let Some(Configs { http1, http2 }) = self.tls.current() else { return Err(DialError::NoCa) };
        let is_http2 = protocol == HttpVersion::Http2;
        let config = if is_http2 { http2 } else { http1 };
        let config = if self.is_unverified { tls::unverified(&config) } else { config };
        let stream = tls_handshake(socket, endpoint, config).await?;
        if is_http2 && stream.get_ref().1.alpn_protocol() != Some(tls::HTTP2) {
            return Err(DialError::NoHttp2);
        }
        Ok(Box::new(AlertReportingStream(stream)))
    }

    /// Opens the socket below TLS, to the endpoint or to the proxy. For `https`, it also opens a tunnel
    /// through the proxy.
    async fn connect_socket(&self, endpoint: &Endpoint) -> Result<Box<dyn Socket>, DialError> {
        if let Some(path) = &endpoint.socket {
            return Ok(Box::new(dial_unix(path, self.timeout).await?));
        }
        let next_hop = self.proxy.as_ref().map_or(endpoint, |proxy| &proxy.endpoint);
        let mut tcp = dial(next_hop, self.timeout).await?;
        if let Some(proxy) = self.proxy.as_ref().filter(|_| endpoint.https) {
            let opening = timeout(
                PROXY_TIMEOUT,
                open_tunnel(&mut tcp, &endpoint.host, endpoint.port, proxy.authorization.as_ref()),
            );
            let opened = opening.await.unwrap_or_else(|_| Err(io::Error::other("does not answer")));
            opened.map_err(|error| DialError::Proxy {
                url: next_hop.url.clone(),
                why: go_error_text(&error),
            })?;
        }
        // Requests are small and written in one piece, so Nagle's algorithm would only add delay.
        tcp.set_nodelay(true).map_err(DialError::setup)?;
        let keepalive = socket2::TcpKeepalive::new()
            .with_time(KEEPALIVE_INTERVAL)
            .with_interval(KEEPALIVE_INTERVAL)
            .with_retries(KEEPALIVE_PROBES);
        socket2::SockRef::from(&tcp).set_tcp_keepalive(&keepalive).map_err(DialError::setup)?;
        Ok(Box::new(tcp))
    }

    /// Returns the server's certificate chain without verifying it, or an empty list without TLS. It uses a
    /// separate connection and sends no request.
    pub(super) fn certificates<'a>(
        &'a self,
        endpoint: &'a Endpoint,
    ) -> BoxFuture<'a, Result<Vec<CertificateDer<'static>>, DialError>> {
        Box::pin(async move {
            let Some(configs) = self.tls.current().filter(|_| endpoint.https) else { return Ok(vec![]) };
            let inspect = async {
                let mut config = tls::unverified(&configs.http1);
                Arc::make_mut(&mut config).alpn_protocols.push(crate::clients::PROBE_PROTOCOL.to_vec());
                let stream = tls_handshake(self.connect_socket(endpoint).await?, endpoint, config).await;
                let mut stream = stream?;
                let certificates = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
                let _ = stream.shutdown().await;
                Ok(certificates)
            };
            timeout(self.timeout.max(TLS_HANDSHAKE_TIMEOUT), inspect)
                .await
                .unwrap_or(Err(DialError::TlsTimeout))
        })
    }
}

/// Performs the TLS handshake on `socket`.
async fn tls_handshake(
    socket: Box<dyn Socket>,
    endpoint: &Endpoint,
    config: Arc<ClientConfig>,
) -> Result<TlsStream<Box<dyn Socket>>, DialError> {
    let name = without_zone(&endpoint.host).to_owned();
    let name = ServerName::try_from(name).map_err(|e| DialError::Setup(format!("{}: {e}", endpoint.host)))?;
    match timeout(TLS_HANDSHAKE_TIMEOUT, TlsConnector::from(config).connect(name, socket)).await {
        Err(_) => Err(DialError::TlsTimeout),
        Ok(outcome) => outcome.map_err(|e| DialError::Setup(describe_error(&e, endpoint))),
    }
}

/// A TLS stream that reports the server's alert when a write fails.
///
/// In TLS 1.3 the server verifies the client certificate after the client has finished the handshake. If the
/// server rejects it, a request in flight causes a TCP reset, and the write may fail with that reset before
/// the earlier alert has been read.
struct AlertReportingStream(TlsStream<Box<dyn Socket>>);

impl AlertReportingStream {
    /// Returns the server's alert if one has arrived, and otherwise `error`.
    fn cause(&mut self, error: io::Error) -> io::Error {
        let (socket, session) = self.0.get_mut();
        let socket = socket2::SockRef::from(&*socket);
        // This read does not block. Application data stays buffered in the session for the next reader.
        while let Ok(1..) = session.read_tls(&mut &*socket) {
            if let Err(alert) = session.process_new_packets() {
                return io::Error::new(io::ErrorKind::InvalidData, alert);
            }
        }
        error
    }
}

impl AsyncRead for AlertReportingStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().0).poll_read(cx, buffer)
    }
}

impl AsyncWrite for AlertReportingStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        Pin::new(&mut this.0).poll_write(cx, bytes).map_err(|error| this.cause(error))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        Pin::new(&mut this.0).poll_write_vectored(cx, slices).map_err(|error| this.cause(error))
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        Pin::new(&mut this.0).poll_flush(cx).map_err(|error| this.cause(error))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().0).poll_shutdown(cx)
    }
}

/// Opens a `CONNECT` tunnel to a server through the HTTP proxy at the other end of `stream` (RFC 9110 section
/// 9.3.6).
///
/// # Errors
/// Fails if the proxy does not open the tunnel. The message is worded to follow the proxy's name.
pub async fn open_tunnel(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    host: &str,
    port: u16,
    login: Option<&HeaderValue>,
) -> io::Result<()> {
    let to = HostPort::new(host, port);
    let mut request = format!("CONNECT {to} HTTP/1.1\r\nHost: {to}\r\n").into_bytes();
    if let Some(login) = login {
        request.extend_from_slice(&[b"Proxy-Authorization: ", login.as_bytes(), b"\r\n"].concat());
    }
    request.extend_from_slice(b"\r\n");
    stream.write_all(&request).await?;
    stream.flush().await?;
    // Read byte by byte, because an error page may follow the headers.
    let mut head = Vec::new();
    let mut byte = [0];
    while !head.ends_with(b"\r\n\r\n") {
        if head.len() > PROXY_HEAD_BYTES || stream.read(&mut byte).await? == 0 {
            return Err(io::Error::other("does not answer as an HTTP proxy"));
        }
        head.extend(byte);
    }
    let line = String::from_utf8_lossy(&head).lines().next().unwrap_or_default().to_owned();
    if line.split(' ').nth(1).is_some_and(|status| status.starts_with('2')) {
        return Ok(());
    }
    Err(io::Error::other(format!("did not open a tunnel to {to}: {line}")))
}

async fn dial(endpoint: &Endpoint, limit: Duration) -> Result<TcpStream, DialError> {
    let deadline = Instant::now() + limit;
    let failed = |why: &str| DialError::Lookup { host: endpoint.host.clone(), why: why.to_owned() };
    let found = timeout_at(deadline, lookup_host((endpoint.host.as_str(), endpoint.port))).await;
    let addresses: Vec<SocketAddr> =
        found.map_err(|_| failed("i/o timeout"))?.map_err(|error| failed(&error.to_string()))?.collect();
    let timed_out = |_| DialError::Timeout(format!("tcp {}", HostPort::new(&endpoint.host, endpoint.port)));
    timeout_at(deadline, connect_any(addresses)).await.map_err(timed_out)?.map_err(|refusal| match refusal {
        Some((address, error)) => DialError::Connect(format!("tcp {address}"), error.into()),
        None => failed("no address"),
    })
}

/// Connects to the first address that accepts. Each attempt starts shortly after the previous one, or as soon
/// as one fails, so an unresponsive address does not block the others (Happy Eyeballs, RFC 8305 section 5).
///
/// # Errors
/// Returns the last address that failed with its error, or `None` if `addresses` is empty.
pub async fn connect_any(
    addresses: impl IntoIterator<Item = SocketAddr>,
) -> Result<TcpStream, Option<(SocketAddr, io::Error)>> {
    let mut waiting = Vec::from_iter(addresses);
    let mut running = FuturesUnordered::new();
    let mut last_error = None;
    waiting.reverse();
    loop {
        if let Some(address) = waiting.pop() {
            running.push(async move { (address, TcpStream::connect(address).await) });
        }
        tokio::select! {
            ended = running.next() => match ended {
                Some((_, Ok(tcp))) => return Ok(tcp),
                Some((address, Err(error))) => last_error = Some((address, error)),
                None => return Err(last_error),
            },
            () = sleep(CONNECTION_ATTEMPT_DELAY), if !waiting.is_empty() => {}
        }
    }
}

async fn dial_unix(path: &str, limit: Duration) -> Result<UnixStream, DialError> {
    let connect = async {
        loop {
            match UnixStream::connect(path).await {
                // The server's backlog is full. Unlike with TCP, the kernel does not retry.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => sleep(BACKLOG_RETRY_DELAY).await,
                outcome => return outcome,
            }
        }
    };
    let connected = timeout(limit, connect).await.map_err(|_| DialError::Timeout(format!("unix {path}")))?;
    connected.map_err(|error| DialError::Connect(format!("unix {path}"), error.into()))
}

/// Formats an OS error as Go does: in lower case, and without the error number.
fn go_error_text(error: &std::io::Error) -> String {
    let text = error.to_string();
    let text = text.split(" (os error").next().unwrap_or_default();
    let mut letters = text.chars();
    letters
        .next()
        .map_or_else(String::new, |first| first.to_lowercase().collect::<String>() + letters.as_str())
}

/// Describes a connection error by its TLS cause if it has one, and otherwise by its innermost cause.
pub(super) fn describe_error(error: &(dyn std::error::Error + 'static), endpoint: &Endpoint) -> String {
    tls::explain(error, endpoint).unwrap_or_else(|| innermost(error))
}
