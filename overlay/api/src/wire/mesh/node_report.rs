//! The status report that each host's overlayd writes to the store for `cli health`. This module performs no
//! I/O.
//!
//! 1. `cli` writes [`request_key`], with a TTL of [`REQUEST_TTL_S`].
//! 2. Every daemon sees it among the requests of [`crate::wire::mesh`], which it watches anyway, and writes
//!    its [`NodeReport`] to [`report_key`], with a TTL of [`REPORT_TTL_S`].
//! 3. `cli` reads the reports that are newer than its request.
//!
//! A daemon also writes a report at startup, twice a day, and on exit, when it adds the reason. The last
//! report of a host that is down therefore identifies the host and explains why it stopped.

use std::net::IpAddr;
use std::time::Duration;

use overlay_types::Subnet;
use serde::{Deserialize, Serialize};

use super::monitor::FailingPath;
use super::{Encryption, Fault, requests_dir};
use crate::wire::lease::{TTL_S, subnet_key};
use crate::wire::problem::Code;

/// How long a request stays in the store, in seconds.
pub const REQUEST_TTL_S: u64 = 10;
/// The TTL of a report in seconds. It equals the lease TTL, so the report of a host that is down lasts as
/// long as its lease.
pub const REPORT_TTL_S: u64 = TTL_S;
/// The final error message of an overlayd that was told to stop. Like [`ENDED`], it is part of the format, so
/// it must not change.
pub const STOPPED: &str = "overlayd was stopped there";
/// The prefix of the final error message of an overlayd that exited by itself. The reason follows.
pub const ENDED: &str = "overlayd has ended there: ";
/// How long WireGuard handshakes must stay unanswered before they are reported. That is three attempts.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(15);
/// The metric with the host's clock. It is the first in `/metrics`, where `cli` reads it if it gets no
/// report.
pub const TIME_METRIC: &str = "overlayd_time_seconds";

/// The status of a host, as its overlayd reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    pub subnet: Subnet,
    /// The address that the host advertises.
    pub public_ip: IpAddr,
    pub hostname: String,
    /// The version of overlayd.
    pub overlayd: String,
    /// The systemd service that runs overlayd, without `.service`, if that is not `overlayd`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unit: Option<String>,
    /// The host's clock, as a Unix timestamp in seconds.
    pub time_s: i64,
    /// The interface through which packets leave.
    pub interface: String,
    /// The source address of outgoing packets.
    pub address: IpAddr,
    pub mtu: u16,
    /// Whether the kernel forwards IPv4 packets; `None` if that cannot be read.
    pub ip_forward: Option<bool>,
    /// The container bridge of this subnet. It is `docker0` unless its `name` is set.
    pub docker0: Option<ContainerBridge>,
    /// Whether Docker should be running, but is not. Release 0.7.0 does not report it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_docker_down: bool,
    /// The problems that overlayd cannot fix itself, such as other programs' firewall rules, entries that the
    /// kernel rejects, or a lost address. Each message says what to do.
    #[serde(rename = "complaints")]
    pub errors: Vec<String>,
    /// The problem code of each entry in `errors`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub codes: Vec<Code>,
    /// The same errors with their typed fixes. A [final](Self::is_final) report has none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub typed_errors: Vec<Fault>,
    /// The other warnings in overlayd's log.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<Warning>,
    /// The encryption state of each address family, if the backend encrypts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub encryption: Vec<Encryption>,
    /// The state of the WireGuard handshakes, if the backend encrypts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handshakes: Option<HandshakeReport>,
    /// The monitored paths on which probes keep failing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failing_paths: Vec<FailingPath>,
    /// The TCP port on which overlayd serves `/metrics` to other machines, if it does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metrics_port: Option<u16>,
    /// How long before expiry the lease is renewed, in seconds.
    pub renew_margin_s: u64,
    /// overlayd's client certificate for the store, as base64-encoded DER.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<String>,
    /// The state of network isolation, or `None` if overlayd reads neither labels nor NetworkPolicies.
    #[serde(rename = "separation", default, skip_serializing_if = "Option::is_none")]
    pub isolation: Option<IsolationStatus>,
    /// The state of the eBPF fast path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fast_path: Option<FastPathStatus>,
}

/// Whether a host uses the eBPF fast path.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FastPathStatus {
    pub on: bool,
    /// Why the fast path is off. If it is on, this names the traffic that is excluded and why, or is empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
}

