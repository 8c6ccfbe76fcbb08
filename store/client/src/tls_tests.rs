//! Tests the client's TLS errors with real handshakes. Each failure must have its own message that names the
//! file or endpoint.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::{net::SocketAddr, path::Path, sync::Arc};

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    date_time_ymd,
};
use rustls_pki_types::{PrivateKeyDer, pem::PemObject};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use weft_test_support::wait::TIMEOUT;

use super::{
    dial::{HttpVersion, describe_error},
    tls::open,
    *,
};

type Ca = CertifiedIssuer<'static, KeyPair>;

fn ca(name: &str) -> Ca {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    Ca::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

/// Issues a certificate, and returns it and its key as PEM.
fn issue(ca: &Ca, names: &[&str], change: impl FnOnce(&mut CertificateParams)) -> (String, String) {
    let names: Vec<String> = names.iter().map(|&name| name.to_owned()).collect();
    let mut params = CertificateParams::new(names).unwrap();
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    change(&mut params);
    let key = KeyPair::generate().unwrap();
    (params.signed_by(&key, ca).unwrap().pem(), key.serialize_pem())
}

/// Starts a TLS server with this certificate that answers every request with a healthy `/health` response.
async fn serve((cert, key): &(String, String), client_ca: Option<&Ca>) -> SocketAddr {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = rustls::ServerConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .unwrap();
    let builder = match client_ca {
        None => builder.with_no_client_auth(),
        Some(ca) => {
            let mut roots = rustls::RootCertStore::empty();
            roots.add(ca.der().clone()).unwrap();
            let verifier =
                rustls::server::WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
            builder.with_client_cert_verifier(verifier.build().unwrap())
        }
    };
    let chain =
        rustls_pki_types::CertificateDer::pem_slice_iter(cert.as_bytes()).collect::<Result<_, _>>().unwrap();
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(builder.with_single_cert(chain, key).unwrap()));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        loop {
            let (tcp, _) = listener.accept().await.unwrap();
            let acceptor = acceptor.clone();
            tokio::spawn(async move {
                let Ok(mut stream) = acceptor.accept(tcp).await else { return };
                let mut request = [0; 1024];
                if stream.read(&mut request).await.is_ok_and(|length| length > 0) {
                    let answer = b"HTTP/1.1 200 OK\r\nContent-Length: 17\r\n\r\n{\"health\":\"true\"}";
                    let _ = stream.write_all(answer).await;
                    let _ = stream.read(&mut request).await;
                }
            });
        }
    });
    address
}

/// Queries the server's health under the name `host`, trusting `ca`.
async fn query_health(
    address: SocketAddr,
    host: &str,
    ca: &Ca,
    client: Option<&(String, String)>,
) -> Result<bool, ClientError> {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, pem: &str| {
        let path = dir.path().join(name);
        std::fs::write(&path, pem).unwrap();
        path
    };
    let tls = TlsFiles {
        ca: Some(write("ca.pem", &ca.pem())),
        cert: client.map(|(cert, _)| write("client.pem", cert)),
        key: client.map(|(_, key)| write("client-key.pem", key)),
    };
    let url = format!("https://{host}:{}", address.port());
    Client::new(Config { tls, ..tests::config(&[&url]) })?.health(&url).await.map(|health| health.healthy)
}

fn error_text(result: Result<bool, ClientError>) -> String {
    result.expect_err("must fail").to_string()
}

#[tokio::test]
async fn a_server_certificate_is_refused_with_the_reason() {
    let good = ca("weft");
    let other = ca("other");
    let names = ["127.0.0.1"];
    let address = serve(&issue(&good, &names, |_| {}), None).await;
    assert_eq!(query_health(address, "127.0.0.1", &good, None).await, Ok(true));

    let error = error_text(query_health(address, "127.0.0.1", &other, None).await);
    assert!(error.contains("wrong CA") && error.contains(&format!("https://{address}")), "{error}");

    let impostor = ca("weft");
    let error = error_text(query_health(address, "127.0.0.1", &impostor, None).await);
    assert!(error.contains("wrong CA"), "same name, other key: {error}");

    let error = error_text(query_health(address, "localhost", &good, None).await);
    assert!(error.contains("name mismatch") && error.contains("localhost"), "{error}");

    let expired = issue(&good, &names, |p| {
        p.not_before = date_time_ymd(2020, 1, 1);
        p.not_after = date_time_ymd(2021, 1, 1);
    });
    let error = error_text(query_health(serve(&expired, None).await, "127.0.0.1", &good, None).await);
    assert!(error.contains("expired"), "{error}");

    let future = issue(&good, &names, |p| {
        p.not_before = date_time_ymd(4000, 1, 1);
        p.not_after = date_time_ymd(4001, 1, 1);
    });
    let error = error_text(query_health(serve(&future, None).await, "127.0.0.1", &good, None).await);
    assert!(error.contains("not valid yet"), "{error}");

    let for_clients =
        issue(&good, &names, |p| p.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth]);
    let error = error_text(query_health(serve(&for_clients, None).await, "127.0.0.1", &good, None).await);
    assert!(error.contains("wrong usage"), "{error}");
}

