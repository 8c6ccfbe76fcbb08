//! One HTTP request to the API server, on a connection of its own: requests are rare, and so each one has the certificates of the moment.

use std::sync::Arc;
use std::time::Duration;

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http2;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use store_client::{AnyCertificate, pem};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::access::{Access, AccessError, Credential};
use crate::host::system::http_client::{CONNECT, Failure, connect, send_http1};

/// After this much silence the server is pinged, and it has as long to answer. A watch cannot tell a dead server otherwise.
const PING: Duration = Duration::from_secs(10);
const HTTP2: &[u8] = b"h2";

/// What TLS needs, as the files are now; `None` for a server without TLS.
pub(super) fn tls(access: &Access) -> Result<Option<ClientConfig>, AccessError> {
    if !access.server.is_tls {
        return Ok(None);
    }
    let builder = ClientConfig::builder_with_provider(pem::provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| AccessError(format!("TLS cannot be set up: {error}")))?;
    let builder = if access.is_unverified {
        builder.dangerous().with_custom_certificate_verifier(Arc::new(AnyCertificate::new()))
    } else {
        builder.with_root_certificates(roots(access.ca.as_ref())?)
    };
    let mut config = match &access.identity {
        None => builder.with_no_client_auth(),
        Some((certificate, key)) => {
            let private = PrivateKeyDer::from_pem_slice(&key.read()?);
            let private = private.map_err(|_| key.wrong("no usable private key"))?;
            let config = builder.with_client_auth_cert(certificates(certificate)?, private);
            config.map_err(|error| certificate.wrong(format_args!("cannot be used with its key: {error}")))?
        }
    };
    config.alpn_protocols = vec![HTTP2.to_vec(), b"http/1.1".to_vec()];
    Ok(Some(config))
}

fn certificates(credential: &Credential) -> Result<Vec<CertificateDer<'static>>, AccessError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&credential.read()?).collect();
    found.ok().filter(|found| !found.is_empty()).ok_or_else(|| credential.wrong("no certificate in PEM"))
}

fn roots(ca: Option<&Credential>) -> Result<RootCertStore, AccessError> {
    let Some(ca) = ca else {
        return pem::system_roots().map_err(|why| {
            AccessError(format!(
                "no certificate-authority is given, and the system's CAs cannot be used: {why}"
            ))
        });
    };
    let mut roots = RootCertStore::empty();
    for certificate in certificates(ca)? {
        roots.add(certificate).map_err(|error| ca.wrong(format_args!("not usable as a CA: {error}")))?;
    }
    Ok(roots)
}

/// Sends a request with a whole URL, and returns the answer's head. The connection ends with the body.
pub(super) async fn send(
    access: &Access,
    tls: Option<ClientConfig>,
    request: Request<Full<Bytes>>,
) -> Result<Response<Incoming>, Failure> {
    let address = &access.server.address;
    let port = address.port().unwrap_or(if tls.is_some() { 443 } else { 80 });
    let tcp = connect(address.host(), port).await?;
    // For HTTP/1.1, which has no ping.
    let keepalive = socket2::TcpKeepalive::new().with_time(PING).with_interval(PING).with_retries(2);
    socket2::SockRef::from(&tcp).set_tcp_keepalive(&keepalive)?;
    let Some(tls) = tls else { return send_http1(tcp, request).await };
    let name = access.server_name.as_deref().unwrap_or(flags::url::without_zone(address.host()));
    let handshake = TlsConnector::from(Arc::new(tls)).connect(ServerName::try_from(name.to_owned())?, tcp);
    let stream = timeout(CONNECT, handshake).await.map_err(|_| "the TLS handshake has timed out")??;
    if stream.get_ref().1.alpn_protocol() != Some(HTTP2) {
        return send_http1(stream, request).await;
    }
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder
        .timer(TokioTimer::new())
        .keep_alive_interval(PING)
        .keep_alive_timeout(PING)
        .keep_alive_while_idle(true);
    let (mut sender, connection) = builder.handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    Ok(sender.send_request(request).await?)
}
