//! The backends that use no tunnel: `host-gw`, `alloc` and the cloud backends. On the host they only need
//! routes, which [`Routed`] manages.

use futures_util::future::BoxFuture;
use overlay_types::Vni;

use super::routed::{RouteMode, Routed};
use super::{Backend, DataPath, DeviceError, HostSetup, vxlan};

/// A backend without a tunnel. These backends differ only in their routing mode.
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
