//! The optional audit log: one JSON line for each change that a client asks this member to replicate.
//!
//! [`change`] describes a change without its values, and [`file`] writes the lines without ever making a
//! request wait. The member that receives a request logs it, because only that member knows the client.

mod change;
mod file;

use std::net::IpAddr;
use std::sync::Arc;

use serde::Serialize;
use smol_str::SmolStr;

pub(super) use self::change::Change;
pub use self::file::AuditLog;
use super::clients::request;
use crate::client::clients::ClientId;
use crate::os::clock::now_ns;
use crate::wire::v2::{ApiError, ApiErrorKind, rfc3339};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Outcome {
    Applied,
    Refused,
    /// The request has timed out, or its client has given up. It may still be applied.
    Unknown,
}

/// A change that is being replicated. Dropping it writes its line, so a client cannot hide a write by
/// disconnecting.
pub(super) struct AuditEntry {
    log: Arc<AuditLog>,
    client: Option<Arc<ClientId>>,
    user: Option<SmolStr>,
    pub(super) change: Change,
    outcome: Outcome,
    error: Option<String>,
}

#[derive(Serialize)]
struct Line<'a> {
    time: String,
    #[serde(flatten)]
    change: &'a Change,
    result: Outcome,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<&'a str>,
    client: Option<LineClient<'a>>,
}

#[derive(Serialize)]
struct LineClient<'a> {
    address: Option<IpAddr>,
    listener: &'a str,
    program: Option<&'a str>,
    user: Option<&'a str>,
    subject: Option<&'a str>,
    fingerprint: Option<&'a str>,
}

impl AuditEntry {
    /// Begins an entry for the current request's client. Returns `None` if there is no log, or if `describe`
    /// finds nothing to log.
    pub(super) fn begin(
        log: Option<&Arc<AuditLog>>,
        describe: impl FnOnce() -> Option<Change>,
    ) -> Option<Box<AuditEntry>> {
        let log = Arc::clone(log?);
        let change = describe()?;
        log.expect_line();

        let (client, user) = (request::client(), request::user());
        Some(Box::new(AuditEntry { log, client, user, change, outcome: Outcome::Unknown, error: None }))
    }

    pub(super) fn set_applied(&mut self) {
        self.outcome = Outcome::Applied;
    }

    pub(super) fn set_refused(&mut self, why: &impl ToString) {
        self.outcome = Outcome::Refused;
        self.error = Some(why.to_string());
    }

    pub(super) fn set_failed(&mut self, error: &ApiError) {
        match error.kind {
            ApiErrorKind::Unconfirmed => self.error = Some(error.cause.clone()),
            // The cause of a failed comparison contains values.
            ApiErrorKind::Invalid => self.set_refused(&error.message()),
            _ => self.set_refused(&error.cause),
        }
    }

    fn line(&self) -> String {
        let client = self.client.as_deref().map(|client| LineClient {
            address: client.address,
            listener: &client.listener.url,
            program: client.program.as_deref(),
            user: self.user.as_deref(),
            subject: client.certificate.as_ref().map(|certificate| &*certificate.subject),
            fingerprint: client.certificate.as_ref().map(|certificate| &*certificate.fingerprint),
        });
        let time = rfc3339(now_ns());
        let line =
            Line { time, change: &self.change, result: self.outcome, error: self.error.as_deref(), client };
        serde_json::to_string(&line).expect("the line has only string keys")
    }
}

impl Drop for AuditEntry {
    fn drop(&mut self) {
        self.log.append(&self.line());
    }
}
