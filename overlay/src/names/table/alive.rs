//! Which of the other hosts' addresses are alive. No I/O.
//!
//! The store only says what a host has published last, and that it still renews its lease. So a host is also asked about those of its
//! containers whose names are in use here.
//!
//! | the container's record | its host says | its address is |
//! |---|---|---|
//! | any | that the container lacks that address | never given |
//! | is in the store | yes, or gives no useful answer | given |
//! | is in the store | nothing, although it has answered before | given only if the name has no better one |
//! | has lapsed: it went with its host's lease, or is from before a reboot | yes | given |
//! | has lapsed | anything else | not given. [`known`](overlay_api::names::known) says whether the name still exists |

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use overlay_api::names::records::{self, Change, Records};
use overlay_types::Subnet;

use super::index::{Claim, Target};
use super::{Table, subnets};

/// What a host has said about a [`Claim`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Confirmed,
    Denied,
    Unknown,
}

impl Table {
    /// Applies the changes of one revision or more. If a host's own record goes, those of its containers lapse.
    pub fn apply_all(&mut self, changes: Vec<Change>) {
        let deleted = changes.iter().filter(|(key, value)| value.is_none() && !key.contains('/'));
        let gone: BTreeSet<String> = deleted.map(|(key, _)| key.clone()).collect();
        for (key, value) in changes {
            let is_lapsing = value.is_none() && key.split_once('/').is_some_and(|it| gone.contains(it.0));
            let old = self.records.get(&key).filter(|_| is_lapsing).cloned();
            self.apply((key.clone(), value));
            if let Some(old) = old {
                self.lapse(key, old);
            }
        }
    }

    /// Takes these as the last records of hosts that have none now.
    pub(crate) fn add_lapsed(&mut self, lapsed: Records) {
        for (key, value) in lapsed {
            self.lapse(key, value);
        }
    }

    fn lapse(&mut self, key: String, value: String) {
        let Some((lease, container)) = records::container(&key, &value) else { return };
        let is_new = !self.lapsed.contains_key(&key) && !self.records.contains_key(&lease.to_string());
        if is_new && self.peers.contains(&lease.subnet) {
            self.remote.add(&key, &container, &subnets(&lease));
            self.lapsed.insert(key, value);
        }
    }

    pub(super) fn drop_lapsed(&mut self, key: &str) {
        if let Some((_, old)) = self.lapsed.remove(key).and_then(|old| records::container(key, &old)) {
            self.remote.remove(key, &old);
        }
    }

    pub(crate) fn lapsed(&self) -> &Records {
        &self.lapsed
    }

    pub(crate) fn has_lapsed(&self, claim: &Claim) -> bool {
        self.lapsed.contains_key(&claim.key)
    }

    /// `None` until its host has been asked.
    pub(crate) fn verdict(&self, claim: &Claim) -> Option<Verdict> {
        self.verdicts.get(claim).copied()
    }

    /// Returns whether that changes anything.
    pub(crate) fn set_verdict(&mut self, claim: &Arc<Claim>, verdict: Option<Verdict>) -> bool {
        let before = match verdict {
            Some(verdict) => self.verdicts.insert(Arc::clone(claim), verdict),
            None => self.verdicts.remove(claim),
        };
        before != verdict
    }

    /// Notes whether a host answers. Returns whether that changes anything. Silence counts only after an answer, because a packet filter
    /// may drop all our questions.
    pub(crate) fn set_answering(&mut self, host: Subnet, is_answering: bool) -> bool {
        self.version += u64::from(is_answering && !self.answering.contains_key(&host));
        (is_answering || self.answering.contains_key(&host))
            && self.answering.insert(host, is_answering) != Some(is_answering)
    }

    pub(crate) fn hosts_that_have_answered(&self) -> BTreeSet<Subnet> {
        self.answering.keys().copied().collect()
    }

    /// `None` if this host has never answered.
    pub(crate) fn is_answering(&self, host: Subnet) -> Option<bool> {
        self.answering.get(&host).copied()
    }

    /// Whether the address may be given to a client.
    pub(super) fn is_usable(&self, target: &Target) -> bool {
        match self.verdict(&target.claim) {
            Some(Verdict::Confirmed) => true,
            Some(Verdict::Denied) => false,
            Some(Verdict::Unknown) | None => !self.has_lapsed(&target.claim),
        }
    }

    /// Whether its container counts as there.
    pub(super) fn is_present(&self, target: &Target) -> bool {
        !self.has_lapsed(&target.claim) || self.is_usable(target)
    }

    /// The sorted addresses of those that are ready and alive, or else of all that may be.
    pub(super) fn best<'a>(&self, targets: impl IntoIterator<Item = &'a Target>) -> Vec<IpAddr> {
        let mut targets: Vec<&Target> = targets.into_iter().filter(|it| self.is_usable(it)).collect();
        let is_good = |it: &&Target| it.is_ready && self.is_answering(it.claim.host) != Some(false);
        // Without any address a client such as nginx would exit, instead of trying again.
        if targets.iter().any(is_good) {
            targets.retain(is_good);
        }
        let mut addresses: Vec<IpAddr> = targets.iter().map(|target| target.address).collect();
        addresses.sort_unstable();
        addresses.dedup();
        addresses
    }

    /// Whether `client` is another host's overlayd, which may ask about this host's containers.
    pub(crate) fn is_other_host(&self, client: IpAddr) -> bool {
        let Some(len) = self.own.first().map(|own| own.len()) else { return false };
        Subnet::containing(client, len)
            .is_some_and(|it| self.peers.contains(&it) && [it.base(), it.first_host()].contains(&client))
    }

    /// The addresses of this host's container with that ID. `None` while there has been no list.
    pub(crate) fn own_addresses(&self, id: &str) -> Option<Vec<IpAddr>> {
        let targets = self.local.names.get(id).into_iter().flatten();
        let own = targets.filter(|target| target.claim.key.eq_ignore_ascii_case(id));
        self.has_list.then(|| own.map(|target| target.address).collect())
    }
}
