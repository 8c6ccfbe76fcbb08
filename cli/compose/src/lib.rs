//! `cli network compose`: generates the override file that connects a Docker Compose project to the overlay.
//!
//! | module | purpose | free of I/O |
//! |---|---|---|
//! | [`files`] | finds the project's files | |
//! | [`dotenv`] | reads and sets a variable in `.env` | yes |
//! | `program` | finds Compose | |
//! | `messages` | removes secrets from Compose's errors | yes |
//! | [`resolve`] | lets Compose resolve the project | |
//! | [`yaml`] | reads the files that need no Compose | yes |
//! | `syntax` | parses all YAML that Compose reads and prints, for `cli deploy` | yes |
//! | [`view`] | gives types to the settings that this command and `cli deploy` read | yes |
//! | `written` | reads the network settings into that view, in all their forms | yes |
//! | [`convert`] | computes the override file | yes |
//! | `deployed` | chooses the options for `cli deploy` | yes |
//! | [`dns`] | decides how a service's queries reach overlayd | yes |
//! | [`install`] | writes the override file, and adds it to `COMPOSE_FILE` | |

#![forbid(unsafe_code)]
#![allow(clippy::missing_errors_doc, reason = "an internal crate, whose errors describe themselves")]

mod convert;
mod deployed;
mod dns;
mod dotenv;
mod files;
mod install;
mod messages;
mod program;
mod resolve;
mod syntax;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests;
pub mod view;
mod written;
mod yaml;

use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Args;
use cli_common::output::print_stderr;

pub use self::{
    deployed::isolate, dotenv::get as literal_variable, files::Files, messages::without_secrets,
    program::Program, syntax::parse_documents,
};

/// The name of the file that `--write` creates.
const OUTPUT: &str = "compose.weft.yaml";
/// The first line of every generated file.
const HEADER: &str = "# From `cli network compose`: brings this project into Weft's overlay.";
/// The start of each comment that records an option of the command.
const OPTION_COMMENT: &str = "# Option: ";

#[derive(Debug, Args)]
pub struct ComposeArgs {
    /// The project's directory [default: the current directory]
    #[arg(conflicts_with = "file")]
    directory: Option<PathBuf>,
    #[arg(
        long,
        short,
        value_name = "FILE",
        help = "Read only this file; - for standard input. Repeatable [default: COMPOSE_FILE, or \
                compose.yaml and its override file]"
    )]
    file: Vec<PathBuf>,
    #[command(flatten)]
    options: Options,
}

// The options that affect the contents of the override file.
#[derive(Debug, Default, Args)]
#[expect(clippy::struct_excessive_bools, reason = "command-line flags")]
struct Options {
    /// Allow connections only between services that share a network. Internal and external networks then span
    /// hosts too
    #[arg(long)]
    isolate: bool,
    /// Leave this network as it is, local to each host. Repeatable
    #[arg(long, value_name = "NETWORK")]
    local: Vec<String>,
    /// Omit the links that --isolate and --write add for Docker's DNS server, because podman rejects them
    #[arg(long)]
    podman: bool,
    #[arg(
        long,
        help = "Write compose.weft.yaml instead of printing it, and add it to COMPOSE_FILE in the project's \
                .env"
    )]
    write: bool,
    /// Whether the file is for `cli deploy`, which has none of these options.
    #[arg(skip)]
    is_deployed: bool,
}

impl Options {
    /// Returns whether the output must omit the links and the DNS label, so that it also suits podman.
    fn is_plain(&self) -> bool {
        !self.isolate && !self.write
    }
}

/// Runs the command.
pub fn run(args: &ComposeArgs, out: &mut dyn Write) -> Result<()> {
    let files = if args.file.is_empty() {
        Files::discover(args.directory.as_deref().unwrap_or(Path::new(".")))?
    } else {
        Files::given(&args.file)?
    };

    let resolved = resolve::project(&files)?;
    let (text, notes) = convert::render(&resolved.project, &args.options)?;
    // A plain override file may be meant for hosts with a newer Compose than this machine has.
    if !args.options.is_plain()
        && let Some(compose) = &resolved.compose
    {
        compose.verify(&resolved.project, &text)?;
    }

    if args.options.write {
        install::write(&files, &text, out)?;
    } else {
        out.write_all(text.as_bytes())?;
    }
    for note in files.override_note(args.options.write).into_iter().chain(resolved.note).chain(notes) {
        print_stderr(format_args!("note: {note}"));
    }
    Ok(())
}
