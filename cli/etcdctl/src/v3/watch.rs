//! Implements `cli kv watch`. Its helpers for receiving watch events and running a child command are also
//! used by `lock` and `elect`.

use std::{
    ffi::OsString,
    process::{ExitStatus, Stdio},
};

use cli_common::output::print_stderr;
use etcd_proto::{etcdserverpb::WatchResponse, mvccpb::Event};
use store_client::{ClientError, v3::Watch};
use tokio::process::Command;

use super::{
    OutageNotice, V3Session,
    args::KvWatchArgs,
    error::{V3CommandError, describe_exit},
    print::event_type,
    quoted::quote,
    requests,
};

impl V3Session<'_> {
    /// Prints changes until interrupted, and runs a command for each.
    pub(super) async fn watch(&mut self, args: KvWatchArgs) -> Result<(), V3CommandError> {
        if args.interactive {
            return self.watch_interactively().await;
        }
        let mut watch = self.client.watch(requests::watch(&args, |name| std::env::var_os(name))?);
        let mut outage = OutageNotice::default();
        loop {
            match next(&mut watch, &mut outage).await {
                Ok(answer) => self.show_changes(&answer, &args.command).await?,
                Err(error) => {
                    self.show_cancellation(&error, watch.cancellation())?;
                    return Err(V3CommandError::WatchCanceled);
                }
            }
        }
    }

    /// Prints a response of a watch, and runs `command`, if there is one, for each change.
    pub(super) async fn show_changes(
        &mut self,
        answer: &WatchResponse,
        command: &[OsString],
    ) -> Result<(), V3CommandError> {
        let revision = answer.header.map_or(0, |header| header.revision);
        if answer.events.is_empty() {
            writeln!(self.out, "progress notify: {revision}")?;
        }
        self.print(answer)?;
        if !command.is_empty() {
            for event in &answer.events {
                run_for_event(event, revision, command).await?;
            }
        }
        Ok(())
    }

    /// Prints why a watch has ended. With `-w json`, the server's last response tells a script at which
    /// revision it can resume.
    pub(super) fn show_cancellation(
        &mut self,
        error: &ClientError,
        answer: Option<&WatchResponse>,
    ) -> Result<(), V3CommandError> {
        print_stderr(format_args!("watch was canceled ({error})"));
        answer.map_or(Ok(()), |answer| self.print(answer))
    }
}

/// Waits for the next watch response, retrying indefinitely while the store is unreachable.
pub(super) async fn next(watch: &mut Watch, outage: &mut OutageNotice) -> Result<WatchResponse, ClientError> {
    loop {
        match watch.next().await {
            Err(error) if error.is_unavailable() => outage.report(&error),
            answer => {
                outage.clear();
                return answer;
            }
        }
    }
}

async fn run_for_event(event: &Event, revision: i64, argv: &[OsString]) -> Result<(), V3CommandError> {
    let kv = event.kv.clone().unwrap_or_default();
    let variables = [
        ("ETCD_WATCH_REVISION", revision.to_string()),
        ("ETCD_WATCH_EVENT_TYPE", quote(event_type(event).as_bytes())),
        ("ETCD_WATCH_KEY", quote(&kv.key)),
        ("ETCD_WATCH_VALUE", quote(&kv.value)),
    ];
    let status = run(argv, &variables).await?;
    if status.success() {
        return Ok(());
    }
    let words: Vec<String> = argv.iter().map(|word| quote(word.as_encoded_bytes())).collect();
    print_stderr(format_args!("command [{}] error ({})", words.join(" "), describe_exit(status)));
    Err(V3CommandError::Reported)
}

/// Runs a child command and waits for it to exit. As in etcdctl, its standard input is `/dev/null`.
pub(super) async fn run(
    argv: &[OsString],
    variables: &[(&str, String)],
) -> Result<ExitStatus, V3CommandError> {
    let [program, arguments @ ..] = argv else { return Ok(ExitStatus::default()) };
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null());
    command.envs(variables.iter().map(|(name, value)| (name, value)));
    let program = || program.to_string_lossy().into_owned();
    command.status().await.map_err(|error| V3CommandError::Start { program: program(), error })
}
