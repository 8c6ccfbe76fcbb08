//! Issues a certificate from a request, a profile, an issuer, a time and a serial number. This module reads
//! neither the clock nor any file. Its error types are in the `error` submodule.
//!
//! The contents follow cfssl's `signer` package: not-before is the time rounded to the minute and backdated,
//! there is always a subject key identifier, basic constraints and key usage are critical, and the names are
//! in Go's order. Key identifiers are the truncated SHA-256 of the `SubjectPublicKeyInfo`; old versions of
//! cfssl have SHA-1. Every new certificate is parsed and its signature verified before it is returned.

mod error;

use rcgen::{
    BasicConstraints, CertificateParams, CrlDistributionPoint, DistinguishedName, ExtendedKeyUsagePurpose,
    IsCa, KeyUsagePurpose, PublicKeyData, SanType, SerialNumber,
};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::{self, PemObject};
use time::OffsetDateTime;

use crate::host::Host;
use crate::key::{PrivateKey, to_pem};
use crate::profile::{CaConstraint, Profile};
use crate::request::{CaOptions, CertRequest};
use crate::serial::Serial;
use crate::signing_request::SigningRequest;
use crate::usage::{SERVER_AUTH, Usages};
use crate::{name, x509};

pub(crate) use error::rfc3339;
pub use error::{IssueError, Warning};

/// A new certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Issued {
    /// The certificate as PEM.
    pub cert_pem: String,
    /// The certificate's signing request as PEM.
    pub csr_pem: String,
    /// Warnings that the caller should print.
    pub warnings: Vec<Warning>,
}

/// A CA that can sign, consisting of a validated CA certificate and its private key.
#[derive(Debug)]
pub struct Authority {
    pub(crate) file: String,
    pub(crate) cert: CertificateDer<'static>,
    pub(crate) key: PrivateKey,
    pub(crate) not_before: OffsetDateTime,
    pub(crate) not_after: OffsetDateTime,
    path_len: Option<u32>,
    /// Whether the CA's own extended key usages allow server certificates.
    is_for_servers: bool,
}

impl Authority {
    /// Loads a CA from its certificate and key. If `cert_pem` is a bundle, the first certificate is used. The
    /// file names are only used in error messages.
    ///
    /// # Errors
    /// Fails if the certificate cannot be parsed, is not a CA certificate, or is not valid at `now`. Also
    /// fails if the key cannot be parsed or does not match the certificate.
    pub fn new(
        file: &str,
        cert_pem: &[u8],
        key_file: &str,
        key_pem: &[u8],
        now: OffsetDateTime,
    ) -> Result<Self, IssueError> {
        let authority = Self::read(file, cert_pem, key_file, key_pem)?;
        let from = authority.not_before;
        let to = authority.not_after;
        if now < from || now > to {
            return Err(IssueError::NotValidNow { file: file.to_owned(), from, to, now });
        }
        Ok(authority)
    }

    /// Returns whether `key_pem` has the private key of the first CA in `cert_pem`, even of an expired one.
    pub fn is_key_of(cert_pem: &[u8], key_pem: &[u8]) -> bool {
        Self::read("", cert_pem, "", key_pem).is_ok()
    }

    /// Loads a CA like [`Authority::new`], but does not check the validity period.
    pub(crate) fn read(
        file: &str,
        cert_pem: &[u8],
        key_file: &str,
        key_pem: &[u8],
    ) -> Result<Self, IssueError> {
        let file_name = || file.to_owned();
        let bad = |why: String| IssueError::BadCertificate { file: file_name(), why };
        let der = first_certificate(file, cert_pem)?;
        let cert = x509::certificate(&der).map_err(|e| bad(e.to_string()))?;

        let constraints = match cert.basic_constraints().map_err(|e| bad(e.to_string()))? {
            Some(extension) if extension.value.ca => extension.value,
            _ => return Err(IssueError::NotCa { file: file_name() }),
        };
        let usage = cert.key_usage().map_err(|e| bad(e.to_string()))?;
        if usage.is_some_and(|usage| !usage.value.key_cert_sign()) {
            return Err(IssueError::MayNotSign { file: file_name() });
        }
        let extended = cert.extended_key_usage().map_err(|e| bad(e.to_string()))?.map(|usage| usage.value);
        name::check(cert.subject()).map_err(|why| IssueError::IssuerName { file: file_name(), why })?;

        let key = PrivateKey::from_pem(key_file, key_pem)?;
        if cert.public_key().subject_public_key.data.as_ref() != key.public_key() {
            return Err(IssueError::KeyMismatch {
                file: file_name(),
                cert_kind: crate::key::KeyKind::from_spki(cert.public_key()).to_string(),
                key_file: key_file.to_owned(),
                key_kind: key.kind().to_string(),
            });
        }

        Ok(Self {
            file: file_name(),
            key,
            not_before: cert.validity().not_before.to_datetime(),
            not_after: cert.validity().not_after.to_datetime(),
            path_len: constraints.path_len_constraint,
            is_for_servers: extended.is_none_or(|usages| usages.any || usages.server_auth),
            cert: der.clone(),
        })
    }

