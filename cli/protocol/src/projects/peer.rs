//! The version check between `cli` and a host's agent. Each side sends its version, and refuses a peer that
//! is older than [`OLDEST_SUPPORTED`]. This module performs no I/O.

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

use crate::version::{self, OLDEST_SUPPORTED, Version};

/// The release of one side of a connection. The default stands for any release that is no longer supported.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Fields", into = "Fields")]
pub struct Peer(Option<Version>);

/// The fields of a message that identify its sender. Release 0.7.0 neither sends nor reads `version`, and
/// takes a peer without the other fields for an older release.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Fields {
    version: Option<Version>,
    protocol: u32,
    ingress_revision: u32,
    can_probe: bool,
    can_schedule: bool,
    accepts_warnings: bool,
}

impl From<Fields> for Peer {
    fn from(fields: Fields) -> Self {
        // Release 0.7.0 is the first that sends this field, in both directions.
        if fields.version.is_none() && fields.ingress_revision > 0 {
            return Self(Some(Version::new(0, 7, 0)));
        }
        Self(fields.version)
    }
}

impl From<Peer> for Fields {
    fn from(Peer(version): Peer) -> Self {
        Self {
            version,
            protocol: 2,
            ingress_revision: 1,
            can_probe: true,
            can_schedule: true,
            accepts_warnings: true,
        }
    }
}

impl Peer {
    /// Describes this program.
    pub fn own() -> Self {
        Self(Some(version::own()))
    }

    pub fn is_at_least(&self, release: &Version) -> bool {
        self.0.as_ref().is_some_and(|own| own >= release)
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
    use crate::{
        projects::{Facts, requests::Lock},
        version::V0_8_0,
    };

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
    fn releases_before_0_7_0_are_refused_in_both_directions() {
        for fields in [json!({}), json!({"protocol": 2})] {
            let error = agent(fields.clone()).require_supported_agent().unwrap_err().to_string();
            assert!(error.contains("Weft 0.7.0 (commit c978b70d): run `cli cluster upgrade`"), "{error}");

            let error = caller(fields).require_supported_cli().unwrap_err().to_string();
            assert!(error.contains("older than 0.7.0"), "{error}");
        }
    }

    #[test]
    fn release_0_7_0_is_supported_but_lacks_later_features() {
        let released =
            agent(json!({"protocol": 2, "can_probe": true, "can_schedule": true, "ingress_revision": 1}));
        released.require_supported_agent().unwrap();
        assert!(!released.is_at_least(&V0_8_0));

        let lock = json!({"holder": "me", "protocol": 2, "accepts_warnings": true, "ingress_revision": 1});
        caller(lock).require_supported_cli().unwrap();
    }

    #[test]
    fn this_release_sends_its_version_and_the_fields_that_0_7_0_reads() {
        let facts = to_value(Facts { agent: Peer::own(), ..Facts::default() }).unwrap();
        assert_eq!([&facts["protocol"], &facts["ingress_revision"]], [2, 1]);
        assert_eq!([&facts["can_probe"], &facts["can_schedule"]], [true, true]);
        assert!(agent(facts).is_at_least(&V0_8_0));

        let lock = Lock { project: "shop".parse().unwrap(), holder: String::new(), caller: Peer::own() };
        let lock = to_value(lock).unwrap();
        assert_eq!([&lock["protocol"], &lock["ingress_revision"]], [2, 1]);
        assert_eq!(lock["accepts_warnings"], true);
        assert_eq!(caller(lock), Peer::own());
    }

    #[test]
    fn later_release_needs_to_send_only_its_version() {
        assert!(agent(json!({"version": "0.10.0"})).is_at_least(&V0_8_0));
    }
}
