//! The etcdctl 3 commands: `cli kv|lease|lock|elect|alarm|defrag|endpoint|user|role|auth|check|compact`, and
//! the v3 commands of a symlink named `etcdctl`. Names, flags, output and exit codes match etcdctl 3.7.
//! This file parses the command line, connects and dispatches.
//!
//! | module | purpose |
//! |---|---|
//! | [`args`], [`member_args`], [`user_args`], [`range_args`], [`options`], [`unsupported`] | the command line |
//! | [`requests`], [`txn`], [`quoted`] | convert arguments to requests, without contacting the store |
//! | [`mod@print`] | the output formats |
//! | [`kv`], [`watch`], [`watch_interactive`], [`lease`], [`lock`], [`members`], [`users`], [`cluster`], [`snapshot`], [`mirror`], [`check`] | execute the commands |
//! | [`replace`] | plans the replacement of a failed member |
//! | [`queue`] | etcd's recipe for locks and elections |

mod args;
mod check;
mod cluster;
mod error;
#[cfg(test)]
mod flags_tests;
mod kv;
mod lease;
mod lock;
mod member_args;
mod members;
mod mirror;
mod options;
mod print;
mod queue;
mod quoted;
mod range_args;
mod replace;
mod requests;
mod snapshot;
mod txn;
mod unsupported;
mod user_args;
mod users;
mod watch;
mod watch_interactive;

use std::{
    ffi::OsString,
    io::{self, BufWriter, Write},
    process::ExitCode,
};

use clap::{
    Args as _, CommandFactory as _,
    error::{ContextKind, ContextValue, ErrorKind},
};
use cli_common::{
    command_line::parse,
    complete,
    connect::{self, StoreArgs, own_cluster},
    exit::Exit,
    output::print_stderr,
    runtime,
};
use store_client::{ClientError, v3::Client};

use args::{CheckCommand, EtcdctlCommand, EtcdutlCommand, KvCommand, SnapshotCommand};
pub use args::{CliCommand, Etcdctl, Etcdutl};
use error::V3CommandError;
pub(crate) use member_args::MemberCommand;
use options::{ClientOptions, ClientSettings};
use print::PrintResponse;
pub(crate) use print::cluster::format_size;
pub use txn::TxnLine;
use unsupported::etcdutl_alternative;
pub(crate) use users::ask_password;

/// The release of etcdctl and etcdutl whose behaviour these commands have, and its API version.
const ETCD_VERSION: &str = "3.7.5";
const API_VERSION: &str = "3.7";

/// Runs etcdctl's own command line: the program's name, then options and a command in any order.
pub fn etcdctl(argv: &[OsString]) -> ExitCode {
    match parse::<Etcdctl>(argv) {
        Ok(line) => run(line.command, &line.options),
        Err(error) => usage(&error),
    }
}

/// Runs an etcdutl command line.
pub fn etcdutl(argv: &[OsString]) -> ExitCode {
    let Etcdutl { command, options } = match parse(argv) {
        Ok(line) => line,
        Err(error) => return usage(&error),
    };
    match command {
        EtcdutlCommand::Snapshot(command) => run(EtcdctlCommand::Snapshot(command), &options),
        EtcdutlCommand::Hashkv { file, rev } => with_output(|out| snapshot::hash(&file, rev, &options, out)),
        EtcdutlCommand::Completion { shell } => {
            with_output(|out| Ok(complete::print(shell, "etcdutl", &Etcdutl::command(), out)?))
        }
        EtcdutlCommand::Version => with_output(|out| print_version("etcdutl", out)),
        EtcdutlCommand::Other(argv) => {
            let name = argv.first().map_or_default(|name| name.to_string_lossy());
            print_stderr(format_args!(
                "Error: etcdutl {name} is not supported: {}",
                etcdutl_alternative(&name)
            ));
            ExitCode::FAILURE
        }
    }
}

pub fn run_cli(command: CliCommand) -> ExitCode {
    let (command, options) = command.into_parts();
    run(command, &options)
}

/// Runs a `member` command through the v3 API, given the v2-style connection options of `cli member`.
pub fn run_member(command: MemberCommand, store: &StoreArgs) -> ExitCode {
    run(EtcdctlCommand::Member(command), &store.into())
}

