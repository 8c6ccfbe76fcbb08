//! Measures data, and copies it from one host to another.

use anyhow::{Context as _, Result};
use cli_common::output::with_causes;
use cli_protocol::projects::{Parcel, format_size, requests};
use futures_util::future::join_all;

use super::{
    suspension::{Users, with_heartbeats},
    transfer::{Meter, Sender},
};
use crate::{
    cluster::{Agents, Host, all},
    planning::{Plan, World, item::Item, volumes},
    session::Session,
};

pub(crate) fn parcels_on(host: &str, items: &[Item]) -> Vec<Parcel> {
    items.iter().filter(|item| item.host == host).map(Item::parcel).collect()
}

pub(crate) async fn measure(agents: &impl Agents, items: &mut [Item]) -> Result<()> {
    agents.screen().progress("measuring the data");
    let measured = items.iter_mut().map(async |item| {
        let mut found = agents
            .agent(&item.host)?
            .request(requests::Measure { names: [item.name.clone()].into() })
            .await?;
        item.measurement =
            found.remove(&item.name).with_context(|| format!("{} no longer has {}", item.host, item.name))?;
        Ok(())
    });
    all(measured).await.map(drop)
}

pub(crate) async fn check_room(session: &Session<'_>, items: &[Item]) -> Result<()> {
    let check = async |host: &Host| {
        host.request(requests::CheckRoom { parcels: parcels_on(host.name(), items) }).await
    };
    all(session.cluster.docker_hosts().map(check)).await.map(drop)
}

/// Replaces the hosts' data with what they have imported. A restore that can be undone passes its time.
pub(crate) async fn commit(session: &Session<'_>, restore_s: Option<i64>) -> Result<()> {
    let commits = session.cluster.docker_hosts().map(async |host| {
        for path in host.request(requests::CommitData { keeps_previous: true, restore_s }).await? {
            session.print_notes(&[format!(
                "{} keeps its previous data as {path}, until you run `cli volume prune {}`",
                host.name(),
                session.project
            )]);
        }
        Ok(())
    });
    all(commits).await.map(drop)
}

/// Deletes incomplete and replaced data. A host that does not respond does that when its connection ends, or
/// at the next lock.
pub(crate) async fn discard(agents: &impl Agents) {
    join_all(agents.agents().map(|agent| agent.request(requests::DiscardData))).await;
}

/// Copies the data of a plan's moves, and returns its former users, which are still suspended.
pub(crate) async fn copy_moved(session: &mut Session<'_>, plan: &Plan, world: &World) -> Result<Users> {
    let (mut sources, mut targets): (Vec<Item>, Vec<Item>) = Default::default();
    for moving in &plan.moves {
        // Services that only read a volume move separately.
        let mut items = moving.items.clone();
        items.retain(|item| {
            !targets.iter().any(|other| other.name == item.name && other.host == moving.target)
        });
        measure(session, &mut items).await?;
        targets.extend(items.iter().map(|item| Item { host: moving.target.clone(), ..item.clone() }));
        sources.extend(items);
    }

    let users = Users::new(volumes::users(&sources, world, false), world);
    let writers = users.active();
    check_room(session, &targets).await?;
    Users::default().check_others(session, &targets, false).await?;
    writers.check_others(session, &sources, true).await?;

    let copied = async {
        writers.suspend(session, false).await?;
        for (source, target) in sources.iter().zip(&targets) {
            copy(session, source, session.cluster.host(&target.host)?, world).await?;
        }
        writers.check_others(session, &sources, true).await?;
        commit(session, None).await
    };
    if let Err(error) = with_heartbeats(session, copied).await {
        if let Err(error) = writers.resume(session).await {
            session.screen.fail(&with_causes(&error));
        }
        discard(session).await;
        return Err(error.context("the data has not moved"));
    }

    discard(session).await;
    session.arrived = targets;
    Ok(users)
}

async fn copy(session: &Session<'_>, item: &Item, target: &Host, world: &World) -> Result<()> {
    let source = session.cluster.host(&item.host)?;
    let shown = volumes::shown(&item.key, &world.ledger, &world.project_dir);
    source.request(requests::ExportData(item.parcel())).await?;
    target.request(requests::ImportData(item.parcel())).await?;

    let bytes = item.measurement.bytes;
    Sender::Host(source).send(&[target], Meter::new(session.screen, &shown, Some(bytes))).await?;
    target.request(requests::EndStream).await?;
    session.screen.step(&format!(
        "{} has {shown} from {} ({})",
        target.name(),
        item.host,
        format_size(bytes)
    ));
    Ok(())
}
