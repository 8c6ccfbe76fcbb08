//! Edits individual keys of the overlay's JSON network config, validates the result, and reports the impact:
//! ports to open, container restarts and loss of encryption. This module performs no I/O.

use anyhow::{Context as _, Result, bail, ensure};
use overlay_api::{
    config::network::NetworkConfig,
    services::{Registry, pool::Pool, ports},
    wire::config_keys::unknown_keys,
};
use overlay_types::{DatapathChoice, Encapsulation, Family, Subnet};
use serde_json::{Map, Value, json};

type Object = Map<String, Value>;

const BACKEND: &str = "Backend";
const HIDDEN: &str = "***";
/// The key that a running overlayd follows.
const LIVE_KEY: &str = "NonMasqueradeCIDRs";
/// The keys whose change leaves the containers' addresses and MTU as they are.
const KEYS_WITHOUT_CONTAINER_RESTART: [&str; 16] = [
    "EnableNFTables",
    "Isolate",
    LIVE_KEY,
    "PublishedPortsOnly",
    "Backend.Datapath",
    "Backend.DirectRouting",
    // This key is ignored, but `cli cluster up` of Weft 0.8.0 has stored it.
    "Backend.ExternalFastPath",
    "Backend.GBP",
    "Backend.Learning",
    "Backend.ListenPort",
    "Backend.ListenPortV6",
    "Backend.PersistentKeepaliveInterval",
    "Backend.Port",
    "Backend.PSK",
    "Backend.RouteTableID",
    "Backend.StrictDirectRouting",
];

/// A key such as `Backend.MTU` with its new value; `None` removes it.
#[derive(Debug, Clone)]
pub struct Setting(pub String, pub Option<Value>);

impl Setting {
    /// Parses `KEY=VALUE`. A value that is not valid JSON is treated as a string.
    pub fn parse(assignment: &str) -> Result<Self> {
        let (key, value) = assignment.split_once('=').context("write KEY=VALUE, such as Backend.MTU=1400")?;
        let value = serde_json::from_str(value).unwrap_or_else(|_| Value::from(value));
        ensure!(!value.is_object(), "set one key at a time, such as Backend.Type=vxlan");
        Ok(Self(key.to_owned(), Some(value)))
    }
}

/// A valid edited config, and the impact of applying it.
#[derive(Debug)]
pub struct Edited {
    pub text: String,
    /// One line for each changed key, with secrets redacted.
    pub changes: Vec<String>,
    pub ends_encryption: bool,
    /// The traffic that the hosts' firewalls must newly allow, such as `UDP port 4789`.
    pub to_open: Vec<String>,
    pub restarts_overlayd: bool,
    pub restarts_containers: bool,
}

/// Applies the settings to the config `text`. If `Backend.Type` changes, keys specific to the old backend are
/// removed, and the tunnel keeps its UDP port, which firewalls already allow.
///
/// # Errors
/// The result is not valid, or has a new key that overlayd would ignore.
pub fn edit(text: &str, settings: &[Setting]) -> Result<Edited> {
    let before = read(text)?;
    let old = NetworkConfig::parse(text).ok();
    let mut config = before.clone();
    let is_type = |setting: &&Setting| setting.0.eq_ignore_ascii_case("Backend.Type");
    settings.iter().filter(is_type).for_each(|setting| apply(&mut config, setting));
    if backend_type(&config) != backend_type(&before) {
        for (key, _) in flatten(&before) {
            if is_known(&key, &before) && !is_known(&key, &config) {
                apply(&mut config, &Setting(key, None));
            }
        }
        let port = old.as_ref().map(|old| old.backend.encapsulation(old.network.family()));
        let key = ["Backend.Port", "Backend.ListenPort"].into_iter().find(|key| is_known(key, &config));
        if let (Some(Encapsulation::Udp(port)), Some(key)) = (port, key) {
            apply(&mut config, &Setting(key.to_owned(), Some(port.into())));
        }
    }
    for setting @ Setting(key, value) in settings {
        let is_set = || flatten(&before).iter().any(|(set, _)| set.eq_ignore_ascii_case(key));
        ensure!(
            value.is_some() || is_set() || is_known(key, &config),
            "the network config has no key {key:?}"
        );
        apply(&mut config, setting);
    }
    let new_text = Value::Object(config.clone()).to_string();
    if let Some((key, _)) = flatten(&config)
        .into_iter()
        .find(|setting| !is_known(&setting.0, &config) && !flatten(&before).contains(setting))
    {
        let warnings =
            unknown_keys(&single_key_config(&key, &config)).into_iter().map(|unknown| unknown.to_string());
        bail!("{}", warnings.collect::<String>().replacen(" is ignored", " would be ignored", 1));
    }
    let edited = between(text, &new_text)?;
    // An existing fault in the config must not block other edits.
    if check_usable(text).is_ok() {
        check_usable(&new_text)?;
    }
    Ok(edited)
}

