//! Reports the protections that have ended on this host without a request, and saves the host's [`Record`].
//! [`overlay_api::protection`] has the rule.

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock")]

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::SystemTime;

use overlay_api::config::network::NetworkConfig;
use overlay_api::config::{Config, KubeOptions};
use overlay_api::keys::is_gap;
use overlay_api::protection::{
    ACKNOWLEDGED_ANNOTATION, Acknowledgements, Protection, Protections, RECORD_ANNOTATION, Record,
    acknowledged_key,
};
use overlay_api::wire::problem::Code;
use overlay_kube::{Client, Node};
use serde_json::json;
use store_client::ClientError;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::warn;

use super::kube::retry::Retry;
use super::network_config::{COMPARE_INTERVAL, COMPARE_RETRY};
use crate::host::system::file;
use crate::leases::registry::Registry;
use crate::problem::{Problems, log_warn};

pub(crate) struct ProtectionMonitor {
    file: PathBuf,
    record: Record,
    /// The contents of `file`.
    saved: Record,
    has_dns: bool,
    enforces_policies: bool,
    kube: Option<KubeOptions>,
    /// The command that the problems suggest.
    command: String,
    ended: Problems,
}

impl ProtectionMonitor {
    /// Loads the record, and adds the protections of the `previous` run's config, because release 0.3.0 kept
    /// no record. Call this before the saved config is replaced.
    pub(crate) fn load(config: &Config, previous: Option<&NetworkConfig>) -> Self {
        let file = config.persistent_file("protection.json");
        let read = file::read(&file, true).and_then(|text| Ok(serde_json::from_str(&text)?));
        let saved: Record = read.unwrap_or_else(|error| {
            if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) {
                warn!(
                    "{} cannot be read, so an earlier loss of protection goes unreported: {error}",
                    file.display()
                );
            }
            Record::default()
        });
        let mut this = Self {
            file,
            record: saved.clone(),
            saved,
            has_dns: config.dns.is_some(),
            enforces_policies: config.enforces_policies(),
            kube: config.kube.clone(),
            command: acknowledge_command(config),
            ended: Problems::new(Code::ProtectionEnded),
        };
        let used = previous.map(|previous| this.in_use(previous));
        this.record.expected.extend(used.unwrap_or_default());
        this.save();
        this
    }

    /// Follows the acknowledgements in the store, for as long as this host expects any protection.
    pub(super) async fn follow_store(mut self, registry: Registry, network: NetworkConfig) {
        let in_use = self.in_use(&network);
        self.record.expected.extend(&in_use);
        self.save();
        // The flags are known to be current only at the start.
        let mut by_flags = &in_use & &Protections::from([Protection::NetworkPolicy]);
        while !self.record.expected.is_empty() {
            if self.check_store(&registry, &in_use, &mut by_flags).await.is_err_and(|error| !is_gap(&error)) {
                sleep(COMPARE_RETRY).await;
            }
        }
    }

    /// Reads the acknowledgements and the config, and then waits until either may have changed. The
    /// protections in `by_flags` count as configured, and are taken out of it.
    async fn check_store(
        &mut self,
        registry: &Registry,
        in_use: &Protections,
        by_flags: &mut Protections,
    ) -> Result<(), ClientError> {
        let keys = registry.keys();
        let key = acknowledged_key(registry.prefix());
        let config_key = format!("{}/config", registry.prefix());
        let (acknowledged, index) = keys.value(&key).await.inspect_err(|error| {
            // A missing permission must not hide a downgrade. The lease watch reports an unreachable store.
            if !error.is_unavailable() && self.record.expected != *in_use {
                log_warn(&format!("the acknowledgements in {key} cannot be read: {error}"));
                self.report(&(&self.record.expected - in_use));
            }
        })?;
        let (config, config_index) = keys.value(&config_key).await?;
        let mut configured = Protection::in_text(&config.unwrap_or_default());
        configured.append(by_flags);
        self.update(in_use, &configured, &Acknowledgements::parse(&acknowledged.unwrap_or_default()));
        let mut acknowledgements = keys.watch(&key, index);
        let mut configs = keys.watch(&config_key, config_index);
        tokio::select! {
            change = acknowledgements.next() => change.map(drop),
            change = configs.next() => change.map(drop),
            () = sleep(COMPARE_INTERVAL) => Ok(()),
        }
    }

    /// Follows the acknowledgements on this host's Node. Also keeps a copy of the record there, because
    /// flannel's DaemonSet has no directory that survives a reboot.
    pub(super) async fn follow_node(
        mut self,
        client: Client,
        mut own_node: watch::Receiver<Option<Node>>,
        network: NetworkConfig,
    ) {
        let Some(options) = self.kube.clone() else { return };
        let key = options.prefix.key(RECORD_ANNOTATION);
        let in_use = self.in_use(&network);
        // The config and the flags are known to be current only at the start.
        let mut configured = in_use.clone();
        let mut retry = Retry::default();
        loop {
            let node = own_node.borrow_and_update().clone();
            if let Some(node) = node {
                let annotation = |key: &str| node.annotations.get(key).map_or("", String::as_str);
                let published: Record = serde_json::from_str(annotation(&key)).unwrap_or_default();
                self.record.merge(&published);
                let mut acknowledged = Acknowledgements::parse(annotation(ACKNOWLEDGED_ANNOTATION));
                acknowledged.merge(&options.acknowledged);
                acknowledged.merge(&self.record.spent);
                self.update(&in_use, &std::mem::take(&mut configured), &acknowledged);
                let patch = BTreeMap::from([(key.clone(), Some(json!(self.record).to_string()))]);
                if self.record != published
                    && let Err(error) = client.annotate(&node.name, &patch).await
                {
                    retry.after_error("this host's Node cannot be annotated", &error).await;
                    continue;
                }
            }
            retry.succeeded();
            if own_node.changed().await.is_err() {
                return;
            }
        }
    }

    /// Returns the protections that this host enforces with its flags and the config `network`.
    fn in_use(&self, network: &NetworkConfig) -> Protections {
        let mut in_use = Protection::in_config(network);
        if !self.has_dns {
            in_use.remove(&Protection::Isolation);
        }
        if self.enforces_policies {
            in_use.insert(Protection::NetworkPolicy);
        }
        in_use
    }

    fn update(&mut self, in_use: &Protections, configured: &Protections, acknowledged: &Acknowledgements) {
        let ended = self.record.update(in_use, configured, acknowledged, SystemTime::now());
        self.save();
        self.report(&ended);
    }

    fn report(&mut self, ended: &Protections) {
        self.ended.set(ended.iter().map(|protection| {
            let setting = match protection {
                Protection::Encryption => "the wireguard backend",
                Protection::Isolation => "Isolate and -dns",
                Protection::NetworkPolicy => "-network-policy",
            };
            format!(
                "{}, and nobody requested that: restart overlayd with {setting}, or accept it with `{} \
                 {protection}`",
                protection.loss(),
                self.command
            )
        }));
    }

    fn save(&mut self) {
        if self.record == self.saved {
            return;
        }
        match file::persist(&self.file, &json!(self.record).to_string()) {
            Ok(()) => self.saved = self.record.clone(),
            Err(error) => {
                log_warn(&format!("{} cannot be written for the next start: {error}", self.file.display()));
            }
        }
    }
}

/// Returns the command that acknowledges the end of a protection in this host's network.
fn acknowledge_command(config: &Config) -> String {
    match config.prefix.trim_end_matches('/') {
        _ if config.kube.is_some() => "cli kube acknowledge".to_owned(),
        "/coreos.com/network" => "cli overlay acknowledge".to_owned(),
        prefix => format!("cli overlay acknowledge --prefix {prefix}"),
    }
}
