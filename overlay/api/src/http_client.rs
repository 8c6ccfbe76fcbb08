//! A minimal HTTP client with TLS and proxy support. It opens one connection per request, which suits servers
//! that overlayd contacts rarely.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1;
use hyper::header::{HOST, HeaderValue};
use hyper::{Request, Response, Uri};
use hyper_util::client::proxy::matcher::Intercept;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use store_client::{open_tunnel, pem};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::OnceCell;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use weft_common::error::innermost;

/// The connect timeout, which is also the TCP keepalive time and interval.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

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
    pub async fn with_system_roots() -> Result<&'static Self, Failure> {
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
    pub async fn handshake<S: Stream>(&self, host: &str, stream: S) -> Result<TlsStream<S>, Failure> {
        let name = self.name.as_deref().unwrap_or(weft_common::url::without_zone(host));
        let name = ServerName::try_from(name.to_owned())?;
        Ok(TlsConnector::from(Arc::clone(&self.config)).connect(name, stream).await?)
    }
}

/// Connects to a server, through `proxy` if there is one. As in Go's HTTP client, an `https` proxy's
/// certificate is verified with the server's `tls` settings, or against the system's CAs if there are none.
pub fn connect<'a>(
    host: &'a str,
    port: u16,
    proxy: Option<&'a Intercept>,
    tls: Option<&'a Tls>,
) -> BoxFuture<'a, Result<Box<dyn Stream>, Failure>> {
    Box::pin(async move {
        let opening = async {
            let Some(proxy) = proxy else { return Ok(Box::new(dial(host, port).await?) as Box<dyn Stream>) };
            let name = host_and_port(proxy.uri()).0;
            connect_through_proxy(proxy, tls, host, port)
                .await
                .map_err(|error| format!("the proxy {name}: {}", innermost(&*error)).into())
        };
        let timeout_message =
            if proxy.is_some() { "connection through the proxy timed out" } else { "connection timed out" };
        timeout(CONNECT_TIMEOUT, Box::pin(opening)).await.map_err(|_| timeout_message)?
    })
}

pub fn host_and_port(uri: &Uri) -> (&str, u16) {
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
    tcp.set_nodelay(true)?;
    // Without TCP keepalives, a watch over HTTP/1.1 cannot detect a dead server.
    let keepalive = socket2::TcpKeepalive::new()
        .with_time(CONNECT_TIMEOUT)
        .with_interval(CONNECT_TIMEOUT)
        .with_retries(2);
    socket2::SockRef::from(&tcp).set_tcp_keepalive(&keepalive)?;
    Ok(tcp)
}

async fn connect_through_proxy(
    proxy: &Intercept,
    tls: Option<&Tls>,
    host: &str,
    port: u16,
) -> Result<Box<dyn Stream>, Failure> {
    let (proxy_host, proxy_port) = host_and_port(proxy.uri());
    let mut stream: Box<dyn Stream> = match proxy.uri().scheme_str() {
        Some("http") => Box::new(dial(proxy_host, proxy_port).await?),
        Some("https") => {
            let mut tls = if let Some(tls) = tls { tls } else { Tls::with_system_roots().await? }.clone();
            // The `CONNECT` request uses HTTP/1.1.
            Arc::make_mut(&mut tls.config).alpn_protocols.clear();
            Box::new(tls.handshake(proxy_host, dial(proxy_host, proxy_port).await?).await?)
        }
        Some("socks5" | "socks5h") => {
            let mut tcp = dial(proxy_host, proxy_port).await?;
            socks(&mut tcp, proxy.raw_auth(), host, port).await?;
            return Ok(Box::new(tcp));
        }
        _ => {
            return Err(
                "only http://, https:// and socks5:// are supported: correct its URL, or add the server to \
                 NO_PROXY"
                    .into(),
            );
        }
    };
    open_tunnel(&mut stream, host, port, proxy.basic_auth()).await?;
    Ok(stream)
}

/// Performs a SOCKS 5 handshake (RFC 1928, with RFC 1929 for authentication). The proxy resolves the host
/// name, as with Go's client.
async fn socks(
    tcp: &mut TcpStream,
    login: Option<(&str, &str)>,
    host: &str,
    port: u16,
) -> Result<(), Failure> {
    let length_prefixed = |text: &str| u8::try_from(text.len()).map(|len| [&[len], text.as_bytes()].concat());
    let mut reply = [0; 2];
    // The greeting is the version (5), the number of methods, and the methods: 0 (no authentication) and 2
    // (password).
    tcp.write_all(if login.is_some() { &[5, 2, 0, 2] } else { &[5, 1, 0] }).await?;
    tcp.read_exact(&mut reply).await?;
    if let ([5, 2], Some((name, password))) = (reply, login) {
        tcp.write_all(&[vec![1], length_prefixed(name)?, length_prefixed(password)?].concat()).await?;
        tcp.read_exact(&mut reply).await?;
    }
    if reply[1] != 0 {
        return Err("it rejected the credentials, or does not speak SOCKS 5".into());
    }
    // The request is the version, CONNECT (1), a reserved byte, and the address type (3, a domain name).
    tcp.write_all(&[vec![5, 1, 0, 3], length_prefixed(host)?, port.to_be_bytes().to_vec()].concat()).await?;
    // The reply ends with the proxy's bound address and port. `head` includes the first byte of the address,
    // which is the length if the address is a name.
    let mut head = [0; 5];
    tcp.read_exact(&mut head).await?;
    // The address type is 1 for IPv4, 4 for IPv6 and 3 for a name.
    let rest = match head {
        [5, 0, _, 1, _] => 3,
        [5, 0, _, 4, _] => 15,
        [5, 0, _, 3, len] => usize::from(len),
        [_, code, ..] => return Err(format!("it cannot reach the server (SOCKS error {code})").into()),
    };
    tcp.read_exact(&mut vec![0; rest + 2]).await?;
    Ok(())
}

/// Sends a request that has an absolute URL, and returns once the response headers have arrived. The
/// connection closes when the body ends.
pub fn send_http1(
    stream: Box<dyn Stream>,
    mut request: Request<Full<Bytes>>,
) -> BoxFuture<'static, Result<Response<Incoming>, Failure>> {
    Box::pin(async move {
        let url = request.uri().clone().into_parts();
        if let Some(host) = url.authority {
            request.headers_mut().insert(HOST, HeaderValue::from_str(host.as_str())?);
        }
        if let Some(path) = url.path_and_query {
            *request.uri_mut() = Uri::from(path);
        }
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        Ok(sender.send_request(request).await?)
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use hyper_util::client::proxy::matcher::Matcher;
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
                (&b"\x05\x02\0\x02"[..], &b"\x05\x02"[..]),
                (b"\x01\x02me\x02pw", b"\x01\0"),
                (b"\x05\x01\0\x03\x03api\x01\xbb", b"\x05\0\0\x01\0\0\0\0\0\0!"),
            ] {
                let mut read = vec![0; expected_request.len()];
                tcp.read_exact(&mut read).await.unwrap();
                assert_eq!(read, expected_request);
                tcp.write_all(reply).await.unwrap();
            }
        };
        let (stream, ()) = tokio::join!(connect("api", 443, Some(&proxy), None), serve);
        assert_eq!(stream.unwrap().read_u8().await.unwrap(), b'!');
    }
}
