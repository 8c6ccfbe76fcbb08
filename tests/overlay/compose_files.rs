//! Compares `cli network compose` with the real Compose: the override file must change only what it intends
//! to. These tests start no containers.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use overlay_api::containers::allow::{self, ClientSelector};
use overlay_api::containers::{ALLOW, Container, INTERNAL, NETWORKS};
use serde_json::{Value, json};
use tempfile::TempDir;
use weft_tests::command::{self, Output};
use weft_tests::{manual, prepared, programs};

const WRITE: &str = "cli network compose --isolate --write";

struct Project(TempDir);

impl Project {
    fn new(files: &[(&str, &str)]) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        fs::create_dir(directory.path().join("sub"))?;
        files.iter().try_for_each(|(name, text)| fs::write(directory.path().join(name), text))?;
        Ok(Self(directory))
    }

    /// Runs a script in the project's directory. After `PATH=$WEFT`, it finds `cli` but not Compose.
    fn run(&self, script: &str) -> Result<Output> {
        let weft = programs::directory()?;
        let path =
            format!("{}:{}/bin:/usr/bin:/bin", weft.display(), prepared::directory("compose")?.display());
        command::run(
            Command::new("sh").args(["-ec", script]).current_dir(&self.0).env("PATH", path).env("WEFT", weft),
        )
    }

    fn refuses(&self, script: &str, reason: &str) -> Result<()> {
        let output = self.run(script)?;
        ensure!(output.code == Some(1) && output.stderr.contains(reason), "no `{reason}` in {output}");
        Ok(())
    }

    fn read(&self, file: &str) -> Result<String> {
        Ok(fs::read_to_string(self.0.path().join(file))?)
    }

    fn resolve(&self, name: &str) -> Result<Value> {
        let output = self.run(&format!("docker-compose -p {name} --profile '*' config --format json"))?;
        Ok(serde_json::from_str(output.ok()?)?)
    }

    /// Runs `script`, checks that it preserves the project's meaning, and returns the project before and
    /// after.
    fn convert(&self, name: &str, script: &str) -> Result<[Value; 2]> {
        let before = self.resolve(name)?;
        self.run(script)?.ok()?;
        let after = self.resolve(name)?;
        let [old, new] = [&before, &after].map(meaning);
        ensure!(old == new, "the project has changed from\n{old}\nto\n{new}");
        ensure!(!self.read("compose.weft.yaml")?.contains("secret"), "the value of a variable has leaked");
        Ok([before, after])
    }
}

fn entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// Returns a resolved project without Weft's additions, and with the effects of its networks in their place.
fn meaning(project: &Value) -> Value {
    let mut meaning = project.clone();
    meaning["networks"].take();
    for (key, service) in entries(&project["services"]) {
        let networks = || entries(&service["networks"]);
        let is_internal = service["labels"][INTERNAL] == "true";
        let is_routed = networks().any(|network| project["networks"][network.0]["internal"] != true);
        let aliases: BTreeSet<_> =
            networks().flat_map(|network| items(&network.1["aliases"])).map(Value::as_str).collect();
        let is_own = |label: &str| !label.starts_with("weft.") && label != "traefik.docker.network";
        let without = |key, text| {
            items(&service[key]).filter(|item| !item.to_string().contains(text)).cloned().collect()
        };
        let effect = &mut meaning["services"][key];
        effect["networks"] = json!({"aliases": aliases, "has_egress": is_routed && !is_internal});
        effect["ports"] = json!(is_routed.then_some(&service["ports"]));
        effect["labels"] =
            json!(entries(&service["labels"]).filter(|label| is_own(label.0)).collect::<Vec<_>>());
        effect["volumes"] = without("volumes", "/etc/weft/");
        effect["external_links"] = without("external_links", "weft.internal:");
    }
    meaning
}

