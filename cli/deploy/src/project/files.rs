//! Decides which of the operator's files each service needs, and rewrites their paths to those on the hosts.
//!
//! | The project refers to | The hosts get |
//! |---|---|
//! | A file, a read-only directory, a secret or a config | A copy whose path contains its hash, so that a change updates the service |
//! | A writable directory, an empty writable file, or a read-only view of either | A *seed*, which is copied once and then belongs to the host |
//! | A build context | A copy without the files that `.dockerignore` excludes |

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use cli_common::json::{fields, items};
use serde_json::{Map, Value};

use super::{
    ignore::Ignore,
    paths::{Mirror, normalize, relative},
    tree::Tree,
};

/// A file or directory to be copied to a host.
#[derive(Debug, Clone)]
pub(crate) struct Upload {
    pub(crate) tree: Tree,
    /// The path as the Compose file has it.
    pub(crate) shown: String,
    /// Whether this is a seed that has contents, which the operator might expect to be updated.
    pub(crate) has_contents: bool,
}

/// Uploads by their paths on the host.
pub(crate) type Uploads = BTreeMap<String, Upload>;

pub(super) struct Rewriter<'a> {
    pub(super) mirror: &'a Mirror,
    /// Translates a path of the resolved project to a local one.
    pub(super) to_local: &'a dyn Fn(&str) -> Result<Option<PathBuf>>,
    /// The project's directory on the hosts.
    pub(super) project_dir: String,
    /// The local paths that some service writes to.
    pub(super) written: BTreeSet<PathBuf>,
}

