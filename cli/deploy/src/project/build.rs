//! Describes the build of a service's image. Its host gets the build context without the files that
//! `.dockerignore` excludes, and keeps it only while the command needs it.

mod dockerfile;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, anyhow};
use cli_protocol::projects::{
    ARCHIVE_ENTRY, BUILDS, Definition, FILES, hash,
    ignore::Ignore,
    image::pinned_tag,
    paths::normalize,
    project_dir,
    tree::{Hashes, Tree},
};
use serde_json::{Value, json};

use super::{
    copies::{Upload, Uploads},
    document,
    paths::relative,
    source::Source,
    view::{self, PullPolicy},
};

/// The prefix of an additional context that is the image of another service.
const SERVICE: &str = "service:";

#[derive(Debug, Clone)]
pub(crate) struct Build {
    pub(crate) definition: Definition,
    pub(crate) uploads: Uploads,
    /// The images that the build reads. A variable without a known value keeps its `$`.
    pub(crate) base_images: BTreeSet<String>,
    /// Whether the result can change although the tag does not, so that only another build can tell.
    pub(crate) has_unseen_inputs: bool,
}

/// Returns the tag of a service's build, which contains the hash of its inputs, and the build itself.
pub(super) fn describe(
    source: &Source,
    hashes: &Hashes,
    name: &str,
    current_tag: Option<&str>,
) -> Result<(String, Build)> {
    let builds = with_needed_builds(&source.view, name)?;
    let mut built = document::extract_builds(&source.document, &builds);
    let mut inputs = Inputs {
        source,
        hashes,
        base_images: BTreeSet::new(),
        has_unseen: source.view.services[name].pull_policy == PullPolicy::Build,
        uploads: Uploads::new(),
        former_paths: BTreeMap::new(),
    };
    for (service, build) in &builds {
        inputs.rewrite(build, &mut built["services"][service]["build"])?;
    }
    let secrets = view::Project::read(&built)?;
    inputs.rewrite_secrets(&secrets, &mut built)?;

    let mut hashed = vec![&built["services"][name], &built["secrets"]];
    hashed.extend(builds.keys().filter(|other| **other != name).map(|other| &built["services"][other]));
    let hashed = json!(hashed);
    let mut former = hashed.to_string();
    for (path, former_path) in &inputs.former_paths {
        former = former.replace(path, former_path);
    }

    // Release 0.7.0 has kept deploying replicas under the tags of older builds, which were computed from
    // other paths. Such a tag stays for as long as the inputs do, because another one could replace them.
    let tag_of = |hashed: &Value| pinned_tag(source.name.as_str(), "build", &hash::of_json(hashed));
    let former_tag = tag_of(&serde_json::from_str(&former)?);
    let tag = if current_tag == Some(&former_tag) { former_tag } else { tag_of(&hashed) };

    // The other images get pinned tags too, so that they are deleted after the deployment.
    for service in builds.keys() {
        document::set_image(&mut built, service, &tag_of(&json!([tag, service])));
    }
    document::set_image(&mut built, name, &tag);

    let variables = source.variables_of(&secrets);
    let definition = Definition { document: document::escape(&built), variables };
    let Inputs { uploads, base_images, has_unseen, .. } = inputs;
    Ok((tag, Build { definition, uploads, base_images, has_unseen_inputs: has_unseen }))
}

/// Returns the build of a service, and those that it uses as contexts.
fn with_needed_builds<'a>(
    project: &'a view::Project,
    name: &'a str,
) -> Result<BTreeMap<&'a str, &'a view::Build>> {
    let mut builds = BTreeMap::new();
    let mut pending = vec![name];
    while let Some(name) = pending.pop() {
        let build = project.services.get(name).and_then(|service| service.build.as_ref());
        let build =
            build.ok_or_else(|| anyhow!("its build needs that of {name}: enable that service's profile"))?;

        if builds.insert(name, build).is_none() {
            pending
                .extend(build.additional_contexts.values().filter_map(|other| other.strip_prefix(SERVICE)));
        }
    }
    Ok(builds)
}

struct Inputs<'a> {
    source: &'a Source,
    hashes: &'a Hashes,
    base_images: BTreeSet<String>,
    has_unseen: bool,
    uploads: Uploads,
    /// The path that each upload has in the hash of an older tag.
    former_paths: BTreeMap<String, String>,
}

