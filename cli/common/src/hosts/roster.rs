//! The roster: the authoritative list of a cluster's hosts, which `cli cluster` keeps in the store as JSON.
//! It records each host's identity and public keys, and the hosts whose removal is unfinished. This module
//! performs no I/O.

use std::collections::BTreeSet;

use anyhow::{Result, bail, ensure};
use aws_lc_rs::digest;
use pki::identity::{HostId, KeyHash, Revocation};
use serde::{Deserialize, Serialize};

use super::list::{Host, is_destination, is_name};

/// The version of the roster format. A release must not write a roster whose version it does not know.
const FORMAT: u32 = 1;
/// The version of a roster with hosts behind NAT. Releases up to 0.4.0 would drop their sites, and give them
/// members.
const FORMAT_WITH_SITES: u32 = 2;
/// The version of a roster whose network has its own prefix. Releases up to 0.8.0 would drop that, and create
/// a second network.
const FORMAT_WITH_PREFIX: u32 = 3;
/// The store prefix of the network that `cli cluster` configures.
pub const NETWORK_PREFIX: &str = "/coreos.com/network";

/// The hosts of a cluster. A command updates it by compare-and-swap before it changes any host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roster {
    pub hosts: Vec<Entry>,
    /// Removed hosts. Each stays here until every member has been seen to refuse its certificates.
    pub leaving: Vec<LeavingHost>,
    /// Removed hosts whose certificates are not all known. Those stay valid until the CA is replaced.
    pub unrevoked: BTreeSet<String>,
    #[serde(default, skip_serializing_if = "Choices::is_default")]
    pub choices: Choices,
    /// The keys that the daemons shared before the cluster was adopted, until they are revoked.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub shared_keys: BTreeSet<KeyHash>,
}

/// The operator's choices that later commands keep, and that the hosts' own settings do not show.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Choices {
    /// The number of members, if `--store` has named fewer than the default.
    pub members: Option<usize>,
    /// The hosts that `--no-store` has named.
    pub without_member: BTreeSet<HostId>,
    /// Whether `--open-ports` is in force.
    pub opens_ports: bool,
    /// Whether the operator has declined encryption although a host has a public address.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub declines_encryption: bool,
    /// The store prefix of an adopted network, if that is not the usual one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network_prefix: Option<String>,
}

impl Choices {
    /// Returns the store prefix of the cluster's network.
    pub fn prefix(&self) -> &str {
        self.network_prefix.as_deref().unwrap_or(NETWORK_PREFIX)
    }

    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// A host with its identity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The id in the host's certificates.
    pub id: HostId,
    pub host: Host,
    /// The public keys seen in the host's certificates. They identify certificates from earlier releases,
    /// which contain no host id.
    pub keys: BTreeSet<KeyHash>,
    /// The host may have certificates without its id, and has not been reached since the roster was created.
    pub has_unknown_keys: bool,
    /// Whether the host has been adopted, and so may have inherited a plaintext port.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_adopted: bool,
    /// The certificates of the host's registered clients, as the latest command has found them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub client_files: Vec<ClientFile>,
}

/// The certificate or the CA file of a registered client, whose expiry `cli health` reports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientFile {
    /// The client's name.
    pub client: String,
    pub path: String,
    /// When it expires, in seconds since 1970.
    pub expires_s: i64,
    /// Whether these are the file's former contents, which the client uses until it restarts.
    pub needs_restart: bool,
}

/// A host that is being removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeavingHost {
    pub entry: Entry,
    /// The id of the host's store member. An address cannot identify the member, because a new member may
    /// reuse it.
    pub member: Option<u64>,
}

#[derive(Serialize, Deserialize)]
struct Stored<T> {
    format: u32,
    #[serde(flatten)]
    roster: T,
}

impl Entry {
    /// Creates an entry for a host that has no certificates yet. Its id derives from `seed` and its address.
    pub fn new(host: Host, seed: &[u8]) -> Self {
        let sum = digest::digest(&digest::SHA256, &[seed, &host.reached_at().octets()].concat());
        let id = HostId::from_bytes(std::array::from_fn(|at| sum.as_ref()[at]));
        Self {
            id,
            host,
            keys: BTreeSet::new(),
            has_unknown_keys: false,
            is_adopted: false,
            client_files: Vec::new(),
        }
    }

    /// Creates an entry for a host that joined before there was a roster. Its id derives from its address
    /// alone, so every admin computes the same one.
    pub fn founding(host: Host) -> Self {
        Self::new(host, b"founding")
    }
}

impl Roster {
    /// Parses and validates the stored roster. Anyone with write access to the store may have written it.
    ///
    /// # Errors
    /// The JSON is malformed, has another format version, or fails [`Self::check`].
    pub fn parse(json: &str) -> Result<Self> {
        #[derive(Deserialize)]
        struct Format {
            format: u32,
        }
        let Format { format } = serde_json::from_str(json)?;
        ensure!(
            [FORMAT, FORMAT_WITH_SITES, FORMAT_WITH_PREFIX].contains(&format),
            "it has the format {format} of a later release: run the `cli` of that release"
        );
        let Stored::<Self> { roster, .. } = serde_json::from_str(json)?;
        roster.check().map(|()| roster)
    }

