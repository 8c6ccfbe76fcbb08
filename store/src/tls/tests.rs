//! Tests the store's TLS configurations and certificate checks with in-memory handshakes and generated
//! certificates.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::fs;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, CidrSubnet,
    DnType, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, KeyPair, NameConstraints, RevokedCertParams,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConnection, HandshakeKind, ServerConnection};
use weft_test_support::wait::{TIMEOUT, eventually};

use super::*;

/// Builds a server configuration with an empty revocation list.
fn server_config(tls: &Tls, mutual: bool, alpn: &[&[u8]]) -> Result<Option<Arc<ServerConfig>>, FileError> {
    Ok(super::server_config(tls, mutual, alpn, &Arc::default())?.map(|side| side.config))
}

fn client_config(tls: &Tls) -> Result<Option<Arc<ClientConfig>>, FileError> {
    Ok(super::client_config(tls, &Arc::default())?.map(|side| side.config))
}

/// Creates a directory with `ca.pem`, and with `NAME.pem` and `NAME-key.pem` for each entry of `usages`.
fn files(usages: &[(&str, &[ExtendedKeyUsagePurpose])]) -> tempfile::TempDir {
    authority(usages).0
}

/// Works like [`files`], and also returns the CA.
fn authority(usages: &[(&str, &[ExtendedKeyUsagePurpose])]) -> (tempfile::TempDir, Ca) {
    let dir = tempfile::tempdir().unwrap();
    let mut ca = CertificateParams::new(Vec::new()).unwrap();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = CertifiedIssuer::self_signed(ca, KeyPair::generate().unwrap()).unwrap();
    fs::write(dir.path().join("ca.pem"), ca.pem()).unwrap();
    for (name, usages) in usages {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
        params.extended_key_usages = usages.to_vec();
        let certificate = params.signed_by(&key, &ca).unwrap();
        fs::write(dir.path().join(format!("{name}.pem")), certificate.pem()).unwrap();
        fs::write(dir.path().join(format!("{name}-key.pem")), key.serialize_pem()).unwrap();
    }
    (dir, ca)
}

const BOTH: &[ExtendedKeyUsagePurpose] =
    &[ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];

fn tls(dir: &Path, name: &str, cert_auth: bool) -> Tls {
    Tls {
        cert: Some(dir.join(format!("{name}.pem"))),
        key: Some(dir.join(format!("{name}-key.pem"))),
        trusted_ca: Some(dir.join("ca.pem")),
        cert_auth,
        ..Tls::default()
    }
}

/// Runs a complete handshake, including session tickets. On failure, returns the client's and the server's
/// error messages.
fn handshake(
    client: &Arc<ClientConfig>,
    server: &Arc<ServerConfig>,
    name: &str,
) -> Result<(HandshakeKind, HandshakeKind), (String, String)> {
    let (client, server) = connect(client, server, name)?;
    Ok((client.handshake_kind().unwrap(), server.handshake_kind().unwrap()))
}

/// Works like [`handshake`], and returns both ends of the connection.
fn connect(
    client: &Arc<ClientConfig>,
    server: &Arc<ServerConfig>,
    name: &str,
) -> Result<(ClientConnection, ServerConnection), (String, String)> {
    let mut client = ClientConnection::new(Arc::clone(client), server_name(name).unwrap()).unwrap();
    let mut server = ServerConnection::new(Arc::clone(server)).unwrap();
    let mut client_error = None;
    let mut server_error = None;
    for _ in 0..10 {
        let mut wire = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut wire).unwrap();
        }
        let mut wire = wire.as_slice();
        while !wire.is_empty() {
            server.read_tls(&mut wire).unwrap();
            if let Err(error) = server.process_new_packets() {
                server_error.get_or_insert(error);
            }
        }
        let mut wire = Vec::new();
        while server.wants_write() {
            server.write_tls(&mut wire).unwrap();
        }
        let mut wire = wire.as_slice();
        while !wire.is_empty() {
            client.read_tls(&mut wire).unwrap();
            if let Err(error) = client.process_new_packets() {
                client_error.get_or_insert(error);
            }
        }
    }
    let error_text = |error: Option<rustls::Error>| error.map_or_default(|error| describe_tls(&error));
    if client_error.is_some() || server_error.is_some() {
        return Err((error_text(client_error), error_text(server_error)));
    }
    Ok((client, server))
}

/// Returns a client with session resumption enabled, as ordinary clients have it.
fn resuming_client(dir: &Path) -> Arc<ClientConfig> {
    let mut config = (*client_config(&tls(dir, "both", false)).unwrap().unwrap()).clone();
    config.resumption = Resumption::default();
    Arc::new(config)
}

