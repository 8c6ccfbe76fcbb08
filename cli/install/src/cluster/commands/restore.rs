//! `cli cluster restore`: replaces the store's keys with those of a backup. The cluster keeps its current
//! hosts, revocations, network config and service addresses.
//!
//! 1. One host restores the file into a staging directory next to its data directory, and saves the
//!    [`Journal`], which holds the current list of hosts (the roster), the revocations and that config.
//! 2. All members are stopped, and their data is moved aside.
//! 3. That host starts a single-member store. It listens on loopback until the journal has been applied to
//!    it.
//! 4. [`up`] adds new members on the other hosts, and finishes the removals.

use std::{fmt::Write as _, net::Ipv4Addr, path::Path};

use anyhow::{Context as _, Result, bail, ensure};
use cli_common::{
    exit::Exit,
    hosts::{self, Roster},
    output::with_causes,
    shortfall::Shortfall,
};
use cli_protocol::cluster::{
    files, requests,
    store_wire::StoreChange,
    wire::{OpenedBackup, Service},
};
use cli_ssh::finding::Finding;
use futures_util::future::join_all;
use overlay_api::protection::{Acknowledgements, Protection, Protections};
use pki::identity::{HostId, Revocation};
use tempfile::NamedTempFile;
use weft_common::progress::Progress;

use super::{clients, survey, up};
use crate::cluster::{
    apply::{cluster::Cluster, members},
    args::ChangeArgs,
    planning::{
        cluster_checks, journal,
        journal::Journal,
        layout::{DesiredChange, Layout},
        recognize::{Machine, has_host_address},
        restored_network,
        step::MemberSettings,
        target::Target,
    },
    remote::{BackupSummary, Remote},
    session::{Refusal, Session},
};

/// The amount added to the revision, so that clients never see it decrease, and reread all keys.
const REVISION_BUMP: i64 = 1_000_000_000;

const INCOMPLETE: &str = "no quorum of the members could be queried, so revocations from after the backup \
                          may be missing. If hosts were removed or got new keys since then, run `cli cluster \
                          renew --new-ca` afterwards";

/// A part of a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    StageBackup,
    StopMembers,
    /// Starts the new member on loopback. Its cluster token keeps the old members out.
    StartMember,
    KeepNetwork,
    KeepServices,
    /// Writes the roster and the revocations.
    KeepHosts,
    /// Moves the new member to its usual URLs, verifies it, and deletes the journal.
    Serve,
    RestartOverlayd,
    StartBackups,
}

const STEPS: [Step; 9] = [
    Step::StageBackup,
    Step::StopMembers,
    Step::StartMember,
    Step::KeepNetwork,
    Step::KeepServices,
    Step::KeepHosts,
    Step::Serve,
    Step::RestartOverlayd,
    Step::StartBackups,
];

/// The results that steps leave for later ones.
#[derive(Default)]
struct Results {
    /// The revocations that the restored store has.
    revocations: Vec<Revocation>,
    has_network: bool,
}

/// The inputs of the steps.
struct Plan<'a> {
    layout: &'a Layout,
    file: &'a Path,
    /// The backup's location as shown to the operator: a local path or `HOST:PATH`.
    location: String,
    backup: BackupSummary,
    /// The host that gets the first member.
    first: &'a Target,
    journal: Journal,
    /// Whether the backup is known to be from this cluster.
    is_own_backup: bool,
    /// Whether the operator has asked for the backup's network config.
    restores_network: bool,
}

