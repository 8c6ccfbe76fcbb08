//! The messages that `cli ping-mesh` exchanges with the overlayd daemons through the store. The messages of
//! `cli health` are in [`node_report`], those of `cli reach` in [`reach`], and those of `cli flows` in
//! [`flows`]. This module performs no I/O.
//!
//! 1. `cli` writes a [`ProbeRequest`] to `<prefix>/mesh/requests/<id>` (id: 16 hex digits; TTL [`TTL_S`]).
//! 2. Every daemon sees it, sends an [`Echo`] over the overlay to the device address (the subnet base) of
//!    every other lease, UDP port [`PORT`], and writes its [`ProbeReport`] to
//!    `<prefix>/mesh/results/<id>/<a.b.c.d-len>` with the same TTL.
//! 3. `cli` reads the reports. A lease without a report belongs to a host whose daemon is down or is
//!    flanneld.
//!
//! One run of `cli ping-mesh` has several requests: see [`step`].
//!
//! With [`ProbeRequest::containers`], each daemon briefly emulates a container on its host, the *probe
//! endpoint*. Probes between these endpoints take the same path as container traffic. overlayd's `diagnosis`
//! module describes all kinds of probes.
//!
//! A daemon that needs longer writes [`started_key`], and `cli` then waits for it.
//!
//! A request can also address a single daemon ([`ProbeRequest::only`]). That one sends no probes, and its
//! report only shows that it is alive.

mod echo;
mod firewall_fix;
mod fix;
pub mod flows;
mod group;
mod host;
pub mod keepalive;
pub mod monitor;
pub mod node_report;
pub mod reach;
pub mod step;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use overlay_types::{Family, Subnet, number};
use serde::{Deserialize, Serialize};

pub use self::echo::{ECHO_BYTES, Echo, MAGIC};
pub use self::firewall_fix::{Firewall, Packets};
pub use self::fix::{Fix, UNTIL_BOOT};
pub use self::group::ProbeGroup;
pub use self::host::{ContainerPath, Encryption, FIX, Fault, HostState, PathDetails, Unprobed, with_purpose};
use self::step::Step;
use crate::wire::lease::{parse_subnet_key, subnet_key};

/// The version of requests, reports and datagrams.
pub const VERSION: u32 = 1;
/// UDP port on which daemons answer echoes, on their device's address only.
pub const PORT: u16 = 8473;
/// The error of a [`Probe`] that was sent but not answered. It is part of the format, so it must not change.
pub const NO_ANSWER: &str = "no answer";
/// How long requests and reports stay in the store, in seconds.
pub const TTL_S: u64 = 60;
/// The longest time that a request may take; the rest of the TTL is for reading the report.
pub const MAX_DURATION: Duration = Duration::from_secs(50);
/// The maximum number of probes per peer in one request.
pub const MAX_COUNT: u32 = 100;
const STARTED: &str = "started-";

/// A request from `cli ping-mesh` to the daemons.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeRequest {
    /// [`VERSION`].
    pub version: u32,
    pub count: u32,
    /// Milliseconds between two probes to the same peer.
    pub interval_ms: u64,
    /// Milliseconds to wait for answers after the last probe.
    pub timeout_ms: u64,
    /// If set, only the holder of this subnet reports, without probing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub only: Option<Subnet>,
    /// Whether to probe the path of container traffic as well.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub containers: bool,
    /// Selects which hosts take part, and how. Without a step, each host probes all others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub step: Option<Step>,
    /// The hosts that neither send nor get probes in this step, so that nobody waits for their replies. They
    /// still report.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub skipped: BTreeSet<Subnet>,
    /// Whether the hosts should shorten their reports with [`ProbeReport::groups`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accepts_groups: bool,
}

/// The reason why a request is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    #[error("not a request of `cli ping-mesh`: {0}")]
    Json(String),
    #[error(
        "a request has version {0}, but overlayd supports version {VERSION}: use the same release of cli and \
         overlayd"
    )]
    Version(u32),
    #[error("count {0} is out of range (1 to {MAX_COUNT})")]
    Count(u32),
    #[error("count * interval + timeout is {0} ms, more than {max} ms", max = MAX_DURATION.as_millis())]
    TooLong(u128),
}

impl ProbeRequest {
    /// Asks every daemon for echoes to all others.
    pub const fn new(count: u32, interval_ms: u64, timeout_ms: u64) -> Self {
        Self {
            version: VERSION,
            count,
            interval_ms,
            timeout_ms,
            only: None,
            containers: false,
            step: None,
            skipped: BTreeSet::new(),
            accepts_groups: false,
        }
    }

    /// Asks the daemon that holds `subnet` whether it is alive.
    pub fn to_one(subnet: Subnet) -> Self {
        Self { only: Some(subnet), ..Self::new(1, 0, 0) }
    }

