//! Decides whether anybody still uses the openings that an adopted cluster inherits: a member's plaintext
//! port, its admission of clients without a certificate, and a key that the hosts shared. `cli cluster up`
//! closes them, and `cli health` reports them, by the same rule. This module performs no I/O.

use std::time::Duration;

use pki::identity::{KeyHash, Revocation};

use crate::{
    known_clients::{
        COMPLETE_AFTER, KnownClient, MemberTable, Origin, current_clients, doubts, seen_clients,
    },
    section::english_list,
};

/// The hosts of a cluster are adopted within this time of each other.
const ADOPTION: Duration = Duration::from_hours(24);
const ANONYMOUS: &str = "a revocation has no effect while clients without a certificate are admitted";

/// What the tables show about the use of a port or a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Usage {
    Used(Vec<KnownClient>),
    /// No user is known, but one may be missing for this reason.
    Unknown(String),
    Unused,
}

impl Usage {
    /// Returns why the port or the key must stay, or `None` if it is unused.
    pub fn obstacle(&self) -> Option<String> {
        match self {
            Self::Used(users) => Some(format!("it is used by {}", english_list(users))),
            Self::Unknown(why) => Some(format!("no user is known, but {why}")),
            Self::Unused => None,
        }
    }
}

/// The clients of all members.
#[derive(Debug)]
pub struct Users {
    /// The clients that may connect again in the way in which they were seen.
    expected: Vec<KnownClient>,
    doubts: Option<String>,
}

impl Users {
    /// Each table comes with the printable name of its member.
    pub fn new(tables: &[(String, MemberTable)]) -> Self {
        let seen = seen_clients(tables.iter().map(|(name, table)| (name.as_str(), table)));
        let current = current_clients(&seen);
        let with_host = seen.iter().filter(|client| client.host().is_some());
        let since_adoption = with_host.map(|client| client.since_first_seen).max();

        // Since the adoption, `cli` and overlayd have their host's certificate.
        let has_moved_on = |client: &KnownClient| {
            let has_ended = since_adoption.is_some_and(|since| client.since_last_seen + ADOPTION >= since);
            !current.contains(&client) || client.is_weft() && has_ended
        };
        // A weekly job may share its entry with a program that has moved on.
        let is_expected = |client: &&KnownClient| {
            client.is_connected || client.since_last_seen < COMPLETE_AFTER || !has_moved_on(client)
        };
        let mut expected: Vec<KnownClient> = seen.iter().filter(is_expected).cloned().collect();
        // A long list is cut off.
        expected.sort_by_key(|client| client.since_last_seen);
        Self { expected, doubts: doubts(tables) }
    }

    /// Returns the usage of a member's plaintext ports. A client on another machine counts for all members,
    /// because it may fail over to them.
    pub fn of_plaintext(&self, member: &str) -> Usage {
        self.usage(|client| {
            !client.uses_tls
                && (client.members.contains(member) || matches!(client.origin, Origin::Address(_)))
        })
    }

    /// Returns the usage of TLS ports without a valid certificate. It counts for all members, because even a
    /// local client may have the URLs of the others.
    pub fn of_anonymous_tls(&self) -> Usage {
        self.usage(|client| client.uses_tls && client.certificate.is_none())
    }

    pub fn of_key(&self, key: KeyHash) -> Usage {
        let usage = self.usage(|client| client.revocations().any(|one| one == Revocation::Key(key)));
        if usage == Usage::Unused && self.of_anonymous_tls() != Usage::Unused {
            return Usage::Unknown(ANONYMOUS.to_owned());
        }
        usage
    }

