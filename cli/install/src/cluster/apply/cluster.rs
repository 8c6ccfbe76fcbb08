//! [`Cluster`], the state of a `cli cluster` command while it applies its plan, and the steps that are common
//! to all hosts, such as installing binaries, writing settings and starting overlayd. Each step is
//! idempotent.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use cli_common::{
    exit::Exit,
    hosts::{self, Roster},
    output::with_causes,
    run::Output,
};
use cli_protocol::cluster::{
    files, requests,
    store_wire::{StoreChange, StoreState},
    wire::{AllowRule, Diagnosis},
};
use cli_ssh::{finding::Finding, screen::Screen};
use futures_util::future::join_all;
use pki::identity::HostId;

use crate::cluster::{
    planning::{
        layout::Layout,
        plan::newest_crl,
        ports,
        step::{OverlaySettings, RuntimeSetup},
        target::{Hosts, PerHost, Target},
    },
    probes,
    remote::Remote,
    session::Session,
};

/// How long requests to the store are retried while it may be electing a leader, in seconds.
const RETRY_TIMEOUT_S: u64 = 15;

/// The state that the steps share.
pub(crate) struct Cluster<'a, R> {
    pub(crate) session: &'a Session<'a, R>,
    /// The state from which the plan was made.
    pub(crate) layout: &'a Layout,
    pub(crate) remote: &'a R,
    pub(crate) screen: &'a Screen,
    /// The list of all hosts of the cluster, including unreachable ones.
    pub(crate) roster: Roster,
    /// The hosts that the command is still working on. [`Self::for_each_target`] drops a host when its step
    /// fails.
    pub(crate) targets: Vec<Target>,
    /// The departing hosts that still have their files.
    pub(crate) departures: Vec<Target>,
    /// The store hosts whose members have not been added yet.
    pub(crate) without_member: Hosts,
    /// The URL to use during a restore, while the store does not listen at its usual URLs.
    pub(crate) endpoint_override: Option<String>,
    /// The hosts on which a step has failed.
    pub(crate) unfinished: BTreeSet<String>,
    /// Whether a failure other than those in `unfinished` has been printed. Either kind makes the exit code
    /// 1.
    pub(crate) has_failed: bool,
}

pub(crate) fn format_host_count(count: usize) -> String {
    cli_common::section::plural(count, "host")
}

impl<'a, R: Remote> Cluster<'a, R> {
    pub(crate) fn new(session: &'a Session<'a, R>, layout: &'a Layout) -> Self {
        Self {
            session,
            layout,
            remote: session.remote,
            screen: session.screen,
            roster: layout.roster.clone(),
            targets: layout.targets.clone(),
            departures: layout.departures.clone(),
            without_member: Hosts::new(),
            endpoint_override: None,
            unfinished: BTreeSet::new(),
            has_failed: false,
        }
    }

    /// Runs `step` concurrently on all hosts that have work. A host that fails is reported and dropped from
    /// the targets. Returns how many succeeded.
    ///
    /// # Errors
    /// Fails if no target remains because all hosts have failed.
    pub(crate) async fn for_each_target(
        &mut self,
        has_work: impl Fn(&Target) -> bool,
        step: impl AsyncFn(&mut Target) -> Result<()>,
    ) -> Result<usize> {
        let attempts = self
            .targets
            .iter_mut()
            .map(async |target| if has_work(target) { step(target).await.map(|()| true) } else { Ok(false) });
        let mut results = join_all(attempts).await.into_iter();
        let mut count = 0;
        let screen = self.screen;
        let unfinished = &mut self.unfinished;
        self.targets.retain(|target| match results.next() {
            Some(Err(error)) => {
                screen.step(&format!("{}: {}", target.host.name, with_causes(&error)));
                unfinished.insert(target.host.name.clone());
                false
            }
            result => {
                count += usize::from(matches!(result, Some(Ok(true))));
                true
            }
        });
        ensure!(
            !self.targets.is_empty(),
            "every host has failed. Run the same command again when this is fixed"
        );
        Ok(count)
    }

