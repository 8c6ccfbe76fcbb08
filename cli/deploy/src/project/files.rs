//! Decides which of the operator's files a service needs, and rewrites their paths to those on the hosts.
//!
//! | The service mounts | It gets |
//! |---|---|
//! | A path that has nothing to do with [data](super::layout) | A copy whose path contains its hash |
//! | A directory that contains data | Such a copy, with the data mounted into it |
//! | A writable directory | The data, which is *seeded* with the operator's files, and then *follows* them |
//! | Another path inside data | The data, which follows them too. Their changes also update the service |
//!
//! A path follows the operator's files through a [merge](cli_protocol::projects::listing).

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use anyhow::{Result, ensure};
use cli_common::output::with_causes;
use cli_protocol::projects::{
    LivePath, ROOT, is_copy,
    paths::join,
    release::Followed,
    tree::{Tree, hash_file},
};
use serde_json::{Map, Value, json};

use super::{
    copies::{Copies, Upload, Uploads},
    layout::{Layout, Writable, real_path},
    paths::relative,
    settings,
    settings::Hosts,
    source::Source,
};

/// The operator's files that a service needs.
#[derive(Debug, Clone, Default)]
pub(crate) struct Files {
    pub(crate) copies: Uploads,
    /// The first contents of the paths in the tree of data.
    pub(crate) seeds: Uploads,
    /// The read-only paths among those that the operator does not have.
    pub(crate) missing: BTreeSet<String>,
    /// The data that containers write to, by its paths. Unless it is also followed, it gets only the
    /// operator's `chown` and `chmod`.
    pub(crate) host_owned: BTreeMap<String, (LivePath, Upload)>,
    pub(crate) followed: BTreeMap<String, Followed>,
    /// The writable directories that are not followed, by their paths.
    pub(crate) obstacles: BTreeMap<String, Obstacle>,
    /// The other paths inside data that are not followed, as the Compose file has them, each with the error.
    pub(crate) unreadable: BTreeMap<String, String>,
    /// The hashes of the files that the service mounts as copies in place of an adopted container's, by
    /// target.
    pub(crate) adopted_hashes: BTreeMap<String, String>,
    pub(crate) notes: BTreeSet<String>,
}

/// The reason why a writable directory does not follow the operator's files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// The operator has no contents, as in a fresh clone. That must not empty the host's directory.
    Empty,
    TooLarge,
    /// The text is the error. Containers on this machine may have left such files.
    Unreadable(String),
    /// The text says why a host cannot take the operator's changes.
    Rejected(String),
}

/// The paths of a host that together show one of the operator's paths.
struct View {
    path: String,
    /// The data that must be mounted into it, by relative paths.
    nested: BTreeMap<PathBuf, String>,
}

pub(super) struct Rewriter<'a> {
    source: &'a Source,
    copies: Copies<'a>,
    layout: &'a Layout,
    service: &'a str,
    files: Files,
}

impl Source {
    pub(super) fn local(&self, path: &Value) -> Result<Option<PathBuf>> {
        path.as_str().map_or(Ok(None), |path| self.to_local(path))
    }

    pub(super) fn require(&self, local: &Path) -> Result<()> {
        ensure!(
            local.exists(),
            "{} does not exist on this machine: create it, or use an absolute path for a file of the host",
            self.mirror.display(local)
        );
        Ok(())
    }
}

impl<'a> Rewriter<'a> {
    pub(super) fn new(copies: Copies<'a>, layout: &'a Layout, service: &'a str) -> Self {
        Self { source: copies.source, copies, layout, service, files: Files::default() }
    }

    /// Rewrites the paths of a project that has only this service.
    pub(super) fn rewrite(mut self, project: &mut Value) -> Result<Files> {
        let settings = &mut project["services"][self.service];
        if let Some(mounts) = settings.get_mut("volumes").and_then(Value::as_array_mut) {
            self.bind_mounts(mounts)?;
        }
        for option in settings.get_mut("security_opt").and_then(Value::as_array_mut).into_iter().flatten() {
            self.seccomp_profile(option)?;
        }

        for device in
            section(project, "volumes").filter_map(|volume| volume.pointer_mut("/driver_opts/device"))
        {
            if let Some(local) = self.source.local(device)? {
                *device = self.view(&local)?.path.into();
            }
        }

        for kind in ["secrets", "configs"] {
            for file in section(project, kind).filter_map(|source| source.get_mut("file")) {
                let Some(local) = self.source.local(file)? else { continue };
                if !self.copies.existing.files.contains(&self.source.data_path(&local)) {
                    self.source.require(&local)?;
                }
                *file = self.view(&local)?.path.into();
            }
        }
        Ok(self.files)
    }

