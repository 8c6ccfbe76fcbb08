//! Reads and changes the DNS [`records`] that the hosts have published in the v3 keyspace.

use std::collections::BTreeMap;

use overlay_types::Subnet;
use store_client::ClientError;
use store_client::v3::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use store_client::v3::proto::etcdserverpb::request_op::Request;
use store_client::v3::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use store_client::v3::proto::mvccpb::KeyValue;
use store_client::v3::{Client, end_of_prefix};

use super::drain::{self, Drain};
use super::known::{self, HostServices};
use super::records::{self, Change, HostContainers, Records};
use crate::containers::Name;
use crate::services::Registry;
use crate::services::hosts::{self, Hosts};
use crate::wire::lease::LeaseName;

/// The number of records per page of a listing.
const PAGE_SIZE: i64 = 2000;

/// The parsed DNS records of all hosts.
#[derive(Debug, Default)]
pub struct Published {
    pub hosts: Vec<HostContainers>,
    /// The persistent name records, by key. They include hosts that are down.
    pub services: BTreeMap<String, HostServices>,
    pub drains: BTreeMap<Subnet, Drain>,
    pub registry: Registry,
    pub service_hosts: Hosts,
}

/// Reads the DNS records of all hosts.
///
/// # Errors
/// Fails if the store rejects a request or does not respond.
pub async fn read(client: &Client, prefix: &str) -> Result<Published, ClientError> {
    let (records, _) = list(client, &records::dir(prefix)).await?;
    let services =
        records.iter().filter_map(|(key, value)| Some((key.clone(), HostServices::parse(key, value)?)));
    let drains =
        records.iter().filter_map(|(key, value)| Some((drain::host_of(key)?.subnet, Drain::parse(value))));
    Ok(Published {
        hosts: records::hosts(&records),
        services: services.collect(),
        drains: drains.collect(),
        registry: Registry::parse(&records),
        service_hosts: hosts::parse(&records),
    })
}

/// Applies `change` to the drain record of the host with this subnet lease, and retries after a concurrent
/// write.
///
/// # Errors
/// Fails if the store rejects a request or does not respond.
pub async fn change_drain(
    client: &Client,
    prefix: &str,
    lease: &LeaseName,
    change: impl Fn(&mut Drain),
) -> Result<(), ClientError> {
    let dir = records::dir(prefix);
    let key = drain::key(lease);
    loop {
        let stored = list(client, &format!("{dir}{key}")).await?.0.remove("");
        let mut drain = stored.as_deref().map_or_default(Drain::parse);
        change(&mut drain);
        if replace(client, &dir, (key.clone(), drain.value()), stored).await? {
            return Ok(());
        }
    }
}

/// Returns the drain records of all hosts.
///
/// # Errors
/// Fails if the store rejects a request or does not respond.
pub async fn read_drains(client: &Client, prefix: &str) -> Result<Records, ClientError> {
    let (mut records, _) = list(client, &records::dir(prefix)).await?;
    records.retain(|key, _| drain::host_of(key).is_some());
    Ok(records)
}

/// Replaces the drain records of all hosts.
///
/// # Errors
/// Fails if the store rejects a request or does not respond.
pub async fn write_drains(client: &Client, prefix: &str, wanted: &Records) -> Result<(), ClientError> {
    for change in records::changes(&read_drains(client, prefix).await?, wanted) {
        let success = vec![operation(&records::dir(prefix), change, 0)];
        client.txn(TxnRequest { success, ..TxnRequest::default() }).await?;
    }
    Ok(())
}

/// Removes the matching services from all hosts' persistent records. A host adds back the services that still
/// run on it.
///
/// # Errors
/// Fails if the store rejects a request or does not respond.
pub async fn forget(
    client: &Client,
    prefix: &str,
    should_remove: impl Fn(&Name) -> bool,
) -> Result<(), ClientError> {
    let dir = records::dir(prefix);
    loop {
        let mut is_done = true;
        for (key, stored) in list(client, &dir).await?.0 {
            if let Some(mut host) =
                HostServices::parse(&key, &stored).filter(|host| host.all().any(&should_remove))
            {
                host.retain(|service| !should_remove(service));
                is_done &= replace(client, &dir, (key, host.value()), Some(stored)).await?;
            }
        }
        if is_done {
            return Ok(());
        }
    }
}

/// Deletes the persistent records of a host that has left the cluster. The host's other records expire.
///
/// # Errors
/// Fails if the store rejects the request or does not respond.
pub async fn forget_host(client: &Client, prefix: &str, lease: &LeaseName) -> Result<(), ClientError> {
    let keys = [known::key(lease), drain::key(lease)];
    let success = keys.map(|key| operation(&records::dir(prefix), (key, None), 0)).into();
    client.txn(TxnRequest { success, ..TxnRequest::default() }).await.map(drop)
}

/// Performs a compare-and-swap on a persistent record. Returns whether the record still had the `stored`
/// value and was changed.
pub async fn replace(
    client: &Client,
    dir: &str,
    change: Change,
    stored: Option<String>,
) -> Result<bool, ClientError> {
    let (target, value) = match stored {
        Some(value) => (CompareTarget::Value, TargetUnion::Value(value.into())),
        None => (CompareTarget::Version, TargetUnion::Version(0)),
    };
    let compare = vec![Compare {
        key: format!("{dir}{}", change.0).into(),
        result: CompareResult::Equal.into(),
        target: target.into(),
        target_union: Some(value),
        ..Compare::default()
    }];
    let success = vec![operation(dir, change, 0)];
    Ok(client.txn(TxnRequest { compare, success, ..TxnRequest::default() }).await?.succeeded)
}

/// Converts a change into a put or delete operation. `lease` is the ID of the v3 lease to attach, or 0 for
/// none.
pub fn operation(dir: &str, (key, value): Change, lease: i64) -> RequestOp {
    let key = format!("{dir}{key}").into();
    let request = match value {
        Some(value) => {
            Request::RequestPut(PutRequest { key, value: value.into(), lease, ..PutRequest::default() })
        }
        None => Request::RequestDeleteRange(DeleteRangeRequest { key, ..DeleteRangeRequest::default() }),
    };
    RequestOp { request: Some(request) }
}

/// Returns all records below `dir`, and the revision at which they were read.
pub async fn list(client: &Client, dir: &str) -> Result<(Records, i64), ClientError> {
    let range_end = end_of_prefix(dir.as_bytes()).into();
    let mut page =
        RangeRequest { key: dir.to_owned().into(), range_end, limit: PAGE_SIZE, ..RangeRequest::default() };
    let mut records = Records::new();
    loop {
        let response = client.range(page.clone()).await?;
        if page.revision == 0 {
            page.revision = response.header.map_or(0, |header| header.revision);
        }
        records.extend(response.kvs.iter().filter_map(|kv| record(dir, kv)));
        let Some(last) = response.kvs.last().filter(|_| response.more) else {
            return Ok((records, page.revision));
        };
        page.key = [&last.key[..], &[0]].concat().into();
    }
}

pub fn record(dir: &str, kv: &KeyValue) -> Option<(String, String)> {
    let key = std::str::from_utf8(&kv.key).ok()?.strip_prefix(dir)?;
    Some((key.to_owned(), String::from_utf8_lossy(&kv.value).into_owned()))
}
