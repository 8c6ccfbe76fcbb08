//! The client's side of TLS: builds the rustls configuration, and turns a failed handshake into a sentence
//! that names the cause: wrong CA, expiry, name or purpose.

use std::{path::PathBuf, sync::Arc};

use rustls::client::{Resumption, danger::ServerCertVerifier};
use rustls::{AlertDescription, CertificateError, ClientConfig, OtherError};
use weft_common::failure::{NO_CERTIFICATE, TLS, WRONG_CA};
use weft_common::url::without_zone;

use super::{
    ClientError,
    files::FromFiles,
    pem::{self, FileError},
    trust::{CaExpiries, CaNotForServers, ExpiredCa, ServerTrust},
    url::Endpoint,
    verifier::{AnyCertificate, ServerVerifier},
};

/// PEM files for `https` endpoints. Renewed ones are used from the next connection on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsFiles {
    /// The CA certificates for verifying servers. If this is `None`, the system's CA certificates are used.
    pub ca: Option<PathBuf>,
    /// The client certificate, with its chain if any. It requires `key`.
    pub cert: Option<PathBuf>,
    /// The client certificate's private key (PKCS#8, PKCS#1 or SEC1).
    pub key: Option<PathBuf>,
}

/// The rustls configurations for HTTP/1.1 and HTTP/2, which differ only in ALPN.
#[derive(Clone)]
pub(super) struct Configs {
    pub(super) http1: Arc<ClientConfig>,
    pub(super) http2: Arc<ClientConfig>,
}

/// The [`Configs`], reloaded when the TLS files change. The value is `None` if there are no CA certificates.
pub(super) type CurrentConfigs = FromFiles<Option<Configs>, ClientError>;

/// Loads the TLS files. Without a CA file, the system's CA certificates are loaded only if `is_https` is set.
///
/// # Errors
/// [`ClientError::Config`] naming the file that is missing, unreadable, not PEM or does not fit the others.
pub(super) fn open(files: &TlsFiles, is_https: bool) -> Result<CurrentConfigs, ClientError> {
    open_with(files, if is_https { Verification::CaOrSystem } else { Verification::CaOnly })
}

/// Loads the client's certificate for connections that accept any server, and so need no CA certificates.
///
/// # Errors
/// Returns the same errors as [`open`].
pub(super) fn open_unverified(files: &TlsFiles) -> Result<CurrentConfigs, ClientError> {
    open_with(files, Verification::None)
}

/// How the certificates of servers are verified.
#[derive(Clone, Copy)]
enum Verification {
    /// With the CA file, or else with the system's CA certificates.
    CaOrSystem,
    /// With the CA file. Without one, TLS is not available.
    CaOnly,
    /// Any certificate is accepted.
    None,
}

fn open_with(files: &TlsFiles, verification: Verification) -> Result<CurrentConfigs, ClientError> {
    let files = files.clone();
    let watched = [&files.ca, &files.cert, &files.key].into_iter().flatten().cloned().collect();
    FromFiles::open(watched, move || {
        let config = client_config(&files, verification)?;
        let for_protocol = |protocol: &[u8]| {
            let mut config = config.clone()?;
            config.alpn_protocols = vec![protocol.to_vec()];
            Some(Arc::new(config))
        };
        Ok(for_protocol(HTTP1).zip(for_protocol(HTTP2)).map(|(http1, http2)| Configs { http1, http2 }))
    })
}

fn client_config(files: &TlsFiles, verification: Verification) -> Result<Option<ClientConfig>, ClientError> {
    let identity = match (&files.cert, &files.key) {
        (Some(cert), Some(key)) => Some((cert, key)),
        (None, None) => None,
        (Some(cert), None) => {
            return Err(config_error(
                "tls.key",
                format!("client certificate {} is given without its key file", cert.display()),
            ));
        }
        (None, Some(key)) => {
            return Err(config_error(
                "tls.cert",
                format!("client key {} is given without its certificate file", key.display()),
            ));
        }
    };
    let Some(verifier) = server_verifier(files, verification)? else {
        // Read the files all the same, so that a wrong path is noticed now and not at the first https URL.
        if let Some((cert, key)) = identity {
            pem::certificates(cert).map_err(file_error("tls.cert"))?;
            pem::private_key(key).map_err(file_error("tls.key"))?;
        }
        return Ok(None);
    };
    let builder = ClientConfig::builder_with_provider(pem::provider())
        .with_safe_default_protocol_versions()
        .map_err(|e| config_error("tls", format!("TLS cannot be set up: {e}")))?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let config = match identity {
        None => builder.with_no_client_auth(),
        Some((cert, key)) => builder
            .with_client_auth_cert(
                pem::certificates(cert).map_err(file_error("tls.cert"))?,
                pem::private_key(key).map_err(file_error("tls.key"))?,
            )
            .map_err(|e| {
                let cert = cert.display();
                let key = key.display();
                config_error(
                    "tls.key",
                    format!("client certificate {cert} and key {key} cannot be used together: {e}"),
                )
            })?,
    };
    Ok(Some(config))
}

