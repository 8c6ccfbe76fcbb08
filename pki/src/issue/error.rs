//! The errors and warnings of certificate issuance.

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::key::KeyError;

/// An error from issuing a certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IssueError {
    /// The issuer's file has no certificate.
    #[error("{file}: no certificate in it (it needs a block -----BEGIN CERTIFICATE-----)")]
    NoCertificate {
        /// The file, as the caller named it.
        file: String,
    },
    /// The issuer's certificate cannot be read.
    #[error("{file}: not a readable certificate: {why}")]
    BadCertificate {
        /// The file, as the caller named it.
        file: String,
        /// The parser's message.
        why: String,
    },
    /// A request cannot express the certificate's subject, hosts or type of key.
    #[error(
        "{file}: its subject, hosts or type of key cannot be copied into a request: write the request in \
         cfssl's CSR JSON instead"
    )]
    NoRequest {
        /// The file, as the caller named it.
        file: String,
    },
    /// The issuer's certificate is not a CA's.
    #[error("{file}: this is not a CA certificate (its basic constraints do not say CA)")]
    NotCa {
        /// The file, as the caller named it.
        file: String,
    },
    /// The issuer's key usage does not include signing certificates.
    #[error("{file}: this CA may not sign certificates (its key usage lacks \"cert sign\")")]
    MayNotSign {
        /// The file, as the caller named it.
        file: String,
    },
    /// The issuer is not valid at this time.
    #[error(
        "{file}: this CA is valid from {} to {}, and now it is {}; renew it with `cli pki \
         gencert -renewca`, or set the clock",
        rfc3339(*.from), rfc3339(*.to), rfc3339(*.now)
    )]
    NotValidNow {
        /// The file, as the caller named it.
        file: String,
        /// Not-before.
        from: OffsetDateTime,
        /// Not-after.
        to: OffsetDateTime,
        /// The given time.
        now: OffsetDateTime,
    },
    /// The issuer's key does not belong to its certificate.
    #[error("{key_file}: this {key_kind} key does not belong to the CA certificate {file} ({cert_kind})")]
    KeyMismatch {
        /// The certificate's file.
        file: String,
        /// Algorithm and size of the certificate's key.
        cert_kind: String,
        /// The key's file.
        key_file: String,
        /// Algorithm and size of the key.
        key_kind: String,
    },
    /// The CA's subject cannot be copied byte for byte, so verifiers would not recognise the issuer.
    #[error("{file}: cannot sign in this CA's name: {why}")]
    IssuerName {
        /// The file, as the caller named it.
        file: String,
        /// The reason why the name cannot be copied.
        why: &'static str,
    },
    /// A signing request is for a CA, which the profile does not allow.
    #[error(
        "{file}: the request is for a CA, but the profile does not allow that: sign it with a profile that \
         has \"ca_constraint\": {{\"is_ca\": true}}"
    )]
    CaNotGranted {
        /// The request's file, as the caller named it.
        file: String,
    },
    /// The issuer may not sign CA certificates.
    #[error("{file}: this CA may not sign another CA (its path length is 0)")]
    PathLength {
        /// The file, as the caller named it.
        file: String,
    },
    /// The profile grants no usages.
    #[error("the profile grants no usages")]
    NoUsages,
    /// Not-after would be later than the year 9999.
    #[error("the expiry is too long: the certificate would expire after the year 9999")]
    ExpiryTooLong,
    /// A private key cannot be used.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// rcgen failed to build the certificate, which indicates a bug in this library.
    #[error("cannot build the certificate: {0}")]
    Build(#[from] rcgen::Error),
    /// The new certificate failed verification and was discarded, which indicates a bug in this library.
    #[error("the new certificate is wrong: {0}")]
    SelfCheck(&'static str),
}

/// A warning that a certificate was issued, but probably not as intended.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Warning {
    /// A server certificate without hosts matches no server.
    #[error("the certificate has no hosts, so no client will accept it as a server's")]
    NoHosts,
    /// The request of a CA has hosts.
    #[error("a CA certificate has no hosts: those of the request are only in the CSR")]
    CaHosts,
    /// The CA's extended key usages, which restrict every certificate below it, do not include server
    /// authentication.
    #[error(
        "{file}: this CA has extended key usages without \"server auth\", so no client will accept a \
         server's certificate from it; create a new CA with \"server auth\", or without such usages"
    )]
    CaNotForServers {
        /// The CA's file, as the caller named it.
        file: String,
    },
    /// The certificate is valid for longer than its CA.
    #[error(
        "the certificate is valid until {}, its CA only until {}: clients refuse it from then on",
        rfc3339(*.not_after),
        rfc3339(*.ca_not_after)
    )]
    OutlivesCa {
        /// Not-after of the certificate.
        not_after: OffsetDateTime,
        /// Not-after of the CA.
        ca_not_after: OffsetDateTime,
    },
}

/// Formats a time for display, as RFC 3339 without fractional seconds.
pub(crate) fn rfc3339(time: OffsetDateTime) -> String {
    let whole = time.replace_nanosecond(0).unwrap_or(time);
    whole.format(&Rfc3339).unwrap_or_else(|_| time.to_string())
}
