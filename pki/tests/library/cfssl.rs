//! Compares recorded output of cfssl with this library's certificates for the same input files and time,
//! field by field. `fixtures/cfssl/README.md` says how the output was recorded.

use pki::api::Envelope;
use pki::inspect::{Item, parse};
use pki::issue::{Authority, Issued, self_signed};
use pki::key::PrivateKey;
use pki::profile::Config;
use pki::renew::renew;
use pki::request::CertRequest;
use pki::serial::Serial;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateSigningRequestDer};
use time::{Duration, OffsetDateTime};
use x509_parser::certificate::X509Certificate;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::prelude::FromDer;

use crate::support::{CA_CONFIG, CA_CSR, SERVER_CSR};

const CA: &[u8] = include_bytes!("../fixtures/cfssl/ca.json");
const SERVER: &[u8] = include_bytes!("../fixtures/cfssl/server.json");
const MANY: &[u8] = include_bytes!("../fixtures/cfssl/many.json");
const MANY_CSR: &[u8] = include_bytes!("../fixtures/cfssl/many-csr.json");
const MANY_CONFIG: &[u8] = include_bytes!("../fixtures/cfssl/many-config.json");

const SUBJECT_KEY_ID: &str = "2.5.29.14";
const AUTHORITY_KEY_ID: &str = "2.5.29.35";

/// One certificate as cfssl printed it.
struct Recorded {
    cert: String,
    csr: String,
    key: String,
}

fn recorded(json: &[u8]) -> Recorded {
    let Envelope { cert, csr, key } = Envelope::parse("recorded", json).unwrap();
    Recorded { cert: cert.unwrap(), csr: csr.unwrap(), key: key.unwrap() }
}

fn der(pem: &str) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()
}

fn not_before(pem: &str) -> OffsetDateTime {
    X509Certificate::from_der(&der(pem)).unwrap().1.validity().not_before.to_datetime()
}

fn authority(now: OffsetDateTime) -> Authority {
    let ca = recorded(CA);
    Authority::new("ca.pem", ca.cert.as_bytes(), "ca-key.pem", ca.key.as_bytes(), now).unwrap()
}

/// Asserts that the fields of the two certificates and their CSRs are equal byte for byte. The values of the
/// extensions in `except` are skipped, because the two implementations derive key identifiers differently.
fn assert_same(ours: &Issued, theirs: &Recorded, except: &[&str]) {
    let our_der = der(&ours.cert_pem);
    let their_der = der(&theirs.cert);
    let our = X509Certificate::from_der(&our_der).unwrap().1;
    let their = X509Certificate::from_der(&their_der).unwrap().1;
    assert_eq!(our.version(), their.version());
    assert_eq!(our.subject().as_raw(), their.subject().as_raw());
    assert_eq!(our.issuer().as_raw(), their.issuer().as_raw());
    assert_eq!(our.validity(), their.validity());
    assert_eq!(our.signature_algorithm, their.signature_algorithm);
    // rcgen and Go write the extensions in different orders, which has no meaning (RFC 5280 section 4.1.2.9).
    let extensions = |cert: &X509Certificate<'_>| {
        let mut all: Vec<_> = cert
            .extensions()
            .iter()
            .map(|e| (e.oid.to_id_string(), e.critical, e.value.to_vec()))
            .map(|(oid, critical, value)| {
                let compared = if except.contains(&oid.as_str()) { Vec::new() } else { value };
                (oid, critical, compared)
            })
            .collect();
        all.sort();
        all
    };
    assert_eq!(extensions(&our), extensions(&their));

    let read = |pem: &str| CertificateSigningRequestDer::from_pem_slice(pem.as_bytes()).unwrap();
    let our_csr = read(&ours.csr_pem);
    let their_csr = read(&theirs.csr);
    let our = X509CertificationRequest::from_der(&our_csr).unwrap().1.certification_request_info;
    let their = X509CertificationRequest::from_der(&their_csr).unwrap().1.certification_request_info;
    assert_eq!(our.subject.as_raw(), their.subject.as_raw());
    let attributes = |info: &x509_parser::certification_request::X509CertificationRequestInfo<'_>| {
        info.attributes().iter().map(|a| (a.oid.to_id_string(), a.value.to_vec())).collect::<Vec<_>>()
    };
    assert_eq!(attributes(&our), attributes(&their));
}

#[test]
fn example_ca_certificate_matches_cfssl() {
    let theirs = recorded(CA);
    let now = not_before(&theirs.cert) + Duration::minutes(5);
    let request = CertRequest::parse("ca-csr.json", CA_CSR).unwrap();
    // Reuse cfssl's key, so that the fields that depend on the key are equal too.
    let key = PrivateKey::from_pem("ca-key.pem", theirs.key.as_bytes()).unwrap();
    assert_eq!(key.to_pem(), theirs.key);
    let ours = self_signed(&request, &key, Serial::random().unwrap(), now).unwrap();
    assert_same(&ours, &theirs, &[SUBJECT_KEY_ID, AUTHORITY_KEY_ID]);
}

