//! Finds out which volumes, paths and copies this host has of the locked project, and which of them hold
//! data.

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock")]

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    os::unix::fs::MetadataExt as _,
    path::Path,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::Result;
use cli_protocol::projects::{
    CopyState, Identity, Survey, is_copy,
    mounts::volume_data,
    release::Data,
    requests,
    tree::{Tree, hash_file},
};
use serde::Deserialize;
use serde_json::Value;

use super::{containers, directory::Directory, images, owned::Owned, received::Received, volumes::dumps};
use crate::runtime_api::docker::Docker;

/// The size in bytes above which an adopted container's file counts as data without being read.
const MAX_HASHED: u64 = 64 << 20;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Volumes {
    volumes: Option<Vec<Volume>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Volume {
    name: String,
    driver: String,
    pub(super) mountpoint: String,
    pub(super) labels: Option<BTreeMap<String, String>>,
    #[serde(default)]
    options: Value,
}

impl Volume {
    pub(super) fn data(&self) -> Option<Data> {
        volume_data(&self.name, Some(&self.driver), &self.options)
    }

    /// The directory of any other volume is a mount point, whose identity depends on whether a container
    /// runs.
    pub(super) fn is_plain_directory(&self) -> bool {
        self.driver == "local" && self.options.get("device").is_none()
    }
}

pub(super) async fn run(
    docker: &Docker<'_>,
    directory: &Directory,
    call: &requests::Survey,
) -> Result<Survey> {
    // All hosts begin their surveys together, but may take different times.
    let began = SystemTime::now();
    let project = directory.project();
    let received = Received::load(directory)?;
    let volumes = docker.get::<Volumes>("volumes").await?.volumes.unwrap_or_default();
    let mut owners =
        volumes.iter().filter_map(|volume| volume.labels.as_ref()?.get("com.docker.compose.project"));

    let mut survey = Survey {
        containers: containers::list(docker, Some(project)).await?,
        images: images::find(docker, project, call.images.clone()).await?,
        revisions: directory.revisions(),
        copies: copies(directory, &received),
        has_volumes: owners.any(|owner| owner == project.as_str()),
        has_leftovers: !Owned::load(directory)?.is_empty(),
        ..Survey::default()
    };
    images::add_those_in_use(docker, &mut survey).await?;
    classify_mounts(&mut survey, &volumes);
    hash_adopted_files(&mut survey);

    let mut wanted = call.data.clone();
    for container in &survey.containers {
        wanted.extend(container.mounts.iter().filter_map(|mount| mount.data.local_name()).map(str::to_owned));
        wanted.extend(container.anonymous_volumes.values().cloned());
    }
    wanted.extend(survey.copies.iter().filter(|(_, copy)| copy.is_written).map(|(path, _)| path.clone()));

    // The link to an adopted directory matters even if only something inside it is mounted.
    let outer = wanted.iter().flat_map(|name| Path::new(name).ancestors());
    let links = outer.filter(|path| {
        path.parent().is_some_and(|parent| parent.starts_with(directory.path())) && path.is_symlink()
    });
    let links: Vec<String> = links.map(|path| path.to_string_lossy().into_owned()).collect();
    wanted.extend(links);

    for volume in volumes.iter().filter(|volume| wanted.contains(&volume.name)) {
        survey.data.insert(volume.name.clone());
        survey.volumes.extend(volume.data().map(|data| (volume.name.clone(), data)));
        if volume.is_plain_directory()
            && let Ok(metadata) = fs::metadata(&volume.mountpoint)
        {
            describe(&mut survey, &volume.name, Path::new(&volume.mountpoint), &metadata, began);
        }
    }
    add_paths(&mut survey, &wanted, directory, &received, began);

    for name in &wanted {
        // Missing data may be on a disk that is not mounted, so only the operator can give its dump up.
        survey.dumps.extend(dumps::state(directory, name).map(|state| (name.clone(), state)));
    }
    Ok(survey)
}

fn copies(directory: &Directory, received: &Received) -> BTreeMap<String, CopyState> {
    let mut copies = BTreeMap::new();
    for path in directory.copies().filter(|path| path.exists()) {
        let name = path.parent().and_then(Path::file_name).unwrap_or_default();
        let has_attributes_in_name = name.to_string_lossy().contains('-');
        let attributes =
            if has_attributes_in_name { None } else { Tree::new(path.clone()).hash_attributes().ok() };

        let state = CopyState {
            is_written: received.is_written(&path),
            source: received.sources.get(&path).cloned(),
            attributes,
            has_contents: !Tree::new(path.clone()).has_only_placeholders(),
        };
        copies.insert(path.to_string_lossy().into_owned(), state);
    }
    copies
}

/// Keeps the mounts that hold data, and describes them as the planner describes those of a Compose file.
fn classify_mounts(survey: &mut Survey, volumes: &[Volume]) {
    for container in &mut survey.containers {
        container.mounts.retain_mut(|mount| match &mount.data {
            Data::Path(path) if is_copy(path) => survey.copies.get(path).is_some_and(|copy| copy.is_written),
            Data::Volume(name) => {
                let Some(volume) = volumes.iter().find(|volume| volume.name == *name) else { return true };
                let Some(data) = volume.data() else { return false };
                mount.data = data;
                true
            }
            Data::Path(_) | Data::Anonymous | Data::Remote(_) => true,
        });
    }
}

fn hash_adopted_files(survey: &mut Survey) {
    let adopted = survey.containers.iter().filter(|container| container.is_adopted());
    for mount in adopted.flat_map(|container| &container.mounts).filter(|mount| mount.is_writable) {
        let Data::Path(path) = &mount.data else { continue };
        if fs::metadata(path).is_ok_and(|metadata| metadata.is_file() && metadata.len() <= MAX_HASHED) {
            survey.hashes.extend(hash_file(Path::new(path)).ok().map(|hash| (path.clone(), hash)));
        }
    }
}

fn add_paths(
    survey: &mut Survey,
    wanted: &BTreeSet<String>,
    directory: &Directory,
    received: &Received,
    now: SystemTime,
) {
    let is_known =
        |path: &Path| received.entries.contains_key(path) || wanted.contains(&*path.to_string_lossy());

    for name in wanted.iter().filter(|name| name.starts_with('/')) {
        let path = Path::new(name);
        let Ok(metadata) = path.metadata() else { continue };
        survey.data.insert(name.clone());
        describe(survey, name, path, &metadata, now);
        if !metadata.is_dir() {
            survey.files.insert(name.clone());
        }

        // The rest applies only to what the agent or the operator has made, and not to the contents of data.
        let mut outer = path.ancestors().skip(1).take_while(|outer| *outer != directory.path());
        if !path.starts_with(directory.path())
            || outer.any(|outer| outer.is_symlink() || received.entries.contains_key(outer))
        {
            continue;
        }
        if let Ok(target) = fs::read_link(path)
            && target.is_absolute()
        {
            survey.links.insert(name.clone(), target.to_string_lossy().into_owned());
        } else if !received.entries.contains_key(path) && is_only_parent(path, &is_known) {
            survey.parents.insert(name.clone());
        }
    }
}

fn describe(survey: &mut Survey, name: &str, path: &Path, metadata: &fs::Metadata, now: SystemTime) {
    let seconds = Duration::from_secs(metadata.ctime().try_into().unwrap_or_default());
    let changed = UNIX_EPOCH + seconds + Duration::from_nanos(metadata.ctime_nsec().unsigned_abs());
    survey.ages.insert(name.to_owned(), now.duration_since(changed).unwrap_or_default());

    survey.identities.insert(name.to_owned(), Identity::of(metadata));
    if fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none()) {
        survey.empty.insert(name.to_owned());
    }
}

fn is_only_parent(path: &Path, is_known: &dyn Fn(&Path) -> bool) -> bool {
    let mut children =
        fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path()).peekable();
    if path.is_symlink() || children.peek().is_none() {
        return false;
    }
    children.all(|child| is_known(&child) || is_only_parent(&child, is_known))
}
