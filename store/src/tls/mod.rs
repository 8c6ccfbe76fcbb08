//! The store's TLS for peer and client connections. This module builds rustls configurations that reload
//! changed certificate files, closes connections whose certificate is no longer trusted, and turns handshake
//! errors into messages that name the cause and the fix.

pub(crate) mod clients;
mod guard;
mod key_exchange;
mod optional;
mod renewed;
mod revoked;
mod self_signed;
#[cfg(test)]
mod tests;
mod tickets;
mod trust;
mod version_1;

use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rustls::client::danger::ServerCertVerifier;
use rustls::client::{ResolvesClientCert, Resumption};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{
    CertificateError, ClientConfig, CommonState, ProtocolVersion, ServerConfig, SignatureScheme,
    SupportedCipherSuite, SupportedProtocolVersion,
};
use tokio_rustls::TlsConnector;
use weft_common::url;

use self::guard::OpenCertificates;
pub(crate) use self::guard::{Guard, Guarded};
use self::optional::OptionalCertificate;
pub use self::renewed::TlsFiles;
pub use self::revoked::RevocationList;
pub use self::self_signed::ensure_self_signed;
use self::tickets::SessionTickets;
use self::trust::{CertificateOwner, Trust};
use crate::client::pem::{self, FileError};
use crate::client::{AnyCertificate, FromFiles, ServerVerifier};
use crate::config::{ImpliedAuth, Tls, Url};
use tokio::io::{AsyncRead, AsyncWrite};

/// The ALPN protocol IDs of clients.
pub(crate) const HTTP1: &[u8] = b"http/1.1";
pub(crate) const HTTP2: &[u8] = b"h2";
/// The ALPN protocol IDs that a store in `--proxy` mode uses. A proxy forwards other clients' requests, so
/// the name in its certificate must not be used as their user name.
pub(crate) const PROXIED_HTTP1: &[u8] = b"proxied-http/1.1";
pub(crate) const PROXIED_HTTP2: &[u8] = b"proxied-h2";
/// The protocols of the client port, in order of preference.
pub(crate) const CLIENT_PROTOCOLS: &[&[u8]] = &[PROXIED_HTTP2, PROXIED_HTTP1, HTTP2, HTTP1];

/// Returns whether the negotiated protocol marks a connection from a store in `--proxy` mode.
pub(crate) fn is_proxied(protocol: &[u8]) -> bool {
    [PROXIED_HTTP1, PROXIED_HTTP2].contains(&protocol)
}

/// The TLS state of a listener or a dialer: the rustls configuration, and the remote certificates of its open
/// connections.
#[derive(Debug)]
pub struct TlsSide<C> {
    pub(crate) config: Arc<C>,
    /// A listener's configuration for most clients: see [`key_exchange`]. For a dialer, it is `config`.
    config_without_p384: Arc<C>,
    /// `None` if the other side is not verified.
    open: Option<Arc<OpenCertificates>>,
    /// `None` if this side presents no certificate.
    own: Option<Arc<OwnCertificate>>,
    /// `None` unless this side resumes sessions that have a client certificate.
    tickets: Option<Arc<SessionTickets>>,
    /// A copy of [`Tls::skip_san_verification`].
    pub(crate) skip_san_verification: bool,
    /// Whether the common name of a client's certificate is its user name: see [`Tls::cert_auth`].
    pub(crate) authenticates_users: bool,
}

/// The TLS state of a listener.
pub type ServerTls = TlsSide<ServerConfig>;
/// The TLS state for outgoing connections to members.
pub type ClientTls = TlsSide<ClientConfig>;

impl<C> Clone for TlsSide<C> {
    fn clone(&self) -> Self {
        TlsSide {
            config: Arc::clone(&self.config),
            config_without_p384: Arc::clone(&self.config_without_p384),
            open: self.open.clone(),
            own: self.own.clone(),
            tickets: self.tickets.clone(),
            ..*self
        }
    }
}

impl<C> TlsSide<C> {
    fn new(config: C, trust: Option<Arc<Trust>>, own: Option<Arc<OwnCertificate>>) -> Self {
        let open = trust.map(|trust| OpenCertificates::new(trust, own.clone()));
        let config = Arc::new(config);
        TlsSide {
            config_without_p384: Arc::clone(&config),
            config,
            open,
            own,
            tickets: None,
            skip_san_verification: false,
            authenticates_users: false,
        }
    }