    /// Issues a certificate for the public key of `key`.
    ///
    /// # Errors
    /// Fails if this CA cannot sign with the profile, or if the new certificate fails verification.
    pub fn issue(
        &self,
        request: &CertRequest,
        profile: &Profile,
        key: &PrivateKey,
        serial: Serial,
        now: OffsetDateTime,
    ) -> Result<Issued, IssueError> {
        let subject = request.subject.to_distinguished_name();
        let params = params_from_profile(subject, &request.hosts, profile, serial, now)?;
        let (cert_pem, warnings) = self.certify(params, profile, key.pair())?;
        Ok(Issued { cert_pem, csr_pem: csr(request, key)?, warnings })
    }

    /// Issues a certificate for a signing request, with the request's subject, key and hosts.
    ///
    /// # Errors
    /// Fails like [`Authority::issue`], and also if the request asks for a CA certificate but the profile
    /// does not allow one.
    pub fn sign(
        &self,
        request: &SigningRequest,
        profile: &Profile,
        serial: Serial,
        now: OffsetDateTime,
    ) -> Result<Issued, IssueError> {
        if request.is_for_ca && profile.ca.is_none() {
            return Err(IssueError::CaNotGranted { file: request.file.clone() });
        }

        let params = params_from_profile(request.subject.clone(), &request.hosts, profile, serial, now)?;
        let (cert_pem, warnings) = self.certify(params, profile, &request.key)?;
        Ok(Issued { cert_pem, csr_pem: request.pem.clone(), warnings })
    }

    /// Issues a certificate for the public key in the signing request `csr`. The subject and hosts come from
    /// `request`, so the key's owner cannot choose them.
    ///
    /// # Errors
    /// See [`Authority::issue`].
    pub fn issue_for(
        &self,
        csr: &SigningRequest,
        request: &CertRequest,
        profile: &Profile,
        serial: Serial,
        now: OffsetDateTime,
    ) -> Result<Issued, IssueError> {
        let subject = request.subject.to_distinguished_name();
        let params = params_from_profile(subject, &request.hosts, profile, serial, now)?;
        let (cert_pem, warnings) = self.certify(params, profile, &csr.key)?;
        Ok(Issued { cert_pem, csr_pem: csr.pem.clone(), warnings })
    }

    /// Signs a certificate for this public key; returns it as PEM.
    fn certify(
        &self,
        mut params: CertificateParams,
        profile: &Profile,
        key: &impl PublicKeyData,
    ) -> Result<(String, Vec<Warning>), IssueError> {
        if profile.ca.is_some() && self.path_len == Some(0) {
            return Err(IssueError::PathLength { file: self.file.clone() });
        }

        params.use_authority_key_identifier_extension = true;
        let issuer = rcgen::Issuer::from_ca_cert_der(&self.cert, self.key.pair())?;
        let cert = params.signed_by(key, &issuer)?;
        check(cert.der(), &self.cert, key.der_bytes())?;

        let mut warnings = Vec::from_iter(no_hosts_warning(&params, profile));
        if !self.is_for_servers && profile.usages.extended.contains(&SERVER_AUTH) {
            warnings.push(Warning::CaNotForServers { file: self.file.clone() });
        }
        if params.not_after > self.not_after {
            let not_after = params.not_after;
            let ca_not_after = self.not_after;
            warnings.push(Warning::OutlivesCa { not_after, ca_not_after });
        }
        Ok((to_pem("CERTIFICATE", cert.der()), warnings))
    }
}

