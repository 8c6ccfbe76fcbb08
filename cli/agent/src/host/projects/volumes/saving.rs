//! Saves the parts of a backup that do not pass through the command: the archive from before a deployment,
//! and the files of live copies.

use std::{
    io::{self, BufWriter, Write},
    path::Path,
};

use anyhow::Result;
use cli_protocol::projects::{
    CopyMode,
    backups::{Repository, files},
    requests::{KeepArchive, SaveFiles},
    section,
};
use cli_restic::{Files, Restic, Tree};
use overlay_api::containers::Name;
use time::OffsetDateTime;

use super::{BUFFER_BYTES, RESERVE_BYTES, dumps, free_bytes, in_place, pack::pack, require, reserved};
use crate::{
    host::projects::yielding::{Role, has_operator_gone, is_demanded},
    runtime_api::docker::Docker,
};

/// An archive in a `directory`. The size of a dump is not known beforehand, so each write checks the room.
struct Limited<'a> {
    file: &'a mut dyn Write,
    directory: &'a Path,
}

impl Write for Limited<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if has_operator_gone() {
            return Err(io::Error::other("the command was interrupted"));
        }
        if free_bytes(self.directory).is_ok_and(|free| free < RESERVE_BYTES + bytes.len() as u64) {
            let shown = self.directory.display();
            return Err(io::Error::other(format!("the disk of {shown} is almost full: make room there")));
        }
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

pub(in crate::host::projects) async fn keep_archive(
    docker: &Docker<'_>,
    project: &Name,
    call: &KeepArchive,
) -> Result<i64> {
    let (mut dumpers, mut copies) = (Vec::new(), Vec::new());
    for dump in &call.dumps {
        dumpers.push(dumps::prepare(docker, dump).await?);
    }
    for parcel in &call.copies {
        copies.push((require(docker, &parcel.name).await?, Path::new(&parcel.prefix)));
    }

    let (directory, time_s) = (files::kept_archives(project), OffsetDateTime::now_utc().unix_timestamp());
    cli_restic::keep(&directory, &call.description, time_s, |file| {
        let mut out = BufWriter::with_capacity(BUFFER_BYTES, Limited { file, directory: &directory });
        section::write_file(&mut out, section::MANIFEST, call.manifest.as_bytes())?;
        for dump in dumpers {
            dump(&mut out)?;
        }
        for (root, prefix) in copies {
            pack(&root, prefix, CopyMode::Live, &mut out)?;
        }
        out.write_all(&section::END)?;
        Ok(out.flush()?)
    })?;
    Ok(time_s)
}

pub(in crate::host::projects) fn upload(project: &Name, repository: &Repository) -> Result<()> {
    Restic::for_writing(repository, project)?.upload_kept(&files::kept_archives(project))
}

/// Works like [`upload`], with the repository of this host's schedule.
pub(in crate::host::projects) fn upload_as_scheduled(project: &Name) -> Result<()> {
    let assignment = files::read_assignment(project)?.filter(|assignment| assignment.has_data);
    let schedule = assignment.and_then(|assignment| assignment.versioned.schedule);
    schedule.map_or(Ok(()), |schedule| upload(project, &schedule.repository))
}

pub(in crate::host::projects) async fn save_files(
    docker: &Docker<'_>,
    project: &Name,
    role: Role,
    call: &SaveFiles,
) -> Result<Option<i64>> {
    let mut trees = Vec::new();
    for parcel in &call.copies {
        let root = require(docker, &parcel.name).await?;
        let disks = in_place::roots(&root)?;
        let inner = disks.iter().skip(1).filter_map(|disk| disk.strip_prefix(&root).ok());
        let mounts = inner.map(Path::to_owned).collect();
        trees.push(Tree { root, prefix: parcel.prefix.clone(), mounts });
    }

    let mut archive = Vec::new();
    section::write_file(&mut archive, section::MANIFEST, call.manifest.as_bytes())?;
    archive.extend(section::END);

    let excluded = reserved::patterns();
    let contents =
        Files { archive: &archive, trees: &trees, excluded: &excluded, parent: call.parent.as_deref() };
    let is_cancelled = || has_operator_gone() || role == Role::Backup && is_demanded(project);

    let restic = Restic::for_writing(&call.repository, project)?;
    let time_s = OffsetDateTime::now_utc().unix_timestamp();
    let is_saved = restic.save_files(&call.description, time_s, &contents, &is_cancelled)?;
    Ok(is_saved.then_some(time_s))
}