/// Returns whether the arguments contain `-w` or `--write-out`, which marks a `member` command as etcdctl 3
/// syntax.
pub fn has_write_out_flag(args: &[OsString]) -> bool {
    let mut args = args.iter().filter_map(|arg| arg.to_str());
    args.any(|arg| arg.starts_with("-w") || arg.starts_with("--write-out"))
}

/// Returns whether the arguments parse as an etcdctl 3 command line.
pub fn parses_as_etcdctl(argv: &[OsString]) -> bool {
    parse::<Etcdctl>(argv).is_ok()
}

/// Returns the exit code for a usage error. etcdctl uses a dedicated code for extra or missing positional
/// arguments, and the general failure code for everything else.
pub fn usage_exit(error: &clap::Error) -> ExitCode {
    let is_positional =
        |value: &ContextValue| matches!(value, ContextValue::String(word) if !word.starts_with('-'));
    match error.kind() {
        _ if !error.use_stderr() => Exit::Success.into(),
        ErrorKind::UnknownArgument if error.get(ContextKind::InvalidArg).is_some_and(is_positional) => {
            ExitCode::from(error::BAD_ARGUMENTS)
        }
        ErrorKind::MissingRequiredArgument => ExitCode::from(error::BAD_ARGUMENTS),
        _ => Exit::Failure.into(),
    }
}

/// Prints the help text or the usage error, and returns the exit code.
fn usage(error: &clap::Error) -> ExitCode {
    let _ = error.print();
    usage_exit(error)
}

/// Returns the first line of a usage error, for a command line that was read from standard input.
fn usage_summary(error: &clap::Error) -> String {
    error.to_string().lines().next().unwrap_or_default().trim_start_matches("error: ").to_owned()
}

fn run(command: EtcdctlCommand, options: &ClientOptions) -> ExitCode {
    with_output(|out| runtime::with_runtime(options.is_debug(), execute(command, options, out))?)
}

/// Runs a command to completion, prints any error to standard error, and returns the exit code.
fn with_output(command: impl FnOnce(&mut (dyn Write + Send)) -> Result<(), V3CommandError>) -> ExitCode {
    let mut out = cli_common::output::key_output(BufWriter::new(io::stdout()));
    let result = command(&mut *out);
    match result.and_then(|()| Ok(out.flush()?)) {
        Ok(()) => Exit::Success.into(),
        Err(V3CommandError::Io(error)) if error.kind() == io::ErrorKind::BrokenPipe => Exit::Success.into(),
        Err(error) => {
            let _ = out.flush();
            if !matches!(error, V3CommandError::Reported) {
                print_stderr(format_args!("{}", error_message(&error)));
            }
            ExitCode::from(error.code())
        }
    }
}

/// Formats an error with the advice that applies to it.
pub(crate) fn error_message(error: &V3CommandError) -> String {
    let text = error.to_string();
    format!("Error: {text}{}{}", connect::fix_hint(&text), crate::timeouts::hint(&text))
}

/// Reports that the store is unreachable, once per outage.
#[derive(Debug, Default)]
struct OutageNotice {
    is_reported: bool,
}

impl OutageNotice {
    fn report(&mut self, error: &ClientError) {
        if !std::mem::replace(&mut self.is_reported, true) {
            print_stderr(format_args!("{error}; trying again"));
        }
    }

    fn clear(&mut self) {
        self.is_reported = false;
    }
}