/// Issues a self-signed server certificate, for tests. Use [`self_signed`] for a CA certificate.
///
/// # Errors
/// Fails if the profile has no usages, or if the new certificate fails verification.
pub fn self_signed_server(
    request: &CertRequest,
    profile: &Profile,
    key: &PrivateKey,
    serial: Serial,
    now: OffsetDateTime,
) -> Result<Issued, IssueError> {
    let params =
        params_from_profile(request.subject.to_distinguished_name(), &request.hosts, profile, serial, now)?;
    let cert = params.self_signed(key.pair())?;
    check(cert.der(), cert.der(), key.public_key())?;
    let warnings = Vec::from_iter(no_hosts_warning(&params, profile));
    Ok(Issued { cert_pem: to_pem("CERTIFICATE", cert.der()), csr_pem: csr(request, key)?, warnings })
}

/// Issues a CA certificate that is self-signed with `key`.
///
/// # Errors
/// Fails if the expiry is out of range, or if the new certificate fails verification.
pub fn self_signed(
    request: &CertRequest,
    key: &PrivateKey,
    serial: Serial,
    now: OffsetDateTime,
) -> Result<Issued, IssueError> {
    let options = request.ca.clone().unwrap_or_default();
    let CaOptions { expiry, backdate, constraint } = options;
    let mut params = params(request.subject.to_distinguished_name(), serial);
    (params.not_before, params.not_after) = validity(backdate, expiry, now)?;
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.is_ca = is_ca(constraint);

    let cert = params.self_signed(key.pair())?;
    check(cert.der(), cert.der(), key.public_key())?;
    let warnings = if request.hosts.is_empty() { vec![] } else { vec![Warning::CaHosts] };
    Ok(Issued { cert_pem: to_pem("CERTIFICATE", cert.der()), csr_pem: csr(request, key)?, warnings })
}

/// Returns the first certificate of a PEM file.
pub(crate) fn first_certificate(file: &str, pem: &[u8]) -> Result<CertificateDer<'static>, IssueError> {
    CertificateDer::from_pem_slice(pem).map_err(|e| match e {
        pem::Error::NoItemsFound => IssueError::NoCertificate { file: file.to_owned() },
        e => IssueError::BadCertificate { file: file.to_owned(), why: e.to_string() },
    })
}

fn params(subject: DistinguishedName, serial: Serial) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = subject;
    params.serial_number = Some(SerialNumber::from_slice(serial.as_bytes()));
    params
}

/// Builds the certificate parameters, taking the validity period, usages and constraints from the profile.
fn params_from_profile(
    subject: DistinguishedName,
    hosts: &[Host],
    profile: &Profile,
    serial: Serial,
    now: OffsetDateTime,
) -> Result<CertificateParams, IssueError> {
    if profile.usages.is_empty() {
        return Err(IssueError::NoUsages);
    }

    let mut params = params(subject, serial);
    (params.not_before, params.not_after) = validity(profile.backdate, profile.expiry, now)?;
    params.subject_alt_names = alt_names(hosts)?;
    set_usages(&mut params, &profile.usages);
    params.is_ca = profile.ca.map_or(IsCa::ExplicitNoCa, is_ca);
    params.crl_distribution_points =
        profile.crl_url.iter().map(|url| CrlDistributionPoint { uris: vec![url.clone()] }).collect();
    Ok(params)
}

fn no_hosts_warning(params: &CertificateParams, profile: &Profile) -> Option<Warning> {
    // A CA needs no hosts: in a CA certificate, "server auth" only restricts what the CA may sign.
    let is_server = profile.ca.is_none() && profile.usages.extended.contains(&SERVER_AUTH);
    if is_server && params.subject_alt_names.is_empty() { Some(Warning::NoHosts) } else { None }
}

