#![allow(clippy::unwrap_used, reason = "tests")]
//! Tests the certificate section of `cli health`: expiry warnings and renewal commands.

use pki::{
    cluster::{ClusterSpec, make_ca, make_leaves},
    host::Host,
    issue::Authority,
    key::{KeySpec, PrivateKey},
    profile::{BACKDATE, Profile},
    request::CertRequest,
    serial::Serial,
};
use time::{Duration, macros::datetime};

use super::*;

const VALID_FROM: OffsetDateTime = datetime!(2026-01-01 12:00 UTC);

/// Returns a cluster's certificates as PEM, keyed by name. Those that `cli pki init` creates are valid for
/// 100 days.
fn issued() -> BTreeMap<&'static str, Vec<u8>> {
    let made = VALID_FROM + BACKDATE;
    let spec = ClusterSpec {
        hosts: vec![Host::parse("10.0.0.1").unwrap(), Host::parse("10.0.0.2").unwrap()],
        key: KeySpec::new("ecdsa", 256).unwrap(),
        expiry: std::time::Duration::from_hours(100 * 24),
    };
    let (ca, authority) = make_ca(&spec, made).unwrap();
    let leaves = make_leaves(&spec, &authority, made).unwrap();
    let made = leaves.into_iter().chain([ca]).map(|made| (made.name, made.cert_pem.into_bytes()));
    made.chain([("kube-apiserver", api_server_certificate(&authority))]).collect()
}

fn used(by: &str, der: &[u8]) -> CertificateUse {
    CertificateUse { by: by.to_owned(), der: der.to_owned() }
}

/// Issues a certificate for the Kubernetes API server, as an example of one that `cli pki init` does not
/// create.
fn api_server_certificate(authority: &Authority) -> Vec<u8> {
    let json =
        r#"{"CN":"kube-apiserver","hosts":["kubernetes.default","10.96.0.1"],"names":[{"O":"Example"}]}"#;
    let request = CertRequest::parse("", json.as_bytes()).unwrap();
    let key = PrivateKey::generate(request.key).unwrap();
    let profile = Profile { expiry: std::time::Duration::from_hours(50 * 24), ..Profile::default() };
    let issued = authority.issue(&request, &profile, &key, Serial::random().unwrap(), VALID_FROM + BACKDATE);
    issued.unwrap().cert_pem.into_bytes()
}

/// Returns the output as it would be `days` days after the certificates became valid.
fn render(uses: &[CertificateUse], ca_file: &[CertificateUse], days: i64) -> String {
    let mut out = Vec::new();
    print_text(&mut out, &evaluate(uses, ca_file, &[], false, VALID_FROM + Duration::days(days)).unwrap())
        .unwrap();
    String::from_utf8(out).unwrap()
}

#[test]
fn valid_certificates_print_only_a_summary() {
    let certs = issued();
    let uses = [
        used("member m1", &certs["server"]),
        used("member m2", &certs["server"]),
        used("cli", &certs["admin"]),
    ];
    assert_eq!(render(&uses, &[], 70), "certificates: 2 in use, the first expires in 30 days, no problems\n");
    assert!(
        evaluate(&[], &[used("ca.pem", &certs["ca"])], &[], false, VALID_FROM).is_none(),
        "an unused CA must not be reported"
    );
}

#[test]
fn expiring_certificate_is_reported_with_users_and_renewal_command() {
    let certs = issued();
    let members: Vec<CertificateUse> =
        (1..=5).map(|n| used(&format!("member m{n}"), &certs["server"])).collect();
    assert_eq!(
        render(&members, &[], 71),
        "certificates: 1 in use, the first expires in 29 days, 1 problem\n  \
         [certificate] the certificate CN=server of member m1, member m2, member m3 and 2 more expires in 29 \
         days (2026-04-11T12:00:00Z): in the directory of ca-key.pem, run `cli pki init --hosts \
         10.0.0.1,10.0.0.2 --out . --reuse-ca --force`, and replace the old files with the new ones\n"
    );
    let text = render(&members[..2], &[], 101);
    assert!(text.starts_with("certificates: 1 in use, one has expired, 1 problem\n"), "{text}");
    assert!(text.contains(" of member m1 and member m2 has expired (2026-04-11T12:00:00Z): "), "{text}");
    let text = render(&members[..1], &[], -1);
    assert!(
        text.contains(
            "of member m1 is not valid before 2026-01-01T12:00:00Z: the clock is wrong on this machine"
        ),
        "{text}"
    );
}

#[test]
fn expiring_ca_is_renewed_first_and_keeps_its_key() {
    let certs = issued();
    let other = issued();
    let members = [used("member m1", &certs["server"])];
    let ca_file = [used("ca.pem", &certs["ca"]), used("ca.pem", &other["ca"])];
    let text = render(&members, &ca_file, 90);
    assert!(
        text.starts_with("certificates: 2 in use, "),
        "a CA that signed nothing must not be counted: {text}"
    );
    assert!(text.contains("CN=Weft CA of ca.pem expires in 10 days"), "{text}");
    assert_eq!(text.matches("`cli pki gencert -renewca ").count(), 1, "{text}");
    let leaves = "after the CA is renewed, in the directory of ca-key.pem, run `cli pki init --hosts \
        10.0.0.1,10.0.0.2 --out . --reuse-ca --force`";
    assert!(text.contains(leaves), "{text}");
}