    fn usage(&self, is_user: impl Fn(&KnownClient) -> bool) -> Usage {
        let users: Vec<KnownClient> =
            self.expected.iter().filter(|client| is_user(client)).cloned().collect();
        if !users.is_empty() {
            return Usage::Used(users);
        }
        self.doubts.clone().map_or(Usage::Unused, Usage::Unknown)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::known_clients::{
        ClientRecord, ClientTable,
        samples::{DAY_MS, NOW_MS, record, table},
    };

    const WEB1: [u8; 4] = [10, 0, 0, 1];

    fn key() -> KeyHash {
        "ab".repeat(32).parse().unwrap()
    }

    fn with(revocation: String, mut client: ClientRecord) -> ClientRecord {
        client.id.certificate.as_mut().unwrap().revoked_by.push(revocation);
        client
    }

    fn shared(program: &str, days_ago: u64) -> ClientRecord {
        with(Revocation::Key(key()).to_string(), record(program, "etcd", WEB1, NOW_MS - days_ago * DAY_MS))
    }

    fn plaintext(program: &str, address: [u8; 4], days_ago: u64) -> ClientRecord {
        let mut client = record(program, "", address, NOW_MS - days_ago * DAY_MS);
        client.id.certificate = None;
        client.id.listener.is_tls = false;
        client
    }

    /// Returns the users of a cluster that was adopted 20 days ago. Only web1 has seen these clients.
    fn users(clients: &[ClientRecord]) -> Users {
        let overlayd = record("weft", "overlay", WEB1, NOW_MS - 20 * DAY_MS);
        let overlayd = with(format!("host-{}", "cd".repeat(16)), overlayd);
        Users::new(&[("web1".to_owned(), table(clients)), ("web2".to_owned(), table(&[overlayd]))])
    }

    #[test]
    fn key_is_unused_a_week_after_its_users_have_moved_on() {
        let successor = |days_ago: u64| record("grpc-go", "etcd", WEB1, NOW_MS - days_ago * DAY_MS + 1);
        for (clients, is_unused) in [
            (vec![], true),
            (vec![shared("weft", 20)], true),
            (vec![shared("grpc-go", 9), successor(9)], true),
            (vec![shared("curl", 36)], true),
            (vec![shared("grpc-go", 7), successor(7)], false),
            (vec![shared("curl", 30)], false),
            (vec![shared("weft", 10)], false),
        ] {
            assert_eq!(users(&clients).of_key(key()) == Usage::Unused, is_unused, "{clients:?}");
        }
    }

    #[test]
    fn key_stays_while_a_client_without_a_certificate_is_expected() {
        for (days_ago, expected) in [(0, Usage::Unknown(ANONYMOUS.to_owned())), (36, Usage::Unused)] {
            let mut client = shared("grpc-go", days_ago);
            client.id.certificate = None;
            assert_eq!(users(&[client]).of_key(key()), expected);
        }
    }

    #[test]
    fn local_user_keeps_only_its_own_members_port_open() {
        let local = [127, 0, 0, 1];
        for (client, expected) in [
            (plaintext("weft", local, 20), [true, true]),
            (plaintext("weft", local, 6), [false, true]),
            (plaintext("curl", local, 20), [false, true]),
            (plaintext("curl", [10, 0, 0, 9], 20), [false, false]),
        ] {
            let users = users(std::slice::from_ref(&client));
            let are_unused = ["web1", "web2"].map(|member| users.of_plaintext(member) == Usage::Unused);
            assert_eq!(are_unused, expected, "{client:?}");
        }
    }

    #[test]
    fn nothing_is_unused_while_a_table_may_lack_a_client() {
        let young = ClientTable { now_ms: NOW_MS, recording_since_ms: NOW_MS - DAY_MS, ..Default::default() };
        for second in [MemberTable::Read(Box::new(young)), MemberTable::Missing, MemberTable::Unreadable] {
            let users = Users::new(&[("web1".to_owned(), table(&[])), ("web2".to_owned(), second)]);
            assert!(matches!(users.of_key(key()), Usage::Unknown(_)));
            assert!(matches!(users.of_plaintext("web1"), Usage::Unknown(_)));
        }
    }
}