#[test]
fn expired_own_certificate_is_reported() {
    let (dir, ca) = authority(&[("good", BOTH)]);
    assert_eq!(validity_error(&dir.path().join("good.pem")), None);
    let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
    params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let expired = params.signed_by(&KeyPair::generate().unwrap(), &ca).unwrap();
    let file = dir.path().join("expired.pem");
    fs::write(&file, expired.pem()).unwrap();
    let why = validity_error(&file).unwrap();
    assert!(why.contains("2020") && why.contains("reissue it"), "{why}");
}

/// Connects a client as the client port does, and returns the kind of the handshake.
fn admit(client: &Arc<ClientConfig>, server: &ServerTls) -> Result<HandshakeKind, String> {
    let (_, session) = connect(client, &server.config, "127.0.0.1").map_err(|(_, why)| why)?;
    server.tickets.as_ref().unwrap().admit(&session).map_err(|error| describe_tls(&error))?;
    Ok(session.handshake_kind().unwrap())
}

#[test]
fn session_is_resumed_only_while_its_certificate_is_trusted() {
    let revoke = |dir: &Path, revoked: &RevocationList| {
        let certificate = &pem::certificates(&dir.join("both.pem")).unwrap()[0];
        revoked.extend(trust::identity(certificate).unwrap().revocations());
    };
    let replace_ca =
        |dir: &Path, _: &RevocationList| write_newer(&dir.join("ca.pem"), &authority(&[]).1.pem());

    for (distrust, cause) in
        [(&revoke as &dyn Fn(&Path, &RevocationList), "revoked"), (&replace_ca, "wrong CA")]
    {
        let dir = files(&[("both", BOTH)]);
        let client_dir = tempfile::tempdir().unwrap();
        for name in ["ca.pem", "both.pem", "both-key.pem"] {
            fs::copy(dir.path().join(name), client_dir.path().join(name)).unwrap();
        }
        let revoked = Arc::default();
        let server =
            super::server_config(&tls(dir.path(), "both", true), false, &[], &revoked).unwrap().unwrap();
        let client = resuming_client(client_dir.path());
        assert_eq!(admit(&client, &server), Ok(HandshakeKind::Full));
        assert_eq!(admit(&client, &server), Ok(HandshakeKind::Resumed));

        let (_, overtaken) = connect(&client, &server.config, "127.0.0.1").unwrap();
        distrust(dir.path(), &revoked);
        let why = handshake(&client, &server.config, "127.0.0.1").unwrap_err().1;
        assert!(why.contains(cause), "{why}");
        assert!(server.tickets.as_ref().unwrap().admit(&overtaken).is_err());
    }
}

#[test]
fn client_presents_its_renewed_certificate_once_that_of_its_session_has_expired() {
    let (dir, ca) = authority(&[("server", BOTH), ("both", BOTH)]);
    let key = KeyPair::from_pem(&fs::read_to_string(dir.path().join("both-key.pem")).unwrap()).unwrap();
    let renewed = fs::read_to_string(dir.path().join("both.pem")).unwrap();
    let server = super::server_config(&tls(dir.path(), "server", true), false, &[], &Arc::default());
    let server = server.unwrap().unwrap();
    let client = resuming_client(dir.path());

    // A stalled machine may need more than one attempt to connect within the validity of a certificate.
    let expires_at = eventually("a handshake with a short-lived certificate", TIMEOUT, || {
        let expires_at = crate::os::clock::wall_clock() + std::time::Duration::from_secs(1);
        let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
        params.not_after = expires_at.into();
        write_newer(&dir.path().join("both.pem"), &params.signed_by(&key, &ca).unwrap().pem());
        admit(&client, &server).ok().map(|_| expires_at)
    });
    write_newer(&dir.path().join("both.pem"), &renewed);
    eventually("its expiry", TIMEOUT, || (crate::os::clock::wall_clock() > expires_at).then_some(()));

    assert_eq!(admit(&client, &server), Ok(HandshakeKind::Full));
    assert_eq!(admit(&client, &server), Ok(HandshakeKind::Resumed));
}

#[test]
fn members_do_not_resume_sessions() {
    let dir = files(&[("both", BOTH)]);
    let server = server_config(&tls(dir.path(), "both", false), true, &[]).unwrap().unwrap();
    let client = resuming_client(dir.path());
    for _ in 0..3 {
        let kinds = handshake(&client, &server, "127.0.0.1").unwrap();
        assert_eq!(kinds, (HandshakeKind::Full, HandshakeKind::Full));
    }
    // As a control, the same client does resume when the server requires no certificate.
    let server = server_config(&tls(dir.path(), "both", false), false, &[]).unwrap().unwrap();
    let client = resuming_client(dir.path());
    handshake(&client, &server, "127.0.0.1").unwrap();
    let kinds = handshake(&client, &server, "127.0.0.1").unwrap();
    assert_eq!(kinds, (HandshakeKind::Resumed, HandshakeKind::Resumed));
    // Members never request resumption.
    let member = client_config(&tls(dir.path(), "both", false)).unwrap().unwrap();
    handshake(&member, &server, "127.0.0.1").unwrap();
    assert_eq!(handshake(&member, &server, "127.0.0.1").unwrap().0, HandshakeKind::Full);
}