pub(crate) async fn run<R: Remote>(
    session: &Session<'_, R>,
    args: &ChangeArgs,
    file: &Path,
    restores_network: bool,
) -> Result<Exit> {
    let on_host = file.to_str().filter(|_| !file.exists()).and_then(|text| text.split_once(':'));
    let (copy, location) = match on_host.filter(|(host, _)| !host.contains('/')) {
        Some((host, path)) => match Box::pin(copy_from(session, host, path)).await {
            Ok((copy, location)) => (Some(copy), location),
            Err(error) if error.is::<Refusal>() => return Err(error),
            Err(error) => bail!(Refusal::Because(format!(": {host}: {}.", with_causes(&error)))),
        },
        None => (None, file.display().to_string()),
    };
    let file = copy.as_ref().map_or(file, NamedTempFile::path);
    let backup = session.remote.check_backup(file).map_err(|error| {
        let why = with_causes(&error).replace(&file.display().to_string(), &location);
        Refusal::Because(format!(": {why}."))
    })?;

    if session.args.hosts.is_empty() && session.read_inventory()?.is_empty() {
        bail!(Refusal::Usage(format!(
            "no hosts: {} is missing or empty, so name a host after the file. If the cluster was torn down, \
             create a new one with `cli cluster up HOST`, and restore with --ignore backup",
            session.inventory.path.display()
        )));
    }
    let desired = DesiredChange { stops_store: true, ..DesiredChange::default() };
    let layout = survey::inspect(session, desired).await?;
    let mut findings =
        [layout.findings.clone(), check_still_reachable(session.remote, &layout).await?].concat();
    findings.extend(journal::check_backup_origin(&layout, backup.roster.as_ref()));
    findings.extend(Box::pin(clients::check_restore(session, &layout, &backup.revoked)).await);
    session.args.drop_ignored(&mut findings);
    findings.extend(fatal_problems(&layout, &backup.revoked));
    session.screen.print_check_results(layout.survey.machines.len(), &findings);
    let Some(first) =
        first_host(&layout, &backup.revoked).filter(|_| !findings.iter().any(|finding| finding.is_problem))
    else {
        bail!(Refusal::Problems);
    };
    let is_own_backup = journal::check_backup_origin(&layout, backup.roster.as_ref()).is_none();
    let mut journal = Journal::new(&layout);
    let kept_network = journal.network.take().filter(|_| !restores_network);
    journal.network =
        kept_network.map(|running| running.for_backup(backup.network.as_deref(), is_own_backup));
    let plan =
        Plan { layout: &layout, file, location, backup, first, journal, is_own_backup, restores_network };
    session.confirm(&args.consent, &STEPS.map(|step| plan.describe(step)).concat(), false)?;
    let is_verified = Box::pin(plan.apply(session)).await?;
    let up_result = session.conclude(Box::pin(up::run(session, args, None, None)).await);
    if let Some(warning) = journal::split_brain_warning(&layout) {
        session.screen.print(&format!("Note: {warning}."));
    }
    if !plan.journal.is_complete {
        let text = format!("the keys are restored, so do not repeat the restore. However, {INCOMPLETE}");
        let note = session.screen.shortfalls.note(Shortfall::new("missing-revocations", text));
        session.screen.print(&format!("Note: {note}."));
    }
    if is_verified && matches!(up_result, Ok(Exit::Success)) {
        return Ok(Exit::Success);
    }
    session.screen.print(
        "The keys are restored. Do not repeat the restore: `cli cluster up` completes the remaining work.",
    );
    up_result.map(|_| Exit::Failure)
}

/// Copies a backup from a host into a private temporary file. Returns that file and the source as
/// `HOST:PATH`. An empty `path` selects the host's newest intact backup.
async fn copy_from<R: Remote>(
    session: &Session<'_, R>,
    name: &str,
    path: &str,
) -> Result<(NamedTempFile, String)> {
    let survey = survey::survey(session, true).await?;
    let host = survey.current_roster().list().into_iter().find(|host| host.is_called(name));
    let is_source = |Machine { inspected, .. }: &&Machine| {
        host.as_ref().map_or(inspected.facts.name == name || inspected.ssh == name, |host| {
            has_host_address(inspected, host)
        })
    };
    let machine =
        survey.machines.iter().find(is_source).context("no such host of the cluster is reachable")?;
    // Prefer the inventory's directory, because /tmp may be a tmpfs.
    let mut builder = tempfile::Builder::new();
    let copy = builder
        .prefix(".weft-backup")
        .tempfile_in(session.inventory.path.with_file_name("."))
        .or_else(|_| builder.tempfile())?;
    session.screen.progress(&format!("{name}: fetching the backup"));
    let machine = &machine.inspected;
    let path = (!path.is_empty()).then(|| path.into());
    let OpenedBackup { path, skipped } =
        session.remote.request(machine, requests::OpenBackup { path }).await?;
    for line in skipped {
        session.screen.print(&format!("{}:{line}", machine.facts.name));
    }
    session.remote.download_backup(machine, copy.path()).await?;
    Ok((copy, format!("{name}:{path}")))
}

