//! Keeps an archive on the host, so that a deployment need not wait for its upload. `TIME.tar` is the
//! archive, and `TIME.json` describes its snapshot.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{ErrorKind, Write},
    path::Path,
};

use anyhow::{Context as _, Result};
use cli_common::replace::write_durably;
use cli_protocol::projects::backups::Description;
use nix::fcntl::{Flock, FlockArg};
use weft_common::file::remove_if_exists;

use crate::{Restic, process::Process};

/// The archive that is being written. The project's lock excludes a second one.
const INCOMPLETE: &str = "incomplete";

/// Adds the archive that `write` produces to the `directory`, which only root can reach.
pub fn keep(
    directory: &Path,
    description: &Description,
    time_s: i64,
    write: impl FnOnce(&mut dyn Write) -> Result<()>,
) -> Result<()> {
    fs::create_dir_all(directory).with_context(|| directory.display().to_string())?;
    let incomplete = directory.join(INCOMPLETE);
    let kept = File::create(&incomplete).map_err(anyhow::Error::from).and_then(|mut file| {
        write(&mut file)?;
        file.sync_all()?;

        write_durably(&directory.join(format!("{time_s}.json")), 0o600, &serde_json::to_vec(description)?)?;
        fs::rename(&incomplete, directory.join(format!("{time_s}.tar")))?;
        Ok(File::open(directory)?.sync_all()?)
    });
    kept.inspect_err(|_| discard_incomplete(directory))
}

/// Deletes the beginning of an archive. A failure only wastes disk space until the next attempt.
pub fn discard_incomplete(directory: &Path) {
    let _ = remove_if_exists(&directory.join(INCOMPLETE));
}

impl Restic<'_> {
    /// Turns the archives in the `directory` into snapshots with their own times, and deletes them.
    pub fn upload_kept(&self, directory: &Path) -> Result<()> {
        let opened = match File::open(directory) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            opened => opened.with_context(|| directory.display().to_string())?,
        };
        // A deployment and a scheduled backup may both get here.
        let _turn = Flock::lock(opened, FlockArg::LockExclusive).map_err(|(_, why)| why)?;

        let time_of = |entry: fs::DirEntry| entry.file_name().to_str()?.strip_suffix(".tar")?.parse().ok();
        let times: BTreeSet<i64> = fs::read_dir(directory)?.flatten().filter_map(time_of).collect();
        for time_s in times {
            let archive = directory.join(format!("{time_s}.tar"));
            self.upload_one(&archive, time_s)
                .with_context(|| format!("cannot upload {}", archive.display()))?;
        }
        Ok(())
    }

    fn upload_one(&self, archive: &Path, time_s: i64) -> Result<()> {
        let described = archive.with_extension("json");
        let description: Description = serde_json::from_slice(&fs::read(&described)?)?;
        self.when_unlocked(&|| false, || {
            let mut command = self.archive_command(&description, time_s)?;
            self.wait(&mut Process::spawn(command.stdin(File::open(archive)?))?)
        })?;

        fs::remove_file(archive)?;
        Ok(fs::remove_file(described)?)
    }
}
