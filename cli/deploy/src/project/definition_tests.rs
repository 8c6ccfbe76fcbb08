//! Tests what the definitions and builds of a resolved project are made of.

use serde_json::{Value, json};

use super::{Existing, Project, Source, document, load, paths::Mirror};

/// The output of `compose config` for a project that refers to no local file.
const RESOLVED: &str = "
name: shop
services:
  web:
    build:
      context: https://example.com/app.git
      args: {A: b, C: null}
      secrets: [{source: token}]
    platform: linux/amd64
    pull_policy: build
    command: [echo, $$HOME]
    depends_on: {db: {condition: service_healthy, required: true}}
    deploy: {replicas: 2, update_config: {order: start-first}, resources: {limits: {memory: '1024'}}}
    external_links: ['weft.internal:db', 'other:alias']
    labels: {weft.allow: '@_default'}
    models: {model: null}
    networks: {default: {aliases: [www]}}
    secrets: [{source: key, target: /run/secrets/key}]
    configs: [{source: settings}]
    future: {key: [1]}
    x-domains: shop.example.com:80
    x-hosts: all
  db:
    image: postgres
    deploy: {replicas: 1}
    network_mode: service:web
    volumes:
      - {type: volume, source: data, target: /data, volume: {}}
      - {type: volume, target: /anonymous, volume: {}}
      - {type: bind, source: /var/log, target: /log, bind: {}}
networks: {default: {name: weft, external: true}, unused: {name: shop_unused}}
volumes: {data: {name: shop_data}}
secrets: {key: {name: shop_key, file: /key}, token: {name: shop_token, environment: TOKEN}}
configs: {settings: {name: shop_settings, content: text}}
models: {model: {model: ai/small}}
";

/// A change of one of these hashes would replace the replicas of everyone who upgrades.
#[test]
fn revisions_and_build_tags_are_those_of_release_0_7_0() {
    let source = Source::resolved("/shop".into(), document::parse(RESOLVED).unwrap(), &json!({}));
    let project = load(&source, &Existing::default()).unwrap();

    let revision = |name: &str| project.services[name].define(name, "pinned").0.to_string();
    assert_eq!(
        [revision("web"), revision("db"), project.services["web"].image.clone()],
        ["f25e9c18307c7a2a", "d895073280cdd854", "weft.invalid/build:shop.430e1fc9cf2b3808"]
    );
}

/// Loads services whose builds may use `$DIR`, a directory with this Dockerfile.
fn with_dockerfile(dockerfile: &str, services: &Value) -> Project {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("Dockerfile"), dockerfile).unwrap();

    let mirrored = Mirror::new(directory.path().into()).to_mirror(directory.path());
    let text = json!({"services": services}).to_string().replace("$DIR", &mirrored);
    let source = Source::resolved(directory.path().into(), serde_json::from_str(&text).unwrap(), &json!({}));
    load(&source, &Existing::default()).unwrap()
}

#[test]
fn build_has_unseen_inputs_unless_all_are_on_this_machine_or_images() {
    for (key, value, is_unseen) in [
        ("dockerfile", json!("Dockerfile"), false),
        ("additional_contexts", json!({"a": "$DIR", "b": "docker-image://box"}), false),
        ("context", json!("git@example.com:app.git"), true),
        ("context", json!("/on/the/host"), true),
        ("dockerfile", json!("/on/the/host"), true),
        ("dockerfile_inline", json!("FROM box\nADD https://example.com/a /a"), true),
        ("additional_contexts", json!({"a": "https://example.com/a.tar"}), true),
        ("additional_contexts", json!({"a": "oci-layout:///a"}), true),
        ("pull", json!(true), true),
        ("no_cache", json!(true), true),
        ("no_cache_filter", json!(["stage"]), true),
    ] {
        let mut build = json!({"context": "$DIR"});
        build[key] = value;
        let project = with_dockerfile("FROM box", &json!({"web": {"build": build}}));
        assert_eq!(project.services["web"].build.as_ref().unwrap().has_unseen_inputs, is_unseen, "{build}");
    }
}

#[test]
fn build_includes_the_service_that_it_uses_as_a_context() {
    let project = |base: &str, contexts: Value| {
        let services = json!({
            "base": {"build": {"context": "$DIR", "dockerfile_inline": base}},
            "web": {"build": {"context": "$DIR", "additional_contexts": contexts}},
        });
        with_dockerfile("FROM shop-base", &services).services.remove("web").unwrap()
    };

    let web = project("FROM box", json!({"shop-base": "service:base"}));
    assert_ne!(web.image, project("FROM other", json!({"shop-base": "service:base"})).image);
    assert!(web.notes.is_empty());

    let build = web.build.unwrap();
    assert_eq!(Vec::from_iter(build.base_images), ["box"]);
    let base = &build.definition.document["services"]["base"];
    assert!(build.uploads.contains_key(base["build"]["context"].as_str().unwrap()));

    let notes = project("FROM box", json!({})).notes;
    assert!(notes.first().unwrap().contains("not on the build of base"), "{notes:?}");
}
