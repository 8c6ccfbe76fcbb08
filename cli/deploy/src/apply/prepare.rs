//! Gives the hosts the images, files and definitions of the new replicas. No container changes meanwhile, so a failure
//! here leaves the application as it was.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use cli_common::output::with_causes;

use super::{images, uploads::upload_missing};
use crate::{
    cluster::Host,
    image::pinned_tag,
    planning::{Plan, World, data, steps},
    project::{self, Project, document},
    protocol::{Container, Definition, Request},
    release::{ADOPTED, Release},
    session::Session,
};

pub(crate) async fn prepare(
    session: &Session<'_>,
    project: &Project,
    plan: &Plan,
    world: &World,
) -> Result<()> {
    let starts = steps::starts(&plan.stages);

    // The links come first, because another service's seed must not take the place of an adopted directory.
    for &(name, host) in &starts {
        let links = data::adopted_paths(name, &plan.release.services[name], &world.hosts[host], world);
        for (path, target) in links {
            session.cluster.host(host)?.request::<()>(Request::Link { path, target }).await?;
        }
    }

    for &(name, host) in &starts {
        let host = session.cluster.host(host)?;
        let draft = &project.services[name];
        let prepared = async {
            images::pin(session, host, draft, &plan.images[name], world).await?;
            session.screen.progress(&format!("{}: copying the files of {name}", host.name()));
            upload_missing(host, &draft.uploads).await?;

            let revision = plan.release.services[name].revision.clone();
            let definition = plan.definitions[name].clone();
            host.request::<()>(Request::Define { service: name.to_owned(), revision, definition }).await
        };
        prepared.await.with_context(|| format!("cannot prepare {name}"))?;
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

            if let Err(error) = save_definition(session, session.cluster.host(host)?, container).await {
                session.screen.print(&format!(
                    "Note: {} cannot be restored if its successor fails, because its Compose files cannot be read: {}",
                    container.name,
                    with_causes(&error)
                ));
            }
        }
    }
    Ok(())
}

async fn save_definition(session: &Session<'_>, host: &Host, container: &Container) -> Result<()> {
    let name = &container.service;
    let output: String = host.request(Request::ConfigOf { container: container.id.clone() }).await?;
    let resolved = document::parse(&output)?;
    resolved["services"].get(name).context("they no longer have this service")?;

    // The image's name may mean a newer image by now.
    let short_id: String = container.image_id.trim_start_matches("sha256:").chars().take(16).collect();
    let tag = pinned_tag(session.project.as_str(), &container.image, &short_id);
    host.request::<bool>(Request::Tag { image: container.image_id.clone(), tag: tag.clone() }).await?;

    let mut document = document::extract(&resolved, name);
    document["services"][name]["image"] = tag.into();
    let definition = project::labelled(
        Definition { document, variables: BTreeMap::new() },
        name,
        ADOPTED,
        &container.image,
    );
    host.request(Request::Define { service: name.clone(), revision: ADOPTED.to_owned(), definition }).await
}