    fn bind_mounts(&mut self, mounts: &mut Vec<Value>) -> Result<()> {
        let target_of = |mount: &Value| PathBuf::from(mount["target"].as_str().unwrap_or_default());
        let targets: Vec<PathBuf> = mounts.iter().map(target_of).collect();

        let mut added = Vec::new();
        for mount in mounts.iter_mut().filter(|mount| mount["type"] == "bind") {
            let Some(local) = self.source.local(&mount["source"])? else { continue };
            let view = self.view(&local)?;
            if let Some(old) = self.deployed_source(mount) {
                self.copies.require_deployed_contents(&local, old, &view.path)?;
            }
            if is_copy(&view.path) && !self.files.host_owned.contains_key(&view.path) {
                self.check_copy(mount, &local, &view)?;
            }
            mount["source"] = view.path.into();

            let outer = target_of(mount);
            for (inner, path) in view.nested {
                // Another of the service's mounts may cover that part of this one.
                let target = outer.join(inner);
                if targets.iter().any(|other| target.starts_with(other) && !outer.starts_with(other)) {
                    continue;
                }

                let mut nested = mount.clone();
                nested["source"] = path.into();
                nested["target"] = json!(target.to_string_lossy());
                added.push(nested);
            }
        }
        mounts.extend(added);
        Ok(())
    }

