//! Helpers for the `pki` integration tests: example cfssl input files for an etcd cluster (in `fixtures`),
//! functions that issue test certificates from them, and a wrapper for `openssl`.

use std::path::Path;
use std::process::Command;

use pki::host::Host;
use pki::issue::{Authority, Issued, self_signed};
use pki::key::{Curve, KeySpec, PrivateKey, RsaSize};
use pki::profile::{Config, Profile};
use pki::request::CertRequest;
use pki::serial::Serial;
use time::OffsetDateTime;

/// The example `ca-config.json`, copied unchanged from an etcd setup tutorial.
pub(crate) const CA_CONFIG: &[u8] = include_bytes!("../fixtures/ca-config.json");
/// The example request for the CA.
pub(crate) const CA_CSR: &[u8] = include_bytes!("../fixtures/ca-csr.json");
/// The example request for the server.
pub(crate) const SERVER_CSR: &[u8] = include_bytes!("../fixtures/server-csr.json");

/// Every supported key type.
pub(crate) const KINDS: [KeySpec; 7] = [
    KeySpec::Rsa(RsaSize::Bits2048),
    KeySpec::Rsa(RsaSize::Bits3072),
    KeySpec::Rsa(RsaSize::Bits4096),
    KeySpec::Ecdsa(Curve::P256),
    KeySpec::Ecdsa(Curve::P384),
    KeySpec::Ecdsa(Curve::P521),
    KeySpec::Ed25519,
];

/// A test CA with its PEM-encoded certificate and key.
pub(crate) struct TestCa {
    pub(crate) cert: String,
    pub(crate) key: String,
    pub(crate) authority: Authority,
}

/// A leaf certificate with its PEM-encoded key.
pub(crate) struct Leaf {
    pub(crate) issued: Issued,
    pub(crate) key: String,
}

/// Creates a CA from the example request, with the given key type.
pub(crate) fn ca(kind: KeySpec, now: OffsetDateTime) -> TestCa {
    let request = CertRequest { key: kind, ..CertRequest::parse("ca-csr.json", CA_CSR).unwrap() };
    let key = PrivateKey::generate(request.key).unwrap();
    let cert = self_signed(&request, &key, Serial::random().unwrap(), now).unwrap().cert_pem;
    let key = key.to_pem().to_owned();
    let authority = Authority::new("ca.pem", cert.as_bytes(), "ca-key.pem", key.as_bytes(), now).unwrap();
    TestCa { cert, key, authority }
}

/// Returns the example `www` profile.
pub(crate) fn www() -> Profile {
    Config::parse("ca-config.json", CA_CONFIG)
        .unwrap()
        .profile("ca-config.json", Some("www"))
        .unwrap()
        .clone()
}

/// Issues a certificate from the example server request, with the given key type and additional hosts.
pub(crate) fn leaf(
    ca: &Authority,
    profile: &Profile,
    kind: KeySpec,
    hosts: &[&str],
    now: OffsetDateTime,
) -> Leaf {
    let mut request = CertRequest { key: kind, ..CertRequest::parse("server-csr.json", SERVER_CSR).unwrap() };
    request.hosts.extend(hosts.iter().map(|h| Host::parse(h).unwrap()));
    let key = PrivateKey::generate(request.key).unwrap();
    let issued = ca.issue(&request, profile, &key, Serial::random().unwrap(), now).unwrap();
    Leaf { issued, key: key.to_pem().to_owned() }
}

/// Runs `openssl` in `dir`; returns whether it succeeded, and its output.
///
/// # Panics
/// Panics if `openssl` is not installed.
pub(crate) fn openssl_result(dir: &Path, args: &[&str]) -> (bool, String) {
    let output = match Command::new("openssl").args(args).current_dir(dir).output() {
        Ok(output) => output,
        Err(e) => panic!("the pki tests need openssl (apt-get install openssl): {e}"),
    };
    let text =
        [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).concat();
    (output.status.success(), text)
}

/// Runs `openssl` in `dir` and returns its output. Panics if it fails.
pub(crate) fn openssl(dir: &Path, args: &[&str]) -> String {
    let (success, text) = openssl_result(dir, args);
    assert!(success, "openssl {}: {text}", args.join(" "));
    text
}
