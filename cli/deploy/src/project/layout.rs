//! Decides, once for the whole project, which paths of its directory are data.
//!
//! A path is data if any service of any profile mounts it writable, or if the hosts still have data that an
//! earlier release or an adopted container has written there. Data lives in one tree on its host, below
//! `data`. The exception is a file with contents outside all such directories. Most of those are settings
//! that nobody has marked as read-only, so it is a copy, and becomes data where it is once a container writes
//! to it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use anyhow::Result;
use cli_protocol::projects::{paths::join, project_dir, tree::Tree};

use super::{
    existing::Existing,
    paths::relative,
    source::Source,
    view::{MountKind, Project, Service},
};

/// A path of the operator's machine that is, or may become, data.
#[derive(Debug, Clone, Default)]
pub(super) struct Writable {
    /// The path as the project names it.
    pub(super) local: PathBuf,
    /// The path without symbolic links, which decides what contains what.
    pub(super) real: PathBuf,
    /// The services of the enabled profiles that mount it writable.
    pub(super) writers: BTreeSet<String>,
    pub(super) is_file: bool,
    /// Whether it is a file outside the tree of data.
    pub(super) is_copy: bool,
    /// Whether it is a directory that a service mounts writable, so that no revision covers its contents.
    pub(super) is_host_owned: bool,
}

pub(super) struct Layout {
    /// A directory comes before the paths inside it.
    paths: Vec<Writable>,
}

/// Returns the paths that a service mounts, each with whether the service may write to it.
fn mounted<'a>(project: &'a Project, service: &'a Service) -> impl Iterator<Item = (&'a str, bool)> {
    service.volumes.iter().filter_map(|mount| match mount.kind {
        MountKind::Bind => Some((mount.source.as_str(), !mount.read_only)),
        // Docker cannot change the device of a volume, so that can never be a copy whose path changes.
        MountKind::Volume => Some((project.volumes.get(&mount.source)?.device()?, true)),
        MountKind::WithoutData => None,
    })
}

/// Resolves the symbolic links in a path, whose last components need not exist.
pub(super) fn real_path(path: &Path) -> PathBuf {
    let resolve = |ancestor: &Path| Some(join(&ancestor.canonicalize().ok()?, &relative(ancestor, path)));
    path.ancestors().find_map(resolve).unwrap_or_else(|| path.to_owned())
}

impl Source {
    /// Returns the place of a local path in the hosts' tree of data.
    pub(super) fn data_path(&self, local: &Path) -> String {
        format!("{}/{}", project_dir(&self.name), self.mirror.data_path(local))
    }

    /// Returns the places that the project's mounts would have in the tree of data.
    pub(crate) fn possible_data(&self) -> BTreeSet<String> {
        let mut paths = BTreeSet::new();
        for project in [&self.view, &self.inactive] {
            let mounts = project.services.values().flat_map(|service| mounted(project, service));
            let files = project.contents().filter_map(|content| content.file.as_deref());

            let all = mounts.map(|(path, _)| path).chain(files);
            let local = all.filter_map(|path| self.to_local(path).ok().flatten());
            paths.extend(local.map(|local| self.data_path(&local)));
        }
        paths
    }

    /// Translates a relative path that a host has reported. Returns `None` if the project may not refer to
    /// it.
    fn reported_path(&self, path: &Path) -> Option<PathBuf> {
        self.to_local(&self.mirror.mirrored.join(path).to_string_lossy()).ok().flatten()
    }
}

impl Layout {
    pub(super) fn new(source: &Source, existing: &Existing) -> Result<Self> {
        let mut declared = declared_writers(source)?;
        let reported = |paths: &BTreeSet<PathBuf>| -> BTreeSet<PathBuf> {
            paths.iter().filter_map(|path| source.reported_path(path)).collect()
        };

        let mut recorded = reported(&existing.data);
        // Something on the host, such as a cron job, may have filled a path for which the operator has no
        // contents.
        recorded.extend(
            reported(&existing.adopted)
                .into_iter()
                .filter(|local| Tree::new(local.clone()).has_only_placeholders()),
        );
        let sources = existing.written.values().flatten().map(PathBuf::from).collect();
        let written = reported(&sources);

        // A profile with development tools often mounts the whole project. Until it has run, that must not
        // turn all settings and secrets into data.
        declared.retain(|local, enabled| {
            !enabled.is_empty() || recorded.contains(local) || !source.mirror.local.starts_with(local)
        });

        let all: BTreeSet<&PathBuf> = declared.keys().chain(&recorded).chain(&written).collect();
        let mut all: Vec<(PathBuf, &PathBuf)> =
            all.into_iter().map(|local| (real_path(local), local)).collect();
        all.sort();

        let mut layout = Self { paths: Vec::new() };
        for (real, local) in all {
            let metadata = fs::metadata(local).ok();
            let is_live_file = existing.files.contains(&source.data_path(local));
            let is_file =
                metadata.as_ref().map_or(is_live_file || written.contains(local), fs::Metadata::is_file);

            // An empty file is a placeholder for the container to fill.
            let is_placeholder = metadata.is_some_and(|metadata| metadata.len() == 0);
            let is_live =
                is_placeholder || is_live_file || recorded.contains(local) || layout.root_of(&real).is_some();

            let writers = declared.get(local);
            let has_writer = writers.is_some_and(|enabled| !enabled.is_empty() || recorded.contains(local));
            layout.paths.push(Writable {
                local: local.clone(),
                real,
                writers: writers.cloned().unwrap_or_default(),
                is_file,
                is_copy: is_file && !is_live,
                is_host_owned: !is_file && has_writer,
            });
        }
        Ok(layout)
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Writable> {
        self.paths.iter()
    }

    pub(super) fn get(&self, real: &Path) -> Option<&Writable> {
        self.all().find(|path| path.real == real)
    }

    /// Returns the paths in the tree of data that contain `real` or are equal to it, beginning with the
    /// outermost.
    pub(super) fn around<'a>(&'a self, real: &Path) -> impl Iterator<Item = &'a Writable> {
        self.all().filter(move |path| !path.is_copy && real.starts_with(&path.real))
    }

    pub(super) fn root_of(&self, real: &Path) -> Option<&Writable> {
        self.around(real).next()
    }

    pub(super) fn inside<'a>(&'a self, real: &Path) -> impl Iterator<Item = &'a Writable> {
        self.all().filter(move |path| path.real != real && path.real.starts_with(real))
    }
}

/// Returns the local paths that any service mounts writable, each with the enabled services that do.
fn declared_writers(source: &Source) -> Result<BTreeMap<PathBuf, BTreeSet<String>>> {
    let mut writers: BTreeMap<PathBuf, BTreeSet<String>> = BTreeMap::new();
    for (name, service) in &source.view.services {
        for (path, _) in mounted(&source.view, service).filter(|(_, is_writable)| *is_writable) {
            if let Some(local) = source.to_local(path)? {
                writers.entry(local).or_default().insert(name.clone());
            }
        }
    }

    for service in source.inactive.services.values() {
        for (path, _) in mounted(&source.inactive, service).filter(|(_, is_writable)| *is_writable) {
            // A path that the project may not refer to is an error only once its profile is enabled.
            if let Ok(Some(local)) = source.to_local(path) {
                writers.entry(local).or_default();
            }
        }
    }
    Ok(writers)
}
