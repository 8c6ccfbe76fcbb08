//! The table of a member's clients (`/weft/clients`): its JSON format, and the call that fetches it. etcd has
//! no equivalent.
//!
//! All times are milliseconds since 1970 on the member's clock. Subjects, issuers and user names come from
//! clients, so they must be [escaped](crate::printable) before they are printed.

use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::call::{HttpCall, decode};
use super::{Client, ClientError};

/// The path at which a member serves its table.
pub const PATH: &str = "/weft/clients";

/// The query that limits the table to the entries that [may be locked out](ClientRecord::may_be_locked_out).
pub const ONLY_REFUSED: &str = "only=refused";

/// How long a table must have been recording to know every client that connects once a week.
pub const COMPLETE_AFTER: Duration = Duration::from_hours(8 * 24);

/// How long a client counts as known after its last connection. This covers a monthly job.
pub const KNOWN_FOR: Duration = Duration::from_hours(35 * 24);

/// The organizational unit of the certificates that `cli` issues to itself for a single command.
pub const TRANSIENT_UNIT: &str = "weft-cli";

/// An ALPN protocol ID that marks a handshake whose only purpose is to fetch the member's certificate. No
/// server selects it, so it is offered beside a real protocol.
pub const PROBE_PROTOCOL: &[u8] = b"weft-probe";

/// Cuts off a name or a message that is too long for the table.
pub fn shorten(text: &str) -> String {
    const MAX_BYTES: usize = 256;
    text[..text.floor_char_boundary(MAX_BYTES)].to_owned()
}

/// The clients of one member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClientTable {
    /// When the table was read.
    pub now_ms: u64,
    /// When the member began this table. It begins a new one if the file is missing or damaged.
    pub recording_since_ms: u64,
    /// The latest period of over five minutes for which the table has no record, because the member was down,
    /// ran an earlier release, or could not save the table before it stopped.
    pub last_gap: Option<Gap>,
    /// The clients that did not fit.
    pub dropped: Dropped,
    /// Why the member cannot save the table at present. A restart would lose the latest entries.
    pub save_error: Option<String>,
    /// The member's client URLs that use TCP without TLS. They are not saved.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub plaintext_urls: Vec<String>,
    /// The clients, in no particular order.
    pub clients: Vec<ClientRecord>,
}

/// A period in which a member recorded nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Gap {
    /// The start of the period.
    pub from_ms: u64,
    /// The end of the period.
    pub until_ms: u64,
}

/// Counts the entries that a full table has dropped, or has had no room for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Dropped {
    /// The number of entries of clients that the member had admitted.
    pub admitted: u64,
    /// The latest time at which one of those clients was seen.
    pub last_seen_ms: Option<u64>,
    /// The number of entries of clients that the member had only ever refused.
    pub refused: u64,
}

/// The reason why a table may lack a client that connects once a week.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Incomplete {
    /// The table has only been recording for this long, which is less than [`COMPLETE_AFTER`].
    TooYoung(Duration),
    /// The table was full, and lacks a client that was seen within [`COMPLETE_AFTER`].
    Dropped,
    /// The member recorded nothing for this long, within [`COMPLETE_AFTER`].
    Gap(Duration),
}

impl ClientTable {
    /// Returns the reason why a client that connects once a week may be missing, or `None` if none can be.
    pub fn incomplete(&self) -> Option<Incomplete> {
        let age = |time_ms: u64| Duration::from_millis(self.now_ms.saturating_sub(time_ms));
        if self.dropped.last_seen_ms.is_some_and(|seen_ms| age(seen_ms) < COMPLETE_AFTER) {
            return Some(Incomplete::Dropped);
        }
        if age(self.recording_since_ms) < COMPLETE_AFTER {
            return Some(Incomplete::TooYoung(age(self.recording_since_ms)));
        }

        let gap = self.last_gap.filter(|gap| age(gap.until_ms) < COMPLETE_AFTER)?;
        Some(Incomplete::Gap(Duration::from_millis(gap.until_ms.saturating_sub(gap.from_ms))))
    }
}