    /// Works like [`Self::for_each_target`] on the hosts in `work`, and passes each its part.
    pub(crate) async fn on_hosts<T>(
        &mut self,
        work: &PerHost<T>,
        step: impl AsyncFn(&mut Target, &T) -> Result<()>,
    ) -> Result<usize> {
        let run = async |target: &mut Target| {
            let part = &work[&target.id];
            step(target, part).await
        };
        self.for_each_target(|target| work.contains_key(&target.id), run).await
    }

    /// Runs a step that needs the store on one host. Returns whether it has succeeded. If not, the host is
    /// reported and dropped from the targets.
    pub(super) async fn on_host(
        &mut self,
        id: HostId,
        step: impl AsyncFn(&Self, &mut Target) -> Result<()>,
    ) -> Result<bool> {
        let Some(index) = self.targets.iter().position(|target| target.id == id) else { return Ok(false) };
        let mut target = self.targets[index].clone();
        let failure = step(&*self, &mut target).await.err().map(|error| with_causes(&error));
        self.targets[index] = target;

        let Some(why) = failure else { return Ok(true) };
        self.for_each_target(|target| target.id == id, async |_| Err(anyhow!("{why}"))).await?;
        Ok(false)
    }

    /// Returns the ids of those of these hosts that are still targets, in the targets' order.
    pub(super) fn remaining(&self, is_chosen: impl Fn(&HostId) -> bool) -> Vec<HostId> {
        self.targets.iter().map(|target| target.id).filter(is_chosen).collect()
    }

    /// Prints a failure. The command continues, and ends with exit code 1.
    pub(crate) fn fail(&mut self, text: &str) {
        self.screen.step(text);
        self.has_failed = true;
    }

    fn endpoints(&self) -> Vec<String> {
        if let Some(url) = &self.endpoint_override {
            return vec![url.clone()];
        }
        let mut urls = files::client_urls(&self.roster.list());
        // While the store is stopped, the roster may be out of date.
        for target in self.targets.iter().filter(|target| target.machine.has_data()) {
            let url = hosts::client_url(target.host.reached_at());
            if !urls.contains(&url) {
                urls.push(url);
            }
        }
        urls
    }

    /// Runs a store request through each host with an admin certificate in turn, and returns the first
    /// successful result.
    pub(crate) async fn with_store<T>(
        &self,
        request: impl AsyncFn(&Target, &[String]) -> Result<T>,
    ) -> Result<T> {
        let mut admins: Vec<&Target> =
            self.targets.iter().filter(|target| target.credentials.has("admin")).collect();
        admins.sort_by_key(|target| !target.machine.has_data());
        let endpoints = self.endpoints();
        let mut failure = anyhow!("no host with a store member is available");
        for target in admins {
            match request(target, &endpoints).await {
                Ok(answer) => return Ok(answer),
                Err(error) => failure = error.context(target.host.name.clone()),
            }
        }
        Err(failure)
    }

    /// Calls [`Self::with_store`], and retries failures for [`RETRY_TIMEOUT_S`] seconds.
    async fn with_store_retrying<T>(
        &self,
        request: impl AsyncFn(&Target, &[String]) -> Result<T>,
    ) -> Result<T> {
        let deadline = self.remote.elapsed_s() + RETRY_TIMEOUT_S;
        loop {
            match self.with_store(&request).await {
                Err(_) if self.remote.elapsed_s() < deadline => self.remote.pause().await,
                answer => return answer,
            }
        }
    }

    /// Reads the store's state, which need not have a quorum.
    pub(super) async fn query_store(&self, through: &Target, endpoints: &[String]) -> Result<StoreState> {
        through.request(self.remote, requests::ReadStore { endpoints: endpoints.to_vec() }).await
    }

    /// Reads the store's state with a quorum read.
    pub(crate) async fn read_store(&self) -> Result<StoreState> {
        self.with_store_retrying(async |through, endpoints| {
            let store = self.query_store(through, endpoints).await?;
            ensure!(store.has_quorum, "the store has no quorum");
            Ok(store)
        })
        .await
    }

