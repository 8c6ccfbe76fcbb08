//! Properties that hold for any file that an operator passes to `cli pki`. The first byte of an input chooses
//! the parser, the rest is the file. The fuzz target `pki` and `parsers_corpus.rs` call this.

use std::sync::OnceLock;

use pki::api::Envelope;
use pki::duration;
use pki::host::Host;
use pki::inspect::{self, Item};
use pki::issue::{Authority, Issued, self_signed};
use pki::key::{KeySpec, PrivateKey};
use pki::profile::{Config, Profile};
use pki::request::CertRequest;
use pki::serial::Serial;
use pki::signing_request::SigningRequest;
use time::OffsetDateTime;

/// The property check of each parser, indexed by the first byte of the input.
pub(crate) const READERS: [fn(&[u8]); 6] = [config, request, envelope, pem, authority, durations_and_hosts];

/// Checks one input.
pub(crate) fn pki(data: &[u8]) {
    let Some((&first, rest)) = data.split_first() else { return };
    READERS[usize::from(first) % READERS.len()](rest);
}

const FILE: &str = "f";

/// Returns a fixed time in November 2026, so that the result does not depend on the current date.
fn now() -> OffsetDateTime {
    OffsetDateTime::from_unix_timestamp(1_795_000_000).expect("the timestamp must be in range")
}

fn serial() -> Serial {
    Serial::from_bytes([7; 20])
}

/// Returns the shared test CA, the key for leaf certificates, and the CA certificate as PEM.
fn ca() -> &'static (Authority, PrivateKey, String) {
    static CA: OnceLock<(Authority, PrivateKey, String)> = OnceLock::new();
    CA.get_or_init(|| {
        let key = || PrivateKey::generate(KeySpec::Ed25519).expect("key generation must succeed");
        let ca_key = key();
        let leaf_key = key();
        let request = CertRequest::parse(FILE, br#"{"CN":"ca"}"#).expect("the request must be valid");
        let issued = self_signed(&request, &ca_key, serial(), now()).expect("the test CA must be issued");
        let cert = issued.cert_pem.as_bytes();
        let authority = Authority::new(FILE, cert, FILE, ca_key.to_pem().as_bytes(), now())
            .expect("the test CA must load");
        (authority, leaf_key, issued.cert_pem)
    })
}

/// Checks that every accepted profile has a usable validity period, and that certificates issued with it can
/// be parsed.
fn config(data: &[u8]) {
    let Ok(config) = Config::parse(FILE, data) else { return };
    for name in [None, Some("ca"), Some("www"), Some("kubernetes")] {
        let Ok(profile) = config.profile(FILE, name) else { continue };
        assert!(!profile.expiry.is_zero() && profile.backdate < profile.expiry, "{profile:?}");
        let (authority, key, _) = ca();
        let request = CertRequest::parse(FILE, br#"{"CN":"leaf","hosts":["a.example"]}"#)
            .expect("the request must be valid");
        if let Ok(issued) = authority.issue(&request, profile, key, serial(), now()) {
            assert_consistent(&issued, profile.ca.is_some());
        }
    }
}

/// Signs an accepted request both with the CA and with its own key, and checks that the certificates can be
/// parsed. Signing may return an error, but must not panic.
fn request(data: &[u8]) {
    let Ok(request) = CertRequest::parse(FILE, data) else { return };
    let (authority, key, _) = ca();
    if let Ok(issued) = authority.issue(&request, &Profile::default(), key, serial(), now()) {
        assert_consistent(&issued, false);
    }
    if let Ok(issued) = self_signed(&request, key, serial(), now()) {
        assert_consistent(&issued, true);
    }
}

/// Asserts that a new certificate is signed by the CA or by itself, and matches its key and its signing
/// request.
fn assert_consistent(issued: &Issued, is_ca: bool) {
    let (_, key, ca_pem) = ca();
    let text = [&issued.cert_pem, &issued.csr_pem, key.to_pem(), ca_pem.as_str()].concat();
    let items = inspect::parse(FILE, text.as_bytes(), now()).expect("our own output must parse");
    let [Item::Certificate(cert), Item::Request(csr), Item::PrivateKey(key), Item::Certificate(ca)] =
        &items[..]
    else {
        panic!("{items:?}");
    };
    assert!(cert.belongs_to(key) && csr.belongs_to(key) && csr.signature_valid);
    assert!(cert.signed_by(ca) || cert.signed_by(cert));
    assert_eq!(cert.ca, is_ca);
}

/// Checks that cfssl's JSON, in either form, survives a round trip.
fn envelope(data: &[u8]) {
    let Ok(envelope) = Envelope::parse(FILE, data) else { return };
    assert_eq!(Envelope::parse(FILE, envelope.to_json().as_bytes()).as_ref(), Ok(&envelope));
}

/// Parses the input as certificates, as a signing request and as a key, and checks that the results are
/// consistent.
fn pem(data: &[u8]) {
    for item in inspect::parse(FILE, data, now()).unwrap_or_default() {
        if let Item::Certificate(cert) = item {
            assert_eq!(cert.self_signed, cert.signed_by(&cert), "{cert:?}");
        }
    }
    if let Ok(request) = SigningRequest::from_pem(FILE, data)
        && let Ok(issued) = ca().0.sign(&request, &Profile::default(), serial(), now())
    {
        inspect::parse(FILE, issued.cert_pem.as_bytes(), now()).expect("our own output must parse");
    }
    if let Ok(key) = PrivateKey::from_pem(FILE, data) {
        let again = PrivateKey::from_pem(FILE, key.to_pem().as_bytes()).expect("our own output must parse");
        assert_eq!((again.public_key(), again.kind()), (key.public_key(), key.kind()));
    }
}

/// Loads a CA from a file that holds its certificate and key, and checks that signing does not panic.
fn authority(data: &[u8]) {
    let Ok(authority) = Authority::new(FILE, data, FILE, data, now()) else { return };
    let request = CertRequest::parse(FILE, br#"{"CN":"leaf"}"#).expect("the request must be valid");
    let _ = authority.issue(&request, &Profile::default(), &ca().1, serial(), now());
}

/// Parses each line as a duration and as a host, and checks that hosts survive a round trip.
fn durations_and_hosts(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    for line in text.lines() {
        let _ = duration::parse(line);
        if let Ok(host) = Host::parse(line) {
            assert_eq!(Host::parse(&host.to_string()).as_ref(), Ok(&host));
        }
    }
}
