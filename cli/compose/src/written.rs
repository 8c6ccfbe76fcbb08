//! Reads the settings that affect the override file into the [view](super::view), from the output of
//! `compose config` or as the user has written them. This module performs no I/O.
//!
//! It accepts short forms and variables, and never fails because of a setting that it does not need.

use std::collections::{BTreeMap, BTreeSet};

use cli_common::{json::items, output::name};
use overlay_api::containers::RESOLV_CONF;
use serde_json::Value;

use super::view::{Attachment, Network, Project, Service, Settings, Spelling, scalar};

/// Reads a mapping, or its alternative form: a list of `KEY` or `KEY=VALUE`.
pub(super) fn entries(value: &Value) -> Settings {
    let pair = |item: String| match item.split_once('=') {
        Some((key, value)) => (key.to_owned(), value.into()),
        None => (item, Value::Null),
    };
    let listed = items(value).filter_map(scalar).map(pair);
    listed.chain(value.as_object().cloned().into_iter().flatten()).collect()
}

fn has_value(value: &Value) -> bool {
    scalar(value).is_some()
        || items(value).next().is_some()
        || value.as_object().is_some_and(|object| !object.is_empty())
}

impl Service {
    fn add(&mut self, settings: &Value) {
        self.network_mode =
            scalar(&settings["network_mode"]).or(self.network_mode.take()).filter(|mode| !mode.is_empty());
        for (network, added) in entries(&settings["networks"]) {
            let attachment = self.networks.entry(network).or_default();
            attachment.aliases.extend(items(&added["aliases"]).filter_map(scalar).map(Spelling::Written));
            attachment.settings.extend(entries(&added).into_iter().filter(|entry| entry.0 != "aliases"));
        }
        for (label, value) in entries(&settings["labels"]) {
            self.labels.insert(label, scalar(&value).unwrap_or_default());
        }
        self.container_name = scalar(&settings["container_name"]).or(self.container_name.take());
        self.hostname = scalar(&settings["hostname"]).or(self.hostname.take());
        self.links.extend(items(&settings["links"]).filter_map(scalar));
        self.external_links.extend(items(&settings["external_links"]).filter_map(scalar));
        self.dns.extend(items(&settings["dns"]).chain([&settings["dns"]]).filter_map(scalar));
        self.keys
            .extend(entries(settings).into_iter().filter(|entry| has_value(&entry.1)).map(|entry| entry.0));

        let is_resolv_conf = |mount: &Value| match mount.as_str() {
            Some(short) => short.split(':').skip(1).any(|part| part == "/etc/resolv.conf"),
            None => mount["target"] == "/etc/resolv.conf",
        };
        let mut mounts = ["volumes", "configs", "secrets"].into_iter().flat_map(|key| items(&settings[key]));
        self.has_own_resolv_conf |=
            mounts.any(|mount| is_resolv_conf(mount) && !mount.to_string().contains(RESOLV_CONF));
    }
}

impl Network {
    fn add(&mut self, key: &str, added: &Value, project: Option<&str>) {
        for (setting, value) in entries(added) {
            // Compose prints an empty `ipam` for every network.
            if setting == "ipam" && project.is_some() && !has_value(&value) {
                continue;
            }
            match (self.settings.entry(setting).or_default(), value) {
                (Value::Object(old), Value::Object(new)) => old.extend(new),
                (_, Value::Null) => {}
                (old, new) => *old = new,
            }
        }
        if let Some(legacy_name) = added["external"].get("name") {
            self.settings.insert("name".to_owned(), legacy_name.clone());
        }
        let name = self.value("name");
        let shared = if self.is_on("external") {
            name.or_else(|| Some(key.to_owned()))
        } else {
            name.filter(|name| project.is_none_or(|project| *name != format!("{project}_{key}")))
        };
        self.shared_name = shared.map(Spelling::Written);
    }
}

impl Project {
    /// Merges a document. `is_normalized` says that it may be Compose's output, which names every network.
    pub(super) fn add(&mut self, document: &Value, is_normalized: bool) {
        for (key, settings) in entries(&document["services"]) {
            self.services.entry(key).or_default().add(&settings);
        }
        let project = document["name"].as_str().filter(|_| is_normalized);
        for (key, settings) in entries(&document["networks"]) {
            self.networks.entry(key.clone()).or_default().add(&key, &settings, project);
        }
    }

    /// Describes a setting that affects the override file, and is known only after interpolation.
    pub(super) fn unresolved_setting(&self) -> Option<String> {
        for (key, network) in &self.networks {
            let mut values =
                ["internal", "external", "driver"].into_iter().filter_map(|key| network.value(key));
            if values.any(|value| value.contains('$')) {
                return Some(format!("the network {} depends on a variable", name(key)));
            }
        }
        self.services.iter().find_map(|(key, service)| {
            if service.network_mode.iter().chain(service.networks.keys()).any(|name| name.contains('$')) {
                return Some(format!("the networks of {} depend on a variable", name(key)));
            }
            (service.has("label_file") || service.labels.keys().any(|key| key.starts_with('$')))
                .then(|| format!("the labels of {} depend on a variable or another file", name(key)))
        })
    }

    /// Returns all values that the override file may have to repeat.
    pub(super) fn spellings(&self) -> Vec<&str> {
        let aliases = self
            .services
            .values()
            .flat_map(|service| service.networks.values())
            .flat_map(|attachment| &attachment.aliases);
        let names = self.networks.values().filter_map(|network| network.shared_name.as_ref());
        aliases.chain(names).filter_map(Spelling::text).collect()
    }

    /// Replaces the interpolated values of this project with their spellings in `written`. `values` has the
    /// value that each spelling would get in the override file. That can be another one, because an included
    /// project has its own variables.
    pub(super) fn restore_spellings(&mut self, written: &Self, values: &BTreeMap<&str, &str>) {
        let value = |spelling: &Spelling| values.get(spelling.text()?).copied();
        for (key, network) in &mut self.networks {
            let original = written.network(key);
            if let Some(name) = &mut network.shared_name {
                let spelling = original.shared_name.filter(|spelling| value(spelling) == name.text());
                let is_key = name.text() == Some(key) && !original.settings.contains_key("name");
                *name = spelling.unwrap_or(if is_key { name.clone() } else { Spelling::Unknown });
            }
            // Compose omits settings such as `internal: false`, which still conflict with `external`.
            for setting in original.settings.into_keys() {
                network.settings.entry(setting).or_default();
            }
        }
        for (key, service) in &mut self.services {
            let original = written.services.get(key).cloned().unwrap_or_default();
            service.container_name = original.container_name;
            service.hostname = original.hostname;
            for (network, Attachment { aliases, .. }) in &mut service.networks {
                let original = original.networks.get(network).map_or_default(|own| own.aliases.clone());
                let is_same = original.iter().map(value).collect::<BTreeSet<_>>()
                    == aliases.iter().map(Spelling::text).collect();
                *aliases = if is_same { original } else { [Spelling::Unknown].into() };
            }
        }
    }
}
