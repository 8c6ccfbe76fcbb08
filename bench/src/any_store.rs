//! Starts a cluster of Weft or of any release of etcd. The test harness alone cannot do that, because it
//! needs the v2 API, which etcd 3.6 has removed.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use weft_tests::api::post;
use weft_tests::cluster::{Cluster, Server};
use weft_tests::wait::{TIMEOUT, wait_for};

/// The server for which a cluster is configured. It gets only flags that every release of etcd accepts too.
pub(crate) const ANY_SERVER: Server = Server::Weft;

/// Starts all members as `program`, and returns the index of the leader.
pub(crate) fn start(cluster: &mut Cluster, program: &Path) -> Result<usize> {
    for member in &mut cluster.members {
        member.set_program(program.to_owned());
    }
    cluster.start()?;

    wait_for("agreement on a leader", TIMEOUT, || leader(cluster))
}

fn leader(cluster: &Cluster) -> Result<usize> {
    let mut statuses = Vec::new();
    for member in &cluster.members {
        let status =
            |prefix| member.endpoint().send(&post(&format!("/{prefix}/maintenance/status"), "{}"))?.json();
        // The second prefix is that of etcd 3.2.
        statuses.push(status("v3").or_else(|_| status("v3alpha"))?);
    }

    let leader = &statuses[0]["leader"];
    ensure!(!leader.is_null(), "there is no leader: {}", statuses[0]);
    ensure!(statuses.iter().all(|status| status["leader"] == *leader), "the members disagree: {statuses:?}");

    let position = statuses.iter().position(|status| status["header"]["member_id"] == *leader);
    position.context("the leader is not a member")
}
