//! Finds a cluster's hosts, and keeps one connection to the agent on each of them for the whole command.

mod agent;
mod login;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use cli_common::{
    hosts::{
        self, Fingerprints, Roster,
        locate::{Inventory, Scope, Source, no_cluster},
    },
    output::with_causes,
    section::english_list,
};
use cli_protocol::{
    Call,
    projects::{DockerFacts, Facts, RegistryChange, requests, requests::Request},
    version,
};
use cli_ssh::ssh::Ssh;
use futures_util::future::join_all;
use overlay_api::services::Registry;

pub(crate) use self::agent::{Agent, Agents};
use self::login::Patience;
use crate::args::ClusterArgs;

/// A host whose agent responds.
pub(crate) struct Host {
    pub(crate) listed: hosts::Host,
    pub(crate) facts: Facts,
    pub(crate) uses_sudo: bool,
    pub(crate) agent: Agent,
}

pub(crate) struct Cluster {
    /// The hosts that respond, in the order of the cluster's list.
    pub(crate) hosts: Vec<Host>,
    /// The hosts that do not respond, or whose Docker does not, each with the reason.
    pub(crate) down: BTreeMap<String, String>,
    /// Those of the hosts in `down` that the command has not waited for. See [`Self::connect_briefly`].
    pub(crate) postponed: BTreeSet<String>,
    /// The hosts that the operator has told the command to skip.
    pub(crate) skipped: Vec<String>,
    /// All hosts of the cluster.
    pub(crate) listed: Vec<hosts::Host>,
    /// The service registry, or the reason why the store cannot be read.
    pub(crate) registry: Result<Registry, String>,
    /// The registry to use if the store cannot be read. Only a command that changes nothing there has one.
    saved_registry: Option<Registry>,
    pub(crate) inventory: Inventory,
    fingerprints: Fingerprints,
}

impl Host {
    pub(crate) fn name(&self) -> &str {
        &self.listed.name
    }

    pub(crate) fn docker(&self) -> Option<&DockerFacts> {
        self.facts.docker.as_ref()?.as_ref().ok()
    }

    /// Fails if the host's Weft is older than this program, whose newest features it would need.
    pub(crate) fn require_own_release(&self) -> Result<()> {
        let release = version::own();
        ensure!(
            self.facts.agent.is_at_least(&release),
            "{}: this command needs Weft {release} there: run `cli cluster upgrade`",
            self.name()
        );
        Ok(())
    }

    /// See [`Agent::request`].
    pub(crate) async fn request<C: Call<Protocol = Request>>(&self, call: C) -> Result<C::Response> {
        self.agent.request(call).await
    }

    pub(crate) async fn read_chunk(&self) -> Result<Option<Vec<u8>>> {
        self.agent.read_chunk().await
    }

    pub(crate) async fn write_chunk(&self, chunk: &[u8]) -> Result<()> {
        self.agent.write_chunk(chunk).await
    }
}

/// Runs requests at once. Unlike `try_join_all`, this drops none of them when another one fails.
pub(crate) async fn all<T>(
    requests: impl IntoIterator<Item = impl Future<Output = Result<T>>>,
) -> Result<Vec<T>> {
    join_all(requests).await.into_iter().collect()
}

impl Cluster {
    /// Logs in to all hosts except those in `skip`. The inventory is also looked for above `project_dir`.
    pub(crate) async fn connect(
        ssh: &Ssh,
        args: &ClusterArgs,
        project_dir: Option<&Path>,
        skip: &[String],
    ) -> Result<Self> {
        Self::open(ssh, find_inventory(args, project_dir)?, skip, Patience::Full).await
    }

    /// Works like [`Self::connect`], but postpones the hosts that SSH does not reach soon after the others.
    /// If the command turns out to need one of them, it calls [`Self::wait_for_all`].
    pub(crate) async fn connect_briefly(ssh: &Ssh, args: &ClusterArgs, skip: &[String]) -> Result<Self> {
        Self::open(ssh, find_inventory(args, None)?, skip, Patience::Brief).await
    }

    async fn open(ssh: &Ssh, inventory: Inventory, skip: &[String], patience: Patience) -> Result<Self> {
        let shown = inventory.path.display().to_string();
        let text = inventory.read()?;
        let listed = hosts::parse(&text).context(shown.clone())?;
        ensure!(!listed.is_empty(), "{shown} names no host: create a cluster with `cli cluster up HOST`");
        let fingerprints = Fingerprints::read(&text);

        let registry = Err("no host with a store member responds".to_owned());
        let mut cluster = Self {
            hosts: Vec::new(),
            down: BTreeMap::new(),
            postponed: BTreeSet::new(),
            skipped: skip.to_vec(),
            listed,
            registry,
            saved_registry: None,
            inventory,
            fingerprints,
        };
        cluster.discover(ssh, patience).await?;
        if cluster.registry.is_err() {
            cluster.wait_for_all(ssh).await?;
        }

        cluster.skipped = skip.iter().map(|name| cluster.resolve(name)).collect::<Result<_>>()?;
        Ok(cluster)
    }

    /// Logs in to the postponed hosts, for as long as that takes.
    pub(crate) async fn wait_for_all(&mut self, ssh: &Ssh) -> Result<()> {
        if self.postponed.is_empty() {
            return Ok(());
        }

        for name in std::mem::take(&mut self.postponed) {
            self.down.remove(&name);
        }
        self.discover(ssh, Patience::Full).await
    }

