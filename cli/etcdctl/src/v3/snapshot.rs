//! Implements `snapshot save|status|restore` and etcdutl's `hashkv`. Only the `store` binary knows the format
//! of a snapshot, so all commands but `save` run it.

use std::{
    ffi::{OsStr, OsString},
    io::Write,
    path::Path,
};

use cli_common::{backup::backup_file, store_binary};
use serde::de::DeserializeOwned;

use super::{
    V3Session,
    error::V3CommandError,
    options::ClientOptions,
    print::{self, FileHash, PrintResponse, SnapshotStatus},
};

impl V3Session<'_> {
    pub(super) async fn save_snapshot(&mut self, file: &Path) -> Result<(), V3CommandError> {
        let saved = backup_file::save(file, &self.client, self.client.v2()).await;
        let saved = saved.map_err(|error| V3CommandError::Save(format!("{error:#}")))?;
        writeln!(self.out, "Snapshot saved at {}", file.display())?;
        if !saved.server_version.is_empty() {
            writeln!(self.out, "Server version {}", saved.server_version)?;
        }
        Ok(())
    }
}

pub(super) fn status(
    file: &OsStr,
    options: &ClientOptions,
    out: &mut dyn Write,
) -> Result<(), V3CommandError> {
    print_report::<SnapshotStatus>(&["--output=json"], file, options, out)
}

pub(super) fn hash(
    file: &OsStr,
    revision: i64,
    options: &ClientOptions,
    out: &mut dyn Write,
) -> Result<(), V3CommandError> {
    print_report::<FileHash>(&["--output=hashkv", &format!("--rev={revision}")], file, options, out)
}

/// Replaces this process with `store restore`.
pub(super) fn restore(words: &[OsString]) -> Result<(), V3CommandError> {
    let store_args: Vec<OsString> = ["restore".into()].into_iter().chain(words.iter().cloned()).collect();
    match store_binary::exec_store(&store_args).map_err(|error| failure(&error))? {}
}

/// Runs `store status` with `flags`, and prints its JSON output in the selected format.
fn print_report<R: DeserializeOwned + PrintResponse>(
    flags: &[&str],
    file: &OsStr,
    options: &ClientOptions,
    out: &mut dyn Write,
) -> Result<(), V3CommandError> {
    let style = options.style(&|name| std::env::var(name).ok())?;
    let mut store_args: Vec<OsString> = vec!["status".into()];
    store_args.extend(flags.iter().map(OsString::from));
    store_args.extend(["--".into(), file.to_owned()]);

    let output = store_binary::store_stdout(&store_args).map_err(|error| failure(&error))?;
    let report: R = serde_json::from_slice(&output.ok_or(V3CommandError::Reported)?).map_err(|error| {
        V3CommandError::Snapshot(format!(
            "cannot parse the output of the `store` binary: {error}; install `store` and `cli` from the \
             same release"
        ))
    })?;
    print::print(out, &report, style)
}

fn failure(error: &anyhow::Error) -> V3CommandError {
    V3CommandError::Snapshot(format!("{error:#}"))
}