/// Rejects settings that parse, but that overlayd would ignore or would reject only when it creates its
/// device.
fn check_usable(text: &str) -> Result<()> {
    let config = NetworkConfig::parse(text)?;
    let mtu = value(text, "Backend.MTU").and_then(|mtu| mtu.as_u64()).filter(|mtu| *mtu > 0);
    for family in config.networks().map(Subnet::family) {
        // Containers need an MTU of at least 1280 for IPv6 and 576 for IPv4, and the tunnel adds its
        // overhead.
        let min_mtu = if family == Family::V6 { 1280 } else { 576 }
            + config.backend.mtu_option_overhead(family).unwrap_or(0);
        ensure!(
            mtu.is_none_or(|mtu| mtu >= min_mtu.into()),
            "{family} needs an MTU of {min_mtu} between the hosts: set a higher one"
        );
        if let Some(why) = config.backend.unsupported_reason(family) {
            bail!("{why}");
        }
    }
    for key in ["Backend.GBP", "Backend.Learning"] {
        ensure!(
            config.datapath != Some(DatapathChoice::Rust) || value(text, key) != Some(true.into()),
            "{key} needs the kernel's data path: also set Backend.Datapath=kernel"
        );
    }
    ensure!(
        value(text, "IPv6Network").is_none() || value(text, "EnableIPv6").is_some(),
        "IPv6Network has no effect alone: also set EnableIPv6=true"
    );
    Ok(())
}

/// Compares two configs, and returns the impact of changing from `text` to `new_text`.
///
/// # Errors
/// The new config is not valid.
pub fn between(text: &str, new_text: &str) -> Result<Edited> {
    let before = read(text)?;
    let old = NetworkConfig::parse(text).ok();
    let new = NetworkConfig::parse(new_text).context("the network config would be invalid")?;
    let changed = differences(&before, &read(new_text)?);
    let mut added = new.encapsulations();
    added.dedup();
    added
        .retain(|encapsulation| old.as_ref().is_none_or(|old| !old.encapsulations().contains(encapsulation)));
    let describe = |encapsulation| match encapsulation {
        Encapsulation::Udp(port) => format!("UDP port {port}"),
        Encapsulation::IpInIp => "IP protocol 4".to_owned(),
        Encapsulation::Direct => "packets with containers' addresses".to_owned(),
    };
    Ok(Edited {
        text: new_text.to_owned(),
        ends_encryption: backend_type(&before) == "wireguard" && !new.backend.is_encrypted(),
        to_open: added.into_iter().map(describe).collect(),
        restarts_overlayd: changed.iter().any(|(key, _)| !key.eq_ignore_ascii_case(LIVE_KEY)),
        restarts_containers: changed.iter().any(|(key, _)| {
            !KEYS_WITHOUT_CONTAINER_RESTART.iter().any(|exempt| exempt.eq_ignore_ascii_case(key))
        }),
        changes: changed.into_iter().map(|(key, change)| format!("{key}: {change}")).collect(),
    })
}

/// Checks that the `new` config leaves the services their addresses and ports. A conflict that the `old`
/// config has too must not block other edits.
///
/// # Errors
/// Hosts could lease a service's address, or the tunnel would use a published port.
pub fn check_services(registry: &Registry, old: Option<&NetworkConfig>, new: &NetworkConfig) -> Result<()> {
    let is_new =
        |has_conflict: &dyn Fn(&NetworkConfig) -> bool| has_conflict(new) && !old.is_some_and(has_conflict);
    for (name, service) in registry.assigned() {
        for address in &service.addresses {
            ensure!(
                !is_new(&|config| Pool::new(config, Vec::new()).conflict(*address).is_some()),
                "hosts could lease the subnet of {address}, the address of {name}: keep it outside the range \
                 from SubnetMin to SubnetMax, or run `cli service remove {name}` first"
            );
        }
        for port in service.published.iter().map(|mapping| mapping.host) {
            ensure!(
                !is_new(&|config| ports::reserved(config).iter().any(|reserved| reserved.0 == port)),
                "the tunnel would use port {port}, which {name} publishes: choose another port, or run \
                 `cli service add {name} --unpublish {port}` first"
            );
        }
    }
    Ok(())
}

