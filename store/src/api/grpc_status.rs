//! Maps the store's errors to gRPC statuses. The messages are the same as etcd's, because clients compare
//! them.

use std::borrow::Cow;

use hyper::StatusCode;
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use crate::auth;
use crate::keyspace::v3::records::ArchiveError;
use crate::keyspace::v3::{V3Error, V3Refusal};
use crate::wire::v2::{ApiError, ApiErrorKind};
use crate::wire::v3_request::InvalidRequest;

const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
const GRPC_MESSAGE: HeaderName = HeaderName::from_static("grpc-message");
/// The bytes of a message that must be escaped in a header (gRPC over HTTP/2, "Percent-Encoded").
const ENCODED: &AsciiSet = &CONTROLS.add(b'%');

/// A gRPC status code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum GrpcCode {
    Cancelled = 1,
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    DataLoss = 15,
    Unauthenticated = 16,
}

impl GrpcCode {
    /// Returns the code's name in Go, which the metrics use as a label.
    pub(super) fn name(self) -> &'static str {
        match self {
            GrpcCode::Cancelled => "Canceled",
            GrpcCode::Unknown => "Unknown",
            GrpcCode::InvalidArgument => "InvalidArgument",
            GrpcCode::DeadlineExceeded => "DeadlineExceeded",
            GrpcCode::NotFound => "NotFound",
            GrpcCode::PermissionDenied => "PermissionDenied",
            GrpcCode::ResourceExhausted => "ResourceExhausted",
            GrpcCode::FailedPrecondition => "FailedPrecondition",
            GrpcCode::OutOfRange => "OutOfRange",
            GrpcCode::Unimplemented => "Unimplemented",
            GrpcCode::Internal => "Internal",
            GrpcCode::Unavailable => "Unavailable",
            GrpcCode::DataLoss => "DataLoss",
            GrpcCode::Unauthenticated => "Unauthenticated",
        }
    }
}

/// The status of a failed gRPC call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct GrpcStatus {
    pub(super) code: GrpcCode,
    pub(super) message: Cow<'static, str>,
}

impl GrpcStatus {
    pub(super) fn new(code: GrpcCode, message: impl Into<Cow<'static, str>>) -> GrpcStatus {
        GrpcStatus { code, message: message.into() }
    }

    /// Returns the error for a member that knows of no leader.
    pub(super) fn no_leader() -> GrpcStatus {
        GrpcStatus::new(GrpcCode::Unavailable, "etcdserver: no leader")
    }

    /// Returns the error for a call that ends because the member stops. Clients resume on another member.
    pub(super) fn stopped() -> GrpcStatus {
        GrpcStatus::new(GrpcCode::Unavailable, "etcdserver: server stopped")
    }

    /// Returns the error for a result that belongs to another kind of request.
    pub(super) fn unexpected_result() -> GrpcStatus {
        GrpcStatus::new(GrpcCode::Internal, "etcdserver: the result does not match the request type")
    }

    /// Returns the error for a write that is rejected for lack of space.
    pub(super) fn no_space() -> GrpcStatus {
        GrpcStatus::new(GrpcCode::ResourceExhausted, "etcdserver: mvcc: database space exceeded")
    }

    /// Returns the error for a request that exceeds `--max-request-bytes`.
    pub(super) fn too_large() -> GrpcStatus {
        GrpcStatus::new(GrpcCode::InvalidArgument, "etcdserver: request is too large")
    }

    /// Returns the error for a message that cannot be decoded as the call's request type.
    pub(super) fn undecodable(error: &prost::DecodeError) -> GrpcStatus {
        GrpcStatus::new(GrpcCode::Internal, format!("grpc: error unmarshalling request: {error}"))
    }

    /// Returns the corresponding HTTP status, using the mapping of etcd 3.5 and later.
    pub(super) fn http(&self) -> StatusCode {
        match self.code {
            GrpcCode::InvalidArgument | GrpcCode::OutOfRange | GrpcCode::FailedPrecondition => {
                StatusCode::BAD_REQUEST
            }
            GrpcCode::Unauthenticated => StatusCode::UNAUTHORIZED,
            GrpcCode::PermissionDenied => StatusCode::FORBIDDEN,
            GrpcCode::NotFound => StatusCode::NOT_FOUND,
            GrpcCode::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
            GrpcCode::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            GrpcCode::Unimplemented => StatusCode::NOT_IMPLEMENTED,
            GrpcCode::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
            GrpcCode::Cancelled => StatusCode::REQUEST_TIMEOUT,
            GrpcCode::Unknown | GrpcCode::Internal | GrpcCode::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }

    /// Writes the status to the `grpc-status` and `grpc-message` headers.
    pub(super) fn write(&self, headers: &mut HeaderMap) {
        headers.insert(GRPC_STATUS, HeaderValue::from(self.code as u16));
        // Unlike etcd, the store never applies a write that fails with this error, so a client can resend it.
        if *self == GrpcStatus::no_space() {
            headers.insert(store_client::REJECTED_METADATA, HeaderValue::from_static("true"));
        }
        let message = utf8_percent_encode(&self.message, ENCODED).to_string();
        if let Ok(message) = HeaderValue::from_str(&message) {
            headers.insert(GRPC_MESSAGE, message);
        }
    }
}

/// Returns the trailers of a successful call.
pub(super) fn ok() -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert(GRPC_STATUS, HeaderValue::from_static("0"));
    trailers
}

