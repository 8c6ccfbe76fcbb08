//! Tests direct routing when hosts have joined. Clouds and some switches drop packets with containers'
//! addresses, and the cluster then returns to the tunnel.

use std::{collections::BTreeSet, net::IpAddr};

use anyhow::{Context as _, Result, ensure};
use cli_protocol::cluster::store_wire::StoreChange;
use overlay_api::protection::Protections;

use super::{cluster::Cluster, network::UNFINISHED};
use crate::cluster::{
    planning::{
        change::{NetworkOptions, Path, RollbackPoint},
        network::Verdict,
    },
    remote::Remote,
};

impl<R: Remote> Cluster<'_, R> {
    /// Saves the tunnel as the rollback point, so that the next command finishes the test if this one is
    /// interrupted. `faulty` are the paths that failed before the hosts joined.
    pub(crate) async fn begin_direct_routing_test(
        &self,
        config: &str,
        faulty: BTreeSet<Path>,
    ) -> Result<RollbackPoint> {
        let options = NetworkOptions { direct_routing: Some(false), ..NetworkOptions::default() };
        let tunnel =
            RollbackPoint { config: options.applied_to(config)?.text, faulty, enables: Protections::new() };
        self.change_store(StoreChange::NetworkBefore { json: Some(serde_json::to_string(&tunnel)?) }).await?;
        Ok(tunnel)
    }

    /// Replaces `config` with the `tunnel` if that repairs a path of a host that has `joined`. The command
    /// then fails only if direct routing `is_requested` on its command line.
    pub(crate) async fn finish_direct_routing_test(
        &mut self,
        config: &str,
        tunnel: &RollbackPoint,
        joined: &[IpAddr],
        is_requested: bool,
    ) -> Result<()> {
        if let Some((from, to)) =
            self.switch_if_better(config, &tunnel.config, joined).await.context(UNFINISHED)?
        {
            let skipped = self.skipped_hosts();
            let state = if skipped.is_empty() {
                "All hosts use the tunnel".to_owned()
            } else {
                format!(
                    "To switch the remaining hosts to the tunnel, restart overlayd on {}",
                    skipped.join(", ")
                )
            };

            let outcome = format!(
                "network: direct routing is disabled, because packets with containers' addresses do not pass \
                 between {from} and {to}. {state}. To try again, allow such packets in the cloud or switch, \
                 and run `cli cluster up --direct-routing`"
            );
            if is_requested {
                self.fail(&outcome);
            } else {
                self.screen.step(&outcome);
            }
        }
        self.change_store(StoreChange::NetworkBefore { json: None }).await.map(drop)
    }

    /// Returns a path that the tunnel has repaired, or `None` if the hosts still route directly.
    async fn switch_if_better(
        &self,
        direct: &str,
        tunnelled: &str,
        joined: &[IpAddr],
    ) -> Result<Option<Path>> {
        let reached: Vec<IpAddr> =
            self.targets.iter().map(|target| target.host.reached_at().into()).collect();
        let is_new = |(from, to): Path| {
            [from, to].iter().all(|host| reached.contains(host))
                && [from, to].iter().any(|host| joined.contains(host))
        };
        let before = self.settled_mesh(is_new, false).await?;
        let working = before.with_status("reached");
        let mut broken = before.with_status("unreachable");
        broken.retain(|path| is_new(*path));
        if broken.is_empty() {
            return Ok(None);
        }

        self.screen.step(
            "network: some paths of the new hosts fail with direct routing, so the tunnel is being tried",
        );
        self.switch_all_hosts(direct, tunnelled).await?;
        let after =
            self.settled_mesh(|path| broken.contains(&path) || working.contains(&path), false).await?;
        let repaired = broken.intersection(&after.with_status("reached")).next().copied();
        if repaired.is_some() && after.verdict(|path| working.contains(&path)) != Verdict::Broken {
            return Ok(repaired);
        }

        self.switch_all_hosts(tunnelled, direct).await?;
        self.screen.step("network: the tunnel does not work better, so direct routing stays enabled");
        Ok(None)
    }

    async fn switch_all_hosts(&self, from: &str, to: &str) -> Result<()> {
        self.replace_config(from, to, Protections::new()).await?;
        let failures = self.restart_overlayd(&self.targets).await;
        ensure!(failures.is_empty(), "{}", failures.join("\n  "));
        Ok(())
    }
}