/// Returns the value of a key such as `Backend.MTU`.
pub fn value(text: &str, key: &str) -> Option<Value> {
    flatten(&read(text).ok()?)
        .into_iter()
        .find(|(name, _)| name.eq_ignore_ascii_case(key))
        .map(|(_, value)| value)
}

/// Returns the config with its secrets redacted.
///
/// # Errors
/// `text` is not a JSON object.
pub fn redacted(text: &str) -> Result<Value> {
    let config = read(text)?;
    let mut redacted_config = config.clone();
    for (key, _) in flatten(&config).into_iter().filter(|(key, _)| is_secret(key, &config)) {
        apply(&mut redacted_config, &Setting(key, Some(HIDDEN.into())));
    }
    Ok(Value::Object(redacted_config))
}

fn read(text: &str) -> Result<Object> {
    serde_json::from_str(&weft_common::text::decode_lossy(text.as_bytes()))
        .ok()
        .context("the network config is not a JSON object: write a new one")
}

/// Returns whether a key's value must be redacted. This includes unknown keys, which may be a misspelt `PSK`.
fn is_secret(key: &str, config: &Object) -> bool {
    key.eq_ignore_ascii_case("Backend.PSK") || !is_known(key, config)
}

fn is_known(key: &str, config: &Object) -> bool {
    unknown_keys(&single_key_config(key, config)).is_empty()
}

/// Builds a minimal config with only `key` and the backend type of `config`.
fn single_key_config(key: &str, config: &Object) -> String {
    let mut minimal = Object::from_iter([(BACKEND.to_owned(), json!({"Type": backend_type(config)}))]);
    if !key.eq_ignore_ascii_case("Backend.Type") {
        apply(&mut minimal, &Setting(key.to_owned(), Some(0.into())));
    }
    Value::Object(minimal).to_string()
}

fn backend_type(config: &Object) -> String {
    let found = flatten(config).into_iter().find(|(key, _)| key.eq_ignore_ascii_case("Backend.Type"));
    found.and_then(|(_, kind)| Some(kind.as_str()?.to_lowercase())).unwrap_or_else(|| "vxlan".to_owned())
}

/// Flattens the config into pairs with dotted keys, such as `Backend.MTU`.
fn flatten(config: &Object) -> Vec<(String, Value)> {
    let flatten_entry = |(key, value): (&String, &Value)| match value.as_object() {
        Some(backend) if key.eq_ignore_ascii_case(BACKEND) => {
            backend.iter().map(|(key, value)| (format!("{BACKEND}.{key}"), value.clone())).collect()
        }
        _ => vec![(key.clone(), value.clone())],
    };
    config.iter().flat_map(flatten_entry).collect()
}

fn apply(config: &mut Object, Setting(key, value): &Setting) {
    match key.split_once('.').filter(|(outer, _)| outer.eq_ignore_ascii_case(BACKEND)) {
        None => set(config, key, value.clone()),
        Some((_, inner)) => {
            let found = config.iter().find(|(key, _)| key.eq_ignore_ascii_case(BACKEND));
            let mut backend = match found.and_then(|(_, backend)| backend.as_object()) {
                Some(backend) => backend.clone(),
                None if value.is_none() => return,
                None => Object::from_iter([("Type".to_owned(), "vxlan".into())]),
            };
            set(&mut backend, inner, value.clone());
            set(config, BACKEND, Some(backend.into()));
        }
    }
}

/// Sets or removes a key. Keys match case-insensitively, and an existing key keeps its spelling.
fn set(object: &mut Object, key: &str, value: Option<Value>) {
    let spelt = object
        .keys()
        .find(|existing| existing.eq_ignore_ascii_case(key))
        .map_or(key, String::as_str)
        .to_owned();
    object.retain(|existing, _| !existing.eq_ignore_ascii_case(key));
    object.extend(value.map(|value| (spelt, value)));
}