    /// Logs in again to the hosts that were down, or whose connections are lost, and reads the store again.
    pub(crate) async fn reconnect(&mut self, ssh: &Ssh) -> Result<()> {
        let answers = join_all(self.hosts.iter().map(|host| host.request(requests::Heartbeat))).await;
        for (host, answer) in std::mem::take(&mut self.hosts).into_iter().zip(answers) {
            // An agent connects to Docker only once, and Docker may have started after it.
            if answer.is_ok() && !self.down.contains_key(host.name()) {
                self.hosts.push(host);
            }
        }
        self.down.clear();
        self.postponed.clear();

        let known = self.registry.clone();
        let discovered = self.discover(ssh, Patience::Brief).await;
        // The last known registry still tells an active instance from its copies.
        if self.registry.is_err() {
            self.registry = known;
        }
        discovered
    }

    async fn discover(&mut self, ssh: &Ssh, patience: Patience) -> Result<()> {
        self.log_in(ssh, patience).await;

        // The inventory is only a copy. Another operator may have added or removed hosts since.
        if let Some(roster) = self.read_store().await? {
            self.follow(roster.list());
            self.log_in(ssh, patience).await;
        }
        Ok(())
    }

    /// Replaces the list of hosts with the store's, and drops the hosts that it does not have.
    fn follow(&mut self, mut roster: Vec<hosts::Host>) {
        // This operator may reach a host under another SSH destination than the one who has added it.
        for host in &mut roster {
            if let Some(known) = self.listed.iter().find(|known| known.reached_at() == host.reached_at()) {
                host.ssh.clone_from(&known.ssh);
            }
        }

        self.hosts.retain(|host| roster.iter().any(|other| other.name == host.name()));
        let previous = &self.listed;
        self.down.retain(|name, _| roster.iter().any(|host| host.name == *name && previous.contains(host)));
        self.postponed.retain(|name| self.down.contains_key(name));
        self.listed = roster;
    }

    /// Reads the registry through the first host that can, and returns the roster.
    pub(crate) async fn read_store(&mut self) -> Result<Option<Roster>> {
        let state = match self.through_store_host(requests::ReadCluster).await {
            Ok(state) => state,
            Err(error) => {
                self.registry = self.saved_registry.clone().ok_or_else(|| with_causes(&error));
                return Ok(None);
            }
        };

        let registry = if state.has_quorum { Some(state.registry) } else { self.saved_registry.clone() };
        self.registry = registry.ok_or_else(|| "it has no quorum".to_owned());
        state
            .roster
            .map(|json| Roster::parse(&json).context("the store's list of hosts is invalid"))
            .transpose()
    }

    /// Falls back to the newest copy of the registry that a host has saved, if there is one. Only a command
    /// that changes nothing in the store may do that.
    pub(crate) async fn use_saved_registry(&mut self) {
        let copies =
            join_all(self.docker_hosts().map(|host| host.request(requests::ReadSavedRegistry))).await;
        if let Some(newest) = copies.into_iter().flatten().max_by_key(Registry::version) {
            self.registry = Ok(newest.clone());
            self.saved_registry = Some(newest);
        }
    }

    pub(crate) async fn change_registry(&self, change: RegistryChange) -> Result<()> {
        self.through_store_host(requests::ChangeRegistry(change)).await
    }

    /// Has the entry hosts copy the routes from the store. All hosts are asked, because one may just have
    /// become one.
    pub(crate) async fn sync_routes(&self) -> Result<()> {
        let is_entry = |host: &&Host| {
            self.registry.iter().flat_map(Registry::entry_hosts).any(|name| name == host.name())
        };
        let (entry_hosts, others): (Vec<&Host>, Vec<&Host>) = self.docker_hosts().partition(is_entry);
        let mut results = join_all(others.iter().map(|host| host.request(requests::SyncRoutes))).await;

        // Let's Encrypt merges an account's simultaneous orders of one name, and only one host can complete
        // that order.
        for host in entry_hosts {
            results.push(host.request(requests::SyncRoutes).await);
        }
        results.into_iter().collect::<Result<()>>().context("cannot update the routes")
    }

    async fn through_store_host<C: Call<Protocol = Request> + Clone>(&self, call: C) -> Result<C::Response> {
        let mut result = Err(anyhow!("no host with a store member responds"));
        for host in self.hosts.iter().filter(|host| host.listed.is_store) {
            result = host.request(call.clone()).await;
            if result.is_ok() {
                break;
            }
        }
        result
    }

    pub(crate) fn host(&self, name: &str) -> Result<&Host> {
        self.hosts.iter().find(|host| host.name() == name).with_context(|| format!("{name} is not connected"))
    }

    /// Returns whether no host is down or skipped.
    pub(crate) fn has_all_hosts(&self) -> bool {
        self.down.is_empty() && self.skipped.is_empty()
    }

    /// Returns the hosts on which Docker responds.
    pub(crate) fn docker_hosts(&self) -> impl Iterator<Item = &Host> {
        self.hosts.iter().filter(|host| host.docker().is_some())
    }

    /// Returns the name of the host that a name, an address or an SSH destination refers to.
    pub(crate) fn resolve(&self, name: &str) -> Result<String> {
        let Some(host) = self.listed.iter().find(|host| host.is_called(name)) else {
            bail!("the cluster has no host {name}, only {}", self.names());
        };
        Ok(host.name.clone())
    }

    pub(crate) fn names(&self) -> String {
        english_list(self.listed.iter().map(|host| &host.name))
    }
}

fn find_inventory(args: &ClusterArgs, project_dir: Option<&Path>) -> Result<Inventory> {
    if let Some(path) = &args.list {
        return Ok(Inventory::explicit(path));
    }

    // On a host, its own cluster takes precedence over the selected one.
    let found = Inventory::find(Scope::Everywhere, project_dir)?;
    let is_default = found.as_ref().is_none_or(|inventory| inventory.source == Source::Selection);
    if is_default && Path::new(hosts::FILE).is_file() {
        return Ok(Inventory::explicit(hosts::FILE));
    }
    found.with_context(no_cluster)
}