    /// Returns a number that changes when the local certificate is replaced. It reads no files. If the remote
    /// side is verified, a background task checks them every second.
    pub(crate) fn certificate_version(&self) -> usize {
        self.own.as_ref().map_or(0, |own| own.version.load(Ordering::Relaxed))
    }

    /// Returns whether the remote side must present a certificate signed by a trusted CA.
    pub(crate) fn verifies(&self) -> bool {
        self.open.is_some()
    }

    /// Creates the guard for a connection whose handshake is done. `dialled` is the server's name, if this
    /// side is the client.
    ///
    /// # Errors
    /// The other side's certificate cannot be read, or is no longer trusted.
    pub(crate) fn guard(
        &self,
        session: &CommonState,
        dialled: Option<ServerName<'static>>,
    ) -> io::Result<Option<Guard>> {
        let refused = |why| io::Error::new(io::ErrorKind::InvalidData, why);
        if let Some(tickets) = &self.tickets {
            tickets.admit(session).map_err(refused)?;
        }
        self.open.as_ref().map(|open| open.guard(session, dialled)).transpose().map_err(refused)
    }
}

impl ClientTls {
    /// Performs the TLS handshake with the server `name`.
    ///
    /// # Errors
    /// Returns I/O and TLS errors.
    pub(crate) async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        name: ServerName<'static>,
        tcp: S,
    ) -> io::Result<Guarded<tokio_rustls::client::TlsStream<S>>> {
        let stream = TlsConnector::from(Arc::clone(&self.config)).connect(name.clone(), tcp).await?;
        let guard = self.guard(stream.get_ref().1, Some(name))?;
        Ok(Guarded::new(stream, guard))
    }
}

/// This member's certificate and its key.
#[derive(Debug)]
struct OwnCertificate {
    files: FromFiles<Arc<CertifiedKey>>,
    /// The number of times that the files have been loaded.
    version: Arc<AtomicUsize>,
}

impl OwnCertificate {
    fn open(cert: &Path, key: &Path) -> Result<Arc<OwnCertificate>, FileError> {
        let cert = cert.to_owned();
        let key = key.to_owned();
        let files = vec![cert.clone(), key.clone()];
        let version = Arc::new(AtomicUsize::new(0));
        let loads = Arc::clone(&version);
        let files = FromFiles::open(files, move || {
            load(&cert, &key).inspect(|_| {
                loads.fetch_add(1, Ordering::Relaxed);
            })
        })?;
        Ok(Arc::new(OwnCertificate { files, version }))
    }
}

impl ResolvesServerCert for OwnCertificate {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        clients::note_hello(&hello);
        Some(self.files.current())
    }
}

impl ResolvesClientCert for OwnCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.files.current())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

fn load(cert: &Path, key: &Path) -> Result<Arc<CertifiedKey>, FileError> {
    let chain = pem::certificates(cert)?;
    let private_key = pem::private_key(key)?;
    let certified = CertifiedKey::from_der(chain, private_key, &pem::provider()).map_err(|error| {
        let why = match error {
            rustls::Error::InconsistentKeys(_) => format!("is not the key of {}", cert.display()),
            other => other.to_string(),
        };
        FileError::new(key, why)
    })?;
    Ok(Arc::new(certified))
}

/// Returns an error message if the certificate in this file has expired or is not valid yet.
pub fn validity_error(cert: &Path) -> Option<String> {
    let chain = pem::certificates(cert).ok()?;
    let (_, certificate) = x509_parser::parse_x509_certificate(chain.first()?).ok()?;
    let validity = certificate.validity();
    (!validity.is_valid()).then(|| {
        format!(
            "is valid from {} to {} only, so others refuse it: reissue it, or set the clock",
            validity.not_before, validity.not_after
        )
    })
}

/// Returns a certificate's common name, which is the user name when authentication is enabled.
pub fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let name = certificate.subject().iter_common_name().next()?.as_str().ok()?;
    Some(name.to_owned()).filter(|name| !name.is_empty())
}

/// Returns a crypto provider that is limited to the allowed cipher suites. As in etcd, TLS 1.3 suites are
/// always allowed.
fn provider(tls: &Tls) -> Arc<CryptoProvider> {
    let all = pem::provider();
    if tls.suites.is_empty() {
        return all;
    }
    let is_allowed = |suite: &SupportedCipherSuite| {
        let name = format!("{:?}", suite.suite());
        suite.tls13().is_some() || tls.suites.contains(&name)
    };
    let mut provider = CryptoProvider::clone(&all);
    provider.cipher_suites.retain(is_allowed);
    Arc::new(provider)
}

