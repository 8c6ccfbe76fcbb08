//! Describes the build of a service's image. Its host gets the build context without the files that `.dockerignore`
//! excludes, and keeps it only while the command needs it.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};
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
    files::section,
    paths::relative,
    source::Source,
};

#[derive(Debug, Clone)]
pub(crate) struct Build {
    pub(crate) definition: Definition,
    pub(crate) uploads: Uploads,
    /// The images in the `FROM` instructions, up to their first variable.
    pub(crate) base_images: Vec<String>,
}

/// Returns the tag of a service's build, which contains the hash of its inputs, and the build itself.
pub(super) fn describe(
    source: &Source,
    hashes: &Hashes,
    name: &str,
    current_tag: Option<&str>,
) -> Result<(String, Build)> {
    let mut built = document::extract_build(&source.document, name);
    let mut inputs = Inputs {
        source,
        hashes,
        base_images: Vec::new(),
        uploads: Uploads::new(),
        former_paths: BTreeMap::new(),
    };
    inputs.rewrite(&mut built, name)?;

    let tag_of = |hashed: &Value| pinned_tag(source.name.as_str(), "build", &hash::of_json(hashed));
    let hashed = json!([built["services"][name], built["secrets"]]);
    let mut former = hashed.to_string();
    for (path, former_path) in &inputs.former_paths {
        former = former.replace(path, former_path);
    }

    // An image that release 0.5.0 has built from the same inputs stays in use.
    let former_tag = tag_of(&serde_json::from_str(&former)?);
    let tag = if current_tag == Some(&former_tag) { former_tag } else { tag_of(&hashed) };
    built["services"][name]["image"] = tag.as_str().into();

    let variables = document::select_variables(&built, &source.variables);
    let definition = Definition { document: document::escape(&built), variables };
    Ok((tag, Build { definition, uploads: inputs.uploads, base_images: inputs.base_images }))
}

struct Inputs<'a> {
    source: &'a Source,
    hashes: &'a Hashes,
    base_images: Vec<String>,
    uploads: Uploads,
    /// The path that release 0.5.0 has given each upload.
    former_paths: BTreeMap<String, String>,
}

impl Inputs<'_> {
    /// Rewrites the paths of a project that only builds the service `name`.
    fn rewrite(&mut self, project: &mut Value, name: &str) -> Result<()> {
        let build = &mut project["services"][name]["build"];

        if let Some(context) = self.source.local(&build["context"])? {
            let dockerfile = build["dockerfile"].as_str().unwrap_or("Dockerfile");
            let dockerfile =
                normalize(&Path::new(build["context"].as_str().unwrap_or_default()).join(dockerfile));
            let dockerfile = self.source.to_local(&dockerfile.to_string_lossy())?;
            let mut ignore = read_ignore_file(&context, dockerfile.as_deref())?;

            let text = dockerfile.as_ref().and_then(|path| fs::read_to_string(path).ok()).unwrap_or_default();
            self.base_images =
                build["dockerfile_inline"].as_str().unwrap_or(&text).lines().filter_map(base_image).collect();

            match dockerfile.filter(|_| build.get("dockerfile_inline").is_none()) {
                Some(inside) if inside.starts_with(&context) => {
                    ignore.keep(relative(&context, &inside));
                }
                Some(outside) => {
                    build["dockerfile"] = self.copy(outside, Ignore::default())?.into();
                }
                None => {}
            }
            build["context"] = self.copy(context, ignore)?.into();
        }

        for context in section(build, "additional_contexts") {
            if let Some(local) = self.source.local(context)? {
                let ignore = read_ignore_file(&local, None)?;
                *context = self.copy(local, ignore)?.into();
            }
        }

        for file in section(project, "secrets").filter_map(|secret| secret.get_mut("file")) {
            if let Some(local) = self.source.local(file)? {
                *file = self.copy(local, Ignore::default())?.into();
            }
        }
        Ok(())
    }

    /// Adds an upload, and returns its path. That has no hash of the owners, because they do not reach an image.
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

fn base_image(line: &str) -> Option<String> {
    let mut words = line.split_whitespace().filter(|word| !word.starts_with("--"));
    if !words.next()?.eq_ignore_ascii_case("FROM") {
        return None;
    }
    words.next()?.split('$').next().filter(|image| !image.is_empty()).map(str::to_owned)
}

/// Reads the ignore file of a build. One that is named after the Dockerfile takes precedence.
fn read_ignore_file(context: &Path, dockerfile: Option<&Path>) -> Result<Ignore> {
    let own = dockerfile.map(|path| PathBuf::from(format!("{}.dockerignore", path.display())));
    let Some(path) = own.into_iter().chain([context.join(".dockerignore")]).find(|path| path.is_file())
    else {
        return Ok(Ignore::default());
    };

    let shown = || path.display().to_string();
    let mut ignore =
        Ignore::parse(&String::from_utf8_lossy(&fs::read(&path).with_context(shown)?)).with_context(shown)?;
    // The host's Docker needs the file too, so that it excludes the Dockerfile if the file says so.
    if path.starts_with(context) {
        ignore.keep(relative(context, &path));
    }
    Ok(ignore)
}
