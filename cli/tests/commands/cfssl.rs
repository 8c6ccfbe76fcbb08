//! Tests that `cfssl`, `cfssljson` and `cfssl-certinfo` command lines from common setup guides work with
//! `cli`, which is invoked through symlinks with those names.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use weft_test_support::programs::ours;

/// Creates a temporary directory with the symlinks and a CA in `ca.pem`.
fn cfssl_dir() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    for name in ["cfssl", "cfssljson", "cfssl-certinfo"] {
        symlink(ours("cli").unwrap(), dir.path().join(name)).unwrap();
    }
    fs::write(dir.path().join("ca-csr.json"), r#"{"CN": "Guide CA", "key": {"algo": "ecdsa"}}"#).unwrap();
    sh(dir.path(), "cfssl gencert -initca ca-csr.json | cfssljson -bare ca");
    dir
}

/// Runs a script; returns whether it succeeded, standard output and standard error.
fn try_sh(dir: &Path, script: &str) -> (bool, String, String) {
    let script = format!("set -e -o pipefail; PATH=$PWD:$PATH; {script}");
    let output = Command::new("bash").args(["-c", &script]).current_dir(dir).output().unwrap();
    let [out, err] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    (output.status.success(), out, err)
}

/// Runs a script that must succeed, and returns its standard output and standard error.
fn sh(dir: &Path, script: &str) -> (String, String) {
    let (success, out, err) = try_sh(dir, script);
    assert!(success, "{script}: {err}");
    (out, err)
}

#[test]
fn cfssljson_overwrites_existing_files() {
    let dir = cfssl_dir();
    let dir = dir.path();
    let before = fs::read(dir.join("ca-key.pem")).unwrap();
    sh(dir, "cfssl gencert -initca ca-csr.json | cfssljson -bare ca");
    assert_ne!(fs::read(dir.join("ca-key.pem")).unwrap(), before, "the files must be replaced");
    sh(dir, "cfssl gencert -initca ca-csr.json | cfssljson -bare -force ca");
}

#[test]
#[ignore = "needs openssl: tests/run"]
fn default_files_produce_a_valid_certificate() {
    let dir = cfssl_dir();
    let script = "cfssl print-defaults config > ca-config.json
        cfssl print-defaults csr > csr.json
        sed -i 's/www\\.example\\.net/10.0.0.1/; 0,/CN/{s/example\\.net/node1/}' csr.json
        cfssl gencert -ca=ca.pem -ca-key=ca-key.pem -config=ca-config.json -profile=client csr.json | \
            cfssljson -bare node1
        openssl verify -CAfile ca.pem node1.pem
        openssl x509 -in node1.pem -noout -subject -ext subjectAltName,extendedKeyUsage";
    let (out, _) = sh(dir.path(), script);
    for part in ["node1.pem: OK", "CN = node1", "IP Address:10.0.0.1", "TLS Web Client Authentication"] {
        assert!(out.contains(part), "{part}: {out}");
    }
}

