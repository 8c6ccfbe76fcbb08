//! The steps of `cli cluster` that remove hosts and revoke keys. A certificate is reported as revoked only
//! after every store member has confirmed that it rejects it. Until then, the host stays in the `leaving`
//! list of the roster (the list of hosts in the store).

use anyhow::Result;
use cli_common::{
    hosts::{Entry, LeavingHost, Roster},
    output::with_causes,
};
use cli_protocol::cluster::{
    files, requests,
    store_wire::{Enforcement, Member, StoreChange},
};
use pki::identity::{KeyHash, Revocation};

use super::cluster::Cluster;
use crate::cluster::{
    planning::{
        cluster_checks,
        layout::Status,
        target::{Hosts, Target},
    },
    remote::Remote,
};

/// How long members may take to learn of a revocation, in seconds.
const PROPAGATION_TIMEOUT_S: u64 = 5;

impl<R: Remote> Cluster<'_, R> {
    /// Removes the members, files, certificates and subnet leases of the departing hosts. Returns the hosts
    /// for which this succeeded.
    pub(crate) async fn remove_leavers(&mut self) -> Result<Vec<LeavingHost>> {
        let mut leavers = self.roster.leaving.clone();
        if leavers.is_empty() {
            return Ok(leavers);
        }
        // Remove healthy members last: the quorum needs them until the dead ones have been removed.
        let store = self.read_store().await?;
        leavers.sort_by_key(|leaver| {
            store.members.iter().any(|member| Some(member.id) == leaver.member && member.is_serving)
        });
        let mut removed = Vec::new();
        for leaver in leavers {
            match self.remove_leaver(&leaver).await {
                Ok(()) => removed.push(leaver),
                Err(error) => self.fail(&format!(
                    "{} has not been removed from the cluster yet: {}. When that is fixed, run `cli \
                     cluster up`",
                    leaver.entry.host.name,
                    with_causes(&error)
                )),
            }
        }
        Ok(removed)
    }

    async fn remove_leaver(&mut self, LeavingHost { entry, member }: &LeavingHost) -> Result<()> {
        if let Some(target) = self.departures.iter().find(|target| target.id == entry.id) {
            // Drain the host's DNS records first, because it cannot notify other hosts once its certificates
            // are revoked.
            target.request(self.remote, requests::WithdrawNames).await?;
        }
        if let Some(id) = member {
            self.remove_member(*id).await?;
        }
        let revocations = self.roster.revocations_of(entry);
        self.revoke(revocations.clone()).await?;
        if let Some(target) = self.departures.iter().find(|target| target.id == entry.id) {
            self.ensure_no_member(target).await?;
            target.leave_for_good(self.session).await?;
        }
        // If another host has this address now, it takes over the subnet.
        let address = entry.host.reached_at();
        if self.roster.hosts.iter().all(|other| other.host.reached_at() != address) {
            self.change_store(StoreChange::DeleteLeases {
                address: address.into(),
                certificates: revocations,
            })
            .await?;
        }
        Ok(())
    }

    /// Writes the revocations to the store, if any member's release supports them. Otherwise
    /// [`Self::unconfirmed_revocations`] reports why.
    pub(crate) async fn revoke(&self, revocations: Vec<Revocation>) -> Result<()> {
        let members = self.read_store().await?.members;
        if members
            .iter()
            .any(|member| matches!(member.enforces, Enforcement::Revocations(_) | Enforcement::Nothing))
        {
            self.change_store(StoreChange::Revoke { revocations }).await?;
        }
        Ok(())
    }

    /// Moves aside the files that joining hosts still have from a cluster that they used to belong to.
    pub(super) async fn move_stale_files_aside(&mut self, hosts: &Hosts) -> Result<()> {
        for id in self.remaining(|id| hosts.contains(id)) {
            let take_down = async |cluster: &Self, target: &mut Target| {
                if cluster.layout.status != Status::Missing {
                    cluster.ensure_no_member(target).await?;
                }
                target.take_down(cluster.session).await
            };
            self.on_host(id, take_down).await?;
        }
        Ok(())
    }

    /// Asks every member whether it refuses these certificates. Returns the reason and the fix for each
    /// member that does not.
    pub(crate) async fn unconfirmed_revocations(&self, revocations: &[Revocation]) -> Result<Vec<String>> {
        let deadline = self.remote.elapsed_s() + PROPAGATION_TIMEOUT_S;
        loop {
            let mut members = self.read_store().await?.members;
            members.retain(|member| !revocations.iter().all(|revocation| member.refuses(revocation)));
            if members.is_empty() || self.remote.elapsed_s() >= deadline {
                return Ok(members.iter().map(|member| self.why_unconfirmed(member)).collect());
            }
            self.remote.pause().await;
        }
    }

    fn why_unconfirmed(&self, member: &Member) -> String {
        let hosts_member =
            |entry: &&Entry| member.peer_urls.contains(&files::peer_url(entry.host.reached_at()));
        let host = self.roster.hosts.iter().find(hosts_member);
        let name =
            host.map_or_else(|| format!("the member {:x}", member.id), |entry| entry.host.name.clone());
        match member.enforces {
            Enforcement::Unknown => {
                format!("{name} does not answer: run `cli cluster up` when it is back, or replace it")
            }
            Enforcement::Nothing => format!(
                "{name} serves clients without a certificate: check ETCD_CLIENT_CERT_AUTH and the URLs in \
                 its {}, and run `cli cluster up`",
                files::STORE_ENV
            ),
            Enforcement::Revocations(_) => format!("{name} has not caught up: run `cli cluster up` again"),
        }
    }

    /// Reports whether every member rejects the certificates of these removed hosts, and drops the confirmed
    /// hosts from the roster.
    pub(crate) async fn verify_removals(&mut self, removed: &[LeavingHost]) -> Result<()> {
        for LeavingHost { entry, .. } in removed {
            let name = &entry.host.name;
            let is_address_reused =
                self.roster.hosts.iter().any(|other| other.host.reached_at() == entry.host.reached_at());
            let subject =
                if is_address_reused { format!("the earlier installation of {name}") } else { name.clone() };
            let unconfirmed = self.unconfirmed_revocations(&self.roster.revocations_of(entry)).await?;
            if !unconfirmed.is_empty() {
                let unconfirmed = unconfirmed.join("\n  ");
                self.fail(&format!(
                    "{subject} is no longer in the cluster, but its certificates may still be accepted:\n  \
                     {unconfirmed}"
                ));
                continue;
            }
            let is_complete = self.roster.can_revoke(entry);
            if is_complete {
                self.screen.step(&format!(
                    "{subject} is no longer in the cluster. Its certificates are revoked at every member"
                ));
            } else {
                self.fail(&format!("{subject}: {}", cluster_checks::UNREVOKED));
            }
            self.update_roster(|roster: &mut Roster| {
                roster.leaving.retain(|leaver| leaver.entry.id != entry.id);
                roster.unrevoked.extend((!is_complete).then(|| name.clone()));
            })
            .await?;
        }
        Ok(())
    }

    /// Revokes the previous keys of worker hosts whose overlayd has been restarted with a new key.
    pub(crate) async fn revoke_old_keys(&mut self, hosts: &Hosts) -> Result<()> {
        for Target { id, host, credentials, .. } in
            self.targets.clone().into_iter().filter(|target| hosts.contains(&target.id))
        {
            let Some(entry) = self.roster.entry(id) else { continue };
            let old_keys: Vec<KeyHash> = entry.keys.difference(&credentials.keys()).copied().collect();
            let unshared = old_keys.iter().filter(|key| !self.roster.is_shared(key, id));
            let revocations: Vec<Revocation> = unshared.copied().map(Revocation::Key).collect();
            self.revoke(revocations.clone()).await?;
            let unconfirmed = self.unconfirmed_revocations(&revocations).await?;
            let name = &host.name;
            if !unconfirmed.is_empty() {
                self.fail(&format!(
                    "{name} has a new key, but the old one may still be accepted:\n  {}",
                    unconfirmed.join("\n  ")
                ));
                continue;
            }
            self.screen.step(&if revocations.len() == old_keys.len() {
                format!(
                    "{name} has only the permissions that overlayd needs. Its old key is revoked at every \
                     member"
                )
            } else {
                format!("{name} has a new key. The old one stays valid, because another host has it too")
            });
            self.update_roster(|roster: &mut Roster| {
                if let Some(entry) = roster.entry_mut(id) {
                    entry.keys.retain(|key| !old_keys.contains(key));
                }
            })
            .await?;
        }
        Ok(())
    }
}