fn versions(tls: &Tls) -> Vec<&'static SupportedProtocolVersion> {
    let is_allowed = |version: &&&SupportedProtocolVersion| match version.version {
        ProtocolVersion::TLSv1_2 => !tls.disabled_versions.0,
        _ => !tls.disabled_versions.1,
    };
    rustls::ALL_VERSIONS.iter().filter(is_allowed).copied().collect()
}

/// Builds a listener's TLS state, or returns `None` without a certificate. With a CA file, it requires client
/// certificates if the settings do, or if `mutual` is set. The peer listener sets `mutual`.
///
/// # Errors
/// Returns [`FileError`] with the file at fault.
pub fn server_config(
    tls: &Tls,
    mutual: bool,
    alpn: &[&[u8]],
    revoked: &Arc<RevocationList>,
) -> Result<Option<ServerTls>, FileError> {
    let (Some(cert), Some(key)) = (&tls.cert, &tls.key) else { return Ok(None) };
    let requires_cert = tls.trusted_ca.is_some() && (mutual || tls.requires_client_cert());
    let trust = match &tls.trusted_ca {
        Some(ca) if requires_cert => {
            let owner = match (mutual, tls.cert_auth) {
                (false, _) => CertificateOwner::Clients,
                (true, true) => CertificateOwner::Members,
                // Without `--peer-client-cert-auth`, etcd does not check these certificates at all, so be
                // lenient.
                (true, false) => CertificateOwner::LaxMembers,
            };
            Some(Arc::new(Trust::open(ca, tls, owner, revoked)?))
        }
        Some(ca) => {
            pem::roots(ca)?;
            None
        }
        None => None,
    };
    let optional = match &tls.trusted_ca {
        Some(ca) if !requires_cert && tls.implied_auth == ImpliedAuth::Waived => {
            Some(Arc::new(OptionalCertificate(Trust::open(ca, tls, CertificateOwner::Clients, revoked)?)))
        }
        _ => None,
    };
    let own = OwnCertificate::open(cert, key)?;
    // Members keep their connections, so they gain nothing from resumption.
    let tickets = trust.clone().filter(|_| !mutual).map(|trust| Arc::new(SessionTickets::new(trust)));

    let build = |provider: Arc<CryptoProvider>| {
        let builder = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&versions(tls))
            .expect("validated settings leave a cipher suite for an enabled TLS version");
        let builder = match (trust.clone(), optional.clone()) {
            (Some(trust), _) => builder.with_client_cert_verifier(trust),
            (None, Some(optional)) => builder.with_client_cert_verifier(optional),
            (None, None) => builder.with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(Arc::<OwnCertificate>::clone(&own));
        config.alpn_protocols = alpn.iter().map(|protocol| protocol.to_vec()).collect();
        if requires_cert || optional.is_some() {
            // This cache would resume sessions whose certificate is no longer trusted.
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
        }
        if let Some(tickets) = tickets.clone() {
            config.ticketer = tickets;
            config.send_tls13_tickets = 1;
        }
        config
    };
    let config = build(provider(tls));
    let mut without_p384 = Arc::unwrap_or_clone(provider(tls));
    without_p384.kx_groups.retain(|group| group.name() != rustls::NamedGroup::secp384r1);
    let config_without_p384 = Arc::new(build(Arc::new(without_p384)));

    Ok(Some(TlsSide {
        config_without_p384,
        skip_san_verification: tls.skip_san_verification,
        authenticates_users: tls.cert_auth,
        tickets,
        ..TlsSide::new(config, trust, Some(own))
    }))
}

