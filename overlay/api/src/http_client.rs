//! The HTTP client for all servers other than the store: Kubernetes, the clouds, ACME, Docker and overlayd.
//!
//! [`Client`] opens a connection for each request, which suits servers that are contacted rarely, and whose
//! certificates may change. A caller with a socket of its own uses [`Connection`].

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::{http1, http2};
use hyper::header::{HOST, HeaderValue};
use hyper::{Request, Response, Uri};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::SocksV5;
use hyper_util::client::proxy::matcher::Intercept;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use store_client::{open_tunnel, pem};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::OnceCell;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tower_service::Service as _;
use weft_common::error::innermost;
use weft_common::url::{HostPort, without_zone};

/// The timeout for connecting, and for the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval of TCP keepalives and of HTTP/2 pings. Without them, a watch cannot detect a dead server.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// The name of HTTP/2 in ALPN.
pub const HTTP2: &[u8] = b"h2";

pub type Failure = Box<dyn Error + Send + Sync>;

pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// The TLS settings of a client: its trusted CAs and its certificate.
#[derive(Clone)]
pub struct Tls {
    pub config: Arc<ClientConfig>,
    /// The name to verify in the server's certificate instead of the host name.
    pub name: Option<String>,
}

impl Tls {
    /// Returns settings that trust the system's CAs and have no client certificate.
    async fn with_system_roots() -> Result<&'static Self, Failure> {
        static TLS: OnceCell<Tls> = OnceCell::const_new();
        let load = async || {
            let roots = pem::system_roots().map_err(|why| {
                format!("the system's CAs cannot be used ({why}): install the ca-certificates package")
            })?;
            let config =
                ClientConfig::builder_with_provider(pem::provider()).with_safe_default_protocol_versions()?;
            Ok(Self {
                config: Arc::new(config.with_root_certificates(roots).with_no_client_auth()),
                name: None,
            })
        };
        TLS.get_or_try_init(load).await
    }

    /// Performs the TLS handshake with `host`.
    async fn handshake<S: Stream>(&self, host: &str, stream: S) -> Result<TlsStream<S>, Failure> {
        let name = self.name.as_deref().unwrap_or(without_zone(host));
        let name = ServerName::try_from(name.to_owned())?;
        Ok(TlsConnector::from(Arc::clone(&self.config)).connect(name, stream).await?)
    }
}

/// The way to a server.
#[derive(Clone, Default)]
pub struct Client {
    /// The settings for `https` URLs. Without them, the client trusts the system's CAs. As in Go's HTTP
    /// client, they also apply to an `https` proxy.
    pub tls: Option<Tls>,
    pub proxy: Option<Intercept>,
    /// The name or address to connect to, instead of the host in the URL.
    pub host: Option<String>,
}

impl Client {
    /// Sends a request that has an absolute URL, and returns once the response headers have arrived. The
    /// connection closes when the body ends.
    pub fn send(&self, request: Request<Full<Bytes>>) -> BoxFuture<'_, Result<Response<Incoming>, Failure>> {
        Box::pin(async move { self.connect(request.uri()).await?.send(request).await })
    }

    /// Connects to the server of a URL. The connection uses HTTP/2 if the TLS handshake has selected that.
    pub fn connect<'a>(&'a self, url: &'a Uri) -> BoxFuture<'a, Result<Connection, Failure>> {
        Box::pin(async move {
            let (name, port) = host_and_port(url);
            let stream = self.open(self.host.as_deref().unwrap_or(name), port).await?;
            if url.scheme_str() != Some("https") {
                return Connection::http1(stream).await;
            }

            let handshake = self.tls().await?.handshake(name, stream);
            let stream =
                timeout(CONNECT_TIMEOUT, handshake).await.map_err(|_| "the TLS handshake timed out")??;
            if stream.get_ref().1.alpn_protocol() == Some(HTTP2) {
                Connection::http2(Box::new(stream)).await
            } else {
                Connection::http1(Box::new(stream)).await
            }
        })
    }

    async fn tls(&self) -> Result<&Tls, Failure> {
        match &self.tls {
            Some(tls) => Ok(tls),
            None => Tls::with_system_roots().await,
        }
    }

    /// Opens a TCP connection to a server, or a tunnel through the proxy.
    async fn open(&self, host: &str, port: u16) -> Result<Box<dyn Stream>, Failure> {
        let Some(proxy) = &self.proxy else {
            let tcp = timeout(CONNECT_TIMEOUT, dial(host, port)).await.map_err(|_| "connection timed out")?;
            return Ok(Box::new(tcp?));
        };

        let opening = timeout(CONNECT_TIMEOUT, Box::pin(self.open_through(proxy, host, port)));
        let opened = opening.await.map_err(|_| "connection through the proxy timed out")?;
        let name = host_and_port(proxy.uri()).0;
        opened.map_err(|error| format!("the proxy {name}: {}", innermost(&*error)).into())
    }

    async fn open_through(
        &self,
        proxy: &Intercept,
        host: &str,
        port: u16,
    ) -> Result<Box<dyn Stream>, Failure> {
        let (proxy_host, proxy_port) = host_and_port(proxy.uri());
        let mut stream: Box<dyn Stream> = match proxy.uri().scheme_str() {
            Some("http") => Box::new(dial(proxy_host, proxy_port).await?),
            Some("https") => {
                let mut tls = self.tls().await?.clone();
                // The `CONNECT` request uses HTTP/1.1.
                Arc::make_mut(&mut tls.config).alpn_protocols.clear();
                Box::new(tls.handshake(proxy_host, dial(proxy_host, proxy_port).await?).await?)
            }
            Some("socks5" | "socks5h") => return Ok(Box::new(dial_through_socks(proxy, host, port).await?)),
            _ => {
                return Err(
                    "only http://, https:// and socks5:// are supported: correct its URL, or add the \
                            server to NO_PROXY"
                        .into(),
                );
            }
        };
        open_tunnel(&mut stream, host, port, proxy.basic_auth()).await?;
        Ok(stream)
    }
}

