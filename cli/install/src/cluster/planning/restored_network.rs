//! Chooses the network config that is in force after `cli cluster restore`. Restoring an older backup must not
//! undo later network changes, and above all must not end encryption or isolation. This module performs no I/O.

use std::fmt::Write as _;

use cli_common::network_config;
use overlay_api::config::network::NetworkConfig;
use serde::{Deserialize, Serialize};

use super::{change::NetworkOptions, layout::Layout};
use crate::cluster::protocol::files;

/// The network settings that replace those of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NetworkSettings {
    pub(crate) config: String,
    /// The rollback point of an unfinished change to `config`, as JSON.
    pub(crate) rollback_point: Option<String>,
}

impl NetworkSettings {
    /// Returns the settings in the store, if it has a quorum and a valid config.
    pub(super) fn from_store(layout: &Layout) -> Option<Self> {
        let config = layout.store.network.clone().filter(|config| NetworkConfig::parse(config).is_ok())?;
        Some(Self { config, rollback_point: layout.store.network_before.clone() })
    }

    /// Returns the settings that an interrupted restore has saved, or else the config that most hosts use. Any
    /// of them may be outdated, so the result has every protection that one of them has.
    pub(super) fn without_store(layout: &Layout, saved: Option<Self>) -> Option<Self> {
        let on_hosts = layout.targets.iter().filter_map(|target| target.machine.file(files::CONFIG_IN_USE));
        let on_hosts: Vec<&str> = on_hosts.filter(|config| NetworkConfig::parse(config).is_ok()).collect();
        let most_used =
            on_hosts.iter().max_by_key(|config| on_hosts.iter().filter(|other| other == config).count());
        let mut settings = saved.or(most_used.map(|config| Self::new(config)))?;
        for config in on_hosts {
            settings = settings.with_protection_of(config).unwrap_or_else(|| Self::new(config));
        }
        Some(settings)
    }

    /// Returns the settings to use with a backup whose network config is `backup`.
    ///
    /// The running settings stay if the backup is this cluster's and its subnet leases fit them. Otherwise the
    /// cluster was probably created just to receive the backup, and contributes only its protection.
    pub(crate) fn for_backup(self, backup: Option<&str>, is_own_backup: bool) -> Self {
        let range = |config| NetworkConfig::parse(config).ok().map(|config| config.network);
        let preferred = backup.filter(|backup| !is_own_backup || range(backup) != range(&self.config));
        preferred.and_then(|backup| Self::new(backup).with_protection_of(&self.config)).unwrap_or(self)
    }

    fn new(config: &str) -> Self {
        Self { config: config.to_owned(), rollback_point: None }
    }

    /// Enables encryption and isolation if the config `other` has them. Returns `None` if that does not result
    /// in a valid config.
    fn with_protection_of(self, other: &str) -> Option<Self> {
        let other = NetworkConfig::parse(other).ok()?;
        let protection = NetworkOptions {
            encrypt: other.backend.is_encrypted().then_some(true),
            isolate: other.is_isolated.then_some(true),
            ..NetworkOptions::default()
        };
        let edited = protection.applied_to(&self.config).ok()?;
        Some(if edited.changes.is_empty() { self } else { Self::new(&edited.text) })
    }
}

/// Returns the lines of the plan that compare the config after the restore (`chosen`) with the `running` one and
/// with the one in the `backup`. A config is `None` if it is unknown.
pub(crate) fn describe(running: Option<&str>, backup: Option<&str>, chosen: Option<&str>) -> String {
    let Some(chosen) = chosen else {
        return "  use the backup's network config, which may have neither encryption nor isolation\n"
            .to_owned();
    };
    let mut text = String::new();
    let changes_from = |config: Option<&str>| network_config::between(config?, chosen).ok();
    if let Some(edited) = changes_from(running) {
        for change in edited.changes {
            let _ = writeln!(text, "  network config: {change}");
        }
        if edited.ends_encryption {
            text += "  containers' packets are no longer encrypted\n";
        }
    }
    let is_isolated = |config| NetworkConfig::parse(config).is_ok_and(|config| config.is_isolated);
    if running.is_some_and(is_isolated) && !is_isolated(chosen) {
        text += "  containers without a weft.allow label are no longer isolated\n";
    }
    if let Some(edited) = changes_from(backup).filter(|edited| !edited.changes.is_empty()) {
        text += "  keep these network changes since the backup (--restore-network-config would undo them):\n";
        for change in edited.changes {
            let _ = writeln!(text, "    {change}");
        }
    }
    text
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    const ISOLATED: &str = r#"{"Network":"10.5.0.0/16","Isolate":true,"Backend":{"Type":"vxlan"}}"#;
    const ENCRYPTED: &str = r#"{"Network":"10.5.0.0/16","Backend":{"Type":"wireguard"}}"#;

    #[test]
    fn running_config_replaces_an_own_missing_or_invalid_one() {
        for (backup, is_own) in [(Some(ENCRYPTED), true), (None, false), (Some("{"), false)] {
            assert_eq!(NetworkSettings::new(ISOLATED).for_backup(backup, is_own).config, ISOLATED);
        }
    }

    #[test]
    fn backup_of_another_cluster_or_range_keeps_its_range_and_the_protection_of_both() {
        for [running, backup] in [[ISOLATED, ENCRYPTED], [ENCRYPTED, ISOLATED]] {
            for (range, is_own) in [("10.5.0.0/16", false), ("10.6.0.0/16", true)] {
                let backup = backup.replace("10.5.0.0/16", range);
                let chosen = NetworkSettings::new(running).for_backup(Some(&backup), is_own);
                let config = NetworkConfig::parse(&chosen.config).unwrap();
                assert!(config.is_isolated && config.backend.is_encrypted(), "{chosen:?}");
                assert_eq!(config.network.to_string(), range);
            }
        }
    }
}
