//! Tests which keys and leases a worker host (a host without a store member) may read and write.

#![allow(clippy::unwrap_used, reason = "tests")]

use etcd_proto::etcdserverpb::{RangeRequest, RequestOp};
use pki::identity::HostId;

use super::*;
use crate::keyspace::v3::Keyspace;
use crate::keyspace::v3::request::{GrantLease, V3Op, V3Request, V3Response};

const OWN_VALUE: &str = r#"{"PublicIP":"10.0.0.1"}"#;
const OTHER_HOST_VALUE: &str = r#"{"PublicIP":"10.0.0.2"}"#;

fn host(number: u8) -> HostIdentity {
    HostIdentity {
        id: HostId::from_bytes([number; 16]),
        is_node: true,
        addresses: vec![[10, 0, 0, number].into()],
        prefix: None,
    }
}

fn connecting_from(host: &HostIdentity, last_octet: u8) -> WorkerHost<'_> {
    WorkerHost { host, from: [10, 0, 0, last_octet].into() }
}

fn key(name: &str) -> Bytes {
    format!("{NETWORK}/{name}").into()
}

fn put(name: &str, value: &'static str, lease: i64) -> TxnOp {
    TxnOp::RequestPut(PutRequest { key: key(name), value: value.into(), lease, ..PutRequest::default() })
}

fn delete(name: &str, end: &str) -> TxnOp {
    let range_end = if end.is_empty() { Bytes::new() } else { key(end) };
    TxnOp::RequestDeleteRange(DeleteRangeRequest { key: key(name), range_end, prev_kv: false })
}

fn always(op: TxnOp) -> TxnRequest {
    TxnRequest { success: vec![RequestOp { request: Some(op) }], ..TxnRequest::default() }
}

/// Builds a transaction that runs `op` if the key was last modified at `revision`. 0 means that the key must
/// not exist.
fn when(name: &str, revision: i64, op: TxnOp) -> TxnRequest {
    let target = CompareTarget::Mod.into();
    let target_union = Some(TargetUnion::ModRevision(revision));
    TxnRequest {
        compare: vec![Compare { key: key(name), target, target_union, ..Compare::default() }],
        ..always(op)
    }
}

/// Returns a keyspace in which hosts 1 and 2 each have a v3 lease, and the IDs of these leases.
fn keyspace() -> (Keyspace, [i64; 2]) {
    let mut keyspace = Keyspace::default();
    let ids = [1, 2].map(|number| connecting_from(&host(number), number).lease_id(5));
    for id in ids {
        keyspace.apply(V3Request::internal(1, V3Op::GrantLease(GrantLease { id, ttl_s: 60 }))).unwrap();
    }
    (keyspace, ids)
}

/// Applies a transaction and returns whether its comparisons succeeded.
fn apply(keyspace: &mut Keyspace, txn: TxnRequest) -> bool {
    let response = keyspace.apply(V3Request::internal(0, V3Op::Txn(txn))).unwrap().result.unwrap();
    matches!(response, V3Response::Kv(response) if response.has_succeeded())
}

fn v3_subnets(keyspace: &Keyspace) -> Subnets<'_> {
    Subnets { network: NETWORK, keys: Keys::V3(keyspace) }
}

fn submit(
    worker: WorkerHost<'_>,
    keyspace: &mut Keyspace,
    mut txn: TxnRequest,
) -> Result<bool, WorkerRefusal> {
    worker.restrict_txn(&mut txn, v3_subnets(keyspace))?;
    Ok(apply(keyspace, txn))
}

#[test]
fn worker_host_reads_only_the_network_and_the_host_list() {
    let host = host(1);
    let worker = connecting_from(&host, 1);
    for (key, end, is_allowed) in [
        ("/coreos.com/network/config", "", true),
        ("/coreos.com/network/", "/coreos.com/network0", true),
        ("/coreos.com/network/subnets", "/coreos.com/network/subnets0", true),
        ("/weft/hosts", "", true),
        ("health", "", true),
        ("health", "z", false),
        ("/coreos.com/network/", "/coreos.com/network1", false),
        ("/coreos.com/network/", "/weft0", false),
        ("/coreos.com/network/", "\0", false),
        ("/coreos.com/network", "/coreos.com/network0", false),
        ("/coreos.com/network2/config", "", false),
        ("/registry/secrets/a", "", false),
        ("", "\0", false),
    ] {
        assert_eq!(worker.check_read(key.as_bytes(), end.as_bytes()).is_ok(), is_allowed, "{key} {end}");
    }
    for (key, is_allowed) in [
        ("/coreos.com/network", true),
        ("/coreos.com/network/subnets/", true),
        ("/coreos.com/network/../other", false),
        ("/coreos.com/network2", false),
        ("/coreos.com", false),
        ("", false),
    ] {
        assert_eq!(worker.check_v2_read(key).is_ok(), is_allowed, "{key}");
    }
}