    /// Returns `false` if the change's precondition does not hold. After an error, the change may still have
    /// been applied.
    pub(crate) async fn change_store(&self, change: StoreChange) -> Result<bool> {
        self.with_store_retrying(async |through, endpoints| {
            let request = requests::ChangeStore { endpoints: endpoints.to_vec(), change: change.clone() };
            through.request(self.remote, request).await
        })
        .await
    }

    /// Writes the planned roster, unless the stored one has changed since the plan was made.
    pub(crate) async fn record_roster(&self) -> Result<()> {
        self.roster.check().map_err(|why| anyhow!("the list of hosts was not updated: {why}"))?;
        let json = self.roster.to_json();
        let change = StoreChange::Roster { json: json.clone(), revision: self.layout.store.revision };
        // The comparison also fails if an earlier attempt succeeded and its response was lost.
        if !self.change_store(change).await? && self.read_store().await?.roster != Some(json) {
            bail!(
                "somebody else has changed the list of hosts in the meantime. Run the same command again to \
                 get a new plan"
            );
        }
        Ok(())
    }

    /// Applies `update` to the store's current roster, and retries on a conflict.
    pub(crate) async fn update_roster(&mut self, update: impl Fn(&mut Roster)) -> Result<()> {
        const ATTEMPTS: usize = 10;
        let before = self.roster.clone();
        update(&mut self.roster);
        if self.roster == before {
            return Ok(());
        }
        for _ in 0..ATTEMPTS {
            let StoreState { roster, revision, .. } = self.read_store().await?;
            let json = roster.context("somebody has deleted the store's list of hosts")?;
            let mut roster =
                Roster::parse(&json).map_err(|why| anyhow!("the store's list of hosts: {why}"))?;
            update(&mut roster);
            if self.change_store(StoreChange::Roster { json: roster.to_json(), revision }).await? {
                return Ok(());
            }
        }
        bail!("somebody else keeps changing the list of hosts. Run the same command again")
    }

    /// Opens ports in the hosts' firewalls and tests them again. Returns the findings, and updates
    /// `path_mtu`.
    pub(super) async fn open_ports(
        &mut self,
        rules: &PerHost<Vec<AllowRule>>,
        path_mtu: &mut Option<u16>,
    ) -> Result<Vec<Finding>> {
        let remote = self.remote;
        if self.on_hosts(rules, async |target, rules| target.open_ports(remote, rules).await).await? == 0 {
            return Ok(Vec::new());
        }
        let machines: Vec<_> = self.targets.iter().map(|target| (&target.host, &target.machine)).collect();
        let probes = probes::test_ports(remote, &machines).await?;
        let is_open = |Target { id, host, .. }: &&Target| {
            rules.contains_key(id) && !probes.iter().any(|probes| probes.is_blocked_at(host))
        };
        let count = self.targets.iter().filter(is_open).count();
        if count > 0 {
            self.screen.step(&format!("ports are opened on {}", format_host_count(count)));
        }
        let previous_mtu = std::mem::replace(path_mtu, ports::path_mtu(&probes));
        let mut findings = ports::findings(&machines, &probes);
        // Do not repeat a warning about the same MTU.
        findings.retain(|finding| finding.is_problem || previous_mtu != *path_mtu);
        Ok(findings)
    }

    pub(super) async fn remove_rules(&mut self, rules: &PerHost<Vec<AllowRule>>) -> Result<()> {
        let session = self.session;
        let remove = async |target: &mut Target, rules: &Vec<AllowRule>| {
            let request = requests::RemoveRules { rules: rules.clone() };
            target
                .request(session.remote, request)
                .await
                .map(|failures| session.report(&target.host, &failures))
        };
        self.on_hosts(rules, remove).await.map(drop)
    }

    pub(super) async fn install(&mut self, hosts: &Hosts) -> Result<()> {
        let remote = self.remote;
        if !hosts.is_empty() {
            self.screen.progress("copying the binaries");
        }
        let install = async |target: &mut Target| target.install(remote).await;
        let count = self.for_each_target(|target| hosts.contains(&target.id), install).await?;
        if count > 0 {
            self.screen.step(&format!("the binaries are installed on {}", format_host_count(count)));
        }
        Ok(())
    }