#[test]
#[ignore = "needs openssl: tests/run"]
fn a_request_is_made_on_one_machine_and_signed_on_another() {
    let dir = cfssl_dir();
    let dir = dir.path();
    fs::write(dir.join("node.json"), r#"{"CN": "node1", "hosts": ["10.0.0.1"], "names": [{"O": "Ops"}]}"#)
        .unwrap();
    let sign = "cfssl sign -ca=file:ca.pem -ca-key=env:CA_KEY";
    sh(
        dir,
        &format!(
            "cfssl genkey node.json | cfssljson -bare node; export CA_KEY=$(cat ca-key.pem)
        {sign} node.csr | cfssljson -bare node; {sign} -hostname=node2,10.0.0.2 -csr node.csr | cfssljson \
            -bare other
        rm node.csr; cfssl gencsr -key node-key.pem node.json | cfssljson -bare again"
        ),
    );
    let (out, _) = sh(
        dir,
        "openssl verify -CAfile ca.pem node.pem other.pem; openssl req -in again.csr -verify -noout
        openssl x509 -in node.pem -noout -subject -ext subjectAltName; openssl x509 -in other.pem -noout \
            -ext subjectAltName
        [ \"$(openssl pkey -in node-key.pem -pubout)\" = \"$(openssl x509 -in node.pem -noout -pubkey)\" ]",
    );
    for part in [
        "node.pem: OK",
        "other.pem: OK",
        "O = Ops, CN = node1",
        "IP Address:10.0.0.1",
        "DNS:node2, IP Address:10.0.0.2",
    ] {
        assert!(out.contains(part), "{part}: {out}");
    }
    for (command, expected) in [
        (format!("{sign} again.csr"), "env:CA_KEY: the variable CA_KEY is not set"),
        (
            "cfssl sign -ca ca.pem -ca-key ca-key.pem node.json".to_owned(),
            "node.json: no signing request in it",
        ),
        (
            "cfssl sign -ca ca.pem -ca-key ca-key.pem node.pem".to_owned(),
            "gencsr -key KEY_FILE -cert node.pem",
        ),
        ("cfssl sign -ca ca.pem -ca-key ca-key.pem -crl here again.csr".to_owned(), "is not a URL"),
        ("cfssl gencsr -key node-key.pem -cert again.csr".to_owned(), "again.csr: no certificate in it"),
        ("cfssl selfsign node.json".to_owned(), "give the host name once"),
    ] {
        let (success, _, err) = try_sh(dir, &command);
        assert!(!success && err.contains(expected), "{command}: {err}");
    }
}

#[test]
#[ignore = "needs openssl: tests/run"]
fn a_certificate_is_renewed_with_its_key_and_can_get_other_names() {
    let dir = cfssl_dir();
    let dir = dir.path();
    let request = r#"{"CN": "node1", "hosts": ["10.0.0.1", "node1"], "names": [{"O": "Ops"}]}"#;
    fs::write(dir.join("node.json"), request).unwrap();
    fs::write(dir.join("subject.json"), r#"{"CN": "node2"}"#).unwrap();
    let signer = "-ca ca.pem -ca-key ca-key.pem";
    let show = |file: &str| {
        let script = format!("openssl x509 -in {file} -noout -subject -pubkey -ext subjectAltName");
        sh(dir, &script).0
    };

    let gencsr = "cfssl gencsr -key node-key.pem -cert node.pem";
    sh(dir, &format!("cfssl gencert {signer} node.json | cfssljson -bare node"));
    sh(dir, &format!("{gencsr} | cfssljson -bare new; cfssl sign {signer} new.csr | cfssljson -bare new"));
    assert_eq!(show("new.pem"), show("node.pem"));

    sh(dir, &format!("{gencsr} -hostname 10.0.0.2,node2 | cfssljson -bare other"));
    let options = "-crl http://ca.example.org/crl -tls-remote-ca unused.pem -csr other.csr subject.json";
    sh(dir, &format!("cfssl sign {signer} {options} | cfssljson -bare other"));
    assert_eq!(show("other.pem"), show("node.pem").replace("node1", "node2").replace("10.0.0.1", "10.0.0.2"));

    sh(dir, "cfssl gencsr -key ca-key.pem -cert ca.pem | cfssljson -bare cross");
    sh(dir, "cfssl selfsign -hostname test.example subject.json | cfssljson -bare test");
    for (script, expected) in [
        ("openssl x509 -in other.pem -noout -text", "URI:http://ca.example.org/crl"),
        ("openssl req -in cross.csr -noout -text", "CA:TRUE"),
        ("openssl x509 -in test.pem -noout -text", "DNS:test.example"),
    ] {
        let (printed, _) = sh(dir, script);
        assert!(printed.contains(expected), "{printed}");
    }
}

#[test]
#[ignore = "needs openssl: tests/run"]
fn a_certificate_needs_no_subject() {
    let dir = cfssl_dir();
    let dir = dir.path();
    let (out, _) = sh(
        dir,
        "echo '{}' | cfssl gencert -ca=ca.pem -ca-key=ca-key.pem -hostname=server.example,127.0.0.1 - | \
         cfssljson -bare server
        echo '{\"hosts\": [\"node.example\"]}' | cfssl genkey - | cfssljson -bare node
        cfssl sign -ca ca.pem -ca-key ca-key.pem node.csr | cfssljson -bare node
        openssl verify -CAfile ca.pem server.pem node.pem
        openssl x509 -in server.pem -noout -ext subjectAltName; openssl x509 -in node.pem -noout -ext \
            subjectAltName",
    );
    assert!(out.starts_with("server.pem: OK\nnode.pem: OK\n"), "{out}");
    assert_eq!(out.matches("X509v3 Subject Alternative Name: critical").count(), 2, "{out}");
    let (success, _, err) = try_sh(dir, "echo '{}' | cfssl gencert -initca -");
    assert!(!success && err.contains("standard input: CN: the subject is empty"), "{err}");
}

#[test]
#[ignore = "needs openssl: tests/run"]
fn openssl_csr_is_signed_and_a_ca_csr_requires_a_ca_profile() {
    let dir = cfssl_dir();
    let dir = dir.path();
    let req = "openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-384 -nodes -keyout k.pem -subj \
        '/C=DE/DC=example/CN=sub'";
    fs::write(
        dir.join("config.json"),
        r#"{"signing": {"profiles": {"ca": {"expiry": "24h", "usages": ["cert sign"], "ca_constraint": {"is_ca": true}}}}}"#,
    )
    .unwrap();
    sh(
        dir,
        &format!(
            "{req} -addext subjectAltName=DNS:sub.example,email:a@sub.example -out sub.csr 2>/dev/null
        {req} -addext basicConstraints=CA:TRUE -out subca.csr 2>/dev/null"
        ),
    );
    let sign = "cfssl sign -ca ca.pem -ca-key ca-key.pem";
    let (out, _) = sh(
        dir,
        &format!(
            "{sign} sub.csr | cfssljson -bare sub
        {sign} -config config.json -profile ca subca.csr | cfssljson -bare subca
        openssl verify -CAfile ca.pem sub.pem subca.pem
        openssl x509 -in sub.pem -noout -subject -ext subjectAltName; openssl x509 -in subca.pem -noout -ext \
            basicConstraints"
        ),
    );
    for part in [
        "sub.pem: OK",
        "subca.pem: OK",
        "C = DE, DC = example, CN = sub",
        "DNS:sub.example, email:a@sub.example",
        "CA:TRUE",
    ] {
        assert!(out.contains(part), "{part}: {out}");
    }
    let (success, _, err) = try_sh(dir, &format!("{sign} subca.csr"));
    assert!(
        !success && err.contains("subca.csr: the request is for a CA, but the profile does not allow that"),
        "{err}"
    );
}

#[test]
#[ignore = "needs openssl: tests/run"]
fn renewed_ca_still_verifies_existing_certificates() {
    let dir = cfssl_dir();
    let (out, _) = sh(
        dir.path(),
        "cfssl print-defaults csr | cfssl gencert -ca ca.pem -ca-key ca-key.pem - | cfssljson -bare leaf
        cfssl gencert -renewca -ca ca.pem -ca-key ca-key.pem | cfssljson -bare new
        ls new*; openssl verify -CAfile new.pem leaf.pem new.pem
        for cert in ca new; do openssl x509 -in $cert.pem -noout -subject_hash -ext \
            subjectKeyIdentifier,keyUsage,basicConstraints > $cert.txt; done
        cmp ca.txt new.txt; ! cmp ca.pem new.pem",
    );
    assert!(
        out.starts_with("new.pem\nleaf.pem: OK\nnew.pem: OK\n"),
        "only a certificate must be created: {out}"
    );
}

#[test]
#[ignore = "needs openssl: tests/run"]
fn certinfo_and_version_print_what_scripts_look_for() {
    let dir = cfssl_dir();
    let dir = dir.path();
    let (stdout, _) = sh(
        dir,
        "cfssl-certinfo -cert ca.pem; cfssl certinfo -cert - < ca.pem > again; cfssl-certinfo -cert ca.pem | \
         cmp - again",
    );
    let info: serde_json::Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!(info["subject"]["common_name"], "Guide CA");
    assert_eq!(info["subject"], info["issuer"]);
    assert_eq!(info["sigalg"], "ECDSAWithSHA256");
    assert_eq!(info["pem"], fs::read_to_string(dir.join("ca.pem")).unwrap());
    // Compare numerically, because openssl omits the leading zeros that one serial number in 256 has.
    let (serial, _) =
        sh(dir, "python3 -c \"print(0x$(openssl x509 -in ca.pem -noout -serial | cut -d= -f2))\"");
    assert_eq!(info["serial_number"], serial.trim_end());
    let (versions, _) = sh(dir, "cfssl version; cfssljson -version");
    assert_eq!(versions.matches("Version: ").count(), 2, "{versions}");
}

#[test]
#[ignore = "needs openssl: tests/run"]
fn harmless_input_is_accepted_with_a_warning() {
    let dir = cfssl_dir();
    let dir = dir.path();
    fs::write(dir.join("gap.json"), r#"{"CN": "x", "hosts": ["10.0.0.1", ""]}"#).unwrap();
    let sign = "cfssl gencert -ca ca.pem -ca-key ca-key.pem -config= -profile= -remote=";
    for (command, warning) in [
        (
            "cfssl print-defaults config > c.json; cfssl gencert -initca -config=c.json -profile=www \
             ca-csr.json"
                .to_owned(),
            "warning: -config and -profile have no effect on a new CA, only on certificates that it signs: \
             set its expiry in the \"ca\" section of its request\n",
        ),
        (
            "cfssl gencert -ca ca.pem -ca-key ca-key.pem -hostname a.example -profile=client ca-csr.json"
                .to_owned(),
            "warning: -profile has no effect without -config: the certificate is for servers and clients\n",
        ),
        (
            format!("{sign} gap.json"),
            "warning: gap.json: hosts: an empty host is ignored; is a variable not set?\n",
        ),
        (
            format!("{sign} -hostname=10.0.0.2, gap.json 2>&1 >/dev/null | tail -n 2 >&2"),
            "warning: -hostname: an empty host is ignored; is a variable not set?\n",
        ),
    ] {
        let stderr = sh(dir, &command).1;
        // cfssl logs this line for each certificate that it signs.
        let (before, serial) =
            stderr.split_once(" [INFO] signed certificate with serial number ").expect(&stderr);
        assert_eq!(&before[..before.len() - "2006/01/02 15:04:05".len()], warning, "{command}");
        assert!(serial.trim_end().parse::<f64>().is_ok(), "{stderr}");
    }
    let (out, err) = sh(
        dir,
        "cfssl selfsign test.example gap.json | cfssljson -bare test; openssl x509 -in test.pem -noout -ext \
         subjectAltName",
    );
    assert!(out.contains("DNS:test.example, IP Address:10.0.0.1"), "{out}");
    assert!(err.contains("warning: a self-signed certificate is only for tests"), "{err}");
}

/// This is how etcd generates the CRL for its own tests.
#[test]
#[ignore = "needs openssl: tests/run"]
fn gencrl_revokes_the_serial_number_that_gencert_has_logged() {
    let dir = cfssl_dir();
    let dir = dir.path();
    sh(
        dir,
        "for name in lost kept; do
            cfssl print-defaults csr | cfssl gencert -ca ca.pem -ca-key ca-key.pem - 2> $name.log | \
                cfssljson -bare $name
        done
        grep serial lost.log | awk '{ print $9 }' > serials
        printf '\\n 255\\r\\n255\\n' >> serials
        cfssl gencrl serials ca.pem ca-key.pem | base64 --decode | openssl crl -inform DER -out crl.pem",
    );
    let verify =
        |name| try_sh(dir, &format!("openssl verify -crl_check -CRLfile crl.pem -CAfile ca.pem {name}.pem"));
    assert!(verify("kept").0, "{:?}", verify("kept"));
    assert!(verify("lost").2.contains("certificate revoked"), "{:?}", verify("lost"));
    let (crl_text, _) = sh(dir, "openssl crl -in crl.pem -noout -text");
    assert_eq!(crl_text.matches("Serial Number: FF\n").count(), 1, "{crl_text}");

    for (argument, seconds) in [("", "604800\n"), ("0", "604800\n"), ("90", "90\n")] {
        let script = format!(
            "cfssl gencrl - ca.pem ca-key.pem {argument} < serials | base64 --decode > list
            at() {{ date +%s -d \"$(openssl crl -inform DER -in list -noout -$1 | cut -d= -f2)\"; }}
            echo $(($(at nextupdate) - $(at lastupdate)))"
        );
        assert_eq!(sh(dir, &script).0, seconds);
    }
}

#[test]
fn gencrl_reports_invalid_or_empty_input() {
    let dir = cfssl_dir();
    let dir = dir.path();
    for bad in ["4F2A", "-5", "1_0", &"9".repeat(49)] {
        let (success, out, err) =
            try_sh(dir, &format!("printf '1\\n{bad}\\n' | cfssl gencrl - ca.pem ca-key.pem"));
        assert!(!success && out.is_empty() && err.contains("line 2 is not a serial number"), "{bad}: {err}");
    }
    let (out, err) = sh(dir, "cfssl gencrl /dev/null ca.pem ca-key.pem");
    assert!(!out.is_empty() && err.contains("the list revokes nothing"), "{err}");
    assert!(try_sh(dir, "cfssl gencrl - - ca-key.pem < ca.pem").2.contains("only one of"));
}