/// etcd's clients accept these certificates too, including those issued by an intermediate CA.
#[tokio::test]
async fn server_certificate_may_be_marked_as_ca_or_for_any_usage() {
    let good = ca("weft");
    let other = ca("other");
    let names = ["127.0.0.1"];
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "between");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let intermediate = Ca::signed_by(params, KeyPair::generate().unwrap(), &good).unwrap();
    let marked = |p: &mut CertificateParams| p.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let any = |p: &mut CertificateParams| p.extended_key_usages = vec![ExtendedKeyUsagePurpose::Any];
    for issuer in [&good, &intermediate] {
        for change in [&marked as &dyn Fn(&mut CertificateParams), &any] {
            let (cert, key) = issue(issuer, &names, change);
            let address = serve(&(cert + &issuer.pem(), key), None).await;
            assert_eq!(query_health(address, "127.0.0.1", &good, None).await, Ok(true));
            let error = error_text(query_health(address, "localhost", &good, None).await);
            assert!(error.contains("name mismatch"), "{error}");
            let error = error_text(query_health(address, "127.0.0.1", &other, None).await);
            assert!(error.contains("wrong CA") || error.contains("wrong usage"), "{error}");
        }
        let (cert, key) = issue(issuer, &names, |p| {
            marked(p);
            p.not_after = date_time_ymd(2021, 1, 1);
        });
        let error = error_text(
            query_health(serve(&(cert + &issuer.pem(), key), None).await, "127.0.0.1", &good, None).await,
        );
        assert!(error.contains("expired"), "{error}");
        let (cert, key) = issue(issuer, &names, |p| {
            marked(p);
            p.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        });
        let error = error_text(
            query_health(serve(&(cert + &issuer.pem(), key), None).await, "127.0.0.1", &good, None).await,
        );
        assert!(error.contains("wrong usage"), "{error}");
    }
}

#[tokio::test]
async fn error_names_the_intermediate_ca_that_lacks_server_auth() {
    let good = ca("weft");
    let names = ["127.0.0.1"];
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "between");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    let intermediate = Ca::signed_by(params, KeyPair::generate().unwrap(), &good).unwrap();
    let (cert, key) = issue(&intermediate, &names, |_| {});
    let error = error_text(
        query_health(serve(&(cert + &intermediate.pem(), key), None).await, "127.0.0.1", &good, None).await,
    );
    assert!(error.contains("wrong usage: the CA CN=between, which signed the server's"), "{error}");
}

#[tokio::test]
async fn client_certificate_rejections_are_explained() {
    let good = ca("weft");
    let other = ca("other");
    let address = serve(&issue(&good, &["127.0.0.1"], |_| {}), Some(&good)).await;
    let for_clients =
        |p: &mut CertificateParams| p.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];

    let ours = issue(&good, &["admin"], for_clients);
    assert_eq!(query_health(address, "127.0.0.1", &good, Some(&ours)).await, Ok(true));

    let error = error_text(query_health(address, "127.0.0.1", &good, None).await);
    assert!(error.contains("requires a client certificate and none was given"), "{error}");

    let foreign = issue(&other, &["admin"], for_clients);
    let error = error_text(query_health(address, "127.0.0.1", &good, Some(&foreign)).await);
    assert!(error.contains("not signed by the server's CA"), "{error}");

    let expired = issue(&good, &["admin"], |p| {
        for_clients(p);
        p.not_before = date_time_ymd(2020, 1, 1);
        p.not_after = date_time_ymd(2021, 1, 1);
    });
    let error = error_text(query_health(address, "127.0.0.1", &good, Some(&expired)).await);
    assert!(error.contains("client certificate has expired"), "{error}");
}