/// Chooses the host for the first member. Prefers one that the operator named, then the host of an earlier
/// attempt. The backup must not have revoked its certificates.
fn first_host<'a>(layout: &'a Layout, revoked: &[Revocation]) -> Option<&'a Target> {
    let is_accepted =
        |target: &&Target| !target.credentials.revocations().any(|revocation| revoked.contains(&revocation));
    let is_eligible = |Target { host, machine, credentials, .. }: &&Target| {
        host.is_store && credentials.has("server") && credentials.has("admin") && !machine.needs_binaries()
    };
    layout.targets.iter().filter(is_eligible).filter(is_accepted).min_by_key(|Target { machine, .. }| {
        (!layout.survey.named.contains(&machine.ssh), machine.file(files::JOURNAL).is_none())
    })
}

/// Returns the hosts that have a member, or may have one.
fn old_members(layout: &Layout) -> impl Iterator<Item = &Target> {
    let all = layout.targets.iter().chain(&layout.departures);
    all.filter(|target| target.host.is_store || target.machine.has_data())
}

/// Returns the problems that `--ignore` cannot override.
fn fatal_problems(layout: &Layout, revoked: &[Revocation]) -> Vec<Finding> {
    let mut findings = Vec::new();
    if first_host(layout, &[]).is_some() && first_host(layout, revoked).is_none() {
        // The host ids of the initial members derive from their addresses, so a backup from a previous
        // cluster at the same addresses may have revoked the same ids.
        let text = "the backup has revoked earlier hosts at the addresses of all members, and would refuse \
            these too. Add a member first (cli cluster up HOST --store HOST), or restore into a new \
            cluster of one host, and then add the others";
        findings.push(Finding::problem("store", "all hosts", text));
    }
    if first_host(layout, &[]).is_none() && !layout.survey.machines.is_empty() {
        let text = "no reachable host has the binaries and certificates of a member. If all such hosts are \
            lost, create a new cluster first: see `cli help recovery`";
        findings.push(Finding::problem("store", "all hosts", text));
    }
    for Target { host, machine, .. } in old_members(layout) {
        let setting =
            |name| files::variable(machine.file(files::STORE_ENV)?, name).filter(|value| !value.is_empty());
        if setting("ETCD_DATA_DIR").is_some_and(|directory| directory != files::DATA)
            || setting("ETCD_WAL_DIR").is_some()
        {
            let text = "its member uses a custom ETCD_DATA_DIR or ETCD_WAL_DIR: restore manually, as \
                described in `cli help recovery`";
            findings.push(Finding::problem("store", &host.name, text));
        }
    }
    findings
}

/// Asks the other hosts whether they reach the members that seem lost. A running member cannot be stopped
/// without a login.
async fn check_still_reachable(remote: &impl Remote, layout: &Layout) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    for entry in journal::lost_members(layout) {
        let probes =
            layout.targets.iter().map(|target| remote.reaches(&target.machine, entry.host.reached_at()));
        for (reaches, target) in join_all(probes).await.into_iter().zip(&layout.targets) {
            if reaches.with_context(|| target.host.name.clone())? {
                findings.push(cluster_checks::still_reachable(&entry.host, &target.host.name));
                break;
            }
        }
    }
    Ok(findings)
}

