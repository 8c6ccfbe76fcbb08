//! Decides which addresses of remote containers may appear in DNS answers. This module performs no I/O.
//!
//! The store only shows what a host last published, and that the host still renews its v3 lease. So overlayd
//! also sends the host [liveness checks](crate::catalog::checker).
//!
//! | container's record | result of the check | the address is |
//! |---|---|---|
//! | any | the container does not have the address | never served |
//! | in the store | confirmed or inconclusive | served |
//! | in the store | no response from a host that has responded before | served only if the name has no better one |
//! | stale: expired with its host's v3 lease, or from before a reboot of either host | confirmed | served |
//! | stale | anything else | not served. [`known`](overlay_api::dns::known) says whether the name still exists |

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use overlay_api::containers::{Condition, Container, List, Text};
use overlay_api::dns::records::{self, Change, HostContainers, Records};
use overlay_api::wire::lease::LeaseName;
use overlay_types::Subnet;

use super::index::{Claim, Target};
use super::{Digest, Table, subnets};

/// The result of the liveness check of a [`Claim`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Confirmed,
    Denied,
    /// The host does not find the container, but cannot list all of its containers at the moment.
    Unlisted,
    Unknown,
}

impl Verdict {
    /// Returns whether the host has answered that it does not vouch for the address.
    pub(crate) fn is_refusal(self) -> bool {
        matches!(self, Self::Denied | Self::Unlisted)
    }
}

impl Table {
    /// Applies the changes of one or more revisions. If a host's own record is deleted, its container records
    /// are kept as stale.
    pub fn apply_all(&mut self, changes: Vec<Change>) {
        let deleted = changes.iter().filter(|(key, value)| value.is_none() && !key.contains('/'));
        let expired_hosts: BTreeSet<String> = deleted.map(|(key, _)| key.clone()).collect();
        for (key, value) in changes {
            let becomes_stale =
                value.is_none() && key.split_once('/').is_some_and(|parts| expired_hosts.contains(parts.0));
            let old = self.records.get(&key).filter(|_| becomes_stale).cloned();
            self.apply((key.clone(), value));
            if let Some(old) = old {
                self.keep_as_stale(key, old);
            }
        }
    }

    /// Indexes a new record, which supersedes an earlier denial by its host.
    pub(super) fn add_remote(&mut self, key: &str, container: &Container, lease: &LeaseName) {
        let claim = self.remote.add(key, container, &subnets(lease));
        if let Some(verdict) = claim.and_then(|claim| self.verdicts.get_mut(&claim))
            && verdict.is_refusal()
        {
            *verdict = Verdict::Unknown;
        }
    }

    /// Returns the claims in the current and stale records of another host.
    pub(crate) fn claims_of(&self, host: Subnet) -> impl Iterator<Item = &Arc<Claim>> {
        self.remote
            .containers_of(host)
            .filter(|claim| !self.is_own(claim.address))
            .map(|target| &target.claim)
    }

    /// Returns the digest of all local containers, or of the one with this ID. Returns `None` while the local
    /// containers are not known yet.
    pub(crate) fn own_digest(&self, id: Option<&str>) -> Option<Digest> {
        self.has_list.then(|| match id {
            Some(id) => digest(self.local_with_id(id).take(1)),
            None => digest(self.local.containers()),
        })
    }

    /// Returns whether a container with this ID may run here, although the local list lacks it.
    pub(crate) fn may_have_unlisted(&self, id: &str) -> bool {
        self.is_list_incomplete && self.local_with_id(id).next().is_none()
    }

    /// Returns the digest that another host serves if this table is up to date.
    pub(crate) fn expected_digest(&self, host: Subnet) -> Digest {
        digest(self.remote.containers_of(host))
    }

