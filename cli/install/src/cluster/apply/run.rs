//! Runs the [`Step`]s of `cli cluster up`, `replace` and `remove`.

use std::{collections::BTreeSet, path::PathBuf};

use anyhow::{Context as _, Result, bail};
use cli_common::{
    hosts::{Fingerprints, LeavingHost},
    output::with_causes,
};
use cli_protocol::cluster::store_wire::StoreChange;

use super::cluster::Cluster;
use crate::cluster::{
    authority::Authority,
    planning::{
        change::{Path, RollbackPoint},
        step::{Plan, Step},
    },
    remote::Remote,
    session::Refusal,
};

/// The CA with which the steps sign certificates.
pub(crate) struct Signer {
    /// The CA, if it exists and is needed. A step creates that of a new cluster.
    pub(crate) authority: Option<Authority>,
    /// The value of `--ca`.
    pub(crate) dir: Option<PathBuf>,
}

/// The results that steps leave for later ones.
#[derive(Default)]
struct Results {
    path_mtu: Option<u16>,
    /// The hosts that have left.
    removed: Vec<LeavingHost>,
    /// The network config that the hosts get.
    config: String,
    /// The paths that failed before the hosts joined.
    faulty: BTreeSet<Path>,
    /// The config to return to if direct routing does not work.
    tunnel: Option<RollbackPoint>,
}

impl Plan {
    /// Runs the steps in order.
    pub(crate) async fn run<R: Remote>(
        &self,
        cluster: &mut Cluster<'_, R>,
        signer: &mut Signer,
    ) -> Result<()> {
        let layout = cluster.layout;
        let config = layout.planned_config().cloned().unwrap_or_default();
        let mut results = Results { path_mtu: layout.path_mtu, config, ..Results::default() };

        cluster.without_member = self.new_members();
        for step in &self.steps {
            Box::pin(step.run(cluster, signer, &mut results)).await?;
        }
        Ok(())
    }
}

impl Step {
    async fn run<R: Remote>(
        &self,
        cluster: &mut Cluster<'_, R>,
        signer: &mut Signer,
        results: &mut Results,
    ) -> Result<()> {
        let (session, layout) = (cluster.session, cluster.layout);
        match self {
            Self::OpenPorts(rules) => {
                let mut findings = cluster.open_ports(rules, &mut results.path_mtu).await?;
                let is_blocked = session.has_problems(&mut findings);
                session.screen.print_findings(&findings);
                if is_blocked {
                    bail!(Refusal::Problems);
                }
            }
            Self::CreateCluster => {
                if layout.trusted().pem.is_empty() {
                    let first = &layout.roster.hosts[0].host;
                    signer.authority =
                        Some(session.authorities.for_new_cluster(first, signer.dir.as_deref())?);
                    // The inventory may be left over from a cluster that was torn down.
                    session.set_fingerprints(&Fingerprints::default())?;
                }
            }
            Self::RecordRoster => cluster.record_roster().await?,
            Self::WriteInventory => {
                session.write_inventory(&layout.inventory())?;
                session.write_prefix(&layout.roster)?;
            }
            Self::StartMembers(hosts) => session.screen.step(&cluster.start_members(hosts).await?),
            Self::RemoveHosts => results.removed = cluster.remove_leavers().await?,
            Self::MoveAside(hosts) => cluster.move_stale_files_aside(hosts).await?,
            Self::MarkUnencrypted(is_marked) => cluster.mark_as_unencrypted(*is_marked).await?,
            Self::Install(hosts) => cluster.install(hosts).await?,
            Self::IssueCertificates(certificates) => {
                if let Some(authority) = &signer.authority {
                    cluster.issue_certificates(authority, certificates).await?;
                }
            }
            Self::BootstrapStore(members) => cluster.bootstrap_store(members).await?,
            Self::RecordKeys => {
                cluster.record_keys().await?;
                session.add_fingerprints(&cluster.targets);
            }
            Self::WriteSettings(settings) => cluster.write_settings(settings).await?,
            Self::AddMembers { stopped, new } => cluster.add_members(stopped, new).await?,
            Self::CreateNetwork { options, network } => {
                results.config = options.new_config(*network, results.path_mtu)?;
                cluster.change_store(StoreChange::Network { config: results.config.clone() }).await?;
            }
            Self::FindFaultyPaths => results.faulty = cluster.faulty_paths().await?,
            Self::ChangeNetwork { overlay, runtimes, joining } => {
                let change = layout.change.as_ref().context("no change of the network is planned")?;
                Box::pin(cluster.change_network(change, &overlay.hosts, runtimes, joining)).await?;
            }
            Self::BeginDirectRoutingTest => {
                let faulty = std::mem::take(&mut results.faulty);
                results.tunnel = Some(cluster.begin_direct_routing_test(&results.config, faulty).await?);
            }
            Self::StartOverlay(overlay) => cluster.start_overlay(&overlay.hosts).await?,
            Self::RetireMembers(hosts) => cluster.retire_members(hosts).await?,
            Self::ConfigureRuntimes(runtimes) => cluster.configure_runtimes(runtimes).await,
            Self::FinishDirectRoutingTest { joining, is_requested } => {
                let tunnel = results.tunnel.as_ref().context("the test of direct routing has not begun")?;
                cluster.finish_direct_routing_test(&results.config, tunnel, joining, *is_requested).await?;
            }
            Self::RestartMembers(members)
            | Self::ClosePlaintextPorts(members)
            | Self::RequireCertificates(members) => {
                cluster.restart_members(members).await?;
            }
            Self::RegisterClients(clients) => {
                let authority = signer.authority.as_ref().context("the CA is not open")?;
                cluster.register_clients(authority, clients).await?;
            }
            Self::RevokeSharedKeys(keys) => cluster.revoke_shared_keys(keys).await?,
            Self::DeleteCaKeys(paths) => cluster.delete_ca_keys(paths).await?,
            Self::StartBackups(hosts) => cluster.start_backups(hosts).await?,
            Self::RemoveRules(rules) => cluster.remove_rules(rules).await?,
            Self::WaitForMembers => session.screen.step(&cluster.wait_for_store().await?),
            Self::VerifyRemovals => cluster.verify_removals(&results.removed).await?,
            Self::RevokeOldKeys(hosts) => cluster.revoke_old_keys(hosts).await?,
            Self::TestPaths => cluster.test_paths().await?,
            Self::RestartStore { members, stopped } => {
                // New members can be added only when the store works.
                cluster.targets.retain(|target| members.contains(&target.id));
                // If there is still no quorum, the next inspection reports that with the fix.
                let status = cluster.start_members(stopped).await;
                session.screen.step(&status.unwrap_or_else(|error| with_causes(&error)));
            }
            Self::TearDown => {
                for target in &cluster.departures {
                    target.leave_for_good(session).await.with_context(|| target.host.name.clone())?;
                }
                session.write_inventory(&[])?;
                session.screen.step("there is no cluster any more");
            }
        }
        Ok(())
    }
}