#[test]
fn both_sides_report_the_cause_of_a_failed_handshake() {
    let dir = files(&[
        ("both", BOTH),
        ("server", &[ExtendedKeyUsagePurpose::ServerAuth]),
        ("client", &[ExtendedKeyUsagePurpose::ClientAuth]),
    ]);
    let other = files(&[("both", BOTH)]);
    let server = |dir: &Path, name| server_config(&tls(dir, name, true), true, &[]).unwrap().unwrap();
    let client = |dir: &Path, name| client_config(&tls(dir, name, false)).unwrap().unwrap();
    let dir = dir.path();

    // Each case has the client, the server, the dialled name, and the errors expected at the client and at
    // the server.
    let missing_usage = "its certificate lacks the usage";
    let refused_usage = "refuses our certificate: lacks the usage";
    let cases = [
        (client(dir, "server"), server(dir, "both"), "127.0.0.1", refused_usage, missing_usage),
        (client(dir, "both"), server(dir, "client"), "127.0.0.1", missing_usage, refused_usage),
        (
            client(dir, "both"),
            server(dir, "both"),
            "10.9.9.9",
            "not valid for 10.9.9.9",
            "refuses our certificate: not valid for the name or address",
        ),
        (client(dir, "both"), server(other.path(), "both"), "127.0.0.1", "wrong CA", "wrong CA"),
    ];
    for (client, server, name, at_client, at_server) in cases {
        let (client_error, server_error) = handshake(&client, &server, name).unwrap_err();
        assert!(client_error.contains(at_client), "client: {client_error:?} lacks {at_client:?}");
        assert!(server_error.contains(at_server), "server: {server_error:?} lacks {at_server:?}");
    }
}

#[test]
fn a_dialling_address_must_be_in_the_certificate() {
    let dir = files(&[("both", BOTH)]);
    let certificate = CertificateDer::from_pem_file(dir.path().join("both.pem")).unwrap();
    is_valid_for(&certificate, "127.0.0.1".parse().unwrap()).unwrap();
    let error = is_valid_for(&certificate, "127.0.0.2".parse().unwrap()).unwrap_err().to_string();
    assert!(error.contains("127.0.0.2") && error.contains("SAN missing"), "{error}");
}

#[test]
fn a_certificate_belongs_to_the_member_whose_url_it_names() {
    let dir = files(&[("both", BOTH)]);
    let certificate = CertificateDer::from_pem_file(dir.path().join("both.pem")).unwrap();
    let url = |text: &str| Url::parse(text).unwrap();
    let own = url("https://127.0.0.1:2380");
    let other = url("https://192.0.2.2:2380");
    belongs_to(&certificate, &[other.clone(), own]).unwrap();
    let error = belongs_to(&certificate, &[other]).unwrap_err().to_string();
    assert!(error.contains("none of its peer URLs (https://192.0.2.2:2380)"), "{error}");
    assert_eq!(common_name(&certificate).as_deref(), Some("rcgen self signed cert"));
}

#[test]
fn server_only_peer_certificate_is_accepted_without_peer_client_cert_auth() {
    let dir = files(&[("both", BOTH), ("server", &[ExtendedKeyUsagePurpose::ServerAuth])]);
    let client = client_config(&tls(dir.path(), "server", false)).unwrap().unwrap();
    for (cert_auth, is_accepted) in [(false, true), (true, false)] {
        let server = server_config(&tls(dir.path(), "both", cert_auth), true, &[]).unwrap().unwrap();
        assert_eq!(handshake(&client, &server, "127.0.0.1").is_ok(), is_accepted, "{cert_auth}");
    }
}