/// Builds the TLS state for outgoing connections to members, from the peer CA and this member's certificate,
/// if any. With `--peer-auto-tls`, members do not verify each other.
///
/// # Errors
/// Returns [`FileError`] with the file at fault.
pub fn client_config(tls: &Tls, revoked: &Arc<RevocationList>) -> Result<Option<ClientTls>, FileError> {
    let trust = tls.trusted_ca.as_ref().map(|ca| Trust::open(ca, tls, CertificateOwner::Members, revoked));
    let trust = trust.transpose()?.map(Arc::new);
    let verifier: Arc<dyn ServerCertVerifier> = match trust.clone() {
        Some(trust) => Arc::new(ServerVerifier(trust)),
        None if tls.self_signed_validity.is_some() => Arc::new(AnyCertificate::new()),
        None => match &tls.cert {
            Some(cert) => system_roots_verifier(cert)?,
            None => return Ok(None),
        },
    };
    let builder = ClientConfig::builder_with_provider(provider(tls))
        .with_protocol_versions(&versions(tls))
        .expect("validated settings leave a cipher suite for an enabled TLS version")
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let own =
        tls.as_client.as_ref().map(|(cert, key)| (cert, key)).or(tls.cert.as_ref().zip(tls.key.as_ref()));
    let own = own.map(|(cert, key)| OwnCertificate::open(cert, key)).transpose()?;
    let mut config = match own.clone() {
        Some(own) => builder.with_client_cert_resolver(own),
        None => builder.with_no_client_auth(),
    };
    // Disable resumption, so that every connection is verified.
    config.resumption = Resumption::disabled();
    Ok(Some(TlsSide::new(config, trust, own)))
}

/// Verifies members by the system's CAs, as etcd does without a CA file.
fn system_roots_verifier(cert: &Path) -> Result<Arc<dyn ServerCertVerifier>, FileError> {
    let file_error = |why| {
        FileError::new(
            cert,
            format!("is given without --peer-trusted-ca-file, and the system's CAs cannot be used: {why}"),
        )
    };
    let roots = Arc::new(pem::system_roots().map_err(file_error)?);
    let verifier =
        rustls::client::WebPkiServerVerifier::builder_with_provider(roots, pem::provider()).build();
    Ok(verifier.map_err(|error| file_error(error.to_string()))?)
}

/// Converts a URL's host into the name to verify.
pub fn server_name(host: &str) -> Option<ServerName<'static>> {
    url::ip(host).map(ServerName::from).or_else(|| ServerName::try_from(host.to_owned()).ok())
}

/// Checks that a certificate is valid for one of a member's peer URLs. Otherwise any certificate from the
/// same CA could impersonate that member.
///
/// # Errors
/// Returns a description of the mismatch, for the log.
pub fn belongs_to(certificate: &CertificateDer<'_>, peer_urls: &[Url]) -> anyhow::Result<()> {
    let parsed = webpki::EndEntityCert::try_from(certificate)?;
    let names = peer_urls.iter().filter_map(|url| server_name(url.host()));
    if names.into_iter().any(|name| parsed.verify_is_valid_for_subject_name(&name).is_ok()) {
        return Ok(());
    }
    let urls: Vec<&str> = peer_urls.iter().map(Url::text).collect();
    Err(anyhow::anyhow!(
        "its certificate is not that of this member: it is valid for none of its peer URLs ({}); reissue it \
         with the host of one of these URLs as a SAN",
        urls.join(", ")
    ))
}

/// Checks that a connecting member's certificate is valid for its source address. A certificate with DNS
/// names cannot be checked against an address, so it passes here and is left to [`belongs_to`].
///
/// # Errors
/// Returns a description of the mismatch, for the log.
pub fn is_valid_for(certificate: &CertificateDer<'_>, from: IpAddr) -> anyhow::Result<()> {
    let parsed = webpki::EndEntityCert::try_from(certificate)?;
    let name = ServerName::from(from);
    match parsed.verify_is_valid_for_subject_name(&name) {
        Ok(()) => Ok(()),
        Err(webpki::Error::CertNotValidForName(context)) => {
            // A `weft://` SAN is a host identity, not a DNS name.
            if context.presented.iter().any(|name| !name.contains("IpAddress") && !name.contains("weft://")) {
                return Ok(());
            }
            Err(anyhow::anyhow!(
                "its certificate is not valid for {from}, its source address (names: {}): SAN missing; \
                 reissue it with this address among its hosts",
                if context.presented.is_empty() { "none".to_owned() } else { context.presented.join(", ") }
            ))
        }
        Err(other) => Err(other.into()),
    }
}

/// Whether an error comes from TLS rather than from the connection below it.
pub fn is_tls_error(error: &io::Error) -> bool {
    error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()).is_some()
}

/// Describes a failed TLS handshake, with its cause and fix. The other side's alerts are translated too.
pub fn describe(error: &io::Error) -> String {
    let Some(tls) = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) else {
        return error.to_string();
    };
    describe_tls(tls)
}