/// Returns the keys that differ, each with a description of the form `old -> new`.
fn differences(before: &Object, after: &Object) -> Vec<(String, String)> {
    let [old, new] = [before, after].map(|config| flatten(config).into_iter().collect::<Object>());
    let keys = new.keys().chain(old.keys().filter(|key| !new.contains_key(*key)));
    let change = |key: &String| {
        let [from, to] = [(&old, before), (&new, after)].map(|(values, config)| match values.get(key) {
            None => "not set".to_owned(),
            Some(_) if is_secret(key, config) => HIDDEN.to_owned(),
            Some(value) => value.to_string(),
        });
        (key.clone(), format!("{from} -> {to}"))
    };
    keys.filter(|key| old.get(*key) != new.get(*key)).map(change).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    const PSK: &str = "AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=";

    fn edited(backend: &str, assignments: &str) -> Result<Edited> {
        let settings: Vec<Setting> =
            assignments.split(' ').map(|word| Setting::parse(word).unwrap()).collect();
        edit(&format!("\u{feff}{{\"Network\":\"10.5.0.0/16\",\"backend\":{{{backend}}}}}"), &settings)
    }

    #[test]
    fn ipv6_leaves_the_encryption_on_and_names_its_port() {
        let new = edited(r#""Type":"wireguard""#, "EnableIPv6=true IPv6Network=fd00:17::/48").unwrap();
        assert!(NetworkConfig::parse(&new.text).unwrap().backend.is_encrypted() && !new.ends_encryption);
        assert!(new.to_open == ["UDP port 51821"] && new.restarts_containers, "{new:?}");
    }

    #[test]
    fn backend_change_keeps_the_port_and_drops_unsupported_keys() {
        let new = edited(r#""Type":"vxlan","GBP":true,"MTU":1400"#, "Backend.Type=wireguard").unwrap();
        let backend = serde_json::from_str::<Value>(&new.text).unwrap()["backend"].take();
        assert_eq!(backend, json!({"Type": "wireguard", "ListenPort": 8472, "MTU": 1400}));
        assert!(new.to_open.is_empty() && !new.ends_encryption);

        let back =
            edited(&format!(r#""Type":"wireguard","PSK":"{PSK}""#), "backend.type=vxlan Backend.Port=4789")
                .unwrap();
        assert!(back.ends_encryption && back.to_open == ["UDP port 4789"] && !back.text.contains(PSK));
        assert!(back.changes.contains(&"Backend.PSK: *** -> not set".to_owned()), "{back:?}");
    }

    #[test]
    fn keys_match_case_insensitively() {
        let new = edited(r#""Type":"vxlan","port":1"#, "Backend.Port=2").unwrap();
        assert!(new.changes == ["Backend.port: 1 -> 2"] && !new.restarts_containers, "{new:?}");
        assert!(edited(r#""Type":"vxlan""#, "Backend.Type=vxlan").unwrap().changes.is_empty());
    }

    #[test]
    fn invalid_values_and_ignored_keys_are_rejected() {
        for (assignments, expected) in [
            ("Network=nowhere", "would be invalid"),
            ("Backend.Type=wiregaurd", "would be invalid"),
            ("Backend.PSK=secret", "would be ignored"),
            ("MTU=1400", "would be ignored"),
        ] {
            let error = format!("{:#}", edited(r#""Type":"vxlan""#, assignments).unwrap_err());
            assert!(error.contains(expected) && !error.contains("secret"), "{assignments}: {error}");
        }
    }

    #[test]
    fn no_secret_is_shown() {
        let shown = redacted(&format!(
            r#"{{"Network":"10.5.0.0/16","PKS":"{PSK}","Backend":{{"Type":"wireguard","psk":"{PSK}"}}}}"#
        ));
        assert_eq!(
            shown.unwrap(),
            json!({"Network": "10.5.0.0/16", "PKS": "***", "Backend": {"Type": "wireguard", "psk": "***"}})
        );
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod usable_tests {
    use super::*;

    #[test]
    fn unusable_settings_are_rejected() {
        let config = r#"{"Network": "10.1.0.0/16", "Backend": {"Type": "vxlan", "Datapath": "rust"}}"#;
        for (assignments, expected) in [
            ("EnableIPv6=true IPv6Network=fd00::/48 Backend.MTU=1300", "IPv6 needs an MTU of 1350"),
            ("Backend.MTU=140", "IPv4 needs an MTU of 626"),
            ("Backend.GBP=true", "Datapath=kernel"),
            ("IPv6Network=fd00::/48", "EnableIPv6=true"),
        ] {
            let settings: Vec<Setting> =
                assignments.split(' ').map(|word| Setting::parse(word).unwrap()).collect();
            let error = edit(config, &settings).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
