//! Decides whether two images are the same. This module performs no I/O.
//!
//! Their IDs cannot, because Docker's two image stores compute them differently. Two images are the same if
//! they have the same layers and the same configuration, whatever their dates are.

use std::collections::BTreeMap;

use cli_common::json::fields;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::Image;
use crate::projects::hash;

/// The fields that do not reach a Linux container. The classic builder copies them from the container of a
/// step, and only the classic image store shows them. `ArgsEscaped` applies only to Windows.
const IGNORED: [&str; 13] = [
    "ArgsEscaped",
    "AttachStderr",
    "AttachStdin",
    "AttachStdout",
    "Domainname",
    "Hostname",
    "Image",
    "MacAddress",
    "NetworkDisabled",
    "OpenStdin",
    "StdinOnce",
    "StopTimeout",
    "Tty",
];

/// The configuration of an image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The hash of each setting, because the values may be secrets.
    hashes: BTreeMap<String, String>,
    /// The health check's start interval in nanoseconds, or `None` if this Docker does not know the setting.
    start_interval: Option<u64>,
}

impl Settings {
    /// Reads the output of `docker image inspect` for one image.
    pub(super) fn parse(inspected: &Value) -> Self {
        let mut config = without_unset(&inspected["Config"]);
        config.retain(|key, _| !IGNORED.contains(&key.as_str()));

        let mut check = without_unset(&inspected["Config"]["Healthcheck"]);
        let interval = check.remove("StartInterval").and_then(|interval| interval.as_u64());
        config.insert("Healthcheck".to_owned(), json!(check));
        config.retain(|_, value| !is_unset(value));

        // Version 1.44 of Docker's API has both added the start interval and removed `VirtualSize`.
        let knows_interval = inspected.get("VirtualSize").is_none();
        Self {
            hashes: config.into_iter().map(|(key, value)| (key, hash::of_json(&value))).collect(),
            start_interval: if knows_interval { interval.or(Some(0)) } else { interval },
        }
    }

    fn agrees(&self, other: &Self) -> bool {
        let intervals = self.start_interval.zip(other.start_interval);
        self.hashes == other.hashes && intervals.is_none_or(|(own, other)| own == other)
    }
}

impl Image {
    /// Returns whether a container would be the same with either image.
    pub fn is_same(&self, other: &Self) -> bool {
        self.layers == other.layers
            && self.architecture == other.architecture
            && self.settings.agrees(&other.settings)
    }

    /// Returns the hash that names this image in a new pinned tag.
    pub fn identity(&self) -> String {
        let settings = &self.settings;
        hash::of_json(&json!([self.layers, settings.hashes, settings.start_interval.unwrap_or(0)]))
    }
}

/// Depending on its version, Docker prints an unset field as null, as an empty value, or not at all.
fn is_unset(value: &Value) -> bool {
    [json!(null), json!(""), json!([]), json!({}), json!(false), json!(0)].contains(value)
}

fn without_unset(object: &Value) -> BTreeMap<String, Value> {
    let set = fields(object).filter(|(_, value)| !is_unset(value));
    set.map(|(key, value)| (key.clone(), value.clone())).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn inspected(config: &Value) -> Value {
        json!({
            "Id": "sha256:1", "Created": "2027-01-01T10:00:00.5Z", "Architecture": "amd64",
            "RootFS": {"Layers": ["sha256:a"]}, "Config": config,
        })
    }

    fn image(config: &Value) -> Image {
        Image::parse(&inspected(config)).unwrap()
    }

    #[test]
    fn every_setting_is_a_part_of_the_identity() {
        let images = [
            json!({}),
            json!({"Cmd": ["a"]}),
            json!({"StopSignal": "SIGINT"}),
            json!({"Volumes": {"/data": {}}}),
            json!({"ExposedPorts": {"80/tcp": {}}}),
            json!({"Shell": ["bash"]}),
            json!({"Healthcheck": {"Test": ["CMD", "true"]}}),
            json!({"Healthcheck": {"Test": ["CMD", "true"], "Retries": 1}}),
            json!({"Healthcheck": {"Test": ["CMD", "true"], "StartInterval": 1}}),
            json!({"OfAFutureDocker": true}),
        ]
        .map(|config| image(&config));

        for (index, one) in images.iter().enumerate() {
            for other in &images[..index] {
                assert!(!one.is_same(other), "{one:?} {other:?}");
                assert_ne!(one.identity(), other.identity());
            }
        }
    }

    #[test]
    fn image_store_and_date_are_no_part_of_the_identity() {
        let mut classic = inspected(&json!({
            "Hostname": "0123456789ab", "AttachStdin": false, "Tty": false, "Image": "sha256:0", "User": "",
            "Labels": null, "OnBuild": [], "Cmd": ["a"], "Healthcheck": {"Test": ["NONE"], "Retries": 0},
        }));
        classic["VirtualSize"] = 1.into();
        classic["Id"] = "sha256:2".into();
        classic["Created"] = "2027-01-02T10:00:00Z".into();
        let classic = Image::parse(&classic).unwrap();

        let containerd =
            image(&json!({"Cmd": ["a"], "ArgsEscaped": true, "Healthcheck": {"Test": ["NONE"]}}));
        assert!(classic.is_same(&containerd));
        assert_eq!(classic.identity(), containerd.identity());

        // Docker 20.10 does not show this setting.
        let check = json!({"Test": ["NONE"], "StartInterval": 1});
        assert!(classic.is_same(&image(&json!({"Cmd": ["a"], "Healthcheck": check}))));
    }
}
