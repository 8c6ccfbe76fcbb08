//! The steps that [`super::upgrade`] and [`super::renew`] share. Neither command adds or removes a host.

use anyhow::Result;
use cli_ssh::finding::Finding;

use super::session::Session;
use crate::cluster::{
    apply::steps::Cluster,
    planning::layout::{Layout, Status},
    remote::Remote,
};

/// Prints the findings. Returns whether a problem stops the command.
pub(super) fn report_findings<R>(
    session: &Session<'_, R>,
    layout: &Layout,
    extra_findings: Vec<Finding>,
) -> bool {
    let mut findings = [layout.findings.clone(), extra_findings].concat();
    let has_problems = session.has_problems(&mut findings);
    session.screen.print_check_results(layout.survey.machines.len(), &findings);
    has_problems
}

/// Creates the [`Cluster`] that the steps run on. If the store is writable, first records the hosts' current
/// names and keys in it.
pub(super) async fn begin<'a, R: Remote>(
    session: &Session<'a, R>,
    layout: &Layout,
) -> Result<Cluster<'a, R>> {
    let cluster = Cluster::new(session.remote, session.screen, layout);
    if layout.status == Status::Working {
        if !layout.is_recorded() {
            cluster.record_roster().await?;
        }
        session.write_inventory(&layout.inventory())?;
        session.add_fingerprints(&layout.targets);
    }
    Ok(cluster)
}
