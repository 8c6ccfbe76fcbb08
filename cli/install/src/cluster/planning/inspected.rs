//! The state of one machine after `cli cluster` has logged in and inspected it, which is the input for checks
//! and planning. This module performs no I/O.

use std::{net::Ipv4Addr, time::Duration};

use cli_protocol::cluster::{
    files, settings,
    settings::Settings,
    wire::{Facts, Firewall, Installed},
};
use pki::inspect::{self, Item};
use time::OffsetDateTime;

use super::tunnel::TunnelPorts;

/// A machine that was logged in to and inspected.
#[derive(Debug, Clone, Default)]
pub(crate) struct InspectedHost {
    /// The SSH destination.
    pub(crate) ssh: String,
    pub(crate) facts: Facts,
    /// How far the host's clock is ahead of the local clock.
    pub(crate) clock_skew_ms: i64,
    /// How long it took to become root there.
    pub(crate) time_to_root: Duration,
    /// Whether the machine has leftover files from a cluster that it used to belong to.
    pub(crate) has_stale_files: bool,
    /// The firewall in which this command will open the cluster's ports, if any.
    pub(crate) firewall_to_open: Option<Firewall>,
    pub(crate) tunnel_ports: TunnelPorts,
    /// The public address from the SSH destination, if the host is behind NAT: the other hosts reach none of
    /// its own addresses.
    pub(crate) nat: Option<Ipv4Addr>,
    /// The site of a new host that can only open connections.
    pub(crate) site: Option<String>,
}

impl InspectedHost {
    /// Returns whether the binaries must be installed: either some are missing, or they are left over from a
    /// previous installation and no package owns them.
    pub(crate) fn needs_binaries(&self) -> bool {
        self.facts.weft.needs_binaries()
    }

    /// Returns the number of days until the machine's certificate of this name expires.
    pub(crate) fn days_until_expiry(&self, name: &str) -> Option<i64> {
        Some(self.certificates(name).first()?.days_left)
    }

    /// Returns the certificates in the file of this name, as of the host's clock.
    pub(crate) fn certificates(&self, name: &str) -> Vec<inspect::Certificate> {
        let now = OffsetDateTime::from_unix_timestamp(self.facts.unix_ms / 1000).ok();
        let pem = self.file(&files::certificate(name)[0]);
        pem.zip(now).map_or_default(|(pem, now)| certificates(pem, now))
    }

    pub(crate) fn file(&self, path: &str) -> Option<&str> {
        self.facts.weft.files.get(path).map(String::as_str)
    }

    /// Returns the host's current settings for DNS and the container network `weft`.
    pub(crate) fn network_settings(&self) -> Option<Settings> {
        Settings::parse(self.file(settings::FILE)?).ok()
    }

    /// Returns the overlayd variable that writes a CNI config for containerd or podman on a host without
    /// Docker. Returns `None` if the operator has already set that variable, even to an empty value.
    pub(crate) fn cni_setting(&self) -> Option<(&'static str, String)> {
        let [name, file] = files::CNI_CONF;
        let is_chosen = files::variable(self.facts.weft.file(files::OVERLAYD_ENV), name).is_some();
        (self.facts.docker.is_none() && self.facts.has_other_runtime && !is_chosen)
            .then(|| (name, file.to_owned()))
    }

    pub(crate) fn runs(&self, service: &str) -> bool {
        self.facts.weft.running.iter().any(|running| running == service)
    }

    /// Returns whether the machine has a store member's data. A custom `ETCD_DATA_DIR` is not inspected, and
    /// is assumed to contain data.
    pub(crate) fn has_data(&self) -> bool {
        let data_dir = self.file(files::STORE_ENV).and_then(|text| files::variable(text, "ETCD_DATA_DIR"));
        self.facts.weft.has_data || data_dir.is_some_and(|data_dir| data_dir != files::DATA)
    }

    /// Treats the machine as new, although it has files from a cluster that it used to belong to.
    pub(crate) fn forget_cluster(&mut self) {
        self.has_stale_files = true;
        self.facts.ports_in_use.clear();
        self.facts.dns.services.clear();
        let Installed { version, sums, package, backup_timer, .. } = std::mem::take(&mut self.facts.weft);
        // Moving the files aside will disable the backup timer.
        let backup_timer =
            backup_timer.map(|state| if state == "enabled" { "disabled".to_owned() } else { state });
        self.facts.weft = Installed { version, sums, package, backup_timer, ..Installed::default() };
    }
}

/// Parses the first certificate in `pem`.
pub(crate) fn certificates(pem: &str, now: OffsetDateTime) -> Vec<inspect::Certificate> {
    let items = inspect::parse("", pem.as_bytes(), now).unwrap_or_default();
    let certificate = |item| match item {
        Item::Certificate(certificate) => Some(*certificate),
        Item::PrivateKey(_) | Item::Request(_) => None,
    };
    items.into_iter().filter_map(certificate).collect()
}
