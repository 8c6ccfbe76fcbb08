//! The causes of failed store requests, by which `cli` chooses its advice.
//!
//! The stable variants of `ClientError`, and gRPC's status, can carry a cause only as text. The client
//! therefore builds its messages from these constants, and only this module reads them back.

pub const TLS: &str = "TLS: ";
pub const WRONG_CA: &str = "wrong CA: ";
pub const NO_CERTIFICATE: &str = "none was given";
pub const NO_RESPONSE: &str = "timed out waiting for the answer";
pub const NO_V2_API: &str =
    "the server has no v2 API (etcd 3.6 has none, 3.4 and 3.5 have it with --enable-v2); use the v3 API";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureCause {
    /// The only endpoint is the default one, and it accepts no connection.
    DefaultEndpoint,
    NoResponse,
    Refused,
    NoSocket,
    SocketDenied,
    WrongCa,
    NoClientCertificate,
    NeedsTls,
    NoV2Api,
}

impl FailureCause {
    /// Returns the cause in the message of a client error. The literals are Go's and etcd's wording, which
    /// the client and the store must keep for compatibility.
    pub fn of(message: &str) -> Option<Self> {
        let is_socket = message.contains("dial unix ");
        let has_one_attempt = !message.contains("error #1: ");
        let causes = [
            (Self::DefaultEndpoint, has_one_attempt && message.contains("dial tcp 127.0.0.1:2379: ")),
            (Self::NoResponse, message.contains(NO_RESPONSE)),
            (Self::Refused, message.ends_with("connect: connection refused")),
            (Self::NoSocket, is_socket && message.ends_with("no such file or directory")),
            (Self::SocketDenied, is_socket && message.ends_with("permission denied")),
            (Self::WrongCa, message.contains(&format!("{TLS}{WRONG_CA}"))),
            (Self::NoClientCertificate, message.contains(NO_CERTIFICATE)),
            (Self::NeedsTls, message.contains("HTTP request to an HTTPS server")),
            (Self::NoV2Api, message.ends_with(NO_V2_API)),
        ];
        causes.into_iter().find_map(|(cause, applies)| applies.then_some(cause))
    }
}

/// Returns whether an attempt has failed in TLS, so the member runs, but one side does not trust the other.
pub fn is_tls_error(attempt: &str) -> bool {
    attempt.starts_with(TLS)
}
