//! Checks the certificates that the operator provides. This module performs no I/O.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use cli_protocol::projects::{
    Secret,
    ingress::{OwnCertificate, Status},
};
use overlay_api::domains::Domain;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};
use time::{Duration, OffsetDateTime};

use super::{
    chain::{OVERDUE_SHARE, has_issuer, leaf, validity},
    stored::is_pair,
};

/// A long-lived certificate is reported only this long before its end.
const MAX_NOTICE: Duration = Duration::days(30);
const REPLACE: &str = "replace it with `cli ingress up --cert FILE --key FILE`";

/// Checks the contents of both files, which may be the same one.
pub(crate) fn read(chain: &str, key: &str, now: OffsetDateTime) -> Result<OwnCertificate> {
    // `cat` joins two markers if a file lacks its last line break. The parser would skip the second block.
    let [chain, key] = [chain, key].map(|text| text.replace("----------BEGIN", "-----\n-----BEGIN"));
    let der = PrivateKeyDer::from_pem_slice(key.as_bytes())
        .ok()
        .context("the file of --key has no private key in PEM format, or one with a password")?;
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(chain.as_bytes()).collect();

    // Caddy refuses other blocks than these.
    let chain: String = certificates.unwrap_or_default().iter().map(|der| pem("CERTIFICATE", der)).collect();
    let (leaf, [start, end]) = leaf(chain.as_bytes(), now)
        .zip(validity(chain.as_bytes(), now))
        .context("the file of --cert has no valid certificate in PEM format")?;
    ensure!(
        is_pair(chain.as_bytes(), key.as_bytes()),
        "the key does not belong to the first certificate of --cert, or is weaker than RSA with 2048 bits"
    );
    ensure!(now < end, "the certificate has expired on {}", end.date());
    ensure!(start <= now, "the certificate is not valid before {}", leaf.not_before);
    // Nothing shows whether an absent issuer is an intermediate, or a private root that the clients have.
    ensure!(
        has_issuer(chain.as_bytes(), &leaf, now),
        "the file of --cert lacks the certificate of its issuer, {}, or has an expired one or one with \
         another key. Clients would reject the site: pass the file with the current intermediates, often \
         fullchain.pem. If a root has signed it directly, append that root",
        leaf.issuer
    );

    let is_domain = |name: &&str| name.strip_prefix("*.").unwrap_or(name).parse::<Domain>().is_ok();
    let names = leaf.names.iter().filter_map(|name| name.strip_prefix("DNS:")).filter(is_domain);
    let names: BTreeSet<String> = names.map(str::to_ascii_lowercase).collect();
    ensure!(!names.is_empty(), "the certificate has no domain among its subject alternative names");

    // Go tries all formats of keys, whatever the label says.
    Ok(OwnCertificate { names, chain, key: Secret(pem("PRIVATE KEY", der.secret_der())) })
}

fn pem(label: &str, der: &[u8]) -> String {
    let lines: Vec<String> = der.chunks(48).map(|chunk| STANDARD.encode(chunk)).collect();
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"))
}

pub(super) fn judge(certificate: &OwnCertificate, now: OffsetDateTime) -> Status {
    let Some([start, end]) = validity(certificate.chain.as_bytes(), now) else {
        return Status::Failed(format!("has a damaged certificate: {REPLACE}"));
    };

    if end <= now {
        Status::Failed(format!("has a certificate that has expired on {}: {REPLACE}", end.date()))
    } else if end - now < MAX_NOTICE.min((end - start) * OVERDUE_SHARE) {
        Status::Overdue(format!("has a certificate that expires on {}: {REPLACE}", end.date()))
    } else {
        Status::Ready
    }
}
