//! `cli host unpack`: installs this host from a file created by `cli cluster pack`. It runs the preflight
//! checks, and then executes the agent requests that are stored in the file.

use std::{io::SeekFrom, path::Path};

use anyhow::{Context as _, Result};
use cli_common::{exit::Exit, hosts, replace::write_durably};
use cli_protocol::cluster::{files, packed::Planner};
use tokio::{
    fs,
    io::{AsyncBufReadExt as _, AsyncSeekExt as _, BufReader},
};

use super::{handle_request, inspect::facts, port_probe::Listeners, store::Backup};

/// Reads `file` from `offset`, where a line describes the host and the requests follow. Changes nothing if a
/// preflight check fails.
pub(super) async fn unpack(file: &Path, offset: u64, planner: &dyn Planner) -> Result<Exit> {
    let mut file = fs::File::open(file).await.with_context(|| file.display().to_string())?;
    file.seek(SeekFrom::Start(offset)).await?;
    let mut input = BufReader::new(file);
    let mut line = String::new();
    input.read_line(&mut line).await?;
    let host = hosts::parse(&line).ok().and_then(|mut hosts| hosts.pop()).context("the file is damaged")?;

    if !planner.check(&host, facts().await?) {
        return Ok(Exit::Unchanged);
    }
    let mut listeners = Listeners::default();
    loop {
        line.clear();
        if input.read_line(&mut line).await? == 0 {
            return Ok(Exit::Success);
        }
        let request = cli_protocol::decode(&line).context("the file is damaged")?;
        handle_request(request, &mut input, &mut listeners, &mut Backup::default(), planner).await?;
    }
}

/// Adds the CRL to the store's settings, if the host has one. Certificates that an earlier release revoked
/// are listed only there.
pub(super) fn keep_revocations() -> Result<()> {
    if !Path::new(files::CRL).exists() {
        return Ok(());
    }
    let settings =
        files::with_variables(&std::fs::read_to_string(files::STORE_ENV)?, "", &files::crl_settings());
    write_durably(Path::new(files::STORE_ENV), 0o640, settings.as_bytes()).context(files::STORE_ENV)
}