/// Returns the verifier for the certificates of servers, or `None` if there are no CA certificates for it.
fn server_verifier(
    files: &TlsFiles,
    verification: Verification,
) -> Result<Option<Arc<dyn ServerCertVerifier>>, ClientError> {
    let roots = match (verification, &files.ca) {
        (Verification::None, _) => return Ok(Some(Arc::new(AnyCertificate::new()))),
        (_, Some(ca)) => pem::roots(ca).map_err(file_error("tls.ca"))?,
        (Verification::CaOrSystem, None) => pem::system_roots().map_err(|why| {
            let what =
                "https needs a CA file to verify the server: none is given, and the system's certificates";
            config_error("tls.ca", format!("{what} cannot be used: {why}"))
        })?,
        (Verification::CaOnly, None) => return Ok(None),
    };

    let listed = files.ca.as_deref().map(pem::certificates).transpose().map_err(file_error("tls.ca"))?;
    let servers = ServerTrust::new(roots, CaExpiries::new(&listed.unwrap_or_default()))
        .map_err(|e| config_error("tls.ca", format!("cannot verify servers: {e}")))?;
    Ok(Some(Arc::new(ServerVerifier(Arc::new(servers)))))
}

/// The ALPN protocol IDs.
const HTTP1: &[u8] = b"http/1.1";
pub(super) const HTTP2: &[u8] = b"h2";

/// Returns a copy of `config` that accepts any server certificate.
pub(super) fn unverified(config: &ClientConfig) -> Arc<ClientConfig> {
    let mut config = config.clone();
    config.dangerous().set_certificate_verifier(Arc::new(AnyCertificate::new()));
    // A resumed session would report the certificate of the original session.
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

fn config_error(field: &'static str, why: String) -> ClientError {
    ClientError::Config { field, why }
}

/// Returns a function that converts a file error into a configuration error for `field`.
fn file_error(field: &'static str) -> impl Fn(FileError) -> ClientError {
    move |error| config_error(field, error.to_string())
}

/// Describes the TLS failure in the source chain of `error`. Returns `None` if there is none.
pub(super) fn explain(error: &(dyn std::error::Error + 'static), endpoint: &Endpoint) -> Option<String> {
    let mut link = Some(error);
    while let Some(e) = link {
        if let Some(tls) = e.downcast_ref::<rustls::Error>() {
            return Some(explain_tls(tls, endpoint));
        }
        // `io::Error::source` skips the wrapped error, so use `get_ref`.
        if let Some(inner) = e.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref)
            && let Some(tls) = inner.downcast_ref::<rustls::Error>()
        {
            return Some(explain_tls(tls, endpoint));
        }
        link = e.source();
    }
    None
}

fn explain_tls(error: &rustls::Error, endpoint: &Endpoint) -> String {
    let host = without_zone(&endpoint.host);
    let why = match error {
        rustls::Error::InvalidCertificate(reason) => explain_certificate(reason, host),
        rustls::Error::AlertReceived(alert) => explain_alert(*alert),
        rustls::Error::InvalidMessage(_) => {
            "the server does not speak TLS on this port (is it an http:// endpoint?)".to_owned()
        }
        other => other.to_string(),
    };
    format!("{TLS}{why}")
}

fn explain_certificate(reason: &CertificateError, host: &str) -> String {
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the enum is non-exhaustive, and other variants need no explanation"
    )]
    match reason {
        CertificateError::UnknownIssuer => format!(
            "{WRONG_CA}the server's certificate is not signed by a CA in the given CA file, or, if none is \
             given, by one that this system trusts"
        ),
        CertificateError::BadSignature => format!(
            "{WRONG_CA}the server's certificate names a CA that is trusted, but is not signed by its key"
        ),
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            format!("expired: the server's certificate is no longer valid ({reason})")
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            format!(
                "not valid yet: the server's certificate begins in the future; check the clocks ({reason})"
            )
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            format!("name mismatch: the server's certificate is not valid for {host} ({reason})")
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            format!(
                "wrong usage: the server's certificate is not meant for servers \
                 (needs \"server auth\"; {reason})"
            )
        }
        CertificateError::Other(OtherError(why)) if why.is::<CaNotForServers>() => {
            format!("wrong usage: {why}")
        }
        CertificateError::Other(OtherError(why)) if why.is::<ExpiredCa>() => format!("expired: {why}"),
        other => format!("the server's certificate is refused: {other}"),
    }
}

fn explain_alert(alert: AlertDescription) -> String {
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the enum is non-exhaustive, and other variants need no explanation"
    )]
    let why = match alert {
        AlertDescription::CertificateRequired => {
            &format!("it requires a client certificate and {NO_CERTIFICATE}")
        }
        // Go's server answers both a missing and a wrong certificate with this alert.
        AlertDescription::BadCertificate => {
            &format!("it rejects our client certificate, or requires one and {NO_CERTIFICATE}")
        }
        // `DecryptError` means that the issuer has the CA's name but another key, such as a CA from an
        // earlier `cli pki init`.
        AlertDescription::UnknownCA | AlertDescription::DecryptError => {
            "our client certificate is not signed by the server's CA"
        }
        AlertDescription::CertificateRevoked => "our client certificate is revoked",
        AlertDescription::CertificateExpired => "our client certificate has expired (or a clock is wrong)",
        AlertDescription::UnsupportedCertificate => {
            "our client certificate is not meant for clients (needs \"client auth\")"
        }
        AlertDescription::CertificateUnknown | AlertDescription::AccessDenied => {
            "it rejects our client certificate"
        }
        AlertDescription::NoApplicationProtocol => {
            "it does not support the HTTP version (the v3 API needs HTTP/2, and the v2 API needs HTTP/1.1)"
        }
        _ => return format!("the server ended the handshake with alert {alert:?}"),
    };
    format!("the server rejected the connection: {why} (alert {alert:?})")
}
