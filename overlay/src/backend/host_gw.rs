//! The backends without a tunnel.

use futures_util::future::BoxFuture;

use super::routed::{RouteMode, Routed};
use super::{Backend, DataPath, DeviceError, HostSetup, vxlan};
use crate::types::{Routing, Vni};

/// One of them. It has no options.
#[derive(Debug)]
pub(super) struct WithoutTunnel {
    lease_type: &'static str,
    way: RouteMode,
}

/// `host-gw`: each host is the router to its containers, so all hosts must be in one LAN.
pub(super) const HOST_GW: WithoutTunnel = WithoutTunnel { lease_type: "host-gw", way: RouteMode::Direct };

/// `alloc`: subnets are leased and written to `subnet.env`, and no packets are carried. For those who route by themselves. Its leases do not say
/// what they are.
pub(super) const ALLOC: WithoutTunnel = WithoutTunnel { lease_type: "", way: RouteMode::Nowhere };

impl Backend for WithoutTunnel {
    fn lease_type(&self) -> &'static str {
        self.lease_type
    }

    fn routing(&self) -> Routing {
        if self.way == RouteMode::Nowhere { Routing::Operator } else { Routing::OneLan }
    }

    fn open(&self, host: HostSetup) -> BoxFuture<'_, Result<Box<dyn DataPath>, DeviceError>> {
        Box::pin(async move {
            vxlan::end(host.resumed, &host.local);
            Ok(Box::new(Routed::new(host.place, Vni::DEFAULT, self.way, None)) as Box<dyn DataPath>)
        })
    }
}