    /// Returns the path of the hosts that the deployed service has at a mount's target.
    fn deployed_source(&self, mount: &Value) -> Option<&'a String> {
        let target = mount["target"].as_str()?.trim_end_matches('/');
        let service = self.copies.existing.services.get(self.service)?;
        service.binds.get(target).or(service.copies.get(target))
    }

    /// Compares a copy with what the service's replicas mount now.
    fn check_copy(&mut self, mount: &Value, local: &Path, view: &View) -> Result<()> {
        let target = mount["target"].as_str().unwrap_or_default().trim_end_matches('/');
        let present =
            self.copies.existing.services.get(self.service).and_then(|service| service.binds.get(target));
        if local.is_file() && present.is_some_and(|path| !is_copy(path)) {
            self.files.adopted_hashes.insert(target.to_owned(), hash_file(local)?);
        }
        let shown = self.source.mirror.display(local);
        if let Some(old) = present.filter(|path| !path.starts_with(ROOT)) {
            self.files.notes.insert(format!(
                "{shown} starts as a copy of this machine's on each host, in place of {old}"
            ));
        }
        if local.exists() || !view.nested.is_empty() {
            return Ok(());
        }

        // Compose would create an empty directory. That must not replace files which only this checkout
        // lacks.
        let replaces_files = present.is_some_and(|path| is_copy(path) && *path != view.path);
        let creates_path = mount["bind"].is_object()
            && mount["bind"].get("create_host_path").is_none_or(|value| value == true);
        if replaces_files || !creates_path {
            self.source.require(local)?;
        }

        self.files.notes.insert(missing_note(&shown));
        Ok(())
    }

    /// Compose reads a seccomp profile itself, relative to the project's directory.
    fn seccomp_profile(&mut self, option: &mut Value) -> Result<()> {
        let profile = option.as_str().and_then(|text| text.strip_prefix("seccomp")?.strip_prefix([':', '=']));
        let Some(profile) = profile.filter(|path| !["unconfined", "builtin"].contains(path)) else {
            return Ok(());
        };

        if let Some(local) =
            self.source.to_local(&self.source.mirror.mirrored.join(profile).to_string_lossy())?
        {
            self.source.require(&local)?;
            *option = format!("seccomp={}", self.copy(Tree::new(local))?).into();
        }
        Ok(())
    }

    fn view(&mut self, local: &Path) -> Result<View> {
        let real = real_path(local);
        // All names of a writable path must lead to the same data.
        let local = self.layout.get(&real).map_or(local, |writable| &writable.local);
        if let Some(path) = self.written_copy(local)? {
            return Ok(View { path, nested: BTreeMap::new() });
        }
        self.copies.require_deployed_file(local)?;

        match self.layout.root_of(&real) {
            Some(root) if !self.stays_apart(local, &real)? => self.live_view(root, &real),
            _ => self.copied_view(local, &real),
        }
    }

    fn written_copy(&mut self, local: &Path) -> Result<Option<String>> {
        let upload = self.copies.upload(Tree::new(local.to_owned()));
        let Some(path) = self.copies.written(&upload)? else { return Ok(None) };

        let target = LivePath { path: path.clone(), root: path.clone(), holes: BTreeSet::new() };
        self.files.host_owned.insert(path.clone(), (target, upload.clone()));
        self.files.copies.insert(path.clone(), upload);
        Ok(Some(path))
    }

    fn copied_view(&mut self, local: &Path, real: &Path) -> Result<View> {
        let mut tree = Tree::new(local.to_owned());
        let mut nested = BTreeMap::new();
        for inner in self.layout.inside(real) {
            let place = relative(real, &inner.real);
            if nested.keys().any(|outer| place.starts_with(outer)) {
                continue;
            }

            let view = self.view(&inner.local)?;
            tree.add_mount_point(&place, inner.is_file);
            nested.extend(view.nested.into_iter().map(|(deeper, path)| (place.join(deeper), path)));
            nested.insert(place, view.path);
        }
        Ok(View { path: self.copy(tree)?, nested })
    }

    fn live_view(&mut self, root: &Writable, real: &Path) -> Result<View> {
        let (source, layout, copies) = (self.source, self.layout, self.copies);
        let describe = |real: &Path, holes: BTreeSet<PathBuf>| {
            let local = join(&root.local, &relative(&root.real, real));
            let target =
                LivePath { path: source.data_path(&local), root: source.data_path(&root.local), holes };
            (target, copies.upload(Tree::new(local)))
        };

        let mut nested = BTreeMap::new();
        for inner in layout.inside(real) {
            if let Some(path) = self.written_copy(&inner.local)? {
                nested.insert(relative(real, &inner.real), path);
            }
        }

        // An enclosing directory is seeded first, because it may have the contents of this path too.
        let enclosing = layout.around(real).filter(|outer| !outer.writers.is_empty());
        for seeded in enclosing.map(|outer| outer.real.as_path()).chain([real]) {
            let (target, upload) = describe(seeded, BTreeSet::new());
            self.files.seeds.insert(target.path, upload);
        }

        let mut holes: BTreeSet<PathBuf> = nested.keys().cloned().collect();
        let owned = || layout.all().filter(|path| path.is_host_owned && path.real.starts_with(real));
        holes.extend(owned().map(|owned| relative(real, &owned.real)));
        for owned in owned() {
            let place = relative(real, &owned.real);
            let inner =
                holes.iter().filter(|hole| **hole != place).flat_map(|hole| hole.strip_prefix(&place));
            let (target, upload) = describe(&owned.real, inner.map(Path::to_owned).collect());
            if let Err(obstacle) = self.follow_writable(target.clone(), upload.clone()) {
                self.files.obstacles.insert(target.path.clone(), obstacle);
            }

            let target = LivePath { holes: BTreeSet::new(), ..target };
            self.files.host_owned.insert(target.path.clone(), (target, upload));
        }

        let (target, upload) = describe(real, holes);
        let path = target.path.clone();
        if self.files.host_owned.contains_key(&path) {
            return Ok(View { path, nested });
        }

        if real.exists() {
            self.follow(target, upload);
        } else {
            self.files.missing.insert(path.clone());
        }
        Ok(View { path, nested })
    }

    /// As with Compose, a change in a writable directory reaches the running containers, and replaces none.
    fn follow_writable(&mut self, target: LivePath, Upload { tree, shown }: Upload) -> Result<(), Obstacle> {
        let tree = tree.without(target.holes.clone());
        if tree.has_only_placeholders() {
            return Err(Obstacle::Empty);
        }
        if tree.is_too_large_to_follow() {
            return Err(Obstacle::TooLarge);
        }

        // Only a listing notices a name that a merge cannot handle.
        let copy = tree.list().and_then(|_| self.copy(tree));
        let copy = copy.map_err(|error| Obstacle::Unreadable(with_causes(&error)))?;
        let followed = Followed { target, shown, copy, is_file: false, is_hashed: false };
        self.files.followed.insert(followed.target.path.clone(), followed);
        Ok(())
    }

    fn follow(&mut self, target: LivePath, Upload { tree, shown }: Upload) {
        let tree = tree.without(target.holes.clone());
        let (is_empty, is_file) = (tree.is_empty(), tree.root().is_file());
        match self.copy(tree) {
            Ok(copy) => {
                let existing = self.copies.existing.services.get(self.service);
                let was_unhashed = existing.is_some_and(|service| service.unhashed.contains(&copy));
                let is_hashed = !is_empty && !was_unhashed;
                self.files
                    .followed
                    .insert(target.path.clone(), Followed { target, shown, copy, is_file, is_hashed });
            }
            // Containers on this machine may have left files there that the operator cannot read.
            Err(error) => {
                self.files.unreadable.insert(shown, with_causes(&error));
            }
        }
    }

    /// Returns whether a file gets a copy although another service mounts the whole project writable. Such a
    /// mount says little about one file, and would otherwise tie every service that has settings or a secret
    /// to one host.
    fn stays_apart(&mut self, local: &Path, real: &Path) -> Result<bool> {
        let mut directories = self.layout.around(real).filter(|outer| !outer.is_file).peekable();
        let Some(&root) = directories.peek() else { return Ok(false) };
        let is_only_in_project = directories.all(|outer| self.source.mirror.local.starts_with(&outer.local));
        let upload = self.copies.upload(Tree::new(local.to_owned()));
        if !is_only_in_project || !local.is_file() || upload.tree.is_empty() {
            return Ok(false);
        }

        let existing = self.copies.existing;
        let binds = |service: &str, path: &String| {
            existing
                .services
                .get(service)
                .is_some_and(|service| service.binds.values().any(|bound| bound == path))
        };
        if binds(self.service, &self.source.data_path(local)) {
            return Ok(false);
        }

        let own_hosts = self.hosts(self.service);
        let is_elsewhere = |writer: &String| {
            own_hosts.is_some() && self.hosts(writer).is_some_and(|hosts| Some(hosts) != own_hosts)
        };
        // Release 0.7.0 has kept mounting a copy with a short name, and its replica must not be replaced.
        let copy = self.copies.exact(&upload)?;
        let has_former_copy =
            matches!(existing.copies.get(&copy), Some(Some(_))) && binds(self.service, &copy);
        if !root.writers.iter().any(is_elsewhere) && !has_former_copy {
            return Ok(false);
        }

        self.files.notes.insert(format!(
            "{} is a separate copy for {}, which does not see what other services write to it",
            upload.shown, self.service
        ));
        Ok(true)
    }

    /// Returns a service's hosts, if they are known before it is placed.
    fn hosts(&self, service: &str) -> Option<Hosts> {
        match settings::hosts(self.source.view.services.get(service)?).ok()? {
            Some(Hosts::Named(mut names)) => {
                names.sort();
                Some(Hosts::Named(names))
            }
            Some(Hosts::All) => Some(Hosts::All),
            None => Some(Hosts::Named(
                self.copies.existing.services.get(service)?.hosts.iter().cloned().collect(),
            )),
        }
    }

    fn copy(&mut self, tree: Tree) -> Result<String> {
        let upload = self.copies.upload(tree);
        let path = self.copies.exact(&upload)?;
        self.files.copies.insert(path.clone(), upload);
        Ok(path)
    }
}

pub(crate) fn missing_note(shown: &str) -> String {
    format!("{shown} does not exist on this machine, so it is an empty directory")
}

fn section<'a>(parent: &'a mut Value, key: &str) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    parent.get_mut(key).and_then(Value::as_object_mut).into_iter().flat_map(Map::values_mut)
}
