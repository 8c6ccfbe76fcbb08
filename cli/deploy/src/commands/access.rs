//! Locks a project for a command that can do without some hosts. [`needs`] has the rules.

use std::collections::BTreeSet;

use anyhow::Result;
use cli_common::section::english_list;
use cli_ssh::{screen::Screen, ssh::Ssh};
use overlay_api::containers::Name;

use crate::{
    args::ClusterArgs,
    cluster::Cluster,
    planning::{
        World,
        needs::{self, Needs, Voter},
    },
    session::{Refusal, Session, require_usable},
};

/// Connects to the store, and to enough hosts that their locks exclude any other command.
pub(super) async fn connect(ssh: &Ssh, args: &ClusterArgs, skip: &[String]) -> Result<Cluster, Refusal> {
    let mut cluster = Cluster::connect_briefly(ssh, args, skip).await?;
    if !can_exclude(&cluster) {
        cluster.wait_for_all(ssh).await?;
    }
    require_exclusion(&cluster)?;
    Ok(cluster)
}

/// Works like [`connect`], but can do without the store. The command must change nothing there.
pub(super) async fn connect_for_reading(
    ssh: &Ssh,
    args: &ClusterArgs,
    skip: &[String],
) -> Result<Cluster, Refusal> {
    let mut cluster = Cluster::connect_briefly(ssh, args, skip).await?;
    if !can_exclude(&cluster) {
        cluster.wait_for_all(ssh).await?;
    }
    if cluster.registry.is_err() {
        cluster.use_saved_registry().await;
    }
    require_exclusion(&cluster)?;
    Ok(cluster)
}

fn can_exclude(cluster: &Cluster) -> bool {
    let mut voters = Vec::new();
    for listed in &cluster.listed {
        let is_locked = cluster.docker_hosts().any(|host| host.name() == listed.name);
        // A host without Docker has no lock, but only its own answer shows that it has no Docker.
        if is_locked || cluster.down.contains_key(&listed.name) || cluster.skipped.contains(&listed.name) {
            voters.push(Voter { name: &listed.name, is_store: listed.is_store, is_locked });
        }
    }

    // An operator who skips all missing hosts vouches for them.
    cluster.down.is_empty() || needs::has_majority(&voters)
}

fn require_exclusion(cluster: &Cluster) -> Result<(), Refusal> {
    let mut problems = Vec::new();
    if !can_exclude(cluster) {
        let reason = "too few hosts respond to exclude another operator's command";
        problems.extend(cluster.down.iter().map(|(host, why)| problem(host, why, reason)));
    }
    require_usable(cluster, problems)
}

/// Locks and inspects the project, and also looks for `data`. Refuses if a `needed` host is down.
pub(super) async fn lock<'a>(
    ssh: &Ssh,
    mut cluster: Cluster,
    screen: &'a Screen,
    project: &Name,
    data: &BTreeSet<String>,
    needed: impl Fn(&Session<'_>, &World) -> Result<Needs>,
) -> Result<(Session<'a>, World), Refusal> {
    loop {
        let session = Session::lock(cluster, screen, project.clone()).await?;
        let world = session.survey(&BTreeSet::new(), data).await?;
        let down = &session.cluster.down;
        if down.is_empty() {
            return Ok((session, world));
        }

        let history = if session.has_history { Some(&session.history) } else { None };
        let mut lacking = match needs::doubt(history, &world) {
            Some(reason) => down.keys().map(|host| (host.clone(), reason.to_owned())).collect(),
            None => needed(&session, &world)?,
        };
        lacking.retain(|host, _| down.contains_key(host));
        if lacking.is_empty() {
            let hosts = english_list(down.keys());
            session.print_notes(&[format!("no answer from {hosts}, which this command does not need")]);
            return Ok((session, world));
        }

        if !lacking.keys().any(|host| session.cluster.postponed.contains(host)) {
            return Err(Refusal(
                lacking.iter().map(|(host, reason)| problem(host, &down[host], reason)).collect(),
            ));
        }

        // No host is postponed afterwards, so the next round is the last.
        cluster = session.unlock().await?;
        cluster.wait_for_all(ssh).await?;
        require_exclusion(&cluster)?;
    }
}

fn problem(host: &str, why: &str, reason: &str) -> String {
    format!("{host} is needed, because {reason}: {why}. To go on without this host, add --skip {host}")
}