/// Works like [`describe`] for the client port, where the client is usually at fault.
pub fn describe_client(error: &io::Error) -> String {
    use rustls::Error as E;
    let tls = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    match tls {
        Some(E::NoCertificatesPresented) => {
            "it presented no certificate, which --client-cert-auth requires; give it one signed by the CA \
             in --trusted-ca-file"
                .to_owned()
        }
        Some(E::AlertReceived(rustls::AlertDescription::CertificateExpired)) => {
            "it refuses this member's certificate: expired or not valid yet; compare the clocks, or \
             reissue it"
                .to_owned()
        }
        Some(E::AlertReceived(alert)) => format!(
            "it refuses this member's certificate ({alert:?}): it needs the certificate of the issuing CA \
             (etcdctl: --cacert or --ca-file), and a name or address for which the certificate is valid"
        ),
        _ => describe(error),
    }
}

/// Returns an error's category as a key for log throttling. The full text is unsuitable, because a client can
/// vary it.
pub fn kind_of(error: &io::Error) -> &'static str {
    use rustls::AlertDescription as A;
    use rustls::Error as E;
    match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        Some(E::NoCertificatesPresented) => "TLS: no certificate",
        Some(E::InvalidCertificate(_)) => "TLS: a certificate that is refused",
        Some(E::AlertReceived(A::UnknownCA)) => "TLS: alert, CA",
        Some(E::AlertReceived(A::BadCertificate)) => "TLS: alert, certificate",
        Some(E::AlertReceived(_)) => "TLS: alert",
        _ => "TLS",
    }
}

fn describe_tls(error: &rustls::Error) -> String {
    use rustls::Error as E;
    match error {
        E::InvalidCertificate(certificate) => describe_certificate(certificate),
        E::NoCertificatesPresented => {
            "it presented no certificate; start it with --peer-cert-file and --peer-key-file".to_owned()
        }
        E::AlertReceived(alert) => {
            use rustls::AlertDescription as A;
            let why = match alert {
                A::CertificateExpired => "expired or not valid yet; compare the clocks, or reissue it",
                A::UnknownCA => "signed by a CA it does not trust (wrong CA)",
                A::CertificateRequired => "missing",
                A::DecryptError => "signed by a different CA with the same name (wrong CA)",
                // rustls sends `UnsupportedCertificate` for a wrong usage, and `BadCertificate` for a wrong
                // name or a bad encoding.
                A::UnsupportedCertificate => {
                    "lacks the usage that is needed there (extended key usage: a member needs both server \
                     auth and client auth); reissue it"
                }
                A::BadCertificate => {
                    "not valid for the name or address by which it reaches us (SAN missing); reissue it with \
                     that among its hosts"
                }
                A::CertificateRevoked => "revoked",
                A::CertificateUnknown => "not acceptable; its log says why",
                _ => return format!("the other side ended the handshake: {alert:?}; its log says why"),
            };
            format!("the other side refuses our certificate: {why}")
        }
        E::InvalidMessage(_) => "the other side does not speak TLS (http where https is meant?)".to_owned(),
        other => other.to_string(),
    }
}

fn describe_certificate(error: &CertificateError) -> String {
    use CertificateError as C;
    match error {
        C::Expired => "its certificate has expired; reissue it".to_owned(),
        C::ExpiredContext { not_after, .. } => {
            let at = i64::try_from(not_after.as_secs()).unwrap_or(i64::MAX).saturating_mul(1_000_000_000);
            format!("its certificate has expired on {}; reissue it", crate::wire::v2::rfc3339(at))
        }
        C::NotValidYet | C::NotValidYetContext { .. } => {
            "its certificate is not valid yet; compare the clocks of the two hosts".to_owned()
        }
        C::UnknownIssuer | C::BadSignature => {
            "its certificate is signed by a CA that is not in the trusted CA file (wrong CA)".to_owned()
        }
        C::NotValidForName => {
            "its certificate is not valid for this name (SAN missing); reissue it".to_owned()
        }
        C::NotValidForNameContext { expected, presented } => format!(
            "its certificate is not valid for {} (names: {}): SAN missing; reissue it or change the URL",
            expected.to_str(),
            if presented.is_empty() { "none".to_owned() } else { presented.join(", ") }
        ),
        C::Revoked => {
            "its certificate was revoked: it is in the CRL file, or in the store's /weft/revoked".to_owned()
        }
        C::InvalidPurpose | C::InvalidPurposeContext { .. } => {
            "its certificate lacks the usage that is needed here (extended key usage: a member needs both \
             server auth and client auth); reissue it"
                .to_owned()
        }
        C::Other(why) => why.to_string(),
        other => format!("its certificate is refused: {other:?}"),
    }
}
