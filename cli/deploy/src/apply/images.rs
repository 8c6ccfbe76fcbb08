//! Brings images to the hosts that lack them.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, bail, ensure};
use cli_common::{output::with_causes, run::try_stdout};
use cli_protocol::projects::{
    image::{Image, Logins, find_origins},
    requests,
};
use futures_util::future::join_all;
use serde_json::Value;

use super::{layers::ImageCopy, logins, uploads::upload_missing};
use crate::{
    cluster::{Host, all},
    planning::{
        Plan, World,
        images::{Fetch, Fetched, holder},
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

/// Gets each image that no host has yet onto at least one host. The hosts pull and build at the same time.
pub(crate) async fn fetch_missing(
    session: &Session<'_>,
    project: &Project,
    plan: &Plan,
    world: &World,
    pulls: bool,
) -> Result<BTreeMap<String, Fetched>> {
    let mut missing = BTreeMap::new();
    for (service, image) in &plan.images {
        if let Some(how) = image.fetch {
            missing.entry(&image.pinned.name).or_insert((service, session.cluster.host(&image.host)?, how));
        }
    }
    let own_image = |name: &str, host: &Host| {
        world.own_images.get(name).filter(|own| own.architecture == world.hosts[host.name()].architecture)
    };

    let failed = |service: &str| format!("cannot get the image of {service}");
    let on_hosts = session.cluster.docker_hosts().map(async |host| {
        let mut copies = Vec::new();
        for (&name, &(service, _, how)) in
            missing.iter().filter(|(_, (_, other, _))| other.name() == host.name())
        {
            if how == Fetch::Copy {
                copies.push(name);
                continue;
            }

            if let Some(digest) = &plan.images[service].lost {
                pull_lost(session, host, &project.services[service], digest)
                    .await
                    .context(failed(service))?;
                continue;
            }

            match fetch(session, host, &project.services[service], pulls).await {
                // The host may have no way to reach the registry.
                Err(_) if how == Fetch::Pull && own_image(name, host).is_some() && !pulls => {
                    copies.push(name);
                }
                result => result.context(failed(service))?,
            }
        }
        Ok(copies)
    });
    let copies = all(on_hosts).await?.concat();

    let mut fetched = BTreeMap::new();
    for (&name, &(service, first, mut how)) in &missing {
        let shown = &project.services[service].shown_image;
        if copies.contains(&name) {
            let users = plan.hosts_starting(|image| image.name == *name);
            let needs_copy = |host: &&Host| {
                host.name() == first.name() || users.contains(host.name()) && own_image(name, host).is_some()
            };
            let hosts: Vec<&Host> = session.cluster.docker_hosts().filter(needs_copy).collect();

            let (screen, image) = (session.screen, &world.own_images[name]);
            let copy = ImageCopy { screen, source: None, image, name: &with_tag(name), shown };
            copy.to(&hosts).await.with_context(|| failed(service))?;
            how = Fetch::Copy;
        }

        let image = first.request(requests::FindImage { image: name.clone() }).await?;
        let mut image = image.with_context(|| format!("{} still lacks {shown}", first.name()))?;
        if how == Fetch::Copy {
            // The containerd store makes up a digest for an image that it loads.
            image.digests.clone_from(&world.own_images[name].digests);
        }
        fetched.insert(name.clone(), Fetched { image, how });
    }
    Ok(fetched)
}

/// Without a tag, Docker would save all tags of the repository, and they would replace those on the host.
fn with_tag(name: &str) -> String {
    let has_tag = name.rsplit('/').next().is_some_and(|last| last.contains(':'));
    let is_id = name.len() >= SHORT_ID_LENGTH && name.chars().all(|digit| digit.is_ascii_hexdigit());
    if has_tag || is_id { name.to_owned() } else { format!("{name}:latest") }
}

/// Pulls the image that a service has run, and gives it the name in the Compose file.
async fn pull_lost(session: &Session<'_>, host: &Host, draft: &Draft, digest: &str) -> Result<()> {
    let pulled = pull(session, host, draft, digest).await;
    pulled.context(
        "no host has the deployed image any more. To pull its tag, which may be newer, add --pull",
    )?;
    host.request(requests::Tag { image: digest.to_owned(), tag: with_tag(&draft.image) }).await.map(drop)
}

/// Builds or pulls a service's image.
async fn fetch(session: &Session<'_>, host: &Host, draft: &Draft, pulls: bool) -> Result<()> {
    let Some(build) = &draft.build else { return pull(session, host, draft, &draft.image).await };

    upload_missing(session, [(host.name(), &build.uploads)]).await?;
    session.screen.progress(&format!("{}: building {}", host.name(), draft.shown_image));
    let run = |logins| host.request(requests::Build { definition: build.definition.clone(), pulls, logins });
    if let Err(error) = run(Logins::default()).await {
        // Docker names the base image that it could not pull.
        let message = with_causes(&error);
        let known_parts = build.base_images.iter().filter_map(|base| base.split('$').next());
        let logins =
            logins::find(session, known_parts.filter(|base| !base.is_empty() && message.contains(base)));
        ensure!(!logins.0.is_empty(), error);
        run(logins).await?;
    }

    session.screen.step(&format!("{} has built {}", host.name(), draft.shown_image));
    Ok(())
}

async fn pull(session: &Session<'_>, host: &Host, draft: &Draft, name: &str) -> Result<()> {
    session.screen.progress(&format!("{}: pulling {}", host.name(), draft.shown_image));
    let platform = &draft.settings.platform;
    let run =
        |logins| host.request(requests::Pull { image: name.to_owned(), platform: platform.clone(), logins });
    if let Err(error) = run(Logins::default()).await {
        let logins = logins::find(session, [name]);
        ensure!(!logins.0.is_empty(), error);
        run(logins).await?;
    }

    session.screen.step(&format!("{} has pulled {}", host.name(), draft.shown_image));
    Ok(())
}

/// Gives every host the images of its new replicas, under their pinned tags.
pub(super) async fn distribute(
    session: &Session<'_>,
    project: &Project,
    plan: &Plan,
    world: &World,
    fetched: &BTreeMap<String, Fetched>,
) -> Result<()> {
    let services: BTreeMap<&String, &String> =
        plan.images.iter().map(|(service, image)| (&image.pinned.tag, service)).collect();
    for (tag, service) in services {
        let hosts = plan.hosts_starting(|image| image.tag == *tag);
        let hosts: Vec<&Host> =
            hosts.into_iter().map(|host| session.cluster.host(host)).collect::<Result<_>>()?;
        if hosts.is_empty() {
            continue;
        }

        let draft = &project.services[service];
        let image = plan.images[service]
            .image
            .as_ref()
            .with_context(|| format!("the image of {service} is not known"))?;
        let was_pulled = fetched.get(&draft.image).is_some_and(|fetched| fetched.how == Fetch::Pull);
        let pin = Pin { session, world, draft, image, tag, was_pulled };
        pin.on(&hosts).await.with_context(|| format!("cannot prepare {service}"))?;
    }
    Ok(())
}

/// An image that one host has, and the tag under which others need it.
struct Pin<'a> {
    session: &'a Session<'a>,
    world: &'a World,
    draft: &'a Draft,
    image: &'a Image,
    tag: &'a str,
    was_pulled: bool,
}

impl Pin<'_> {
    async fn on(&self, hosts: &[&Host]) -> Result<()> {
        let pinned = all(hosts.iter().map(|host| self.without_copy(host))).await?;
        let lacking: Vec<&Host> =
            hosts.iter().zip(pinned).filter(|(_, is_pinned)| !is_pinned).map(|(host, _)| *host).collect();
        if lacking.is_empty() {
            return Ok(());
        }

        // Only the pinned tag travels, so that the image's own name keeps its meaning for other projects.
        let (source, id) = holder(self.world, self.image).context("no host has its image any longer")?;
        let source = self.session.cluster.host(source)?;
        self.tag(source, id).await?;

        let (screen, shown) = (self.session.screen, &self.draft.shown_image);
        ImageCopy { screen, source: Some(source), image: self.image, name: self.tag, shown }
            .to(&lacking)
            .await
    }

    async fn tag(&self, host: &Host, image: &str) -> Result<bool> {
        host.request(requests::Tag { image: image.to_owned(), tag: self.tag.to_owned() }).await
    }

    /// Returns whether the host has the image, or has fetched it itself.
    async fn without_copy(&self, host: &Host) -> Result<bool> {
        let Self { session, draft, image, .. } = *self;
        let state = &self.world.hosts[host.name()];
        let same = state.survey.images.values().find(|other| other.is_same(image));
        if self.tag(host, self.tag).await? || self.tag(host, &same.unwrap_or(image).id).await? {
            return Ok(true);
        }

        if state.architecture != image.architecture && draft.settings.platform.is_none() {
            let variant = self.fetch_variant(host).await?;
            ensure!(self.tag(host, variant).await?, "{} still lacks {}", host.name(), draft.shown_image);
            return Ok(true);
        }

        // A host's link to the registry is usually faster than the operator's to the host.
        if self.was_pulled
            && let Some(digest) = image.digests.first()
            && pull(session, host, draft, digest).await.is_ok()
        {
            return self.tag(host, digest).await;
        }
        Ok(false)
    }

    /// Gets the same version of the image for another CPU architecture, and returns its name on the host.
    async fn fetch_variant(&self, host: &Host) -> Result<&str> {
        let Self { session, draft, image, .. } = *self;
        if draft.build.is_some() {
            fetch(session, host, draft, false).await?;
            return Ok(&draft.image);
        }

        let Some(digest) = image.digests.first() else {
            bail!(
                "{} is for {}, which {} cannot run: push it to a registry for both architectures, or use \
                 `build`",
                draft.shown_image,
                image.architecture,
                host.name()
            );
        };
        pull(session, host, draft, digest).await?;
        Ok(digest)
    }
}
