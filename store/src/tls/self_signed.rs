//! Generates the self-signed certificates for `--auto-tls` and `--peer-auto-tls`.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use anyhow::Context as _;
use nix::fcntl::Flock;
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose,
};
use time::{Duration, OffsetDateTime};
use weft_common::url::without_zone;

use super::{load, server_name};
use crate::config::{Tls, Url};
use crate::os::dirs;

/// How far the certificate is backdated, to tolerate clock skew.
const SKEW: Duration = Duration::hours(1);
/// The names by which local clients reach this host.
const LOCAL: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// Generates the certificate and key files of `tls` if it uses a self-signed certificate. Existing files are
/// reused while they are valid for `urls`, because clients may already trust the certificate. The returned
/// lock reserves the files for this process.
///
/// # Errors
/// Fails if a file cannot be written, or another process holds the lock.
pub fn ensure_self_signed(tls: &Tls, urls: &[Url]) -> anyhow::Result<Option<Flock<fs::File>>> {
    let (Some(cert), Some(key), Some(validity)) = (&tls.cert, &tls.key, tls.self_signed_validity) else {
        return Ok(None);
    };
    let dir = cert.parent().context("the path has no parent directory")?;
    dirs::make_dirs(dir, "data-dir")?;
    let lock = dirs::lock_dir(dir)?;
    let mut hosts: Vec<&str> =
        LOCAL.into_iter().chain(urls.iter().map(|url| without_zone(url.host()))).collect();
    hosts.sort_unstable();
    hosts.dedup();
    let now = OffsetDateTime::now_utc();
    let validity = Duration::try_from(validity)?;
    // Renew in the last tenth of the validity period, because the member may now run for weeks without a
    // restart.
    if is_reusable(cert, key, &hosts, now + validity / 10) {
        return Ok(Some(lock));
    }
    let mut params = CertificateParams::new(hosts.iter().map(ToString::to_string).collect::<Vec<_>>())?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "etcd");
    params.not_before = now - SKEW;
    params.not_after = now + validity;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let pair = KeyPair::generate()?;
    let certificate = params.self_signed(&pair)?;
    write(key, &pair.serialize_pem())?;
    write(cert, &certificate.pem())?;
    tracing::info!(file = %cert.display(), "generated a self-signed certificate");
    Ok(Some(lock))
}

/// Returns whether the key matches the certificate, and the certificate covers all `hosts` and expires after
/// `until`.
fn is_reusable(cert: &Path, key: &Path, hosts: &[&str], until: OffsetDateTime) -> bool {
    let Ok(certified) = load(cert, key) else { return false };
    let Some(certificate) = certified.cert.first() else { return false };
    let is_valid = x509_parser::parse_x509_certificate(certificate)
        .is_ok_and(|(_, parsed)| parsed.validity().not_after.timestamp() > until.unix_timestamp());
    let names = webpki::EndEntityCert::try_from(certificate);
    is_valid
        && names.is_ok_and(|names| {
            hosts
                .iter()
                .filter_map(|host| server_name(host))
                .all(|name| names.verify_is_valid_for_subject_name(&name).is_ok())
        })
}

fn write(path: &Path, text: &str) -> anyhow::Result<()> {
    let file = fs::File::options().create(true).truncate(true).write(true).mode(0o600).open(path);
    let written = file.and_then(|mut file| file.write_all(text.as_bytes()));
    written.with_context(|| format!("--data-dir: cannot write {}", path.display()))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn certificate_is_reused_while_it_is_valid_for_the_urls() {
        let dir = tempfile::tempdir().unwrap();
        let cert = dir.path().join("made/cert.pem");
        let key = dir.path().join("made/key.pem");
        let tls = |days: u64| Tls {
            cert: Some(cert.clone()),
            key: Some(key.clone()),
            self_signed_validity: Some(Duration::from_secs(days * 86_400)),
            ..Tls::default()
        };
        let ensure_certificate = |days, urls: &[&str]| {
            let urls: Vec<Url> = urls.iter().map(|url| Url::parse(url).unwrap()).collect();
            let _lock = ensure_self_signed(&tls(days), &urls).unwrap();
            assert!(ensure_self_signed(&tls(days), &urls).is_err(), "the files must be locked");
            fs::read(&cert).unwrap()
        };
        let first = ensure_certificate(100, &["https://192.0.2.1:2379", "https://h.example:2379"]);
        assert_eq!(ensure_certificate(100, &["https://192.0.2.1:2379"]), first);
        let moved = ensure_certificate(100, &["https://192.0.2.2:2379", "https://[2001:db8::1]:2379"]);
        assert_ne!(moved, first);
        // Less than a tenth of the time is left.
        let later = ensure_certificate(2000, &["https://192.0.2.2:2379"]);
        assert_ne!(later, moved);
        fs::remove_file(&key).unwrap();
        assert_ne!(ensure_certificate(2000, &["https://192.0.2.2:2379"]), later);
        load(&cert, &key).unwrap();
    }
}
