//! Reads and rewrites a project as `compose config` prints it. This module performs no I/O.
//!
//! In memory, all strings are literal. In a file, Compose expects every `$` to be doubled.

mod versions;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result};
use cli_common::{json::fields, section::grouped};
use cli_compose::parse_documents;
use cli_protocol::projects::Resolved;
use serde_json::{Map, Value, json};

pub(crate) use self::versions::remove_marks;
use super::view::{self, MountKind, Spelling};

/// The settings that only decide when and where a service runs. A change of them does not change its
/// containers.
const PLANNING_KEYS: [&str; 7] =
    ["build", "depends_on", "develop", "profiles", "pull_policy", "scale", "links"];

/// Parses the output of `compose config`. Its JSON format would lack `x-hosts`.
pub(crate) fn parse(output: &str) -> Result<Value> {
    let document = parse_documents(output).ok().and_then(|mut documents| documents.pop());
    let document =
        document.filter(Value::is_object).context("the output of `compose config` is not valid")?;
    let mut document = map_strings(&document, &|text| text.replace("$$", "$"), true);

    versions::repair(&mut document);
    if output.starts_with(Resolved::COMPOSE_2) {
        versions::mark_omitted(&mut document);
    }
    Ok(document)
}

/// Returns the document as it must be written to a file, for any supported version of Compose.
pub(crate) fn escape(document: &Value) -> Value {
    let mut escaped = escape_for_resolver(document);
    versions::use_oldest_syntax(&mut escaped);
    escaped
}

/// Returns the document as it must be written for the Compose that has printed it.
pub(super) fn escape_for_resolver(document: &Value) -> Value {
    // Compose doubles the `$` in keys when it prints them, but does not interpolate keys.
    let mut escaped = map_strings(document, &|text| text.replace('$', "$$"), false);
    versions::restore_omitted(&mut escaped);
    escaped
}

fn map_strings(value: &Value, change: &dyn Fn(&str) -> String, includes_keys: bool) -> Value {
    match value {
        Value::String(text) => change(text).into(),
        Value::Array(items) => items.iter().map(|item| map_strings(item, change, includes_keys)).collect(),
        Value::Object(fields) => fields
            .iter()
            .map(|(key, value)| {
                let key = if includes_keys { change(key) } else { key.clone() };
                (key, map_strings(value, change, includes_keys))
            })
            .collect(),
        other => other.clone(),
    }
}

/// Replaces `links` with network aliases. A link leads to the containers of one host, under names that an
/// update changes.
pub(super) fn replace_links(document: &mut Value) -> Result<()> {
    let project = view::Project::read(document)?;
    let services = &mut document["services"];

    let mut aliases = Vec::new();
    for (name, service) in &project.services {
        if let Some(settings) = services[name].as_object_mut() {
            settings.remove("links");
        }

        for link in &service.links {
            let (target, alias) = link.split_once(':').unwrap_or((link, link));
            if alias != target {
                aliases.push((target, alias));
            }

            // Compose restarts a service together with the target of its link, which an alias does not need.
            if service.depends_on.contains_key(target) && !service.joined().contains(target) {
                services[name]["depends_on"][target]["restart"] = false.into();
            }
        }
    }

    for (target, added) in grouped::<_, _, Vec<&str>>(aliases) {
        for (network, attachment) in project.services.get(target).iter().flat_map(|target| &target.networks) {
            let own = attachment.aliases.iter().filter_map(Spelling::text);
            let all: BTreeSet<&str> = own.chain(added.iter().copied()).collect();
            services[target]["networks"][network]["aliases"] = json!(all);
        }
    }
    Ok(())
}

/// Removes the profiles, which have done their work once the project is resolved.
pub(super) fn remove_profiles(document: &mut Value) {
    let services = document["services"].as_object_mut().into_iter().flat_map(Map::values_mut);
    for settings in services.filter_map(Value::as_object_mut) {
        settings.remove("profiles");
    }

    // An optional dependency may be in a profile that is not enabled.
    let enabled: BTreeSet<String> = fields(&document["services"]).map(|(name, _)| name.clone()).collect();
    for service in document["services"].as_object_mut().into_iter().flat_map(Map::values_mut) {
        if let Some(dependencies) = service.get_mut("depends_on").and_then(Value::as_object_mut) {
            dependencies.retain(|name, _| enabled.contains(name));
        }
    }
}

/// Returns a project with only the service `name`, and what its containers need.
pub(crate) fn extract(document: &Value, project: &view::Project, name: &str) -> Value {
    let mut service = document["services"][name].as_object().cloned().unwrap_or_default();
    service.retain(|key, _| !PLANNING_KEYS.contains(&key.as_str()) && !key.starts_with("x-"));
    if let Some(deploy) = service.get_mut("deploy").and_then(Value::as_object_mut) {
        deploy.retain(|key, _| !["replicas", "update_config", "rollback_config"].contains(&key.as_str()));
        if deploy.is_empty() {
            service.remove("deploy");
        }
    }

    let settings = &project.services[name];
    let mut extracted = with_sections(document, name, settings);
    // Compose finds the containers of a joined service by their labels, but insists that the project has it.
    for joined in settings.joined() {
        extracted["services"][joined] = json!({"image": "scratch", "network_mode": "none"});
    }
    extracted["services"][name] = service.into();
    extracted
}