#[test]
fn worker_host_cannot_change_keys_of_another_host() {
    let (mut keyspace, [own_lease, other_lease]) = keyspace();
    let one = host(1);
    let two = host(2);
    let taken = "subnets/172.17.2.0-24&fd00::-64";
    let free = "subnets/172.17.1.0-24";
    assert_eq!(
        submit(
            connecting_from(&two, 2),
            &mut keyspace,
            when(taken, 0, put(taken, OTHER_HOST_VALUE, other_lease))
        ),
        Ok(true)
    );
    let revision = keyspace.revision();
    // A newer key for the same subnet grants no access to the subnet's reports.
    let newer = "subnets/172.17.2.0-24";
    assert_eq!(
        submit(connecting_from(&one, 1), &mut keyspace, when(newer, 0, put(newer, OWN_VALUE, own_lease))),
        Ok(true)
    );

    let secret = || RangeRequest { key: "/registry/secrets/a".into(), ..RangeRequest::default() };
    let otherwise = |op| TxnRequest { failure: always(op).success, ..TxnRequest::default() };
    let compared = Compare { key: secret().key, ..Compare::default() };
    let mut unequal = when(taken, 0, put(taken, OWN_VALUE, own_lease));
    unequal.compare[0].set_result(CompareResult::NotEqual);
    let keeps_lease = PutRequest { key: key("mesh/requests/a"), ignore_lease: true, ..PutRequest::default() };
    let duplicate_field = r#"{"PublicIP":"10.0.0.1","publicip":"10.0.0.2"}"#;
    for (txn, refusal) in [
        (always(put("config", OWN_VALUE, own_lease)), WorkerRefusal::Write),
        (always(put(taken, OWN_VALUE, own_lease)), WorkerRefusal::Write),
        (when(free, 0, put(taken, OWN_VALUE, own_lease)), WorkerRefusal::Write),
        (when(taken, revision, put(taken, OWN_VALUE, own_lease)), WorkerRefusal::Write),
        (when(taken, revision, delete(taken, "")), WorkerRefusal::Write),
        (unequal, WorkerRefusal::Write),
        (when(free, 0, delete(free, "subnets0")), WorkerRefusal::Write),
        (always(delete("subnets/", "subnets0")), WorkerRefusal::Write),
        (always(delete("mesh/results/a/", "subnets0")), WorkerRefusal::Write),
        (always(delete("mesh/nodes/172.17.2.0-24", "")), WorkerRefusal::Write),
        (always(put("mesh/nodes/172.17.2.0-24", "", own_lease)), WorkerRefusal::Write),
        (always(put("mesh/nodes/172.17.2.0-24&a", "", own_lease)), WorkerRefusal::Write),
        (always(put("mesh/results/a/172.17.2.0-24", "", own_lease)), WorkerRefusal::Write),
        (always(TxnOp::RequestPut(keeps_lease)), WorkerRefusal::Write),
        (always(TxnOp::RequestTxn(always(put("config", OWN_VALUE, own_lease)))), WorkerRefusal::Write),
        (otherwise(put("config", OWN_VALUE, own_lease)), WorkerRefusal::Write),
        (otherwise(TxnOp::RequestRange(secret())), WorkerRefusal::Read),
        (always(TxnOp::RequestRange(secret())), WorkerRefusal::Read),
        (TxnRequest { compare: vec![compared], ..TxnRequest::default() }, WorkerRefusal::Read),
        (when(free, 0, put(free, OWN_VALUE, other_lease)), WorkerRefusal::Lease),
        (always(put("mesh/requests/a", "", 0)), WorkerRefusal::Lease),
        (when(free, 0, put(free, OTHER_HOST_VALUE, own_lease)), WorkerRefusal::Address),
        (when(free, 0, put(free, duplicate_field, own_lease)), WorkerRefusal::Address),
        (always(put("refused/10.0.0.2", "", own_lease)), WorkerRefusal::Address),
    ] {
        assert_eq!(submit(connecting_from(&one, 1), &mut keyspace, txn.clone()), Err(refusal), "{txn:?}");
    }
    // Connecting from the other host's address does not grant access either.
    let takeover = when(taken, revision, put(taken, OTHER_HOST_VALUE, own_lease));
    assert_eq!(submit(connecting_from(&one, 2), &mut keyspace, takeover), Err(WorkerRefusal::Write));
    // If two hosts pick the same subnet, the second gets a failed comparison rather than a permission error.
    assert_eq!(
        submit(connecting_from(&one, 1), &mut keyspace, when(taken, 0, put(taken, OWN_VALUE, own_lease))),
        Ok(false)
    );
}

