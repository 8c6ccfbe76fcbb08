//! Chooses the network config that is in force after `cli cluster restore`. Restoring an older backup must
//! not undo later network changes, and above all must not end encryption or isolation. This module performs
//! no I/O.

use std::fmt::Write as _;

use cli_common::network_config::{self, Setting};
use cli_protocol::cluster::files;
use overlay_api::config::network::NetworkConfig;
use serde::{Deserialize, Serialize};

use super::{
    change::{NetworkOptions, describe_differences},
    layout::Layout,
    network,
};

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

    /// Returns the settings of the running network: those that the store or an interrupted restore has
    /// `recorded`, or else the config that most hosts use.
    ///
    /// The recorded config may be outdated or overwritten, so the result also has every protection that a
    /// host has, unless the hosts differ because of an unfinished change.
    pub(super) fn running(layout: &Layout, recorded: Option<Self>) -> Option<Self> {
        let mut settings = recorded.or(most_used_config(layout).map(Self::new))?;
        if settings.rollback_point.is_none() {
            for config in configs_on_hosts(layout) {
                settings = settings.with_protection_of(config).unwrap_or_else(|| Self::new(config));
            }
        }
        Some(settings)
    }

    /// Returns the settings to use with a backup whose network config is `backup`.
    ///
    /// The running settings stay if the backup is this cluster's and has their address range. Otherwise the
    /// cluster was probably created just to receive the backup, and contributes only its protection.
    pub(crate) fn for_backup(self, backup: Option<&str>, is_own_backup: bool) -> Self {
        let range = |config| NetworkConfig::parse(config).ok().map(|config| config.network);
        let preferred = backup.filter(|backup| !is_own_backup || range(backup) != range(&self.config));
        preferred.and_then(|backup| Self::new(backup).with_protection_of(&self.config)).unwrap_or(self)
    }

    fn new(config: &str) -> Self {
        Self { config: config.to_owned(), rollback_point: None }
    }

    /// Adds encryption, a pre-shared key and isolation if the config `other` has them. Returns `None` if that
    /// does not result in a valid config.
    fn with_protection_of(self, other: &str) -> Option<Self> {
        const PSK: &str = "Backend.PSK";
        let psk = network_config::value(other, PSK);
        let other = NetworkConfig::parse(other).ok()?;
        let protection = NetworkOptions {
            encrypt: other.backend.is_encrypted().then_some(true),
            isolate: other.is_isolated.then_some(true),
            ..NetworkOptions::default()
        };
        let edited = protection.applied_to(&self.config).ok()?;
        if psk.is_some() && other.backend.is_encrypted() && network_config::value(&edited.text, PSK).is_none()
        {
            let with_psk = network_config::edit(&edited.text, &[Setting(PSK.to_owned(), psk)]).ok()?;
            return Some(Self::new(&with_psk.text));
        }
        Some(if edited.changes.is_empty() { self } else { Self::new(&edited.text) })
    }
}

/// Returns the valid configs of the running overlayd processes, or the configs that they last used if none
/// runs.
fn configs_on_hosts(layout: &Layout) -> Vec<&str> {
    let machines = || layout.targets.iter().map(|target| &target.machine);
    let mut configs: Vec<&str> = machines().filter_map(network::in_use).collect();
    if configs.is_empty() {
        configs.extend(machines().filter_map(|machine| machine.file(files::CONFIG_IN_USE)));
    }
    configs.retain(|config| NetworkConfig::parse(config).is_ok());
    configs
}

/// Returns the network config that most hosts use.
pub(crate) fn most_used_config(layout: &Layout) -> Option<&str> {
    let configs = configs_on_hosts(layout);
    configs.iter().copied().max_by_key(|config| configs.iter().filter(|other| *other == config).count())
}

/// Returns the lines of the plan that compare the config after the restore (`chosen`) with the `running` one
/// and with the one in the `backup`. A config is `None` if it is unknown.
pub(crate) fn describe(running: Option<&str>, backup: Option<&str>, chosen: Option<&str>) -> String {
    let Some(chosen) = chosen else {
        return "  use the backup's network config, which may have neither encryption nor isolation\n"
            .to_owned();
    };
    let mut text = running.map_or_default(|running| describe_differences(running, chosen));
    let since_backup = backup.and_then(|backup| network_config::between(backup, chosen).ok());
    if let Some(edited) = since_backup.filter(|edited| !edited.changes.is_empty()) {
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
    const ENCRYPTED: &str = r#"{"Network":"10.5.0.0/16","Backend":{"Type":"wireguard","PSK":"AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE="}}"#;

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
                assert!(network_config::value(&chosen.config, "Backend.PSK").is_some(), "{chosen:?}");
                assert_eq!(config.network.to_string(), range);
            }
        }
    }
}