#[test]
fn allowed_names_versions_and_cipher_suites_are_enforced() {
    let dir = files(&[("both", BOTH)]);
    let server_with = |change: fn(Tls) -> Tls| {
        let tls = change(tls(dir.path(), "both", true));
        server_config(&tls, false, &[]).unwrap().unwrap()
    };
    let client =
        |change: fn(Tls) -> Tls| client_config(&change(tls(dir.path(), "both", true))).unwrap().unwrap();
    let plain = client(|tls| tls);
    handshake(
        &plain,
        &server_with(|tls| Tls { allowed_hostnames: vec!["127.0.0.1".into()], ..tls }),
        "127.0.0.1",
    )
    .unwrap();
    handshake(
        &plain,
        &server_with(|tls| Tls { allowed_hostnames: vec!["other".into()], ..tls }),
        "127.0.0.1",
    )
    .unwrap_err();
    let members = |names: [&str; 2]| Tls {
        allowed_common_names: names.map(str::to_owned).to_vec(),
        ..tls(dir.path(), "both", true)
    };
    let allowed = members(["etcd", "rcgen self signed cert"]);
    let refused = members(["etcd", "etcd-new"]);
    for (dialling, accepting, is_accepted) in
        [(&allowed, &allowed, true), (&refused, &allowed, false), (&allowed, &refused, false)]
    {
        let client = client_config(dialling).unwrap().unwrap();
        let server = server_config(accepting, true, &[]);
        let result = handshake(&client, &server.unwrap().unwrap(), "127.0.0.1");
        assert_eq!(result.is_ok(), is_accepted, "{result:?}");
        let why = "has the common name \"rcgen self signed cert\", and --peer-cert-allowed-cn allows only \
            etcd, etcd-new";
        assert!(result.map_or_else(|(client, server)| (client + &server).contains(why), |_| is_accepted));
    }
    let tls12_client = client(|tls| Tls { disabled_versions: (false, true), ..tls });
    handshake(&tls12_client, &server_with(|tls| tls), "127.0.0.1").unwrap();
    handshake(
        &tls12_client,
        &server_with(|tls| Tls { disabled_versions: (true, false), ..tls }),
        "127.0.0.1",
    )
    .unwrap_err();
    let suite = |name: &str| vec![format!("TLS_ECDHE_ECDSA_WITH_{name}")];
    assert_eq!(
        provider(&Tls { suites: suite("AES_128_GCM_SHA256"), ..Tls::default() }).cipher_suites.len(),
        4
    );
    handshake(
        &tls12_client,
        &server_with(|tls| Tls { suites: vec!["TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256".into()], ..tls }),
        "127.0.0.1",
    )
    .unwrap();
    handshake(
        &tls12_client,
        &server_with(|tls| Tls { suites: vec!["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256".into()], ..tls }),
        "127.0.0.1",
    )
    .unwrap_err();
}

#[test]
fn a_certificate_may_be_for_every_purpose() {
    let dir = files(&[("both", BOTH), ("any", &[ExtendedKeyUsagePurpose::Any])]);
    let any = |mutual| server_config(&tls(dir.path(), "any", true), mutual, &[]).unwrap().unwrap();
    let client = client_config(&tls(dir.path(), "any", false)).unwrap().unwrap();
    handshake(&client, &any(true), "127.0.0.1").unwrap();
    handshake(&client, &any(false), "127.0.0.1").unwrap();
    handshake(&client, &any(true), "10.9.9.9").unwrap_err();
    let other = files(&[("any", &[ExtendedKeyUsagePurpose::Any])]);
    let untrusted_client = client_config(&tls(other.path(), "any", false)).unwrap().unwrap();
    handshake(&untrusted_client, &any(false), "127.0.0.1").unwrap_err();
}

type Ca = CertifiedIssuer<'static, KeyPair>;

/// Creates an intermediate CA signed by `ca`.
fn intermediate_ca(ca: &Ca, change: impl FnOnce(&mut CertificateParams)) -> Ca {
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.distinguished_name.push(DnType::CommonName, "below");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    change(&mut params);
    Ca::signed_by(params, KeyPair::generate().unwrap(), ca).unwrap()
}

/// Issues a leaf certificate with `CA:TRUE`. Writes it and its issuer to `NAME.pem`, and its key to
/// `NAME-key.pem`.
fn issue_marked_as_ca(dir: &Path, name: &str, ca: &Ca, change: impl FnOnce(&mut CertificateParams)) {
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    change(&mut params);
    let chain = params.signed_by(&key, ca).unwrap().pem() + &ca.pem();
    fs::write(dir.join(format!("{name}.pem")), chain).unwrap();
    fs::write(dir.join(format!("{name}-key.pem")), key.serialize_pem()).unwrap();
}