impl Plan<'_> {
    /// Returns a step's lines of the plan.
    fn describe(&self, step: Step) -> String {
        match step {
            Step::StageBackup => {
                let Self { location, backup, .. } = self;
                format!("  restore the store from {location} ({backup}). All later writes are lost\n")
            }
            Step::StopMembers => {
                let names: Vec<&str> =
                    old_members(self.layout).map(|target| target.host.name.as_str()).collect();
                format!("  {}: stop the store, and move its data aside\n", names.join(", "))
            }
            Step::StartMember => self.describe_new_store(),
            Step::KeepNetwork => self.describe_network(),
            Step::KeepServices if self.journal.services.version() > 0 => {
                "  keep the current service addresses and active instances\n".to_owned()
            }
            Step::KeepHosts if !self.journal.is_complete => format!("  {INCOMPLETE}\n"),
            Step::RestartOverlayd => {
                "  restart overlayd on every host. Then plan the remaining work\n".to_owned()
            }
            Step::KeepServices | Step::KeepHosts | Step::Serve | Step::StartBackups => String::new(),
        }
    }

    fn describe_new_store(&self) -> String {
        let mut text = format!("  {}: start a new member from the backup\n", self.first.host.name);
        for entry in journal::lost_members(self.layout) {
            let name = &entry.host.name;
            let _ = writeln!(
                text,
                "  {name}: remove it from the cluster. It can never rejoin as a member, even if it comes back"
            );
        }
        if let Some(warning) = journal::split_brain_warning(self.layout) {
            let _ = writeln!(text, "  {warning}");
        }
        text + "  hosts that were added since the backup stay, and those that were removed stay out\n"
    }

    fn describe_network(&self) -> String {
        let running =
            restored_network::most_used_config(self.layout).or(self.layout.store.network.as_deref());
        let in_backup = self.backup.network.as_deref();
        let Some(kept) = &self.journal.network else {
            return restored_network::describe(running, in_backup, in_backup);
        };
        let mut text = restored_network::describe(running, in_backup, Some(&kept.config));
        if in_backup.is_none() && self.backup.v2_keys > 0 {
            text += "  if the backup's v2 keys have the network config of another cluster or address range, \
                     use that config, and keep only encryption and isolation\n";
        }
        if kept.rollback_point.is_some() {
            text += "  apply the unfinished network change to all hosts. Afterwards, run `cli cluster up` to \
                     verify it or roll it back\n";
        }
        text
    }

    /// Replaces the store with a single member restored from the backup. Returns whether that member was
    /// confirmed to reject all revoked certificates.
    async fn apply<R: Remote>(&self, session: &Session<'_, R>) -> Result<bool> {
        let mut cluster = Cluster::new(session, self.layout);
        cluster.targets = vec![self.first.clone()];
        cluster.departures = Vec::new();

        let mut results = Results::default();
        for step in STEPS {
            let result = Box::pin(self.run(step, &mut cluster, &mut results)).await;
            if step == Step::StageBackup {
                result?;
            } else {
                result
                    .context("the restore is not finished. Run the same command again when this is fixed")?;
            }
        }
        Ok(!cluster.has_failed)
    }

    async fn run<R: Remote>(
        &self,
        step: Step,
        cluster: &mut Cluster<'_, R>,
        results: &mut Results,
    ) -> Result<()> {
        let (session, remote) = (cluster.session, cluster.remote);
        let name = &self.first.host.name;
        match step {
            Step::StageBackup => {
                session.screen.progress(&format!("{name}: copying the backup"));
                let staged = self.stage(session).await;
                staged.with_context(|| {
                    format!("{name} cannot restore the backup, so the store is left as it is")
                })?;
                session.write_inventory(&self.layout.inventory())?;
            }
            Step::StopMembers => {
                let journal = serde_json::to_string(&self.journal)?;
                cluster.targets[0].write(remote, files::JOURNAL, 0o600, &journal).await?;
                for target in old_members(self.layout).filter(|target| target.id != self.first.id) {
                    stop_member(session, target).await.with_context(|| target.host.name.clone())?;
                }
            }
            Step::StartMember => self.start_on_loopback(cluster).await?,
            Step::KeepNetwork => {
                self.carry_over_network(cluster).await?;
                self.acknowledge_downgrades(cluster).await?;
            }
            Step::KeepServices => self.carry_over_services(cluster).await?,
            Step::KeepHosts => results.revocations = self.carry_over(cluster).await?,
            Step::Serve => results.has_network = self.serve(cluster, &results.revocations).await?,
            // The backup may lack a host's subnet lease. Restarting overlayd makes it acquire that again.
            Step::RestartOverlayd => {
                cluster.targets.clone_from(&self.layout.targets);
                let has_network = results.has_network;
                let restart = async |target: &mut Target| target.restart(remote, Service::Overlayd).await;
                // `for_each_target` prints the failures, and `up` retries with new settings.
                let _ = cluster
                    .for_each_target(|target| has_network && target.machine.runs("overlayd"), restart)
                    .await;
            }
            // The restored store has records only of backups older than the restored one, or none at all, so
            // every store host runs its backup job now.
            Step::StartBackups => {
                for target in cluster.targets.iter().filter(|target| target.host.is_store) {
                    if target.machine.facts.weft.backup_timer.as_deref() == Some("enabled") {
                        let _ = target.start_backups(session).await;
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns the amount that is added to the backup's revision.
    fn bump(&self) -> i64 {
        self.journal.revision.saturating_sub(self.backup.revision).max(0).saturating_add(REVISION_BUMP)
    }

    /// Restores the backup into a staging directory, as the data of a single member.
    async fn stage<R: Remote>(&self, session: &Session<'_, R>) -> Result<()> {
        let Target { host, machine, .. } = self.first;
        let _progress = Progress::start("sending and unpacking the backup");
        session.remote.copy(machine, files::RESTORE, 0o600, self.file).await?;

        let request = requests::StageBackup {
            name: host.name.clone(),
            url: files::peer_url(host.reached_at()),
            token: HostId::from_bytes(session.seed).to_string(),
            bump: self.bump(),
        };
        session.remote.request(machine, request).await
    }

    /// Returns the new member's `store.env`.
    fn settings(&self) -> String {
        let host = &self.first.host;
        let cluster = files::initial_cluster([host].into_iter());
        members::settings(self.first, &MemberSettings::default(), &host.name, &cluster, false)
    }

    async fn start_on_loopback<R: Remote>(&self, cluster: &mut Cluster<'_, R>) -> Result<()> {
        let (session, remote) = (cluster.session, cluster.remote);
        let loopback_url = hosts::client_url(Ipv4Addr::LOCALHOST);
        let urls = [
            ("ETCD_LISTEN_PEER_URLS", files::peer_url(Ipv4Addr::LOCALHOST)),
            ("ETCD_LISTEN_CLIENT_URLS", loopback_url.clone()),
            ("ETCD_ADVERTISE_CLIENT_URLS", loopback_url.clone()),
        ];
        let settings = files::with_variables(&self.settings(), "", &urls);
        cluster.targets[0].write(remote, files::STORE_ENV, 0o640, &settings).await?;

        let start = async {
            self.first.move_data_aside(session).await?;
            self.first.request(remote, requests::UseBackup).await?;
            self.first.restart(remote, Service::Store).await
        };
        start.await.with_context(|| self.first.host.name.clone())?;
        cluster.endpoint_override = Some(loopback_url);
        cluster.wait_for_store().await.map(drop)
    }

    /// Returns whether the store has a network config.
    async fn serve<R: Remote>(
        &self,
        cluster: &mut Cluster<'_, R>,
        revocations: &[Revocation],
    ) -> Result<bool> {
        let (remote, first) = (cluster.remote, self.first);
        let name = &first.host.name;
        cluster.targets[0].write(remote, files::STORE_ENV, 0o640, &self.settings()).await?;
        first.restart(remote, Service::Store).await.with_context(|| name.clone())?;
        cluster.endpoint_override = None;
        cluster.wait_for_store().await?;

        let store = cluster.read_store().await?;
        let is_restored =
            store.members.len() == 1 && store.revision > self.backup.revision.saturating_add(self.bump());
        ensure!(is_restored, "the store that answers is not the restored one");
        cluster.screen.step(&format!("{name} serves the keys of {}", self.location));
        let unconfirmed = cluster.unconfirmed_revocations(revocations).await?;
        if !unconfirmed.is_empty() {
            cluster.fail(&format!("revoked certificates may be accepted:\n  {}", unconfirmed.join("\n  ")));
        } else if !revocations.is_empty() {
            cluster.screen.step(&format!("{name} refuses all certificates that are known to be revoked"));
        }
        let others = self.layout.targets.iter().filter(|target| target.id != first.id);
        for target in others.filter(|target| target.machine.file(files::JOURNAL).is_some()).chain([first]) {
            target.delete(remote, files::JOURNAL).await?;
        }
        Ok(store.network.is_some())
    }

    /// Writes the journal's network settings to the restored store, before any overlayd can reach it.
    async fn carry_over_network<R: Remote>(&self, cluster: &Cluster<'_, R>) -> Result<()> {
        let Some(network) = self.journal.network.clone() else { return Ok(()) };
        let restored = cluster.read_store().await?.network;
        // The plan could not consider a config that the backup has as a v2 key.
        let network = network.for_backup(restored.as_deref(), self.is_own_backup);
        let config = network.config.clone();
        let change = match restored {
            Some(from) => StoreChange::ReplaceNetwork { from, to: config, ends: Protections::new() },
            None => StoreChange::Network { config },
        };
        cluster.change_store(change).await?;
        // A rollback point from the backup could lead back to a config without protection.
        cluster.change_store(StoreChange::NetworkBefore { json: None }).await?;
        if network.rollback_point.is_some() {
            cluster.change_store(StoreChange::NetworkBefore { json: network.rollback_point }).await?;
        }
        let stored = cluster.read_store().await?.network;
        ensure!(stored == Some(network.config), "the store did not accept the network config");
        Ok(())
    }

    /// Writes the journal's acknowledgements to the restored store, and those for `--restore-network-config`.
    async fn acknowledge_downgrades<R: Remote>(&self, cluster: &Cluster<'_, R>) -> Result<()> {
        let acknowledged = self.journal.acknowledged.clone();
        if acknowledged != Acknowledgements::default() {
            cluster.change_store(StoreChange::KeepAcknowledgements { acknowledged }).await?;
        }
        if self.restores_network
            && let Some(config) = cluster.read_store().await?.network
        {
            let ends = &Protections::from([Protection::Encryption, Protection::Isolation])
                - &Protection::in_text(&config);
            cluster
                .change_store(StoreChange::ReplaceNetwork { from: config.clone(), to: config, ends })
                .await?;
        }
        Ok(())
    }

    /// Writes the journal's service addresses and drains to the restored store.
    async fn carry_over_services<R: Remote>(&self, cluster: &Cluster<'_, R>) -> Result<()> {
        if self.journal.services.version() > 0 || self.journal.drains.is_some() {
            let services = self.journal.services.clone();
            let drains = self.journal.drains.clone();
            let change = StoreChange::KeepServices { services, drains, is_own_backup: self.is_own_backup };
            ensure!(cluster.change_store(change).await?, "the store did not accept the service addresses");
        }
        Ok(())
    }

    /// Writes the current roster and revocations to the restored store. Returns the revocations.
    async fn carry_over<R: Remote>(&self, cluster: &mut Cluster<'_, R>) -> Result<Vec<Revocation>> {
        let store = cluster.read_store().await?;
        let saved = store.roster.and_then(|json| Roster::parse(&json).ok()).unwrap_or_default();
        let roster = self.journal.merge(saved, store.revision);
        let mut revocations = self.journal.revocations.clone();
        revocations.extend(roster.leaving.iter().flat_map(|leaver| roster.revocations_of(&leaver.entry)));
        let revocations: Vec<Revocation> = revocations.into_iter().collect();
        cluster.revoke(revocations.clone()).await?;
        let json = roster.to_json();
        cluster.change_store(StoreChange::Roster { json: json.clone(), revision: store.revision }).await?;
        ensure!(
            cluster.read_store().await?.roster == Some(json),
            "the store did not accept the list of hosts"
        );
        cluster.roster = roster;
        // Delete the subnet leases of departed hosts: newer hosts may have their subnets by now.
        let mut finished = cluster.remove_leavers().await?;
        // A removal that was finished after the backup needs nothing more, so `up` must not repeat it.
        finished.retain(|leaver| self.journal.has_removed(&leaver.entry));
        cluster.update_roster(|roster| roster.leaving.retain(|leaver| !finished.contains(leaver))).await?;
        Ok(revocations)
    }
}

/// Stops a member permanently. Its state becomes `existing`, so that it does not bootstrap a new store at the
/// next boot.
async fn stop_member<R: Remote>(session: &Session<'_, R>, target: &Target) -> Result<()> {
    if let Some(settings) = target.machine.file(files::STORE_ENV) {
        let state = [("ETCD_INITIAL_CLUSTER_STATE", "existing".to_owned())];
        let contents = files::with_variables(settings, "", &state);
        session.remote.write(&target.machine, files::STORE_ENV, 0o640, contents.as_bytes()).await?;
    }
    target.move_data_aside(session).await
}
