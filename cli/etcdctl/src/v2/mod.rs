//! `cli get|set|ls|mk|mkdir|setdir|updatedir|rm|rmdir|update|watch` and `cli member`: read and write v2 keys
//! with the flags, output and exit codes of etcdctl 3.4 in its v2 mode.
//!
//! The differences from etcdctl are:
//! - Extra arguments are rejected instead of ignored.
//! - An unknown output format is an error.
//! - Endpoints are tried in the given order instead of being shuffled.
//! - The list of failed endpoints is printed once instead of twice.
//! - A value from standard input is stored as UTF-8 without a byte-order mark.

mod args;
mod detect;
mod evidence;
mod members;
mod print;
mod users;
mod v3_key;

use std::{
    io::{self, Read, Write},
    time::Duration,
};

use cli_common::{
    connect::{self, ConnectError, StoreArgs},
    exit::Exit,
    network::warn_of_unused_v2_config,
    output::{OutputFormat, key_output, print_stderr},
    runtime::with_runtime,
};
use store_client::{ClientError, DeleteOptions, GetOptions, PutOptions, Response};
use weft_common::{failure::FailureCause, text};

use args::{DirArgs, LsArgs, ValueArgs, WatchArgs};
pub use args::{KeyCommand, MemberArgs};
pub use detect::detect_api;
use print::print_key;
pub use users::{UsersLine, is_users_command, parses_as_users_command, run_users};

/// The delay before restarting a watch that the server closed without a change. It limits the load on a
/// server that closes watches immediately.
const WATCH_RETRY_DELAY: Duration = Duration::from_millis(100);

/// An error from a v2 command. [`StoreError::exit`] returns its exit code.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// Bad arguments; the text is etcdctl's.
    #[error("Error:  {0}")]
    Arguments(String),
    /// `get` was called on a directory.
    #[error("{0}: is a directory")]
    Directory(String),
    /// The client cannot be created, or the members cannot be listed.
    #[error("Error:  {0}")]
    Connect(#[from] ConnectError),
    /// The store returned an error or did not respond.
    #[error("Error:  {}{}", .0, connect::fix_hint(&.0.to_string()))]
    Server(#[from] ClientError),
    /// `member list` cannot tell which member is the leader.
    #[error("Failed to get leader:  {0}")]
    NoLeader(ClientError),
    /// A `member` command has invalid arguments, or the membership change failed. The text matches etcdctl's.
    #[error("{0}")]
    Members(String),
    /// A `user`, `role` or `auth` command has invalid arguments, or the store rejected it. The text is
    /// etcdctl's or the store's.
    #[error("{0}")]
    Users(String),
    /// The command took longer than `--total-timeout`.
    #[error(
        "Error:  no result within {0:?}; run `cli health` to check for unreachable members, or increase \
         --total-timeout. If this was a write, it may still take effect"
    )]
    TotalTimeout(Duration),
    /// Standard input or output failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl StoreError {
    /// Returns etcdctl's exit code for this error.
    pub(crate) fn exit(&self) -> Exit {
        match self {
            Self::Arguments(_)
            | Self::Directory(_)
            | Self::NoLeader(_)
            | Self::Members(_)
            | Self::Users(_)
            | Self::Io(_)
            | Self::Connect(ConnectError::Settings(_)) => Exit::Failure,
            Self::Connect(ConnectError::Sync(_)) => Exit::BadConnection,
            Self::Server(_) | Self::TotalTimeout(_) => Exit::ServerError,
        }
    }
}

/// Formats an error with the advice that applies to it.
pub(crate) fn error_message(error: &StoreError) -> String {
    let text = error.to_string();
    let hint = if FailureCause::of(&text) == Some(FailureCause::NoV2Api) {
        ": for example `cli kv get` or `cli member list -w simple`"
    } else {
        crate::timeouts::hint(&text)
    };
    format!("{text}{hint}")
}

/// Prints the error of a key command; returns the exit code.
fn report_result(result: Result<(), StoreError>) -> io::Result<Exit> {
    match result {
        Ok(()) => Ok(Exit::Success),
        Err(StoreError::Io(error)) => Err(error),
        Err(error) => {
            print_stderr(format_args!("{}", error_message(&error)));
            Ok(error.exit())
        }
    }
}

/// Runs a key command with the standard input and output of this process.
pub fn run(mut command: KeyCommand) -> io::Result<Exit> {
    let debug = command.store_mut().debug;
    report_result(with_runtime(debug, run_async(command, &mut io::stdin(), &mut key_output(io::stdout())))?)
}

/// Runs a `member` command with the standard output of this process.
pub fn run_member(args: &MemberArgs) -> io::Result<Exit> {
    report_result(with_runtime(args.store.debug, members::run(args, &mut key_output(io::stdout())))?)
}