/// Returns a project with all settings of the service `name`, and with what it and its build use.
pub(super) fn everything_of(document: &Value, name: &str, settings: &view::Service) -> Value {
    let mut extracted = with_sections(document, name, settings);
    let grants = settings.build.iter().flat_map(|build| &build.secrets);
    copy_entries(document, &mut extracted, "secrets", grants.map(|grant| &grant.source));

    extracted["services"][name] = document["services"][name].clone();
    extracted
}

/// Returns a project that only builds the images of these services.
pub(super) fn extract_builds(document: &Value, builds: &BTreeMap<&str, &view::Build>) -> Value {
    let mut extracted = json!({"name": document["name"], "services": {}});
    for (name, build) in builds {
        let service = &document["services"][name];
        let mut built = json!({"build": service["build"], "network_mode": "none"});
        if let Some(platform) = service.get("platform") {
            built["platform"] = platform.clone();
        }

        extracted["services"][name] = built;
        copy_entries(document, &mut extracted, "secrets", build.secrets.iter().map(|grant| &grant.source));
    }
    extracted
}

pub(crate) fn set_image(document: &mut Value, name: &str, image: &str) {
    document["services"][name]["image"] = image.into();
}

/// Returns a project without services, but with the top-level entries that a service's containers use.
fn with_sections(document: &Value, name: &str, service: &view::Service) -> Value {
    let volumes = service.volumes.iter().filter(|mount| mount.kind == MountKind::Volume);
    let volumes = volumes.map(|mount| &mount.source).filter(|source| !source.is_empty());

    let mut extracted = json!({"name": document["name"], "services": {}});
    copy_entries(document, &mut extracted, "networks", service.networks.keys());
    copy_entries(document, &mut extracted, "volumes", volumes);
    copy_entries(document, &mut extracted, "secrets", service.secrets.iter().map(|grant| &grant.source));
    copy_entries(document, &mut extracted, "configs", service.configs.iter().map(|grant| &grant.source));

    if let Some(models) = document.get("models")
        && document["services"][name].get("models").is_some()
    {
        extracted["models"] = models.clone();
    }
    extracted
}

fn copy_entries<'a>(from: &Value, to: &mut Value, section: &str, keys: impl Iterator<Item = &'a String>) {
    for key in keys {
        to[section][key] = from[section][key].clone();
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn omitted_option_is_written_out_but_not_hashed() {
        for (header, creates) in [("", true), (Resolved::COMPOSE_2, false)] {
            let mut document = parse(&[header, "services: {web: {volumes: [{bind: {}}]}}"].concat()).unwrap();
            assert_eq!(
                escape(&document)["services"]["web"]["volumes"][0]["bind"]["create_host_path"],
                creates
            );

            remove_marks(&mut document);
            assert_eq!(document, json!({"services": {"web": {"volumes": [{"bind": {}}]}}}));
        }
    }

    #[test]
    fn dollar_signs_survive_a_round_trip() {
        let document = parse("services: {web: {environment: {A$$: 'b$$c$$$$'}}}").unwrap();
        assert_eq!(document["services"]["web"]["environment"], json!({"A$": "b$c$$"}));
        assert_eq!(escape(&document)["services"]["web"]["environment"], json!({"A$": "b$$c$$$$"}));
    }

    #[test]
    fn definition_has_no_secret_of_another_service_and_no_placement() {
        let document = json!({
            "name": "shop",
            "services": {
                "web": {
                    "x-hosts": ["web1"], "deploy": {"replicas": 2}, "depends_on": {"vpn": {}},
                    "network_mode": "service:vpn", "secrets": [{"source": "own"}],
                },
                "vpn": {"environment": {"KEY": "hunter2"}, "secrets": [{"source": "other"}]},
            },
            "secrets": {"own": {"file": "/a"}, "other": {"file": "/b"}},
        });
        let expected = json!({
            "name": "shop",
            "services": {
                "web": {"network_mode": "service:vpn", "secrets": [{"source": "own"}]},
                "vpn": {"image": "scratch", "network_mode": "none"},
            },
            "secrets": {"own": {"file": "/a"}},
        });
        assert_eq!(extract(&document, &view::Project::read(&document).unwrap(), "web"), expected);
    }

    #[test]
    fn link_becomes_an_alias_of_its_target() {
        let mut document = json!({"services": {
            "web": {"links": ["db:sql"], "depends_on": {"db": {"restart": true}}},
            "db": {"networks": {"default": null}},
        }});
        replace_links(&mut document).unwrap();
        assert_eq!(document["services"]["web"], json!({"depends_on": {"db": {"restart": false}}}));
        assert_eq!(document["services"]["db"]["networks"]["default"], json!({"aliases": ["sql"]}));
    }
}
