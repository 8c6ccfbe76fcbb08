//! Finds keys in a network config that have no effect, and suggests what was probably meant. flannel silently
//! ignores such keys, so a typo can leave a network unencrypted. Messages never include a value, because it
//! may be the `PSK`.

use std::fmt;

use serde_json::{Map, Value};

use super::gojson;

const TOP_LEVEL_KEYS: &[&str] = &[
    "Network",
    "SubnetLen",
    "SubnetMin",
    "SubnetMax",
    "IPv6Network",
    "IPv6SubnetLen",
    "IPv6SubnetMin",
    "IPv6SubnetMax",
    "EnableIPv4",
    "EnableIPv6",
    "EnableNFTables",
    "Isolate",
    "NonMasqueradeCIDRs",
    "PublishedPortsOnly",
    "Backend",
];

/// `ExternalFastPath` is ignored without a warning, because `cli cluster up` of Weft 0.8.0 has stored it.
const COMMON_BACKEND_KEYS: &[&str] = &["Type", "Datapath", "ExternalFastPath"];

/// The other keys of each backend. `Name`, `MacPrefix` and `DNSServerList` are for flanneld on Windows hosts
/// of the same network.
const BACKEND_KEYS: [(&str, &[&str]); 8] = [
    (
        "vxlan",
        &[
            "VNI",
            "Port",
            "MTU",
            "GBP",
            "Learning",
            "DirectRouting",
            "StrictDirectRouting",
            "Name",
            "MacPrefix",
        ],
    ),
    ("wireguard", &["ListenPort", "ListenPortV6", "PSK", "PersistentKeepaliveInterval", "MTU", "Mode"]),
    ("host-gw", &["Name", "DNSServerList"]),
    ("ipip", &["DirectRouting"]),
    ("udp", &["Port"]),
    ("alloc", &[]),
    ("aws-vpc", &["RouteTableID"]),
    ("gce", &[]),
];

/// Maps the key names of other programs or backends to our equivalents.
const SYNONYMS: [(&str, &str); 7] = [
    ("port", "ListenPort"),
    ("listenport", "Port"),
    ("presharedkey", "PSK"),
    ("persistentkeepalive", "PersistentKeepaliveInterval"),
    ("keepalive", "PersistentKeepaliveInterval"),
    ("backendtype", "Type"),
    ("flannelbackend", "Type"),
];

/// The maximum number of keys to report.
const MAX_REPORTED: usize = 8;
/// The longest key that is quoted in a message. A longer key is not a typo, and may be a misplaced secret.
const MAX_KEY_LEN: usize = 40;

/// An ignored key. Its `Display` output is a complete message with a hint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnknownKey {
    key: String,
    is_in_backend: bool,
    hint: Hint,
}

