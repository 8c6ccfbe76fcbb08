//! Finds, transfers, tags and deletes the images of a project.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Read},
    process::Stdio,
};

use anyhow::{Context as _, Result, ensure};
use cli_common::json::items;
use cli_protocol::projects::{
    Survey,
    image::{Image, check_reference, find_origins, is_pinned_tag},
    requests::Pull,
};
use overlay_api::containers::{Name, engine::ApiVersion};
use serde::Deserialize;
use serde_json::Value;
use tokio::process::Command;

use super::{compose::output, failure::failure, logins};
use crate::runtime_api::docker::{Docker, filter};

/// Docker 28 is the first that says which of an image's platforms are complete.
const LISTS_MANIFESTS: ApiVersion = ApiVersion(1, 48);
/// The number of a host's newest images in which a copy looks for its layers.
const MAX_COMPARED: usize = 300;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ListedImage {
    pub(super) id: String,
    repo_tags: Option<Vec<String>>,
}

impl ListedImage {
    pub(super) fn tags(&self) -> impl Iterator<Item = &String> {
        self.repo_tags.iter().flatten()
    }
}

/// Returns a command of Docker's command line, for a transfer.
fn docker<const N: usize>(arguments: [&str; N]) -> Command {
    let mut command = Command::new("docker");
    command.args(arguments).stdin(Stdio::null());
    command
}

/// Lists all images, beginning with the newest.
pub(super) async fn list(api: &Docker<'_>) -> Result<Vec<ListedImage>> {
    api.get("images/json").await.context("cannot list the images")
}

pub(super) async fn inspect_raw(api: &Docker<'_>, name: &str) -> Result<Option<Value>> {
    // A valid reference needs no escaping in the path.
    check_reference(name)?;

    let inspected = api.get_if_exists(&format!("images/{name}/json?manifests=1")).await;
    inspected.with_context(|| format!("cannot look up the image {name}"))
}

/// Returns `None` if the image is missing, or lacks layers. The containerd store loads such an image without
/// an error.
pub(super) async fn inspect(api: &Docker<'_>, name: &str) -> Result<Option<Image>> {
    let Some(inspected) = inspect_raw(api, name).await? else { return Ok(None) };
    let platforms = || items(&inspected["Manifests"]).filter(|manifest| manifest["Kind"] == "image");
    if platforms().next().is_some() && platforms().all(|manifest| manifest["Available"] == false) {
        return Ok(None);
    }
    Ok(Image::parse(&inspected))
}

/// Returns the highest number of these layers, from the lowest up, that one image has too.
pub(super) async fn shared_layers(api: &Docker<'_>, layers: &[String]) -> Result<usize> {
    // An earlier containerd store could not report an incomplete image.
    if api.version() < LISTS_MANIFESTS {
        let info: Value = api.get("info").await?;
        if info["DriverStatus"].to_string().contains("io.containerd.snapshotter") {
            return Ok(0);
        }
    }

    let mut shared = 0;
    for listed in list(api).await?.iter().take(MAX_COMPARED) {
        if let Ok(Some(image)) = inspect(api, &listed.id).await {
            shared =
                image.layers.iter().zip(layers).take_while(|(own, other)| own == other).count().max(shared);
        }
    }
    Ok(shared)
}

/// Passes an archive to Docker as it arrives.
pub(super) fn import(archive: &mut dyn Read) -> Result<()> {
    let mut load = docker(["load", "--quiet"]).into_std();
    let mut load = load.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let copied = io::copy(archive, load.stdin.as_mut().context("docker load has no input")?);

    let ended = load.wait_with_output()?;
    let messages = String::from_utf8_lossy(&ended.stderr);
    ensure!(ended.status.success(), "cannot load the image: {}", failure(&messages, ended.status));
    Ok(copied.map(drop)?)
}

async fn pinned_tags(api: &Docker<'_>, project: &Name) -> Result<Vec<String>> {
    let query = filter("reference", &format!("*/*:{project}.*"));
    let images: Vec<ListedImage> = api.get(&format!("images/json?{query}")).await?;
    let tags = images.into_iter().filter_map(|image| image.repo_tags).flatten();
    Ok(tags.filter(|tag| is_pinned_tag(project.as_str(), tag)).collect())
}

/// Returns those of the images that exist, and the project's pinned ones.
pub(super) async fn find(
    api: &Docker<'_>,
    project: &Name,
    mut names: BTreeSet<String>,
) -> Result<BTreeMap<String, Image>> {
    names.extend(pinned_tags(api, project).await?);
    let mut found = BTreeMap::new();
    for name in names {
        if let Some(image) = inspect(api, &name).await? {
            found.insert(name, image);
        }
    }

    find_origins(&mut found).await;
    Ok(found)
}

/// Adds the containers' images that the survey lacks. A pinned tag may have moved to another image since a
/// container was created, so it does not prove what that container runs.
pub(super) async fn add_those_in_use(api: &Docker<'_>, survey: &mut Survey) -> Result<()> {
    for id in survey.containers.iter().map(|container| &container.image_id) {
        if survey.images.values().all(|image| image.id != *id)
            && let Some(image) = inspect(api, id).await?
        {
            survey.images.insert(id.clone(), image);
        }
    }
    Ok(())
}

pub(super) async fn pull(Pull { image: name, platform, logins }: &Pull) -> Result<()> {
    let mut pull = docker(["pull", "--quiet"]);
    let _loan = logins::lend(logins, &mut pull)?;
    pull.args(platform.as_ref().map(|platform| format!("--platform={platform}")));
    output(pull.args(["--", name])).await.map(drop).with_context(|| format!("cannot pull {name}"))
}

/// Gives an image another tag. Returns `false` if there is no such image.
pub(super) async fn tag(api: &Docker<'_>, name: &str, tag: &str) -> Result<bool> {
    if inspect(api, name).await?.is_none() {
        return Ok(false);
    }
    if name != tag {
        check_reference(tag)?;
        let (repository, version) = tag.rsplit_once(':').context("the tag has no version")?;
        api.post(&format!("images/{name}/tag?repo={repository}&tag={version}"), None).await?;
    }
    Ok(true)
}

/// Removes the project's pinned tags that none of these definitions has. Docker deletes an image with its
/// last tag.
pub(super) async fn clean(api: &Docker<'_>, project: &Name, definitions: &str) -> Result<()> {
    for tag in pinned_tags(api, project).await?.iter().filter(|tag| !definitions.contains(*tag)) {
        // This fails if a container of another project uses the image, which must then stay.
        let _ = api.delete(&format!("images/{tag}")).await;
    }
    Ok(())
}