async fn execute(
    command: EtcdctlCommand,
    options: &ClientOptions,
    out: &mut (dyn Write + Send),
) -> Result<(), V3CommandError> {
    // These commands need no store.
    match &command {
        EtcdctlCommand::Refused(command) => {
            let (name, instead) = command.alternative();
            return Err(V3CommandError::Unsupported(format!("{name} is not supported: {instead}")));
        }
        EtcdctlCommand::Version => return print_version("etcdctl", out),
        EtcdctlCommand::Options => return print_options(out),
        EtcdctlCommand::Completion { shell } => {
            return Ok(complete::print(*shell, "etcdctl", &Etcdctl::command(), out)?);
        }
        EtcdctlCommand::Snapshot(SnapshotCommand::Restore { words }) => return snapshot::restore(words),
        EtcdctlCommand::Snapshot(SnapshotCommand::Status { file }) => {
            return snapshot::status(file, options, out);
        }
        _ => {}
    }

    let has_files = options.cacert.is_some() && options.cert.is_some();
    let env = own_cluster::environment(&options.endpoints, has_files)
        .map_err(|error| V3CommandError::Arguments(format!("{error:#}")))?;
    let mut options = options.clone();
    if options.lacks_password(&env) {
        options.password = connect::ask_password(connect::PASSWORD_PROMPT)?;
    }
    let settings = options.settings(&env)?;
    let client = settings.connect(settings.client.clone()).map_err(|error| options::flag_at_fault(&error))?;
    let client = match command {
        // These commands choose their members themselves.
        EtcdctlCommand::Endpoint(_)
        | EtcdctlCommand::Defrag(_)
        | EtcdctlCommand::MoveLeader(_)
        | EtcdctlCommand::Snapshot(_) => client,
        _ => connect::failover::prefer_responsive(&client).await,
    };
    let mut session = V3Session { client, settings, out };
    match command {
        EtcdctlCommand::Kv(KvCommand::Get(args)) => session.get(args).await,
        EtcdctlCommand::Kv(KvCommand::Put(args)) => session.put(args).await,
        EtcdctlCommand::Kv(KvCommand::Del(args)) => session.del(args).await,
        EtcdctlCommand::Kv(KvCommand::Txn(args)) => session.txn(&args).await,
        EtcdctlCommand::Kv(KvCommand::Compact(args)) => session.compact(&args).await,
        EtcdctlCommand::Kv(KvCommand::Watch(args)) => session.watch(args).await,
        EtcdctlCommand::Lease(command) => session.lease(command).await,
        EtcdctlCommand::Lock(args) => session.lock(args).await,
        EtcdctlCommand::Elect(args) => session.elect(args).await,
        EtcdctlCommand::Alarm(command) => session.alarm(command).await,
        EtcdctlCommand::Defrag(args) => session.defragment(args).await,
        EtcdctlCommand::Endpoint(args) => session.endpoint(args).await,
        EtcdctlCommand::Check(CheckCommand::Perf(args)) => session.check_performance(args).await,
        EtcdctlCommand::Check(CheckCommand::Datascale(args)) => session.check_memory(args).await,
        EtcdctlCommand::MakeMirror(args) => session.make_mirror(&args).await,
        EtcdctlCommand::Member(command) => session.member(command).await,
        EtcdctlCommand::User(command) => session.user(command).await,
        EtcdctlCommand::Role(command) => session.role(command).await,
        EtcdctlCommand::Auth(command) => session.auth(command).await,
        EtcdctlCommand::MoveLeader(args) => session.move_leader(&args).await,
        EtcdctlCommand::Snapshot(SnapshotCommand::Save { file }) => session.save_snapshot(&file).await,
        EtcdctlCommand::Snapshot(_)
        | EtcdctlCommand::Completion { .. }
        | EtcdctlCommand::Options
        | EtcdctlCommand::Refused(_)
        | EtcdctlCommand::Version => Ok(()),
    }
}

/// Prints the version. Scripts choose their flags by the first two lines, so those name etcd's release.
fn print_version(program: &str, out: &mut dyn Write) -> Result<(), V3CommandError> {
    writeln!(out, "{program} version: {ETCD_VERSION}\nAPI version: {API_VERSION}")?;
    Ok(writeln!(out, "Weft release: {}", env!("CARGO_PKG_VERSION"))?)
}

fn print_options(out: &mut dyn Write) -> Result<(), V3CommandError> {
    let command = clap::Command::new("etcdctl").disable_help_flag(true).max_term_width(100);
    let mut command = ClientOptions::augment_args(command).help_template("{options}");
    Ok(write!(out, "The following options can be passed to any command:\n\n{}", command.render_help())?)
}

/// The state of one command. Each command is a method, defined in its group's module.
struct V3Session<'a> {
    client: Client,
    settings: ClientSettings,
    out: &'a mut (dyn Write + Send),
}

impl V3Session<'_> {
    /// Prints a response and flushes it, so that streaming commands show each response immediately.
    fn print(&mut self, response: &(impl PrintResponse + ?Sized)) -> Result<(), V3CommandError> {
        print::print(self.out, response, self.settings.style)?;
        Ok(self.out.flush()?)
    }
}
