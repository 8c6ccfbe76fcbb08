//! Reads the network config from the store, and keeps the last valid one.

use std::time::Duration;

use rand::seq::SliceRandom;
use store_client::ClientError;
use store_client::v3::Client;
use tracing::{info, warn};

use super::SourceError;
use crate::config::Config;
use crate::config::network::NetworkConfig;
use crate::host::saved_config::read_config;
use crate::host::system::file::write_secret;
use crate::leases::registry::{self, FoundNetwork, Keys, Registry, RegistryError};
use crate::problem::{Code, Problems, log_only};

const CONFIG_RETRY: Duration = Duration::from_secs(1);

pub(crate) fn client(config: &Config) -> Result<Client, SourceError> {
    let mut endpoints = config.endpoints.clone();
    // As in flannel: shuffled once, so that the hosts are spread over the members.
    endpoints.shuffle(&mut rand::rng());
    let (username, password) = config.login.clone().map(|l| (l.username, l.password)).unzip();
    let tls = config.tls.clone();
    let settings = store_client::Config { endpoints, tls, username, password, ..Default::default() };
    Client::new(settings).map_err(|error| {
        let flag = match &error {
            ClientError::Config { field: "tls.ca", .. } => "-etcd-cafile",
            ClientError::Config { field: "tls.cert", .. } => "-etcd-certfile",
            ClientError::Config { field: "tls.key", .. } => "-etcd-keyfile",
            ClientError::Config { field: "username" | "password", .. } => "-etcd-username",
            _ => "-etcd-endpoints",
        };
        SourceError::Store { flag, error }
    })
}

/// Tries once a second, as flannel does. Logs each new error, and repeats an old one only now and then.
pub(crate) async fn wait_for_config(
    client: &Client,
    settings: &Config,
) -> Result<(Registry, NetworkConfig), SourceError> {
    let mut waiting = Problems::new(Code::StoreAway);
    loop {
        match network_config(client, settings).await {
            Ok(found) => return Ok(found),
            Err(error) if error.is_fatal() => return Err(error.into()),
            Err(error) => waiting.warn(&format!("Couldn't fetch network config: {error}; trying again")),
        }
        tokio::time::sleep(CONFIG_RETRY).await;
    }
}

/// Finds the network and reads its config. If the config has become invalid since the last start, the last valid one is
/// used. Otherwise the lease would expire, and this host's containers would be cut off.
async fn network_config(
    client: &Client,
    settings: &Config,
) -> Result<(Registry, NetworkConfig), RegistryError> {
    let last_good = settings.kept("config.json");
    // Searched on every attempt, because whoever writes the config chooses between the v2 and v3 keyspace.
    let found = registry::find(client, &settings.prefix, settings.etcd_api).await?;
    let registry = Registry::new(found.keys.clone(), &found.prefix);
    let config = match registry.network_config().await {
        Ok((config, text)) => {
            if let Err(error) = write_secret(&last_good, &text) {
                warn!(file = %last_good.display(), "the network config cannot be saved for the next start: {error}");
            }
            config
        }
        Err(error @ RegistryError::Config { .. }) => {
            let Some(config) = read_config(&last_good) else { return Err(error) };
            log_only(
                Code::ConfigInvalid,
                &format!(
                    "the network config is invalid, and the last valid one stays in use, with the Network {}: correct {error}",
                    config.network
                ),
            );
            config
        }
        Err(error) => return Err(error),
    };
    log_keyspace(&found);
    Ok((registry, config))
}

fn log_keyspace(found: &FoundNetwork) {
    let (api, other) = if matches!(found.keys, Keys::V2(_)) { (2, 3) } else { (3, 2) };
    if found.is_in_both {
        info!(
            "the store has a network config in each of etcd's APIs: this host uses v{api}, and does not see the hosts that \
             use v{other}. To change that, start overlayd with -etcd-api={other}"
        );
    } else {
        info!("using etcd's v{api} API, which has the network config");
    }
}
