//! Lets the hosts load restored dumps into their services, or delete those that the operator has given up.

use anyhow::{Context as _, Result};
use cli_protocol::projects::{Container, Secret, release::Release, requests};
use cli_ssh::screen::Screen;

use crate::{
    cluster::Host,
    planning::{
        World,
        dumps::{self, Pending},
        trials::Trial,
    },
    session::Session,
};

pub(super) async fn load(
    session: &Session<'_>,
    host: &Host,
    container: &Container,
    pending: &[Pending<'_>],
) -> Result<()> {
    for dump in pending {
        let Some(command) = dump.command.filter(|_| dump.is_loadable()) else { continue };
        let subject = format!("{}: {}", host.name(), container.name);
        session.screen.progress(&format!("{subject}: loading its dump"));

        let (name, command) = (dump.item.name.clone(), Secret(command.clone()));
        let loaded =
            host.request(requests::LoadDump { name, container: container.id.clone(), command }).await;
        loaded.with_context(|| format!("{} cannot load its dump", container.service))?;
        session.screen.step(&format!("{subject} has loaded its dump"));
    }
    Ok(())
}

/// Waits for the request that runs a trial, and reports on it.
pub(crate) async fn follow_trial<T>(
    screen: &Screen,
    trial: &Trial,
    request: impl Future<Output = Result<T>>,
) -> Result<T> {
    let (host, service) = (&trial.host, &trial.loader.service);
    screen.progress(&format!("{host}: {service}: loading its dump in a temporary container"));
    let response = request.await.with_context(|| format!("{service} cannot load its dump"))?;
    screen.step(&format!("{host}: {service} has loaded its dump in a temporary container"));
    Ok(response)
}

/// Deletes the dumps that a release cannot load. Its plan has them only with `--accept-data`.
pub(crate) async fn delete_given_up(session: &Session<'_>, release: &Release, world: &World) -> Result<()> {
    for (_, dump) in dumps::of_release(release, world).into_iter().filter(|(_, dump)| !dump.is_loadable()) {
        session.cluster.host(&dump.item.host)?.request(requests::DeleteDump { name: dump.item.name }).await?;
    }
    Ok(())
}