/// Identifies a client. Programs that agree in all of these fields share one entry.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClientId {
    /// The client's IP address, or `None` on a Unix socket.
    pub address: Option<IpAddr>,
    /// The listener that it connects to.
    pub listener: Listener,
    /// The certificate that it presents. It is unverified if the client was never admitted.
    pub certificate: Option<Certificate>,
    /// Whether it is a `store --proxy`, whose own clients the member cannot see.
    pub is_proxy: bool,
    /// The first word of its `User-Agent` header, without the version: `weft` for `cli` and overlayd,
    /// `grpc-go` for the Kubernetes API server.
    pub program: Option<String>,
    /// The user as which it has authenticated. It is `None` while authentication is disabled.
    pub user: Option<String>,
}

/// A port or a socket on which a member serves clients.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Listener {
    /// The URL in `--listen-client-urls`, `--listen-client-http-urls` or `--listen-metrics-urls`.
    pub url: String,
    /// The member's address that the client connects to, which a URL with `0.0.0.0` does not show. It is
    /// `None` on a Unix socket.
    pub address: Option<IpAddr>,
    /// Whether the listener uses TLS.
    pub is_tls: bool,
    /// Whether the listener serves only metrics and health checks.
    pub is_metrics_only: bool,
}

/// A client's certificate. Hashes and numbers are in lowercase hexadecimal, without separators.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Certificate {
    /// The SHA-256 hash of the DER encoding.
    pub fingerprint: String,
    /// The subject, such as `O=system:masters, CN=admin`. Names are cut off after 256 bytes.
    pub subject: String,
    /// The subject's common name.
    pub common_name: Option<String>,
    /// The serial number, without leading zero bytes.
    pub serial: String,
    /// The issuer, formatted like the subject.
    pub issuer: String,
    /// The authority key identifier, which equals the subject key identifier of the issuing CA.
    pub issuer_key_id: Option<String>,
    /// When the certificate expires.
    pub expires_ms: u64,
    /// The entries of [`Revocations::revoked`](crate::Revocations::revoked) that would revoke it: `key-HASH`,
    /// and `host-ID` if it names a host.
    pub revoked_by: Vec<String>,
    /// Whether it is the restricted certificate of a worker host.
    pub is_worker: bool,
}

impl Certificate {
    /// Returns whether `cli` has issued it for a single command. Such certificates share one entry, which has
    /// no fingerprint, serial number, expiry or key.
    pub fn is_transient(&self) -> bool {
        self.subject.split(", ").any(|part| part.strip_prefix("OU=") == Some(TRANSIENT_UNIT))
    }
}

/// One client and its activity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClientRecord {
    /// The client.
    #[serde(flatten)]
    pub id: ClientId,
    /// When the member first admitted or refused it.
    pub first_seen_ms: u64,
    /// When it last had an admitted connection open. `None` means that it has only ever been refused.
    pub last_seen_ms: Option<u64>,
    /// When the member last accepted its credentials on a connection.
    pub last_admitted_ms: Option<u64>,
    /// The number of its open connections.
    pub connections: u64,
    /// The number of its open watches, in both APIs.
    pub watches: u64,
    /// The number of its finished requests since it was first seen. A gRPC stream counts as one request.
    pub requests: u64,
    /// The number of bytes that the member has received from it.
    pub received_bytes: u64,
    /// The number of bytes that the member has sent to it.
    pub sent_bytes: u64,
    /// The number of times in a row that it was refused for the latest reason, without a long pause.
    pub refusals: u64,
    /// The latest of these refusals.
    pub last_refusal: Option<Refusal>,
}

impl ClientRecord {
    /// Returns the refusal of the client's latest attempt to connect or to log in, if that attempt failed.
    /// Connections from before it may still be open.
    pub fn current_refusal(&self) -> Option<&Refusal> {
        self.last_refusal.as_ref().filter(|refusal| Some(refusal.at_ms) > self.last_admitted_ms)
    }

    /// Returns whether this entry may show that a client has lost its access within [`COMPLETE_AFTER`].
    pub fn may_be_locked_out(&self, now_ms: u64) -> bool {
        let Some(refusal) = self.current_refusal() else { return false };
        let is_recent = Duration::from_millis(now_ms.saturating_sub(refusal.at_ms)) <= COMPLETE_AFTER;
        is_recent && (self.last_seen_ms.is_some() || refusal.reason == RefusalReason::RejectsMember)
    }
}

