//! Restricts the keys and v3 leases that a worker host (a host that runs no store member) may use with its
//! worker certificate. With authentication enabled, the host's user needs the permissions too.
//!
//! Its network's prefix is the one in its certificate, or else [`NETWORK`]. In both APIs, a worker host may
//! read below that prefix and `/weft`. It may write only these keys below the prefix, in the API that holds
//! the network. DNS records are always v3 keys.
//!
//! | key | a worker host may |
//! |---|---|
//! | `subnets/SUBNET` | create it with an address of its own; change and delete its own |
//! | `mesh/nodes/SUBNET`, `mesh/results/ID/SUBNET` | write it, unless another host has that subnet |
//! | `names/SUBNET`, `names/SUBNET/ID` | write and delete it while `subnets/SUBNET` is its own; only the IDs `+services` and `+drain` may have no v3 lease |
//! | `mesh/requests/ID` | write it, and delete it with its results |
//! | `refused/ADDRESS` | write it for an address of its own |
//!
//! `mesh/flows/KEY` must stay closed to them, because it permits a client to see all hosts' connections.
//!
//! The IDs of a worker host's v3 leases begin with bits of its host ID. The host therefore still owns its
//! subnet after its address changes, and ownership needs no state that members of earlier releases lack. A
//! subnet also belongs to the host whose certificate contains the subnet's advertised address, so that a
//! reinstalled host gets its old subnet back. That is the only proof of ownership in the v2 API.

mod subnets;
mod v2;

use std::net::IpAddr;

use bytes::Bytes;
use etcd_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use etcd_proto::etcdserverpb::request_op::Request as TxnOp;
use etcd_proto::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, TxnRequest};
use etcd_proto::mvccpb::KeyValue;
use pki::identity::HostIdentity;
use serde_json::{Map, Value};

use self::subnets::Keys;
pub use self::subnets::Subnets;
use crate::keyspace::NETWORK;
use crate::keyspace::v2::path;

/// The directory with the list of hosts.
const CLUSTER: &str = "/weft";
/// The key that etcd's clients read to see whether a member answers.
const HEALTH: &[u8] = b"health";

/// The reason why a worker host's request is denied.
///
/// The messages call a worker certificate "a node's certificate", because overlayd matches that phrase.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WorkerRefusal {
    #[error("a node's certificate may only do what overlayd needs: use admin.pem, on a host with a member")]
    Request,
    #[error("a node's certificate may only read below its network's prefix and /weft/")]
    Read,
    #[error(
        "a node's certificate may only write the subnet, the reports and the DNS records of its own host"
    )]
    Write,
    #[error(
        "a node's certificate may only use the leases that were granted to its host, with IDs that the store \
         chose"
    )]
    Lease,
    #[error(
        "a worker host may only advertise an address that is in its certificate, or that it connects from: \
         give it a certificate with this address"
    )]
    Address,
    #[error(
        "a worker host may only advertise an IPv6 address that no other host's lease has: give it another \
         address, or remove the other host with `cli cluster remove`"
    )]
    TakenAddress,
    #[error(
        "in a network with v2 keys, a worker host may only advertise an address that is in its certificate: \
         run `cli cluster up` with its new address, or give it a certificate with this address"
    )]
    UncertifiedAddress,
}

/// A client with a worker certificate.
#[derive(Debug, Clone, Copy)]
pub struct WorkerHost<'a> {
    /// The host that the certificate names.
    pub host: &'a HostIdentity,
    /// The client's source address.
    pub from: IpAddr,
}

