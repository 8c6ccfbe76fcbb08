//! The errors of the v2 API, in etcd's format (docs/reference/etcd-v2.md, "Errors"). The bodies of successful
//! responses are in [`super::v2_body`].

use std::fmt::Write as _;

use super::json;
pub use super::v2_body::{
    action_body, event_body, event_size, get_body, get_size, get_size_within, rfc3339, short_event_body,
};
pub use super::v2_path::{KEYS_ROOT, full_path, user_path};
use crate::auth::access::Api;
use crate::keyspace::v2::{TreeError, TreeErrorCode};

/// etcd's codes for the errors that arise outside the tree. [`TreeErrorCode`] has the others.
pub(crate) mod error_code {
    pub(crate) const UNAUTHORIZED: u32 = 110;
    pub(crate) const PREV_VALUE_REQUIRED: u32 = 201;
    pub(crate) const TTL_NOT_A_NUMBER: u32 = 202;
    pub(crate) const INDEX_NOT_A_NUMBER: u32 = 203;
    pub(crate) const INVALID_FIELD: u32 = 209;
    pub(crate) const INVALID_FORM: u32 = 210;
    pub(crate) const REFRESH_WITH_VALUE: u32 = 211;
    pub(crate) const REFRESH_WITHOUT_TTL: u32 = 212;
    pub(crate) const RAFT_INTERNAL: u32 = 300;
    pub(crate) const LEADER_ELECTION: u32 = 301;
}

/// The class of an [`ApiError`], from which a client learns whether it may repeat the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ApiErrorKind {
    /// The request is malformed, or the tree has rejected it.
    Invalid,
    /// The request body exceeds the size limit.
    TooLarge,
    /// The request body did not arrive in time.
    BodyTimeout,
    /// The member is overloaded, and has not proposed the request.
    Overloaded,
    /// The `CORRUPT` alarm is raised, so the member has not proposed the request.
    Corrupt,
    /// The API refuses the request, because only the other one has authentication enabled.
    Closed,
    /// The member's disk is full, so it has not proposed the request.
    NoSpace,
    /// Raft has not committed or confirmed the request. A write may still be applied.
    Unconfirmed,
}

/// An error of the v2 keys API, or of the code that both APIs share.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiError {
    pub kind: ApiErrorKind,
    /// etcd's error code.
    pub code: u32,
    /// The key or value that caused it; may be empty.
    pub cause: String,
    /// The etcd index of the tree; 0 if the request failed before it reached the tree.
    pub index: u64,
    /// The HTTP status, if it differs from the usual one for the code.
    http: Option<u16>,
    /// The limit that the request exceeded.
    limit: Option<&'static str>,
}

/// etcd's message for an overloaded member.
const TOO_MANY_REQUESTS: &str = "etcdserver: too many requests";

impl ApiError {
    /// Creates an error for an invalid request that has not reached the tree.
    pub fn new(code: u32, cause: impl Into<String>) -> ApiError {
        ApiError { kind: ApiErrorKind::Invalid, code, cause: cause.into(), index: 0, http: None, limit: None }
    }

    /// Creates etcd's error for an overloaded member.
    pub fn overloaded() -> ApiError {
        ApiError {
            kind: ApiErrorKind::Overloaded,
            limit: Some(TOO_MANY_REQUESTS),
            ..ApiError::raft(TOO_MANY_REQUESTS)
        }
    }

    /// Creates etcd's error for a v3 write while the `CORRUPT` alarm is raised.
    pub fn corrupt() -> ApiError {
        ApiError { kind: ApiErrorKind::Corrupt, ..ApiError::raft("etcdserver: corrupt cluster") }
    }

    /// Creates the error for a write that is not proposed, because the disk or the memory is full.
    pub fn no_space(cause: impl Into<String>) -> ApiError {
        ApiError { kind: ApiErrorKind::NoSpace, ..ApiError::raft(cause) }
    }

    /// Creates the error for a request that exceeds a limit which etcd does not have. The status is 503,
    /// which makes clients try another member. The cause is etcd's overload message followed by `limit`.
    pub fn busy(limit: &'static str) -> ApiError {
        ApiError::busy_with(limit, limit)
    }

    /// Like [`ApiError::busy`], with a cause that may differ from one request to the next. The log is
    /// throttled by `limit`, which must not differ.
    pub fn busy_with(limit: &'static str, what: impl std::fmt::Display) -> ApiError {
        let cause = format!("{TOO_MANY_REQUESTS}: {what}");
        ApiError { cause, http: Some(503), limit: Some(limit), ..ApiError::overloaded() }
    }

    /// Creates the error for a client that lacks the required permission.
    pub fn no_credentials() -> ApiError {
        ApiError::new(error_code::UNAUTHORIZED, "Insufficient credentials")
    }

    /// Creates the error for a write to an API that has no keys, while only the other API has authentication
    /// enabled.
    pub fn closed(api: Api) -> ApiError {
        let (closed, protected) = if api == Api::V2 { (2, 3) } else { (3, 2) };
        let cause = format!(
            "etcdserver: permission denied: the v{closed} API accepts no writes, because it has no keys and \
             only the v{protected} API has authentication: use the v{protected} API \
             (ETCDCTL_API={protected}), or enable authentication for the v{closed} API too"
        );
        ApiError { kind: ApiErrorKind::Closed, ..ApiError::new(error_code::UNAUTHORIZED, cause) }
    }

