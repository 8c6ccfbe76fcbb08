//! Parses and validates the store's TLS flags, and warns about insecure combinations. [`crate::tls`] loads
//! the files.

use std::path::{Path, PathBuf};
use std::time::Duration;

use weft_common::flags::Parsed;

use super::{ConfigError, Note, Scheme, Url, invalid_value, list, number};

const VALIDITY: &str = "self-signed-cert-validity";
const YEAR: Duration = Duration::from_hours(365 * 24);

/// Whether `--trusted-ca-file` alone makes a client certificate mandatory. Such a certificate names no user.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ImpliedAuth {
    /// There is no CA, or other flags decide.
    #[default]
    None,
    /// Clients need a certificate, as in etcd 3.4 and later.
    Enforced,
    /// Clients need no certificate, because of `--allow-clients-without-cert`.
    Waived,
}

/// The TLS settings for either client or peer connections.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tls {
    /// Certificate chain, PEM.
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
    /// The CA that signs the other side's certificates, PEM.
    pub trusted_ca: Option<PathBuf>,
    /// Whether clients must present a certificate, whose common name is then their user name.
    pub cert_auth: bool,
    /// Whether `cert_auth` is explicitly turned off. Up to release 0.7.0, that admitted all clients.
    pub is_cert_auth_off: bool,
    pub implied_auth: ImpliedAuth,
    /// The certificate revocation list, in PEM or DER.
    pub crl_file: Option<PathBuf>,
    /// A separate certificate and key for outgoing connections.
    pub as_client: Option<(PathBuf, PathBuf)>,
    /// If this list is not empty, the remote certificate must be valid for one of these host names.
    pub allowed_hostnames: Vec<String>,
    /// If this list is not empty, the remote certificate must have one of these common names.
    pub allowed_common_names: Vec<String>,
    /// Whether to skip checking the SANs of a connecting member's certificate.
    pub skip_san_verification: bool,
    /// The allowed TLS 1.2 cipher suites. An empty list allows all.
    pub suites: Vec<String>,
    /// Whether TLS 1.2 and TLS 1.3, respectively, are disabled.
    pub disabled_versions: (bool, bool),
    /// The validity of the self-signed certificate that this member generates; `None` if the operator
    /// provides one.
    pub self_signed_validity: Option<Duration>,
}

impl Tls {
    /// Returns whether clients must present a certificate. A CRL or an allowlist requires one too, because a
    /// rejected client could otherwise connect without its certificate.
    pub(crate) fn requires_client_cert(&self) -> bool {
        self.cert_auth
            || self.implied_auth == ImpliedAuth::Enforced
            || self.crl_file.is_some()
            || !self.allowed_hostnames.is_empty()
    }
}