    /// Parses and checks a request.
    ///
    /// # Errors
    /// Fails if it is malformed or exceeds a limit.
    pub fn parse(text: &str) -> Result<Self, RequestError> {
        let request: Self = serde_json::from_str(text).map_err(|e| RequestError::Json(e.to_string()))?;
        request.check()?;
        Ok(request)
    }

    /// Returns the hosts that the host with the subnet `own` must probe in this request's step, or `None` if
    /// there is no step or the host does not take part in it. `others` lists all other hosts.
    pub fn peers(&self, own: Subnet, others: impl Iterator<Item = Subnet>) -> Option<BTreeSet<Subnet>> {
        let peers = self.step.as_ref()?.peers(own, others)?;
        Some(if self.skipped.contains(&own) { BTreeSet::new() } else { &peers - &self.skipped })
    }

    /// How long the probes take at most.
    pub fn duration(&self) -> Duration {
        let sending = u64::from(self.count).saturating_mul(self.interval_ms);
        Duration::from_millis(sending.saturating_add(self.timeout_ms))
    }

    /// Checks the limits.
    ///
    /// # Errors
    /// Returns the first limit that the request violates.
    pub fn check(&self) -> Result<(), RequestError> {
        if self.version != VERSION {
            return Err(RequestError::Version(self.version));
        }
        if !(1..=MAX_COUNT).contains(&self.count) {
            return Err(RequestError::Count(self.count));
        }
        if self.duration() > MAX_DURATION {
            return Err(RequestError::TooLong(self.duration().as_millis()));
        }
        Ok(())
    }
}

/// One daemon's response to a [`ProbeRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeReport {
    /// [`VERSION`].
    pub version: u32,
    pub subnet: Subnet,
    /// The reporting host's underlay address.
    pub public_ip: IpAddr,
    pub hostname: String,
    /// The systemd service that runs overlayd, without `.service`, if that is not `overlayd`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unit: Option<String>,
    /// One entry for each lease that the host was asked to probe, by subnet.
    pub probes: Vec<Probe>,
    /// The state of the host itself, if the request has `containers`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<HostState>,
    /// The IPv6 probe results in a dual-stack network, one for each host that has an IPv6 subnet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ipv6: Vec<Probe>,
    /// The IPv6 counterpart of `host`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6_host: Option<HostState>,
    /// In response to [`Step::Release`], whether the host has run without stalling since [`Step::Attend`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub was_steady: Option<bool>,
    /// The longest time for which the probes had to wait for the CPU.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag_ms: Option<u64>,
    /// Further entries of `probes` and `ipv6`, in a shorter form.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<ProbeGroup>,
}

/// The result of probing one peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    pub subnet: Subnet,
    /// The peer's underlay address.
    pub public_ip: IpAddr,
    pub sent: u32,
    /// The number of replies that arrived before the timeout.
    pub received: u32,
    /// Round-trip times; `None` without an answer.
    pub rtt_us: Option<Rtt>,
    /// The reason why no reply arrived, as far as the reporting host knows.
    pub error: Option<String>,
    /// More about the path to the peer, if the request has `containers`.
    #[serde(rename = "way", default, skip_serializing_if = "Option::is_none")]
    pub details: Option<PathDetails>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rtt {
    pub min: u64,
    /// The median. With an even number of replies, it is the larger of the two middle values.
    pub median: u64,
    pub max: u64,
}

pub fn requests_dir(prefix: &str) -> String {
    format!("{}/mesh/requests", prefix.trim_end_matches('/'))
}

pub fn request_key(prefix: &str, id: &str) -> String {
    format!("{}/{id}", requests_dir(prefix))
}

/// Returns the directory of a request's reports. Create it with a TTL of [`TTL_S`], or it remains after its
/// keys have expired.
pub fn results_dir(prefix: &str, id: &str) -> String {
    format!("{}/mesh/results/{id}", prefix.trim_end_matches('/'))
}

/// The key of one daemon's report.
pub fn result_key(prefix: &str, id: &str, subnet: Subnet) -> String {
    format!("{}/{}", results_dir(prefix, id), subnet_key(subnet))
}

/// The key with which a daemon announces that its report is in progress.
pub fn started_key(prefix: &str, id: &str, subnet: Subnet) -> String {
    format!("{}/{STARTED}{}", results_dir(prefix, id), subnet_key(subnet))
}

/// Returns the subnet in a [`started_key`].
pub fn parse_started_key(key: &str) -> Option<Subnet> {
    parse_subnet_key(key.rsplit('/').next()?.strip_prefix(STARTED)?)
}

/// Parses the request ID from a full key or its last component. Returns `None` unless it is 16 lower-case hex
/// digits.
pub fn parse_id(key: &str) -> Option<u64> {
    let name = key.rsplit('/').next()?;
    let valid = name.len() == 16 && name.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    u64::from_str_radix(name, 16).ok().filter(|_| valid)
}

