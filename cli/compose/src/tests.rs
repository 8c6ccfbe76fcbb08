//! Unit tests of the conversion and of `.env` editing. `tests/overlay/compose_files.rs` compares the command
//! with the real Compose.

use std::fs;

use anyhow::Result;
use weft_test_support::encodings;

use super::view::Project;
use super::{Files, Options, convert, dotenv, yaml};

fn render(text: &str) -> Result<(String, Vec<String>)> {
    let mut project = Project::default();
    for document in yaml::documents(text)? {
        project.add(&document, false);
    }
    convert::render(&project, &Options::default())
}

#[test]
fn files_have_the_same_text_in_every_encoding() {
    let directory = tempfile::tempdir().unwrap();
    let text = "services: {web: {user: é}}\r\n";
    let env_files = encodings::all("COMPOSE_FILE=é.yaml\r\n");
    for (env_file, compose_file) in env_files.into_iter().zip(encodings::all(text)) {
        fs::write(directory.path().join(".env"), env_file).unwrap();
        fs::write(directory.path().join("é.yaml"), compose_file).unwrap();
        assert_eq!(Files::discover(directory.path()).unwrap().all[0].text, text);
    }

    fs::write(directory.path().join("é.yaml"), b"user: caf\xe9").unwrap();
    let error = format!("{:#}", Files::discover(directory.path()).err().unwrap());
    assert!(error.contains("é.yaml: line 1, column 10: not UTF-8"), "{error}");
}

#[test]
fn only_tags_that_may_affect_networks_need_compose() {
    for (text, needs_compose) in [
        ("services: {a: {ports: !reset [], image: !override b, user: !!str c}}", false),
        ("services: {a: {networks: !override [default]}}", true),
        ("services: {a: {user: ports, !override dns: []}}", true),
        ("services: {ports: !reset null}", true),
    ] {
        assert_eq!(yaml::documents(text).is_err(), needs_compose, "{text}");
    }
}

#[test]
fn only_the_effective_value_in_an_env_file_is_read_and_replaced() {
    for (before, value, after) in [
        ("", None, "F=new\n"),
        ("A=it's\r\n#F=a", None, "A=it's\r\n#F=a\r\nF=new\r\n"),
        ("F=a:b # why\n", Some("a:b"), "F=new # why\n"),
        ("F=a\nBARE\nexport F = 'b c'\r\nFF=d", Some("b c"), "F=a\nBARE\nexport F = new\r\nFF=d"),
        ("E=\nF: a\nKEY=\"x\\\"\nF=b\n\"\n", Some("a"), "E=\nF: new\nKEY=\"x\\\"\nF=b\n\"\n"),
    ] {
        assert_eq!(dotenv::get(before, "F").unwrap().as_deref(), value, "{before}");
        assert_eq!(dotenv::set(before, "F", "new").unwrap(), after);
    }
    for text in ["F=${STAGE}.yaml", "A='open\nF=a"] {
        assert!(dotenv::get(text, "F").is_err(), "{text}");
    }
}

#[test]
fn bridge_networks_are_mapped_but_internal_and_host_networks_are_not() {
    let (text, notes) = render(
        "
x-app: &app {networks: [front]}
services:
  web: {<<: *app, image: nginx}
  'no': {networks: {front: {aliases: [a]}, back: {aliases: [b]}}}
  cron: {dns: [192.0.2.1]}
  agent: {network_mode: host}
  vault: {networks: [secret]}
networks: {front: , back: {driver: bridge}, secret: {internal: true}, unused: {}}",
    )
    .unwrap();
    let expected = r#"services:
  "no":
    volumes: ["/etc/weft/resolv.conf:/etc/resolv.conf:ro"]
    networks:
      back: {aliases: [a, b]}
      front: {aliases: [a, b]}
  web:
    volumes: ["/etc/weft/resolv.conf:/etc/resolv.conf:ro"]
networks:
  back: !override {name: weft, external: true}
  default: {name: weft, external: true}
  front: {name: weft, external: true}
"#;
    assert_eq!(text.split_once('\n').unwrap().1, expected);
    let subjects: Vec<&str> = notes.iter().map(|note| note.split(' ').next().unwrap()).collect();
    assert_eq!(subjects, ["agent", "cron", "vault", "the", "other"]);
}

#[test]
fn short_forms_and_variables_are_accepted_in_every_key() {
    let (text, notes) = render(
        "
services:
  web:
    build: .
    scale: ${COUNT}
    depends_on: [db]
    tmpfs: /run
    hostname: 7
    labels: {a: 1, b: null}
    ports: [80, '${PORT}:80', {target: '${PORT}', published: 80}]
    volumes: [/data, {type: bind, source: ., target: /src, read_only: '${LOCKED}'}]
    secrets: [key]
    dns_search: example.com
    network_mode: host
  db: {volumes: ['${FILE:-/etc/other.conf}:/etc/resolv.conf:ro'], deploy: 5}
volumes: [invalid]
---
services: {web: {network_mode: '', dns_search: []}}",
    )
    .unwrap();

    assert!(text.contains("services:\n  web:\n    volumes:"), "{text}");
    assert!(notes[0].starts_with("db has DNS settings of its own"), "{notes:?}");
    assert_eq!(notes[1], "web uses the host's DNS settings instead of its dns_search");
}

#[test]
fn unconvertible_projects_are_rejected_with_a_fix() {
    for (text, expected) in [
        ("services: [", "valid YAML"),
        ("", "no services"),
        ("services: {a: {networks: {default: {ipv4_address: 10.0.0.2}}}}", "fixed address"),
        (
            "{services: {a: {}}, networks: {default: {driver_opts: \
             {com.docker.network.bridge.host_binding_ipv4: 127.0.0.1}}}}",
            "cannot keep",
        ),
        ("services: {a: {network_mode: host}}", "no service can join"),
    ] {
        let error = render(text).unwrap_err().to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
}