#[test]
fn example_server_certificate_matches_cfssl() {
    let theirs = recorded(SERVER);
    let now = not_before(&theirs.cert) + Duration::minutes(5);
    let config = Config::parse("ca-config.json", CA_CONFIG).unwrap();
    let profile = config.profile("ca-config.json", Some("www")).unwrap();
    let request = CertRequest::parse("server-csr.json", SERVER_CSR).unwrap();
    let key = PrivateKey::from_pem("server-key.pem", theirs.key.as_bytes()).unwrap();
    let ours = authority(now).issue(&request, profile, &key, Serial::random().unwrap(), now).unwrap();
    // The authority key identifier is copied from cfssl's CA. The subject key identifier differs: cfssl uses
    // SHA-1, and this library uses SHA-256.
    assert_same(&ours, &theirs, &[SUBJECT_KEY_ID]);
    let generated = PrivateKey::generate(request.key).unwrap();
    assert_eq!(
        generated.to_pem().lines().next(),
        theirs.key.lines().next(),
        "the key must have the same PEM label as cfssl's"
    );
}

#[test]
fn renewed_cfssl_ca_still_verifies_its_certificates() {
    let ca = recorded(CA);
    let server = recorded(SERVER);
    // Renew the CA years after it has expired.
    let now = not_before(&ca.cert) + Duration::days(10 * 365);
    let serial = Serial::random().unwrap();
    let renewed = renew(
        "ca.pem",
        ca.cert.as_bytes(),
        "ca-key.pem",
        ca.key.as_bytes(),
        serial,
        std::time::Duration::ZERO,
        now,
    )
    .unwrap();
    let old_der = der(&ca.cert);
    let new_der = der(&renewed);
    let [old, new] = [&old_der, &new_der].map(|der| X509Certificate::from_der(der).unwrap().1);
    assert_eq!(old.subject().as_raw(), new.subject().as_raw());
    let extensions = |cert: &X509Certificate<'_>| {
        let mut all: Vec<_> =
            cert.extensions().iter().map(|e| (e.oid.to_id_string(), e.critical, e.value.to_vec())).collect();
        all.sort();
        all
    };
    assert_eq!(extensions(&old), extensions(&new), "all extensions must be kept, including the SHA-1 key ID");
    let span = |cert: &X509Certificate<'_>| {
        cert.validity().not_after.to_datetime() - cert.validity().not_before.to_datetime()
    };
    assert_eq!(span(&old), span(&new));
    let items = parse("both", [server.cert, renewed].concat().as_bytes(), now).unwrap();
    let [Item::Certificate(server), Item::Certificate(renewed)] = &items[..] else { panic!("{items:?}") };
    assert!(server.signed_by(renewed) && renewed.self_signed);
}

#[test]
fn certificate_with_many_san_types_and_usages_matches_cfssl() {
    let theirs = recorded(MANY);
    let now = not_before(&theirs.cert) + Duration::hours(1);
    let config = Config::parse("many-config.json", MANY_CONFIG).unwrap();
    let profile = config.profile("many-config.json", Some("many")).unwrap();
    let request = CertRequest::parse("many-csr.json", MANY_CSR).unwrap();
    let key = PrivateKey::from_pem("many-key.pem", theirs.key.as_bytes()).unwrap();
    let ours = authority(now).issue(&request, profile, &key, Serial::random().unwrap(), now).unwrap();
    assert_same(&ours, &theirs, &[SUBJECT_KEY_ID]);
    let generated = PrivateKey::generate(request.key).unwrap();
    assert_eq!(generated.to_pem().lines().next(), theirs.key.lines().next());
    assert_eq!(
        generated.to_pem().len(),
        theirs.key.len(),
        "the key must be SEC 1 with the curve and the public key, as Go writes it"
    );
}

#[test]
fn inspect_describes_cfssl_certificates() {
    let ca = recorded(CA);
    let many = recorded(MANY);
    let now = not_before(&many.cert) + Duration::hours(2);
    let items = parse("many.pem", [many.cert, many.csr, many.key, ca.cert].concat().as_bytes(), now).unwrap();
    let [Item::Certificate(cert), Item::Request(csr), Item::PrivateKey(key), Item::Certificate(ca)] =
        &items[..]
    else {
        panic!("{items:?}")
    };
    assert!(cert.belongs_to(key) && csr.belongs_to(key) && !ca.belongs_to(key));
    assert!(cert.signed_by(ca) && ca.self_signed && !cert.self_signed && csr.signature_valid);
    assert_eq!(cert.subject, "C=DE, ST=Thüringen, L=Jena, O=a_b, OU=Ops, CN=many kinds");
    let names =
        ["DNS:etcd.example", "DNS:*.store.example", "email:ops@example.org", "IP:10.0.0.1", "IP:fd00::1"];
    assert_eq!(
        (&cert.names[..], &csr.names[..]),
        (&names.map(String::from)[..], &names.map(String::from)[..])
    );
    assert_eq!(cert.usages[..4], ["digital signature", "key encipherment", "data encipherment", "crl sign"]);
    for usage in ["server auth", "timestamping", "email protection", "ipsec user", "netscape sgc"] {
        assert!(cert.usages.iter().any(|u| u == usage), "{usage}: {:?}", cert.usages);
    }
    assert_eq!((cert.key.as_str(), cert.signature.as_str()), ("ECDSA P-384", "RSA with SHA-256"));
    assert_eq!(cert.days_left, 364);
}