/// Generates a project whose services are spread over an included file, an override file and profiles.
fn random_project(seed: u64) -> Result<Project> {
    let mut state = seed;
    let mut one_in = |count: u64| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33).is_multiple_of(count)
    };
    let networks = json!({
        "default": {},
        "a": {"internal": one_in(2)},
        "b": {"internal": "${CLOSED}"},
        "c": {"name": "${SHARED}", "external": one_in(2)},
        "proxy": {"external": true},
        "foreign": {"external": {"name": "p0_default"}},
    });
    let mut main = json!({"name": "shop", "include": ["sub/more.yaml"], "networks": networks});
    let mut local =
        json!({"services": {"s0": {"environment": ["PASSWORD=${ALIAS}"], "volumes": ["./db:/db"]}}});
    for name in (0..6).map(|index| format!("s{index}")) {
        main["services"][&name] = json!({"image": "box", "ports": ["80"], "labels": ["price=$$5"]});
        for (network, _) in entries(&networks) {
            let file = if one_in(3) { &mut local } else { &mut main };
            let alias = if one_in(2) { "${ALIAS}" } else { network };
            if one_in(4) {
                file["services"][&name]["networks"][network] = json!({"aliases": [alias]});
            }
        }
    }
    main["services"]["debug"] = json!({"extends": "s1", "profiles": ["debug"], "hostname": "${ALIAS}"});
    main["services"]["sidecar"] = json!({"image": "box", "network_mode": "service:s2"});
    Project::new(&[
        ("compose.yaml", &main.to_string()),
        ("docker-compose.override.yml", &local.to_string()),
        ("sub/more.yaml", "services: {more: {image: box}}"),
        (".env", "CLOSED=true\nSHARED=secret-network\nALIAS=secret-alias"),
    ])
}

#[test]
fn services_may_connect_exactly_if_they_shared_a_network() -> Result<()> {
    let first_seed: u64 = std::env::var("WEFT_FAULT_SEED").map_or(Ok(1), |seed| seed.parse())?;
    let script =
        manual::block("docs/guides/compose.md#connecting-a-project", 0)?.with("docker compose up -d", "")?;
    let mut services = Vec::new();
    for index in 0..8 {
        let name = format!("p{index}");
        let [before, after] =
            random_project(first_seed.wrapping_add(index))?.convert(&name, &script.to_string())?;
        ensure!(entries(&after["networks"]).all(|network| network.1["name"] == "weft"), "{after}");
        ensure!(after["services"]["sidecar"] == before["services"]["sidecar"]);
        for (key, service) in entries(&before["services"]).filter(|service| service.0 != "sidecar") {
            let networks: BTreeSet<_> = entries(&service["networks"])
                .map(|network| before["networks"][network.0]["name"].to_string())
                .collect();
            let labels = &after["services"][key]["labels"];
            let container: Container = serde_json::from_value(json!({
                "id": key, "runtime": "docker", "compose": {"project": name, "service": key},
                "allow": labels[ALLOW], "member_of": labels[NETWORKS],
            }))?;
            services.push((container, networks));
        }
    }
    for (server, server_networks) in &services {
        let selectors = allow::parse(server.allow.as_ref().context("no label")?)?;
        for (client, client_networks) in &services {
            let is_allowed = selectors.iter().any(|(selector, _)| {
                let ClientSelector::Network(network) = selector else { return true };
                allow::full_network_name(network.clone(), server)
                    .is_some_and(|name| allow::networks(client).contains(&name))
            });
            ensure!(is_allowed != server_networks.is_disjoint(client_networks), "{client:?} to {server:?}");
        }
    }
    Ok(())
}

#[test]
fn running_the_command_again_loses_nothing() -> Result<()> {
    let project = random_project(1)?;
    project
        .run(&format!("mv .env real.env; ln -s real.env .env; chmod 640 .env; cd sub; {WRITE} .."))?
        .ok()?;
    let files = || anyhow::Ok([project.read("compose.weft.yaml")?, project.read("real.env")?]);
    let first = files()?;
    ensure!(
        first[1].ends_with("\nCOMPOSE_FILE=compose.yaml:docker-compose.override.yml:compose.weft.yaml\n")
    );
    ensure!(project.run("stat -c %a real.env")?.ok()?.trim() == "640");
    project.refuses("cli network compose --write", "generated with --isolate")?;
    project.refuses(&format!("COMPOSE_FILE=compose.yaml {WRITE}"), "unset it")?;
    for script in
        [WRITE, "cli network compose --isolate >compose.weft.yaml", &format!("rm *.weft.yaml; {WRITE}")]
    {
        project.run(script)?.ok()?;
        ensure!(files()? == first, "{script}");
    }
    project.refuses(
        &format!("echo COMPOSE_FILE=compose.yaml:compose.weft.yaml >>.env; {WRITE}"),
        "override.yml",
    )?;
    let output = project.run(&format!("{WRITE} --file compose.yaml"))?;
    ensure!(output.code == Some(0) && output.stderr.contains("override.yml was not read"), "{output}");
    project.refuses(&format!("echo 'services: {{}}' >compose.weft.yaml; {WRITE}"), "rename it")
}