#[test]
fn only_an_expired_certificate_or_ca_is_a_failure() {
    let spec = |days: u64| ClusterSpec {
        hosts: vec![Host::parse("10.0.0.1").unwrap()],
        key: KeySpec::new("ecdsa", 256).unwrap(),
        expiry: std::time::Duration::from_hours(days * 24),
    };
    let (ca, authority) = make_ca(&spec(100), VALID_FROM).unwrap();
    let server = make_leaves(&spec(200), &authority, VALID_FROM).unwrap().remove(0).cert_pem;
    let fails = |cas: &[&String], days| {
        let uses = [used("member m1", server.as_bytes())];
        let cas: Vec<_> = cas.iter().map(|pem| used("ca.pem", pem.as_bytes())).collect();
        evaluate(&uses, &cas, &[], false, VALID_FROM + Duration::days(days)).unwrap().problems.has_failure()
    };
    assert!(!fails(&[&ca.cert_pem], 99));
    assert!(fails(&[&ca.cert_pem], 101));

    let (pem, key, serial) = (ca.cert_pem.as_bytes(), ca.key_pem.as_bytes(), Serial::random().unwrap());
    let renewed = pki::renew::renew("", pem, "", key, serial, spec(300).expiry, VALID_FROM).unwrap();
    assert!(!fails(&[&ca.cert_pem, &renewed], 101));
    assert!(fails(&[&renewed], 201));
}

#[test]
fn renewal_command_includes_unreachable_members() {
    let certs = issued();
    let urls =
        ["https://10.0.0.3:2380", "https://127.0.0.1:2379", "https://$(reboot):2379"].map(str::to_owned);
    let unmanaged =
        evaluate(&[used("member m1", &certs["server"])], &[], &urls, false, VALID_FROM + Duration::days(90))
            .unwrap();
    assert!(
        unmanaged.problems.lines()[0]
            .contains("`cli pki init --hosts 10.0.0.1,10.0.0.2,10.0.0.3 --out . --reuse-ca --force`")
    );
    let managed =
        evaluate(&[used("member m1", &certs["server"])], &[], &urls, true, VALID_FROM + Duration::days(90))
            .unwrap();
    assert!(managed.problems.lines()[0].contains("run `cli cluster renew`"), "{:?}", managed.problems);
}

#[test]
fn custom_certificate_gets_a_gencert_command() {
    let certs = issued();
    let other = issued();
    let uses = [used("admin.pem", &certs["kube-apiserver"]), used("member m1", &certs["server"])];
    let text = render(&uses, &[used("ca.pem", &certs["ca"])], 30);
    let request = r#"{"CN":"kube-apiserver","hosts":["kubernetes.default","10.96.0.1"],"key":{"algo":"ecdsa","size":256},"names":[{"O":"Example"}]}"#;
    let command = format!(
        "in the directory of ca-key.pem, run `echo '{request}' | cli pki gencert -ca=ca.pem \
         -ca-key=ca-key.pem --out . --name kube-apiserver --force -`, and replace the old files with the new \
         ones\n"
    );
    assert!(text.contains(&command), "{text}");
    let text = render(&uses, &[], 71);
    assert!(
        text.contains("`cli pki init --hosts 10.0.0.1,10.0.0.2 --out . --reuse-ca"),
        "the command must list only the members' addresses: {text}"
    );
    let text = render(&uses[..1], &[used("ca.pem", &other["ca"])], 30);
    assert!(text.contains("get a new one from its CA, CN=Weft CA, and replace the file with it"), "{text}");
}

#[test]
fn warning_lasts_while_a_registered_client_has_an_expiring_file() {
    let report = |days_left: i64, needs_restart: bool| {
        let mut entry =
            cli_common::hosts::Entry::founding(cli_common::hosts::Host::new("web1", [10, 0, 0, 1].into()));
        let expires_s = (VALID_FROM + Duration::days(days_left)).unix_timestamp();
        let (client, path) = ("api".to_owned(), "/opt/ca.pem".to_owned());
        entry.client_files.push(ClientFile { client, path, expires_s, needs_restart });

        let mut section = Certificates { in_use: Vec::new(), problems: Problems::default() };
        section.add_registered(&Roster { hosts: vec![entry], ..Roster::default() }, VALID_FROM);
        assert_eq!(section.in_use[0].days_left, days_left);
        section.problems
    };

    assert!(report(30, false).is_empty());
    assert!(report(20, false).lines()[0].contains("of client api on web1 expires in 20 days"));
    assert!(report(20, true).lines()[0].contains("restart it"));
    assert!(!report(20, false).has_failure());
    assert!(report(-1, false).has_failure());
}