/// A key that worker hosts write, or a directory of such keys.
#[derive(Clone, Copy)]
enum WorkerKey<'a> {
    /// A subnet lease, with its name.
    Subnet(&'a str),
    /// A probe report, with the subnet of the host that it is about.
    Report(&'a str),
    /// The DNS records of containers, with their host's subnet as it is spelled below `subnets`.
    DnsRecords(&'a str),
    Request,
    Results,
    Refused(&'a str),
}

impl<'a> WorkerKey<'a> {
    fn parse(network: &str, key: &'a [u8]) -> Option<WorkerKey<'a>> {
        let relative = std::str::from_utf8(key).ok()?.strip_prefix(network)?.strip_prefix('/')?;
        let segments: Vec<&str> = relative.splitn(5, '/').collect();
        if segments.contains(&"") {
            return None;
        }

        match segments[..] {
            ["subnets", name] => Some(WorkerKey::Subnet(name)),
            // With a suffix after `&`, readers would attribute the report to a different subnet from the one
            // that is checked here.
            ["mesh", "nodes", subnet] | ["mesh", "results", _, subnet] if !subnet.contains('&') => {
                Some(WorkerKey::Report(subnet))
            }
            ["names", subnet] | ["names", subnet, _] => Some(WorkerKey::DnsRecords(subnet)),
            ["mesh", "requests", _] => Some(WorkerKey::Request),
            ["mesh", "results", _] => Some(WorkerKey::Results),
            ["refused", address] => Some(WorkerKey::Refused(address)),
            _ => None,
        }
    }
}

/// Returns whether a v3 read only tests that the member answers.
pub fn is_health_check(key: &[u8], range_end: &[u8]) -> bool {
    key == HEALTH && range_end.is_empty()
}

impl<'a> WorkerHost<'a> {
    /// Returns the prefix of the keys of this host's network.
    pub fn network(self) -> &'a str {
        self.host.prefix.as_deref().unwrap_or(NETWORK)
    }

    /// Checks a read or a watch of v3 keys.
    ///
    /// # Errors
    /// Returns [`WorkerRefusal::Read`].
    pub fn check_read(self, key: &[u8], range_end: &[u8]) -> Result<(), WorkerRefusal> {
        let is_below = |dir: &str| {
            let starts =
                |key: &[u8]| key.strip_prefix(dir.as_bytes()).is_some_and(|rest| rest.starts_with(b"/"));
            // `0` is the byte after `/`.
            let is_end = range_end.strip_prefix(dir.as_bytes()).is_some_and(|rest| rest == b"0");
            starts(key) && (range_end.is_empty() || starts(range_end) || is_end)
        };

        if is_health_check(key, range_end) || [self.network(), CLUSTER].into_iter().any(is_below) {
            Ok(())
        } else {
            Err(WorkerRefusal::Read)
        }
    }

    /// Checks a read or a watch of a v2 key, with all that is below it.
    ///
    /// # Errors
    /// Returns [`WorkerRefusal::Read`].
    pub fn check_v2_read(self, key: &str) -> Result<(), WorkerRefusal> {
        let key = path::clean(key);
        let is_in =
            |dir: &str| key.strip_prefix(dir).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
        if [self.network(), CLUSTER].into_iter().any(is_in) { Ok(()) } else { Err(WorkerRefusal::Read) }
    }

    /// Builds the ID of a new v3 lease for this host from a random number.
    pub fn lease_id(self, random: u32) -> i64 {
        (self.lease_prefix() << 32) | i64::from(random)
    }

    /// Returns the upper half of this host's lease IDs. It is positive, so that no such ID is 0, negative or
    /// a small number that a client chose.
    fn lease_prefix(self) -> i64 {
        let [a, b, c, d, ..] = *self.host.id.as_bytes();
        i64::from(u32::from_be_bytes([a, b, c, d]) >> 1).max(1)
    }

    /// Checks that a v3 lease belongs to this host.
    ///
    /// # Errors
    /// Returns [`WorkerRefusal::Lease`].
    pub fn check_lease(self, id: i64) -> Result<(), WorkerRefusal> {
        if id >> 32 == self.lease_prefix() { Ok(()) } else { Err(WorkerRefusal::Lease) }
    }

    /// Checks a transaction against the subnets in use, which include every write acknowledged before it.
    ///
    /// A subnet can change its owner before the transaction is applied, so a transaction that changes a
    /// subnet must compare its revision. If that comparison fails now, it is rewritten so that it always
    /// fails.
    ///
    /// # Errors
    /// Returns [`WorkerRefusal`].
    pub fn restrict_txn(self, txn: &mut TxnRequest, subnets: Subnets<'_>) -> Result<(), WorkerRefusal> {
        let TxnRequest { compare, success, failure } = txn;
        compare.iter().try_for_each(|compare| self.check_read(&compare.key, &compare.range_end))?;

        for op in failure.iter() {
            let Some(TxnOp::RequestRange(range)) = &op.request else { return Err(WorkerRefusal::Write) };
            self.check_read(&range.key, &range.range_end)?;
        }

        success.iter().try_for_each(|op| match &op.request {
            Some(TxnOp::RequestRange(range)) => self.check_read(&range.key, &range.range_end),
            Some(TxnOp::RequestPut(put)) => self.check_put(put, compare, subnets),
            Some(TxnOp::RequestDeleteRange(delete)) => self.check_delete(delete, compare, subnets),
            Some(TxnOp::RequestTxn(_)) | None => Err(WorkerRefusal::Write),
        })
    }

    fn check_put(
        self,
        put: &PutRequest,
        compares: &mut [Compare],
        subnets: Subnets<'_>,
    ) -> Result<(), WorkerRefusal> {
        // These options keep the stored value or lease, which the checks below would not see.
        if put.ignore_value || put.ignore_lease {
            return Err(WorkerRefusal::Write);
        }

        match WorkerKey::parse(self.network(), &put.key).ok_or(WorkerRefusal::Write)? {
            WorkerKey::Subnet(name) => {
                self.check_subnet(name, compares, subnets)?;
                self.check_subnet_value(&put.value, subnets)?;

                // A subnet key without a v3 lease is a reservation, which never expires.
                if put.lease == 0 {
                    return Ok(());
                }
            }
            WorkerKey::DnsRecords(subnet) => {
                self.check_dns_records(subnet, subnets)?;
                // A host's services and drains outlive the host, so they have no v3 lease. They contain no
                // addresses.
                let is_persistent = put.key.ends_with(b"/+services") || put.key.ends_with(b"/+drain");
                if put.lease == 0 && is_persistent {
                    return Ok(());
                }
            }
            key => self.check_diagnosis_key(key, subnets)?,
        }

        self.check_lease(put.lease)
    }

    /// Checks a write of a key with which hosts answer `cli health` and `cli ping-mesh`.
    fn check_diagnosis_key(self, key: WorkerKey<'_>, subnets: Subnets<'_>) -> Result<(), WorkerRefusal> {
        match key {
            WorkerKey::Report(subnet) => match subnets.holder(subnet)? {
                Some(holder) if !self.owns(&holder) => Err(WorkerRefusal::Write),
                _ => Ok(()),
            },
            WorkerKey::Refused(address) => {
                self.check_address(address.parse().map_err(|_| WorkerRefusal::Write)?)
            }
            WorkerKey::Request => Ok(()),
            WorkerKey::Subnet(_) | WorkerKey::DnsRecords(_) | WorkerKey::Results => Err(WorkerRefusal::Write),
        }
    }

    /// Checks the addresses that the value of a subnet lease advertises.
    fn check_subnet_value(self, value: &[u8], subnets: Subnets<'_>) -> Result<(), WorkerRefusal> {
        let address = advertised_address(value).ok_or(WorkerRefusal::Address)?;
        // A host that has lost its address advertises none.
        if !address.is_unspecified() {
            self.check_address(address)?;
        }
        self.check_ipv6(value, subnets)
    }

    fn check_delete(
        self,
        delete: &DeleteRangeRequest,
        compares: &mut [Compare],
        subnets: Subnets<'_>,
    ) -> Result<(), WorkerRefusal> {
        let DeleteRangeRequest { key, range_end, .. } = delete;
        // Either one key, or all keys below a directory.
        let dir = key.strip_suffix(b"/").filter(|dir| range_end.strip_suffix(b"0") == Some(*dir));
        let target = if range_end.is_empty() { Some(&key[..]) } else { dir };

        match target.and_then(|key| WorkerKey::parse(self.network(), key)) {
            Some(WorkerKey::Subnet(name)) if range_end.is_empty() => {
                self.check_subnet(name, compares, subnets)
            }
            Some(WorkerKey::DnsRecords(subnet)) if range_end.is_empty() => {
                self.check_dns_records(subnet, subnets)
            }
            Some(WorkerKey::Request | WorkerKey::Results) => Ok(()),
            _ => Err(WorkerRefusal::Write),
        }
    }

    /// Checks that this host owns a subnet with exactly this name, because readers derive from the name which
    /// addresses the host may publish.
    fn check_dns_records(self, name: &str, subnets: Subnets<'_>) -> Result<(), WorkerRefusal> {
        if !subnets.named(name)?.is_some_and(|subnet| self.owns(&subnet)) {
            return Err(WorkerRefusal::Write);
        }

        // All hosts without IPv4 have the same IPv4 part, so the whole name identifies their subnet.
        let subnet = name.split('&').next().filter(|ipv4| *ipv4 != "0.0.0.0-0").unwrap_or(name);
        match subnets.holder(subnet)? {
            Some(holder) if self.owns(&holder) => Ok(()),
            _ => Err(WorkerRefusal::Write),
        }
    }

    /// Checks that the comparisons can only succeed if the subnet's key belongs to this host or does not
    /// exist.
    fn check_subnet(
        self,
        name: &str,
        compares: &mut [Compare],
        subnets: Subnets<'_>,
    ) -> Result<(), WorkerRefusal> {
        // In a network with v2 keys, a v3 subnet could make the other hosts switch to the v3 API.
        if matches!(subnets.keys, Keys::V2(_)) {
            return Err(WorkerRefusal::Write);
        }

        let key = Bytes::from(format!("{}/subnets/{name}", self.network()));
        let found =
            compares.iter_mut().find_map(|compare| Some((expected_revision(compare, &key)?, compare)));
        let (expected, compare) = found.ok_or(WorkerRefusal::Write)?;
        // The transaction requires that the key does not exist, so it cannot replace another host's subnet.
        if expected == 0 {
            return Ok(());
        }

        if !self.is_own_version(name, expected, subnets)? {
            // No key has revision -1, so the comparison always fails.
            compare.target_union = Some(TargetUnion::ModRevision(-1));
        }
        Ok(())
    }

    /// Returns whether a subnet lease was last modified at `revision`. Fails if so, and it is another host's.
    fn is_own_version(self, name: &str, revision: i64, subnets: Subnets<'_>) -> Result<bool, WorkerRefusal> {
        match subnets.named(name)?.filter(|current| current.mod_revision == revision) {
            Some(current) if self.owns(&current) => Ok(true),
            Some(_) => Err(WorkerRefusal::Write),
            None => Ok(false),
        }
    }

    /// Returns whether this host owns a subnet. The source address is no proof, because other hosts on the
    /// LAN can take that address.
    fn owns(self, subnet: &KeyValue) -> bool {
        if self.check_lease(subnet.lease).is_ok() {
            return true;
        }

        let advertised = advertised_address(&subnet.value).filter(|address| !address.is_unspecified());
        let address = advertised.or_else(|| lost_address(&subnet.value));
        address.is_some_and(|address| self.host.addresses.contains(&address))
    }

    /// Checks the `PublicIPv6` of a subnet's value. A dual-stack host connects over IPv4, and its certificate
    /// may contain no IPv6 address. In that case it may advertise any IPv6 address that no other host
    /// advertises.
    fn check_ipv6(self, value: &[u8], subnets: Subnets<'_>) -> Result<(), WorkerRefusal> {
        let address = match field(value, "PublicIPv6").ok_or(WorkerRefusal::Address)? {
            Value::Null => return Ok(()),
            // flanneld may write this for a host that has none.
            Value::String(text) if text.is_empty() => return Ok(()),
            other => {
                other.as_str().and_then(|text| text.parse::<IpAddr>().ok()).ok_or(WorkerRefusal::Address)?
            }
        };

        if address.is_unspecified() || self.check_address(address).is_ok() {
            return Ok(());
        }
        if address.to_canonical().is_ipv4() || self.host.addresses.iter().any(IpAddr::is_ipv6) {
            return Err(WorkerRefusal::Address);
        }

        for subnet in &subnets.all()? {
            let advertised =
                field(&subnet.value, "PublicIPv6").and_then(|value| value.as_str()?.parse().ok());
            if advertised == Some(address) && !self.owns(subnet) {
                return Err(WorkerRefusal::TakenAddress);
            }
        }
        Ok(())
    }

    fn check_address(self, address: IpAddr) -> Result<(), WorkerRefusal> {
        let is_own = address == self.from || self.host.addresses.contains(&address);
        if is_own { Ok(()) } else { Err(WorkerRefusal::Address) }
    }
}

/// Returns the revision that a comparison requires of exactly this key, or 0 if it requires that the key does
/// not exist.
fn expected_revision(compare: &Compare, key: &Bytes) -> Option<i64> {
    if compare.key != *key || !compare.range_end.is_empty() || compare.result() != CompareResult::Equal {
        return None;
    }

    match (compare.target(), compare.target_union.as_ref()?) {
        (CompareTarget::Version, TargetUnion::Version(0)) => Some(0),
        (CompareTarget::Mod, TargetUnion::ModRevision(revision)) => Some(*revision),
        _ => None,
    }
}

/// Returns the `PublicIP` that a subnet's value advertises.
fn advertised_address(value: &[u8]) -> Option<IpAddr> {
    field(value, "PublicIP")?.as_str()?.parse().ok()
}

/// Returns a field of a subnet's value, or `null` if the field is missing. flannel and overlayd ignore the
/// case of field names, so a field that appears twice is ambiguous and yields `None`.
fn field(value: &[u8], wanted: &str) -> Option<Value> {
    let fields: Map<String, Value> = serde_json::from_slice(value).ok()?;
    let mut named = fields.into_iter().filter(|(name, _)| name.eq_ignore_ascii_case(wanted));
    let first = named.next();
    let second = named.next();
    match (first, second) {
        (None, _) => Some(Value::Null),
        (Some((_, value)), None) => Some(value),
        (Some(_), Some(_)) => None,
    }
}

/// Returns the last address of a host that currently advertises none.
fn lost_address(value: &[u8]) -> Option<IpAddr> {
    let fields: Value = serde_json::from_slice(value).ok()?;
    fields.get("BackendData")?.get("LostIP")?.as_str()?.parse().ok()
}

#[cfg(test)]
mod seeded_tests;
#[cfg(test)]
#[path = "worker_access_tests.rs"]
mod tests;
