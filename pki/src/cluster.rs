//! Generates the CA and all leaf certificates of a Weft cluster.
//!
//! | Name | Used by | Usage |
//! |---|---|---|
//! | `ca` | the CA, to sign the other certificates | CA |
//! | `server` | store members, for client and peer connections | server and client |
//! | `admin` | the operator | client |
//! | `kube-proxy` | kube-proxy | client |
//! | `overlay` | overlayd | client |

use std::path::Path;
use std::time::Duration;

use rcgen::KeyUsagePurpose;
use time::OffsetDateTime;

use crate::disk::{Access, File};
use crate::host::Host;
use crate::identity::HostIdentity;
use crate::issue::{self, Authority, IssueError, Warning};
use crate::key::{KeyError, KeySpec, PrivateKey};
use crate::profile::{BACKDATE, CaConstraint, Profile};
use crate::request::{CaOptions, CertRequest, Subject};
use crate::serial::{NoRandomness, Serial};
use crate::usage::{CLIENT_AUTH, SERVER_AUTH, Usages};

/// The default validity period: ten years.
pub const EXPIRY: Duration = Duration::from_hours(87_600);

/// The parameters of a cluster's certificates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterSpec {
    /// Names and addresses of the store's members; localhost, 127.0.0.1 and `::1` are added.
    pub hosts: Vec<Host>,
    /// Algorithm and size of every key.
    pub key: KeySpec,
    /// The validity period (not-before to not-after) of the CA and the leaf certificates.
    pub expiry: Duration,
}

/// An error from generating a cluster's certificates.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// There is no host for the server certificate.
    #[error("no hosts: name at least one member of the store")]
    NoHosts,
    /// A certificate cannot be issued.
    #[error("{name}: {source}")]
    Issue {
        /// The name of the certificate.
        name: &'static str,
        /// The underlying error.
        source: IssueError,
    },
    /// A Kubernetes certificate cannot be issued.
    #[error("{name}: {source}")]
    Kubernetes {
        /// The name of the certificate.
        name: String,
        /// The underlying error.
        source: IssueError,
    },
    /// A key cannot be generated.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The operating system's random number generator failed.
    #[error(transparent)]
    Random(#[from] NoRandomness),
}

/// A certificate with its key, and the name of its files.
#[derive(Debug)]
pub struct Identity {
    /// The name: `server` for `server.pem` and `server-key.pem`.
    pub name: &'static str,
    /// The certificate as PEM.
    pub cert_pem: String,
    /// The key as PEM.
    pub key_pem: String,
    /// Warnings to show to the operator.
    pub warnings: Vec<Warning>,
}

/// The names of the certificates that the CA signs.
pub const LEAVES: [&str; 4] = ["server", "admin", "kube-proxy", "overlay"];

/// Returns the common name (CN) for one of [`LEAVES`].
pub fn common_name(leaf: &str) -> &str {
    // Kubernetes uses the CN as the user name.
    if leaf == "kube-proxy" { "system:kube-proxy" } else { leaf }
}

impl Identity {
    /// Returns the key file and the certificate file. The key comes first in case only one file gets written:
    /// a key without a certificate is harmless, but a certificate without its key is not.
    pub fn files(&self, dir: &Path) -> [File; 2] {
        let [cert, key] = file_names(self.name);
        [
            File { path: dir.join(key), contents: self.key_pem.clone(), access: Access::Secret },
            File { path: dir.join(cert), contents: self.cert_pem.clone(), access: Access::Public },
        ]
    }
}

/// Returns the names of the certificate file and the key file, in that order.
pub fn file_names(name: &str) -> [String; 2] {
    [format!("{name}.pem"), format!("{name}-key.pem")]
}

/// Generates a self-signed CA.
///
/// # Errors
/// Fails if the random number generator fails, or if the expiry is after the year 9999.
pub fn make_ca(spec: &ClusterSpec, now: OffsetDateTime) -> Result<(Identity, Authority), ClusterError> {
    make_ca_called("Weft CA", spec, now)
}

