//! The steps of `cli cluster` that manage store members: bootstrapping the store, starting, adding and
//! removing members, and moving the data of removed members aside.

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use cli_common::{hosts, output};
use cli_protocol::cluster::{
    files, requests,
    store_wire::{Member, StoreChange, StoreState},
    wire::{Diagnosis, Service},
};

use super::cluster::{Cluster, format_host_count};
use crate::cluster::{
    planning::{
        cluster_checks::unhealthy_member_advice,
        credentials::{Credentials, TrustedCas},
        maintenance,
        recognize::{listens_at, member_on},
        step::MemberSettings,
        target::{Hosts, PerHost, Target},
    },
    remote::Remote,
};

/// How long all members may take to become healthy, in seconds.
const START_TIMEOUT_S: u64 = 60;

/// Returns the contents of `store.env` for a member that has not started yet. `cluster` is its
/// `ETCD_INITIAL_CLUSTER`, and `is_new_cluster` is false if it joins an existing cluster.
pub(crate) fn settings(
    Target { host, machine, .. }: &Target,
    changes: &MemberSettings,
    name: &str,
    cluster: &str,
    is_new_cluster: bool,
) -> String {
    let existing =
        machine.file(files::STORE_ENV).unwrap_or(include_str!("../../../../../packaging/store.env"));
    let mut variables = files::store_settings(host, name, cluster, is_new_cluster);
    // Clients may depend on the member's other URLs, such as a local one from before an adoption.
    if let Some(urls) =
        files::variable(existing, files::CLIENT_URLS).filter(|urls| listens_at(urls, host.address))
    {
        variables.retain(|(name, _)| *name != files::CLIENT_URLS);
        variables.push((files::CLIENT_URLS, urls.to_owned()));
    }
    if machine.file(files::CRL).is_some() {
        // Certificates that an earlier release revoked are listed only in the CRL.
        variables.extend(files::crl_settings());
    }
    variables.extend(changes.variables.iter().filter(|(name, _)| *name != files::COMPACTION).cloned());
    variables.extend(maintenance::compaction(existing));
    files::with_variables(existing, "", &variables)
}

/// Returns the name for the new member at `url`, and its `ETCD_INITIAL_CLUSTER`. The host's name may be
/// taken, because a member keeps its name when its host is renamed.
fn join_settings(host: &str, url: &str, members: &[Member]) -> Result<(String, String)> {
    let is_new_member = |member: &Member| member.peer_urls.iter().any(|peer_url| peer_url == url);
    let id =
        members.iter().find(|member| is_new_member(member)).context("the store has not added its member")?.id;
    let is_taken = members.iter().any(|member| member.name == host && !is_new_member(member));
    let name = if is_taken { format!("{host}-{id:x}") } else { host.to_owned() };
    let mut initial_cluster = Vec::new();
    for member in members {
        let other =
            if hosts::is_name(&member.name) { member.name.clone() } else { format!("{:x}", member.id) };
        for url in &member.peer_urls {
            ensure!(hosts::is_destination(url), "the store has a member with the URL {url:?}");
            initial_cluster.push(format!("{}={url}", if is_new_member(member) { &name } else { &other }));
        }
    }
    Ok((name, initial_cluster.join(",")))
}

