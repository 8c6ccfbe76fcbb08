//! Brings images to the hosts that lack them.

use std::{
    collections::{BTreeMap, BTreeSet},
    process::{Command, Stdio},
};

use anyhow::{Context as _, Result, bail, ensure};
use cli_common::{output::last_line, run::try_stdout};
use cli_protocol::projects::{
    image::{Image, find_origins},
    requests,
};
use futures_util::future::join_all;
use serde_json::Value;

use super::uploads::upload_missing;
use crate::{
    cluster::Host,
    planning::{
        Plan, World,
        images::{Fetch, Fetched, ImagePlan, holder},
    },
    project::{Draft, Project},
    session::Session,
};

/// The length of an image's ID in the output of `docker images`.
const SHORT_ID_LENGTH: usize = 12;

/// Returns those of the project's images that the operator's Docker has. There need not be a Docker.
pub(crate) async fn find_own(project: &Project) -> BTreeMap<String, Image> {
    let names: BTreeSet<&String> =
        project.services.values().filter(|draft| draft.build.is_none()).map(|draft| &draft.image).collect();
    let inspect = async |name: &String| {
        let json = try_stdout(&["docker", "image", "inspect", "--", name]).await?;
        Some((name.clone(), Image::parse(&serde_json::from_str::<Value>(&json).ok()?[0])?))
    };

    let mut found: BTreeMap<_, _> =
        join_all(names.into_iter().map(inspect)).await.into_iter().flatten().collect();
    find_origins(&mut found).await;
    found
}

/// Gets each image that no host has yet onto one host.
pub(crate) async fn fetch_missing(
    session: &Session<'_>,
    project: &Project,
    plan: &Plan,
    world: &World,
    pulls: bool,
) -> Result<BTreeMap<String, Fetched>> {
    let mut fetched = BTreeMap::new();
    for (service, image) in &plan.images {
        let name = &image.pinned.name;
        let Some(how) = image.fetch.filter(|_| !fetched.contains_key(name)) else { continue };
        let host = session.cluster.host(&image.host)?;
        let draft = &project.services[service];

        let mut result = fetch(session, host, draft, how, pulls).await;
        let own = world
            .own_images
            .get(name)
            .filter(|own| own.architecture == world.hosts[&image.host].architecture);
        if result.is_err() && how == Fetch::Pull && own.is_some() && !pulls {
            // The host may lack the credentials for the registry, or any way to reach it.
            result = fetch(session, host, draft, Fetch::Copy, pulls).await;
        }
        fetched.insert(name.clone(), result.with_context(|| format!("cannot get the image of {service}"))?);
    }
    Ok(fetched)
}

async fn fetch(
    session: &Session<'_>,
    host: &Host,
    draft: &Draft,
    how: Fetch,
    pulls: bool,
) -> Result<Fetched> {
    let (shown, host_name) = (&draft.shown_image, host.name());
    let done = match (how, &draft.build) {
        (Fetch::Build, Some(build)) => {
            session.screen.progress(&format!("{host_name}: building {shown}"));
            upload_missing(host, &build.uploads).await?;
            host.request(requests::Build { definition: build.definition.clone(), pulls }).await?;
            format!("{host_name} has built {shown}")
        }
        (Fetch::Copy, _) => {
            session.screen.progress(&format!("copying {shown} to {host_name}"));
            copy_own(host, &draft.image).await?;
            format!("{host_name} has {shown} from this machine")
        }
        (Fetch::Pull | Fetch::Build, _) => {
            session.screen.progress(&format!("{host_name}: pulling {shown}"));
            host.request(requests::Pull {
                image: draft.image.clone(),
                platform: draft.wishes.platform.clone(),
            })
            .await?;
            format!("{host_name} has pulled {shown}")
        }
    };

    let images = [draft.image.clone()].into();
    let mut survey = host.request(requests::Survey { images, data: BTreeSet::new() }).await?;
    let image =
        survey.images.remove(&draft.image).with_context(|| format!("{host_name} still lacks {shown}"))?;
    session.screen.step(&done);
    Ok(Fetched { image, how })
}

async fn copy_own(host: &Host, name: &str) -> Result<()> {
    // Without a tag, Docker would save all tags of the repository, and they would replace those on the host.
    let has_tag = name.rsplit('/').next().is_some_and(|last| last.contains(':'));
    let is_id = name.len() >= SHORT_ID_LENGTH && name.chars().all(|digit| digit.is_ascii_hexdigit());
    let name = if has_tag || is_id { name.to_owned() } else { format!("{name}:latest") };

    let mut save = Command::new("docker");
    save.args(["save", "--", &name]).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut save = save.spawn().context("docker save")?;

    let uploaded = host.upload(save.stdout.take().context("docker save has no output")?).await;
    let saved = save.wait_with_output()?;
    uploaded?;
    ensure!(saved.status.success(), "docker save: {}", last_line(&String::from_utf8_lossy(&saved.stderr)));
    host.request(requests::LoadImage).await
}

/// Gives a host the service's image under its pinned tag.
pub(super) async fn pin(
    session: &Session<'_>,
    host: &Host,
    draft: &Draft,
    plan: &ImagePlan,
    world: &World,
) -> Result<()> {
    let tag = &plan.pinned.tag;
    let state = &world.hosts[host.name()];
    let image = plan.image.as_ref().context("its image is not known")?;
    let tag_as =
        async |image: &str| host.request(requests::Tag { image: image.to_owned(), tag: tag.clone() }).await;

    let same = state.survey.images.values().find(|other| other.fingerprint == image.fingerprint);
    if tag_as(tag).await? || tag_as(same.map_or(&image.id, |same| &same.id)).await? {
        return Ok(());
    }

    if state.architecture != image.architecture && draft.wishes.platform.is_none() {
        let variant = fetch_variant(session, host, draft, image).await?;
        ensure!(tag_as(&variant).await?, "{} still lacks {}", host.name(), draft.shown_image);
        return Ok(());
    }

    let (source_name, id) = holder(world, &image.fingerprint).context("no host has its image any longer")?;
    let source = session.cluster.host(source_name)?;
    session.screen.progress(&format!("copying {} from {source_name} to {}", draft.shown_image, host.name()));
    // Only the pinned tag travels, so that the image's own name keeps its meaning for other projects.
    source.request(requests::Tag { image: id.to_owned(), tag: tag.clone() }).await?;
    source.request(requests::SaveImage { image: tag.clone() }).await?;
    host.upload_from(source).await?;
    host.request(requests::LoadImage).await?;

    session.screen.step(&format!("{} has {} from {source_name}", host.name(), draft.shown_image));
    Ok(())
}

/// Gets the same version of an image for another CPU architecture, and returns its name on the host.
async fn fetch_variant(session: &Session<'_>, host: &Host, draft: &Draft, image: &Image) -> Result<String> {
    if draft.build.is_some() {
        return Ok(fetch(session, host, draft, Fetch::Build, false).await?.image.id);
    }

    let Some(digest) = image.digests.first() else {
        bail!(
            "{} is for {}, which {} cannot run: push it to a registry for both architectures, or use `build`",
            draft.shown_image,
            image.architecture,
            host.name()
        );
    };
    host.request(requests::Pull { image: digest.clone(), platform: None }).await?;
    Ok(digest.clone())
}
