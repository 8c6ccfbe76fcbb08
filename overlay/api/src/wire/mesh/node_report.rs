//! What every node tells `cli health` of itself. No I/O.
//!
//! 1. `cli` writes [`request_key`], with a TTL of [`REQUEST_TTL_S`].
//! 2. Every daemon sees it among the requests of [`crate::wire::mesh`], which it watches anyway, and writes its [`NodeReport`] to
//!    [`report_key`], with a TTL of [`REPORT_TTL_S`].
//! 3. `cli` reads the reports that are newer than its request.
//!
//! The last report of a host that is gone names it, and says why: a daemon also writes one at its start and twice a day, and at its end it adds
//! the reason.
//!
//! A daemon of an earlier release passes over the request, because its name is no number.

use std::net::IpAddr;

use overlay_types::Subnet;
use serde::{Deserialize, Serialize};

use super::{Encryption, requests_dir};
use crate::wire::lease::{TTL_S, subnet_key};
use crate::wire::problem::Code;

/// How long a request stays in the store, in seconds.
pub const REQUEST_TTL_S: u64 = 10;
/// How long a report stays in the store, in seconds: as long as the lease of a host that is gone.
pub const REPORT_TTL_S: u64 = TTL_S;
/// What an overlayd that was stopped has said last.
pub const STOPPED: &str = "overlayd was stopped there";
/// What one has said last that has ended by itself, before the reason.
pub const ENDED: &str = "overlayd has ended there: ";

/// A node as its overlayd sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    pub subnet: Subnet,
    /// The address that it advertises.
    pub public_ip: IpAddr,
    pub hostname: String,
    pub overlayd: String,
    /// Its clock, in seconds since 1970.
    pub time_s: i64,
    /// The interface through which packets leave.
    pub interface: String,
    /// The address that they leave from.
    pub address: IpAddr,
    pub mtu: u16,
    /// Whether the kernel forwards IPv4 packets; `None` if that cannot be read.
    pub ip_forward: Option<bool>,
    /// The bridge of this subnet's containers, which is docker0 or has a name.
    pub docker0: Option<Containers>,
    /// What is wrong and overlayd cannot mend: packet filters of others, entries that the kernel refuses, an address that is
    /// gone. Each says what to do.
    pub complaints: Vec<String>,
    /// One for each complaint. Earlier releases tell none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub codes: Vec<Code>,
    /// What else it has warned of in its log.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<Warning>,
    /// For each address family, if its backend encrypts. Earlier releases do not tell.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub encryption: Vec<Encryption>,
    /// How long before its end the lease is renewed, in seconds.
    pub renew_margin_s: u64,
    /// The certificate that overlayd shows to the store, in DER and base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<String>,
    /// `None` if its overlayd reads neither labels nor NetworkPolicies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub separation: Option<Separating>,
}

/// How a host separates applications. If it fails to, it complains.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Separating {
    /// How many of its addresses a label or a policy guards.
    pub guarded: usize,
}

impl NodeReport {
    /// The problems that its other fields show. Reports of earlier releases have these too.
    pub fn faults(&self) -> Vec<Code> {
        // Without a bridge there are no containers yet. Who makes it turns forwarding on.
        let Some(bridge) = &self.docker0 else { return Vec::new() };
        let checks = [
            (Code::IpForward, self.ip_forward == Some(false)),
            // overlayd looks after the bridges of other runtimes, and complains itself.
            (Code::BridgeAddress, bridge.name.is_none() && bridge.network_in(self.subnet).is_none()),
            (Code::ContainerMtu, bridge.containers_mtu.is_some_and(|mtu| mtu > u32::from(self.mtu))),
        ];
        checks.into_iter().filter_map(|(code, fails)| fails.then_some(code)).collect()
    }

    /// Those of its complaints, faults and warnings.
    pub fn all_codes(&self) -> Vec<Code> {
        let warnings = self.warnings.iter().filter_map(|warning| warning.code);
        self.codes.iter().copied().chain(self.faults()).chain(warnings).collect()
    }

    /// Whether its overlayd has written it as it ended.
    pub fn is_last(&self) -> bool {
        self.complaints.first().is_some_and(|why| why == STOPPED || why.starts_with(ENDED))
    }
}

/// A warning of the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Warning {
    pub text: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<Code>,
    /// How long ago it was logged last, in seconds; `None` if it is known to hold now.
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

/// The key of a node's report.
pub fn report_key(prefix: &str, subnet: Subnet) -> String {
    format!("{}/{}", reports_dir(prefix), subnet_key(subnet))
}

/// A bridge and the containers behind it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Containers {
    /// The bridge, if it is not `docker0`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Its IPv4 addresses with the lengths of their networks.
    pub addresses: Vec<String>,
    /// The largest MTU of a container there; `None` without containers.
    pub containers_mtu: Option<u32>,
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::wire::mesh::parse_id;

    #[test]
    fn the_request_is_none_for_a_daemon_that_does_not_know_it() {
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
