//! Reads the snapshots of scheduled backups. The data goes from the repository straight to the host that
//! restores it.

use std::{
    error::Error,
    fs,
    io::{self, BufReader, Read},
    os::fd::AsFd as _,
    path::Path,
    thread,
};

use anyhow::{Context as _, Result};
use cli_common::output::with_causes;
use cli_protocol::projects::{
    CopyMode,
    backups::{Listing, Repository, files},
    requests::{
        CheckRepository, CreateRepository, FetchDump, ImportSnapshot, ListSnapshots, ReadManifest,
        VerifySnapshot,
    },
    section,
};
use cli_restic::Restic;
use nix::errno::Errno;
use overlay_api::{backups::Status, containers::Name};

use super::{
    extract::extract,
    pack::pack,
    staging::{self, Staged},
    trials::Samples,
};
use crate::{
    host::projects::{directory::Directory, yielding::has_operator_gone},
    runtime_api::docker::Docker,
};

pub(in crate::host::projects) fn list(call: &ListSnapshots) -> Result<Listing> {
    let open = if call.is_for_writing { Restic::for_writing } else { Restic::new };
    open(&call.repository, &call.project)?.list()
}

pub(in crate::host::projects) fn create_repository(call: &CreateRepository) -> Result<()> {
    Restic::for_writing(&call.repository, &call.project)?.create()
}

pub(in crate::host::projects) fn check_repository(call: &CheckRepository) -> Result<()> {
    Restic::new(&call.repository, &call.project)?.check(None)
}

/// The operator sends nothing while they wait for the response, so any event on the agent's input means that
/// they have gone.
fn read<T>(restic: &Restic<'_>, id: &str, consume: impl FnOnce(&mut dyn Read) -> Result<T>) -> Result<T> {
    restic.read(id, io::stdin().as_fd(), consume)
}

/// Lets `consume` read the sections after the manifest. Returns `false` if the archive has none, because the
/// data is beside it.
fn read_sections(
    restic: &Restic<'_>,
    id: &str,
    consume: impl FnOnce(&mut dyn Read) -> Result<()>,
) -> Result<bool> {
    read(restic, id, |input| {
        section::read_manifest(input)?;
        let mut next = section::END;
        input.read_exact(&mut next).context("the archive is incomplete")?;
        if next == section::END {
            return Ok(false);
        }

        let mut input = next.as_slice().chain(input);
        consume(&mut input)?;
        section::read_end(&mut input).map(|()| true)
    })
}

pub(in crate::host::projects) fn read_manifest(call: &ReadManifest) -> Result<String> {
    read(&Restic::new(&call.repository, &call.project)?, &call.snapshot, section::read_manifest)
        .inspect_err(|error| report(&call.project, &call.repository, error))
}

pub(in crate::host::projects) fn verify(call: &VerifySnapshot) -> Result<()> {
    let (restic, id) = (Restic::new(&call.repository, &call.project)?, &call.snapshot);
    let verified =
        match read_sections(&restic, id, |input| (0..call.items).try_for_each(|_| section::skip(input))) {
            Ok(false) => restic.verify_files(id, io::stdin().as_fd()),
            verified => verified.map(drop),
        };
    verified.inspect_err(|error| report(&call.project, &call.repository, error))
}

/// Tells `cli health` that a snapshot of this host's schedule cannot be read. The cause may be damage or an
/// outage, so the next backup reads all of the repository, and its result then counts.
fn report(project: &Name, repository: &Repository, error: &anyhow::Error) {
    let is_cancelled = |cause: &(dyn Error + 'static)| {
        cause.downcast_ref().and_then(io::Error::raw_os_error) == Some(Errno::ECANCELED as i32)
    };
    let assignment = files::read_assignment(project).unwrap_or_default().filter(|own| own.has_data);
    let schedule = assignment.and_then(|assignment| assignment.versioned.schedule);
    if error.chain().any(is_cancelled) || schedule.is_none_or(|schedule| schedule.repository != *repository) {
        return;
    }

    let why =
        format!("a snapshot cannot be read, so the next backup checks all data: {}", with_causes(error));
    let known = files::read_status(project).unwrap_or_default();
    let status = Status { failure: Some(files::to_label(&why)), reads_all: true, ..known };
    // The operator gets the error in any case.
    let _ = files::write_status(project, Some(&status));
}

pub(in crate::host::projects) async fn import(
    docker: &Docker<'_>,
    directory: &Directory,
    call: &ImportSnapshot,
) -> Result<()> {
    let restic = Restic::new(&call.repository, directory.project())?;
    let mut places = Vec::new();
    for parcel in &call.parcels {
        places.push(match parcel {
            Some(parcel) => Some(staging::stage(docker, directory, parcel).await?),
            None => None,
        });
    }

    let has_sections = read_sections(&restic, &call.snapshot, |input| {
        places.iter().try_for_each(|place| match place {
            Some(Staged { prefix, swaps, dump }) => {
                staging::fill(input, Path::new(prefix), swaps, dump.as_ref())
            }
            None => section::skip(input),
        })
    })?;
    if has_sections {
        return Ok(());
    }
    places.iter().flatten().try_for_each(|place| restore_files(&restic, &call.snapshot, place))
}

fn restore_files(restic: &Restic<'_>, id: &str, place: &Staged) -> Result<()> {
    staging::fill_with(&place.swaps, None, |root, elsewhere| {
        let scratch = root.with_file_name("restored");
        let restored = restic.restore_files(id, &place.prefix, &scratch, &has_operator_gone)?;
        if elsewhere.is_empty() {
            return Ok(fs::rename(restored, root)?);
        }

        // The data must be divided among several disks.
        let ((reader, mut writer), prefix) = (io::pipe()?, Path::new(&place.prefix));
        thread::scope(|scope| {
            let packing = scope.spawn(move || pack(&restored, prefix, CopyMode::Offline, &mut writer));
            let extracted = extract(&mut BufReader::new(reader), prefix, root, elsewhere);
            extracted.and(packing.join().ok().context("cannot read the restored files")?)
        })
    })
}

pub(in crate::host::projects) async fn fetch_dump(
    docker: &Docker<'_>,
    samples: &mut Samples,
    call: &FetchDump,
) -> Result<()> {
    let restic = Restic::new(&call.repository, &call.project)?;
    let fill = samples.begin(docker, &call.parcel).await?;
    read(&restic, &call.snapshot, |input| {
        section::read_manifest(input)?;
        (0..call.position).try_for_each(|_| section::skip(input))?;
        fill(input)
    })
}
