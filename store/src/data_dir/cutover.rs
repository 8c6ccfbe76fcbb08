//! Converts the data directories of a stopped cluster from etcd's format to the store's, or back, for
//! `cli cluster adopt`. Each conversion returns the new cluster's ID, which depends on the data. Equal IDs
//! therefore prove that the members start alike.

use std::fs::File;
use std::io::BufWriter;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use weft_common::cutover::{Converted, LogPosition};

use super::mark::Marker;
use super::offline::{self, OfflineData};
use super::restore::{self, create_member_dir, enter_as_owner, with_members};
use super::source::{self, RestoreSource};
use crate::config::Config;
use crate::data_dir;
use crate::etcd_files::etcd_dir::write::{self, NewMember};
use crate::etcd_files::etcd_dir::{self, RestoredMember};
use crate::state_machine::Machine;
use crate::storage::backup;

fn read_store(dir: &Path) -> Result<Machine> {
    let OfflineData { machine, lost_log } = offline::read(dir, None)?;
    ensure!(lost_log.is_none(), "{} has lost its raft log", dir.display());
    Ok(machine)
}

/// Returns the end of the log in the directory of a stopped member, of etcd or of the store.
///
/// # Errors
/// Fails if the directory cannot be read.
pub fn position(dir: &Path) -> Result<LogPosition> {
    if offline::has_store_data(dir) {
        let Machine { membership, applied, .. } = &read_store(dir)?;
        let (cluster, voters) = (membership.cluster_id, membership.ids().len());
        return Ok(LogPosition { cluster, term: applied.term, index: applied.index, committed: 0, voters });
    }

    let log = restore::etcd_log(dir)?;
    let (cluster, committed, voters) = (log.cluster, log.committed, log.voter_count());
    Ok(LogPosition { cluster, term: log.last.term, index: log.last.index, committed, voters })
}

/// Returns whether a stopped member has logged nothing since its conversion. No write can then have been
/// acknowledged with its help.
///
/// # Errors
/// Fails if the directory cannot be read.
pub fn is_unused(dir: &Path) -> Result<bool> {
    // This needs no temporary files, so it also works on a full disk.
    if Marker::restored(&etcd_dir::member_dir(dir)).is_set() {
        return Ok(true);
    }
    // The log of a new cluster begins in term 1, and its first leader has a later term.
    Ok(position(dir)?.term == 1)
}

/// Saves everything in a member's directory, including its whole log, as the backup `file`.
///
/// # Errors
/// Fails if the directory cannot be read, or the file cannot be written.
pub fn export(dir: &Path, file: &Path) -> Result<()> {
    let save = |machine: &Machine| {
        let written = backup::write(&machine.freeze_whole(), |_, _| {}, BufWriter::new(File::create(file)?));
        written.with_context(|| file.display().to_string())
    };
    if offline::has_store_data(dir) {
        return save(&read_store(dir)?);
    }

    let scratch = tempfile::tempdir().context("cannot create a temporary directory")?;
    save(&RestoreSource::open(dir, true)?.into_machine(scratch.path())?)
}

/// Creates a member of the store from a backup, or from etcd's directory and the `tail` of the newest log.
///
/// # Errors
/// Fails like [`restore::restore`].
pub fn to_store(config: &Config, from: &Path, tail: &[u8]) -> Result<Converted> {
    let open = || {
        if from.is_dir() { RestoreSource::open_etcd_dir(from, tail) } else { RestoreSource::open(from, true) }
    };
    Ok(Converted { cluster: restore::restore_from(config, from, open, 0)?, bytes: 0, has_v2: false })
}

/// Creates a member of etcd from a backup of the store, in the existing directory `config.data_dir`.
///
/// # Errors
/// Fails if the backup is damaged, or the directory cannot be written.
pub fn to_etcd(config: &Config, file: &Path) -> Result<Converted> {
    let database = source::open(file, true).with_context(|| file.display().to_string())?;
    let tree =
        backup::read(&database, &mut |_, _| Ok(()))?.tree.context("it is not a backup of the store")?;
    let (identity, machine) = data_dir::bootstrap(config)?;
    let tree = with_members(&tree, &machine)?;

    // The backup's checksum follows its database.
    let mut checksum = [0; 8];
    File::open(file)?.read_exact_at(&mut checksum, database.size())?;
    let cluster = identity.cluster_id ^ u64::from_be_bytes(checksum);

    let mut has_v2 = false;
    let Ok(()) = tree.freeze().for_each(&mut |path, _| {
        has_v2 |= path.starts_with("/1/") || path.starts_with("/2/");
        Ok::<(), std::convert::Infallible>(())
    });

    let members = machine.membership.members().map(|member| RestoredMember {
        id: member.id,
        name: member.name.clone(),
        peer_urls: member.peer_urls.clone(),
    });
    let members: Vec<RestoredMember> = members.collect();
    let member = NewMember { cluster, id: identity.member_id, members: &members };

    let dir = enter_as_owner(&config.data_dir).with_context(|| config.data_dir.display().to_string())?;
    create_member_dir(config, &dir, |member_dir| write::fill(member_dir, &member, &database, &tree))?;
    Ok(Converted { cluster, bytes: database.size(), has_v2 })
}
