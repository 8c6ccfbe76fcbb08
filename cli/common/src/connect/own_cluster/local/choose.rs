//! Chooses among the daemons of one kind on this host. This module performs no I/O.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};

use weft_common::local_settings::LocalSettings;

use super::ask::Found;
use crate::section::english_list;

/// Why a command cannot know which store is meant.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Undecided {
    #[error("the daemons on this host use different stores ({0})")]
    SeveralStores(String),
    #[error("the daemon with the process ID {0} does not say which store it uses")]
    Silent(i32),
}

/// Returns whether a listener receives the connections to `cli`'s default endpoint.
pub(super) fn is_default(listener: &SocketAddr) -> bool {
    listener.port() == 2379 && (listener.ip() == Ipv4Addr::LOCALHOST || listener.ip().is_unspecified())
}

/// Returns the member that listens on `cli`'s default endpoint.
pub(super) fn on_default_endpoint(members: &[Found]) -> Option<&LocalSettings> {
    let mut all = members.iter().filter_map(|member| member.settings.as_ref());
    all.find(|settings| settings.listeners.iter().any(is_default))
}

/// Returns the settings of one of the daemons, if all of them use the same store.
pub(super) fn unanimous(daemons: &[Found]) -> Result<Option<&LocalSettings>, Undecided> {
    let answers = daemons.iter().map(|daemon| daemon.settings.as_ref().ok_or(Undecided::Silent(daemon.pid)));
    let mut answers: Vec<&LocalSettings> = answers.collect::<Result<_, _>>()?;
    // The sockets' names are random, and the choice should not be.
    answers.sort_by_key(|settings| &settings.endpoints);

    let Some(first) = answers.first() else { return Ok(None) };
    if answers.iter().all(|other| is_same_store(first, other)) {
        return Ok(Some(first));
    }
    let stores: BTreeSet<String> = answers.iter().map(|settings| settings.endpoints.join(",")).collect();
    Err(Undecided::SeveralStores(english_list(&stores)))
}

fn is_same_store(one: &LocalSettings, other: &LocalSettings) -> bool {
    match one.cluster.zip(other.cluster) {
        Some((one, other)) => one == other,
        None => one.endpoints.iter().any(|endpoint| other.endpoints.contains(endpoint)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn daemon(cluster: Option<u64>, ports: &[u16]) -> Found {
        let settings = LocalSettings {
            endpoints: ports.iter().map(|port| format!("http://127.0.0.1:{port}")).collect(),
            listeners: ports.iter().map(|port| (Ipv4Addr::LOCALHOST, *port).into()).collect(),
            cluster,
            ..LocalSettings::default()
        };
        Found { pid: 7, is_root: true, settings: Some(settings) }
    }

    #[test]
    fn daemons_of_one_store_agree() {
        let members = [daemon(Some(1), &[3]), daemon(Some(1), &[2])];
        assert_eq!(unanimous(&members), Ok(members[1].settings.as_ref()));

        let networks = [daemon(None, &[1, 2]), daemon(None, &[2, 1])];
        assert_eq!(unanimous(&networks), Ok(networks[0].settings.as_ref()));
        assert_eq!(unanimous(&[]), Ok(None));
    }

    #[test]
    fn no_store_is_chosen_on_a_guess() {
        let several = Undecided::SeveralStores("http://127.0.0.1:1 and http://127.0.0.1:2".to_owned());
        for [one, other] in [[Some(1), Some(2)], [None, None]] {
            assert_eq!(unanimous(&[daemon(one, &[1]), daemon(other, &[2])]).as_ref(), Err(&several));
        }

        let silent = Found { settings: None, ..daemon(None, &[]) };
        assert_eq!(unanimous(&[daemon(Some(1), &[1]), silent]), Err(Undecided::Silent(7)));
    }

    #[test]
    fn the_default_endpoint_keeps_its_member() {
        let members = [daemon(Some(1), &[1]), daemon(Some(2), &[2379])];
        assert_eq!(on_default_endpoint(&members), members[1].settings.as_ref());
        assert_eq!(on_default_endpoint(&members[..1]), None);
    }
}