    pub fn to_json(&self) -> String {
        let format = if self.choices.network_prefix.is_some() {
            FORMAT_WITH_PREFIX
        } else if self.has_sites() {
            FORMAT_WITH_SITES
        } else {
            FORMAT
        };
        serde_json::to_string(&Stored { format, roster: self }).unwrap_or_default()
    }

    /// Checks that the roster can be read back, both from the store and as a list in a file.
    ///
    /// # Errors
    /// A host has an invalid name or SSH destination, or duplicates another host.
    pub fn check(&self) -> Result<()> {
        let all = self.hosts.iter().chain(self.leaving.iter().map(|leaving| &leaving.entry));
        for host @ Host { name, ssh, .. } in all.map(|entry| &entry.host) {
            ensure!(is_name(name), "{name:?} is not a valid host name");
            ensure!(
                is_destination(ssh),
                "{ssh:?} is not allowed in a list of hosts: give it a simple alias in ~/.ssh/config"
            );
            host.check_site()?;
        }
        if let Some(name) = self.unrevoked.iter().find(|name| !is_name(name)) {
            bail!("{name:?} is not a valid host name");
        }
        let prefix = self.choices.prefix();
        let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "/._-".contains(letter);
        ensure!(prefix.chars().all(is_plain), "{prefix:?} is not a valid prefix of a network");

        let hosts = self.list();
        for (at, host) in hosts.iter().enumerate() {
            if let Some(other) = host.find_duplicate(&hosts[..at]) {
                let [this, other] =
                    [host, other].map(|host| format!("{} ({})", host.name, host.reached_at()));
                bail!("{this} has the name or the address of {other}");
            }
        }
        Ok(())
    }

    /// Returns the hosts without their identities, as the inventory files list them.
    pub fn list(&self) -> Vec<Host> {
        self.hosts.iter().map(|entry| entry.host.clone()).collect()
    }

    /// Returns whether any host is behind NAT.
    pub fn has_sites(&self) -> bool {
        self.hosts.iter().any(|entry| entry.host.site.is_some())
    }

    pub fn entry(&self, id: HostId) -> Option<&Entry> {
        self.hosts.iter().find(|entry| entry.id == id)
    }

    pub fn entry_mut(&mut self, id: HostId) -> Option<&mut Entry> {
        self.hosts.iter_mut().find(|entry| entry.id == id)
    }

    /// Returns whether a host other than `owner` also has this key, as happens with cloned machines.
    pub fn is_shared(&self, key: &KeyHash, owner: HostId) -> bool {
        self.hosts.iter().any(|other| other.id != owner && other.keys.contains(key))
    }

    /// Returns the revocations that lock this host out without affecting a host that stays.
    pub fn revocations_of(&self, entry: &Entry) -> Vec<Revocation> {
        let keys = entry.keys.iter().filter(|key| !self.is_shared(key, entry.id));
        keys.copied().map(Revocation::Key).chain([Revocation::Host(entry.id)]).collect()
    }

    /// Returns whether [`Self::revocations_of`] covers all of this host's certificates.
    pub fn can_revoke(&self, entry: &Entry) -> bool {
        !entry.has_unknown_keys && !entry.keys.iter().any(|key| self.is_shared(key, entry.id))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::hosts::parse;

    #[test]
    fn a_roster_with_sites_has_a_format_that_earlier_releases_refuse() {
        let hosts = parse("a 192.0.2.1 store\nb 10.0.0.2 site=b ssh=b\nc 10.0.0.2 site=c ssh=c").unwrap();
        let roster = Roster { hosts: hosts.into_iter().map(Entry::founding).collect(), ..Roster::default() };
        let json = roster.to_json();
        assert!(json.contains("\"format\":2"), "{json}");
        assert_eq!(Roster::parse(&json).unwrap(), roster);
    }

    #[test]
    fn roster_round_trips_and_invalid_rosters_are_rejected() {
        let hosts = parse("web1 10.0.0.1 store\nweb2 10.0.0.2 public=192.0.2.2").unwrap();
        let mut roster =
            Roster { hosts: hosts.into_iter().map(Entry::founding).collect(), ..Roster::default() };
        roster.leaving.push(LeavingHost { entry: roster.hosts[0].clone(), member: Some(u64::MAX) });
        let json = roster.to_json();
        assert_eq!(Roster::parse(&json).unwrap(), roster);
        for (from, to, why) in [
            ("\"format\":1", "\"format\":4", "of a later release"),
            ("\"web2\"", "\"../x\"", "is not a valid host name"),
            ("\"web2\"", "\"web1\"", "has the name or the address of web1 (10.0.0.1)"),
            ("\"ssh\":\"10.0.0.2\"", "\"ssh\":\"-oProxyCommand=x\"", "is not allowed in a list"),
        ] {
            let error = Roster::parse(&json.replace(from, to)).unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        }
    }
}
