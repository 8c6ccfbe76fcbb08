//! A generic [`DataPath`] for layer 3 tunnel devices, such as those of the `ipip` and `udp` backends. These
//! devices need no neighbour or FDB entries, because routes determine where packets go.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use overlay_datapath::status::Source;
use overlay_types::{Mtu, Peer, Subnet, VtepMac};
use serde_json::Value;

use super::device::Device;
use super::status::DeviceStatus;
use super::{BackendContext, DataPath, DeviceError};
use crate::host::kernel::state::{KindSpec, LinkSpec};

pub(super) struct Tunnel {
    pub(super) device: Device,
    pub(super) status: Arc<DeviceStatus>,
}

impl Tunnel {
    /// Opens the device that an earlier run left, or creates one. `port` is 0 if the tunnel does not use UDP.
    pub(super) async fn open(
        context: &BackendContext,
        backend: &str,
        (name, kind): (&str, KindSpec),
        mtu: Mtu,
        port: u16,
    ) -> Result<Self, DeviceError> {
        let device = Device::open(context.netlink.clone(), link(name, kind, mtu)).await?;
        let status = Arc::new(DeviceStatus::for_backend(backend, name, mtu, port, context.external.address));
        Ok(Self { device, status })
    }
}

/// Returns the spec of a layer 3 device. Such a device has no MAC address, so `mac` is a placeholder.
pub(super) fn link(name: &str, kind: KindSpec, mtu: Mtu) -> LinkSpec {
    LinkSpec { name: name.to_owned(), kind, mtu, mac: VtepMac::locally_administered([0; 6]) }
}

impl DataPath for Tunnel {
    fn device(&self) -> &str {
        self.device.name()
    }

    fn mtu(&self) -> Mtu {
        self.device.desired.link.mtu
    }

    fn lease_data(&self) -> Option<Value> {
        None
    }

    fn reserve(&mut self, network: Subnet) {
        self.device.reserve(network);
    }

    fn status_source(&self) -> Arc<dyn Source> {
        Arc::clone(&self.status) as Arc<dyn Source>
    }

    fn configure(&mut self, own: Subnet) -> BoxFuture<'_, Result<(), DeviceError>> {
        self.status.set_subnet(own);
        Box::pin(self.device.set_address(own.base()))
    }

    fn sync_incremental<'a>(
        &'a mut self,
        peers: &'a BTreeMap<Subnet, Peer>,
        _: Option<&'a BTreeMap<Subnet, Peer>>,
    ) -> BoxFuture<'a, Result<usize, DeviceError>> {
        self.status.set_peers(peers.len());
        Box::pin(self.device.program(None))
    }
}