impl<R: Remote> Cluster<'_, R> {
    /// Bootstraps the store: configures the initial members and starts them together, because they need each
    /// other for a quorum.
    pub(super) async fn bootstrap_store(&mut self, members: &PerHost<MemberSettings>) -> Result<()> {
        let remote = self.remote;
        let all = self.roster.list();
        let cluster = files::initial_cluster(all.iter().filter(|host| host.is_store));
        // Write all settings first. After an interruption, they distinguish an initial member that has not
        // started yet from a host that has lost its data.
        let configure = async |target: &mut Target, changes: &MemberSettings| {
            let settings = settings(target, changes, &target.host.name, &cluster, true);
            target.write(remote, files::STORE_ENV, 0o640, &settings).await
        };
        let configured = self.on_hosts(members, configure).await?;
        ensure!(
            2 * configured > all.iter().filter(|host| host.is_store).count(),
            "too few hosts are left for the store. Run the same command again when this is fixed"
        );
        self.without_member.clear();
        let status = self.start_members(&members.keys().copied().collect()).await?;
        self.screen.step(&status);
        Ok(())
    }

    /// Starts the members of these hosts, and waits for the store. Returns a status line with the number of
    /// healthy members.
    pub(crate) async fn start_members(&mut self, hosts: &Hosts) -> Result<String> {
        let remote = self.remote;
        let start = async |target: &mut Target| target.start_store(remote).await;
        self.for_each_target(|target| hosts.contains(&target.id), start).await?;
        self.wait_for_store().await.context("the store did not start")
    }

    /// Starts the `stopped` members, and then adds the `new` members one at a time.
    pub(super) async fn add_members(&mut self, stopped: &Hosts, new: &PerHost<MemberSettings>) -> Result<()> {
        if self.remaining(|id| stopped.contains(id) || new.contains_key(id)).is_empty() {
            return Ok(());
        }
        let mut status = self.start_members(stopped).await?;
        for id in self.remaining(|id| new.contains_key(id)) {
            let join = async |cluster: &Self, target: &mut Target| cluster.join(target, &new[&id]).await;
            self.on_host(id, join).await?;
            self.without_member.remove(&id);
            status = self.wait_for_store().await?;
        }
        self.screen.step(&status);
        Ok(())
    }

    /// Adds a member with a new id for this host. An existing member at its address has lost its data, and is
    /// removed: it must not return with its old id.
    async fn join(&self, target: &mut Target, changes: &MemberSettings) -> Result<()> {
        let url = files::peer_url(target.host.reached_at());
        if let Some(member) = self.read_store().await?.member_at(&url) {
            if member.is_serving {
                // An earlier command started it just before this one inspected the host.
                return Ok(());
            }
            self.remove_member(member.id).await?;
        }
        self.ensure_no_member(target).await?;
        target.move_data_aside(self.session).await?;
        self.change_store(StoreChange::AddMember { peer_url: url.clone() }).await?;
        let (name, cluster) = join_settings(&target.host.name, &url, &self.read_store().await?.members)?;
        let settings = settings(target, changes, &name, &cluster, false);
        target.write(self.remote, files::STORE_ENV, 0o640, &settings).await?;
        target.start_store(self.remote).await
    }

    /// Restarts the members whose settings change, one at a time, and only while all members are healthy.
    pub(super) async fn restart_members(&mut self, members: &PerHost<MemberSettings>) -> Result<()> {
        let remote = self.remote;
        let mut to_restart: Vec<&Target> =
            self.targets.iter().filter(|target| members.contains_key(&target.id)).collect();
        if to_restart.is_empty() {
            return Ok(());
        }
        let store = self.read_store().await?;
        // Restart the leader last, so that leadership changes only once.
        to_restart.sort_by_key(|target| {
            member_on(&target.machine, Some(&target.host), &store).is_some_and(|member| member.is_leader)
        });
        for (id, name) in
            to_restart.into_iter().map(|target| (target.id, target.host.name.clone())).collect::<Vec<_>>()
        {
            if !self.read_store().await?.members.iter().all(|member| member.is_serving) {
                self.fail(&format!(
                    "{name}: its member was not restarted, because another member is \
                    unhealthy. Run the same command again when that is fixed"
                ));
                continue;
            }
            let restart = async |target: &mut Target| {
                let settings = target.machine.facts.weft.file(files::STORE_ENV);
                let settings = files::with_variables(settings, "", &members[&id].variables);
                target.write(remote, files::STORE_ENV, 0o640, &settings).await?;
                target.restart(remote, Service::Store).await
            };
            if self.for_each_target(|target| target.id == id, restart).await? > 0 {
                let status = self.wait_for_store().await?;
                self.screen.step(&format!("{name}: the member has its new settings. {status}"));
            }
        }
        Ok(())
    }

    /// Turns the daily backups on.
    pub(super) async fn start_backups(&mut self, hosts: &Hosts) -> Result<()> {
        let session = self.session;
        let start = async |target: &mut Target| target.start_backups(session).await;
        let count = self.for_each_target(|target| hosts.contains(&target.id), start).await?;
        if count > 0 {
            // Report only the timer here. A failed first backup is reported separately.
            self.screen.step(&format!("backups: the timer runs on {}", format_host_count(count)));
        }
        Ok(())
    }

    /// Removes the members of hosts that stay in the cluster as worker hosts. A member is removed only if all
    /// remaining members are healthy.
    pub(super) async fn retire_members(&mut self, hosts: &Hosts) -> Result<()> {
        let layout = self.layout;
        for Target { id, host, .. } in layout.targets.iter().filter(|target| hosts.contains(&target.id)) {
            let retire = async |cluster: &Self, target: &mut Target| cluster.retire(target).await;
            if self.on_host(*id, retire).await? {
                let status = self.wait_for_store().await?;
                self.screen.step(&format!("{} has no member any more. {status}", host.name));
            }
        }
        Ok(())
    }

    async fn retire(&self, target: &mut Target) -> Result<()> {
        let store = self.read_store().await?;
        if let Some(member) = member_on(&target.machine, Some(&target.host), &store) {
            for host in self.roster.list().iter().filter(|host| host.is_store) {
                let remaining_member = store.member_at(&files::peer_url(host.reached_at()));
                ensure!(
                    remaining_member.is_some_and(|member| member.is_serving),
                    "it keeps its member, because the member on {} is unhealthy",
                    host.name
                );
            }
            self.remove_member(member.id).await?;
        }
        self.ensure_no_member(target).await?;
        target.request(self.remote, requests::DisableMember).await?;
        target.move_data_aside(self.session).await?;
        // Delete the server certificate last: its presence tells a rerun that this step is unfinished.
        let [admin, admin_key] = files::certificate("admin");
        let [server, server_key] = files::certificate("server");
        for path in [files::STORE_ENV, files::CLI_ENV, &admin, &admin_key, &server_key, &server] {
            target.delete(self.remote, path).await?;
            target.machine.facts.weft.files.remove(path);
        }
        target.machine.facts.weft.has_data = false;
        let trusted = TrustedCas::new(target.machine.facts.weft.file(files::CA));
        target.credentials = Credentials::new(&target.machine, &trusted);
        Ok(())
    }

    /// Removes a member, and waits until the store no longer lists it.
    pub(crate) async fn remove_member(&self, id: u64) -> Result<()> {
        let deadline = self.remote.elapsed_s() + START_TIMEOUT_S;
        loop {
            let removed = self.change_store(StoreChange::RemoveMember { id }).await;
            if self.read_store().await?.members.iter().all(|member| member.id != id) {
                return Ok(());
            }
            removed.context("its member cannot be removed")?;
            ensure!(
                self.remote.elapsed_s() < deadline,
                "its member is still in the store after {START_TIMEOUT_S} s"
            );
            self.remote.pause().await;
        }
    }

    /// Confirms with a quorum read that the host has no current member. Call this before moving the host's
    /// data aside.
    pub(crate) async fn ensure_no_member(&self, target: &Target) -> Result<()> {
        if let Some(member) = member_on(&target.machine, Some(&target.host), &self.read_store().await?) {
            bail!("its files were left in place, because it still hosts the store member {:x}", member.id);
        }
        Ok(())
    }

    /// Waits until the store has a quorum and the members on all targets are healthy. Returns a status line
    /// with the number of healthy members. Marks a host as unfinished if its member does not come up.
    pub(crate) async fn wait_for_store(&mut self) -> Result<String> {
        let deadline = self.remote.elapsed_s() + START_TIMEOUT_S;
        loop {
            let read =
                self.with_store(async |through, endpoints| self.query_store(through, endpoints).await).await;
            let empty = StoreState::default();
            let store = read.as_ref().unwrap_or(&empty);
            let is_pending = |Target { id, host, machine, .. }: &&Target| {
                let is_expected = self.roster.entry(*id).is_some()
                    && host.is_store
                    && !self.without_member.contains(id)
                    && !self.unfinished.contains(&host.name);
                is_expected && !member_on(machine, Some(host), store).is_some_and(|member| member.is_serving)
            };
            let pending: Vec<&Target> = self.targets.iter().filter(is_pending).collect();
            let healthy = store.members.iter().filter(|member| member.is_serving).count();
            let mut text = match &read {
                Ok(store) => format!("store: {healthy} of {} members are healthy", store.members.len()),
                Err(error) => {
                    format!("store: no member answers ({})", output::with_causes(error))
                }
            };
            // Members that are still starting do not answer, which is an error only at the deadline.
            self.screen.progress(if read.is_ok() { &text } else { "store: waiting for its members" });
            if store.has_quorum && pending.is_empty() {
                return Ok(text);
            }
            if self.remote.elapsed_s() >= deadline {
                text = format!("{text} after {START_TIMEOUT_S} s");
                for Target { host, machine, .. } in &pending {
                    let request = requests::Diagnose { endpoints: Vec::new(), what: Diagnosis::StoreLog };
                    let log = self.remote.request(machine, request).await;
                    let log = log.map_or_else(|error| error.to_string(), |log| log.stdout);
                    text = format!("{text}\n  {}: its member is not serving: {}", host.name, log.trim());
                    if store.has_quorum {
                        text = format!("{text}\n  {}: {}", host.name, unhealthy_member_advice(&host.name));
                    }
                }
                let names: Vec<String> = pending.iter().map(|target| target.host.name.clone()).collect();
                self.unfinished.extend(names);
                return if store.has_quorum { Ok(text) } else { Err(anyhow!(text)) };
            }
            self.remote.pause().await;
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn new_member_gets_a_unique_name() {
        let member = |id: u64, name: &str| Member {
            id,
            name: name.to_owned(),
            peer_urls: vec![format!("https://10.0.0.{id}:2380")],
            ..Member::default()
        };
        // The first member's host has since been renamed, and the second member has never started.
        let members = [member(1, "web1"), member(2, ""), member(3, "")];
        let (name, all) = join_settings("web1", "https://10.0.0.3:2380", &members).unwrap();
        assert_eq!(name, "web1-3");
        assert_eq!(all, "web1=https://10.0.0.1:2380,2=https://10.0.0.2:2380,web1-3=https://10.0.0.3:2380");
    }
}
