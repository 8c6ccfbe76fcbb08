//! Chooses the one image that all replicas of a service run.
//!
//! | Precedence | Image |
//! |---|---|
//! | 1 | The one that `--pull` or `pull_policy: always` fetches, or a build that must be [repeated](builds) |
//! | 2 | The one in the operator's Docker, if it was built there |
//! | 3 | The current release's image by its digest, if no host has it any more |
//! | 4 | The newest of the running image, the tag on the service's hosts, and builds of it elsewhere |
//! | 5 | The tag on any other host |
//! | 6 | The one that a host pulls or builds, or else the operator's |
//!
//! A stale tag on a host therefore never downgrades a service, and a pull elsewhere never upgrades it.
//! An image of unknown origin counts as pulled, and the plan has a note if it is not chosen.

mod builds;
mod doubts;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests;

use std::collections::BTreeSet;

use cli_protocol::projects::{
    image::{Image, full_name, pinned_tag},
    release::{PinnedImage, Revision, Service},
};

use super::{HostState, Options, World};
use crate::project::{Draft, view::PullPolicy};

/// Stands for the identity of an image that no host has yet.
const UNKNOWN: &str = "unknown";

#[derive(Debug, Clone)]
pub(crate) struct ImagePlan {
    pub(crate) pinned: PinnedImage,
    /// The image, if it is known before the fetch.
    pub(crate) image: Option<Image>,
    /// The way in which `host` must get the image, if no host has it.
    pub(crate) fetch: Option<Fetch>,
    /// The reference with a digest that the host pulls instead of the tag.
    pub(crate) lost: Option<String>,
    /// The first of the service's hosts.
    pub(crate) host: String,
    /// The warnings that the chosen image may be outdated.
    pub(crate) notes: Vec<String>,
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

/// The facts that decide about the image of one service.
struct Candidates<'a> {
    draft: &'a Draft,
    hosts: &'a BTreeSet<String>,
    /// The host that pulls or builds.
    first: &'a HostState,
    /// The image of the current release that has the same name.
    deployed: Option<&'a PinnedImage>,
    world: &'a World,
    options: &'a Options,
}

#[derive(Default)]
struct Choice<'a> {
    image: Option<&'a Image>,
    fetch: Option<Fetch>,
    lost: Option<&'a String>,
    was_copied: bool,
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
    let (host, first) = world.hosts.iter().find(|(host, _)| hosts.contains(*host)).ok_or("it has no host")?;
    let mut services = Vec::from_iter(current);
    if draft.build.is_some() {
        // Building the same inputs again for a new service would also replace the services that run them.
        services.extend(world.current.iter().flat_map(|release| release.services.values()));
    }
    let deployed = services.into_iter().map(|service| &service.image).find(|image| image.name == draft.image);

    let candidates = Candidates { draft, hosts, first, deployed, world, options };
    let choice = candidates.choose()?;

    let tag_for = |hash: &str| pinned_tag(project, &draft.shown_image, hash);

    // An adopted container gets its tag only during a deployment. A retry that kept this tag would have other
    // revisions than the first attempt, and would repeat its completed jobs.
    let current = current.filter(|current| current.revision != Revision::Adopted);
    let tag = match (choice.image, current) {
        (None, _) => tag_for(UNKNOWN),
        // A tag is a part of the revision. The current one stays valid even if it has another hash.
        (Some(image), Some(current))
            if current.image.tag.starts_with(&tag_for("")) && runs_only(current, image, world) =>
        {
            current.image.tag.clone()
        }
        (Some(image), _) => tag_for(&image.identity()),
    };

    let pinned = PinnedImage {
        name: draft.image.clone(),
        was_copied: choice.was_copied || deployed.is_some_and(|image| image.was_copied && image.tag == tag),
        digest: candidates.digest_to_record(&choice, &tag),
        base_images: candidates.base_images_to_record(choice.image),
        tag,
    };
    let notes = candidates.doubts(&choice);
    Ok(ImagePlan {
        pinned,
        image: choice.image.cloned(),
        fetch: choice.fetch,
        lost: choice.lost.cloned(),
        host: host.clone(),
        notes,
    })
}

impl<'a> Candidates<'a> {
    fn choose(&self) -> Result<Choice<'a>, String> {
        let Self { draft, world, options, .. } = *self;
        let name = &draft.image;
        if let Some(fetched) = options.fetched.get(name) {
            return Ok(Choice {
                image: Some(&fetched.image),
                was_copied: fetched.how == Fetch::Copy,
                ..Choice::default()
            });
        }

        let own = world.own_images.get(name).filter(|image| self.fits(image));
        // An image that was copied once keeps following the operator's, because the hosts may lack its
        // registry.
        let follows_own = self.deployed.is_some_and(|deployed| deployed.was_copied);
        if let Some(image) = own.filter(|image| image.digests.is_empty() || follows_own) {
            let fetch = if holder(world, image).is_some() { None } else { Some(Fetch::Copy) };
            return Ok(Choice { image: Some(image), fetch, lost: None, was_copied: true });
        }

        let policy = draft.settings.pull_policy;
        let fetch = if draft.build.is_some() { Fetch::Build } else { Fetch::Pull };
        let may_fetch = fetch == Fetch::Build || policy != PullPolicy::Never;
        let wants_newest =
            options.pulls || fetch == Fetch::Pull && policy == PullPolicy::Always || self.must_build_again();

