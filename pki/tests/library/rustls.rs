//! Tests certificates in TLS handshakes with rustls, in memory: a certificate must be accepted in every role
//! for which it was issued, and rejected in every other.

use std::sync::Arc;
use std::time::Duration;

use pki::cluster::{self, ClusterSpec};
use pki::host::Host;
use pki::key::{Curve, KeySpec};
use pki::profile::Profile;
use rustls::client::WebPkiServerVerifier;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::time_provider::TimeProvider;
use rustls::{
    CertificateError, ClientConfig, ClientConnection, Error, ExtendedKeyPurpose, RootCertStore, ServerConfig,
    ServerConnection,
};
use time::OffsetDateTime;
use time::macros::datetime;

use crate::support::{KINDS, Leaf, TestCa, ca, leaf, www};

const NOW: OffsetDateTime = datetime!(2026-03-01 12:00 UTC);
const P256: KeySpec = KeySpec::Ecdsa(Curve::P256);

/// A clock that always returns the same time.
#[derive(Debug)]
struct FixedClock(OffsetDateTime);

impl TimeProvider for FixedClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_secs(u64::try_from(self.0.unix_timestamp()).unwrap())))
    }
}

/// Certificate and key as PEM.
type PemPair<'a> = (&'a str, &'a str);

fn pair(leaf: &Leaf) -> PemPair<'_> {
    (&leaf.issued.cert_pem, &leaf.key)
}

fn roots(pem: &str) -> Arc<RootCertStore> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()).unwrap();
    Arc::new(roots)
}

/// Runs a mutual TLS handshake at the time `at`, with the given certificates and trusted CAs. Returns the
/// error of the side that rejected it.
fn handshake(
    (server, trusted_by_client): (PemPair<'_>, &str),
    (client, trusted_by_server): (PemPair<'_>, &str),
    name: &str,
    at: OffsetDateTime,
) -> Result<(), Error> {
    let provider = Arc::new(default_provider());
    let chain = |pem: &str| vec![CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()];
    let key = |pem: &str| PrivateKeyDer::from_pem_slice(pem.as_bytes()).unwrap();
    let verifier = WebPkiClientVerifier::builder_with_provider(roots(trusted_by_server), provider.clone());
    let server = ServerConfig::builder_with_details(provider.clone(), Arc::new(FixedClock(at)))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(verifier.build().unwrap())
        .with_single_cert(chain(server.0), key(server.1))
        .unwrap();
    let verifier = WebPkiServerVerifier::builder_with_provider(roots(trusted_by_client), provider.clone());
    let client = ClientConfig::builder_with_details(provider, Arc::new(FixedClock(at)))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_webpki_verifier(verifier.build().unwrap())
        .with_client_auth_cert(chain(client.0), key(client.1))
        .unwrap();
    let name = ServerName::try_from(name.to_owned()).unwrap();
    let mut server = ServerConnection::new(Arc::new(server)).unwrap();
    let mut client = ClientConnection::new(Arc::new(client), name).unwrap();
    // A handshake takes two round trips. The limit of ten turns an endless loop into a failure.
    for _ in 0..10 {
        let mut bytes = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut bytes).unwrap();
        }
        let mut rest = bytes.as_slice();
        while !rest.is_empty() {
            server.read_tls(&mut rest).unwrap();
            server.process_new_packets()?;
        }
        let mut bytes = Vec::new();
        while server.wants_write() {
            server.write_tls(&mut bytes).unwrap();
        }
        let mut rest = bytes.as_slice();
        while !rest.is_empty() {
            client.read_tls(&mut rest).unwrap();
            client.process_new_packets()?;
        }
        if !client.is_handshaking() && !server.is_handshaking() && !client.wants_write() {
            return Ok(());
        }
    }
    panic!("the handshake did not finish");
}

/// Runs a handshake in which both sides use the same certificate, as store members do.
fn peer_handshake(ca: &TestCa, leaf: &Leaf, name: &str, at: OffsetDateTime) -> Result<(), Error> {
    handshake((pair(leaf), &ca.cert), (pair(leaf), &ca.cert), name, at)
}

fn expect_certificate_error(result: Result<(), Error>) -> CertificateError {
    match result {
        Err(Error::InvalidCertificate(error)) => error,
        other => panic!("expected a refused certificate, got {other:?}"),
    }
}

#[test]
fn every_key_type_works_as_server_and_client() {
    for kind in KINDS {
        let ca = ca(kind, NOW);
        let leaf = leaf(&ca.authority, &www(), kind, &["etcd.example"], NOW);
        for name in ["192.168.31.63", "192.168.31.66", "etcd.example"] {
            peer_handshake(&ca, &leaf, name, NOW).unwrap_or_else(|e| panic!("{kind:?}, {name}: {e}"));
        }
    }
}

#[test]
fn a_name_that_is_not_in_the_certificate_is_refused() {
    let ca = ca(P256, NOW);
    let leaf = leaf(&ca.authority, &www(), P256, &["*.store.example"], NOW);
    peer_handshake(&ca, &leaf, "n1.store.example", NOW).unwrap();
    for name in ["192.168.31.64", "etcd", "store.example", "a.b.store.example"] {
        let refused = expect_certificate_error(peer_handshake(&ca, &leaf, name, NOW));
        assert!(
            matches!(
                refused,
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }
            ),
            "{name}: {refused:?}"
        );
    }
}

