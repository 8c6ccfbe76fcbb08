//! The backends without a tunnel.

use futures_util::future::BoxFuture;
use overlay_types::Vni;

use super::routed::{RouteMode, Routed};
use super::{Backend, DataPath, DeviceError, HostSetup, vxlan};

/// One of them. It has no options.
#[derive(Debug)]
pub(super) struct WithoutTunnel {
    pub(super) way: RouteMode,
}

pub(super) const HOST_GW: WithoutTunnel = WithoutTunnel { way: RouteMode::Direct };

pub(super) const ALLOC: WithoutTunnel = WithoutTunnel { way: RouteMode::Nowhere };

impl Backend for WithoutTunnel {
    fn open(&self, host: HostSetup) -> BoxFuture<'_, Result<Box<dyn DataPath>, DeviceError>> {
        Box::pin(async move {
            vxlan::end(host.resumed, &host.local);
            Ok(Box::new(Routed::new(host.place, Vni::DEFAULT, self.way, None)) as Box<dyn DataPath>)
        })
    }
}