/// Runs a key command.
///
/// # Errors
/// The error's text is the complete message for the caller to print.
async fn run_async(
    mut command: KeyCommand,
    stdin: &mut (dyn Read + Send),
    out: &mut (dyn Write + Send),
) -> Result<(), StoreError> {
    if let KeyCommand::Watch(args) = &command {
        let warning = async {
            v3_key::warn_when_written(&args.store, args.key.as_deref()).await;
            std::future::pending().await
        };
        // A watch has no time limit.
        return tokio::select! {
            done = watch(args, out) => done,
            never = warning => never,
            // As in etcdctl, an interrupted watch has succeeded.
            signal = tokio::signal::ctrl_c() => signal.map_err(StoreError::Io),
        };
    }
    let store = command.store_mut();
    let limit = connect::total_timeout(store);
    let format = store.output;
    let warning = async {
        if let KeyCommand::Get(args) = &command {
            v3_key::warn_if_present(&args.store, args.key.as_deref()).await;
        }
    };
    let (result, ()) =
        tokio::join!(tokio::time::timeout(limit, execute(&command, format, stdin, out)), warning);
    result.unwrap_or(Err(StoreError::TotalTimeout(limit)))?;

    if let Some(ValueArgs { key: Some(key), store, .. }) = written_value(&command) {
        warn_of_unused_v2_config(store, key).await;
    }
    Ok(())
}

/// Returns the arguments of a command that writes a value.
fn written_value(command: &KeyCommand) -> Option<&ValueArgs> {
    match command {
        KeyCommand::Set(args) => Some(&args.value),
        KeyCommand::Mk(args) => Some(&args.value),
        KeyCommand::Update(args) => Some(args),
        _ => None,
    }
}

async fn execute(
    command: &KeyCommand,
    format: OutputFormat,
    stdin: &mut (dyn Read + Send),
    out: &mut (dyn Write + Send),
) -> Result<(), StoreError> {
    let print = |out: &mut dyn Write, response: &Response| print_key(out, response, format);
    let print_unless_simple = |out: &mut dyn Write, response: &Response| {
        if format == OutputFormat::Simple { Ok(()) } else { print_key(out, response, format) }
    };
    match command {
        KeyCommand::Get(args) => {
            let key = required(args.key.as_deref(), "key")?;
            let options = GetOptions { sorted: args.sort, quorum: args.quorum, recursive: false };
            let response = connect::synced_client(&args.store).await?.get(key, options).await?;
            match &response.node {
                Some(node) if node.dir => return Err(StoreError::Directory(node.key.clone())),
                _ => print(out, &response)?,
            }
        }
        KeyCommand::Set(args) => {
            let (key, value) = key_and_value(&args.value, stdin)?;
            let options = PutOptions {
                value: Some(value),
                ttl: positive(args.value.ttl),
                prev_value: Some(args.swap_with_value.clone()).filter(|value| !value.is_empty()),
                prev_index: Some(args.swap_with_index).filter(|index| *index > 0),
                ..PutOptions::default()
            };
            print(out, &connect::synced_client(&args.value.store).await?.put(key, options).await?)?;
        }
        KeyCommand::Mk(args) => {
            let (key, value) = key_and_value(&args.value, stdin)?;
            let client = connect::synced_client(&args.value.store).await?;
            let ttl = positive(args.value.ttl);
            let response = if args.in_order {
                client.post(key, &value, ttl).await?
            } else {
                let options =
                    PutOptions { value: Some(value), ttl, prev_exist: Some(false), ..PutOptions::default() };
                client.put(key, options).await?
            };
            print(out, &response)?;
        }
        KeyCommand::Update(args) => {
            let (key, value) = key_and_value(args, stdin)?;
            let options = PutOptions {
                value: Some(value),
                ttl: positive(args.ttl),
                prev_exist: Some(true),
                ..PutOptions::default()
            };
            print(out, &connect::synced_client(&args.store).await?.put(key, options).await?)?;
        }
        KeyCommand::Ls(args) => ls(args, out).await?,
        KeyCommand::Mkdir(args) => print_unless_simple(out, &put_dir(args, Some(false)).await?)?,
        KeyCommand::Setdir(args) => print_unless_simple(out, &put_dir(args, None).await?)?,
        KeyCommand::Updatedir(args) => print_unless_simple(out, &put_dir(args, Some(true)).await?)?,
        KeyCommand::Rm(args) => {
            let options = DeleteOptions {
                dir: args.dir,
                recursive: args.recursive,
                prev_value: Some(args.with_value.clone()).filter(|value| !value.is_empty()),
                prev_index: Some(args.with_index).filter(|index| *index > 0),
            };
            let response = delete(args.key.as_deref(), options, &args.store).await?;
            print_removed(out, &response, format)?;
        }
        KeyCommand::Rmdir(args) => {
            let options = DeleteOptions { dir: true, ..DeleteOptions::default() };
            let response = delete(args.key.as_deref(), options, &args.store).await?;
            print_removed(out, &response, format)?;
        }
        KeyCommand::Watch(args) => watch(args, out).await?,
    }
    Ok(())
}

