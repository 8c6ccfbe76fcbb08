//! Reads the snapshots of scheduled backups. The data goes from the repository straight to the host that
//! restores it.

use std::{
    error::Error,
    io::{self, Read},
    os::fd::AsFd as _,
};

use anyhow::Result;
use cli_common::output::with_causes;
use cli_protocol::projects::{
    backups::{Listing, Repository, files},
    requests::{CreateRepository, FetchDump, ImportSnapshot, ListSnapshots, ReadManifest, VerifySnapshot},
    section,
};
use cli_restic::Restic;
use nix::errno::Errno;
use overlay_api::{backups::Status, containers::Name};

use super::{staging, trials::Samples};
use crate::{host::projects::directory::Directory, runtime_api::docker::Docker};

pub(in crate::host::projects) fn list(call: &ListSnapshots) -> Result<Listing> {
    let open = if call.is_for_writing { Restic::for_writing } else { Restic::new };
    open(&call.repository, &call.project)?.list()
}

pub(in crate::host::projects) fn create_repository(call: &CreateRepository) -> Result<()> {
    Restic::for_writing(&call.repository, &call.project)?.create()
}

/// The operator sends nothing while they wait for the response, so any event on the agent's input means that
/// they have gone.
fn read<T>(restic: &Restic<'_>, id: &str, consume: impl FnOnce(&mut dyn Read) -> Result<T>) -> Result<T> {
    restic.read(id, io::stdin().as_fd(), consume)
}

pub(in crate::host::projects) fn read_manifest(call: &ReadManifest) -> Result<String> {
    read(&Restic::new(&call.repository, &call.project)?, &call.snapshot, section::read_manifest)
        .inspect_err(|error| report(&call.project, &call.repository, error))
}

pub(in crate::host::projects) fn verify(call: &VerifySnapshot) -> Result<()> {
    let verified = read(&Restic::new(&call.repository, &call.project)?, &call.snapshot, |input| {
        section::read_manifest(input)?;
        (0..call.items).try_for_each(|_| section::skip(input))?;
        section::read_end(input)
    });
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
    let mut fills = Vec::new();
    for parcel in &call.parcels {
        fills.push(match parcel {
            Some(parcel) => Some(staging::begin(docker, directory, parcel).await?),
            None => None,
        });
    }

    read(&restic, &call.snapshot, |input| {
        section::read_manifest(input)?;
        for fill in fills {
            match fill {
                Some(fill) => fill(input)?,
                None => section::skip(input)?,
            }
        }
        section::read_end(input)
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
