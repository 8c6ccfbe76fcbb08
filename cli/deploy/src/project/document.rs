//! Reads and rewrites a project as `compose config` prints it. This module performs no I/O.
//!
//! In memory, all strings are literal. In a file, Compose expects every `$` to be doubled.

mod versions;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result};
use cli_common::json::{fields, items};
use cli_compose::parse_documents;
use cli_protocol::projects::Resolved;
use serde_json::{Map, Value, json};

pub(crate) use self::versions::remove_marks;

/// The top-level sections that a service refers to by name.
const SECTIONS: [&str; 4] = ["networks", "volumes", "secrets", "configs"];
/// The settings that only decide when and where a service runs. A change of them does not change its containers.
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

/// Returns the services whose namespaces or volumes a service joins.
pub(crate) fn joined_services(service: &Value) -> BTreeSet<String> {
    let modes = ["network_mode", "ipc", "pid"].into_iter().filter_map(|key| service[key].as_str());
    let namespaces = modes.filter_map(|mode| mode.strip_prefix("service:"));

    let sources = items(&service["volumes_from"]).filter_map(Value::as_str);
    let volumes = sources
        .filter(|source| !source.starts_with("container:"))
        .filter_map(|source| source.split(':').next());
    namespaces.chain(volumes).map(str::to_owned).collect()
}

/// Replaces `links` with network aliases. A link leads to the containers of one host, under names that an update
/// changes.
pub(super) fn replace_links(document: &mut Value) {
    let Some(services) = document["services"].as_object_mut() else { return };

    let mut aliases = Vec::new();
    for service in services.values_mut() {
        let joined = joined_services(service);
        let links = service.as_object_mut().and_then(|settings| settings.remove("links")).unwrap_or_default();
        for link in items(&links).filter_map(Value::as_str) {
            let (target, alias) = link.split_once(':').unwrap_or((link, link));
            if alias != target {
                aliases.push((target.to_owned(), alias.to_owned()));
            }

            // Compose restarts a service together with the target of its link, which an alias does not need.
            let dependency = service.get_mut("depends_on").and_then(|all| all.get_mut(target));
            if let Some(dependency) = dependency.filter(|_| !joined.contains(target)) {
                dependency["restart"] = false.into();
            }
        }
    }

    for (target, alias) in aliases {
        let networks = services.get_mut(&target).and_then(|service| service.get_mut("networks"));
        for attachment in networks.and_then(Value::as_object_mut).into_iter().flat_map(Map::values_mut) {
            let mut all: BTreeSet<&str> = items(&attachment["aliases"]).filter_map(Value::as_str).collect();
            all.insert(&alias);
            attachment["aliases"] = json!(all);
        }
    }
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
pub(crate) fn extract(document: &Value, name: &str) -> Value {
    let mut service = document["services"][name].as_object().cloned().unwrap_or_default();
    service.retain(|key, _| !PLANNING_KEYS.contains(&key.as_str()) && !key.starts_with("x-"));
    if let Some(deploy) = service.get_mut("deploy").and_then(Value::as_object_mut) {
        deploy.retain(|key, _| !["replicas", "update_config", "rollback_config"].contains(&key.as_str()));
        if deploy.is_empty() {
            service.remove("deploy");
        }
    }
    let service = Value::Object(service);

    let mut extracted = with_sections(document, &service, &service);
    // Compose finds the containers of a joined service by their labels, but insists that the project has it.
    for joined in joined_services(&service) {
        extracted["services"][joined] = json!({"image": "scratch", "network_mode": "none"});
    }
    extracted["services"][name] = service;
    extracted
}

/// Returns a project that only builds the image of the service `name`.
pub(super) fn extract_build(document: &Value, name: &str) -> Value {
    let service = &document["services"][name];
    let mut built = json!({"build": service["build"], "network_mode": "none"});
    if let Some(platform) = service.get("platform") {
        built["platform"] = platform.clone();
    }

    let mut extracted = with_sections(document, &json!({}), &service["build"]);
    extracted["services"][name] = built;
    extracted
}

/// Returns a project without services, but with the networks and volumes of `service`, and with the secrets and
/// configs of `consumer`.
fn with_sections(document: &Value, service: &Value, consumer: &Value) -> Value {
    let source = |item: &Value| item["source"].as_str().or(item.as_str()).map(str::to_owned);
    let used: [Vec<String>; 4] = [
        fields(&service["networks"]).map(|(key, _)| key.clone()).collect(),
        items(&service["volumes"]).filter(|mount| mount["type"] == "volume").filter_map(source).collect(),
        items(&consumer["secrets"]).filter_map(source).collect(),
        items(&consumer["configs"]).filter_map(source).collect(),
    ];

    let mut extracted = json!({"name": document["name"], "services": {}});
    for (section, keys) in SECTIONS.into_iter().zip(used) {
        for key in keys {
            extracted[section][&key] = document[section][&key].clone();
        }
    }
    if let Some(models) = document.get("models").filter(|_| service.get("models").is_some()) {
        extracted["models"] = models.clone();
    }
    extracted
}

/// Returns the environment variables from which a project's secrets and configs take their contents.
pub(super) fn content_variables(document: &Value) -> BTreeSet<String> {
    let sources = fields(&document["secrets"]).chain(fields(&document["configs"]));
    sources.filter_map(|(_, source)| source["environment"].as_str()).map(str::to_owned).collect()
}

/// Returns those of `values` that [`content_variables`] names for this document.
pub(super) fn select_variables(
    document: &Value,
    values: &BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    let used = content_variables(document);
    values
        .iter()
        .filter(|(name, _)| used.contains(*name))
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect()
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
        assert_eq!(extract(&document, "web"), expected);
    }

    #[test]
    fn link_becomes_an_alias_of_its_target() {
        let mut document = json!({"services": {
            "web": {"links": ["db:sql"], "depends_on": {"db": {"restart": true}}},
            "db": {"networks": {"default": null}},
        }});
        replace_links(&mut document);
        assert_eq!(document["services"]["web"], json!({"depends_on": {"db": {"restart": false}}}));
        assert_eq!(document["services"]["db"]["networks"]["default"], json!({"aliases": ["sql"]}));
    }
}
