//! The network config in the store, and the cures that change it. Pure.

use overlay::{
    api::{
        config::NetworkConfig,
        wire::{
            config_keys::may_hold_secret,
            mesh::turns::{SHORTEST_INTERVAL_S, wireguard_turn},
        },
    },
    types::{Family, Mtu},
};
use serde_json::{Map, Value, json};

use crate::common::output::MAX_TEXT;

/// Seconds between keepalives that hold a way through usual firewalls and NAT open.
const KEEPALIVE_S: u16 = 25;

const IPV4_MIN: u16 = 576;

pub(super) struct StoredConfig {
    pub(super) parsed: NetworkConfig,
    json: Map<String, Value>,
    /// The command that writes it, up to the value, if one does.
    write: Option<String>,
    may_hold_secret: bool,
}

impl StoredConfig {
    /// `None` if it is not valid.
    pub(super) fn new(text: &str, write: Option<String>) -> Option<Self> {
        let text = text.trim_start_matches('\u{feff}');
        let (parsed, json) = (NetworkConfig::parse(text).ok()?, serde_json::from_str(text).ok()?);
        Some(Self { parsed, json, write, may_hold_secret: may_hold_secret(text) })
    }

    /// What makes containers send packets that arrive, given the `longest` that do.
    pub(super) fn shorter_packets(&self, longest: &[(Family, u16)]) -> Option<String> {
        let backend = &self.parsed.backend;
        let outer = |(family, longest): &(Family, u16)| {
            u32::from(*longest) + u32::from(backend.below_mtu_option(*family).unwrap_or_default())
        };
        let (family, longest) = *longest.iter().min_by_key(|longest| outer(longest))?;
        // overlayd refuses an MTU below what IPv6 needs, and no network has one below what every IPv4 host takes.
        let least = if self.parsed.networks().any(|it| it.family() == Family::V6) {
            Mtu::IPV6_MIN.get()
        } else {
            IPV4_MIN
        };
        if longest < least {
            return Some(format!(
                "the network between the hosts drops containers' packets that are longer than {longest} bytes, and they need at least \
                 {least}; correct its MTU, or the rule that drops them"
            ));
        }
        let Some(overhead) = backend.below_mtu_option(family) else {
            return Some(format!(
                "the network between the hosts drops containers' packets that are longer than {longest} bytes; correct its MTU, or lower \
                 that of the hosts' interfaces, and then restart overlayd, the container runtime and the containers on every host"
            ));
        };
        Some(format!(
            "the network between the hosts drops packets that are longer than {longest} bytes and the tunnel's {overhead}; correct its \
             MTU, or restart overlayd, the container runtime and the containers on every host after you {}",
            // The config has the MTU of the underlay.
            self.set(&[("MTU", outer(&(family, longest)).into())])
        ))
    }

    /// What takes packets to hosts in other LANs.
    pub(super) fn tunnel(&self) -> String {
        format!(
            "to use a tunnel between LANs only, restart overlayd, the container runtime and the containers on every host after you {}",
            self.set(&[("Type", "vxlan".into()), ("DirectRouting", true.into())])
        )
    }

    /// What keeps WireGuard's way to a host open whose port is closed; `None` if keepalives cannot come more often.
    pub(super) fn keepalive(&self) -> Option<String> {
        let (what, seconds) = match self.parsed.backend.keepalive_turn() {
            None => ("keepalives hold", KEEPALIVE_S),
            turn if turn > wireguard_turn(SHORTEST_INTERVAL_S) => {
                ("more frequent keepalives may hold", SHORTEST_INTERVAL_S)
            }
            Some(_) => return None,
        };
        Some(format!(
            "where a port cannot be opened, {what} the way open: restart overlayd on every host after you {}",
            self.set(&[("PersistentKeepaliveInterval", seconds.into())])
        ))
    }

    /// How to set these keys of `Backend`: a command, unless that would show a secret, be too long, or be refused by overlayd.
    fn set(&self, options: &[(&str, Value)]) -> String {
        let mut config = self.json.clone();
        let backend = take(&mut config, "Backend").filter(Value::is_object);
        let mut backend = backend.unwrap_or_else(|| json!({"Type": "vxlan"}));
        if let Some(backend) = backend.as_object_mut() {
            for (key, value) in options {
                take(backend, key);
                backend.insert((*key).to_owned(), value.clone());
            }
        }
        config.insert("Backend".to_owned(), backend);
        let config = Value::Object(config).to_string();
        let is_valid = NetworkConfig::parse(&config).is_ok();
        let config = config.replace('\'', r"'\''");
        let Some(write) =
            self.write.as_ref().filter(|_| is_valid && config.len() <= MAX_TEXT && !self.may_hold_secret)
        else {
            let options = options.iter().map(|(key, value)| format!("Backend.{key} to {value}"));
            return format!("set {} in the network config", options.collect::<Vec<_>>().join(" and "));
        };
        format!("run: {write} '{config}'")
    }
}

/// Removes a key in any case of its letters, as it is read.
fn take(object: &mut Map<String, Value>, key: &str) -> Option<Value> {
    let found = object.keys().find(|found| found.eq_ignore_ascii_case(key))?.clone();
    object.remove(&found)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shorter(config: &str, longest: &[(Family, u16)]) -> String {
        let config = StoredConfig::new(config, Some("cli set /n/config".to_owned()));
        config.and_then(|config| config.shorter_packets(longest)).unwrap_or_default()
    }

    #[test]
    fn the_command_keeps_the_rest_of_the_config_and_shows_no_secret() {
        let cure = |config: &str| shorter(config, &[(Family::V4, 1350)]);
        let told = cure(
            "\u{feff}{\"Network\":\"10.5.0.0/16\",\"backend\":{\"Type\":\"vxlan\",\"VNI\":7,\"mtu\":1500}}",
        );
        let command =
            r#"cli set /n/config '{"Backend":{"MTU":1400,"Type":"vxlan","VNI":7},"Network":"10.5.0.0/16"}'"#;
        assert!(told.ends_with(command), "{told}");
        let told = cure(r#"{"Network":"10.5.0.0/16"}"#);
        assert!(told.contains(r#""MTU":1400,"Type":"vxlan"}"#), "{told}");
        let told = cure(r#"{"Network":"10.5.0.0/16","PKS":"It's secret"}"#);
        assert!(told.ends_with("in the network config") && !told.contains("secret"), "{told}");
        let told = cure(
            r#"{"Network":"10.5.0.0/16","Backend":{"Type":"wireguard","PSK":"AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE="}}"#,
        );
        assert!(told.ends_with("after you set Backend.MTU to 1430 in the network config"), "{told}");
        assert_eq!(cure("[]"), "");
        assert!(
            shorter(r#"{"Network":"10.5.0.0/16"}"#, &[(Family::V4, 52)])
                .ends_with("or the rule that drops them")
        );
    }

    #[test]
    fn the_command_for_shorter_packets_is_that_of_the_backend() {
        let cure = |backend: &str, longest: &[(Family, u16)]| {
            shorter(&format!(r#"{{"Network":"10.5.0.0/16","Backend":{{"Type":"{backend}"}}}}"#), longest)
        };
        assert!(cure("wireguard", &[(Family::V4, 1320)]).contains(r#""MTU":1400"#));
        assert!(cure("vxlan", &[(Family::V4, 1350), (Family::V6, 1320)]).contains(r#""MTU":1390"#));
        let without_option = cure("host-gw", &[(Family::V4, 1400)]);
        assert!(
            without_option.contains("lower that of the hosts' interfaces") && !without_option.contains("cli")
        );
    }
}