impl From<V3Refusal> for GrpcStatus {
    fn from(refusal: V3Refusal) -> GrpcStatus {
        let code = match refusal {
            V3Refusal::NoKey
            | V3Refusal::KeyNotFound
            | V3Refusal::ValueProvided
            | V3Refusal::LeaseProvided
            | V3Refusal::TooManyOps
            | V3Refusal::DuplicateKey
            | V3Refusal::InvalidSort => GrpcCode::InvalidArgument,
            V3Refusal::LeaseNotFound => GrpcCode::NotFound,
            V3Refusal::LeaseExists => GrpcCode::FailedPrecondition,
            V3Refusal::LeaseTtlTooLarge | V3Refusal::Compacted | V3Refusal::FutureRevision => {
                GrpcCode::OutOfRange
            }
            V3Refusal::ResponseTooLarge => {
                let advice = "ask for fewer keys at a time, or omit `prev_kv`";
                return GrpcStatus::new(GrpcCode::ResourceExhausted, format!("{refusal}: {advice}"));
            }
            V3Refusal::Users(refusal) => return refusal.into(),
        };
        GrpcStatus::new(code, refusal.to_string())
    }
}

impl From<InvalidRequest> for GrpcStatus {
    fn from(invalid: InvalidRequest) -> GrpcStatus {
        GrpcStatus::new(GrpcCode::InvalidArgument, invalid.to_string())
    }
}

impl From<auth::UserRefusal> for GrpcStatus {
    fn from(refusal: auth::UserRefusal) -> GrpcStatus {
        use crate::auth::UserRefusal as Why;
        let code = match refusal {
            Why::NoName
            | Why::NoRoleName
            | Why::NoPermission
            | Why::InvalidManagement
            | Why::WrongPassword => GrpcCode::InvalidArgument,
            Why::Denied => GrpcCode::PermissionDenied,
            Why::InvalidToken => GrpcCode::Unauthenticated,
            Why::NoSecret => GrpcCode::Unavailable,
            Why::UserExists
            | Why::NoUser
            | Why::RoleExists
            | Why::NoRole
            | Why::RoleNotGranted
            | Why::PermissionNotGranted
            | Why::NoRootUser
            | Why::NoRootRole
            | Why::NoTokens
            | Why::NotEnabled => GrpcCode::FailedPrecondition,
        };
        GrpcStatus::new(code, refusal.to_string())
    }
}

impl From<V3Error> for GrpcStatus {
    fn from(failure: V3Error) -> GrpcStatus {
        match failure {
            V3Error::Refused(refusal) => refusal.into(),
            V3Error::Archive(error) => error.into(),
        }
    }
}

impl From<ArchiveError> for GrpcStatus {
    fn from(error: ArchiveError) -> GrpcStatus {
        GrpcStatus::new(GrpcCode::Internal, format!("etcdserver: {error}"))
    }
}

/// Converts the errors of code that is shared with the v2 API, such as replication and quorum reads.
impl From<ApiError> for GrpcStatus {
    fn from(error: ApiError) -> GrpcStatus {
        let code = match error.kind {
            ApiErrorKind::TooLarge => return GrpcStatus::too_large(),
            ApiErrorKind::NoSpace => return GrpcStatus::no_space(),
            ApiErrorKind::Invalid => GrpcCode::InvalidArgument,
            ApiErrorKind::BodyTimeout => GrpcCode::DeadlineExceeded,
            ApiErrorKind::Overloaded => GrpcCode::ResourceExhausted,
            ApiErrorKind::Closed => GrpcCode::PermissionDenied,
            ApiErrorKind::Corrupt => GrpcCode::DataLoss,
            ApiErrorKind::Unconfirmed => GrpcCode::Unavailable,
        };
        GrpcStatus::new(code, error.cause)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn replication_fails_with_the_codes_that_clients_act_on() {
        let timeout = "etcdserver: request timed out";
        for (error, code, message) in [
            (ApiError::overloaded(), GrpcCode::ResourceExhausted, "etcdserver: too many requests"),
            (
                ApiError::busy("watches"),
                GrpcCode::ResourceExhausted,
                "etcdserver: too many requests: watches",
            ),
            (ApiError::raft(timeout), GrpcCode::Unavailable, timeout),
            (ApiError::corrupt(), GrpcCode::DataLoss, "etcdserver: corrupt cluster"),
            (
                ApiError::no_space("no space: 3 MiB are left"),
                GrpcCode::ResourceExhausted,
                "etcdserver: mvcc: database space exceeded",
            ),
            (ApiError::too_large(), GrpcCode::InvalidArgument, "etcdserver: request is too large"),
            (ApiError::body_timeout("late"), GrpcCode::DeadlineExceeded, "late"),
        ] {
            assert_eq!(GrpcStatus::from(error), GrpcStatus::new(code, message));
        }
    }

    #[test]
    fn the_kind_and_not_the_wording_tells_a_client_to_resend_a_write() {
        let invites_resending = |error: ApiError| {
            let mut headers = HeaderMap::new();
            GrpcStatus::from(error).write(&mut headers);
            headers.contains_key(store_client::REJECTED_METADATA)
        };

        assert!(invites_resending(ApiError::no_space("etcdserver: the disk is full")));
        assert!(!invites_resending(ApiError::raft("the request timed out")));
        assert!(!invites_resending(ApiError::no_credentials()));
    }

    #[test]
    fn message_is_percent_encoded_in_the_header() {
        let mut headers = HeaderMap::new();
        GrpcStatus::new(GrpcCode::Internal, "100%\nä").write(&mut headers);
        assert_eq!(headers["grpc-status"], "13");
        assert_eq!(headers["grpc-message"], "100%25%0A%C3%A4");
    }
}
