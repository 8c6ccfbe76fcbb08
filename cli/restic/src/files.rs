//! Saves and restores the files of live copies. restic reads them itself, so that it can skip those that have
//! not changed. The snapshot's archive has only the manifest.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Stdio,
    thread,
};

use anyhow::{Context as _, Result, bail, ensure};
use cli_common::output::{print_stderr, with_causes};
use cli_protocol::projects::backups::Description;

use crate::{Restic, Tree, process::Process, view};

/// The contents of a snapshot.
pub struct Files<'a> {
    pub archive: &'a [u8],
    pub trees: &'a [Tree],
    /// The patterns of the names that are no part of the data.
    pub excluded: &'a [String],
    /// The snapshot whose files need not be read again, unless their times, sizes or inodes have changed.
    pub parent: Option<&'a str>,
}

impl Restic<'_> {
    /// Saves a snapshot. Returns `false`, and does nothing, if this host cannot keep restic inside the data.
    pub fn save_files(
        &self,
        description: &Description,
        time_s: i64,
        files: &Files<'_>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<bool> {
        self.when_unlocked(is_cancelled, || {
            let Some(mut process) = self.start_in_view(description, time_s, files)? else { return Ok(false) };
            let _guard = process.guard(Stdio::null())?;

            let ended = process.wait_unless(self.stall_timeout, is_cancelled)?;
            if !ended.has_file_errors() {
                self.require_success(&ended)?;
            } else if let Some(why) = ended.unread_file() {
                let why = self.shown(why);
                let deleted = self.forget_one(description, time_s);
                deleted.with_context(|| format!("{why}, and the incomplete snapshot remains"))?;
                bail!(why);
            }
            Ok(true)
        })
    }

    fn start_in_view(
        &self,
        description: &Description,
        time_s: i64,
        files: &Files<'_>,
    ) -> Result<Option<Process>> {
        let name = self.file_name();
        let mut command = self.backup_command(description, time_s)?;
        command.args(files.parent.map(|id| format!("--parent={id}")));
        command.args(files.excluded.iter().map(|pattern| format!("--exclude={pattern}")));
        command.args(["--", &name]).args(files.trees.iter().map(|tree| &tree.prefix)).current_dir(view::ROOT);

        let start = || {
            if let Err(error) = view::enter(files.trees) {
                print_stderr(format_args!("Note: all live files are read again: {}.", with_causes(&error)));
                return Ok(None);
            }
            fs::write(Path::new(view::ROOT).join(&name), files.archive)?;
            Process::spawn(&mut command).map(Some)
        };
        thread::scope(|scope| scope.spawn(start).join()).ok().context("cannot run restic")?
    }

    fn forget_one(&self, description: &Description, time_s: i64) -> Result<()> {
        let snapshots = self.list()?.complete()?;
        let snapshot = description.find(time_s, &snapshots).context("the repository does not list it")?;
        self.when_unlocked(&|| false, || self.delete(&["forget", "--quiet", &snapshot.id]))
    }

    /// Restores one tree of a snapshot somewhere in the new directory `scratch`, whose path must have no
    /// symbolic links. Returns the tree's root.
    pub fn restore_files(
        &self,
        id: &str,
        prefix: &str,
        scratch: &Path,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<PathBuf> {
        let target = scratch.join("files");
        let mut command = self.command(&self.program);
        command.args(["restore", "--quiet", "--no-lock", &format!("--include=/{}", literal_pattern(prefix))]);
        // This host's cache could hide damage. Without any, each directory would take its own request.
        command.arg("--cache-dir").arg(scratch.join("cache")).arg("--target").arg(&target);
        // restic 0.14 cannot leave holes.
        if String::from_utf8_lossy(&self.run_briefly(&["restore", "--help"])?.output).contains("--sparse") {
            command.arg("--sparse");
        }

        let ended =
            Process::spawn(command.args(["--", id]))?.wait_unless(self.stall_timeout, is_cancelled)?;
        if let Some(why) = ended.warning().filter(|why| why.contains("error")) {
            bail!(self.shown(&why));
        }
        self.require_success(&ended)?;

        let root = target.join(prefix);
        let is_data = root.canonicalize().is_ok_and(|real| real == root) && (root.is_dir() || root.is_file());
        ensure!(root.starts_with(&target) && is_data, "the snapshot lacks {prefix}");
        Ok(root)
    }
}

/// Returns the pattern that matches only this path.
fn literal_pattern(path: &str) -> String {
    path.replace('\\', r"\\").replace('*', r"\*").replace('?', r"\?").replace('[', r"\[")
}