/// Returns the client and the peer TLS settings. Self-signed certificates get paths below `data_dir`.
pub(super) fn both_tls(parsed: &Parsed, data_dir: &Path) -> Result<(Tls, Tls), ConfigError> {
    let mut clients = tls(
        parsed,
        [
            "cert-file",
            "key-file",
            "trusted-ca-file",
            "client-cert-auth",
            "ca-file",
            "client-crl-file",
            "client-cert-allowed-hostname",
        ],
    )?;
    if clients.trusted_ca.is_some() && !clients.requires_client_cert() {
        let is_waived = parsed.bool("allow-clients-without-cert");
        clients.implied_auth = if is_waived { ImpliedAuth::Waived } else { ImpliedAuth::Enforced };
    }

    let peers = tls(
        parsed,
        [
            "peer-cert-file",
            "peer-key-file",
            "peer-trusted-ca-file",
            "peer-client-cert-auth",
            "peer-ca-file",
            "peer-crl-file",
            "peer-cert-allowed-hostname",
        ],
    )?;
    let path = |name: &str| parsed.value(name).map(PathBuf::from);
    let as_client = match (path("peer-client-cert-file"), path("peer-client-key-file")) {
        (Some(cert), Some(key)) => Some((cert, key)),
        (None, None) => None,
        _ => {
            return Err(ConfigError::Conflict(
                "--peer-client-cert-file and --peer-client-key-file must be given together".to_owned(),
            ));
        }
    };
    let allowed_common_names: Vec<String> = list(parsed, "peer-cert-allowed-cn").collect();
    if !allowed_common_names.is_empty() && peers.trusted_ca.is_none() && !parsed.bool("peer-auto-tls") {
        return Err(ConfigError::Conflict(
            "--peer-cert-allowed-cn needs --peer-trusted-ca-file to verify certificates against".to_owned(),
        ));
    }
    let skip_san_verification = parsed.bool("experimental-peer-skip-client-san-verification");
    let peers = Tls { as_client, allowed_common_names, skip_san_verification, ..peers };
    let suites = suites(parsed)?;
    let disabled_versions = versions(parsed)?;
    if disabled_versions.1
        && !suites.is_empty()
        && !suites.iter().any(|suite| SUITES.contains(&suite.as_str()))
    {
        return Err(invalid_value(
            "cipher-suites",
            format!("none of them is supported; use some of {}", SUITES.join(", ")),
        ));
    }
    let [clients, peers] =
        [clients, peers].map(|tls| Tls { suites: suites.clone(), disabled_versions, ..tls });
    let years = u32::try_from(number(parsed, VALIDITY)?).ok().filter(|years| (1..=100).contains(years));
    let validity =
        YEAR * years.ok_or_else(|| invalid_value(VALIDITY, "must be between 1 and 100 years".to_owned()))?;
    let with_auto_tls = |tls: Tls, flag, side| {
        if tls.cert.is_some() || !parsed.bool(flag) {
            return tls;
        }
        // The same path as in etcd.
        let dir = data_dir.join("fixtures").join(side);
        Tls {
            cert: Some(dir.join("cert.pem")),
            key: Some(dir.join("key.pem")),
            self_signed_validity: Some(validity),
            ..tls
        }
    };
    let clients = with_auto_tls(clients, "auto-tls", "client");
    let peers = with_auto_tls(peers, "peer-auto-tls", "peer");
    let verification_flags = [
        (peers.trusted_ca.is_some(), "peer-trusted-ca-file"),
        (parsed.value("peer-cert-allowed-cn").is_some(), "peer-cert-allowed-cn"),
    ];
    if let Some((_, flag)) =
        verification_flags.iter().find(|(is_given, _)| *is_given && peers.self_signed_validity.is_some())
    {
        return Err(ConfigError::Conflict(format!(
            "--{flag} verifies members' certificates, and those that --peer-auto-tls generates cannot be \
             verified; pass --peer-cert-file and --peer-key-file, or remove one of the two conflicting \
             flags"
        )));
    }
    Ok((clients, peers))
}

/// Parses the TLS settings of one port. The array holds the names of that port's flags.
fn tls(
    parsed: &Parsed,
    [cert, key, ca, auth, old_ca, revoked, hosts]: [&'static str; 7],
) -> Result<Tls, ConfigError> {
    let path = |name: &str| parsed.value(name).map(PathBuf::from);
    let tls = Tls {
        cert: path(cert),
        key: path(key),
        trusted_ca: path(ca).or_else(|| path(old_ca)),
        cert_auth: parsed.bool(auth) || parsed.source(old_ca).is_some(),
        is_cert_auth_off: !parsed.bool(auth) && parsed.source(auth).is_some(),
        crl_file: path(revoked),
        allowed_hostnames: list(parsed, hosts).collect(),
        ..Tls::default()
    };
    for (given, name, missing) in [(&tls.cert, cert, key), (&tls.key, key, cert)] {
        let other = if name == cert { &tls.key } else { &tls.cert };
        if given.is_some() && other.is_none() {
            return Err(ConfigError::Conflict(format!(
                "--{name} is given without --{missing}; both are needed"
            )));
        }
    }
    if tls.cert_auth && tls.trusted_ca.is_none() {
        return Err(ConfigError::Conflict(format!("--{auth} needs --{ca} to verify certificates against")));
    }
    if !tls.allowed_hostnames.is_empty() && tls.trusted_ca.is_none() {
        return Err(ConfigError::Conflict(format!("--{hosts} needs --{ca} to verify certificates against")));
    }
    if tls.crl_file.is_some() && tls.trusted_ca.is_none() {
        return Err(ConfigError::Conflict(format!(
            "--{revoked} needs --{ca}, the CA that issued the revoked certificates"
        )));
    }
    Ok(tls)
}

/// The supported TLS 1.2 cipher suites.
const SUITES: [&str; 6] = [
    "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
];

/// Parses `--cipher-suites`. Suites that only etcd supports are accepted, and skipped later.
fn suites(parsed: &Parsed) -> Result<Vec<String>, ConfigError> {
    let suites: Vec<String> = list(parsed, "cipher-suites")
        // Accept Go's old names for the `CHACHA20_POLY1305` suites.
        .map(|name| if name.ends_with("_POLY1305") { name + "_SHA256" } else { name })
        .collect();
    match suites.iter().find(|suite| !suite.starts_with("TLS_")) {
        Some(wrong) => Err(invalid_value("cipher-suites", format!("\"{wrong}\" is not a cipher suite"))),
        None => Ok(suites),
    }
}

/// Returns whether TLS 1.2 and TLS 1.3, respectively, are disabled.
fn versions(parsed: &Parsed) -> Result<(bool, bool), ConfigError> {
    let version = |name: &'static str| match parsed.value(name).unwrap_or_default() {
        "" => Ok(None),
        "TLS1.2" => Ok(Some(2)),
        "TLS1.3" => Ok(Some(3)),
        other => Err(invalid_value(name, format!("\"{other}\" is neither TLS1.2 nor TLS1.3"))),
    };
    let min = version("tls-min-version")?.unwrap_or(2);
    let max = version("tls-max-version")?.unwrap_or(3);
    if min > max {
        return Err(ConfigError::Conflict("--tls-min-version is above --tls-max-version".to_owned()));
    }
    Ok((min > 2, max < 3))
}