#[test]
fn comparing_a_future_revision_cannot_take_over_a_subnet() {
    let (mut keyspace, [own_lease, other_lease]) = keyspace();
    let subnet = "subnets/172.17.2.0-24";
    let mut early = when(subnet, keyspace.revision() + 1, put(subnet, OWN_VALUE, own_lease));
    connecting_from(&host(1), 1).restrict_txn(&mut early, v3_subnets(&keyspace)).unwrap();
    assert!(apply(&mut keyspace, always(put(subnet, OTHER_HOST_VALUE, other_lease))));
    assert!(!apply(&mut keyspace, early));
}

#[test]
fn worker_host_takes_over_its_subnet_and_keeps_it_after_address_changes() {
    let (mut keyspace, [own_lease, _]) = keyspace();
    let one = host(1);
    let subnet = "subnets/172.17.1.0-24";
    let lost = r#"{"PublicIP":"0.0.0.0","BackendData":{"LostIP":"10.0.0.1"}}"#;
    for before in [OWN_VALUE, lost] {
        apply(&mut keyspace, always(put(subnet, before, 0)));
        for (from, value) in [(7, r#"{"PublicIP":"10.0.0.7"}"#), (7, lost), (8, r#"{"PublicIP":"10.0.0.8"}"#)]
        {
            let change = when(subnet, keyspace.revision(), put(subnet, value, own_lease));
            assert_eq!(
                submit(connecting_from(&one, from), &mut keyspace, change),
                Ok(true),
                "{before} {value}"
            );
        }
    }
    let revision = keyspace.revision();
    for txn in [
        always(put("mesh/nodes/172.17.1.0-24", "", own_lease)),
        always(put("mesh/results/a/172.17.1.0-24", "", own_lease)),
        always(put("mesh/requests/a", "", own_lease)),
        always(put("refused/10.0.0.1", "", own_lease)),
        always(delete("mesh/requests/a", "")),
        always(delete("mesh/results/a/", "mesh/results/a0")),
        when(subnet, revision, delete(subnet, "")),
        // The host may write a final report after it has released its subnet.
        always(put("mesh/nodes/172.17.1.0-24", "", own_lease)),
    ] {
        assert_eq!(submit(connecting_from(&one, 9), &mut keyspace, txn.clone()), Ok(true), "{txn:?}");
    }
}

#[test]
fn worker_host_publishes_dns_records_only_for_its_own_subnet() {
    let (mut keyspace, [own_lease, other_lease]) = keyspace();
    let one = host(1);
    let two = host(2);
    for (worker, value, lease, name) in [
        (connecting_from(&two, 2), OTHER_HOST_VALUE, other_lease, "subnets/172.17.2.0-24"),
        (connecting_from(&two, 2), OTHER_HOST_VALUE, other_lease, "subnets/0.0.0.0-0&fd00:2::-64"),
        (connecting_from(&one, 1), OWN_VALUE, own_lease, "subnets/172.17.1.0-24&fd00:1::-64"),
        (connecting_from(&one, 1), OWN_VALUE, own_lease, "subnets/0.0.0.0-0&fd00:3::-64"),
        (connecting_from(&one, 1), OWN_VALUE, own_lease, "subnets/172.17.2.0-24&fd00:4::-64"),
    ] {
        assert_eq!(submit(worker, &mut keyspace, when(name, 0, put(name, value, lease))), Ok(true));
    }
    for (name, is_allowed) in [
        ("names/172.17.1.0-24&fd00:1::-64", true),
        ("names/172.17.1.0-24&fd00:1::-64/abc", true),
        ("names/0.0.0.0-0&fd00:3::-64/abc", true),
        ("names/172.17.1.0-24&fd00:1::-64/abc/d", false),
        ("names/172.17.1.0-24&fd00:2::-64/abc", false),
        ("names/0.0.0.0-0&fd00:2::-64/abc", false),
        ("names/172.17.2.0-24/abc", false),
        ("names/172.17.2.0-24&fd00:4::-64/abc", false),
        ("names/172.17.9.0-24/abc", false),
    ] {
        for op in [put(name, "{}", own_lease), delete(name, "")] {
            assert_eq!(
                submit(connecting_from(&one, 1), &mut keyspace, always(op)).is_ok(),
                is_allowed,
                "{name}"
            );
        }
    }
    let name = "names/172.17.1.0-24&fd00:1::-64";
    for key in [format!("{name}/+services"), format!("{name}/+drain")] {
        assert!(submit(connecting_from(&one, 1), &mut keyspace, always(put(&key, "{}", 0))).is_ok(), "{key}");
        assert!(
            submit(connecting_from(&two, 2), &mut keyspace, always(put(&key, "{}", 0))).is_err(),
            "{key}"
        );
    }
    let container = put(&format!("{name}/abc"), "{}", 0);
    for op in [put(name, "{}", 0), container, put(name, "{}", other_lease), delete(name, "names0")] {
        assert!(submit(connecting_from(&one, 1), &mut keyspace, always(op)).is_err());
    }
}

#[test]
fn worker_host_cannot_advertise_the_ipv6_address_of_another_host() {
    let (mut keyspace, ids) = keyspace();
    let first = host(1);
    let mut second = host(2);
    let mut lease = |host: &HostIdentity, host_index: usize, subnet, value| {
        let last_octet = u8::try_from(host_index + 1).unwrap();
        submit(
            connecting_from(host, last_octet),
            &mut keyspace,
            when(subnet, 0, put(subnet, value, ids[host_index])),
        )
    };
    assert_eq!(lease(&first, 0, "subnets/a", r#"{"PublicIP":"10.0.0.1","PublicIPv6":"fd00::1"}"#), Ok(true));
    assert_eq!(lease(&first, 0, "subnets/b", r#"{"PublicIP":"10.0.0.1","PublicIPv6":"fd00::1"}"#), Ok(true));
    for (value, refusal) in [
        (r#"{"PublicIP":"10.0.0.2","PublicIPv6":"fd00:0::1"}"#, WorkerRefusal::TakenAddress),
        (r#"{"PublicIP":"0.0.0.0","publicipv6":"fd00::1"}"#, WorkerRefusal::TakenAddress),
        (r#"{"PublicIP":"10.0.0.2","PublicIPv6":"fd00::2","publicipv6":"fd00::1"}"#, WorkerRefusal::Address),
        (r#"{"PublicIP":"10.0.0.2","PublicIPv6":"::ffff:10.0.0.1"}"#, WorkerRefusal::Address),
    ] {
        assert_eq!(lease(&second, 1, "subnets/c", value), Err(refusal), "{value}");
    }
    second.addresses.push("fd00::2".parse().unwrap());
    assert_eq!(
        lease(&second, 1, "subnets/c", r#"{"PublicIP":"10.0.0.2","PublicIPv6":"fd00::3"}"#),
        Err(WorkerRefusal::Address)
    );
    assert_eq!(lease(&second, 1, "subnets/c", r#"{"PublicIP":"10.0.0.2","PublicIPv6":"fd00::2"}"#), Ok(true));
}

#[test]
fn worker_host_may_leave_its_ipv6_address_empty() {
    for (value, expected) in [
        (r#"{"PublicIP":"10.0.0.1","PublicIPv6":""}"#, Ok(true)),
        (r#"{"PublicIP":"10.0.0.1","PublicIPv6":null}"#, Ok(true)),
        (r#"{"PublicIP":"10.0.0.1","PublicIPv6":" "}"#, Err(WorkerRefusal::Address)),
        (r#"{"PublicIP":"10.0.0.1","PublicIPv6":"","publicipv6":"fd00::1"}"#, Err(WorkerRefusal::Address)),
    ] {
        let (mut keyspace, ids) = keyspace();
        let txn = when("subnets/a", 0, put("subnets/a", value, ids[0]));
        assert_eq!(submit(connecting_from(&host(1), 1), &mut keyspace, txn), expected, "{value}");
    }
}
