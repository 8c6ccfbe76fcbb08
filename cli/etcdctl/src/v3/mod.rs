//! The etcdctl 3 commands: `cli kv|lease|lock|elect|alarm|defrag|endpoint|user|role|auth|check|compact`, and
//! the v3 commands of a symlink named `etcdctl`. Names and flags match etcdctl 3.6, and output and exit codes
//! match 3.4 and 3.5. This file parses the command line, connects and dispatches.
//!
//! | module | purpose |
//! |---|---|
//! | [`args`], [`member_args`], [`user_args`], [`range_args`], [`options`], [`unsupported`] | the command line |
//! | [`requests`], [`txn`], [`quoted`] | convert arguments to requests, without contacting the store |
//! | [`mod@print`] | the output formats |
//! | [`kv`], [`watch`], [`lease`], [`lock`], [`members`], [`users`], [`cluster`], [`check`] | execute the commands |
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
mod options;
mod print;
mod queue;
mod quoted;
mod range_args;
mod replace;
mod requests;
mod txn;
mod unsupported;
mod user_args;
mod users;
mod watch;

use std::{
    ffi::{OsStr, OsString},
    io::{self, BufWriter, Write},
    process::ExitCode,
};

use clap::error::{ContextKind, ContextValue, ErrorKind};
use cli_common::{
    backup::backup_file,
    command_line::parse,
    connect::{self, StoreArgs, own_cluster},
    exit::Exit,
    output::print_stderr,
    runtime, store_binary,
};
use store_client::{ClientError, v3::Client};

use args::{CheckCommand, EtcdctlCommand, EtcdutlCommand, KvCommand, SnapshotCommand};
pub use args::{CliCommand, Etcdctl, Etcdutl};
use error::V3CommandError;
pub(crate) use member_args::MemberCommand;
use options::{ClientOptions, ClientSettings};
pub(crate) use print::cluster::format_size;
use print::{PrintResponse, SnapshotStatus, Style};
pub use txn::TxnLine;
use unsupported::etcdutl_alternative;
pub(crate) use users::ask_password;

/// Runs etcdctl's own command line: the program's name, then options and a command in any order.
pub fn etcdctl(argv: &[OsString]) -> ExitCode {
    match parse::<Etcdctl>(argv) {
        Ok(line) => run(line.command, &line.options),
        Err(error) => usage(&error),
    }
}

