//! Gives the hosts the images, files and definitions of the new replicas. No container changes meanwhile, so a failure
//! here leaves the application as it was.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use cli_common::output::with_causes;
use cli_protocol::projects::{
    Container, Definition,
    release::{ADOPTED, Release},
    requests,
};

use super::{
    images,
    uploads::{seed, upload_missing},
};
use crate::{
    cluster::Host,
    planning::{Plan, World, records, steps},
    project,
    project::{Project, document},
    session::Session,
};

pub(crate) async fn prepare(
    session: &Session<'_>,
    project: &Project,
    plan: &Plan,
    world: &World,
) -> Result<()> {
    let starts = steps::starts(&plan.stages);

    for &(name, host) in &starts {
        let host = session.cluster.host(host)?;
        let draft = &project.services[name];
        let prepared = async {
            images::pin(session, host, draft, &plan.images[name], world).await?;
            session.screen.progress(&format!("{}: copying the files of {name}", host.name()));
            upload_missing(host, &draft.files.copies).await?;

            let revision = plan.release.services[name].revision.clone();
            let definition = plan.definitions[name].clone();
            host.request(requests::Define { service: name.to_owned(), revision, definition }).await
        };
        prepared.await.with_context(|| format!("cannot prepare {name}"))?;
    }

    for (name, state) in &world.hosts {
        // The links come first, because a seed must not take the place of an adopted directory.
        let host = session.cluster.host(name)?;
        for (path, target) in state.links.clone() {
            host.request(requests::Link { path, target }).await?;
        }

        let starting = starts.iter().filter(|(_, host)| host == name);
        let seeds = starting.flat_map(|(service, _)| project.services[*service].files.seeds.clone());
        seed(host, &seeds.collect(), &state.survey).await?;
    }
    Ok(())
}

/// Saves the definitions of the containers that were started by hand, so that a failed deployment can restore them.
pub(crate) async fn save_adopted(session: &Session<'_>, adopted: &Release, world: &World) -> Result<()> {
    for (name, service) in &adopted.services {
        for host in service.replicas.keys() {
            let Some(container) =
                world.hosts[host].replicas(name).find(|container| container.revision == ADOPTED)
            else {
                continue;
            };

            if let Err(error) = save_definition(session.cluster.host(host)?, container).await {
                session.screen.print(&format!(
                    "Note: {} cannot be restored if its successor fails, because its Compose files cannot \
                     be read: {}",
                    container.name,
                    with_causes(&error)
                ));
            }
        }
    }
    Ok(())
}

async fn save_definition(host: &Host, container: &Container) -> Result<()> {
    let name = &container.service;
    let output = host.request(requests::ConfigOf { container: container.id.clone() }).await?;
    let resolved = document::parse(&output)?;
    resolved["services"].get(name).context("they no longer have this service")?;

    let tag = records::adopted_tag(container);
    host.request(requests::Tag { image: container.image_id.clone(), tag: tag.clone() }).await?;

    let mut document = document::extract(&resolved, name);
    document["services"][name]["image"] = tag.into();
    let definition = project::labelled(
        Definition { document, variables: BTreeMap::new() },
        name,
        ADOPTED,
        &container.image,
    );
    host.request(requests::Define { service: name.clone(), revision: ADOPTED.to_owned(), definition }).await
}