fn required<'a>(arg: Option<&'a str>, what: &str) -> Result<&'a str, StoreError> {
    arg.ok_or_else(|| StoreError::Arguments(format!("{what} required")))
}

/// Returns the key and the value. The value is read from stdin if the command line has none.
fn key_and_value<'a>(
    args: &'a ValueArgs,
    stdin: &mut (dyn Read + Send),
) -> Result<(&'a str, String), StoreError> {
    let key = required(args.key.as_deref(), "key")?;
    if let Some(value) = &args.value {
        return Ok((key, value.clone()));
    }
    let mut bytes = Vec::new();
    stdin.read_to_end(&mut bytes)?;
    // Notepad and PowerShell save a byte-order mark, which would confuse other readers of the key.
    match String::from_utf8(text::utf8(&bytes)) {
        Ok(value) if value.is_empty() => Err(StoreError::Arguments("value required".to_owned())),
        Ok(value) => Ok((key, value)),
        Err(_) => Err(StoreError::Arguments(
            "the value on stdin is not UTF-8, and the v2 API can only store UTF-8".to_owned(),
        )),
    }
}

/// Converts a TTL argument as etcdctl does: zero and negative numbers mean no TTL.
fn positive(ttl: i64) -> Option<u64> {
    u64::try_from(ttl).ok().filter(|ttl| *ttl > 0)
}

async fn put_dir(args: &DirArgs, prev_exist: Option<bool>) -> Result<Response, StoreError> {
    let key = required(args.key.as_deref(), "key")?;
    let options = PutOptions { dir: true, ttl: positive(args.ttl), prev_exist, ..PutOptions::default() };
    Ok(connect::synced_client(&args.store).await?.put(key, options).await?)
}

async fn delete(
    key: Option<&str>,
    options: DeleteOptions,
    store: &StoreArgs,
) -> Result<Response, StoreError> {
    let key = required(key, "key")?;
    Ok(connect::synced_client(store).await?.delete(key, options).await?)
}

fn print_removed(out: &mut dyn Write, response: &Response, format: OutputFormat) -> io::Result<()> {
    let was_dir = response.node.as_ref().is_some_and(|node| node.dir);
    if was_dir && format == OutputFormat::Simple { Ok(()) } else { print_key(out, response, format) }
}

async fn ls(args: &LsArgs, out: &mut (dyn Write + Send)) -> Result<(), StoreError> {
    let options = GetOptions { sorted: args.sort, recursive: args.recursive, quorum: args.quorum };
    let response = connect::synced_client(&args.store).await?.get(&args.key, options).await?;
    if args.store.output != OutputFormat::Simple {
        return Ok(print_key(out, &response, args.store.output)?);
    }
    let Some(node) = &response.node else { return Ok(()) };
    if !node.dir {
        writeln!(out, "{}", node.key)?;
    }
    // Use an explicit stack instead of recursion, because the server controls the depth of the tree.
    let mut pending: Vec<_> = node.nodes.iter().rev().collect();
    while let Some(node) = pending.pop() {
        let slash = if node.dir && args.slash { "/" } else { "" };
        writeln!(out, "{}{slash}", node.key)?;
        pending.extend(node.nodes.iter().rev());
    }
    Ok(())
}

async fn watch(args: &WatchArgs, out: &mut (dyn Write + Send)) -> Result<(), StoreError> {
    let key = required(args.key.as_deref(), "key")?;
    let client = connect::synced_client(&args.store).await?;
    let mut wait_index = Some(args.after_index).filter(|index| *index > 0).map(|index| index + 1);
    loop {
        let Some(response) = client.watch_once(key, wait_index, args.recursive).await? else {
            tokio::time::sleep(WATCH_RETRY_DELAY).await;
            continue;
        };
        let Some(node) = &response.node else { continue };
        wait_index = Some(node.modified_index + 1);
        if node.dir {
            continue;
        }
        if args.recursive {
            writeln!(out, "[{}] {}", response.action, node.key)?;
        }
        print_key(out, &response, args.store.output)?;
        out.flush()?;
        if !args.forever {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]
    use super::*;

    #[test]
    fn stdin_value_is_converted_to_utf8_without_a_bom() {
        let args = ValueArgs { key: Some("/a".into()), value: None, ttl: 0, store: StoreArgs::default() };
        let json = "{\"Network\":\"172.17.0.0/16\"}\r\n";
        let marked = ["\u{feff}", json].concat();
        let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [json.as_bytes(), marked.as_bytes(), &utf16] {
            assert_eq!(key_and_value(&args, &mut &bytes[..]).unwrap(), ("/a", json.to_owned()));
        }
        assert!(key_and_value(&args, &mut &b"M\xfcnchen"[..]).unwrap_err().to_string().contains("not UTF-8"));
    }
}