/// An open connection. It closes once it has been dropped, and the body of its last response has ended.
pub enum Connection {
    Http1(http1::SendRequest<Full<Bytes>>),
    Http2(http2::SendRequest<Full<Bytes>>),
}

impl Connection {
    /// Starts HTTP/1.1 on a stream.
    pub fn http1(stream: Box<dyn Stream>) -> BoxFuture<'static, Result<Self, Failure>> {
        Box::pin(async move {
            let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
            tokio::spawn(connection);
            Ok(Self::Http1(sender))
        })
    }

    async fn http2(stream: Box<dyn Stream>) -> Result<Self, Failure> {
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_INTERVAL)
            .keep_alive_while_idle(true);
        let (sender, connection) = builder.handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        Ok(Self::Http2(sender))
    }

    /// Sends a request that has an absolute URL, and returns once the response headers have arrived.
    pub fn send(
        &mut self,
        mut request: Request<Full<Bytes>>,
    ) -> BoxFuture<'_, Result<Response<Incoming>, Failure>> {
        Box::pin(async move {
            let sender = match self {
                Self::Http1(sender) => sender,
                Self::Http2(sender) => return Ok(sender.send_request(request).await?),
            };

            // In HTTP/1.1, the request line has only the path, and the host is a header.
            let url = request.uri().clone().into_parts();
            if let Some(host) = url.authority {
                request.headers_mut().insert(HOST, HeaderValue::from_str(host.as_str())?);
            }
            if let Some(path) = url.path_and_query {
                *request.uri_mut() = Uri::from(path);
            }
            sender.ready().await?;
            Ok(sender.send_request(request).await?)
        })
    }
}

/// Sends one request over HTTP/1.1 on a stream, as [`Connection::send`] does.
pub async fn send_http1(
    stream: Box<dyn Stream>,
    request: Request<Full<Bytes>>,
) -> Result<Response<Incoming>, Failure> {
    Connection::http1(stream).await?.send(request).await
}

pub(crate) fn host_and_port(uri: &Uri) -> (&str, u16) {
    let default_port = match uri.scheme_str() {
        Some("https") => 443,
        Some("socks5" | "socks5h") => 1080,
        _ => 80,
    };
    (uri.host().unwrap_or_default().trim_matches(['[', ']']), uri.port_u16().unwrap_or(default_port))
}

async fn dial(host: &str, port: u16) -> Result<TcpStream, Failure> {
    let tcp = store_client::connect_any(lookup_host((host, port)).await?).await;
    let tcp =
        tcp.map_err(|last| last.map_or(Failure::from("the name has no address"), |(_, error)| error.into()))?;
    tune(tcp)
}

/// Connects through a SOCKS 5 proxy. The proxy resolves the host name, as with Go's client.
async fn dial_through_socks(proxy: &Intercept, host: &str, port: u16) -> Result<TcpStream, Failure> {
    let url = |(host, port)| format!("http://{}", HostPort::new(host, port)).parse::<Uri>();
    let mut socks = SocksV5::new(url(host_and_port(proxy.uri()))?, HttpConnector::new());
    if let Some((name, password)) = proxy.raw_auth() {
        socks = socks.with_auth(name.to_owned(), password.to_owned());
    }
    let server = url((host, port))?;
    tune(socks.call(server).await?.into_inner())
}

fn tune(tcp: TcpStream) -> Result<TcpStream, Failure> {
    tcp.set_nodelay(true)?;
    let keepalive = socket2::TcpKeepalive::new()
        .with_time(KEEPALIVE_INTERVAL)
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(2);
    socket2::SockRef::from(&tcp).set_tcp_keepalive(&keepalive)?;
    Ok(tcp)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use hyper_util::client::proxy::matcher::Matcher;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn socks_proxy_receives_the_credentials_and_the_host_name() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("socks5://me:pw@{}", listener.local_addr().unwrap());
        let proxy =
            Matcher::builder().all(url).build_lossy().intercept(&Uri::from_static("https://api")).unwrap();
        let serve = async {
            let (mut tcp, _) = listener.accept().await.unwrap();
            for (expected_request, reply) in [
                (&b"\x05\x01\x02"[..], &b"\x05\x02"[..]),
                (b"\x01\x02me\x02pw", b"\x01\0"),
                (b"\x05\x01\0\x03\x03api\x01\xbb", b"\x05\0\0\x01\0\0\0\0\0\0"),
                (b"?", b"!"),
            ] {
                let mut read = vec![0; expected_request.len()];
                tcp.read_exact(&mut read).await.unwrap();
                assert_eq!(read, expected_request);
                tcp.write_all(reply).await.unwrap();
            }
        };
        let ask = async {
            let client = Client { proxy: Some(proxy), ..Client::default() };
            let mut stream = client.open("api", 443).await.unwrap();
            stream.write_all(b"?").await.unwrap();
            stream.read_u8().await.unwrap()
        };
        assert_eq!(tokio::join!(ask, serve).0, b'!');
    }
}
