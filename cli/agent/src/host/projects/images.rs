//! Finds, transfers, tags and deletes the images of a project.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    process::Stdio,
};

use anyhow::{Context as _, Result};
use cli_protocol::projects::image::{Image, check_reference, find_origins, is_pinned_tag};
use overlay_api::containers::Name;
use serde::Deserialize;
use serde_json::Value;
use tokio::process::Command;

use super::compose::{finish, output};
use crate::runtime_api::docker::{Docker, filter};

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListedImage {
    repo_tags: Option<Vec<String>>,
}

/// Returns a command of Docker's command line, for a transfer.
fn docker<const N: usize>(arguments: [&str; N]) -> Command {
    let mut command = Command::new("docker");
    command.args(arguments).stdin(Stdio::null());
    command
}

async fn inspect(api: &Docker<'_>, name: &str) -> Result<Option<Image>> {
    // A valid reference needs no escaping in the path.
    check_reference(name)?;

    let inspected: Option<Value> = api
        .get_if_exists(&format!("images/{name}/json?manifests=1"))
        .await
        .with_context(|| format!("cannot look up the image {name}"))?;
    Ok(inspected.as_ref().and_then(Image::parse))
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

pub(super) async fn pull(name: &str, platform: Option<&str>) -> Result<()> {
    let mut pull = docker(["pull", "--quiet"]);
    pull.args(platform.map(|platform| format!("--platform={platform}")));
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

pub(super) async fn save(name: &str, file: File) -> Result<()> {
    finish(docker(["save", "--", name]).stdout(file)).await.map(drop).context("cannot save the image")
}

pub(super) async fn load(file: File) -> Result<()> {
    output(docker(["load", "--quiet"]).stdin(file)).await.map(drop).context("cannot load the image")
}

/// Removes the project's pinned tags that none of these definitions has. Docker deletes an image with its last tag.
pub(super) async fn clean(api: &Docker<'_>, project: &Name, definitions: &str) -> Result<()> {
    for tag in pinned_tags(api, project).await?.iter().filter(|tag| !definitions.contains(*tag)) {
        // This fails if a container of another project uses the image, which must then stay.
        let _ = api.delete(&format!("images/{tag}")).await;
    }
    Ok(())
}