    /// Indexes a container in the condition that its host has reported, until its record changes. Returns
    /// whether the condition is new.
    pub(crate) fn set_condition(&mut self, claim: &Claim, condition: Condition) -> bool {
        let target = self.remote.container(claim.host, &claim.key);
        let outdated =
            target.filter(|target| *target.claim == *claim && target.container.condition != condition);
        let lease = claim.key.split('/').next().and_then(LeaseName::parse);
        let Some((outdated, lease)) = outdated.zip(lease) else { return false };
        let container = Container { condition, ..Container::clone(&outdated.container) };
        self.remote.remove(&claim.key, &container);
        self.remote.add(&claim.key, &container, &subnets(&lease));
        self.version += 1;
        true
    }

    /// Gives a container the addresses that its host has reported, until its record changes. Returns whether
    /// they are new.
    pub(crate) fn relocate(&mut self, claim: &Claim, addresses: &[IpAddr]) -> bool {
        let key = &claim.key;
        let record = self.records.get(key).or(self.stale.get(key));
        let Some((lease, mut container)) = record.and_then(|value| records::container(key, value)) else {
            return false;
        };
        if addresses.contains(&claim.address) || container.addresses().all(|address| address != claim.address)
        {
            return false;
        }

        for subnet in subnets(&lease) {
            let all = container.networks.iter_mut().flat_map(|network| &mut network.addresses);
            let mut old: Vec<_> = all.filter(|address| subnet.contains(**address)).collect();
            let new: Vec<_> = addresses.iter().filter(|address| subnet.contains(**address)).collect();
            match (&mut old[..], &new[..]) {
                ([], []) => {}
                ([old], [new]) => **old = **new,
                // The reply does not say which address belongs to which network.
                _ => return false,
            }
        }

        let value = serde_json::json!(container).to_string();
        if self.is_stale(claim) {
            self.remove_stale(key);
            self.keep_as_stale(key.clone(), value);
        } else {
            self.apply((key.clone(), Some(value)));
            self.relocated.insert(key.clone(), claim.host);
        }
        true
    }

    /// Returns the containers that a host has confirmed, and those that share another container's addresses.
    pub(crate) fn confirmed_list(&self, host: Subnet) -> Option<HostContainers> {
        let is_confirmed = |target: &&Target| self.verdict(&target.claim) == Some(Verdict::Confirmed);
        let confirmed: Vec<_> = self.remote.containers_of(host).filter(is_confirmed).collect();
        let lease = LeaseName::parse(confirmed.first()?.claim.key.split('/').next()?)?;

        let mut containers: Vec<_> =
            confirmed.iter().map(|target| Container::clone(&target.container)).collect();
        for (key, value) in
            [&self.records, &self.stale].into_iter().flat_map(|all| records::published_by(&lease, all))
        {
            let parsed = records::container(&key, &value).map(|(_, container)| container);
            containers.extend(parsed.filter(|container| container.network_of.is_some()));
        }

        let list = Some(List { containers, ..List::default() });
        Some(HostContainers { subnet: host, ipv6: lease.ipv6(), hostname: Text::lossy(""), list })
    }

    /// Adds stale records: the last known containers of hosts that have no current records.
    pub(crate) fn add_stale(&mut self, stale: Records) {
        for (key, value) in stale {
            self.keep_as_stale(key, value);
        }
    }

    fn keep_as_stale(&mut self, key: String, value: String) {
        let Some((lease, container)) = records::container(&key, &value) else { return };
        let is_new = !self.stale.contains_key(&key) && !self.records.contains_key(&lease.to_string());
        if is_new && self.peers.contains(&lease.subnet) {
            self.remote.add(&key, &container, &subnets(&lease));
            self.stale.insert(key, value);
            self.version += 1;
        }
    }

    pub(super) fn remove_stale(&mut self, key: &str) {
        if let Some((_, old)) = self.stale.remove(key).and_then(|old| records::container(key, &old)) {
            self.remote.remove(key, &old);
        }
    }

    pub(crate) fn stale(&self) -> &Records {
        &self.stale
    }

    pub(crate) fn is_stale(&self, claim: &Claim) -> bool {
        self.stale.contains_key(&claim.key)
    }