/// A failed handshake or login.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Refusal {
    /// When it happened.
    pub at_ms: u64,
    /// The kind of the cause.
    pub reason: RefusalReason,
    /// The cause and its fix, as in the member's log.
    pub message: String,
}

/// The kind of a [`Refusal`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum RefusalReason {
    /// The client presented no certificate.
    NoCertificate,
    /// The member does not trust the CA of the client's certificate.
    UnknownCa,
    /// The client's certificate has expired, or is not valid yet.
    Expired,
    /// The client's certificate was revoked.
    Revoked,
    /// The client's certificate is unacceptable for another reason.
    BadCertificate,
    /// The client rejected the member's certificate with a TLS alert. It does so before it presents its own,
    /// so the refusal is in an entry that has only its address and the listener.
    RejectsMember,
    /// The client sent plaintext to a TLS listener.
    NotTls,
    /// The client sent a wrong password.
    WrongPassword,
    /// The handshake failed for another reason, or for one that only a later release knows.
    #[serde(other)]
    Other,
}

impl fmt::Display for RefusalReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            RefusalReason::NoCertificate => "no certificate",
            RefusalReason::UnknownCa => "untrusted CA",
            RefusalReason::Expired => "certificate expired or not valid yet",
            RefusalReason::Revoked => "certificate revoked",
            RefusalReason::BadCertificate => "bad certificate",
            RefusalReason::RejectsMember => "it rejects the member's certificate",
            RefusalReason::NotTls => "plaintext on a TLS port",
            RefusalReason::WrongPassword => "wrong password",
            RefusalReason::Other => "failed handshake",
        })
    }
}

impl Client {
    /// Returns the table of clients of the member at `client_url`, without failover. Returns `None` if the
    /// member keeps no table, because it runs etcd, or release 0.8.0 or earlier.
    ///
    /// # Errors
    /// Fails if the member is unreachable or its response is invalid. Returns [`ClientError::Http`] with 401
    /// or 403 if this client is not an administrator.
    pub async fn client_table(&self, client_url: &str) -> Result<Option<ClientTable>, ClientError> {
        self.table_at(client_url, PATH.to_owned()).await
    }

    /// Works like [`Self::client_table`], with [`ONLY_REFUSED`].
    ///
    /// # Errors
    /// Fails like [`Self::client_table`].
    pub async fn refused_clients(&self, client_url: &str) -> Result<Option<ClientTable>, ClientError> {
        self.table_at(client_url, format!("{PATH}?{ONLY_REFUSED}")).await
    }

    async fn table_at(&self, client_url: &str, target: String) -> Result<Option<ClientTable>, ClientError> {
        let endpoint = self.endpoint(client_url)?;
        let response = self.send_to(&endpoint, &HttpCall::get(target)).await?;
        if response.status == 404 {
            return Ok(None);
        }
        decode(&endpoint, &response, "the table of clients").map(Some)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: u64 = 86_400_000;

    #[test]
    fn a_table_is_complete_after_eight_days_without_a_gap_or_a_dropped_client() {
        let days = |count: u64| Duration::from_millis(count * DAY_MS);
        let old = ClientTable { now_ms: 30 * DAY_MS, ..ClientTable::default() };
        let gap_until = |day: u64| ClientTable {
            last_gap: Some(Gap { from_ms: (day - 1) * DAY_MS, until_ms: day * DAY_MS }),
            ..old.clone()
        };
        let dropped_on = |day: u64| ClientTable {
            dropped: Dropped { admitted: 1, last_seen_ms: Some(day * DAY_MS), refused: 0 },
            ..old.clone()
        };
        let young = ClientTable { recording_since_ms: 23 * DAY_MS, ..old.clone() };

        assert_eq!(young.incomplete(), Some(Incomplete::TooYoung(days(7))));
        assert_eq!(gap_until(23).incomplete(), Some(Incomplete::Gap(days(1))));
        assert_eq!(dropped_on(23).incomplete(), Some(Incomplete::Dropped));
        for complete in [gap_until(22), dropped_on(22), old.clone()] {
            assert_eq!(complete.incomplete(), None, "{complete:?}");
        }
    }
}
