//! Changes the network config of a running cluster for `cli cluster up`: saves a rollback point in the store,
//! writes the new config, restarts overlayd, and rolls back if hosts lose connectivity.

use std::{collections::BTreeSet, net::IpAddr};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use cli_common::output::{last_line, to_line, with_causes};
use cli_protocol::cluster::{store_wire::StoreChange, wire::Diagnosis};
use futures_util::future::join_all;
use overlay_api::protection::{Protection, Protections};
use pki::identity::HostId;

use super::cluster::{Cluster, format_host_count};
use crate::cluster::{
    planning::{
        change::{Change, Path, RollbackPoint},
        network::{MeshReport, Verdict},
        step::RuntimeSetup,
        target::{Hosts, PerHost, Target},
    },
    remote::Remote,
};

/// The maximum number of connectivity tests. Hosts need a moment to learn of each other's new leases.
const MAX_ATTEMPTS: usize = 3;
/// The maximum number of faulty paths in the rollback point, which must fit into one store key.
const MAX_FAULTY_PATHS: usize = 10_000;
/// The maximum number of `cli ping-mesh` lines that are shown as reasons for a rollback.
const MAX_REASONS: usize = 6;

pub(super) const UNFINISHED: &str =
    "the network change is not finished. Run `cli cluster up` when this is fixed";