/// Creates a PEM-encoded signing request. As in cfssl, it contains only the subject, the hosts and, for a CA,
/// the basic constraints.
///
/// # Errors
/// Fails if the request cannot be encoded.
pub fn csr(request: &CertRequest, key: &PrivateKey) -> Result<String, IssueError> {
    let mut params = CertificateParams::default();
    params.distinguished_name = request.subject.to_distinguished_name();
    params.subject_alt_names = alt_names(&request.hosts)?;
    if let Some(ca) = &request.ca {
        params.is_ca = is_ca(ca.constraint);
    }
    Ok(to_pem("CERTIFICATE REQUEST", params.serialize_request(key.pair())?.der()))
}

/// Returns not-before and not-after. Not-before is `now`, rounded to the minute, minus `backdate`. Not-after
/// is not-before plus `expiry`.
pub(crate) fn validity(
    backdate: std::time::Duration,
    expiry: std::time::Duration,
    now: OffsetDateTime,
) -> Result<(OffsetDateTime, OffsetDateTime), IssueError> {
    let minute_s = (now.unix_timestamp() + 30).div_euclid(60) * 60;
    let rounded = OffsetDateTime::from_unix_timestamp(minute_s).map_err(|_| IssueError::ExpiryTooLong)?;

    // Both durations are below 292 years, so they fit in an `i64`. X.509 times have a resolution of one
    // second.
    let span =
        |d: std::time::Duration| time::Duration::seconds(i64::try_from(d.as_secs()).unwrap_or(i64::MAX));
    let not_before = rounded.checked_sub(span(backdate)).ok_or(IssueError::ExpiryTooLong)?;
    let not_after = not_before.checked_add(span(expiry)).ok_or(IssueError::ExpiryTooLong)?;
    Ok((not_before, not_after))
}

/// Returns the subject alternative names in Go's order: DNS names, e-mail addresses, IP addresses, URIs.
/// Duplicates are removed.
fn alt_names(hosts: &[Host]) -> Result<Vec<SanType>, IssueError> {
    let mut sorted: Vec<&Host> = Vec::new();
    for host in hosts {
        if !sorted.contains(&host) {
            sorted.push(host);
        }
    }

    sorted.sort_by_key(|host| match host {
        Host::Dns(_) => 0,
        Host::Email(_) => 1,
        Host::Ip(_) => 2,
        Host::Uri(_) => 3,
    });

    sorted
        .into_iter()
        .map(|host| {
            Ok(match host {
                Host::Dns(name) => SanType::DnsName(name.as_str().try_into()?),
                Host::Email(name) => SanType::Rfc822Name(name.as_str().try_into()?),
                Host::Uri(name) => SanType::URI(name.as_str().try_into()?),
                Host::Ip(ip) => SanType::IpAddress(*ip),
            })
        })
        .collect()
}

fn set_usages(params: &mut CertificateParams, usages: &Usages) {
    params.key_usages.clone_from(&usages.key);
    params.extended_key_usages =
        usages.extended.iter().map(|oid| ExtendedKeyUsagePurpose::Other(oid.to_vec())).collect();
}

pub(crate) fn is_ca(constraint: CaConstraint) -> IsCa {
    IsCa::Ca(constraint.max_path_len.map_or(BasicConstraints::Unconstrained, BasicConstraints::Constrained))
}

/// Parses a new certificate and checks the issuer's name, the public key and the signature.
pub(crate) fn check(cert: &[u8], issuer: &[u8], public_key: &[u8]) -> Result<(), IssueError> {
    let cert = x509::certificate(cert).map_err(|_| IssueError::SelfCheck("it cannot be read"))?;
    let issuer = x509::certificate(issuer).map_err(|_| IssueError::SelfCheck("its issuer cannot be read"))?;

    if cert.issuer().as_raw() != issuer.subject().as_raw() {
        return Err(IssueError::SelfCheck("the name of its issuer is not that of the CA"));
    }
    if cert.public_key().subject_public_key.data.as_ref() != public_key {
        return Err(IssueError::SelfCheck("its public key belongs to another private key"));
    }
    if !x509::signed_by(&cert, &issuer) {
        return Err(IssueError::SelfCheck("its signature is wrong"));
    }
    Ok(())
}

#[cfg(test)]
#[path = "issue_tests.rs"]
mod tests;
