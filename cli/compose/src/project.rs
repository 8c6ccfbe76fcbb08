//! The network-related settings of a Compose project, from its files or from the output of `compose config`.
//! This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use cli_common::{json::items, output::name};
use overlay_api::containers::RESOLV_CONF;
use serde_json::Value;

pub(super) type Settings = BTreeMap<String, Value>;

#[derive(Debug, Default)]
pub(super) struct Project {
    /// The file format version. Compose v1 requires the same version in all files.
    pub version: Option<String>,
    pub services: BTreeMap<String, Service>,
    pub networks: BTreeMap<String, Network>,
}

#[derive(Debug, Default)]
pub(super) struct Service {
    pub mode: Option<String>,
    /// The networks that the service lists.
    pub attachments: BTreeMap<String, Attachment>,
    pub labels: Settings,
    /// The names of all settings that have a value.
    keys: BTreeSet<String>,
    pub has_own_resolv_conf: bool,
    pub dns_servers: Vec<String>,
    /// The settings `container_name` and `hostname`, as the user has written them.
    pub names: BTreeMap<&'static str, String>,
    /// The names that the service's own links define.
    pub link_aliases: BTreeSet<String>,
}

#[derive(Debug, Default)]
pub(super) struct Attachment {
    pub aliases: BTreeSet<Spelling>,
    /// All other settings.
    pub settings: Settings,
}

#[derive(Debug, Default, Clone)]
pub(super) struct Network {
    pub settings: Settings,
    /// The name by which other projects know the network, unless Compose derives it from the project's name.
    pub shared_name: Option<Spelling>,
}

/// A value that the override file may have to repeat.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Spelling {
    /// The value as the user has written it, with its variables.
    Written(String),
    /// Only the interpolated value is known, which may be secret or differ between hosts.
    Unknown,
}

impl Spelling {
    pub(super) fn text(&self) -> Option<&str> {
        if let Self::Written(text) = self { Some(text) } else { None }
    }
}

pub(super) fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        _ => None,
    }
}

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
        self.mode = scalar(&settings["network_mode"]).or(self.mode.take()).filter(|mode| !mode.is_empty());
        for (network, added) in entries(&settings["networks"]) {
            let attachment = self.attachments.entry(network).or_default();
            attachment.aliases.extend(items(&added["aliases"]).filter_map(scalar).map(Spelling::Written));
            attachment.settings.extend(entries(&added).into_iter().filter(|entry| entry.0 != "aliases"));
        }
        self.labels.extend(entries(&settings["labels"]));
        self.keys
            .extend(entries(settings).into_iter().filter(|entry| has_value(&entry.1)).map(|entry| entry.0));
        self.dns_servers.extend(items(&settings["dns"]).chain([&settings["dns"]]).filter_map(scalar));
        for key in ["container_name", "hostname"] {
            self.names.extend(scalar(&settings[key]).map(|name| (key, name)));
        }
        let links = items(&settings["links"]).chain(items(&settings["external_links"]));
        self.link_aliases
            .extend(links.filter_map(|link| Some(link.as_str()?.rsplit(':').next()?.to_owned())));
        let is_resolv_conf = |mount: &Value| match mount.as_str() {
            Some(short) => short.split(':').skip(1).any(|part| part == "/etc/resolv.conf"),
            None => mount["target"] == "/etc/resolv.conf",
        };
        let mut mounts = ["volumes", "configs", "secrets"].into_iter().flat_map(|key| items(&settings[key]));
        self.has_own_resolv_conf |=
            mounts.any(|mount| is_resolv_conf(mount) && !mount.to_string().contains(RESOLV_CONF));
    }

    pub(super) fn has(&self, setting: &str) -> bool {
        self.keys.contains(setting)
    }

    pub(super) fn networks(&self) -> Vec<&str> {
        if self.mode.is_some() || self.has("provider") {
            Vec::new()
        } else if self.attachments.is_empty() {
            vec!["default"]
        } else {
            self.attachments.keys().map(String::as_str).collect()
        }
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

    pub(super) fn value(&self, setting: &str) -> Option<String> {
        self.settings.get(setting).and_then(scalar)
    }

    pub(super) fn is_on(&self, setting: &str) -> bool {
        let is_true = |text: String| ["true", "yes", "y", "on"].contains(&text.to_ascii_lowercase().as_str());
        self.settings.get(setting).is_some_and(Value::is_object) || self.value(setting).is_some_and(is_true)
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

    pub(super) fn network(&self, key: &str) -> Network {
        self.networks.get(key).cloned().unwrap_or_default()
    }

    /// Returns the service whose network namespace the service `key` uses. That is `key` itself, unless it is
    /// a sidecar.
    pub(super) fn namespace_owner<'a>(&'a self, key: &'a str) -> &'a str {
        let next = |key: &&str| self.services.get(*key)?.mode.as_ref()?.strip_prefix("service:");
        std::iter::successors(Some(key), next).take(self.services.len()).last().unwrap_or(key)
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
            if service.mode.iter().chain(service.attachments.keys()).any(|name| name.contains('$')) {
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
            .flat_map(|service| service.attachments.values())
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
            service.names = written.services.get(key).map_or_default(|original| original.names.clone());
            for (network, Attachment { aliases, .. }) in &mut service.attachments {
                let original =
                    written.services.get(key).and_then(|original| original.attachments.get(network));
                let original = original.map_or_default(|attachment| attachment.aliases.clone());
                let is_same = original.iter().map(value).collect::<BTreeSet<_>>()
                    == aliases.iter().map(Spelling::text).collect();
                *aliases = if is_same { original } else { [Spelling::Unknown].into() };
            }
        }
    }
}