/// The WireGuard handshakes that keep failing. overlayd does not list them as errors, because only `cli`
/// knows whether the other host is running.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandshakeReport {
    /// The subnets of the hosts that have not answered for [`HANDSHAKE_TIMEOUT`].
    pub failing: Vec<Subnet>,
    /// Whether overlayd has started so recently that other hosts may not have retried their handshakes yet.
    pub is_starting: bool,
}

/// The state of network isolation on a host. Failures to enforce it are reported in [`NodeReport::errors`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IsolationStatus {
    /// The number of the host's addresses that a label or a policy protects.
    #[serde(rename = "guarded")]
    pub protected: usize,
    /// Whether the host enforces NetworkPolicies instead of labels. Release 0.7.0 does not report it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub enforces_policies: bool,
}

/// Returns the name of overlayd's unit from a report. It is safe in a command, although the host may be
/// malicious.
pub fn unit_name(reported: Option<&str>) -> &str {
    let is_name = |unit: &&str| {
        unit.starts_with(|first: char| first.is_ascii_alphanumeric())
            && unit.len() <= 64
            && unit.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.@".contains(&byte))
    };
    reported.filter(is_name).unwrap_or("overlayd")
}

impl NodeReport {
    /// Derives problems from the reported forwarding and bridge settings.
    pub fn faults(&self) -> Vec<Code> {
        // Without a bridge there are no containers yet. The runtime enables forwarding when it creates the
        // bridge.
        let Some(bridge) = &self.docker0 else { return Vec::new() };
        let checks = [
            (Code::IpForward, self.ip_forward == Some(false)),
            // overlayd checks the bridges of other runtimes and reports their problems itself.
            (Code::BridgeAddress, bridge.name.is_none() && bridge.network_in(self.subnet).is_none()),
            (Code::ContainerMtu, bridge.containers_mtu.is_some_and(|mtu| mtu > u32::from(self.mtu))),
        ];
        checks.into_iter().filter_map(|(code, fails)| fails.then_some(code)).collect()
    }

    /// Returns the problem codes of all errors, faults, failing paths and warnings.
    pub fn all_codes(&self) -> Vec<Code> {
        let warnings = self.warnings.iter().filter_map(|warning| warning.code);
        let paths = self.failing_paths.iter().map(|path| path.code);
        let docker = self.is_docker_down.then_some(Code::DockerDown);
        self.codes.iter().copied().chain(self.faults()).chain(docker).chain(paths).chain(warnings).collect()
    }

    /// Returns the name of overlayd's unit.
    pub fn unit(&self) -> &str {
        unit_name(self.unit.as_deref())
    }

    /// Returns whether overlayd wrote this report on exit.
    pub fn is_final(&self) -> bool {
        self.errors.first().is_some_and(|why| why == STOPPED || why.starts_with(ENDED))
    }
}

/// A warning from overlayd's log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Warning {
    pub text: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<Code>,
    /// The seconds since the warning was last logged, or `None` if it is known to still apply.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub age_s: Option<u64>,
}

pub fn request_key(prefix: &str) -> String {
    format!("{}/nodes", requests_dir(prefix))
}

/// The directory of the reports.
pub fn reports_dir(prefix: &str) -> String {
    format!("{}/mesh/nodes", prefix.trim_end_matches('/'))
}

/// Returns the key of a host's report.
pub fn report_key(prefix: &str, subnet: Subnet) -> String {
    format!("{}/{}", reports_dir(prefix), subnet_key(subnet))
}

/// A bridge and the containers behind it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerBridge {
    /// The bridge, if it is not `docker0`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The bridge's IPv4 addresses in CIDR notation.
    pub addresses: Vec<String>,
    /// The largest MTU of a container on the bridge, or `None` if it has no containers.
    pub containers_mtu: Option<u32>,
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::wire::mesh::parse_id;

    #[test]
    fn health_request_key_is_not_a_probe_request_id() {
        assert_eq!(request_key("/coreos.com/network/"), "/coreos.com/network/mesh/requests/nodes");
        assert_eq!(parse_id(&request_key("/coreos.com/network")), None);
        assert_eq!(report_key("/p", "172.17.9.0/24".parse().unwrap()), "/p/mesh/nodes/172.17.9.0-24");
    }

    #[test]
    fn the_json_is_as_documented() {
        let text = r#"{"subnet":"172.17.9.0/24","public_ip":"10.0.0.9","hostname":"web1","overlayd":"0.1.0","time_s":1797613200,"interface":"eth0","address":"10.0.0.9","mtu":1450,"ip_forward":true,"docker0":{"addresses":["172.17.9.1/24"],"containers_mtu":null},"complaints":[],"renew_margin_s":3600}"#;
        let report: NodeReport = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_string(&report).unwrap(), text);
    }
}