    /// Creates the error for a request to `api` by a client that is no user of the other API, while only that
    /// one has authentication enabled. `store-client` matches "the v2 API has users".
    pub fn needs_other_user(api: Api) -> ApiError {
        let (open, protected) = if api == Api::V2 { (2, 3) } else { (3, 2) };
        let cause = format!(
            "etcdserver: permission denied: the v{protected} API has users, so only they may use the \
             v{open} API: pass a v{protected} user's name and password, or add a v{protected} user with the \
             common name of the client's certificate, or enable authentication for the v{open} API too"
        );
        ApiError { kind: ApiErrorKind::Closed, ..ApiError::new(error_code::UNAUTHORIZED, cause) }
    }

    /// Creates the error for a request body that exceeds the size limit.
    pub fn too_large() -> ApiError {
        ApiError {
            kind: ApiErrorKind::TooLarge,
            ..ApiError::new(error_code::INVALID_FORM, "http: POST too large")
        }
    }

    /// Creates the error for a request body that did not arrive in time, with status 408.
    pub fn body_timeout(cause: impl Into<String>) -> ApiError {
        ApiError {
            kind: ApiErrorKind::BodyTimeout,
            http: Some(408),
            limit: Some("the form did not arrive in time"),
            ..ApiError::new(error_code::INVALID_FORM, cause)
        }
    }

    /// The limit that the request exceeded, for the log. The text contains no numbers, so repeated messages
    /// can be throttled by it.
    pub fn limit(&self) -> Option<&'static str> {
        self.limit
    }

    /// Creates an error with code 300, for a request that Raft did not commit or confirm.
    pub fn raft(cause: impl Into<String>) -> ApiError {
        ApiError { kind: ApiErrorKind::Unconfirmed, ..ApiError::new(error_code::RAFT_INTERNAL, cause) }
    }

    pub const fn status(&self) -> u16 {
        if let Some(status) = self.http {
            return status;
        }
        match self.code {
            100 => 404,
            101 | 105 => 412,
            102 | 108 => 403,
            error_code::UNAUTHORIZED => 401,
            error_code::RAFT_INTERNAL | error_code::LEADER_ELECTION => 500,
            _ => 400,
        }
    }

    /// Returns etcd's message for the error code.
    pub const fn message(&self) -> &'static str {
        match self.code {
            100 => "Key not found",
            101 => "Compare failed",
            102 => "Not a file",
            104 => "Not a directory",
            105 => "Key already exists",
            107 => "Root is read only",
            108 => "Directory not empty",
            error_code::UNAUTHORIZED => "The request requires user authentication",
            error_code::PREV_VALUE_REQUIRED => "PrevValue is Required in POST form",
            error_code::TTL_NOT_A_NUMBER => "The given TTL in POST form is not a number",
            error_code::INDEX_NOT_A_NUMBER => "The given index in POST form is not a number",
            error_code::INVALID_FIELD => "Invalid field",
            error_code::INVALID_FORM => "Invalid POST form",
            error_code::REFRESH_WITH_VALUE => "Value provided on refresh",
            error_code::REFRESH_WITHOUT_TTL => "A TTL must be provided on refresh",
            error_code::RAFT_INTERNAL => "Raft Internal Error",
            error_code::LEADER_ELECTION => "During Leader Election",
            401 => "The event in requested index is outdated and cleared",
            _ => "Client Internal Error",
        }
    }

    /// The JSON body of the response.
    pub fn body(&self) -> String {
        let mut out = format!("{{\"errorCode\":{},\"message\":\"{}\"", self.code, self.message());
        if !self.cause.is_empty() {
            out.push_str(",\"cause\":");
            json::write_lossy_string(&mut out, &self.cause);
        }
        let _ = writeln!(out, ",\"index\":{}}}", self.index);
        out
    }
}

impl From<TreeError> for ApiError {
    fn from(error: TreeError) -> ApiError {
        let is_path = !matches!(
            error.code,
            TreeErrorCode::CompareFailed | TreeErrorCode::EventCleared | TreeErrorCode::KeyTooLong
        );
        let cause = if is_path { user_path(&error.cause).to_owned() } else { error.cause };
        ApiError { index: error.index, ..ApiError::new(error.code.number(), cause) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exceeded_limit_is_named_after_etcds_message() {
        let busy = ApiError::busy_with("watches", "12 watches is the limit");
        assert_eq!(busy.status(), 503);
        assert_eq!(
            busy.body(),
            "{\"errorCode\":300,\"message\":\"Raft Internal Error\",\"cause\":\"etcdserver: too many \
             requests: 12 watches is the limit\",\"index\":0}\n"
        );
        assert_eq!(ApiError::body_timeout("slow").status(), 408);
        assert_eq!(busy.limit(), Some("watches"));
        assert_eq!(ApiError::body_timeout("12 bytes").limit(), ApiError::body_timeout("13 bytes").limit());
        assert_eq!(ApiError::overloaded().limit(), Some(TOO_MANY_REQUESTS));
        assert_eq!(ApiError::raft("etcdserver: request timed out").limit(), None);
    }

    #[test]
    fn errors_carry_cause_and_index() {
        let error = ApiError { index: 5, ..ApiError::new(100, "/nokey") };
        assert_eq!(
            error.body(),
            "{\"errorCode\":100,\"message\":\"Key not found\",\"cause\":\"/nokey\",\"index\":5}\n"
        );
        assert_eq!(
            ApiError::new(102, "").body(),
            "{\"errorCode\":102,\"message\":\"Not a file\",\"index\":0}\n"
        );
    }

    #[test]
    fn users_keys_map_to_paths_below_keys_root() {
        assert_eq!(full_path("/"), "/1");
        assert_eq!(full_path("/a/../../0/members"), "/1/0/members");
        assert_eq!(user_path("/1/a"), "/a");
    }
}