    /// Creates or deletes [`files::UNENCRYPTED`] on the hosts.
    pub(crate) async fn mark_as_unencrypted(&mut self, is_marked: bool) -> Result<()> {
        let remote = self.remote;
        let path = files::UNENCRYPTED;
        let update = async |target: &mut Target| {
            if is_marked {
                let text = "# The unfinished `cli cluster up` has declined encryption.\n";
                return target.write(remote, path, 0o644, text).await;
            }
            target.delete(remote, path).await?;
            target.machine.facts.weft.files.remove(path);
            Ok(())
        };
        self.for_each_target(|target| target.machine.file(path).is_some() != is_marked, update)
            .await
            .map(drop)
    }

    /// Writes the store's endpoints and the list of hosts to each host.
    pub(super) async fn write_settings(&mut self, settings: &PerHost<OverlaySettings>) -> Result<()> {
        let remote = self.remote;
        let all = self.roster.list();
        let crl = newest_crl(self.targets.iter().map(|target| &target.machine)).map(str::to_owned);
        let write = async |target: &mut Target, settings: &OverlaySettings| {
            if let Some(crl) = &crl {
                target.write(remote, files::CRL, 0o644, crl).await?;
            }
            target.write_settings(remote, &all, settings).await
        };
        self.on_hosts(settings, write).await.map(drop)
    }

    /// Starts or restarts overlayd on these hosts.
    pub(super) async fn start_overlay(&mut self, hosts: &Hosts) -> Result<()> {
        let remote = self.remote;
        if !hosts.is_empty() {
            self.screen.progress("waiting until every host has a subnet");
        }
        let restart = async |target: &mut Target| target.restart_overlayd(remote).await;
        let count = self.for_each_target(|target| hosts.contains(&target.id), restart).await?;
        if count > 0 {
            self.screen.step(&format!("network: containers have a subnet on {}", format_host_count(count)));
        }
        Ok(())
    }

    /// Configures the container runtimes for the subnet and DNS, one host at a time. A host where that fails
    /// stays a target, because it can still reach the store.
    pub(super) async fn configure_runtimes(&mut self, runtimes: &PerHost<RuntimeSetup>) {
        for target in &self.targets {
            let Some(setup) = runtimes.get(&target.id) else { continue };
            if let Err(error) = target.configure_runtimes(self.session, setup).await {
                self.screen.step(&format!("{}: {}", target.host.name, with_causes(&error)));
                self.unfinished.insert(target.host.name.clone());
            }
        }
    }

    pub(super) async fn diagnose(&self, what: Diagnosis) -> Result<Output> {
        self.with_store(async |through, endpoints| {
            through.request(self.remote, requests::Diagnose { endpoints: endpoints.to_vec(), what }).await
        })
        .await
    }

    /// Runs `cli health`, and prints its output. Returns that output too.
    pub(crate) async fn show_health(&self) -> Result<Output> {
        let health = self.diagnose(Diagnosis::Health { is_json: self.screen.is_json() }).await?;
        self.screen.print_diagnostic("health", &format!("{}{}", health.stdout, health.stderr));
        Ok(health)
    }

    /// Prints the hosts that were unreachable, and returns the command's exit code.
    pub(crate) fn finish(&self) -> Exit {
        let mut unreachable = self.skipped_hosts();
        unreachable.retain(|name| !self.unfinished.contains(name));
        if !unreachable.is_empty() {
            self.screen.print(&format!(
                "not reached: {}. Run the same command again when they are back",
                unreachable.join(", ")
            ));
        }
        if unreachable.is_empty() && self.unfinished.is_empty() && !self.has_failed {
            Exit::Success
        } else {
            Exit::Failure
        }
    }

    /// Returns the names of the hosts that the steps do not run on, because they are unreachable or have
    /// failed.
    pub(super) fn skipped_hosts(&self) -> Vec<String> {
        let is_skipped = |entry: &&hosts::Entry| self.targets.iter().all(|target| target.id != entry.id);
        self.roster.hosts.iter().filter(is_skipped).map(|entry| entry.host.name.clone()).collect()
    }
}