/// A busy client may write all of its request before it reads anything, and see only a connection reset.
#[tokio::test]
async fn the_alert_is_found_when_writing_fails() {
    let ca = ca("weft");
    let address = serve(&issue(&ca, &["127.0.0.1"], |_| {}), Some(&ca)).await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("ca.pem");
    std::fs::write(&path, ca.pem()).unwrap();
    let config = open(&TlsFiles { ca: Some(path), ..TlsFiles::default() }, true).unwrap();
    let endpoint = Endpoint::parse(&format!("https://{address}")).unwrap();
    let dialer = Dialer::new(config, TIMEOUT);
    let mut stream = dialer.open(&endpoint, HttpVersion::Http1).await.unwrap();
    let error = loop {
        if let Err(error) = stream.write_all(b"GET /health HTTP/1.1\r\n").await {
            break error;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    };
    let error = describe_error(&error, &endpoint);
    assert!(error.contains("requires a client certificate and none was given"), "{error}");
}

#[tokio::test]
async fn a_plain_server_behind_an_https_url_is_recognised() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut tcp, _) = listener.accept().await.unwrap();
        let mut hello = [0; 16];
        let _ = tcp.read(&mut hello).await;
        let _ = tcp.write_all(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n").await;
    });
    let error = error_text(query_health(address, "127.0.0.1", &ca("weft"), None).await);
    assert!(error.contains("does not speak TLS"), "{error}");
}

#[test]
fn pem_files_may_have_a_bom_or_be_utf16() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("ca.pem");
    let ca = ca("weft");
    let text = ["\u{feff}", &ca.pem()].concat();
    let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [text.as_bytes(), &utf16] {
        std::fs::write(&path, bytes).unwrap();
        assert_eq!(pem::certificates(&path).unwrap(), [ca.der().clone()]);
    }
}

#[test]
fn errors_name_the_unusable_file() {
    let dir = tempfile::tempdir().unwrap();
    let ca = ca("weft");
    let write = |name: &str, text: &str| {
        std::fs::write(dir.path().join(name), text).unwrap();
    };
    write("ca.pem", &ca.pem());
    write("empty.pem", "nothing here\n");
    write("broken.pem", "-----BEGIN CERTIFICATE-----\n!!!\n-----END CERTIFICATE-----\n");
    write("not-a-cert.pem", "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n");
    let (cert, key) = issue(&ca, &["a"], |_| {});
    write("cert.pem", &cert);
    write("key.pem", &key);
    write("other-key.pem", &issue(&ca, &["b"], |_| {}).1);
    let path = |name: &str| (!name.is_empty()).then(|| dir.path().join(Path::new(name)));
    for (ca, cert, key, field, expected) in [
        ("no.pem", "", "", "tls.ca", "no.pem"),
        ("empty.pem", "", "", "tls.ca", "no CERTIFICATE block"),
        ("broken.pem", "", "", "tls.ca", "broken.pem"),
        ("not-a-cert.pem", "", "", "tls.ca", "not-a-cert.pem"),
        ("ca.pem", "cert.pem", "", "tls.key", "cert.pem is given without its key"),
        ("ca.pem", "", "key.pem", "tls.cert", "key.pem is given without its certificate"),
        ("ca.pem", "cert.pem", "cert.pem", "tls.key", "no usable private key"),
        ("ca.pem", "cert.pem", "other-key.pem", "tls.key", "cannot be used together"),
        ("ca.pem", "key.pem", "key.pem", "tls.cert", "no CERTIFICATE block"),
    ] {
        let tls = TlsFiles { ca: path(ca), cert: path(cert), key: path(key) };
        let error =
            Client::new(Config { endpoints: vec!["https://127.0.0.1:1".into()], tls, ..Config::default() });
        match error.unwrap_err() {
            ClientError::Config { field: actual_field, why } => {
                assert_eq!(actual_field, field, "{why}");
                assert!(why.contains(expected), "{why} should say {expected}");
            }
            other => panic!("{other:?} for {ca} {cert} {key}"),
        }
    }
}
