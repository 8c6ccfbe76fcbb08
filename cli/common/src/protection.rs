//! Writes to the store that the end of a protection was requested. [`overlay_api::protection`] has the rule.

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock")]

use std::time::SystemTime;

use anyhow::{Context as _, Result, bail};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use overlay_api::{
    config::EtcdApi,
    keys::{Condition, Keys, search},
    protection::{Acknowledgements, Protection, Protections, acknowledged_key},
};
use store_client::v3::Client;

const MAX_ATTEMPTS: usize = 5;

/// Parses the name of a protection on the command line.
pub fn name_parser() -> impl TypedValueParser<Value = Protection> {
    PossibleValuesParser::new(["encryption", "isolation", "network-policy"])
        .try_map(|name| serde_json::from_value::<Protection>(name.into()))
}

/// Acknowledges the end of protections. Write the network config first, because hosts discard an
/// acknowledgement for a protection that the config enables.
pub async fn acknowledge(store: &Client, prefix: &str, ended: &Protections) -> Result<()> {
    if ended.is_empty() {
        return Ok(());
    }
    let now = SystemTime::now();
    update(store, prefix, |stored| stored.issue(ended, now)).await
}

/// Applies `change` to the acknowledgements of the network at `prefix`.
pub async fn update(store: &Client, prefix: &str, change: impl Fn(&mut Acknowledgements)) -> Result<()> {
    let network = search::find(store, prefix, EtcdApi::Auto).await?;
    let key = acknowledged_key(&network.prefix);
    // `store --mirror-overlay` does not copy this key to the hosts of the other API.
    let keyspaces = if network.is_in_both {
        vec![Keys::V3(store.clone()), Keys::V2(store.v2().clone())]
    } else {
        vec![network.keys]
    };
    for keys in keyspaces {
        update_key(&keys, &key, &change).await.with_context(|| format!("cannot write {key}"))?;
    }
    Ok(())
}

async fn update_key(keys: &Keys, key: &str, change: impl Fn(&mut Acknowledgements)) -> Result<()> {
    for _ in 0..MAX_ATTEMPTS {
        let stored = match keys.get(key).await {
            Err(error) if error.is_key_not_found() => None,
            read => read?.node,
        };
        let condition =
            stored.as_ref().map_or(Condition::Absent, |node| Condition::Unchanged(node.modified_index));
        let mut acknowledged =
            Acknowledgements::parse(&stored.and_then(|node| node.value).unwrap_or_default());
        change(&mut acknowledged);
        match keys.put(key, acknowledged.to_json(), None, condition).await {
            // These errors mean that the condition does not hold.
            Err(error) if matches!(error.api_code(), Some(100 | 101 | 105)) => {}
            written => return Ok(written.map(drop)?),
        }
    }
    bail!("other clients keep changing it: try again")
}
