//! Keeps the endpoints that the device has learned for hosts behind NAT, so that a new device can reach them.
//!
//! Such a host would notice only after 15 s that its session is gone, and no lease has its router's address.
//! Its heartbeats hold the NAT mapping open meanwhile, so this host can start the handshake.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use tokio::sync::watch;
use tokio::task::JoinSet;

use super::peers::Hosts;
use crate::host::kernel::wireguard::{DeviceChange, DeviceState};
use crate::host::system::state_file;

/// The endpoints, by the text of each host's public key.
pub(super) struct SavedEndpoints(watch::Sender<BTreeMap<String, SocketAddr>>);

impl SavedEndpoints {
    /// Reads the file, and adds the task that writes it to `tasks`.
    pub(super) fn load(file: PathBuf, tasks: &mut JoinSet<()>) -> Self {
        let (endpoints, changes) = watch::channel(state_file::load(&file).unwrap_or_default());
        tasks.spawn(state_file::keep_saved(file, changes));
        Self(endpoints)
    }

    /// Saves the device's endpoints, and forgets the hosts that have left.
    pub(super) fn record(&self, hosts: &Hosts, device: &DeviceState) {
        let mut endpoints = BTreeMap::new();
        for (key, _) in hosts.iter().filter(|(_, host)| host.site.is_some()) {
            let name = key.to_string();
            let learned = device.peers.get(key).and_then(|peer| peer.endpoint);
            if let Some(endpoint) = learned.or_else(|| self.0.borrow().get(&name).copied()) {
                endpoints.insert(name, endpoint);
            }
        }

        if *self.0.borrow() != endpoints {
            self.0.send_replace(endpoints);
        }
    }

    /// Gives the saved endpoints to the peers that have none.
    pub(super) fn complete(&self, change: &mut DeviceChange) {
        for peer in change.peers.iter_mut().filter(|peer| peer.endpoint.is_none()) {
            peer.endpoint = self.0.borrow().get(&peer.key.to_string()).copied();
            peer.initiate_handshake |= peer.endpoint.is_some();
        }
    }
}
