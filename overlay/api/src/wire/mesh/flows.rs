//! The messages of `cli flows`. They use the same transport as the requests and reports of [probes](super).
//! This module performs no I/O.
//!
//! 1. `cli` generates a [`KeyPair`]. In the store, it writes [`permit_key`], which worker hosts may not
//!    write.
//! 2. It sends a [`FlowsRequest`] every few seconds. The first one starts a watch on each host, which ends
//!    with the last one, or after [`WATCH_TIMEOUT`] without any.
//! 3. Each host answers each request with a [`FlowReport`] of the whole watch, so a lost reply does no harm.
//!    The report is encrypted with HPKE (RFC 9180), because all hosts can read the replies.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD as BASE64};
use overlay_types::Subnet;
use rustls::crypto::aws_lc_rs::hpke::DH_KEM_X25519_HKDF_SHA256_CHACHA20_POLY1305 as HPKE;
use rustls::crypto::hpke::{EncapsulatedSecret, Hpke as _, HpkePrivateKey, HpkePublicKey};
use serde::{Deserialize, Serialize};

use super::ProbeRequest;
use super::reach::{Flow, Side};
use super::step::Step;
use crate::text::Text;

/// How long a host keeps watching without a request.
pub const WATCH_TIMEOUT: Duration = Duration::from_secs(20);
/// The `info` parameter of HPKE.
const CONTEXT: &[u8] = b"weft flows";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowsRequest {
    /// A step without any effect. A daemon that does not know `watch` answers it with a
    /// [`ProbeReport`](super::ProbeReport), and so reveals that it is too old.
    #[serde(flatten)]
    probes: ProbeRequest,
    pub watch: Watch,
}

impl FlowsRequest {
    /// All hosts take part in the watch, and those of the `awaited` ones that are too old respond as well.
    pub fn new(watch: Watch, awaited: BTreeSet<Subnet>) -> Self {
        let step = Some(Step::Release { session: 0, hosts: awaited });
        Self { probes: ProbeRequest { step, ..ProbeRequest::new(1, 0, 0) }, watch }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watch {
    /// The key for which the reports are encrypted. It also identifies the watch.
    pub key: PublicKey,
    pub selection: Selection,
    pub is_last: bool,
}

/// The connections that a host reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Selection {
    All,
    /// Those to its own containers that enabling `Isolate` would refuse, including recently closed ones.
    IfIsolated,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FlowsReply {
    Report(SealedReport),
    /// The host does not watch, for this reason.
    Refusal(String),
}

/// An encrypted [`FlowReport`], in base64.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedReport {
    secret: String,
    ciphertext: String,
}

/// All that a host has seen during one watch. It has no payloads.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowReport {
    pub watched_ms: u64,
    pub observations: Vec<(Observation, Counts)>,
    /// The approximate number of new connections and failed lookups that sampling has left out.
    pub missed: u64,
    /// Whether the host has left out observations, because they were too many.
    pub is_truncated: bool,
    pub gaps: BTreeSet<Gap>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Observation {
    pub subject: Subject,
    pub outcome: Outcome,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Subject {
    Connection(ObservedFlow),
    Lookup { client: IpAddr, name: Text },
}

/// A flow with the address translations of the reporting host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ObservedFlow {
    #[serde(flatten)]
    pub flow: Flow,
    /// The destination before DNAT, if it differs from the server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dialled: Option<SocketAddr>,
    /// The client's address after SNAT, if it differs. The server's host sees this address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub masqueraded: Option<IpAddr>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    /// The connections that are open now.
    pub open: u64,
    /// The connections or lookups that have begun during the watch.
    pub new: u64,
}

/// What has become of a connection or a lookup, as far as one host can tell.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(tag = "outcome", rename_all = "snake_case")]
pub enum Outcome {
    Connected,
    /// The connection has only just begun.
    Connecting,
    /// Datagrams have passed without a reply, which many protocols never send.
    Sent,
    NothingListens,
    NoContainer,
    /// The service address has no replica that could take the connection.
    NoReplica,
    /// Network isolation has refused it. `by` is as in [`Decision`](super::reach::Decision).
    Refused {
        side: Side,
        by: Vec<String>,
    },
    /// This firewall rule of the reporting host has dropped or rejected it.
    Dropped {
        rule: String,
    },
    /// The handshake has not completed, for an unknown cause.
    Unanswered,
    /// The reply was a TCP reset, from an unknown sender.
    Reset,
    /// The connection has neither worked nor left any evidence.
    Failed,
    NoSuchName,
    /// The name is known, but none of its containers is available.
    NoAddress,
    /// The DNS server has answered with SERVFAIL.
    LookupFailed,
}

impl Outcome {
    pub fn is_failure(&self) -> bool {
        !matches!(self, Self::Connected | Self::Connecting | Self::Sent)
    }

