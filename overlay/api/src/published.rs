//! Reads and changes the DNS [`records`] that the hosts have published in the v3 keyspace.

use std::collections::BTreeMap;

use overlay_types::Subnet;
use store_client::ClientError;
use store_client::v3::Client;
use store_client::v3::proto::etcdserverpb::TxnRequest;

use crate::containers::Name;
use crate::dns::drain::{self, Drain};
use crate::dns::known::{self, HostServices};
use crate::dns::records::{self, HostContainers, Records};
pub use crate::dns::store::{list, operation, record, replace};
use crate::services::Registry;
use crate::services::hosts::{self, Hosts};
use crate::wire::lease::LeaseName;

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
