//! Tests for parsing cfssl's CSR JSON, and for encoding its subject.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use proptest::prelude::*;

use super::*;

fn parse(json: &str) -> Result<CertRequest, InputError> {
    CertRequest::parse("server-csr.json", json.as_bytes())
}

#[test]
fn example_requests_are_parsed() {
    let ca = CertRequest::parse("ca", include_bytes!("../tests/fixtures/ca-csr.json")).unwrap();
    let location = Subject {
        country: Some("CN".into()),
        state: Some("ShangHai".into()),
        locality: Some("ShangHai".into()),
        ..Subject::default()
    };
    assert_eq!(ca.subject, Subject { common_name: Some("etcd CA".into()), ..location.clone() });
    assert_eq!((ca.key, ca.hosts.len(), ca.ca), (KeySpec::Rsa(RsaSize::Bits2048), 0, None));

    let server = CertRequest::parse("s", include_bytes!("../tests/fixtures/server-csr.json")).unwrap();
    assert_eq!(server.subject, Subject { common_name: Some("etcd".into()), ..location });
    let hosts: Vec<_> = server.hosts.iter().map(ToString::to_string).collect();
    assert_eq!(hosts, ["192.168.31.63", "192.168.31.65", "192.168.31.66"]);
    assert!(server.hosts.iter().all(|h| matches!(h, Host::Ip(_))));
}

