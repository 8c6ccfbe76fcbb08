//! Reads the snapshots of scheduled backups. The data goes from the repository straight to the host that
//! restores it.

use std::{
    io::{self, Read},
    os::fd::AsFd as _,
};

use anyhow::Result;
use cli_protocol::projects::{
    backups::Listing,
    requests::{CreateRepository, ImportSnapshot, ListSnapshots, ReadManifest, VerifySnapshot},
    section,
};
use cli_restic::Restic;

use super::staging;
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
}

pub(in crate::host::projects) fn verify(call: &VerifySnapshot) -> Result<()> {
    read(&Restic::new(&call.repository, &call.project)?, &call.snapshot, |input| {
        section::read_manifest(input)?;
        (0..call.items).try_for_each(|_| section::skip(input))?;
        section::read_end(input)
    })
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