/// Generates a self-signed CA with the given common name.
///
/// Two CAs that are trusted at the same time need different names, because a CRL identifies its issuer by
/// name.
///
/// # Errors
/// See [`make_ca`].
pub fn make_ca_called(
    common_name: &str,
    spec: &ClusterSpec,
    now: OffsetDateTime,
) -> Result<(Identity, Authority), ClusterError> {
    let name = "ca";
    let failed = |source| ClusterError::Issue { name, source };
    let constraint = CaConstraint { max_path_len: None };
    let request = CertRequest {
        subject: Subject::common_name(common_name),
        hosts: Vec::new(),
        key: spec.key,
        ca: Some(CaOptions { expiry: spec.expiry, backdate: BACKDATE, constraint }),
    };
    let key = PrivateKey::generate(spec.key)?;
    let issued = issue::self_signed(&request, &key, Serial::random()?, now).map_err(failed)?;
    let identity = Identity {
        name,
        cert_pem: issued.cert_pem,
        key_pem: key.to_pem().to_owned(),
        warnings: issued.warnings,
    };
    let [cert_file, key_file] = file_names(name);
    let cert = identity.cert_pem.as_bytes();
    let key = identity.key_pem.as_bytes();
    let authority = Authority::new(&cert_file, cert, &key_file, key, now).map_err(failed)?;
    Ok((identity, authority))
}

/// Issues the leaf certificates, in the order of [`LEAVES`].
///
/// # Errors
/// Fails if `spec` has no hosts, the random number generator fails, or the CA cannot sign.
pub fn make_leaves(
    spec: &ClusterSpec,
    ca: &Authority,
    now: OffsetDateTime,
) -> Result<Vec<Identity>, ClusterError> {
    if spec.hosts.is_empty() {
        return Err(ClusterError::NoHosts);
    }
    LEAVES.iter().map(|name| make_leaf(name, spec, ca, now)).collect()
}

fn make_leaf(
    name: &'static str,
    spec: &ClusterSpec,
    ca: &Authority,
    now: OffsetDateTime,
) -> Result<Identity, ClusterError> {
    let (request, profile) = leaf(name, spec);
    let key = PrivateKey::generate(spec.key)?;
    let issued = ca
        .issue(&request, &profile, &key, Serial::random()?, now)
        .map_err(|source| ClusterError::Issue { name, source })?;
    let key_pem = key.to_pem().to_owned();
    Ok(Identity { name, cert_pem: issued.cert_pem, key_pem, warnings: issued.warnings })
}

/// Returns the certificate request and the signing profile for one of [`LEAVES`].
pub fn leaf(name: &str, spec: &ClusterSpec) -> (CertRequest, Profile) {
    let subject = Subject::common_name(common_name(name));
    let (subject, hosts, extended) = match name {
        "server" => (subject, server_hosts(&spec.hosts), vec![SERVER_AUTH, CLIENT_AUTH]),
        // Kubernetes uses the organization (O) as the group, and its built-in roles expect this group name.
        "admin" => {
            let subject = Subject { organization: Some("system:masters".to_owned()), ..subject };
            (subject, Vec::new(), vec![CLIENT_AUTH])
        }
        _ => (subject, Vec::new(), vec![CLIENT_AUTH]),
    };
    let usages = Usages { key: key_usages(spec.key), extended };
    let profile = Profile { expiry: spec.expiry, usages, ..Profile::default() };
    (CertRequest { subject, hosts, key: spec.key, ca: None }, profile)
}

/// Returns the request and profile of [`leaf`], with a URI added that identifies the certificate's host.
pub fn leaf_of_host(name: &str, spec: &ClusterSpec, host: &HostIdentity) -> (CertRequest, Profile) {
    let (mut request, profile) = leaf(name, spec);
    request.hosts.push(Host::Uri(host.uri()));
    (request, profile)
}

/// Returns the key usages for a key type. Only RSA keys support key encipherment (RFC 5480 section 3 and RFC
/// 8410 section 5).
pub(crate) fn key_usages(key: KeySpec) -> Vec<KeyUsagePurpose> {
    match key {
        KeySpec::Rsa(_) => vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment],
        KeySpec::Ecdsa(_) | KeySpec::Ed25519 => vec![KeyUsagePurpose::DigitalSignature],
    }
}

/// Returns `hosts` plus `localhost` and the loopback addresses, because a member often listens on 127.0.0.1
/// too.
fn server_hosts(hosts: &[Host]) -> Vec<Host> {
    let mut all = hosts.to_vec();
    for local in [
        Host::Dns("localhost".to_owned()),
        Host::Ip([127, 0, 0, 1].into()),
        Host::Ip(std::net::Ipv6Addr::LOCALHOST.into()),
    ] {
        if !all.contains(&local) {
            all.push(local);
        }
    }
    all
}