#[test]
fn certificate_is_accepted_only_within_its_validity_period() {
    let ca = ca(P256, NOW);
    let hour = Profile { expiry: Duration::from_secs(3600), ..www() };
    let leaf = leaf(&ca.authority, &hour, P256, &[], NOW);
    // Backdated by five minutes, so a certificate of one hour expires in 55 minutes.
    for (minutes, valid) in [(-4, true), (0, true), (54, true)] {
        let at = NOW + time::Duration::minutes(minutes);
        assert_eq!(peer_handshake(&ca, &leaf, "192.168.31.63", at).is_ok(), valid, "{minutes}");
    }
    let late = expect_certificate_error(peer_handshake(
        &ca,
        &leaf,
        "192.168.31.63",
        NOW + time::Duration::minutes(56),
    ));
    assert!(matches!(late, CertificateError::Expired | CertificateError::ExpiredContext { .. }), "{late:?}");
    let early = expect_certificate_error(peer_handshake(
        &ca,
        &leaf,
        "192.168.31.63",
        NOW - time::Duration::minutes(6),
    ));
    assert!(
        matches!(early, CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. }),
        "{early:?}"
    );
}

#[test]
fn certificates_from_another_ca_are_refused_on_both_sides() {
    // The two CAs have the same name but different keys, as after running `gencert -initca` twice.
    let ours = ca(P256, NOW);
    let theirs = ca(P256, NOW);
    let our_leaf = leaf(&ours.authority, &www(), P256, &[], NOW);
    let their_leaf = leaf(&theirs.authority, &www(), P256, &[], NOW);
    let name = "192.168.31.63";
    handshake((pair(&our_leaf), &ours.cert), (pair(&their_leaf), &theirs.cert), name, NOW).unwrap();
    let refused = [
        expect_certificate_error(handshake(
            (pair(&their_leaf), &ours.cert),
            (pair(&our_leaf), &ours.cert),
            name,
            NOW,
        )),
        expect_certificate_error(handshake(
            (pair(&our_leaf), &ours.cert),
            (pair(&their_leaf), &ours.cert),
            name,
            NOW,
        )),
    ];
    assert_eq!(refused, [CertificateError::BadSignature, CertificateError::BadSignature]);
}

#[test]
fn server_and_client_usages_are_not_interchangeable() {
    let ca = ca(P256, NOW);
    let leaf_with_usage = |usage: &str| {
        let mut profile = Profile { usages: pki::usage::Usages::default(), ..www() };
        assert!(profile.usages.add("signing") && profile.usages.add(usage));
        leaf(&ca.authority, &profile, P256, &[], NOW)
    };
    let server = leaf_with_usage("server auth");
    let client = leaf_with_usage("client auth");
    let run = |s: &Leaf, c: &Leaf| handshake((pair(s), &ca.cert), (pair(c), &ca.cert), "192.168.31.63", NOW);
    run(&server, &client).unwrap();
    for (s, c, required) in [
        (&client, &client, ExtendedKeyPurpose::ServerAuth),
        (&server, &server, ExtendedKeyPurpose::ClientAuth),
    ] {
        match expect_certificate_error(run(s, c)) {
            CertificateError::InvalidPurpose => {}
            CertificateError::InvalidPurposeContext { required: why, .. } => assert_eq!(why, required),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn cluster_certificates_work_only_in_their_roles() {
    for kind in [KINDS[0], P256, KeySpec::Ed25519] {
        let hosts = ["192.168.31.63", "192.168.31.65", "192.168.31.66"].map(|h| Host::parse(h).unwrap());
        let spec = ClusterSpec { hosts: hosts.into(), key: kind, expiry: cluster::EXPIRY };
        let (ca, authority) = cluster::make_ca(&spec, NOW).unwrap();
        let leaves = cluster::make_leaves(&spec, &authority, NOW).unwrap();
        assert_eq!(leaves.iter().map(|l| l.name).collect::<Vec<_>>(), cluster::LEAVES);
        let all = leaves.iter().chain([&ca]);
        assert!(
            all.clone().all(|l| l.warnings.is_empty()),
            "{:?}",
            all.map(|l| &l.warnings).collect::<Vec<_>>()
        );
        let ca = ca.cert_pem.as_str();
        let server = (leaves[0].cert_pem.as_str(), leaves[0].key_pem.as_str());
        for leaf in &leaves {
            let client = (leaf.cert_pem.as_str(), leaf.key_pem.as_str());
            for name in ["192.168.31.65", "localhost", "127.0.0.1", "::1"] {
                handshake((server, ca), (client, ca), name, NOW)
                    .unwrap_or_else(|e| panic!("{kind:?}: {} at {name}: {e}", leaf.name));
            }
            if leaf.name != "server" {
                expect_certificate_error(handshake((client, ca), (server, ca), "127.0.0.1", NOW));
            }
        }
        // Ten years later all of them have expired.
        let late = NOW + time::Duration::days(3660);
        expect_certificate_error(handshake((server, ca), (server, ca), "127.0.0.1", late));
    }
    let no_hosts = ClusterSpec { hosts: vec![], key: P256, expiry: cluster::EXPIRY };
    let (_, authority) = cluster::make_ca(&no_hosts, NOW).unwrap();
    assert!(matches!(cluster::make_leaves(&no_hosts, &authority, NOW), Err(cluster::ClusterError::NoHosts)));
}
