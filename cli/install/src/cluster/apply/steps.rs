//! [`Cluster`], the state of a `cli cluster` command while it applies its plan, and the steps that are common
//! to all hosts, such as installing binaries, writing settings and starting overlayd. Each step is
//! idempotent.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use cli_common::{
    exit::Exit,
    hosts::{self, Host, Roster},
    output::with_causes,
    run::Output,
};
use cli_protocol::cluster::{
    files,
    store_wire::{StoreChange, StoreState},
    wire::{Diagnosis, Service},
};
use cli_ssh::{finding::Finding, screen::Screen};
use futures_util::future::join_all;

use crate::cluster::{
    planning::{
        adoption::record, discovery::Discovery, inspected::InspectedHost, layout::Layout, plan::newest_crl,
        ports, target::Target, tunnel,
    },
    remote::{Operation, Remote},
};

/// How long requests to the store are retried while it may be electing a leader, in seconds.
const RETRY_TIMEOUT_S: u64 = 15;

/// The state that the steps share.
pub(crate) struct Cluster<'a, R> {
    pub(crate) remote: &'a R,
    pub(crate) screen: &'a Screen,
    /// The list of all hosts of the cluster, including unreachable ones.
    pub(crate) roster: Roster,
    /// The revision of the roster from which the plan was made.
    revision: i64,
    /// The hosts that the command is still working on. [`Self::for_each_target`] drops a host when its step
    /// fails.
    pub(crate) targets: Vec<Target>,
    /// The departing hosts that still have their files.
    pub(crate) departures: Vec<Target>,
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

impl Target {
    pub(crate) async fn apply(&self, remote: &impl Remote, operation: Operation<'_>) -> Result<()> {
        remote.apply(&self.host, &self.machine, operation).await
    }

    pub(crate) async fn restart_overlayd(&self, remote: &impl Remote) -> Result<()> {
        self.apply(remote, Operation::Restart(Service::Overlayd)).await?;
        self.apply(remote, Operation::VerifyTunnel).await
    }

    /// Inspects the host again, and returns its current state.
    pub(crate) async fn inspect_again(&self, remote: &impl Remote) -> Result<InspectedHost> {
        let inspected = remote.inspect(std::slice::from_ref(&self.machine.ssh)).await.pop();
        inspected.context("it was not inspected")?
    }

    /// Stops the cluster's services on the host, moves its files aside, and verifies both.
    pub(crate) async fn take_down(&self, remote: &impl Remote) -> Result<()> {
        self.apply(remote, Operation::TearDown).await?;
        let machine = self.inspect_again(remote).await?;
        for service in ["store", "overlayd"] {
            ensure!(!machine.runs(service), "{service} is still running");
        }
        ensure!(!machine.has_data() && machine.file(files::HOSTS).is_none(), "its files are still in place");
        Ok(())
    }

    /// Closes the host's firewall ports and calls [`Self::take_down`], for a host that does not rejoin
    /// immediately. The ports are closed first, because no command would find the host after its files have
    /// been moved.
    pub(crate) async fn leave(&self, remote: &impl Remote) -> Result<()> {
        self.apply(remote, Operation::ClosePorts).await?;
        self.take_down(remote).await
    }

    /// Calls [`Self::leave`] for a host that is removed, and so must not keep any secret of the cluster.
    pub(crate) async fn leave_for_good(&self, remote: &impl Remote) -> Result<()> {
        self.apply(remote, Operation::DeleteSecrets).await?;
        if let Some(path) = &record::ca_key(&self.machine) {
            self.apply(remote, Operation::Delete { path }).await?;
        }
        self.leave(remote).await
    }

    /// Writes a file on the host, unless it already has these contents.
    pub(crate) async fn write(
        &mut self,
        remote: &impl Remote,
        path: &str,
        mode: u32,
        contents: &str,
    ) -> Result<()> {
        if self.machine.file(path) != Some(contents) {
            self.apply(remote, Operation::Write { path, mode, contents }).await?;
            self.machine.facts.weft.files.insert(path.to_owned(), contents.to_owned());
        }
        Ok(())
    }
}

