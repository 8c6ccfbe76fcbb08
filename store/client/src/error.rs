//! The error type of the v2 and v3 clients. It distinguishes errors from the store, transport failures and
//! invalid configuration.

use std::fmt::Write as _;

use tonic::Code;

use crate::member_errors;

/// An error of a client, of either API.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClientError {
    /// The store answered with one of the v2 API's own errors (docs/reference/etcd-v2.md, "Errors").
    ///
    /// It is displayed as in etcd's clients: `100: Key not found (/nokey) [20]`.
    #[error("{code}: {message} ({cause}) [{index}]")]
    Api {
        /// The v2 error code, for example 100.
        code: u32,
        /// The code's fixed text, for example `Key not found`.
        message: String,
        /// The subject of the error, often a key. It may be empty.
        cause: String,
        /// The store index at the time of the error, or 0 if the request was rejected before it reached the
        /// keyspace.
        index: u64,
        /// The HTTP status that came with it.
        status: u16,
        /// The endpoint that answered.
        endpoint: String,
    },
    /// The store answered a v3 request with an error.
    #[error("{message}")]
    Rpc {
        /// gRPC's code.
        code: Code,
        /// The store's message, for example `etcdserver: key is not provided`.
        message: String,
        /// The endpoint that answered.
        endpoint: String,
    },
    /// A watch found that the store's revision has decreased: the store was restored from a backup, or
    /// replaced.
    #[error("the store was replaced or restored from a backup: it is at revision {now}, and was at {before}")]
    WentBack {
        /// The revision seen earlier.
        before: i64,
        /// The current revision.
        now: i64,
    },
    /// No endpoint could be used. The attempts are listed in order.
    #[error("client: etcd cluster is unavailable or misconfigured{}", format_attempts(attempts))]
    Unavailable {
        /// The endpoint and the error of each attempt.
        attempts: Vec<(String, String)>,
    },
    /// A non-idempotent request may have reached the store, but no response arrived. It may or may not have
    /// been applied.
    #[error(
        "{endpoint}: the request was sent but not answered ({why}); it may or may not have been carried out"
    )]
    Unanswered {
        /// The endpoint that got the request.
        endpoint: String,
        /// The reason why no response arrived.
        why: String,
    },
    /// The endpoint returned an HTTP error that is not an error of the v2 keys API.
    #[error("{endpoint}: HTTP status {status}: {body}")]
    Http {
        /// The endpoint that answered.
        endpoint: String,
        /// The HTTP status.
        status: u16,
        /// The start of the body, or the `message` in it.
        body: String,
    },
    /// The endpoint's response could not be decoded.
    #[error("{endpoint}: {what} cannot be decoded: {why}")]
    Decode {
        /// The endpoint that answered.
        endpoint: String,
        /// A description of the expected response.
        what: &'static str,
        /// The decoding error.
        why: String,
    },
    /// The configuration cannot work. `field` is the field of [`Config`](super::Config) at fault.
    #[error("{why}")]
    Config {
        /// The field's name, such as `tls.ca` or `endpoints`.
        field: &'static str,
        /// The cause and the fix, including the file or URL.
        why: String,
    },
}

impl ClientError {
    /// The v2 error code, if the store answered with one.
    pub fn api_code(&self) -> Option<u32> {
        match self {
            Self::Api { code, .. } => Some(*code),
            Self::Rpc { .. }
            | Self::WentBack { .. }
            | Self::Unavailable { .. }
            | Self::Unanswered { .. }
            | Self::Http { .. }
            | Self::Decode { .. }
            | Self::Config { .. } => None,
        }
    }

    /// Whether this is error 100 of the v2 API, `Key not found`.
    pub fn is_key_not_found(&self) -> bool {
        self.api_code() == Some(100)
    }

    /// The gRPC code, if the store answered a v3 request with an error.
    pub fn rpc_code(&self) -> Option<Code> {
        if let Self::Rpc { code, .. } = self { Some(*code) } else { None }
    }

    /// Returns whether no member could serve the request, in which case a retry may succeed.
    pub fn is_unavailable(&self) -> bool {
        matches!(self, Self::Unavailable { .. } | Self::Rpc { code: Code::Unavailable, .. })
    }

    /// Returns whether the error may concern only the members that were tried, so that another member may
    /// serve the request. A write may have been applied nevertheless.
    pub fn is_member_local(&self) -> bool {
        match self {
            Self::Unavailable { .. } | Self::Unanswered { .. } => true,
            Self::Rpc { code, message, .. } => member_errors::is_member_local(*code, message),
            Self::Api { status, .. } | Self::Http { status, .. } => *status >= 500,
            Self::WentBack { .. } | Self::Decode { .. } | Self::Config { .. } => false,
        }
    }

    /// Returns whether the member knows of no leader.
    pub(crate) fn is_no_leader(&self) -> bool {
        self.is_rpc_error(Code::Unavailable, member_errors::NO_LEADER)
    }

    /// Whether the leader changed while the request was pending. The store has a leader again.
    pub(crate) fn is_leader_changed(&self) -> bool {
        self.is_rpc_error(Code::Unavailable, "leader changed")
    }

    /// Whether the requested revision has been compacted.
    pub fn is_compacted(&self) -> bool {
        self.is_rpc_error(Code::OutOfRange, "required revision has been compacted")
    }

    /// Whether the lease has expired, was revoked, or never existed.
    pub fn is_lease_not_found(&self) -> bool {
        self.is_rpc_error(Code::NotFound, "requested lease not found")
    }

    /// Whether the member is unknown or was removed.
    pub fn is_member_not_found(&self) -> bool {
        self.is_rpc_error(Code::NotFound, "member not found")
    }

    /// Whether the user name or the password is wrong.
    pub fn is_wrong_password(&self) -> bool {
        self.is_rpc_error(Code::InvalidArgument, "authentication failed")
    }

    /// Whether the user lacks permission for the request.
    pub fn is_permission_denied(&self) -> bool {
        self.rpc_code() == Some(Code::PermissionDenied)
    }

    fn is_rpc_error(&self, wanted: Code, text: &str) -> bool {
        matches!(self, Self::Rpc { code, message, .. } if *code == wanted && message.contains(text))
    }
}

/// Formats the failed attempts as etcd does, with one `; error #0: <why>` on each line.
fn format_attempts(attempts: &[(String, String)]) -> String {
    let mut text = String::new();
    for (number, (endpoint, why)) in attempts.iter().enumerate() {
        if number > 0 {
            text.push('\n');
        }
        // Go-style dial errors already contain the address. Writing to a `String` cannot fail.
        let _ = if why.starts_with("dial tcp ") {
            write!(text, "; error #{number}: {why}")
        } else {
            write!(text, "; error #{number}: {endpoint}: {why}")
        };
    }
    text
}