/// The likely explanation of an ignored key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Hint {
    Unknown,
    /// The key is a misspelling of this key at the same level.
    Misspelt(&'static str),
    /// The key is at the top level, but resembles this key of `Backend`.
    InBackend(&'static str),
    /// The key is in `Backend`, but resembles this top-level key.
    AtTopLevel(&'static str),
    /// The key belongs to this other backend type.
    OtherBackend(&'static str),
    /// The key looks like an attempt to enable encryption.
    Encryption,
    /// The key duplicates this key, with different capitalization.
    Duplicate(&'static str),
}

impl fmt::Display for UnknownKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.key.chars().count() {
            ..=MAX_KEY_LEN => write!(f, "the key {:?}", self.key)?,
            length => write!(f, "a key of {length} characters")?,
        }
        let place = if self.is_in_backend { "in Backend" } else { "at the top" };
        write!(f, " {place} of the network config is ignored: ")?;
        match self.hint {
            Hint::Unknown => write!(f, "overlayd knows no such key. Remove it"),
            Hint::Misspelt(key) => write!(f, "did you mean \"{key}\"?"),
            Hint::InBackend(key) => write!(f, "did you mean \"Backend\": {{\"{key}\": ...}}?"),
            Hint::AtTopLevel(key) => write!(f, "did you mean \"{key}\" beside Backend, not in it?"),
            Hint::OtherBackend(kind) => write!(f, "it applies only where Backend.Type is \"{kind}\""),
            Hint::Encryption => {
                write!(f, "packets are encrypted only where Backend.Type is \"wireguard\"")
            }
            Hint::Duplicate(key) => write!(f, "\"{key}\" is there twice. Remove one"),
        }
    }
}

/// Returns the ignored keys in the text of a network config. The config does not have to be valid.
pub fn unknown_keys(text: &str) -> Vec<UnknownKey> {
    let Ok(top) = gojson::object(text) else { return Vec::new() };
    let mut found = ignored(&top, TOP_LEVEL_KEYS, false, |key| {
        let backend_keys = BACKEND_KEYS.iter().flat_map(|(_, keys)| keys.iter()).chain(COMMON_BACKEND_KEYS);
        let backend_keys: Vec<&str> = backend_keys.copied().collect();
        let misspelling = closest(key, TOP_LEVEL_KEYS).map(Hint::Misspelt);
        misspelling.or_else(|| closest(key, &backend_keys).map(Hint::InBackend))
    });
    if let Some(Value::Object(backend)) = gojson::field(&top, "Backend") {
        let kind = gojson::field(backend, "Type").and_then(Value::as_str).unwrap_or_default();
        // If the backend type is unknown, accept the keys of all backends.
        let is_known = BACKEND_KEYS.iter().any(|(name, _)| name.eq_ignore_ascii_case(kind));
        let backends = BACKEND_KEYS.iter().filter(|(name, _)| !is_known || name.eq_ignore_ascii_case(kind));
        let known: Vec<&str> =
            backends.flat_map(|(_, keys)| keys.iter()).chain(COMMON_BACKEND_KEYS).copied().collect();
        found.extend(ignored(backend, &known, true, |key| {
            let other = BACKEND_KEYS.iter().find(|(_, keys)| closest(key, keys).is_some());
            (closest(key, &known).map(Hint::Misspelt))
                .or_else(|| closest(key, TOP_LEVEL_KEYS).map(Hint::AtTopLevel))
                .or_else(|| other.map(|(kind, _)| Hint::OtherBackend(kind)))
        }));
    }
    found.truncate(MAX_REPORTED);
    found
}

fn ignored(
    object: &Map<String, Value>,
    known: &[&'static str],
    is_in_backend: bool,
    guess: impl Fn(&str) -> Option<Hint>,
) -> Vec<UnknownKey> {
    let classify = |key: &String| {
        let hint = match known.iter().find(|name| name.eq_ignore_ascii_case(key)) {
            Some(name) => {
                // Determine which spelling takes effect, by the same rule as `gojson::field`.
                let first = object.keys().find(|other| other.eq_ignore_ascii_case(name));
                let is_effective = if object.contains_key(*name) { key == name } else { first == Some(key) };
                (!is_effective).then_some(Hint::Duplicate(name))?
            }
            None if key.len() > MAX_KEY_LEN => Hint::Unknown,
            None if ["encrypt", "wireguard"].iter().any(|word| normalize(key).contains(word)) => {
                Hint::Encryption
            }
            None => guess(key).unwrap_or(Hint::Unknown),
        };
        Some(UnknownKey { key: key.clone(), is_in_backend, hint })
    };
    object.keys().filter_map(classify).take(MAX_REPORTED).collect()
}

/// Converts `text` to lower case and removes everything but letters and digits.
fn normalize(text: &str) -> String {
    text.chars().filter(char::is_ascii_alphanumeric).map(|c| c.to_ascii_lowercase()).collect()
}

/// Returns the entry of `names` that `input` most likely stands for.
fn closest(input: &str, names: &[&'static str]) -> Option<&'static str> {
    let input = normalize(input);
    let best_match = names.iter().map(|name| (strsim::osa_distance(&input, &normalize(name)), *name));
    // Allow one edit per four characters, but at least one and at most three.
    let best_match = best_match.filter(|(distance, name)| *distance <= (name.len() / 4).clamp(1, 3)).min();
    let synonym = SYNONYMS.iter().find(|(word, name)| *word == input && names.contains(name));
    best_match.map(|(_, name)| name).or(synonym.map(|(_, name)| *name))
}

/// Returns the `Backend.Type` that an unknown type most likely stands for, such as `wireguard` for k3s's
/// `wireguard-native`.
pub(crate) fn likely_backend(input: &str) -> Option<&'static str> {
    let input = normalize(input.get(..MAX_KEY_LEN).unwrap_or(input));
    let kinds = BACKEND_KEYS.map(|(kind, _)| kind);
    let named = kinds.into_iter().find(|kind| input.contains(&normalize(kind)));
    named.or_else(|| closest(&input, &kinds)).or((input == "wg").then_some("wireguard"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::network::NetworkConfig;

    const PSK: &str = "c2VjcmV0c2VjcmV0c2VjcmV0c2VjcmV0c2VjcmV0c2U=";

    fn config(rest: &str) -> String {
        format!(r#"{{"Network":"10.3.0.0/16",{}}}"#, rest.replace("<PSK>", PSK))
    }

    fn messages(rest: &str) -> String {
        unknown_keys(&config(rest)).iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
    }

    #[test]
    fn typo_is_reported_with_a_suggestion() {
        assert_eq!(
            messages(r#""Backends":{"Type":"wireguard"}"#),
            r#"the key "Backends" at the top of the network config is ignored: did you mean "Backend"?"#
        );
        for (rest, expected) in [
            (r#""Type":"wireguard""#, r#""Backend": {"Type": ...}?"#),
            (r#""BackendType":"wireguard""#, r#""Backend": {"Type": ...}?"#),
            (r#""subnet_len":26"#, r#""SubnetLen"?"#),
            (r#""Encrypt":true"#, r#"only where Backend.Type is "wireguard""#),
            (
                r#""Backend":{"Tpye":"wireguard"}"#,
                r#"in Backend of the network config is ignored: did you mean "Type"?"#,
            ),
            (r#""Backend":{"Type":"wireguard","Port":1}"#, r#""ListenPort"?"#),
            (r#""Backend":{"Type":"wireguard","PresharedKey":"<PSK>"}"#, r#""PSK"?"#),
            (r#""Backend":{"Type":"vxlan","PSK":"<PSK>"}"#, r#"only where Backend.Type is "wireguard""#),
            (r#""Backend":{"Type":"vxlan","EnableIPv6":true}"#, "beside Backend, not in it?"),
            (r#""Backend":{"Type":"vxlan"},"backend":{"Type":"wireguard"}"#, "twice. Remove one"),
            (r#""a\u001b\nb":1"#, "no such key. Remove it"),
        ] {
            let message = messages(rest);
            assert!(message.ends_with(expected) && !message.contains(char::is_control), "{rest}: {message}");
        }
    }

    #[test]
    fn keys_are_case_insensitive() {
        assert_eq!(
            messages(r#""enableipv6":false,"backend":{"type":"WireGuard","psk":"<PSK>","mtu":1400}"#),
            ""
        );
    }

    #[test]
    fn unknown_backend_error_suggests_the_closest_type() {
        for (backend_type, expected) in [
            ("wireguard-native", r#"to "wireguard""#),
            ("wiregaurd", r#"to "wireguard""#),
            ("hostgw", r#"to "host-gw""#),
            ("tls", r#"to "vxlan", or to "wireguard" for encryption"#),
        ] {
            let parsed = NetworkConfig::parse(&config(&format!(r#""Backend":{{"Type":"{backend_type}"}}"#)));
            assert!(parsed.is_err_and(|error| error.to_string().ends_with(expected)), "{backend_type}");
        }
    }

    #[test]
    fn psk_never_appears_in_messages() {
        for rest in [
            r#""Backend":{"Type":"wireguard","PSK":"<PSK>"}"#,
            r#""Backend":{"Type":"wireguard","PSK":"<PSK> "}"#,
            r#""Backend":{"Type":"wireguard","PSK":["<PSK>"]}"#,
            r#""Backend":{"Type":"wireguard","Mode":{"PSK":"<PSK>"}}"#,
            r#""Backend":{"Type":"wireguard","PKS":"<PSK>"}"#,
            r#""Backend":{"Type":"wireguard","<PSK>":""}"#,
            r#""Backends":{"Type":"wireguard","PSK":"<PSK>"}"#,
            r#""Backend":{"Type":"wireguard","PSK":"<PSK>",}"#,
        ] {
            let output = match NetworkConfig::parse(&config(rest)) {
                Ok(parsed) => format!("{parsed:?}"),
                Err(error) => error.to_string(),
            } + &messages(rest);
            // "115, 101, 99" is how `Debug` would print the first bytes of the decoded key.
            assert!(!output.contains(&PSK[..8]) && !output.contains("115, 101, 99"), "{output}");
        }
    }
}
