//! `cli pki json`: writes the certificate, key and request in gencert's JSON into files, as `cfssljson` does.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, bail};
use pki::api::Envelope;
use pki::disk::{self, Access, DiskError, File};

use super::{print, read_input, usage};

/// Flags of `cfssljson`, with one dash or two.
#[derive(Debug, clap::Args)]
#[command(
    args_override_self = true,
    after_help = "\
Examples:
  cli pki gencert -initca ca-csr.json | cli pki json -bare ca -
  cli pki json server response.json

Writes NAME.pem, NAME-key.pem and NAME.csr, if the JSON contains them. Existing files are overwritten only \
with --force, or if cli is invoked through a symlink named cfssljson."
)]
#[expect(clippy::struct_excessive_bools, reason = "one for each of the command's switches")]
pub(crate) struct JsonArgs {
    /// The input is bare gencert output, not an API response. Optional, since the format is detected
    #[arg(long)]
    bare: bool,
    /// File with the JSON, or - for standard input
    #[arg(short, value_name = "FILE", conflicts_with = "input")]
    file: Option<PathBuf>,
    /// Print the PEM instead of writing files
    #[arg(long)]
    stdout: bool,
    /// Overwrite existing files
    #[arg(long)]
    force: bool,
    #[arg(long, hide = true)]
    version: bool,
    /// Base name of the output files, optionally with a directory
    #[arg(value_name = "NAME", default_value = "cert")]
    name: PathBuf,
    /// File with the JSON, or - for standard input
    #[arg(value_name = "FILE", default_value = "-")]
    input: PathBuf,
}

pub(super) fn run(args: &JsonArgs) -> anyhow::Result<ExitCode> {
    if args.version {
        return super::certinfo::version();
    }
    if args.name.file_name().is_none() {
        return Ok(usage("NAME: specify a name for the files, for example ca for ca.pem and ca-key.pem"));
    }
    let (file, json) = read_input(args.file.as_ref().unwrap_or(&args.input))?;
    let envelope = Envelope::parse(&file, &json)?;
    if args.bare && is_api_response(&json) {
        // cfssljson would silently write nothing in this case.
        super::print_stderr(format_args!("note: {file} is an API response; -bare is not needed"));
    }
    if args.stdout {
        // Keep cfssljson's order, because some programs read only the first PEM block.
        let parts = [&envelope.cert, &envelope.key, &envelope.csr].into_iter().flatten();
        let text: String = parts.flat_map(|pem| [pem.as_str(), "\n"]).collect();
        print(&text).context("standard output")?;
    } else {
        write(&envelope_files(&envelope, &args.name), args.force)?;
    }
    Ok(ExitCode::SUCCESS)
}

fn is_api_response(json: &[u8]) -> bool {
    serde_json::from_slice::<serde_json::Value>(json).is_ok_and(|v| v.get("success").is_some())
}

/// Returns the files for the parts that are present in cfssl's JSON output: `NAME-key.pem`, `NAME.pem` and
/// `NAME.csr`.
pub(super) fn envelope_files(envelope: &Envelope, name: &Path) -> Vec<File> {
    let with_suffix = |suffix: &str| {
        // `with_extension` would truncate a name that contains dots, such as `etcd.example.org`.
        let mut path = name.as_os_str().to_owned();
        path.push(suffix);
        PathBuf::from(path)
    };
    [
        (&envelope.key, "-key.pem", Access::Secret),
        (&envelope.cert, ".pem", Access::Public),
        (&envelope.csr, ".csr", Access::Public),
    ]
    .into_iter()
    .filter_map(|(contents, suffix, access)| {
        Some(File { path: with_suffix(suffix), contents: contents.clone()?, access })
    })
    .collect()
}

/// Writes the files, and suggests `--force` if any already exist. A public file that already has the same
/// contents, such as the request that was just signed, is skipped.
pub(super) fn write(files: &[File], force: bool) -> anyhow::Result<()> {
    let is_unchanged = |file: &&File| {
        file.access == Access::Public
            && disk::read(&file.path).is_ok_and(|existing| existing == file.contents.as_bytes())
    };
    let files: Vec<File> = files.iter().filter(|file| !is_unchanged(file)).cloned().collect();
    match disk::write_all(&files, force) {
        Err(error @ DiskError::Exists { .. }) => {
            bail!("{error}; nothing was written (to replace them, add --force)")
        }
        other => Ok(other?),
    }
}