#[test]
fn a_certificate_may_be_marked_as_a_ca() {
    let (dir, ca) = authority(&[("both", BOTH)]);
    let dir = dir.path();
    let intermediate = intermediate_ca(&ca, |_| {});
    let server = |name: &str, mutual| server_config(&tls(dir, name, true), mutual, &[]).unwrap().unwrap();
    let client = |name: &str| client_config(&tls(dir, name, true)).unwrap().unwrap();
    for issuer in [&ca, &intermediate] {
        issue_marked_as_ca(dir, "plain", issuer, |_| {});
        issue_marked_as_ca(dir, "marked", issuer, |params| params.extended_key_usages = BOTH.to_vec());
        issue_marked_as_ca(dir, "any", issuer, |params| {
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::Any];
        });
        let for_servers = vec![ExtendedKeyUsagePurpose::ServerAuth];
        issue_marked_as_ca(dir, "server", issuer, |params| params.extended_key_usages = for_servers);
        issue_marked_as_ca(dir, "expired", issuer, |params| {
            params.not_after = rcgen::date_time_ymd(2020, 1, 1);
        });
        for name in ["plain", "marked", "any"] {
            handshake(&client(name), &server("both", false), "127.0.0.1").unwrap();
            handshake(&client(name), &server(name, true), "127.0.0.1").unwrap();
            handshake(&client("both"), &server(name, true), "10.9.9.9").unwrap_err();
        }
        handshake(&client("both"), &server("server", true), "127.0.0.1").unwrap();
        for (name, why) in [("server", "lacks the usage"), ("expired", "has expired on 2020")] {
            let (_, error) = handshake(&client(name), &server("both", false), "127.0.0.1").unwrap_err();
            assert!(error.contains(why), "{error}");
        }
        let other = files(&[("both", BOTH)]);
        let other_ca_server = server_config(&tls(other.path(), "both", true), false, &[]).unwrap().unwrap();
        let (_, error) = handshake(&client("marked"), &other_ca_server, "127.0.0.1").unwrap_err();
        assert!(error.contains("wrong CA"), "{error}");
    }
}

#[test]
fn the_chain_of_a_marked_certificate_is_verified_like_any_other() {
    let (dir, ca) = authority(&[("both", BOTH)]);
    let dir = dir.path();
    let revoked = || Tls { crl_file: Some(dir.join("crl.pem")), ..tls(dir, "both", true) };
    let permit_only = |first_octet| {
        let net = GeneralSubtree::IpAddress(CidrSubnet::from_v4_prefix([first_octet, 0, 0, 0], 8));
        Some(NameConstraints { permitted_subtrees: vec![net], excluded_subtrees: Vec::new() })
    };
    let good = intermediate_ca(&ca, |params| params.name_constraints = permit_only(127));
    write_crl(dir, &good, &[]);
    issue_marked_as_ca(dir, "good", &good, |_| {});
    issue_marked_as_ca(
        dir,
        "limited",
        &intermediate_ca(&ca, |params| params.name_constraints = permit_only(10)),
        |_| {},
    );
    issue_marked_as_ca(
        dir,
        "late",
        &intermediate_ca(&ca, |params| params.not_after = rcgen::date_time_ymd(2020, 1, 1)),
        |_| {},
    );
    issue_marked_as_ca(
        dir,
        "none",
        &intermediate_ca(&ca, |params| params.is_ca = IsCa::ExplicitNoCa),
        |_| {},
    );
    issue_marked_as_ca(dir, "foreign", &intermediate_ca(&authority(&[]).1, |_| {}), |_| {});
    // The signature covers the original bytes, so a certificate whose CA flag was cleared must be rejected.
    let mut chain = pem::certificates(&dir.join("good.pem")).unwrap();
    let mut changed = chain[0].to_vec();
    // SEQUENCE { BOOLEAN TRUE, INTEGER 0 }
    let constraints = [0x30, 6, 1, 1, 0xff, 2, 1, 0];
    let offset = changed.windows(constraints.len()).position(|part| part == constraints).unwrap();
    changed[offset + 4] = 0;
    chain[0] = changed.into();
    let key = pem::private_key(&dir.join("good-key.pem")).unwrap();
    let changed = CertifiedKey::from_der(chain, key, &pem::provider()).unwrap();

    let client = |name: &str| client_config(&tls(dir, name, true)).unwrap().unwrap();
    for mutual in [false, true] {
        let server = server_config(&revoked(), mutual, &[]).unwrap().unwrap();
        handshake(&client("good"), &server, "127.0.0.1").unwrap();
        for refused in ["limited", "late", "none", "foreign"] {
            assert!(handshake(&client(refused), &server, "127.0.0.1").is_err(), "{refused}");
            let bad_server = server_config(&tls(dir, refused, true), mutual, &[]).unwrap().unwrap();
            assert!(handshake(&client("both"), &bad_server, "127.0.0.1").is_err(), "{refused} as a server");
        }
    }
    let mut tampered_client = ClientConfig::clone(&client("good"));
    tampered_client.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(changed));
    let server = server_config(&revoked(), true, &[]).unwrap().unwrap();
    let (_, error) = handshake(&Arc::new(tampered_client), &server, "127.0.0.1").unwrap_err();
    assert!(error.contains("wrong CA"), "{error}");
    write_crl(dir, &good, &["good"]);
    let (_, error) = handshake(&client("good"), &server, "127.0.0.1").unwrap_err();
    assert!(error.contains("revoked"), "{error}");
}