#[test]
fn key_specs_and_defaults_match_cfssl() {
    for (key, want) in [
        (r#"{"algo": "rsa", "size": 3072}"#, KeySpec::Rsa(RsaSize::Bits3072)),
        (r#"{"algo": "rsa", "size": 4096}"#, KeySpec::Rsa(RsaSize::Bits4096)),
        (r#"{"algo": "ecdsa", "size": 256}"#, KeySpec::Ecdsa(Curve::P256)),
        (r#"{"algo": "ecdsa", "size": 384}"#, KeySpec::Ecdsa(Curve::P384)),
        (r#"{"algo": "ecdsa", "size": 521}"#, KeySpec::Ecdsa(Curve::P521)),
        (r#"{"algo": "ed25519"}"#, KeySpec::Ed25519),
        (r#"{"algo": "ecdsa"}"#, KeySpec::Ecdsa(Curve::P256)),
        (r#"{"size": 384}"#, KeySpec::Ecdsa(Curve::P384)),
        ("{}", KeySpec::Ecdsa(Curve::P256)),
        ("null", KeySpec::Ecdsa(Curve::P256)),
    ] {
        assert_eq!(parse(&format!(r#"{{"CN": "x", "key": {key}}}"#)).unwrap().key, want, "{key}");
    }
}

#[test]
fn a_ca_section_is_read() {
    let request =
        parse(r#"{"CN": "x", "ca": {"expiry": "87600h", "pathlen": 1, "backdate": "1h"}}"#).unwrap();
    let hour = Duration::from_secs(3600);
    assert_eq!(
        request.ca,
        Some(CaOptions {
            expiry: hour * 87_600,
            backdate: hour,
            constraint: CaConstraint { max_path_len: Some(1) },
        })
    );
    assert_eq!(parse(r#"{"CN": "x", "ca": {}}"#).unwrap().ca, Some(CaOptions::default()));
    let zero = parse(r#"{"CN": "x", "ca": {"pathlenzero": true}}"#).unwrap();
    assert_eq!(zero.ca.unwrap().constraint.max_path_len, Some(0));
    let err = request.require_no_ca("server-csr.json").unwrap_err().to_string();
    assert_eq!(err, "server-csr.json: ca: only a CA has this section: use -initca, or remove it");
}

#[test]
fn only_a_ca_needs_a_subject() {
    let request = parse(r#"{"hosts": ["a.example"]}"#).unwrap();
    assert!(request.subject.is_empty());
    let err = request.require_subject("ca-csr.json").unwrap_err().to_string();
    assert_eq!(err, "ca-csr.json: CN: the subject is empty: set CN or names");
    assert_eq!(parse(r#"{"CN": "x"}"#).unwrap().require_subject("ca-csr.json"), Ok(()));
}

#[test]
fn every_error_names_the_file_and_the_field() {
    for (json, want) in [
        ("", "line 1, column 0: not valid JSON: the file is empty"),
        (
            "{\n  // the store\n  \"CN\": \"x\"}",
            "line 2, column 3: not valid JSON: JSON has no comments: write them as a field whose name begins \
             with _",
        ),
        ("{\"CN\": \"x\",\n}", "line 2, column 1: not valid JSON: trailing comma"),
        (
            "{“CN”: “x”}",
            "line 1, column 2: not valid JSON: this is a typographic quotation mark, as on web pages: \
             replace it with \"",
        ),
        (r#"{"CN": 5}"#, "CN: expected a string, found a number"),
        (r#"{"CN": "a\u0000b"}"#, "CN: contains a control character"),
        (
            r#"{"CN": "x", "host": ["a"]}"#,
            "host: unknown field; the fields are CN, hosts, key, names, ca, serialnumber",
        ),
        (r#"{"CN": "x", "hosts": "a"}"#, "hosts: expected a list of strings, found a string"),
        (r#"{"CN": "x", "hosts": ["a", 5]}"#, "hosts[1]: expected a string, found a number"),
        (
            r#"{"CN": "x", "hosts": ["a", "192.168.31.256"]}"#,
            "hosts[1]: \"192.168.31.256\" is not a host: it looks like an IP address, but is not a valid one",
        ),
        (
            r#"{"CN": "x", "hosts": ["a", "two words"]}"#,
            "hosts[1]: \"two words\" is not a host: it contains whitespace or a control character",
        ),
        (r#"{"CN": "x", "names": [{"C": true}]}"#, "names[0].C: expected a string, found a boolean"),
        (
            r#"{"CN": "x", "names": [{"O": "a"}, {"O": "b"}]}"#,
            "names[1].O: the subject has this attribute twice: only one value is supported",
        ),
        (r#"{"CN": "x", "names": [{"OID": {"1.2": "x"}}]}"#, "names[0].OID: not supported; remove it"),
        (r#"{"CN": "x", "names": [{"E": "x"}]}"#, "names[0].E: \"x\" is not a valid e-mail address"),
        (
            r#"{"CN": "x", "key": {"algo": "dsa", "size": 1}}"#,
            "key.algo: unknown key algorithm \"dsa\": use rsa, ecdsa or ed25519",
        ),
        (r#"{"CN": "x", "key": {"algo": "rsa"}}"#, "key.size: missing; write 2048, 3072 or 4096"),
        (
            r#"{"CN": "x", "key": {"algo": "rsa", "size": 1024}}"#,
            "key.size: rsa keys cannot have 1024 bits: use 2048, 3072 or 4096",
        ),
        (
            r#"{"CN": "x", "key": {"algo": "ecdsa", "size": 255}}"#,
            "key.size: ecdsa keys cannot have 255 bits: use 256, 384 or 521",
        ),
        (
            r#"{"CN": "x", "key": {"algo": "rsa", "size": 2048.0}}"#,
            "key.size: expected a non-negative integer, found another number",
        ),
        (
            r#"{"CN": "x", "key": {"algo": "rsa", "size": "2048"}}"#,
            "key.size: expected a non-negative integer, found a string",
        ),
        (
            r#"{"CN": "x", "ca": {"expiry": "10"}}"#,
            "ca.expiry: \"10\" has a number without a unit; the units are h, m, s, ms, us and ns",
        ),
        (
            r#"{"CN": "x", "ca": {"pathlen": 1, "pathlenzero": true}}"#,
            "ca.pathlenzero: sets the path length to 0, but a non-zero path length is also given",
        ),
        (r#"{"CN": "x", "extensions": [{"id": "1"}]}"#, "extensions: not supported; remove it"),
    ] {
        assert_eq!(parse(json).unwrap_err().to_string(), format!("server-csr.json: {want}"), "{json}");
    }
}

#[test]
fn unknown_field_produces_a_note() {
    let json = br#"{"CN": "x", "remarks": "for the store", "key": {"algo": "ecdsa", "sizes": 384}}"#;
    let (request, _, notes) = CertRequest::parse_with_notes("f", json).unwrap();
    assert_eq!(request.subject, Subject::common_name("x"));
    let notes: Vec<String> = notes.iter().map(ToString::to_string).collect();
    assert_eq!(
        notes,
        [
            "f: remarks: unknown field; the fields are CN, hosts, key, names, ca, serialnumber",
            "f: key.sizes: unknown field; the fields are algo, size"
        ]
    );
}

#[test]
fn empty_hosts_are_dropped_and_counted() {
    for (hosts, kept, empty) in [(r#"[""]"#, 0, 0), (r#"["", "a", "b", ""]"#, 2, 2), (r#"["a"]"#, 1, 0)] {
        let json = format!(r#"{{"CN": "x", "hosts": {hosts}}}"#);
        let (request, counted) = CertRequest::parse_and_count("f", json.as_bytes()).unwrap();
        assert_eq!((request.hosts.len(), counted), (kept, empty), "{hosts}");
    }
}

#[test]
fn utf8_bom_and_utf16_files_are_accepted() {
    for bytes in weft_test_support::encodings::all("{\"CN\": \"上海\"}\r\n") {
        let request = CertRequest::parse("f", &bytes).unwrap();
        assert_eq!(request.subject, Subject::common_name("上海"));
    }
    let error = CertRequest::parse("f", b"{\"CN\":\n \"M\xfcnchen\"}").unwrap_err().to_string();
    assert_eq!(
        error,
        "f: line 2, column 4: not valid JSON: not UTF-8 text; save the file in the encoding UTF-8"
    );
}

#[test]
fn subject_uses_go_attribute_order_and_string_types() {
    let subject = Subject {
        country: Some("CN".into()),
        state: Some("上海".into()),
        organization: Some("a_b".into()),
        common_name: Some("etcd CA".into()),
        email: Some("ops@example.org".into()),
        ..Subject::default()
    };
    let name = subject.to_distinguished_name();
    let types: Vec<_> = name.iter().map(|(ty, _)| ty.clone()).collect();
    assert_eq!(
        types,
        [
            DnType::CountryName,
            DnType::StateOrProvinceName,
            DnType::OrganizationName,
            DnType::CommonName,
            DnType::CustomDnType(OID_EMAIL.to_vec()),
        ]
    );
    assert!(matches!(name.get(&DnType::CountryName), Some(DnValue::PrintableString(_))));
    assert!(matches!(name.get(&DnType::StateOrProvinceName), Some(DnValue::Utf8String(_))));
    assert!(
        matches!(name.get(&DnType::OrganizationName), Some(DnValue::Utf8String(_))),
        "an underscore must force a UTF8String"
    );
    assert!(matches!(name.get(&types[4]), Some(DnValue::Ia5String(_))));
}

proptest! {
    #[test]
    fn random_input_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let _ = CertRequest::parse("noise", &bytes);
    }

    #[test]
    fn any_text_as_a_name_is_kept_or_refused(cn in "\\PC{1,30}", host in "\\PC{0,30}") {
        let json = serde_json::json!({"CN": cn, "hosts": [host]}).to_string();
        if let Ok(request) = parse(&json) {
            prop_assert_eq!(request.subject.common_name, Some(cn));
        }
    }
}
