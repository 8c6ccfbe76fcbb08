//! The backends that use no tunnel: `host-gw`, `alloc` and the cloud backends. On the host they only need
//! routes, which [`Routed`] manages.

use futures_util::future::BoxFuture;
use overlay_types::Vni;

use super::routed::{RouteMode, Routed};
use super::{Backend, DataPath, DeviceError, HostSetup, vxlan};

/// A backend without a tunnel. These backends differ only in their routing mode.
#[derive(Debug)]
pub(super) struct WithoutTunnel {
    pub(super) mode: RouteMode,
}

pub(super) const HOST_GW: WithoutTunnel = WithoutTunnel { mode: RouteMode::Direct };

pub(super) const ALLOC: WithoutTunnel = WithoutTunnel { mode: RouteMode::Unmanaged };

impl Backend for WithoutTunnel {
    fn open(&self, host: HostSetup) -> BoxFuture<'_, Result<Box<dyn DataPath>, DeviceError>> {
        Box::pin(async move {
            vxlan::stop_userspace(host.resumed, &host.host_options);
            Ok(Box::new(Routed::new(host.context, Vni::DEFAULT, self.mode, None)) as Box<dyn DataPath>)
        })
    }
}