impl<'a, R: Remote> Cluster<'a, R> {
    pub(crate) fn new(remote: &'a R, screen: &'a Screen, layout: &Layout) -> Self {
        Self {
            remote,
            screen,
            roster: layout.roster.clone(),
            revision: layout.store.revision,
            targets: layout.targets.clone(),
            departures: layout.departures.clone(),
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

    /// Reads the store's state with a quorum read.
    pub(crate) async fn read_store(&self) -> Result<StoreState> {
        self.with_store_retrying(async |through, endpoints| {
            let store = self.remote.read_store(&through.machine, endpoints).await?;
            ensure!(store.has_quorum, "the store has no quorum");
            Ok(store)
        })
        .await
    }

    pub(crate) async fn change_store(&self, change: StoreChange) -> Result<bool> {
        self.with_store_retrying(async |through, endpoints| {
            self.remote.change_store(&through.machine, endpoints, &change).await
        })
        .await
    }

    /// Writes the planned roster, unless the stored one has changed since the plan was made.
    pub(crate) async fn record_roster(&self) -> Result<()> {
        self.roster.check().map_err(|why| anyhow!("the list of hosts was not updated: {why}"))?;
        let json = self.roster.to_json();
        let change = StoreChange::Roster { json: json.clone(), revision: self.revision };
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
    pub(crate) async fn open_ports(&mut self, path_mtu: &mut Option<u16>) -> Result<Vec<Finding>> {
        let remote = self.remote;
        let open = async |target: &mut Target| match target.machine.facts.firewall {
            Some(firewall) => {
                target.apply(remote, Operation::OpenPorts(firewall, &target.work.firewall_rules)).await
            }
            None => Ok(()),
        };
        if self.for_each_target(|target| !target.work.firewall_rules.is_empty(), open).await? == 0 {
            return Ok(Vec::new());
        }
        let machines: Vec<_> = self.targets.iter().map(|target| (&target.host, &target.machine)).collect();
        let probes = remote.test_ports(&machines).await?;
        let is_open = |Target { host, work, .. }: &&Target| {
            !work.firewall_rules.is_empty() && !probes.iter().any(|probes| probes.is_blocked_at(host))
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

    /// Removes the firewall rules that no host needs any more.
    pub(crate) async fn remove_stale_rules(&mut self) -> Result<()> {
        let remote = self.remote;
        let remove = async |target: &mut Target| {
            target.apply(remote, Operation::RemoveRules(&target.work.stale_rules)).await
        };
        self.for_each_target(|target| !target.work.stale_rules.is_empty(), remove).await.map(drop)
    }

    /// Installs the binaries where they are missing.
    pub(crate) async fn install(&mut self) -> Result<()> {
        let remote = self.remote;
        if self.targets.iter().any(|target| target.work.install) {
            self.screen.progress("copying the binaries");
        }
        let count = self
            .for_each_target(
                |target| target.work.install,
                async |target| target.apply(remote, Operation::Install).await,
            )
            .await?;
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
            target.apply(remote, Operation::Delete { path }).await?;
            target.machine.facts.weft.files.remove(path);
            Ok(())
        };
        self.for_each_target(|target| target.machine.file(path).is_some() != is_marked, update)
            .await
            .map(drop)
    }

    /// Writes the store's endpoints and the list of hosts to each host.
    pub(crate) async fn write_settings(&mut self) -> Result<()> {
        let remote = self.remote;
        let all = self.roster.list();
        let crl = newest_crl(self.targets.iter().map(|target| &target.machine)).map(str::to_owned);
        let write = async |target: &mut Target| {
            if let Some(crl) = &crl {
                target.write(remote, files::CRL, 0o644, crl).await?;
            }
            for (path, mode, contents) in settings(target, &all) {
                target.write(remote, path, mode, &contents).await?;
            }
            Ok(())
        };
        self.for_each_target(|target| target.work.settings || target.work.update_host_list, write)
            .await
            .map(drop)
    }

    /// Starts or restarts overlayd on the hosts where it is not running, or where its settings or key have
    /// changed.
    pub(crate) async fn start_overlay(&mut self) -> Result<()> {
        let remote = self.remote;
        let needs_restart = |target: &Target| target.work.restarts_overlayd();
        if self.targets.iter().any(needs_restart) {
            self.screen.progress("waiting until every host has a subnet");
        }
        let count =
            self.for_each_target(needs_restart, async |target| target.restart_overlayd(remote).await).await?;
        if count > 0 {
            self.screen.step(&format!("network: containers have a subnet on {}", format_host_count(count)));
        }
        Ok(())
    }

    /// Configures the container runtimes for the subnet and DNS, one host at a time. A host where that fails
    /// stays a target, because it can still reach the store.
    pub(crate) async fn configure_runtimes(&mut self) {
        for target @ Target { work, machine, .. } in &self.targets {
            let configure = async {
                target.apply(self.remote, Operation::Docker(&work.docker)).await?;
                if work.dns.is_pending() || work.docker.restart && machine.network_settings().is_some() {
                    target.apply(self.remote, Operation::StartDns(&work.dns)).await?;
                }
                anyhow::Ok(())
            };
            if let Err(error) = configure.await {
                self.screen.step(&format!("{}: {}", target.host.name, with_causes(&error)));
                self.unfinished.insert(target.host.name.clone());
            }
        }
    }

    pub(super) async fn diagnose(&self, diagnosis: Diagnosis) -> Result<Output> {
        self.with_store(async |through, endpoints| {
            self.remote.diagnose(&through.machine, endpoints, diagnosis).await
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

/// Returns the path, mode and contents of a host's settings files for overlayd and `cli`, and of its copy of
/// the host list. The operator's own settings in these files are preserved.
pub(crate) fn settings(
    Target { host, machine, work, .. }: &Target,
    all_hosts: &[Host],
) -> Vec<(&'static str, u32, String)> {
    let overlayd =
        machine.file(files::OVERLAYD_ENV).unwrap_or(include_str!("../../../../../packaging/overlayd.env"));
    let mut variables = vec![(files::ENDPOINTS, files::endpoints(all_hosts))];
    variables.extend(tunnel::settings(host, &machine.facts));
    variables.extend(work.dns.variable(machine));
    variables.extend(machine.cni_setting());
    variables.extend(work.discovery.as_ref().map(Discovery::variable));
    variables.extend(work.maintenance.overlayd.iter().cloned());
    if files::variable(overlayd, files::RESERVE_SUBNET).is_none() {
        variables.push((files::RESERVE_SUBNET, true.to_string()));
    }

    let mut all_files = vec![(files::OVERLAYD_ENV, 0o640, files::with_variables(overlayd, "", &variables))];
    if host.is_store {
        let cli =
            machine.file(files::CLI_ENV).unwrap_or(include_str!("../../../../../packaging/weft-cli.sh"));
        let cli = files::with_variables(cli, "export ", &files::cli_settings(files::endpoints(all_hosts)));
        all_files.push((files::CLI_ENV, 0o644, cli));
    }
    all_files.push((files::HOSTS, 0o644, hosts::print(all_hosts)));
    all_files
}
