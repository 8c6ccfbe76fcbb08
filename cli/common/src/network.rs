//! Connects to the store and locates an overlay network's keys, in either the v2 or the v3 API, for the `cli`
//! commands that work on a network.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use overlay_api::{
    config::EtcdApi,
    keys::{
        Keys,
        search::{self, FoundNetwork},
    },
};
use store_client::v3::Client;

use crate::{
    connect::{self, ConnectError, StoreArgs, own_cluster::LocalNetworks},
    hosts,
    output::{OutputFormat, print_stderr, wrong_usage},
};

/// A store connection, and the location of one overlay network's keys.
pub struct Network {
    pub store: Client,
    pub keys: Keys,
    pub prefix: String,
    limit: Duration,
    /// How long to wait for the report of a host.
    pub report_timeout: Duration,
}

impl Network {
    /// Connects and finds the network under `prefix`, which defaults to that of this host's overlayd. On a
    /// usage error, prints it and returns `None`.
    pub async fn open(args: &StoreArgs, prefix: Option<&str>) -> Result<Option<Self>> {
        if args.output == OutputFormat::Extended {
            wrong_usage("--output extended is for key commands; this command supports simple and json");
            return Ok(None);
        }
        let limit = connect::total_timeout(args);
        let store = match with_timeout(limit, connect::synced_store(args)).await? {
            Err(error @ ConnectError::Settings(_)) => {
                wrong_usage(error);
                return Ok(None);
            }
            // The message already contains the cause and a fix. Keeping the error chain would print the cause
            // twice.
            store => store.map_err(|error| anyhow!("{error}"))?,
        };
        let local = prefix.is_none().then(|| LocalNetworks::find(args, store.endpoints()));
        let prefix = local.as_ref().map_or(prefix.unwrap_or_default(), LocalNetworks::default_prefix);
        let prefix = prefix.trim_end_matches('/');
        let found = with_timeout(limit, search::find(&store, prefix, EtcdApi::Auto)).await?;
        let mut found = found.with_context(|| format!("cannot read the leases under {prefix}/subnets"))?;

        let fallbacks = local.as_ref().map_or_default(LocalNetworks::fallback_prefixes);
        if let Some(other) = with_timeout(limit, Box::pin(fall_back(&store, &found, &fallbacks))).await? {
            print_stderr(format_args!("network {} (from a container on this host)", other.prefix));
            found = other;
        }
        let report_timeout = connect::report_timeout(args);
        Ok(Some(Self { store, keys: found.keys, prefix: found.prefix, limit, report_timeout }))
    }

    pub fn with_timeout<T>(&self, work: impl Future<Output = T>) -> impl Future<Output = Result<T>> {
        with_timeout(self.limit, Box::pin(work))
    }
}

/// Returns the first network with a config under one of these prefixes, if the `usual` one has no config.
async fn fall_back(store: &Client, usual: &FoundNetwork, prefixes: &[&str]) -> Option<FoundNetwork> {
    let read_config = async |network: &FoundNetwork| {
        let key = format!("{}/config", network.prefix);
        network.keys.get(&key).await.map(drop)
    };
    if prefixes.is_empty() || !read_config(usual).await.is_err_and(|error| error.is_key_not_found()) {
        return None;
    }

    for prefix in prefixes {
        let network = search::find(store, prefix, EtcdApi::Auto).await.ok()?;
        if read_config(&network).await.is_ok() {
            return Some(network);
        }
    }
    None
}

/// Warns if the v2 key that a command has written is the network config, and the hosts read that from v3.
///
/// The write has succeeded, so a store that is slow or that denies access only prevents the warning.
pub async fn warn_of_unused_v2_config(args: &StoreArgs, key: &str) {
    let prefix = hosts::NETWORK_PREFIX;
    let config_key = format!("{prefix}/config");
    if key.trim_matches('/') != config_key.trim_matches('/') {
        return;
    }

    let is_unused = async {
        let store = connect::synced_store(args).await.ok()?;
        let found = search::find(&store, prefix, EtcdApi::Auto).await.ok()?;
        Some(found.is_in_both && matches!(found.keys, Keys::V3(_)))
    };
    if let Ok(Some(true)) = with_timeout(connect::response_timeout(args), Box::pin(is_unused)).await {
        print_stderr(format_args!(
            "Warning: this has no effect on the network, because it has written a v2 key, and the hosts read \
             the v3 key {config_key}. To change their config, run `cli overlay config KEY=VALUE`. To delete \
             the unused key, run `cli rm {config_key}`."
        ));
    }
}

async fn with_timeout<T>(limit: Duration, work: impl Future<Output = T>) -> Result<T> {
    let timed_out =
        |_| anyhow!("no answer from the store within {limit:?}; raise --total-timeout to wait longer");
    tokio::time::timeout(limit, work).await.map_err(timed_out)
}
