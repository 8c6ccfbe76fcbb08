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
    OutageNotice, V3Session, args::KvWatchArgs, error::V3CommandError, print::event_type, quoted::quote,
    requests,
};

impl V3Session<'_> {
    /// Prints changes until interrupted, and runs a command for each.
    pub(super) async fn watch(&mut self, args: KvWatchArgs) -> Result<(), V3CommandError> {
        if args.interactive {
            let instead = "--interactive is not supported: start a watch for each key";
            return Err(V3CommandError::Unsupported(instead.to_owned()));
        }
        let mut watch = self.client.watch(requests::watch(&args, |name| std::env::var_os(name))?);
        let mut outage = OutageNotice::default();
        loop {
            let answer = match next(&mut watch, &mut outage).await {
                Ok(answer) => answer,
                Err(error) => {
                    print_stderr(format_args!("watch was canceled ({error})"));
                    return Err(V3CommandError::WatchCanceled);
                }
            };
            let revision = answer.header.map_or(0, |header| header.revision);
            if answer.events.is_empty() {
                writeln!(self.out, "progress notify: {revision}")?;
            }
            self.print(&answer)?;
            if !args.command.is_empty() {
                for event in &answer.events {
                    run_for_event(event, revision, &args.command).await?;
                }
            }
        }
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
    print_stderr(format_args!("command {argv:?} error ({status})"));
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
