//! Implements [`LeaseSource`] and [`Leases`] for the store (or etcd). With this source, each host chooses a
//! free subnet itself and renews its lease.

use std::collections::BTreeSet;
use std::path::PathBuf;

use futures_util::future::BoxFuture;
use overlay_api::config::Config;
use overlay_api::config::network::NetworkConfig;
use overlay_api::keys::Keys;
use overlay_api::leases::peers;
use overlay_types::Subnet;
use store_client::v3::Client;
use tokio::sync::{mpsc, watch};
use tracing::info;

use super::duplicate::{self, Claim, DuplicateError};
use super::network_config::{client, compare_config, difference, wait_for_config};
use super::store_maintainer::StoreMaintainer;
use super::{Acquired, Connected, LeaseSource, Leases, OnNode, ProtectionMonitor, SourceError};
use crate::host::CloudRoute;
use crate::host::kernel::netlink::Netlink;
use crate::host::saved_subnet;
use crate::leases::lease::LeaseSettings;
use crate::leases::registry::{Registry, Update};

pub(super) struct Store {
    client: Client,
    endpoints: Vec<String>,
}

impl Store {
    pub(super) fn open(config: &Config) -> Result<Self, SourceError> {
        Ok(Self { client: client(config)?, endpoints: config.endpoints.clone() })
    }
}

impl LeaseSource for Store {
    fn endpoints(&self) -> Vec<String> {
        self.endpoints.clone()
    }

    fn store(&self) -> Option<Client> {
        Some(self.client.clone())
    }

    fn connect<'a>(&'a self, config: &'a Config, _: OnNode) -> BoxFuture<'a, Result<Connected, SourceError>> {
        Box::pin(async move {
            info!("reading {}/config from {}", config.prefix, config.endpoints.join(","));
            let (registry, network) = wait_for_config(&self.client, config).await?;
            Ok((Box::new(StoredNetwork::new(registry, network.clone(), config)) as Box<dyn Leases>, network))
        })
    }
}

/// A network in the store, and the config with which this host has started.
pub(crate) struct StoredNetwork {
    registry: Registry,
    in_use: NetworkConfig,
    /// The file with the last valid config.
    saved_config: PathBuf,
    unmasqueraded: watch::Sender<BTreeSet<Subnet>>,
}

impl StoredNetwork {
    pub(crate) fn new(registry: Registry, in_use: NetworkConfig, config: &Config) -> Self {
        let unmasqueraded = watch::Sender::new(in_use.unmasqueraded.clone());
        Self { registry, in_use, saved_config: config.persistent_file("config.json"), unmasqueraded }
    }
}

impl Leases for StoredNetwork {
    fn name(&self) -> &str {
        self.registry.prefix()
    }

    fn endpoints(&self) -> Vec<String> {
        self.registry.keys().endpoints()
    }

    fn keys(&self) -> Option<(Keys, String)> {
        Some((self.registry.keys().clone(), self.name().to_owned()))
    }

    fn shortest_prefix(&self, network: Subnet) -> u8 {
        peers::min_prefix_len(network)
    }

    fn check_duplicates<'a>(
        &'a self,
        config: &'a Config,
        netlink: &'a Netlink,
        claim: Claim,
    ) -> BoxFuture<'a, Result<bool, SourceError>> {
        Box::pin(async move {
            let outcome = duplicate::check_duplicates(
                &self.registry,
                netlink,
                claim,
                &config.persistent_file("refused.json"),
            )
            .await;
            if let Err(DuplicateError::SamePublicIp { .. } | DuplicateError::Neighbour { .. }) = &outcome {
                // This host has no lease, and its saved subnet may belong to the other host.
                saved_subnet::remove_files(config);
            }
            Ok(outcome?)
        })
    }

    fn acquire<'a>(
        &'a self,
        _: &'a Config,
        settings: LeaseSettings,
    ) -> BoxFuture<'a, Result<Acquired, SourceError>> {
        Box::pin(async move { Ok(StoreMaintainer::acquire(settings, self.registry.clone()).await?) })
    }

    fn confirm_config<'a>(&'a self, _: &'a Config) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let stored = self.registry.keys().value(&format!("{}/config", self.registry.prefix())).await;
            matches!(stored, Ok((Some(text), _)) if difference(&self.in_use, &text).is_none())
        })
    }

    fn unmasqueraded(&self) -> Option<watch::Receiver<BTreeSet<Subnet>>> {
        Some(self.unmasqueraded.subscribe())
    }

    fn monitor_protection(&self, monitor: ProtectionMonitor) -> BoxFuture<'static, ()> {
        Box::pin(monitor.follow_store(self.registry.clone(), self.in_use.clone()))
    }

    fn watch(&self, updates: mpsc::Sender<Update>, _: watch::Receiver<CloudRoute>) -> BoxFuture<'static, ()> {
        let registry = self.registry.clone();
        let comparing = compare_config(
            registry.clone(),
            self.in_use.clone(),
            self.saved_config.clone(),
            self.unmasqueraded.clone(),
        );
        Box::pin(async move {
            tokio::select! {
                () = registry.watch(updates) => {}
                () = comparing => {}
            }
        })
    }
}
