//! Finds the overlay networks that this host serves, for the commands that have `--prefix`.

use std::collections::BTreeSet;
use std::sync::Once;

use super::ask::Found;
use crate::connect::{
    self, StoreArgs,
    own_cluster::{is_managed, own_prefix},
};
use crate::hosts::NETWORK_PREFIX;
use crate::output::print_stderr;
use crate::section::english_list;

/// The key prefixes of the overlayd processes on this host. One whose prefix is unknown has the default.
#[derive(Debug, Default)]
pub struct LocalNetworks {
    /// The prefixes of the daemons that use the command's store, or that do not respond.
    in_store: BTreeSet<String>,
    /// The prefixes of the daemons with other endpoints.
    elsewhere: BTreeSet<String>,
    /// The prefixes of the daemons in containers.
    in_containers: BTreeSet<String>,
}

impl LocalNetworks {
    /// Asks the daemons. `advertised` are the client URLs of the members of the store that `args` lead to.
    pub fn find(args: &StoreArgs, advertised: Vec<String>) -> Self {
        let mut urls = advertised;
        if let Ok(config) = connect::settings_from_environment(args) {
            urls.extend(config.endpoints);
        }
        Self { in_containers: super::prefixes_in_containers(), ..Self::new(super::overlayds(), &urls) }
    }

    fn new(daemons: &[Found], store_urls: &[String]) -> Self {
        let is_of_store = |endpoint: &String| {
            store_urls.iter().any(|url| url.trim_end_matches('/') == endpoint.trim_end_matches('/'))
        };

        let mut networks = Self::default();
        for daemon in daemons {
            let settings = daemon.settings.as_ref();
            let prefix = settings.and_then(|settings| settings.prefix.as_deref()).unwrap_or(NETWORK_PREFIX);
            if settings.is_none_or(|settings| settings.endpoints.iter().any(is_of_store)) {
                networks.in_store.insert(prefix.to_owned());
            } else {
                networks.elsewhere.insert(prefix.to_owned());
            }
        }
        networks
    }

    /// Returns whether an overlayd on this host uses the store, which must then have a network.
    pub fn is_store_used(&self) -> bool {
        !self.in_store.is_empty()
    }

    /// Returns the prefixes of the daemons with other endpoints, and of those in containers. They may still
    /// use the same store, for example through a proxy.
    pub fn other_prefixes(&self) -> impl Iterator<Item = &str> {
        self.elsewhere.union(&self.in_containers).map(String::as_str)
    }

    /// Returns the prefixes to try if the default one has no network. A daemon in a container is not trusted,
    /// so it must not draw a command away from a network that exists, or that this host is meant to use.
    pub fn fallback_prefixes(&self) -> Vec<&str> {
        if self.is_store_used() || is_managed() {
            return Vec::new();
        }
        self.in_containers.iter().map(String::as_str).filter(|prefix| *prefix != NETWORK_PREFIX).collect()
    }

    /// Returns the prefix for a command without `--prefix`, and tells the user if it is not the usual one.
    pub fn default_prefix(&self) -> &str {
        // `cli ping-mesh --watch` calls this in every round.
        static NOTE: Once = Once::new();

        // The cluster's own network is meant, even while only the overlayd of a second network runs.
        if is_managed() {
            return own_prefix();
        }
        let Some(prefix) = self.choose() else {
            let all = english_list(&self.in_store);
            NOTE.call_once(|| {
                print_stderr(format_args!("Warning: this host has several networks ({all}): pass --prefix"));
            });
            return NETWORK_PREFIX;
        };
        if prefix != NETWORK_PREFIX {
            NOTE.call_once(|| print_stderr(format_args!("network {prefix} (from this host's overlayd)")));
        }
        prefix
    }

    /// Returns `None` if the host has several networks, and none of them has the default prefix.
    fn choose(&self) -> Option<&str> {
        if self.in_store.is_empty() || self.in_store.contains(NETWORK_PREFIX) {
            return Some(NETWORK_PREFIX);
        }
        if self.in_store.len() > 1 {
            return None;
        }
        self.in_store.first().map(String::as_str)
    }
}

#[cfg(test)]
mod tests {
    use weft_common::local_settings::LocalSettings;

    use super::*;

    const STORE: &str = "http://10.0.0.1:2379";

    fn overlayd(endpoint: &str, prefix: Option<&str>) -> Found {
        let settings = LocalSettings {
            endpoints: vec!["http://10.0.0.9:2379".to_owned(), endpoint.to_owned()],
            prefix: prefix.map(str::to_owned),
            ..LocalSettings::default()
        };
        Found { pid: 7, is_root: true, settings: Some(settings) }
    }

    fn networks(daemons: &[Found]) -> LocalNetworks {
        LocalNetworks::new(daemons, &[format!("{STORE}/")])
    }

    #[test]
    fn the_only_network_is_chosen_and_otherwise_the_default_one() {
        let [blue, red, usual] =
            ["/blue", "/red", NETWORK_PREFIX].map(|prefix| overlayd(STORE, Some(prefix)));

        assert_eq!(networks(&[]).choose(), Some(NETWORK_PREFIX));
        assert_eq!(networks(&[blue.clone(), blue.clone()]).choose(), Some("/blue"));
        assert_eq!(networks(&[blue.clone(), usual]).choose(), Some(NETWORK_PREFIX));
        assert_eq!(networks(&[blue, red]).choose(), None);
    }

    #[test]
    fn the_daemon_of_another_store_does_not_choose_the_network() {
        let found = networks(&[overlayd("http://10.0.0.2:2379", Some("/blue"))]);

        assert_eq!(found.choose(), Some(NETWORK_PREFIX));
        assert!(!found.is_store_used());
        assert_eq!(found.other_prefixes().collect::<Vec<_>>(), ["/blue"]);
    }

    #[test]
    fn a_daemon_with_an_unknown_prefix_still_implies_a_network() {
        let silent = Found { pid: 7, is_root: true, settings: None };
        for daemon in [overlayd(STORE, None), silent] {
            let found = networks(&[daemon]);
            assert_eq!(found.choose(), Some(NETWORK_PREFIX));
            assert!(found.is_store_used());
        }
    }
}