    /// Returns the result of the claim's liveness check, or `None` if it has not been checked.
    pub(crate) fn verdict(&self, claim: &Claim) -> Option<Verdict> {
        self.verdicts.get(claim).copied()
    }

    pub(crate) fn is_refused(&self, claim: &Claim) -> bool {
        self.verdict(claim).is_some_and(Verdict::is_refusal)
    }

    /// Sets or clears the claim's verdict, and returns whether it has changed.
    pub(crate) fn set_verdict(&mut self, claim: &Arc<Claim>, verdict: Option<Verdict>) -> bool {
        let before = match verdict {
            Some(verdict) => self.verdicts.insert(Arc::clone(claim), verdict),
            None => self.verdicts.remove(claim),
        };
        before != verdict
    }

    /// Records whether a host responds, and returns whether that has changed. A host is marked as
    /// unresponsive only if it has responded before, because a firewall may drop all liveness checks.
    pub(crate) fn set_answering(&mut self, host: Subnet, is_answering: bool) -> bool {
        self.version += u64::from(is_answering && !self.answering.contains_key(&host));
        (is_answering || self.answering.contains_key(&host))
            && self.answering.insert(host, is_answering) != Some(is_answering)
    }

    pub(crate) fn hosts_that_have_answered(&self) -> BTreeSet<Subnet> {
        self.answering.keys().copied().collect()
    }

    /// Returns whether the host currently responds, or `None` if it never has.
    pub(crate) fn is_answering(&self, host: Subnet) -> Option<bool> {
        self.answering.get(&host).copied()
    }

    /// Returns whether the address may appear in an answer.
    pub(super) fn is_usable(&self, target: &Target) -> bool {
        match self.verdict(&target.claim) {
            Some(Verdict::Confirmed) => true,
            Some(Verdict::Denied | Verdict::Unlisted) => false,
            Some(Verdict::Unknown) | None => {
                !self.is_stale(&target.claim) && !self.has_rebooted(target.claim.host)
            }
        }
    }

    /// Returns whether the target's container is considered to exist: its record is current, or its host has
    /// confirmed it.
    pub(super) fn is_present(&self, target: &Target) -> bool {
        !self.is_stale(&target.claim) || self.is_usable(target)
    }

    /// Returns the usable targets that are ready and whose hosts respond, or else all usable targets.
    pub(super) fn preferred<'a>(&self, targets: impl IntoIterator<Item = &'a Target>) -> Vec<&'a Target> {
        let mut targets: Vec<&Target> = targets.into_iter().filter(|target| self.is_usable(target)).collect();
        let is_good =
            |target: &&Target| target.is_ready && self.is_answering(target.claim.host) != Some(false);
        // Without any address a client such as nginx would exit, instead of trying again.
        if targets.iter().any(is_good) {
            targets.retain(is_good);
        }
        targets
    }

    /// Returns whether `client` is another host's overlayd, which may ask about this host's containers.
    pub(crate) fn is_other_host(&self, client: IpAddr) -> bool {
        let Some(len) = self.own_subnets.first().map(|own| own.len()) else { return false };
        Subnet::containing(client, len).is_some_and(|subnet| {
            self.peers.contains(&subnet) && [subnet.base(), subnet.first_host()].contains(&client)
        })
    }

    /// Returns the addresses of the local container with this ID, or `None` while the local containers are
    /// not known yet.
    pub(crate) fn own_addresses(&self, id: &str) -> Option<Vec<IpAddr>> {
        self.has_list.then(|| self.local_with_id(id).map(|target| target.address).collect())
    }

    fn local_with_id(&self, id: &str) -> impl Iterator<Item = &Target> {
        let targets = self.local.names.get(id).into_iter().flatten();
        targets.filter(move |target| target.claim.key.eq_ignore_ascii_case(id))
    }
}

fn digest<'a>(containers: impl Iterator<Item = &'a Target>) -> Digest {
    containers.map(|target| (target.claim.fingerprint, target.container.condition)).collect()
}
