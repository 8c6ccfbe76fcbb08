//! The roster, which is the list of hosts in the store: who belongs to the cluster, with which keys, and whose removal is unfinished. Pure.

use std::collections::BTreeSet;

use anyhow::{Result, bail, ensure};
use aws_lc_rs::digest;
use pki::identity::{HostId, KeyHash, Revocation};
use serde::{Deserialize, Serialize};

use super::list::{Host, is_destination, is_name};

/// The format of the roster. A release that does not know it must not write it.
const FORMAT: u32 = 1;

/// The hosts of a cluster. A command updates it by compare-and-swap before it changes any host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roster {
    pub hosts: Vec<Entry>,
    /// Removed hosts. Each stays here until every member has been seen to refuse its certificates.
    pub leaving: Vec<Leaver>,
    /// Removed hosts whose certificates are not all known. Those stay valid until the CA is replaced.
    pub unrevoked: BTreeSet<String>,
}

/// A host with its identity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The id in the host's certificates.
    pub id: HostId,
    pub host: Host,
    /// The keys that were seen in its certificates. They identify certificates of earlier releases, which have no id.
    pub keys: BTreeSet<KeyHash>,
    /// The host may have certificates without its id, and has not been reached since the roster was created.
    pub has_unknown_keys: bool,
}

/// A host that is being removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leaver {
    pub entry: Entry,
    /// The id of its member. The address would not do, because a new member may get the same one.
    pub member: Option<u64>,
}

#[derive(Serialize, Deserialize)]
struct Stored<T> {
    format: u32,
    #[serde(flatten)]
    roster: T,
}

impl Entry {
    /// An entry for a host that has no certificates yet. Its id derives from `seed` and its address.
    pub fn new(host: Host, seed: &[u8]) -> Self {
        let sum = digest::digest(&digest::SHA256, &[seed, &host.reached_at().octets()].concat());
        let id = HostId::from_bytes(std::array::from_fn(|at| sum.as_ref()[at]));
        Self { id, host, keys: BTreeSet::new(), has_unknown_keys: false }
    }

    /// An entry for a host that joined before there was a roster. Its id derives from its address alone, so every admin computes the same
    /// one.
    pub fn founding(host: Host) -> Self {
        Self::new(host, b"founding")
    }
}

impl Roster {
    /// Parses and validates the stored roster. Anyone with write access to the store may have written it.
    ///
    /// # Errors
    /// What is wrong with it.
    pub fn parse(json: &str) -> Result<Self> {
        #[derive(Deserialize)]
        struct Format {
            format: u32,
        }
        let Format { format } = serde_json::from_str(json)?;
        ensure!(
            format == FORMAT,
            "it has the format {format} of a later release: run the `cli` of that release"
        );
        let Stored::<Self> { roster, .. } = serde_json::from_str(json)?;
        roster.check().map(|()| roster)
    }

    pub fn to_json(&self) -> String {
        serde_json::to_string(&Stored { format: FORMAT, roster: self }).unwrap_or_default()
    }

    /// Checks that the roster can be read back, both from the store and as a list in a file.
    ///
    /// # Errors
    /// The host that is at fault, and why.
    pub fn check(&self) -> Result<()> {
        let all = self.hosts.iter().chain(self.leaving.iter().map(|leaver| &leaver.entry));
        for Host { name, ssh, .. } in all.map(|entry| &entry.host) {
            ensure!(is_name(name), "{name:?} is no name of a host");
            ensure!(
                is_destination(ssh),
                "{ssh:?} cannot stand in a list of hosts: give it a plain name in ~/.ssh/config"
            );
        }
        if let Some(name) = self.unrevoked.iter().find(|name| !is_name(name)) {
            bail!("{name:?} is no name of a host");
        }
        let hosts = self.list();
        for (at, host) in hosts.iter().enumerate() {
            if let Some(other) = host.same_among(&hosts[..at]) {
                let [this, other] =
                    [host, other].map(|host| format!("{} ({})", host.name, host.reached_at()));
                bail!("{this} has the name or the address of {other}");
            }
        }
        Ok(())
    }

    /// Names and addresses, for the files.
    pub fn list(&self) -> Vec<Host> {
        self.hosts.iter().map(|entry| entry.host.clone()).collect()
    }

    pub fn entry(&self, id: HostId) -> Option<&Entry> {
        self.hosts.iter().find(|entry| entry.id == id)
    }

    pub fn entry_mut(&mut self, id: HostId) -> Option<&mut Entry> {
        self.hosts.iter_mut().find(|entry| entry.id == id)
    }

    /// Whether a host other than `of` has this key too, as a cloned machine does.
    pub fn is_shared(&self, key: &KeyHash, of: HostId) -> bool {
        self.hosts.iter().any(|other| other.id != of && other.keys.contains(key))
    }

    /// The revocations that lock this host out without affecting a host that stays.
    pub fn revocations_of(&self, entry: &Entry) -> Vec<Revocation> {
        let keys = entry.keys.iter().filter(|key| !self.is_shared(key, entry.id));
        keys.copied().map(Revocation::Key).chain([Revocation::Host(entry.id)]).collect()
    }

    /// Whether [`Self::revocations_of`] covers all of this host's certificates.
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
    fn what_is_stored_is_read_again_and_checked() {
        let hosts = parse("web1 10.0.0.1 store\nweb2 10.0.0.2 public=192.0.2.2").unwrap();
        let mut roster =
            Roster { hosts: hosts.into_iter().map(Entry::founding).collect(), ..Roster::default() };
        roster.leaving.push(Leaver { entry: roster.hosts[0].clone(), member: Some(u64::MAX) });
        let json = roster.to_json();
        assert_eq!(Roster::parse(&json).unwrap(), roster);
        for (from, to, why) in [
            ("\"format\":1", "\"format\":2", "of a later release"),
            ("\"web2\"", "\"../x\"", "is no name of a host"),
            ("\"web2\"", "\"web1\"", "has the name or the address of web1 (10.0.0.1)"),
            ("\"ssh\":\"10.0.0.2\"", "\"ssh\":\"-oProxyCommand=x\"", "cannot stand in a list"),
        ] {
            let error = Roster::parse(&json.replace(from, to)).unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        }
    }
}