impl Rewriter<'_> {
    /// Finds the local paths that the project's services write to.
    pub(super) fn find_written(&mut self, document: &Value) -> Result<()> {
        let mounts = fields(&document["services"]).flat_map(|(_, service)| items(&service["volumes"]));
        let binds = mounts.filter(|mount| mount["type"] == "bind" && mount["read_only"] != true);
        let devices = fields(&document["volumes"]).map(|(_, volume)| &volume["driver_opts"]["device"]);

        for source in binds.map(|mount| &mount["source"]).chain(devices).filter_map(Value::as_str) {
            if let Some(local) = (self.to_local)(source)?.filter(|local| !is_configuration_file(local)) {
                self.written.insert(local);
            }
        }
        Ok(())
    }

    /// Rewrites the paths of a project that has only the service `name`, and returns what must be uploaded.
    pub(super) fn service(&self, project: &mut Value, name: &str) -> Result<Uploads> {
        let mut uploads = Uploads::new();
        let mounts = project["services"][name].get_mut("volumes").and_then(Value::as_array_mut);
        for mount in mounts.into_iter().flatten().filter(|mount| mount["type"] == "bind") {
            self.mount(&mut mount["source"], &mut uploads)?;
        }
        for volume in section(project, "volumes") {
            if let Some(device) = volume.pointer_mut("/driver_opts/device") {
                self.mount(device, &mut uploads)?;
            }
        }

        // Compose reads a seccomp profile itself, relative to the project's directory.
        let options = project["services"][name].get_mut("security_opt").and_then(Value::as_array_mut);
        for option in options.into_iter().flatten() {
            let profile =
                option.as_str().and_then(|text| text.strip_prefix("seccomp")?.strip_prefix([':', '=']));
            let Some(profile) = profile.filter(|path| !["unconfined", "builtin"].contains(path)) else {
                continue;
            };
            let path = self.mirror.mirrored.join(profile);
            if let Some(local) = (self.to_local)(&path.to_string_lossy())? {
                *option = format!("seccomp={}", self.copy(local, Ignore::default(), &mut uploads)?).into();
            }
        }

        self.secrets_and_configs(project, &mut uploads)?;
        Ok(uploads)
    }

    /// Rewrites the paths of a project that only builds the service `name`, and returns what must be uploaded.
    pub(super) fn build(&self, project: &mut Value, name: &str) -> Result<Uploads> {
        let mut uploads = Uploads::new();
        let build = &mut project["services"][name]["build"];

        if let Some(context) = self.local(&build["context"])? {
            let dockerfile = build["dockerfile"].as_str().unwrap_or("Dockerfile");
            let dockerfile =
                normalize(&Path::new(build["context"].as_str().unwrap_or_default()).join(dockerfile));
            let dockerfile = (self.to_local)(&dockerfile.to_string_lossy())?;
            let mut ignore = read_ignore_file(&context, dockerfile.as_deref())?;

            match dockerfile.filter(|_| build.get("dockerfile_inline").is_none()) {
                Some(inside) if inside.starts_with(&context) => {
                    ignore.keep(&relative(&context, &inside).to_string_lossy())?;
                }
                Some(outside) => {
                    build["dockerfile"] = self.copy(outside, Ignore::default(), &mut uploads)?.into();
                }
                None => {}
            }
            build["context"] = self.copy(context, ignore, &mut uploads)?.into();
        }

        for context in section(build, "additional_contexts") {
            if let Some(local) = self.local(context)? {
                let ignore = read_ignore_file(&local, None)?;
                *context = self.copy(local, ignore, &mut uploads)?.into();
            }
        }

        self.secrets_and_configs(project, &mut uploads)?;
        Ok(uploads)
    }

    fn secrets_and_configs(&self, project: &mut Value, uploads: &mut Uploads) -> Result<()> {
        for kind in ["secrets", "configs"] {
            for file in section(project, kind).filter_map(|source| source.get_mut("file")) {
                if let Some(local) = self.local(file)? {
                    *file = self.copy(local, Ignore::default(), uploads)?.into();
                }
            }
        }
        Ok(())
    }

    fn mount(&self, source: &mut Value, uploads: &mut Uploads) -> Result<()> {
        let Some(local) = self.local(source)? else { return Ok(()) };
        let is_inside_data = self.written.iter().any(|written| local.starts_with(written));
        if !is_inside_data || is_configuration_file(&local) {
            *source = self.copy(local, Ignore::default(), uploads)?.into();
            return Ok(());
        }

        // The enclosing directories are seeded too, because they would otherwise exist afterwards, and stay empty.
        for seed in self.written.iter().filter(|written| local.starts_with(written)).chain([&local]) {
            let has_contents = fs::read_dir(seed).is_ok_and(|mut entries| entries.next().is_some());
            let tree = Tree::new(seed.clone(), Ignore::default());
            let upload = Upload { tree, shown: self.mirror.display(seed), has_contents };
            uploads.insert(self.data_path(seed), upload);
        }
        *source = self.data_path(&local).into();
        Ok(())
    }

    fn data_path(&self, local: &Path) -> String {
        format!("{}/{}", self.project_dir, self.mirror.data_path(local))
    }

    /// Adds a copy whose path contains its hash, and returns that path.
    fn copy(&self, local: PathBuf, ignore: Ignore, uploads: &mut Uploads) -> Result<String> {
        let shown = self.mirror.display(&local);
        ensure!(
            local.exists(),
            "{shown} does not exist on this machine: create it, or use an absolute path for a file of the host"
        );

        let tree = Tree::new(local, ignore);
        let path = format!("{}/files/{}/content", self.project_dir, tree.hash(&shown)?);
        uploads.insert(path.clone(), Upload { tree, shown, has_contents: false });
        Ok(path)
    }

    fn local(&self, path: &Value) -> Result<Option<PathBuf>> {
        path.as_str().map_or(Ok(None), self.to_local)
    }
}

/// Returns whether a path is a file with contents. Users rarely mark such files as read-only, whereas an empty file
/// is a placeholder for the container to fill.
fn is_configuration_file(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|metadata| metadata.is_file() && metadata.len() > 0)
}

fn section<'a>(parent: &'a mut Value, key: &str) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    parent.get_mut(key).and_then(Value::as_object_mut).into_iter().flat_map(Map::values_mut)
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
        ignore.keep(&relative(context, &path).to_string_lossy())?;
    }
    Ok(ignore)
}