        let fetching = Choice { fetch: Some(fetch), ..Choice::default() };
        if wants_newest && may_fetch {
            return Ok(fetching);
        }

        // The tag may mean a newer image by now, which could convert the restored data.
        let digest = self.deployed.and_then(|deployed| deployed.digest.as_ref());
        if let Some(digest) = digest.filter(|_| fetch == Fetch::Pull && may_fetch && self.is_lost()) {
            return Ok(match self.tagged().find(|(_, image)| image.digests.contains(digest)) {
                Some((_, image)) => Choice { image: Some(image), ..Choice::default() },
                None => Choice { lost: Some(digest), ..fetching },
            });
        }

        let anywhere = || self.tagged().map(|(_, image)| image).max_by_key(|image| image.created);
        match self.newest_nearby().or_else(anywhere) {
            Some(image) => Ok(Choice { image: Some(image), ..Choice::default() }),
            None if may_fetch => Ok(fetching),
            None if own.is_some() => {
                Ok(Choice { image: own, fetch: Some(Fetch::Copy), lost: None, was_copied: true })
            }
            None => Err(format!(
                "no host has the image {name}, and its pull_policy is never: build or load it first"
            )),
        }
    }

    fn fits(&self, image: &Image) -> bool {
        self.draft.settings.platform.is_some() || image.architecture == self.first.architecture
    }

    /// Returns the images that the hosts have under the name in the Compose file.
    fn tagged(&self) -> impl Iterator<Item = (&'a String, &'a Image)> {
        let hosts = self.world.hosts.iter();
        let all = hosts.filter_map(|(host, state)| Some((host, state.survey.images.get(&self.draft.image)?)));
        all.filter(|(_, image)| self.fits(image))
    }

    /// Returns whether no host has the image of the current release.
    fn is_lost(&self) -> bool {
        let has = |state: &HostState, deployed: &PinnedImage| state.survey.images.contains_key(&deployed.tag);
        self.deployed.is_some_and(|deployed| !self.world.hosts.values().any(|state| has(state, deployed)))
    }

    /// Returns the reference under which the chosen image can be pulled again.
    fn digest_to_record(&self, choice: &Choice<'_>, tag: &str) -> Option<String> {
        // A copy from another host has lost its digests, or has made-up ones.
        let known =
            self.deployed.filter(|deployed| deployed.tag == tag).and_then(|image| image.digest.clone());
        let is_pulled = self.draft.build.is_none() && !choice.was_copied && !self.draft.image.contains('@');
        let image = choice.image.filter(|image| is_pulled && !image.is_origin_unknown);

        let name = full_name(&self.draft.image);
        let is_own = |digest: &&String| {
            let repository = full_name(digest.split('@').next().unwrap_or_default());
            name.strip_prefix(&repository).is_some_and(|rest| rest.is_empty() || rest.starts_with(':'))
        };
        known.or_else(|| image?.digests.iter().find(is_own).cloned())
    }

    fn running(&self) -> Option<&'a Image> {
        let tag = &self.deployed?.tag;
        let mut pinned = self.world.hosts.values().filter_map(|state| state.survey.images.get(tag));
        pinned.find(|image| self.fits(image))
    }

    fn newest_nearby(&self) -> Option<&'a Image> {
        let all: Vec<&Image> = self.tagged().map(|(_, image)| image).collect();
        let on_own_hosts: Vec<&Image> =
            self.tagged().filter(|(host, _)| self.hosts.contains(*host)).map(|(_, image)| image).collect();
        let built = all.iter().filter(|image| image.digests.is_empty());

        // Reproducible builds all have the same date, and so do builds whose layers come from the cache. The
        // tag wins such a tie if the service's hosts agree on it, or else all hosts.
        let rank = |image: &&Image| {
            let agree = |others: &[&Image]| {
                let mut tied = others.iter().filter(|other| other.created == image.created).peekable();
                tied.peek().is_some() && tied.all(|other| other.is_same(image))
            };
            (image.created, agree(&on_own_hosts), agree(&all))
        };
        on_own_hosts.iter().chain(built).copied().chain(self.running()).max_by_key(rank)
    }
}

/// Returns whether a service's tag and its replicas are known to have this image, and no other.
fn runs_only(service: &Service, image: &Image, world: &World) -> bool {
    let mut seen = Vec::new();
    for survey in world.hosts.values().map(|state| &state.survey) {
        seen.extend(survey.images.get(&service.image.tag));
        for replica in survey.containers.iter().filter(|container| container.revision == service.revision) {
            seen.extend(survey.images.values().find(|other| other.id == replica.image_id));
        }
    }

    // A host with another CPU architecture has its own variant under the same tag.
    seen.retain(|other| other.architecture == image.architecture);
    !seen.is_empty() && seen.iter().all(|other| other.is_same(image))
}

/// Returns a host that has this image, and the image's ID there.
pub(crate) fn holder<'a>(world: &'a World, image: &Image) -> Option<(&'a str, &'a str)> {
    let all = world
        .hosts
        .iter()
        .flat_map(|(host, state)| state.survey.images.values().map(move |other| (host.as_str(), other)));

    // A host whose Docker reports fewer settings may have another image, so it comes last.
    let same = all.filter(|(_, other)| other.is_same(image));
    let (host, found) = same.min_by_key(|(_, other)| other.settings != image.settings)?;
    Some((host, &found.id))
}