impl<R: Remote> Cluster<'_, R> {
    /// Applies the network change, and configures the container runtimes. overlayd `restarts` on some hosts,
    /// and others are `joining` the overlay.
    ///
    /// # Errors
    /// Fails if the change was rolled back, or could not be verified.
    pub(super) async fn change_network(
        &mut self,
        change: &Change,
        restarts: &Hosts,
        runtimes: &PerHost<RuntimeSetup>,
        joining: &Hosts,
    ) -> Result<()> {
        let before = if let Some(before) = &change.before {
            before.clone()
        } else {
            let faulty = self.faulty_paths().await?;
            let before =
                RollbackPoint { config: change.working.clone(), faulty, enables: change.enables.clone() };
            self.change_store(StoreChange::NetworkBefore { json: Some(serde_json::to_string(&before)?) })
                .await?;
            before
        };
        self.replace_config(&change.stored, &change.wanted, change.ends.clone()).await?;
        let to_restart: Vec<Target> =
            self.targets.iter().filter(|target| restarts.contains(&target.id)).cloned().collect();
        // Restart one host first where possible, so that a config that crashes overlayd affects only that
        // host.
        let (first, others) = to_restart.split_at(if change.restarts_all_at_once {
            to_restart.len()
        } else {
            to_restart.len().min(1)
        });
        let mut failures = self.restart_overlayd(first).await;
        if failures.is_empty() {
            failures = self.restart_overlayd(others).await;
        }
        let restarts_docker = |id: &HostId| runtimes.get(id).is_some_and(|setup| setup.docker.restart);
        if failures.is_empty() {
            self.screen.step(&format!(
                "network: overlayd has the new config on {}",
                format_host_count(self.targets.len())
            ));
            // Docker's bridge gets an IPv6 address only when Docker restarts.
            let lacks_ipv6 = !self.remaining(restarts_docker).is_empty();
            failures = self.find_regressions(&before, joining, lacks_ipv6).await?;
        }
        let mut restarted = Vec::new();
        if failures.is_empty() {
            let targets = self.targets.iter().filter(|target| restarts_docker(&target.id));
            restarted.extend(targets.map(|target| (target.clone(), &runtimes[&target.id])));
            self.configure_runtimes(runtimes).await;
        }
        if !restarted.is_empty() {
            // Test again, because containers use the new MTU only after Docker has restarted.
            failures = self.find_regressions(&before, joining, false).await?;
        }
        // If the desired config equals the saved one, an interrupted command may already have been rolling
        // back.
        if failures.is_empty() || before.config == change.wanted {
            ensure!(failures.is_empty(), "{UNFINISHED}:\n  {}", failures.join("\n  "));
            return self.change_store(StoreChange::NetworkBefore { json: None }).await.map(drop);
        }
        self.screen.step(&format!(
            "the new network does not work, and is being rolled back:\n  {}",
            failures.join("\n  ")
        ));
        self.roll_back(change, &before, &restarted, joining).await
    }

    /// Restores the previous network config. Always returns an error, which reports how far the rollback got.
    /// `restarted` lists the hosts whose Docker was already restarted with the new network.
    async fn roll_back(
        &self,
        change: &Change,
        before: &RollbackPoint,
        restarted: &[(Target, &RuntimeSetup)],
        joining: &Hosts,
    ) -> Result<()> {
        let ends = &(&change.enables | &before.enables) - &Protection::in_text(&before.config);
        self.replace_config(&change.wanted, &before.config, ends).await?;
        let mut failures = self.restart_overlayd(&self.targets).await;
        for (target, setup) in restarted.iter().filter(|_| failures.is_empty()) {
            if let Err(error) = target.configure_docker(self.session, &setup.docker).await {
                self.screen.step(&format!("{}: {}", target.host.name, with_causes(&error)));
            }
        }
        if failures.is_empty() {
            failures = self.find_regressions(before, joining, false).await?;
        }
        ensure!(
            failures.is_empty(),
            "the previous config was restored in the store, but {UNFINISHED}:\n  {}",
            failures.join("\n  ")
        );
        self.change_store(StoreChange::NetworkBefore { json: None }).await?;
        let outcome = if self.targets.len() < 2 {
            "overlayd has started with it. There is no other host to probe"
        } else {
            "connectivity between the hosts is restored"
        };
        bail!(
            "the previous network config is back in use, and {outcome}. Run the same command again when the \
             fault above is fixed"
        )
    }

    /// Returns lines that list the open connections that network isolation would block, or explain why these
    /// are unknown.
    pub(crate) async fn isolation_impact(&self) -> Vec<String> {
        let why = match self.diagnose(Diagnosis::IfIsolated).await {
            Ok(output) if output.code == Some(0) => return output.stdout.lines().map(to_line).collect(),
            Ok(output) => last_line(&output.stderr),
            Err(error) => with_causes(&error),
        };
        vec![format!("cannot determine which open connections isolation would block: {why}")]
    }

    pub(super) async fn replace_config(&self, from: &str, to: &str, ends: Protections) -> Result<()> {
        let is_done = self
            .change_store(StoreChange::ReplaceNetwork { from: from.to_owned(), to: to.to_owned(), ends })
            .await?;
        ensure!(
            is_done,
            "somebody else has changed the network config in the meantime. Run the same command again to get \
             a new plan"
        );
        Ok(())
    }

    /// Restarts overlayd on these hosts concurrently, and returns a line for each failure. Failed hosts
    /// remain targets, because the rollback must include them.
    pub(super) async fn restart_overlayd(&self, hosts: &[Target]) -> Vec<String> {
        self.screen.progress("restarting overlayd");
        let restart = async |target: &Target| {
            let error = target.restart_overlayd(self.remote).await.err()?;
            Some(format!("{}: {}", target.host.name, with_causes(&error)))
        };
        join_all(hosts.iter().map(restart)).await.into_iter().flatten().collect()
    }

    pub(crate) async fn faulty_paths(&self) -> Result<BTreeSet<Path>> {
        Ok(self.mesh().await?.faulty().take(MAX_FAULTY_PATHS).collect())
    }

    pub(super) async fn mesh(&self) -> Result<MeshReport> {
        let output = self.ping_mesh().await?;
        serde_json::from_str(&output.stdout)
            .map_err(|_| anyhow!("cannot test connectivity: {}", last_line(&output.stderr)))
    }

    /// Tests connectivity until the relevant paths work, or the attempts are used up.
    pub(super) async fn settled_mesh(
        &self,
        is_relevant: impl Fn(Path) -> bool,
        lacks_ipv6: bool,
    ) -> Result<MeshReport> {
        let mut attempt = 1;
        loop {
            let mut mesh = self.mesh().await?;
            if lacks_ipv6 {
                mesh.ignore_ipv6_faults();
            }
            if attempt == MAX_ATTEMPTS || mesh.verdict(&is_relevant) == Verdict::Works {
                return Ok(mesh);
            }

            attempt += 1;
            self.remote.pause().await;
        }
    }

    /// Tests connectivity, and returns the reasons why paths that worked `before` now fail. The result is
    /// empty if all of them work.
    ///
    /// # Errors
    /// Fails if some paths could not be tested, which does not justify a rollback.
    async fn find_regressions(
        &self,
        before: &RollbackPoint,
        joining: &Hosts,
        lacks_ipv6: bool,
    ) -> Result<Vec<String>> {
        if self.targets.len() < 2 {
            return Ok(Vec::new());
        }
        // The paths of a joining host did not work before, and cannot work until its Docker has restarted.
        // The command tests them at its end.
        let compared = || self.targets.iter().filter(|target| !joining.contains(&target.id));
        let skipped = self.roster.hosts.iter().filter(|entry| compared().all(|target| target.id != entry.id));
        let skipped: Vec<IpAddr> = skipped.map(|entry| entry.host.reached_at().into()).collect();
        let is_relevant = |path: Path| {
            !before.faulty.contains(&path) && !skipped.contains(&path.0) && !skipped.contains(&path.1)
        };

        let mesh = self.settled_mesh(is_relevant, lacks_ipv6).await.context(UNFINISHED)?;
        let mut lines: Vec<String> =
            mesh.problems.iter().take(MAX_REASONS).map(|line| to_line(line)).collect();
        match mesh.verdict(is_relevant) {
            Verdict::Works => lines.clear(),
            Verdict::Broken => lines.insert(0, "hosts have lost connectivity".to_owned()),
            Verdict::NotTested => {
                bail!("some paths could not be tested, so {UNFINISHED}:\n  {}", lines.join("\n  "))
            }
        }
        Ok(lines)
    }
}
