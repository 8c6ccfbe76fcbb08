//! Reads the network config from the store, saves the last valid one to disk, and reports when the stored
//! config differs from the one in use.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use overlay_api::config::Config;
use overlay_api::config::network::NetworkConfig;
use overlay_api::keys::search::{self, FoundNetwork};
use overlay_api::keys::{Keys, is_gap};
use overlay_api::protection::Protection;
use overlay_api::wire::problem::Code;
use overlay_types::Subnet;
use rand::seq::SliceRandom;
use store_client::ClientError;
use store_client::v3::Client;
use tokio::sync::watch;
use tracing::{info, warn};

use super::SourceError;
use crate::host::saved_config::read_config;
use crate::host::system::file::persist_secret;
use crate::leases::registry::{Registry, RegistryError};
use crate::problem::{Problems, log_only};

const CONFIG_RETRY: Duration = Duration::from_secs(1);
/// How long [`compare_config`] waits after an error. The comparison is not urgent, so a recovering store can
/// serve the lease requests first.
pub(super) const COMPARE_RETRY: Duration = Duration::from_secs(10);
/// How long [`compare_config`] relies on an idle watch before reading the key again, because the member may
/// hang.
pub(super) const COMPARE_INTERVAL: Duration = Duration::from_secs(300);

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

/// Waits for the network config, retrying once a second as flannel does. Logs each new error, and throttles
/// repeated ones.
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

/// Finds the network and reads its config. If the config has become invalid since the last start, the last
/// valid one is used. Otherwise the lease would expire, and this host's containers would be cut off.
async fn network_config(
    client: &Client,
    settings: &Config,
) -> Result<(Registry, NetworkConfig), RegistryError> {
    let last_good = settings.persistent_file("config.json");
    // Search on every attempt, because the config may be written to either the v2 or the v3 keyspace.
    let found = search::find(client, &settings.prefix, settings.etcd_api).await?;
    let registry = Registry::new(found.keys.clone(), &found.prefix);
    let config = match registry.network_config().await {
        Ok((config, text)) => {
            save_config(&last_good, &text);
            config
        }
        Err(error @ RegistryError::Config { .. }) => {
            let Some(config) = read_config(&last_good) else { return Err(error) };
            log_only(
                Code::ConfigInvalid,
                &format!(
                    "the network config is invalid, and the last valid one stays in use, with the Network \
                     {}: correct {error}",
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

fn save_config(file: &Path, text: &str) {
    if let Err(error) = persist_secret(file, text) {
        warn!(file = %file.display(), "the network config cannot be saved for the next start: {error}");
    }
}

/// Reports a problem for as long as the stored config differs from the one `in_use`, and passes changes of
/// `NonMasqueradeCIDRs` on. Never returns.
pub(super) async fn compare_config(
    registry: Registry,
    in_use: NetworkConfig,
    saved_config: PathBuf,
    unmasqueraded: watch::Sender<BTreeSet<Subnet>>,
) {
    let keys = registry.keys();
    let key = format!("{}/config", registry.prefix());
    let mut differs = Problems::new(Code::ConfigDiffers);
    loop {
        let Ok((text, index)) = keys.value(&key).await else {
            // The lease watch already reports an unreachable store.
            tokio::time::sleep(COMPARE_RETRY).await;
            continue;
        };
        let difference = text.as_ref().and_then(|text| difference(&in_use, text));
        differs.set(difference.map(str::to_owned));
        if let Some(text) = text
            && let Ok(stored) = NetworkConfig::parse(&text)
            && stored.unmasqueraded != *unmasqueraded.borrow()
        {
            unmasqueraded.send_replace(stored.unmasqueraded);
            // The saved config must not get changes that wait for a restart.
            if difference.is_none() {
                save_config(&saved_config, &text);
            }
        }

        let changed = tokio::time::timeout(COMPARE_INTERVAL, keys.watch(&key, index).next()).await;
        if matches!(changed, Ok(Err(error)) if !is_gap(&error)) {
            tokio::time::sleep(COMPARE_RETRY).await;
        }
    }
}

/// Returns the problem's message if the `stored` config is invalid or differs semantically from the one
/// `in_use`, in a key that needs a restart.
pub(super) fn difference(in_use: &NetworkConfig, stored: &str) -> Option<&'static str> {
    let Ok(stored) = NetworkConfig::parse(stored) else {
        return Some(
            "overlayd runs with the last valid network config: correct the one in the store with `cli \
             overlay config`",
        );
    };
    if !Protection::in_config(in_use).is_subset(&Protection::in_config(&stored)) {
        return Some(
            "overlayd runs with a different network config from the one in the store, which turns off \
             encryption or isolation: revert the change, or restart overlayd if that is intended",
        );
    }
    let unmasqueraded = in_use.unmasqueraded.clone();
    (NetworkConfig { is_backend_missing: in_use.is_backend_missing, unmasqueraded, ..stored } != *in_use)
        .then_some(
            "overlayd runs with a different network config from the one in the store: restart overlayd, or \
         revert the change",
        )
}

fn log_keyspace(found: &FoundNetwork) {
    let (api, other) = if matches!(found.keys, Keys::V2(_)) { (2, 3) } else { (3, 2) };
    if found.is_in_both {
        info!(
            "the store has a network config in each of etcd's APIs: this host uses v{api}, and does not see \
             the hosts that use v{other}. To change that, start overlayd with -etcd-api={other}"
        );
    } else {
        info!("using etcd's v{api} API, which has the network config");
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn a_config_differs_by_its_meaning_and_not_by_its_text() {
        let in_use = NetworkConfig::parse(r#"{"Network":"10.3.0.0/16"}"#).unwrap();
        let with = |backend: &str| {
            difference(&in_use, &format!(r#"{{ "backend": {backend}, "Network": "10.3.0.0/16" }}"#))
        };
        assert_eq!(with(r#"{"Type": "vxlan", "VNI": 1}"#), None);
        assert!(with(r#"{"Type": "vxlan", "Port": 4789}"#).unwrap().contains("restart overlayd"));
        assert!(with(r#"{"Type": "vxlna"}"#).unwrap().contains("the last valid"));
    }
}
