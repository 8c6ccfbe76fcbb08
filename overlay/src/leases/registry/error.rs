//! What an error of the store means: that there is no network, or which reply the lease gets.

use overlay_api::config::network::ConfigError;
use overlay_api::keys::Keys;
use store_client::ClientError;
use store_client::v3::Code;

use crate::leases::lease::Reply;

/// Why there is no configuration.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    #[error(transparent)]
    Store(#[from] ClientError),
    #[error(
        "100: Key not found ({key}); write the network config there, for example with `{command} {key} '{{\"Network\": \
         \"172.17.0.0/16\", \"Backend\": {{\"Type\": \"vxlan\"}}}}'`"
    )]
    Missing { key: String, command: &'static str },
    /// The store lacks the API that `-etcd-api` names.
    #[error(
        "flag -etcd-api {wanted}: {error}: give -etcd-api {other}, and write the network config with `{command}`"
    )]
    Api { wanted: u8, other: u8, command: &'static str, error: ClientError },
    #[error("{0} is a directory, not the network config")]
    Directory(String),
    /// It is there and cannot be used.
    #[error("{key}: {error}")]
    Config { key: String, error: ConfigError },
}

impl RegistryError {
    /// What it means that the config's `key` cannot be read.
    pub(super) fn new(keys: &Keys, key: String, error: ClientError) -> Self {
        match &error {
            _ if error.is_key_not_found() => {
                Self::Missing { key, command: if matches!(keys, Keys::V2(_)) { PUT_V2 } else { PUT_V3 } }
            }
            ClientError::Http { status: 404, .. } => {
                Self::Api { wanted: 2, other: 3, command: PUT_V3, error }
            }
            ClientError::Rpc { code: Code::Unimplemented, .. } => {
                Self::Api { wanted: 3, other: 2, command: PUT_V2, error }
            }
            _ => error.into(),
        }
    }

    /// Whether waiting would not help.
    pub fn is_fatal(&self) -> bool {
        match self {
            Self::Config { error, .. } => error.is_fatal(),
            Self::Api { .. } => true,
            Self::Store(_) | Self::Missing { .. } | Self::Directory(_) => false,
        }
    }
}

/// The commands that write a key by each API.
const PUT_V2: &str = "cli set";
const PUT_V3: &str = "cli kv put";

/// Sorts an error: conflict, missing key, lasting refusal, or no answer.
pub(super) fn refusal(error: ClientError) -> Reply {
    match error {
        ClientError::Api { code: 100, .. } => Reply::Gone,
        ClientError::Api { code: 101 | 105, .. } => Reply::Conflict,
        // From 300 on errors pass: no leader, a server that is stopping.
        ClientError::Api { code, .. } if code < 300 => Reply::Refused(error.to_string()),
        ClientError::Http { status, .. } if (400..500).contains(&status) => Reply::Refused(error.to_string()),
        // Other codes pass, if only when an operator has made room.
        ClientError::Rpc {
            code: Code::InvalidArgument | Code::PermissionDenied | Code::Unauthenticated | Code::Unimplemented,
            ..
        }
        | ClientError::Config { .. } => Reply::Refused(error.to_string()),
        other => Reply::Unavailable(other.to_string()),
    }
}