/// Writes a file and advances its modification time. Reloading depends on that time, and two quick writes may
/// otherwise get the same one.
fn write_newer(path: &Path, text: &str) {
    let before = fs::metadata(path).and_then(|meta| meta.modified());
    fs::write(path, text).unwrap();
    if let Ok(before) = before {
        fs::File::open(path).unwrap().set_modified(before + std::time::Duration::from_secs(1)).unwrap();
    }
}

/// The rotation trusts both CAs, replaces the certificates, and then drops the old CA. No handshake may fail
/// at any step.
#[test]
fn the_ca_is_replaced_without_a_restart() {
    let old = files(&[("both", BOTH)]);
    let new = files(&[("both", BOTH)]);
    let old = old.path();
    let new = new.path();
    let server = server_config(&tls(old, "both", true), true, &[]).unwrap().unwrap();
    let client = client_config(&tls(old, "both", true)).unwrap().unwrap();
    let new_ca_client = client_config(&tls(new, "both", true)).unwrap().unwrap();
    let can_talk = || handshake(&client, &server, "127.0.0.1").map(drop);
    let accepts_new_ca = || handshake(&new_ca_client, &server, "127.0.0.1").is_ok();
    assert!(can_talk().is_ok() && !accepts_new_ca());
    let write = |name: &str, text: String| write_newer(&old.join(name), &text);
    let read = |dir: &Path, name: &str| fs::read_to_string(dir.join(name)).unwrap();
    write("ca.pem", read(old, "ca.pem") + &read(new, "ca.pem"));
    can_talk().unwrap();
    for name in ["both.pem", "both-key.pem"] {
        write(name, read(new, name));
    }
    can_talk().unwrap();
    write("ca.pem", "no certificate".to_owned());
    can_talk().unwrap();
    write("ca.pem", read(new, "ca.pem"));
    can_talk().unwrap();
    assert!(accepts_new_ca());
}

/// Writes `crl.pem`, in which a CA revokes the certificates of these names.
fn write_crl(dir: &Path, ca: &Ca, names: &[&str]) {
    let serial = |name: &&str| {
        let certificate = CertificateDer::from_pem_file(dir.join(format!("{name}.pem"))).unwrap();
        let (_, parsed) = x509_parser::parse_x509_certificate(&certificate).unwrap();
        parsed.raw_serial().to_vec()
    };
    let now = time::OffsetDateTime::now_utc();
    let revoked = |serial: Vec<u8>| RevokedCertParams {
        serial_number: serial.into(),
        revocation_time: now,
        reason_code: None,
        invalidity_date: None,
    };
    let list = CertificateRevocationListParams {
        this_update: now,
        next_update: now + time::Duration::days(1),
        crl_number: 1u64.into(),
        issuing_distribution_point: None,
        revoked_certs: names.iter().map(serial).map(revoked).collect(),
        key_identifier_method: rcgen::KeyIdMethod::Sha256,
    };
    write_newer(&dir.join("crl.pem"), &list.signed_by(ca).unwrap().pem().unwrap());
}

#[test]
fn a_revoked_certificate_is_refused_as_soon_as_it_is_in_the_list() {
    let (dir, ca) = authority(&[("both", BOTH), ("lost", BOTH)]);
    let dir = dir.path();
    let revoke = |names: &[&str]| write_crl(dir, &ca, names);
    revoke(&[]);
    let files = Tls { crl_file: Some(dir.join("crl.pem")), ..tls(dir, "both", true) };
    let server = server_config(&files, true, &[]).unwrap().unwrap();
    let client = |name| client_config(&tls(dir, name, true)).unwrap().unwrap();
    handshake(&client("lost"), &server, "127.0.0.1").unwrap();
    revoke(&["lost"]);
    let (_, error) = handshake(&client("lost"), &server, "127.0.0.1").unwrap_err();
    assert!(error.contains("revoked"), "{error}");
    handshake(&client("both"), &server, "127.0.0.1").unwrap();
}

#[test]
fn a_revoked_intermediate_ca_admits_nobody() {
    let (dir, root) = authority(&[("both", BOTH)]);
    let dir = dir.path();
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "intermediate");
    let intermediate = CertifiedIssuer::signed_by(params, KeyPair::generate().unwrap(), &root).unwrap();
    let key = KeyPair::generate().unwrap();
    let leaf = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap().signed_by(&key, &intermediate);
    fs::write(dir.join("intermediate.pem"), intermediate.pem()).unwrap();
    fs::write(dir.join("leaf.pem"), leaf.unwrap().pem() + &intermediate.pem()).unwrap();
    fs::write(dir.join("leaf-key.pem"), key.serialize_pem()).unwrap();

    for (revoked, is_accepted) in [(&[][..], true), (&["intermediate"], false)] {
        write_crl(dir, &root, revoked);
        let checking = Tls { crl_file: Some(dir.join("crl.pem")), ..tls(dir, "both", true) };
        for (client, server) in [(&tls(dir, "leaf", true), &checking), (&checking, &tls(dir, "leaf", true))] {
            let client = client_config(client).unwrap().unwrap();
            let server = server_config(server, true, &[]).unwrap().unwrap();
            assert_eq!(handshake(&client, &server, "127.0.0.1").is_ok(), is_accepted, "{revoked:?}");
        }
    }
}