    /// Returns whether this is a failure with a known cause.
    pub fn is_cause(&self) -> bool {
        self.is_failure() && !matches!(self, Self::Unanswered | Self::Reset | Self::Failed)
    }
}

/// A kind of connection that a host cannot see.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Gap {
    /// Those between the containers on one bridge, because they bypass netfilter.
    Bridged,
    /// Those that its firewall drops, because it cannot trace packets.
    Dropped,
}

/// Returns the key whose existence permits a watch in a network whose leases are in the store.
pub fn permit_key(prefix: &str, key: PublicKey) -> String {
    format!("{}/mesh/flows/{}", prefix.trim_end_matches('/'), BASE64.encode(key.0))
}

/// An X25519 public key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PublicKey([u8; 32]);

impl PublicKey {
    /// Encrypts a report. Returns `None` if the key is invalid.
    pub fn seal(self, report: &FlowReport) -> Option<SealedReport> {
        let json = serde_json::to_vec(report).ok()?;
        let (secret, ciphertext) = HPKE.seal(CONTEXT, &[], &json, &HpkePublicKey(self.0.to_vec())).ok()?;
        Some(SealedReport { secret: BASE64.encode(secret.0), ciphertext: BASE64.encode(ciphertext) })
    }
}

/// The keys of one watch. The private key never leaves the memory of `cli`.
pub struct KeyPair {
    pub public: PublicKey,
    private: HpkePrivateKey,
}

impl KeyPair {
    /// Returns `None` if the system provides no random numbers.
    pub fn generate() -> Option<Self> {
        let (public, private) = HPKE.generate_key_pair().ok()?;
        Some(Self { public: PublicKey(public.0.try_into().ok()?), private })
    }

    /// Returns the JSON of a report, or `None` if it was not encrypted for this key.
    pub fn open(&self, sealed: &SealedReport) -> Option<String> {
        let secret = EncapsulatedSecret(BASE64.decode(&sealed.secret).ok()?);
        let ciphertext = BASE64.decode(&sealed.ciphertext).ok()?;
        String::from_utf8(HPKE.open(&secret, CONTEXT, &[], &ciphertext, &self.private).ok()?).ok()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::wire::mesh::reach::ReachRequest;

    #[test]
    fn only_the_requester_can_read_a_report() {
        let [own, other] = [(); 2].map(|()| KeyPair::generate().unwrap());
        let report = FlowReport { missed: 7, ..FlowReport::default() };
        let sealed = own.public.seal(&report).unwrap();

        assert_eq!(serde_json::from_str::<FlowReport>(&own.open(&sealed).unwrap()).unwrap(), report);
        assert_eq!(other.open(&sealed), None);
    }

    #[test]
    fn older_daemon_takes_a_request_for_a_step_without_probes() {
        let [own, other]: [Subnet; 2] = ["10.0.1.0/24", "10.0.2.0/24"].map(|text| text.parse().unwrap());
        let watch = Watch { key: PublicKey([9; 32]), selection: Selection::All, is_last: false };
        let request = FlowsRequest::new(watch, [own].into());
        let json = serde_json::to_string(&request).unwrap();

        assert_eq!(serde_json::from_str::<FlowsRequest>(&json).unwrap(), request);
        assert!(serde_json::from_str::<ReachRequest>(&json).is_err());
        assert_eq!(ProbeRequest::parse(&json).unwrap().peers(own, [other].into_iter()), Some([].into()));
    }
}
