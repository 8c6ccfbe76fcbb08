//! Implements `watch --interactive`, which reads commands from standard input and runs several watches at
//! once. Each watch has a task, and the session prints what they receive.

use std::{ffi::OsString, io, sync::Arc, thread};

use clap::{Parser, Subcommand};
use cli_common::{command_line::parse, output::print_stderr};
use etcd_proto::etcdserverpb::WatchResponse;
use store_client::{ClientError, v3::Watch};
use tokio::{
    sync::{broadcast, mpsc},
    task::JoinSet,
};

use super::{OutageNotice, V3Session, args::KvWatchArgs, error::V3CommandError, quoted, requests, watch};

/// The number of `progress` commands that may wait for a busy watch.
const MAX_PENDING_PROGRESS: usize = 64;

/// One line of input.
#[derive(Debug, Parser)]
#[command(disable_help_flag = true, disable_help_subcommand = true, args_override_self = true)]
struct InputLine {
    #[command(subcommand)]
    command: InputCommand,
}

#[derive(Debug, Subcommand)]
enum InputCommand {
    Watch(KvWatchArgs),
    Progress,
}

/// A message from the task of a watch.
enum WatchUpdate {
    /// A response, and the command to run for each of its changes.
    Changes(WatchResponse, Arc<[OsString]>),
    /// The error that has ended the watch, and the server's last response.
    Canceled(ClientError, Option<WatchResponse>),
}

impl V3Session<'_> {
    /// Runs the commands on standard input. As in etcdctl, the end of the input is an error.
    pub(super) async fn watch_interactively(&mut self) -> Result<(), V3CommandError> {
        let mut lines = input_lines()?;
        let (updates, mut received) = mpsc::channel(1);
        let progress = broadcast::Sender::new(MAX_PENDING_PROGRESS);
        let mut tasks = JoinSet::new();
        loop {
            let line = tokio::select! {
                line = lines.recv() => line.unwrap_or_else(|| Err(io::Error::other("EOF"))),
                Some(update) = received.recv() => {
                    self.show_update(update).await?;
                    continue;
                }
            };
            let line = line.map_err(|error| {
                V3CommandError::Input(format!("error reading watch request line: {error}"))
            })?;

            match parse_line(&line)? {
                None => print_stderr(format_args!("Invalid command {line} (use watch or progress)")),
                // This fails only if there is no watch.
                Some(InputCommand::Progress) => _ = progress.send(()),
                Some(InputCommand::Watch(args)) => {
                    match requests::watch(&args, |name| std::env::var_os(name)) {
                        Ok(request) => {
                            let watch = self.client.watch(request);
                            let command = args.command.into();
                            tasks.spawn(follow(watch, command, progress.subscribe(), updates.clone()));
                        }
                        Err(error) => print_stderr(format_args!("Invalid command {line} ({error})")),
                    }
                }
            }
        }
    }

    async fn show_update(&mut self, update: WatchUpdate) -> Result<(), V3CommandError> {
        match update {
            WatchUpdate::Changes(answer, command) => self.show_changes(&answer, &command).await,
            WatchUpdate::Canceled(error, answer) => self.show_cancellation(&error, answer.as_ref()),
        }
    }
}

/// Reads standard input on a thread, because a read from a terminal cannot be canceled.
fn input_lines() -> io::Result<mpsc::Receiver<io::Result<String>>> {
    let (sender, lines) = mpsc::channel(1);
    thread::Builder::new().spawn(move || {
        for line in io::stdin().lines() {
            if sender.blocking_send(line).is_err() {
                break;
            }
        }
    })?;
    Ok(lines)
}

/// Parses a line. Returns `None` if it does not begin with the name of a command.
fn parse_line(line: &str) -> Result<Option<InputCommand>, V3CommandError> {
    let words = quoted::split_args(line).map_err(|error| V3CommandError::Input(error.to_string()))?;
    if !words.first().is_some_and(|name| name == "watch" || name == "progress") {
        return Ok(None);
    }

    let argv: Vec<OsString> = ["etcdctl".into()].into_iter().chain(words).collect();
    match parse::<InputLine>(&argv) {
        Ok(parsed) => Ok(Some(parsed.command)),
        Err(error) => Err(V3CommandError::Arguments(format!("{line}: {}", super::usage_summary(&error)))),
    }
}

/// Passes on the responses of one watch until it ends, and asks for its progress whenever `progress` says so.
async fn follow(
    mut watch: Watch,
    command: Arc<[OsString]>,
    mut progress: broadcast::Receiver<()>,
    updates: mpsc::Sender<WatchUpdate>,
) {
    let mut outage = OutageNotice::default();
    // A request for progress needs a stream, so it waits in `progress` until there is one.
    let mut result = match watch.start().await {
        Err(error) if error.is_unavailable() => Ok(()),
        started => started,
    };
    while result.is_ok() {
        let answer = tokio::select! {
            answer = watch::next(&mut watch, &mut outage) => answer,
            Ok(()) = progress.recv() => {
                watch.request_progress().await;
                continue;
            }
        };
        match answer {
            // The receiver exists for as long as this task.
            Ok(answer) => drop(updates.send(WatchUpdate::Changes(answer, Arc::clone(&command))).await),
            Err(error) => result = Err(error),
        }
    }
    if let Err(error) = result {
        let update = WatchUpdate::Canceled(error, watch.cancellation().cloned());
        let _ = updates.send(update).await;
    }
}
