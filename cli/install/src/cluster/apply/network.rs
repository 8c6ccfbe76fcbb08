//! Changes the network of a running cluster: notes how it was, writes the config, restarts overlayd, and goes back if hosts lose contact.

use std::net::IpAddr;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use cli_common::output::{last_line, to_line, with_causes};
use futures_util::future::join_all;

use super::steps::{Cluster, on_hosts};
use crate::cluster::{
    planning::{
        change::{Before, Change, Path},
        network::{self, Mesh, Verdict},
        target::Target,
    },
    protocol::{store_wire::StoreChange, wire::Diagnosis},
    remote::{Operation, Remote},
};

/// How often the paths are tested. Hosts need a moment to hear of each other's new leases.
const TRIES: usize = 3;
/// So many faulty paths fit into one key of the store.
const MOST_FAULTY: usize = 10_000;
/// How many lines of `cli ping-mesh` say why the change is taken back.
const REASONS: usize = 6;

const UNFINISHED: &str = "the change of the network is not finished. Run `cli cluster up` when this is fixed";

impl<R: Remote> Cluster<'_, R> {
    /// Makes the change, and configures the container runtimes.
    ///
    /// # Errors
    /// It was taken back, or could not be verified.
    pub(crate) async fn change_network(&mut self, change: &Change) -> Result<()> {
        let before = if let Some(before) = &change.before {
            before.clone()
        } else {
            let faulty = self.mesh().await?.faulty().take(MOST_FAULTY).collect();
            let before = Before { config: change.working.clone(), faulty };
            self.change_store(StoreChange::NetworkBefore { json: Some(serde_json::to_string(&before)?) })
                .await?;
            before
        };
        self.replace_config(&change.stored, &change.wanted).await?;
        let is_due = |it: &&Target| {
            it.work.restarts_overlayd() || network::in_use(&it.machine) != Some(&change.wanted)
        };
        let due: Vec<Target> = self.targets.iter().filter(is_due).cloned().collect();
        // A config that stops overlayd then stops only one.
        let (first, others) = due.split_at(if change.is_at_once { due.len() } else { due.len().min(1) });
        let mut harm = self.restart_overlayd(first).await;
        if harm.is_empty() {
            harm = self.restart_overlayd(others).await;
        }
        if harm.is_empty() {
            self.screen
                .step(&format!("network: overlayd has the new config on {}", on_hosts(self.targets.len())));
            // Docker's bridge gets an IPv6 address only when Docker restarts.
            let lacks_ipv6 = self.targets.iter().any(|it| it.work.docker.restart);
            harm = self.harm(&before, lacks_ipv6).await?;
        }
        let mut restarted = Vec::new();
        if harm.is_empty() {
            restarted.extend(self.targets.iter().filter(|it| it.work.docker.restart).cloned());
            self.configure_runtimes().await;
        }
        if !restarted.is_empty() {
            // Only now are containers' packets as long as they may be.
            harm = self.harm(&before, false).await?;
        }
        // An interrupted command may have been on its way back already.
        if harm.is_empty() || before.config == change.wanted {
            ensure!(harm.is_empty(), "{UNFINISHED}:\n  {}", harm.join("\n  "));
            return self.change_store(StoreChange::NetworkBefore { json: None }).await.map(drop);
        }
        self.screen
            .step(&format!("the new network does not work, and is taken back:\n  {}", harm.join("\n  ")));
        self.go_back(change, &before, &restarted).await
    }

    /// Always ends with an error, which says how far it got. Docker was `restarted` with the new network on these hosts.
    async fn go_back(&mut self, change: &Change, before: &Before, restarted: &[Target]) -> Result<()> {
        self.replace_config(&change.wanted, &before.config).await?;
        let mut harm = self.restart_overlayd(&self.targets).await;
        for target in restarted.iter().filter(|_| harm.is_empty()) {
            if let Err(error) = target.apply(self.remote, Operation::Docker(&target.work.docker)).await {
                self.screen.step(&format!("{}: {}", target.host.name, with_causes(&error)));
            }
        }
        if harm.is_empty() {
            harm = self.harm(before, false).await?;
        }
        ensure!(
            harm.is_empty(),
            "the store has the earlier config again, but {UNFINISHED}:\n  {}",
            harm.join("\n  ")
        );
        self.change_store(StoreChange::NetworkBefore { json: None }).await?;
        let seen = if self.targets.len() < 2 {
            "overlayd has started with it. There is no other host to probe"
        } else {
            "hosts that reached each other do so again"
        };
        bail!(
            "the network is as it was before, and {seen}. Run the same command again when the fault above is fixed"
        )
    }

    /// Says which open connections isolation would cut, or why that is not known.
    pub(crate) async fn cut_by_isolation(&self) -> Vec<String> {
        let why = match self.diagnose(Diagnosis::IfIsolated).await {
            Ok(said) if said.code == Some(0) => return said.stdout.lines().map(to_line).collect(),
            Ok(said) => last_line(&said.stderr),
            Err(error) => with_causes(&error),
        };
        vec![format!("it is not known which open connections isolation cuts: {why}")]
    }

    async fn replace_config(&self, from: &str, to: &str) -> Result<()> {
        let is_done = self
            .change_store(StoreChange::ReplaceNetwork { from: from.to_owned(), to: to.to_owned() })
            .await?;
        ensure!(
            is_done,
            "somebody else has changed the network config meanwhile. Run the same command again, which plans anew"
        );
        Ok(())
    }

    /// Restarts it on these hosts at once. Returns a line for each failure. They stay targets, because they must go back too.
    async fn restart_overlayd(&self, hosts: &[Target]) -> Vec<String> {
        self.screen.wait("restarting overlayd");
        let restart = async |target: &Target| {
            let error = target.restart_overlayd(self.remote).await.err()?;
            Some(format!("{}: {}", target.host.name, with_causes(&error)))
        };
        join_all(hosts.iter().map(restart)).await.into_iter().flatten().collect()
    }

    async fn mesh(&self) -> Result<Mesh> {
        let said = self.ping_mesh(true).await?;
        serde_json::from_str(&said.stdout)
            .map_err(|_| anyhow!("the paths cannot be tested: {}", last_line(&said.stderr)))
    }

    /// Why paths that worked `before` now fail. Empty if all work.
    ///
    /// # Errors
    /// Some could not be tested, which is no reason to go back.
    async fn harm(&self, before: &Before, lacks_ipv6: bool) -> Result<Vec<String>> {
        if self.targets.len() < 2 {
            return Ok(Vec::new());
        }
        let away = self.roster.hosts.iter().filter(|entry| self.targets.iter().all(|it| it.id != entry.id));
        let away: Vec<IpAddr> = away.map(|entry| entry.host.reached_at().into()).collect();
        let counts =
            |path: Path| !before.faulty.contains(&path) && !away.contains(&path.0) && !away.contains(&path.1);
        let probe = async || {
            let mut mesh = self.mesh().await.context(UNFINISHED)?;
            if lacks_ipv6 {
                mesh.pass_over_ipv6();
            }
            anyhow::Ok(mesh)
        };
        let mut mesh = probe().await?;
        for _ in 1..TRIES {
            if mesh.verdict(counts) != Verdict::Works {
                self.remote.pause().await;
                mesh = probe().await?;
            }
        }
        let mut lines: Vec<String> = mesh.problems.iter().take(REASONS).map(|line| to_line(line)).collect();
        match mesh.verdict(counts) {
            Verdict::Works => lines.clear(),
            Verdict::Broken => lines.insert(0, "hosts have lost contact".to_owned()),
            Verdict::NotTested => {
                bail!("some paths could not be tested, so {UNFINISHED}:\n  {}", lines.join("\n  "))
            }
        }
        Ok(lines)
    }
}
