//! Reads the snapshots of scheduled backups. The data goes from the repository straight to the host that
//! restores it.

use anyhow::Result;
use cli_protocol::projects::{
    backups::{Listing, restic::Restic},
    requests::{ImportSnapshot, ListSnapshots},
    section,
};

use super::staging;
use crate::{host::projects::directory::Directory, runtime_api::docker::Docker};

pub(in crate::host::projects) fn list(call: &ListSnapshots) -> Result<Listing> {
    let open = if call.is_for_writing { Restic::for_writing } else { Restic::new };
    open(&call.repository, &call.project)?.list()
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

    restic.read(&call.snapshot, |input| {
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
