//! Sets up the HTTP client for the Kubernetes API server. Each request gets a new one, so that it uses the
//! current certificates.

use std::sync::Arc;

use overlay_api::http_client::{Client, HTTP2, Tls};
use rustls::client::danger::ServerCertVerifier;
use rustls::client::verify_server_name;
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig, InconsistentKeys, RootCertStore};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use store_client::trust::{self, CertificateRole};
use store_client::{AnyCertificate, ServerCheck, ServerVerifier, pem};

use crate::access::{Access, AccessError, Credential, Login};

/// Returns a client with the certificates that the files have now.
pub(crate) fn client(access: &Access, login: &Login) -> Result<Client, AccessError> {
    let name = access.server_name.clone();
    Ok(Client {
        tls: tls(access, login)?.map(|config| Tls { config: Arc::new(config), name }),
        proxy: access.proxy.clone(),
        // Unlike the URL of a request, this has the zone of a link-local address.
        host: Some(access.server.address.host().to_owned()),
    })
}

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
