//! Chooses the one image that all replicas of a service run.
//!
//! | Precedence | Image |
//! |---|---|
//! | 1 | The one that `--pull` or `pull_policy: always` fetches |
//! | 2 | The one in the operator's Docker, if it was built there |
//! | 3 | The newest of the running image, the tag on the service's hosts, and builds with that tag on other hosts |
//! | 4 | The tag on any other host |
//! | 5 | The one that a host pulls or builds, or else the operator's |
//!
//! A stale tag on a host therefore never downgrades a service, and a pull elsewhere never upgrades it.
//! An image of unknown origin counts as pulled, and the plan has a note if it is not chosen.

use std::collections::BTreeSet;

use cli_protocol::projects::{
    image::{Image, pinned_tag},
    release::{PinnedImage, Service},
};

use super::{Options, World};
use crate::project::Draft;

/// Stands for the fingerprint of an image that no host has yet.
const UNKNOWN: &str = "unknown";

#[derive(Debug, Clone)]
pub(crate) struct ImagePlan {
    pub(crate) pinned: PinnedImage,
    /// The image, if it is known before the fetch.
    pub(crate) image: Option<Image>,
    /// The way in which `host` must get the image, if no host has it.
    pub(crate) fetch: Option<Fetch>,
    /// The first of the service's hosts.
    pub(crate) host: String,
    /// A warning that the chosen image may be outdated.
    pub(crate) note: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fetch {
    Pull,
    Build,
    /// The image comes from the operator's Docker.
    Copy,
}

/// An image that this command has brought to a host.
#[derive(Debug, Clone)]
pub(crate) struct Fetched {
    pub(crate) image: Image,
    pub(crate) how: Fetch,
}

/// Chooses the image. At least one of `hosts` must be reachable.
pub(super) fn choose(
    project: &str,
    draft: &Draft,
    hosts: &BTreeSet<String>,
    current: Option<&Service>,
    world: &World,
    options: &Options,
) -> Result<ImagePlan, String> {
    let name = &draft.image;
    let (host, state) = world.hosts.iter().find(|(host, _)| hosts.contains(*host)).ok_or("it has no host")?;
    let mut deployed = Vec::from_iter(current);
    if draft.build.is_some() {
        // Building the same inputs again for a new service would also replace the services that run them.
        deployed.extend(world.current.iter().flat_map(|release| release.services.values()));
    }

    let current = deployed.into_iter().map(|service| &service.image).find(|pinned| pinned.name == *name);
    let plan = |image: Option<&Image>, fetch: Option<Fetch>, was_copied: bool| {
        let fingerprint = image.map_or(UNKNOWN, |image| &image.fingerprint);
        let tag = pinned_tag(project, &draft.shown_image, fingerprint);
        let was_copied =
            was_copied || current.is_some_and(|current| current.was_copied && current.tag == tag);
        let pinned = PinnedImage { name: name.clone(), tag, was_copied };
        let note = note_on_unknown_origin(name, image, world);
        Ok(ImagePlan { pinned, image: image.cloned(), fetch, host: host.clone(), note })
    };

    if let Some(fetched) = options.fetched.get(name) {
        return plan(Some(&fetched.image), None, fetched.how == Fetch::Copy);
    }

    let fits = |image: &&Image| draft.wishes.platform.is_some() || image.architecture == state.architecture;
    let own = world.own_images.get(name).filter(fits);
    // An image that was copied once keeps following the operator's, because the hosts may lack its registry.
    let own_build =
        own.filter(|image| image.digests.is_empty() || current.is_some_and(|current| current.was_copied));

    let fetch = if draft.build.is_some() { Fetch::Build } else { Fetch::Pull };
    let may_fetch = fetch == Fetch::Build || !draft.wishes.never_pulls;
    let wants_newest = options.pulls || draft.wishes.always_pulls && fetch == Fetch::Pull;
    if wants_newest && may_fetch && own_build.is_none() {
        return plan(None, Some(fetch), false);
    }

    if let Some(image) = own_build {
        let is_on_a_host = holder(world, &image.fingerprint).is_some();
        return plan(Some(image), if is_on_a_host { None } else { Some(Fetch::Copy) }, true);
    }

    let tagged = || {
        world
            .hosts
            .iter()
            .filter_map(|(host, state)| Some((host, state.survey.images.get(name).filter(fits)?)))
    };
    let running = current.and_then(|pinned| {
        world.hosts.values().find_map(|state| state.survey.images.get(&pinned.tag).filter(fits))
    });
    let near = tagged()
        .filter(|(host, image)| hosts.contains(*host) || image.digests.is_empty())
        .map(|(_, image)| image);

    // Reproducible builds all have the same date. The tag wins such a tie if the service's hosts agree on it.
    let on_own_hosts: BTreeSet<_> =
        tagged().filter(|(host, _)| hosts.contains(*host)).map(|(_, image)| &image.fingerprint).collect();
    let is_agreed = |image: &Image| on_own_hosts.len() == 1 && on_own_hosts.contains(&image.fingerprint);
    let newest = near.chain(running).max_by_key(|image| (image.created, is_agreed(image)));

    match newest.or_else(|| tagged().map(|(_, image)| image).max_by_key(|image| image.created)) {
        Some(image) => plan(Some(image), None, false),
        None if may_fetch => plan(None, Some(fetch), false),
        None if own.is_some() => plan(own, Some(Fetch::Copy), true),
        None => {
            Err(format!("no host has the image {name}, and its pull_policy is never: build or load it first"))
        }
    }
}

/// Returns a warning if another image might have been chosen, had its origin been known.
fn note_on_unknown_origin(name: &str, chosen: Option<&Image>, world: &World) -> Option<String> {
    let own = world.own_images.get(name).map(|image| ("this machine", image));
    let newer_on_hosts = world
        .hosts
        .iter()
        .filter_map(|(host, state)| Some((host.as_str(), state.survey.images.get(name)?)))
        .filter(|(_, image)| chosen.is_some_and(|chosen| image.created > chosen.created));

    let (place, _) = own.into_iter().chain(newer_on_hosts).find(|(_, image)| {
        image.is_origin_unknown && chosen.is_none_or(|chosen| chosen.fingerprint != image.fingerprint)
    })?;
    Some(format!(
        "the image {name} on {place} is not used, because Docker did not report whether it was built or \
         pulled. To deploy it, give it a new tag, and put that in the Compose file"
    ))
}

/// Returns a host that has the image with this fingerprint, and the image's ID there.
pub(crate) fn holder<'a>(world: &'a World, fingerprint: &str) -> Option<(&'a str, &'a str)> {
    world.hosts.iter().find_map(|(host, state)| {
        let image = state.survey.images.values().find(|image| image.fingerprint == fingerprint)?;
        Some((host.as_str(), image.id.as_str()))
    })
}
