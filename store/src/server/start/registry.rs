//! Implements etcd's v3 discovery protocol: each member of a new cluster registers under a v3 key of another
//! store, and waits until all members have registered.
//!
//! ```text
//! /_etcd/registry/TOKEN/_config/size    3
//! /_etcd/registry/TOKEN/members/ID      NAME=URL,NAME=URL
//! ```

use anyhow::{Context, bail};
use etcd_proto::etcdserverpb::{PutRequest, RangeRequest};
use etcd_proto::mvccpb::KeyValue;

use super::registered::{Discovered, InitialMembers, NextStep, Registration, next_step};
use super::waiting::{POLL_INTERVAL, log_waiting, wait_before_retry};
use crate::client::ClientError;
use crate::client::v3::{Client, Code, end_of_prefix};
use crate::config::{Config, Registry};
use crate::keyspace::v2::path;

/// Registers this member, unless it is a proxy or the cluster is full. Returns the initial members once all
/// have registered.
///
/// # Errors
/// Fails if the discovery store has no cluster size for this token, or rejects this member. An unreachable
/// store is retried.
pub(super) async fn members(
    config: &Config,
    registry: &Registry,
) -> anyhow::Result<(Discovered, InitialMembers)> {
    let connect = if registry.is_unverified { Client::new_unverified } else { Client::new };
    let store = connect(registry.client.clone())?;
    let directory = path::clean(&format!("/_etcd/registry/{}", registry.token)).into_owned();
    let size = size(&store, &format!("{directory}/_config/size")).await?;
    let prefix = format!("{directory}/members/");
    let own = Registration::own(config, &format!("{directory}/members"), &registry.token);
    let range_end = end_of_prefix(prefix.as_bytes()).into();
    let list = RangeRequest { key: prefix.clone().into(), range_end, ..RangeRequest::default() };
    let mut last_logged_count = 0;
    loop {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let registration = |kv: &KeyValue| Registration { key: text(&kv.key), value: text(&kv.value) };
        let keys = first_registered(call_with_retry(&store, || store.range(list.clone())).await?.kvs, size);
        let members: Vec<_> = keys.iter().map(registration).collect();
        match next_step((!config.proxy.is_on).then_some(&own), &members, size)? {
            NextStep::Start(outcome, cluster) => return Ok((outcome, cluster)),
            NextStep::Register => {
                let Registration { key, value } = own.clone();
                let put = PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() };
                call_with_retry(&store, || store.put(put.clone())).await?;
                continue;
            }
            NextStep::Wait => {}
        }
        if members.len() != last_logged_count {
            last_logged_count = members.len();
            log_waiting(&prefix, &members, size);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Reads the expected number of members.
async fn size(store: &Client, key: &str) -> anyhow::Result<usize> {
    let request = RangeRequest { key: key.to_owned().into(), ..RangeRequest::default() };
    let Some(found) = call_with_retry(store, || store.range(request.clone())).await?.kvs.pop() else {
        bail!(
            "there is no v3 key {key}: set it to the expected number of members, or correct --discovery-token"
        );
    };
    let size = String::from_utf8_lossy(&found.value).trim().parse().ok().filter(|size| *size > 0);
    size.with_context(|| format!("the value of {key} is not a number of members"))
}

/// Returns the first `size` members in order of registration. As in etcd, keys whose value does not describe
/// a member are ignored.
fn first_registered(mut keys: Vec<KeyValue>, size: usize) -> Vec<KeyValue> {
    keys.retain(|key| key.value.contains(&b'='));
    keys.sort_by_key(|key| key.create_revision);
    keys.truncate(size);
    keys
}

/// Retries a call until it succeeds or this member's credentials are rejected.
async fn call_with_retry<T, F>(store: &Client, call: impl Fn() -> F) -> anyhow::Result<T>
where
    F: Future<Output = Result<T, ClientError>>,
{
    loop {
        match call().await {
            Ok(response) => return Ok(response),
            Err(error)
                if matches!(error.rpc_code(), Some(Code::PermissionDenied | Code::InvalidArgument)) =>
            {
                bail!(
                    "{error}; --discovery-user and --discovery-password, or --discovery-cert, must name a \
                     user who may read and write there"
                );
            }
            Err(error) => wait_before_retry(&store.endpoints().join(","), &error).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earliest_registrations_become_members() {
        let key = |value: &'static str, create_revision, mod_revision| KeyValue {
            value: value.into(),
            create_revision,
            mod_revision,
            ..KeyValue::default()
        };
        let keys = vec![key("c=url", 9, 9), key("stray", 1, 1), key("a=url", 7, 7), key("b=url", 5, 12)];
        let values: Vec<_> = first_registered(keys, 2).into_iter().map(|key| key.value).collect();
        assert_eq!(values, ["b=url", "a=url"]);
    }
}
