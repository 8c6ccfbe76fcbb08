//! The version check between `cli` and a host's agent. Each side sends its version, and refuses a peer that
//! is older than [`OLDEST_SUPPORTED`]. This module performs no I/O.

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

use crate::version::{self, OLDEST_SUPPORTED, Version};

/// The release of one side of a connection. The default stands for any release that is no longer supported.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    #[serde(default)]
    version: Option<Version>,
}

impl Peer {
    /// Describes this program.
    pub fn own() -> Self {
        Self { version: Some(version::own()) }
    }

    pub fn is_at_least(&self, release: &Version) -> bool {
        self.version.as_ref().is_some_and(|own| own >= release)
    }

    /// Fails if this peer is an agent that `cli` no longer works with.
    pub fn require_supported_agent(&self) -> Result<()> {
        ensure!(
            self.is_at_least(&OLDEST_SUPPORTED),
            version::unsupported_host(None, version::UPGRADE_WITH_CLI)
        );
        Ok(())
    }

    /// Fails if this peer is a `cli` that the agent no longer works with.
    pub fn require_supported_cli(&self) -> Result<()> {
        ensure!(
            self.is_at_least(&OLDEST_SUPPORTED),
            "this `cli` is older than {OLDEST_SUPPORTED}, and could damage the project: use the `cli` of {}, \
             which runs on the host",
            version::own()
        );
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use serde_json::{Value, from_value, json, to_value};

    use super::*;
    use crate::projects::{Facts, requests::Lock};

    fn agent(mut facts: Value) -> Peer {
        facts["hostname"] = "web1".into();
        facts["keys"] = json!([]);
        from_value::<Facts>(facts).unwrap().agent
    }

    fn caller(mut lock: Value) -> Peer {
        lock["project"] = "shop".into();
        from_value::<Lock>(lock).unwrap().caller
    }

    #[test]
    fn releases_without_a_version_are_refused_in_both_directions() {
        for fields in [json!({}), json!({"protocol": 2, "ingress_revision": 1})] {
            let error = agent(fields.clone()).require_supported_agent().unwrap_err().to_string();
            assert!(error.contains("Weft 0.8.0 (commit 2fdbb71b): run `cli cluster upgrade`"), "{error}");

            let error = caller(fields).require_supported_cli().unwrap_err().to_string();
            assert!(error.contains("older than 0.8.0"), "{error}");
        }
    }

    #[test]
    fn release_0_8_0_and_later_ones_are_supported() {
        for fields in [json!({"version": "0.8.0", "protocol": 2}), json!({"version": "0.10.0"})] {
            agent(fields.clone()).require_supported_agent().unwrap();
            caller(fields).require_supported_cli().unwrap();
        }
    }

    #[test]
    fn this_release_sends_its_version_in_both_directions() {
        let facts = to_value(Facts { agent: Peer::own(), ..Facts::default() }).unwrap();
        assert_eq!(facts["version"], env!("CARGO_PKG_VERSION"));

        let lock = Lock { project: "shop".parse().unwrap(), holder: String::new(), caller: Peer::own() };
        assert_eq!(to_value(lock).unwrap()["version"], facts["version"]);
    }
}
