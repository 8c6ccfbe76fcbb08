//! Decides whether our programs can guide the kernel's device before Linux 6.0, or the workers have to carry the packets.
//!
//! There a program cannot name the source address of outer packets, so the kernel's routes choose it. And before 5.18 the device takes
//! the packets of every VNI, so it must have its UDP port alone.

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::path::Path;

use tracing::{debug, warn};

use crate::backend::Place;
use crate::config::network::vxlan::{VxlanConfig, device_name};
use crate::host::kernel::netlink::{Netlink, NetlinkError};
use crate::host::kernel::state::KindState;
use crate::host::system::file::{self, write_atomically};
use crate::host::underlay::networks::is_overlay_device;
use crate::problem::repeated_warning::should_log;
use crate::types::Family;

/// The ending of the file in which a network notes its UDP port.
const NOTE: &str = "port";

/// What the decision depends on.
#[derive(Debug, Clone)]
pub(super) struct Facts {
    wants_shortcut: bool,
    is_dual_stack: bool,
    /// The device or the file of another network that may have the same UDP port.
    other_network: Option<String>,
    /// From which the peers expect packets.
    address: IpAddr,
    /// What the kernel may choose.
    sources: BTreeSet<IpAddr>,
}

impl Facts {
    /// Looks at the host, and notes this network's port for the others.
    pub(super) async fn find(
        place: &Place,
        config: &VxlanConfig,
        wants_shortcut: bool,
        is_dual_stack: bool,
    ) -> Result<Self, NetlinkError> {
        let Place { netlink, external, key_file, .. } = place;
        let noted = exchange_notes(&key_file.with_extension(NOTE), config.udp_port());
        Ok(Self {
            wants_shortcut,
            is_dual_stack,
            other_network: other_device(netlink, config).await?.or(noted),
            address: external.address,
            sources: netlink.sources_at(external.index).await?,
        })
    }

    /// Why the device cannot be used, if so.
    pub(super) fn obstacle(&self) -> Option<String> {
        let Self { address, .. } = self;
        let why = if !self.wants_shortcut {
            "is used only with the shortcut, and -datapath-shortcut is false".to_owned()
        } else if self.is_dual_stack {
            "cannot serve a network with both IPv4 and IPv6".to_owned()
        } else if let Some(other) = &self.other_network {
            format!(
                "needs its UDP port alone, and another network of this host may have the same (see {other}; if that network holds the \
                 port, restart its overlayd)"
            )
        } else if self.sources != [*address].into() {
            format!(
                "sends from the address that the host's routes choose, which may not be {address} (see `ip route show table all`)"
            )
        } else {
            return None;
        };
        Some(format!("before Linux 6.0 the kernel's device {why}"))
    }
}

/// Another network's device that has this port, or has workers, whose port the kernel does not tell.
async fn other_device(netlink: &Netlink, config: &VxlanConfig) -> Result<Option<String>, NetlinkError> {
    let own = Family::ALL.map(|family| device_name(config.vni, family));
    let names = netlink.interfaces().await?.into_iter().map(|interface| interface.name);
    for name in names.filter(|name| is_overlay_device(name) && !own.contains(name)) {
        match netlink.link(&name).await?.map(|link| link.kind) {
            Some(KindState::Tap(_)) => return Ok(Some(name)),
            Some(KindState::Vxlan(state)) if state.port == config.udp_port() => return Ok(Some(name)),
            _ => {}
        }
    }
    Ok(None)
}

/// Writes this network's note, and returns another one beside it with the same port. After a boot the network that starts first sees
/// nothing else of the others.
fn exchange_notes(own: &Path, port: u16) -> Option<String> {
    let text = format!("{port}\n");
    if let Err(error) = write_atomically(own, &text) {
        debug!("{} cannot be written: {error}", own.display());
    }
    let files = fs::read_dir(own.parent()?).ok()?.flatten().map(|entry| entry.path());
    let mut notes = files.filter(|path| path != own && path.extension().is_some_and(|ending| ending == NOTE));
    notes
        .find(|path| file::read(path, true).is_ok_and(|found| found == text))
        .map(|path| path.display().to_string())
}

/// Warns of the first of these hosts that gets packets from another address than it expects: one that is reached by another interface.
pub(super) async fn check_sources(netlink: &Netlink, address: IpAddr, hosts: Vec<IpAddr>) {
    for host in hosts {
        if let Ok(Some(source)) = netlink.source_towards(host).await
            && source != address
            && should_log("the kernel chooses another source address")
        {
            return warn!(
                "packets for {host} leave from {source} instead of {address}, so that host may drop them: give the route to it \
                 `src {address}`, or start overlayd with -datapath-shortcut=false, or use Linux 6.0 or later"
            );
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn the_device_is_used_only_alone_on_its_port_and_with_the_right_source() {
        let [address, other] = [[10, 0, 0, 2], [10, 0, 0, 3]].map(IpAddr::from);
        let fit = || Facts {
            wants_shortcut: true,
            is_dual_stack: false,
            other_network: None,
            address,
            sources: [address].into(),
        };
        assert_eq!(fit().obstacle(), None);
        for (facts, words) in [
            (Facts { wants_shortcut: false, ..fit() }, "-datapath-shortcut is false"),
            (Facts { is_dual_stack: true, ..fit() }, "both IPv4 and IPv6"),
            (Facts { other_network: Some("flannel.2".to_owned()), ..fit() }, "see flannel.2"),
            (Facts { sources: [other].into(), ..fit() }, "may not be 10.0.0.2"),
            (Facts { sources: [address, other].into(), ..fit() }, "may not be 10.0.0.2"),
            (Facts { sources: [].into(), ..fit() }, "may not be 10.0.0.2"),
        ] {
            assert!(facts.obstacle().is_some_and(|why| why.contains(words)), "{facts:?}");
        }
    }

    #[test]
    fn networks_find_each_other_by_their_notes_while_they_have_the_same_port() {
        let dir = tempfile::tempdir().unwrap();
        let [first, blue] = ["overlayd.port", "overlayd-blue.port"].map(|name| dir.path().join(name));
        assert_eq!(exchange_notes(&first, 8472), None);
        assert_eq!(exchange_notes(&blue, 8472), Some(first.display().to_string()));
        assert_eq!(exchange_notes(&first, 8472), Some(blue.display().to_string()));
        assert_eq!(exchange_notes(&blue, 4789), None);
        assert_eq!(exchange_notes(&first, 8472), None);
    }
}