#[test]
fn crl_and_allowed_hostnames_are_enforced_without_cert_auth() {
    let (dir, ca) = authority(&[("both", BOTH), ("lost", BOTH)]);
    let dir = dir.path();
    write_crl(dir, &ca, &["lost"]);
    let base = || tls(dir, "both", false);
    let clients = [base(), tls(dir, "lost", false), Tls { cert: None, key: None, ..base() }]
        .map(|client| client_config(&client).unwrap().unwrap());
    for (settings, expected) in [
        (Tls { crl_file: Some(dir.join("crl.pem")), ..base() }, [true, false, false]),
        (Tls { allowed_hostnames: vec!["127.0.0.1".into()], ..base() }, [true, true, false]),
        (Tls { allowed_hostnames: vec!["other".into()], ..base() }, [false; 3]),
    ] {
        for is_peer_port in [false, true] {
            let server =
                super::server_config(&settings, is_peer_port, &[], &Arc::default()).unwrap().unwrap();
            let accepted =
                clients.each_ref().map(|client| handshake(client, &server.config, "127.0.0.1").is_ok());
            assert_eq!(accepted, expected, "peer port: {is_peer_port}, {settings:?}");
            assert!(!server.authenticates_users);
        }
    }
}

#[test]
fn revoked_certificate_is_refused_even_if_the_ca_file_contains_it() {
    let (dir, ca) = authority(&[("both", BOTH), ("lost", BOTH)]);
    let dir = dir.path();
    fs::write(dir.join("ca.pem"), ca.pem() + &fs::read_to_string(dir.join("lost.pem")).unwrap()).unwrap();
    write_crl(dir, &ca, &["lost"]);
    let files = Tls { crl_file: Some(dir.join("crl.pem")), ..tls(dir, "both", true) };
    let server = server_config(&files, true, &[]).unwrap().unwrap();
    let client = |name| client_config(&tls(dir, name, true)).unwrap().unwrap();
    handshake(&client("both"), &server, "127.0.0.1").unwrap();
    handshake(&client("lost"), &server, "127.0.0.1").unwrap_err();
}

#[test]
fn self_signed_certificate_in_the_ca_file_is_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let certificate = params.self_signed(&key).unwrap().pem();
    for name in ["ca.pem", "own.pem"] {
        fs::write(dir.path().join(name), &certificate).unwrap();
    }
    fs::write(dir.path().join("own-key.pem"), key.serialize_pem()).unwrap();
    let server = server_config(&tls(dir.path(), "own", true), true, &[]).unwrap().unwrap();
    let client = client_config(&tls(dir.path(), "own", true)).unwrap().unwrap();
    handshake(&client, &server, "127.0.0.1").unwrap();
    handshake(&client, &server, "10.9.9.9").unwrap_err();
}

#[test]
fn bare_base64_crl_is_rejected_with_a_fix() {
    let dir = files(&[("both", BOTH)]);
    let crl = dir.path().join("crl.pem");
    fs::write(&crl, "MIIBCg==\n").unwrap();
    let files = Tls { crl_file: Some(crl), ..tls(dir.path(), "both", true) };
    let why = server_config(&files, false, &[]).unwrap_err().to_string();
    assert!(why.contains("base64 -d"), "{why}");
}

#[test]
fn version_1_verifier_distinguishes_not_yet_valid_from_expired() {
    use rustls::CertificateError::{Expired, NotValidYet};

    let (_dir, ca) = authority(&[]);
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.not_before = rcgen::date_time_ymd(2020, 1, 1);
    params.not_after = rcgen::date_time_ymd(2022, 1, 1);
    let certificate = params.signed_by(&KeyPair::generate().unwrap(), &ca).unwrap();
    for (year, expected) in [(2019, Err(NotValidYet)), (2020, Ok(())), (2023, Err(Expired))] {
        let since_epoch = rcgen::date_time_ymd(year, 1, 1) - rcgen::date_time_ymd(1970, 1, 1);
        let now = rustls::pki_types::UnixTime::since_unix_epoch(since_epoch.unsigned_abs());
        assert_eq!(version_1::verify(certificate.der(), std::slice::from_ref(ca.der()), &[], now), expected);
    }
}