impl Inputs<'_> {
    /// Adds the inputs of a build, and writes their paths on the host into `rewritten`. Whatever is not on
    /// this machine counts as unseen, except for images.
    fn rewrite(&mut self, build: &view::Build, rewritten: &mut Value) -> Result<()> {
        self.has_unseen |= build.pull || build.no_cache || !build.no_cache_filter.is_empty();

        let mut text = build.dockerfile_inline.clone();
        if let Some(context) = self.source.to_local(&build.context)? {
            let dockerfile =
                Path::new(&build.context).join(build.dockerfile.as_deref().unwrap_or("Dockerfile"));
            let dockerfile = self.source.to_local(&normalize(&dockerfile).to_string_lossy())?;
            let mut ignore = read_ignore_file(&context, dockerfile.as_deref())?;

            if let Some(path) = dockerfile.filter(|_| text.is_none()) {
                // Docker reports a missing file.
                text = Some(weft_common::text::read_lossy(&path).unwrap_or_default());
                if path.starts_with(&context) {
                    ignore.keep(relative(&context, &path));
                } else {
                    rewritten["dockerfile"] = self.copy(path, Ignore::default())?.into();
                }
            }
            rewritten["context"] = self.copy(context, ignore)?.into();
        } else {
            self.has_unseen = true;
        }

        match text {
            Some(text) => self.read_dockerfile(&text, build),
            None => self.has_unseen = true,
        }

        for (key, context) in &build.additional_contexts {
            if let Some(local) = self.source.to_local(context)? {
                let ignore = read_ignore_file(&local, None)?;
                rewritten["additional_contexts"][key] = self.copy(local, ignore)?.into();
            } else if let Some(image) = context.strip_prefix("docker-image://") {
                self.base_images.insert(image.to_owned());
            } else if !context.starts_with(SERVICE) {
                self.has_unseen = true;
            }
        }
        Ok(())
    }

    fn read_dockerfile(&mut self, text: &str, build: &view::Build) {
        let arguments = build.args.iter().filter_map(|(name, value)| Some((name.as_str(), value.as_str()?)));
        let outside = dockerfile::read(text, &arguments.collect());

        self.has_unseen |= outside.downloads;
        let images = outside.images.into_iter();
        self.base_images.extend(images.filter(|image| !build.additional_contexts.contains_key(image)));
    }

    fn rewrite_secrets(&mut self, project: &view::Project, rewritten: &mut Value) -> Result<()> {
        for (key, secret) in &project.secrets {
            if let Some(local) = self.source.to_local(secret.file.as_deref().unwrap_or_default())? {
                rewritten["secrets"][key]["file"] = self.copy(local, Ignore::default())?.into();
            }
        }
        Ok(())
    }

    /// Adds an upload, and returns its path. That has no hash of the owners, because they do not reach an
    /// image.
    fn copy(&mut self, local: PathBuf, ignore: Ignore) -> Result<String> {
        self.source.require(&local)?;
        let shown = self.source.mirror.display(&local);
        let tree = Tree::new(local).ignoring(ignore);

        let (directory, contents) = (project_dir(&self.source.name), self.hashes.of(&tree, &shown)?);
        let path = format!("{directory}/{BUILDS}/{contents}-{}/{ARCHIVE_ENTRY}", tree.hash_modes()?);
        self.former_paths.insert(path.clone(), format!("{directory}/{FILES}/{contents}/{ARCHIVE_ENTRY}"));
        self.uploads.insert(path.clone(), Upload { tree, shown });
        Ok(path)
    }
}

/// Reads the ignore file of a build. One that is named after the Dockerfile takes precedence.
fn read_ignore_file(context: &Path, dockerfile: Option<&Path>) -> Result<Ignore> {
    let own = dockerfile.map(|path| PathBuf::from(format!("{}.dockerignore", path.display())));
    let Some(path) = own.into_iter().chain([context.join(".dockerignore")]).find(|path| path.is_file())
    else {
        return Ok(Ignore::default());
    };

    let shown = || path.display().to_string();
    let text = weft_common::text::read_lossy(&path).with_context(shown)?;
    if !path.starts_with(context) {
        // The host does not get this file, so its Docker would apply the one that this file overrides.
        return Ignore::parse(&format!("{text}\n.dockerignore")).with_context(shown);
    }

    // The host's Docker needs the file too, so that it excludes the Dockerfile if the file says so.
    let mut ignore = Ignore::parse(&text).with_context(shown)?;
    ignore.keep(relative(context, &path));
    Ok(ignore)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn overridden_ignore_file_does_not_reach_the_host() {
        let project = tempfile::tempdir().unwrap();
        let context = project.path().join("app");
        fs::create_dir(&context).unwrap();
        fs::write(context.join(".dockerignore"), "dist").unwrap();
        fs::write(project.path().join("Dockerfile.dockerignore"), "secret.key\n!.*").unwrap();

        let ignore = read_ignore_file(&context, Some(&project.path().join("Dockerfile"))).unwrap();
        let excluded = ["dist", "secret.key", ".dockerignore"].map(|path| ignore.excludes(Path::new(path)));
        assert_eq!(excluded, [false, true, true]);
    }
}