/// Runs an etcdutl command line. Only its snapshot commands apply to Weft.
pub fn etcdutl(argv: &[OsString]) -> ExitCode {
    match parse::<Etcdutl>(argv) {
        Ok(Etcdutl { command: EtcdutlCommand::Snapshot(command), options }) => {
            run(EtcdctlCommand::Snapshot(command), &options)
        }
        Ok(Etcdutl { command: EtcdutlCommand::Version, options }) => run(EtcdctlCommand::Version, &options),
        Ok(Etcdutl { command: EtcdutlCommand::Other(argv), .. }) => {
            let name = argv.first().map_or_default(|name| name.to_string_lossy());
            print_stderr(format_args!(
                "Error: etcdutl {name} is not supported: {}",
                etcdutl_alternative(&name)
            ));
            ExitCode::FAILURE
        }
        Err(error) => usage(&error),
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

/// Returns the exit code for a usage error. etcdctl uses a dedicated code for extra positional arguments, and
/// the general failure code for everything else.
pub fn usage_exit(error: &clap::Error) -> ExitCode {
    let is_positional =
        |value: &ContextValue| matches!(value, ContextValue::String(word) if !word.starts_with('-'));
    match error.kind() {
        _ if !error.use_stderr() => Exit::Success.into(),
        ErrorKind::UnknownArgument if error.get(ContextKind::InvalidArg).is_some_and(is_positional) => {
            ExitCode::from(error::BAD_ARGUMENTS)
        }
        _ => Exit::Failure.into(),
    }
}

/// Prints the help text or the usage error, and returns the exit code.
fn usage(error: &clap::Error) -> ExitCode {
    let _ = error.print();
    usage_exit(error)
}

/// Runs a command to completion, prints any error to standard error, and returns the exit code.
fn run(command: EtcdctlCommand, options: &ClientOptions) -> ExitCode {
    let mut out = cli_common::output::key_output(BufWriter::new(io::stdout()));
    let result = runtime::with_runtime(options.is_debug(), execute(command, options, &mut *out));
    let result = result.unwrap_or_else(|error| Err(error.into()));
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
    let unsupported =
        |(name, instead)| Err(V3CommandError::Unsupported(format!("{name} is not supported: {instead}")));
    match &command {
        EtcdctlCommand::Refused(command) => return unsupported(command.alternative()),
        EtcdctlCommand::Check(CheckCommand::Datascale(_)) => return unsupported(unsupported::DATASCALE),
        EtcdctlCommand::Version => {
            let version = env!("CARGO_PKG_VERSION");
            return Ok(writeln!(out, "etcdctl version: {version} (Weft's cli)\nAPI version: 3.5")?);
        }
        EtcdctlCommand::Snapshot(SnapshotCommand::Restore { words }) => {
            return exec_store_command("restore", words);
        }
        _ => {}
    }
    let is_offline = matches!(&command, EtcdctlCommand::Snapshot(SnapshotCommand::Status { .. }));
    let has_files = options.cacert.is_some() && options.cert.is_some();
    let env = own_cluster::environment(&options.endpoints, has_files || is_offline)
        .map_err(|error| V3CommandError::Arguments(format!("{error:#}")))?;
    let mut options = options.clone();
    if !is_offline && options.lacks_password(&env) {
        options.password = connect::ask_password(connect::PASSWORD_PROMPT)?;
    }
    let settings = options.settings(&env)?;
    if let EtcdctlCommand::Snapshot(SnapshotCommand::Status { file }) = &command {
        return snapshot_status(file, settings.style, out);
    }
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
        EtcdctlCommand::Member(command) => session.member(command).await,
        EtcdctlCommand::User(command) => session.user(command).await,
        EtcdctlCommand::Role(command) => session.role(command).await,
        EtcdctlCommand::Auth(command) => session.auth(command).await,
        EtcdctlCommand::MoveLeader(args) => session.move_leader(&args).await,
        EtcdctlCommand::Snapshot(SnapshotCommand::Save { file }) => {
            let saved = backup_file::save(&file, &session.client, session.client.v2()).await;
            saved.map_err(|error| V3CommandError::Snapshot(format!("{error:#}")))?;
            Ok(writeln!(session.out, "Snapshot saved at {}", file.display())?)
        }
        EtcdctlCommand::Snapshot(_)
        | EtcdctlCommand::Check(CheckCommand::Datascale(_))
        | EtcdctlCommand::Refused(_)
        | EtcdctlCommand::Version => Ok(()),
    }
}

/// Prints a snapshot's status, which it obtains by running the `store` binary on the file.
fn snapshot_status(file: &OsStr, style: Style, out: &mut dyn Write) -> Result<(), V3CommandError> {
    let store_args: [OsString; 3] = ["status".into(), file.to_owned(), "--output=json".into()];
    let output = store_binary::store_stdout(&store_args)
        .map_err(|error| V3CommandError::Snapshot(format!("{error:#}")))?;
    let status: SnapshotStatus =
        serde_json::from_slice(&output.ok_or(V3CommandError::Reported)?).map_err(|error| {
            V3CommandError::Snapshot(format!(
                "cannot parse the output of the `store` binary: {error}; install `store` and `cli` from \
                 the same release"
            ))
        })?;
    print::print(out, &status, style)
}

fn exec_store_command(command: &str, store_args: &[OsString]) -> Result<(), V3CommandError> {
    let store_args: Vec<OsString> = [command.into()].into_iter().chain(store_args.iter().cloned()).collect();
    match store_binary::exec_store(&store_args)
        .map_err(|error| V3CommandError::Snapshot(format!("{error:#}")))? {}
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