#[tokio::test]
async fn a_client_gets_the_group_that_it_prefers_without_a_second_hello() {
    use rustls::crypto::aws_lc_rs::kx_group::{SECP256R1, SECP384R1, X25519, X25519MLKEM768};

    let dir = files(&[("server", BOTH)]);
    let settings = Tls { trusted_ca: None, ..tls(dir.path(), "server", false) };
    let server = super::server_config(&settings, false, &[], &Arc::default()).unwrap().unwrap();
    for kx_groups in [
        vec![X25519, SECP256R1, SECP384R1],
        vec![SECP256R1, SECP384R1],
        vec![SECP384R1, X25519],
        vec![X25519MLKEM768, X25519, SECP384R1],
    ] {
        let preferred = kx_groups[0].name();
        let provider = CryptoProvider { kx_groups, ..Arc::unwrap_or_clone(pem::provider()) };
        let client = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_safe_default_protocol_versions()
            .unwrap()
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AnyCertificate::new()))
            .with_no_client_auth();

        let (near, far) = tokio::io::duplex(1 << 16);
        let connecting =
            TlsConnector::from(Arc::new(client)).connect(server_name("127.0.0.1").unwrap(), near);
        let (connected, _accepted) = tokio::join!(connecting, server.accept(far));
        let connected = connected.unwrap();
        let session = connected.get_ref().1;
        assert_eq!(session.handshake_kind(), Some(HandshakeKind::Full), "{preferred:?}");
        assert_eq!(session.negotiated_key_exchange_group().unwrap().name(), preferred);
    }
}

#[test]
fn an_expired_ca_is_not_trusted_until_it_is_renewed() {
    let key = KeyPair::generate().unwrap();
    let ca_until = |year| {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        CertifiedIssuer::self_signed(params, KeyPair::from_pem(&key.serialize_pem()).unwrap()).unwrap()
    };
    let (expired, renewed) = (ca_until(2020), ca_until(3000));
    let (dir, other) = authority(&[]);
    let leaf_key = KeyPair::generate().unwrap();
    let leaf = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap().signed_by(&leaf_key, &expired);
    fs::write(dir.path().join("leaf.pem"), leaf.unwrap().pem()).unwrap();
    fs::write(dir.path().join("leaf-key.pem"), leaf_key.serialize_pem()).unwrap();
    let trusting = |name: &str, authorities: [&Ca; 2]| {
        let file = dir.path().join(name);
        fs::write(&file, authorities.map(Ca::pem).concat()).unwrap();
        Tls { trusted_ca: Some(file), ..tls(dir.path(), "leaf", true) }
    };
    let (old, new) = (trusting("old.pem", [&expired, &other]), trusting("new.pem", [&expired, &renewed]));

    for is_peer in [false, true] {
        let connect = |client: &Tls, server: &Tls| {
            let server = server_config(server, is_peer, &[]).unwrap().unwrap();
            handshake(&client_config(client).unwrap().unwrap(), &server, "127.0.0.1")
        };
        connect(&new, &new).unwrap();
        let (_, by_server) = connect(&new, &old).unwrap_err();
        let (by_client, _) = connect(&old, &new).unwrap_err();
        for why in [by_server, by_client] {
            assert!(why.contains("which signed the certificate, has expired"), "{why}");
        }
    }
}

/// Certificates are public, so anybody can present another client's without having its key.
#[tokio::test]
async fn an_optional_certificate_counts_only_with_a_valid_handshake_signature() {
    let dir = files(&[("both", BOTH), ("other", BOTH)]);
    let settings = Tls { implied_auth: ImpliedAuth::Waived, ..tls(dir.path(), "both", false) };
    let server = server_config(&settings, false, &[]).unwrap().unwrap();
    let chain = pem::certificates(&dir.path().join("both.pem")).unwrap();

    for disabled_versions in [(true, false), (false, true)] {
        for (key_file, is_forged) in [("both-key.pem", false), ("other-key.pem", true)] {
            let key = pem::private_key(&dir.path().join(key_file)).unwrap();
            let key = pem::provider().key_provider.load_private_key(key).unwrap();
            let presented = rustls::sign::CertifiedKey::new(chain.clone(), key);
            let client = client_config(&Tls { disabled_versions, ..tls(dir.path(), "both", false) });
            let mut client = Arc::unwrap_or_clone(client.unwrap().unwrap());
            client.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(presented));

            let client = Arc::new(client);
            let (result, notes) =
                clients::with_notes(async { handshake(&client, &server, "127.0.0.1") }).await;
            result.unwrap();
            assert_eq!(notes.is_tolerated, is_forged, "{disabled_versions:?}");
        }
    }
}
