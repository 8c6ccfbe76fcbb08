//! The first step that [`super::upgrade`] and [`super::renew`] share. Neither command adds or removes a host.

use anyhow::Result;

use crate::cluster::{
    apply::cluster::Cluster,
    planning::layout::{Layout, Status},
    remote::Remote,
    session::Session,
};

/// Creates the [`Cluster`] that the steps run on. If the store is writable, first records the hosts' current
/// names and keys in it.
pub(super) async fn begin<'a, R: Remote>(
    session: &'a Session<'a, R>,
    layout: &'a Layout,
) -> Result<Cluster<'a, R>> {
    let cluster = Cluster::new(session, layout);
    if layout.status == Status::Working {
        if !layout.is_recorded() {
            cluster.record_roster().await?;
        }
        session.write_inventory(&layout.inventory())?;
        session.add_fingerprints(&layout.targets);
    }
    Ok(cluster)
}
