//! The error type of the etcdctl 3 commands, and its mapping to etcdctl's exit codes.

use std::{io, os::unix::process::ExitStatusExt as _, process::ExitStatus};

use store_client::ClientError;

/// etcdctl's exit code for bad arguments.
pub(super) const BAD_ARGUMENTS: u8 = 128;

/// An error from a v3 command. The messages match etcdctl's wherever those explain the problem.
#[derive(Debug, thiserror::Error)]
pub(crate) enum V3CommandError {
    /// An argument is missing or conflicts with another one.
    #[error("{0}")]
    Arguments(String),
    /// Standard input is not a transaction.
    #[error("{0}")]
    Input(String),
    /// The command, or the value of an option, is not supported.
    #[error("{0}")]
    Unsupported(String),
    /// An option's value is invalid, such as a malformed duration.
    #[error("{0}")]
    Value(String),
    /// The connection options are invalid or incomplete.
    #[error("{0}")]
    ClientSettings(String),
    /// The store returned an error or did not respond.
    #[error(transparent)]
    Store(#[from] ClientError),
    /// A store error in a command for which etcdctl exits with its "bad connection" code regardless of the
    /// cause.
    #[error("{0}")]
    Connection(ClientError),
    /// The store failed to grant or revoke a lease.
    #[error("failed to {action} lease ({error})")]
    Lease {
        /// The operation that failed: `grant` or `revoke`.
        action: &'static str,
        error: ClientError,
    },
    /// The cluster's state does not allow the membership change.
    #[error("{0}")]
    Members(String),
    /// A snapshot cannot be read.
    #[error("{0}")]
    Snapshot(String),
    /// A snapshot cannot be saved.
    #[error("{0}")]
    Save(String),
    /// The destination of `make-mirror` returned an error or did not respond.
    #[error("the destination: {0}")]
    Destination(ClientError),
    /// The server canceled a watch.
    #[error("watch is canceled by the server")]
    WatchCanceled,
    /// The lease that backs a lock or an election candidacy has expired.
    #[error("session expired: {0}")]
    Expired(String),
    /// A signal arrived before the command finished.
    #[error("context canceled: interrupted {0}")]
    Interrupted(String),
    /// An endpoint is not healthy.
    #[error("unhealthy cluster")]
    Unhealthy,
    /// The failure has already been printed, for example once per endpoint.
    #[error("see above")]
    Reported,
    /// The child command of `lock` or `watch` could not be started.
    #[error("{program}: {error}")]
    Start { program: String, error: io::Error },
    /// The child command exited unsuccessfully.
    #[error("{}", describe_exit(*status))]
    Command { status: ExitStatus },
    /// Standard input or output failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl V3CommandError {
    /// Returns etcdctl's exit code for this error.
    pub(super) fn code(&self) -> u8 {
        match self {
            Self::Store(error) | Self::Destination(error) if error.is_wrong_password() => 2,
            Self::Value(_)
            | Self::Store(_)
            | Self::Lease { .. }
            | Self::Members(_)
            | Self::Snapshot(_)
            | Self::Destination(_)
            | Self::Expired(_)
            | Self::Interrupted(_)
            | Self::Unhealthy
            | Self::Reported
            | Self::Start { .. }
            | Self::Io(_) => 1,
            Self::Connection(_) => 2,
            Self::Input(_) => 3,
            Self::Unsupported(_) => 4,
            Self::WatchCanceled | Self::Save(_) => 5,
            Self::Command { status } => status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(255),
            Self::Arguments(_) | Self::ClientSettings(_) => BAD_ARGUMENTS,
        }
    }
}

/// Describes how a child command has ended. An exit code is worded as in etcdctl.
pub(super) fn describe_exit(status: ExitStatus) -> String {
    match status.code() {
        Some(code) => format!("exit status {code}"),
        None => format!("signal: {}", status.signal().unwrap_or_default()),
    }
}
