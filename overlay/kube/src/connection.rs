//! Sends HTTP requests to the Kubernetes API server, each on a new connection. Requests are rare, and this
//! way each one uses the current certificates.

use std::sync::Arc;
use std::time::Duration;

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http2;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use overlay_api::http_client::{CONNECT_TIMEOUT, Failure, Tls, connect, send_http1};
use rustls::client::danger::ServerCertVerifier;
use rustls::client::verify_server_name;
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig, InconsistentKeys, RootCertStore};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use store_client::trust::{self, CertificateRole};
use store_client::{AnyCertificate, ServerCheck, ServerVerifier, pem};
use tokio::time::timeout;

use crate::access::{Access, AccessError, Credential, Login};

/// The interval and the timeout of HTTP/2 pings. Without pings, a watch cannot detect a dead server.
const PING_INTERVAL: Duration = Duration::from_secs(10);
const HTTP2: &[u8] = b"h2";

/// Builds the TLS configuration from the current files. Returns `None` for a server without TLS.
pub(crate) fn tls(access: &Access, login: &Login) -> Result<Option<ClientConfig>, AccessError> {
    if !access.server.is_tls {
        return Ok(None);
    }
    let builder = ClientConfig::builder_with_provider(pem::provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| AccessError(format!("TLS cannot be set up: {error}")))?;
    let verifier: Arc<dyn ServerCertVerifier> = if access.is_unverified {
        Arc::new(AnyCertificate::new())
    } else {
        Arc::new(ServerVerifier(Arc::new(Trust::from_ca(access.ca.as_ref())?)))
    };
    let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
    let mut config = match &login.identity {
        None => builder.with_no_client_auth(),
        Some((certificate, key)) => {
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity(certificate, key)?)))
        }
    };
    config.alpn_protocols = vec![HTTP2.to_vec(), b"http/1.1".to_vec()];
    Ok(Some(config))
}

fn certificates(credential: &Credential) -> Result<Vec<CertificateDer<'static>>, AccessError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&credential.read()?).collect();
    found.ok().filter(|found| !found.is_empty()).ok_or_else(|| credential.error("no certificate in PEM"))
}

fn identity(certificate: &Credential, key: &Credential) -> Result<CertifiedKey, AccessError> {
    let private = PrivateKeyDer::from_pem_slice(&key.read()?).ok();
    let private = private.and_then(|private| pem::provider().key_provider.load_private_key(private).ok());
    let certified_key = CertifiedKey::new(
        certificates(certificate)?,
        private.ok_or_else(|| key.error("no usable private key"))?,
    );
    // Any other error means that webpki cannot parse the certificate, for example because it is X.509
    // version 1. The API server can parse it.
    if certified_key.keys_match() == Err(InconsistentKeys::KeyMismatch.into()) {
        return Err(
            certificate.error("cannot be used with its key: the certificate and the key do not match")
        );
    }
    Ok(certified_key)
}

/// Verifies servers as Go does: the server's certificate must be signed by a trusted certificate, or be one
/// itself.
#[derive(Debug)]
struct Trust {
    roots: RootCertStore,
    pinned: Vec<CertificateDer<'static>>,
}

impl Trust {
    fn from_ca(ca: Option<&Credential>) -> Result<Self, AccessError> {
        let Some(ca) = ca else {
            let roots = pem::system_roots().map_err(|why| {
                AccessError(format!(
                    "no certificate-authority is given, and the system's CAs cannot be used: {why}"
                ))
            })?;
            return Ok(Self { roots, pinned: Vec::new() });
        };
        let mut roots = RootCertStore::empty();
        let pinned = certificates(ca)?;
        for certificate in pinned.clone() {
            roots.add(certificate).map_err(|error| ca.error(format_args!("not usable as a CA: {error}")))?;
        }
        Ok(Self { roots, pinned })
    }
}

impl ServerCheck for Trust {
    fn check(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        match trust::verify(certificate, intermediates, &self.roots, &[], now, &[CertificateRole::Server]) {
            // Accepting a pinned certificate here is safe, because its validity period and key usages are
            // checked before its issuer.
            Err(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer))
                if self.pinned.contains(certificate) => {}
            outcome => outcome?,
        }
        verify_server_name(&ParsedCertificate::try_from(certificate)?, name)
    }
}

/// Sends a request that has an absolute URL, and returns once the response headers have arrived. The
/// connection closes when the body ends.
pub(crate) async fn send(
    access: &Access,
    tls: Option<ClientConfig>,
    request: Request<Full<Bytes>>,
) -> Result<Response<Incoming>, Failure> {
    let address = &access.server.address;
    let port = address.port().unwrap_or(if tls.is_some() { 443 } else { 80 });
    let tls = tls.map(|config| Tls { config: Arc::new(config), name: access.server_name.clone() });
    let tcp = connect(address.host(), port, access.proxy.as_ref(), tls.as_ref()).await?;
    let Some(tls) = tls else { return send_http1(tcp, request).await };
    let handshake = tls.handshake(address.host(), tcp);
    let stream = timeout(CONNECT_TIMEOUT, handshake).await.map_err(|_| "the TLS handshake timed out")??;
    if stream.get_ref().1.alpn_protocol() != Some(HTTP2) {
        return send_http1(Box::new(stream), request).await;
    }
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder
        .timer(TokioTimer::new())
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_INTERVAL)
        .keep_alive_while_idle(true);
    let (mut sender, connection) = builder.handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    Ok(sender.send_request(request).await?)
}
