//! Why a v3 command failed, and etcdctl's exit code for it.

use std::io;

use store_client::ClientError;

/// etcdctl's exit code for bad arguments.
pub(super) const BAD_ARGUMENTS: u8 = 128;

/// Why a command failed. The texts are etcdctl's where those say what is wrong.
#[derive(Debug, thiserror::Error)]
pub(crate) enum V3CommandError {
    /// An argument is missing, or does not go with another one.
    #[error("{0}")]
    Arguments(String),
    /// Standard input is not a transaction.
    #[error("{0}")]
    Input(String),
    /// An option has a value that does not exist here, or the command does not.
    #[error("{0}")]
    Unsupported(String),
    /// An option has a value of another kind.
    #[error("{0}")]
    Value(String),
    /// The options do not say how to reach the store.
    #[error("{0}")]
    ClientSettings(String),
    /// The store has answered with an error, or not at all.
    #[error(transparent)]
    Store(#[from] ClientError),
    /// The same where etcdctl has the exit code of a bad connection, whatever it was.
    #[error("{0}")]
    Connection(ClientError),
    /// The store has not granted or revoked a lease.
    #[error("failed to {action} lease ({error})")]
    Lease {
        /// What was asked for.
        action: &'static str,
        error: ClientError,
    },
    /// The members are in no state for the change.
    #[error("{0}")]
    Members(String),
    /// A snapshot cannot be saved or read.
    #[error("{0}")]
    Snapshot(String),
    /// The server has ended a watch.
    #[error("watch is canceled by the server")]
    WatchCanceled,
    /// The lease behind a lock or a place in an election has ended.
    #[error("session expired: {0}")]
    Expired(String),
    /// A signal came before the command was done.
    #[error("interrupted {0}")]
    Interrupted(String),
    /// An endpoint is not healthy.
    #[error("unhealthy cluster")]
    Unhealthy,
    /// What is wrong was said already, endpoint by endpoint.
    #[error("see above")]
    Reported,
    /// A command that was to be run cannot be started.
    #[error("{program}: {error}")]
    Start { program: String, error: io::Error },
    /// A command that was run has failed.
    #[error("{status}")]
    Command { status: std::process::ExitStatus },
    /// Standard input or output failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl V3CommandError {
    /// etcdctl's exit code for this error.
    pub(super) fn code(&self) -> u8 {
        match self {
            Self::Store(error) if error.is_wrong_password() => 2,
            Self::Value(_)
            | Self::Store(_)
            | Self::Lease { .. }
            | Self::Members(_)
            | Self::Snapshot(_)
            | Self::Expired(_)
            | Self::Interrupted(_)
            | Self::Unhealthy
            | Self::Reported
            | Self::Start { .. }
            | Self::Io(_) => 1,
            Self::Connection(_) => 2,
            Self::Input(_) => 3,
            Self::Unsupported(_) => 4,
            Self::WatchCanceled => 5,
            Self::Command { status } => status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(1),
            Self::Arguments(_) | Self::ClientSettings(_) => BAD_ARGUMENTS,
        }
    }
}