#[test]
fn the_traefik_layout_is_converted_and_own_labels_are_kept() -> Result<()> {
    let text = "
services:
  web: {image: box, networks: [proxy, back], labels: [traefik.docker.network=proxy], links: ['cache:db']}
  db: {image: box, networks: [back], labels: {weft.allow: 'web.shop:5432'}}
  cache: {image: box, networks: [back]}
  agent: {image: box, network_mode: 'service:cache', labels: {weft.allow: monitor}}
networks: {proxy: {external: true}, back: {internal: true}}";
    for (options, proxy) in [("", "proxy"), ("--isolate", "weft"), ("--isolate --local proxy", "proxy")] {
        let project = Project::new(&[("compose.yaml", text)])?;
        let script = format!("cli network compose --write {options}");
        let [_, after] = project.convert("shop", &script)?;
        let [web, db, cache] = ["web", "db", "cache"].map(|key| &after["services"][key]);
        ensure!(
            after["networks"]["proxy"]["name"] == proxy && web["labels"]["traefik.docker.network"] == proxy
        );
        ensure!(entries(&web["networks"]).any(|network| after["networks"][network.0]["name"] == "weft"));
        ensure!(web["external_links"] == json!(["weft.internal:cache", "weft.internal:web"]), "{web}");
        ensure!(db["labels"][ALLOW] == "web.shop:5432" && cache["labels"][ALLOW].is_null(), "{after}");
        let with_compose = project.read("compose.weft.yaml")?;
        project.run(&format!("PATH=$WEFT; {script}"))?.ok()?;
        ensure!(project.read("compose.weft.yaml")? == with_compose);
    }
    Ok(())
}

#[test]
fn dns_settings_change_only_with_the_newer_options() -> Result<()> {
    let text = "services: {a: {image: box, dns: 192.0.2.1}, b: {image: box, dns: [127.0.0.1]}}";
    let project = Project::new(&[("compose.yaml", text)])?;
    ensure!(!project.run("cli network compose")?.ok()?.contains("services:"));
    for (option, has_links) in [("", true), ("--podman", false)] {
        let [before, after] = project.convert("shop", &format!("cli network compose --write {option}"))?;
        let service = &after["services"]["a"];
        ensure!(service["labels"]["weft.dns"] == "true" && service["external_links"].is_array() == has_links);
        ensure!(after["services"]["b"] == before["services"]["b"], "overlayd cannot reach a loopback server");
    }
    Ok(())
}

#[test]
fn the_docker_plugin_is_used_and_secrets_may_be_missing() -> Result<()> {
    let text = "services: {a: {image: box, env_file: absent, command: '${TOKEN:?}'}, b: {extends: a}}";
    let output = Project::new(&[("compose.yaml", text)])?.run(
        "mkdir cli-plugins; ln -s $(command -v docker-compose) cli-plugins
        DOCKER_CONFIG=$PWD PATH=$WEFT:/usr/local/bin:/usr/bin cli network compose --isolate",
    )?;
    ensure!(output.ok()?.contains("  b:") && output.stderr.contains("not verified"), "{output}");
    Ok(())
}

#[test]
fn what_only_compose_can_resolve_is_refused_without_it() -> Result<()> {
    for text in [
        "include: [sub/more.yaml]",
        "services: {b: {extends: {file: sub/more.yaml, service: more}}}",
        "services: {a: {networks: !override [default]}}",
        "services: {a: {networks: ['${NETWORK:-default}']}}",
        "networks: {front: {internal: '${PRIVATE:-false}'}}",
    ] {
        let project = Project::new(&[
            ("compose.yaml", "{services: {a: {image: box, networks: [front]}}, networks: {front: {}}}"),
            ("compose.override.yaml", text),
            ("sub/more.yaml", "services: {more: {image: box}}"),
        ])?;
        project.refuses("PATH=$WEFT; cli network compose", "install Docker Compose").context(text)?;
        let piped = project.run("docker-compose -p shop config | cli network compose --isolate --file -")?;
        project.convert("shop", WRITE).context(text)?;
        ensure!(piped.ok()?.contains("weft.allow: \"@_"), "{piped}");
    }
    Ok(())
}

#[test]
fn a_variable_of_an_included_project_is_neither_copied_nor_misread() -> Result<()> {
    let more = "{services: {a: {image: box}}, networks: {default: {name: '${SHARED:-other}'}}}";
    Project::new(&[
        ("compose.yaml", "include: [sub/more.yaml]"),
        ("sub/more.yaml", more),
        ("sub/.env", "SHARED=secret"),
    ])?
    .refuses(WRITE, "cannot repeat")
}