/// Formats a request ID.
pub fn format_id(id: u64) -> String {
    format!("{id:016x}")
}

/// Another host's lease, as the daemon passes it to the probes, the DNS server and the firewall.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeTarget {
    /// The peer's subnet. Probes are sent to its base address.
    pub subnet: Subnet,
    /// The subnet by which `cli` identifies the peer. For the IPv6 part of a dual-stack lease, this is the
    /// IPv4 subnet.
    pub host: Subnet,
    /// The peer's underlay address.
    pub public_ip: IpAddr,
    /// The reason why the lease has no route and so cannot be probed, if it was skipped.
    pub skip: Option<String>,
}

/// The length of an IP header without options.
pub fn ip_header_bytes(family: Family) -> u16 {
    match family {
        Family::V4 => 20,
        Family::V6 => 40,
    }
}

/// The name prefix of the bridge ports from which `cli ping-mesh` probes as a container.
pub const PROBE_DEVICE_PREFIX: &str = "mesh.";

/// The address from which `cli ping-mesh` probes as a container: the last host address, which runtimes assign
/// last. `None` if the subnet has fewer than eight addresses.
pub fn probe_address(subnet: Subnet) -> Option<IpAddr> {
    let family = subnet.family();
    (subnet.len() <= family.bits() - 3).then(|| family.address(number(subnet.last()) - 1))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn the_json_is_as_documented() {
        let request = r#"{"version":1,"count":3,"interval_ms":100,"timeout_ms":1000}"#;
        assert_eq!(serde_json::to_string(&ProbeRequest::parse(request).unwrap()).unwrap(), request);
        let to_one = ProbeRequest::to_one("172.17.9.0/24".parse().unwrap());
        let text = r#"{"version":1,"count":1,"interval_ms":0,"timeout_ms":0,"only":"172.17.9.0/24"}"#;
        assert_eq!(
            (serde_json::to_string(&to_one).unwrap().as_str(), ProbeRequest::parse(text)),
            (text, Ok(to_one))
        );
        let report = r#"{"version":1,"subnet":"172.17.71.0/24","public_ip":"192.168.31.65","hostname":"n1","probes":[{"subnet":"172.17.9.0/24","public_ip":"192.168.31.66","sent":3,"received":3,"rtt_us":{"min":1,"median":2,"max":3},"error":null}]}"#;
        let parsed: ProbeReport = serde_json::from_str(report).unwrap();
        assert_eq!(serde_json::to_string(&parsed).unwrap(), report);
    }

    #[test]
    fn requests_are_bounded() {
        let good = ProbeRequest {
            version: 1,
            count: 3,
            interval_ms: 100,
            timeout_ms: 1000,
            only: None,
            containers: false,
            step: None,
            skipped: BTreeSet::new(),
            accepts_groups: false,
        };
        assert_eq!(good.check(), Ok(()));
        assert_eq!(ProbeRequest { version: 2, ..good.clone() }.check(), Err(RequestError::Version(2)));
        assert_eq!(ProbeRequest { count: 0, ..good.clone() }.check(), Err(RequestError::Count(0)));
        assert_eq!(ProbeRequest { count: 101, ..good.clone() }.check(), Err(RequestError::Count(101)));
        assert!(matches!(
            ProbeRequest { interval_ms: u64::MAX, ..good.clone() }.check(),
            Err(RequestError::TooLong(_))
        ));
        assert!(matches!(
            ProbeRequest { timeout_ms: 50_000, ..good }.check(),
            Err(RequestError::TooLong(50_300))
        ));
        assert!(matches!(ProbeRequest::parse("{}"), Err(RequestError::Json(_))));
    }

    #[test]
    fn keys_are_as_documented() {
        let subnet = "172.17.71.0/24".parse().unwrap();
        assert_eq!(
            request_key("/coreos.com/network/", "00ff00ff00ff00ff"),
            "/coreos.com/network/mesh/requests/00ff00ff00ff00ff"
        );
        assert_eq!(
            result_key("/p", "00ff00ff00ff00ff", subnet),
            "/p/mesh/results/00ff00ff00ff00ff/172.17.71.0-24"
        );
        let started = started_key("/p", "00ff00ff00ff00ff", subnet);
        assert_eq!((parse_started_key(&started), parse_subnet_key(&started)), (Some(subnet), None));
        assert_eq!(parse_id("/p/mesh/requests/00ff00ff00ff00ff"), Some(0x00ff_00ff_00ff_00ff));
        for bad in ["", "00FF00FF00FF00FF", "0ff", "+0ff00ff00ff00ff", "00ff00ff00ff00ff0"] {
            assert_eq!(parse_id(bad), None, "{bad}");
        }
    }
}