/// Checks that `https` listen URLs have a certificate, and warns about `http` URLs that leave it unused.
pub(super) fn check_scheme(
    listen: &[Url],
    tls: &Tls,
    side: &str,
    flags: &str,
    notes: &mut Vec<Note>,
) -> Result<(), ConfigError> {
    for url in listen {
        match (url.scheme(), &tls.cert) {
            (Scheme::Https, None) => {
                return Err(ConfigError::Conflict(format!(
                    "TLS key/cert ({flags}) must be provided for {side} url {url} with HTTPs scheme"
                )));
            }
            (Scheme::Http, Some(_)) if tls.self_signed_validity.is_some() => notes.push(Note::Warn(format!(
                "--auto-tls and --peer-auto-tls have no effect on {url}: it must begin with https"
            ))),
            (Scheme::Http, Some(_)) => notes.push(Note::Warn(format!(
                "The scheme of {side} url {url} is HTTP while {side} key/cert files are presented. Ignored \
                 key/cert files."
            ))),
            _ => {}
        }
    }
    Ok(())
}

/// Warnings about settings that allow more access than the operator may expect.
pub(super) fn security_warnings(listen_peer: &[Url], client_tls: &Tls, peer_tls: &Tls) -> Vec<Note> {
    let is_open =
        |url: &&Url| url.listen_addr().is_some_and(|address| !address.ip().to_canonical().is_loopback());
    let open = |scheme| listen_peer.iter().filter(move |url| url.scheme() == scheme).find(is_open);
    let plain = open(Scheme::Http).map(|url| {
        format!(
            "--listen-peer-urls: everybody who can reach {url} can change all keys, because http does \
            not authenticate peers; use https"
        )
    });
    let unverified = open(Scheme::Https).filter(|_| peer_tls.self_signed_validity.is_some()).map(|url| {
        format!(
            "--peer-auto-tls: everybody who can reach {url} can change all keys, because members do not \
             verify each other; 'cli pki init' creates certificates that they can verify"
        )
    });
    let has_no_ca = peer_tls.self_signed_validity.is_none() && peer_tls.trusted_ca.is_none();
    let without_ca = open(Scheme::Https).filter(|_| has_no_ca).map(|url| {
        format!(
            "--listen-peer-urls: everybody who can reach {url} can change all keys, because peers are \
            not verified without --peer-trusted-ca-file"
        )
    });
    let is_cert_optional = client_tls.trusted_ca.is_some() && !client_tls.requires_client_cert();
    let without_auth = is_cert_optional.then(|| {
        "--allow-clients-without-cert: --trusted-ca-file does not restrict clients. Once every client has a \
        certificate, remove that setting"
            .to_owned()
    });
    let any_host = peer_tls.skip_san_verification.then(|| {
        "--peer-skip-client-san-verification: anyone with a certificate from the peer CA can act as any \
         member"
            .to_owned()
    });
    plain
        .into_iter()
        .chain(any_host)
        .chain(unverified)
        .chain(without_ca)
        .chain(without_auth)
        .map(Note::Warn)
        .collect()
}

/// Rejects `https` peer URLs if this member has neither a peer CA nor a peer certificate.
pub(super) fn check_peer_ca<'a>(
    urls: impl IntoIterator<Item = &'a Url>,
    tls: &Tls,
) -> Result<(), ConfigError> {
    let https = urls.into_iter().find(|url| url.scheme() == Scheme::Https);
    match (https, &tls.trusted_ca) {
        (Some(url), None) if tls.cert.is_none() => Err(ConfigError::Conflict(format!(
            "--peer-trusted-ca-file must be provided for peer url {url}: members verify each other's \
             certificates"
        ))),
        _ => Ok(()),
    }
}
