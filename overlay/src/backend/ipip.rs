//! The `ipip` backend, which encapsulates packets in IP, without UDP. Firewalls between the hosts must allow
//! IP protocol 4.

use futures_util::future::BoxFuture;
use overlay_types::Vni;

use super::device::inner_mtu;
use super::routed::{RouteMode, Routed};
use super::tunnel::Tunnel;
use super::{Backend, DataPath, DeviceError, HostSetup, vxlan};
use crate::host::kernel::state::KindSpec;

const DEVICE: &str = "flannel.ipip";
/// The size of the outer IPv4 header.
const OVERHEAD_BYTES: u16 = 20;

#[derive(Debug)]
pub(super) struct IpIp {
    /// Whether packets to hosts in the same LAN bypass the tunnel (flannel's `DirectRouting`).
    pub(super) direct_routing: bool,
}

impl Backend for IpIp {
    fn open(&self, host: HostSetup) -> BoxFuture<'_, Result<Box<dyn DataPath>, DeviceError>> {
        Box::pin(async move {
            let HostSetup { context, host_options, resumed, .. } = host;
            vxlan::stop_userspace(resumed, &host_options);
            let mtu = inner_mtu(None, &context.external, ("IP in IP", OVERHEAD_BYTES))?;
            let kind = KindSpec::IpIp(context.external.address);
            let tunnel = Tunnel::open(&context, "ipip", (DEVICE, kind), mtu, 0).await?;
            let mode = RouteMode::TunnelRoutes { direct: self.direct_routing };
            Ok(Box::new(Routed::new(context, Vni::DEFAULT, mode, Some(Box::new(tunnel))))
                as Box<dyn DataPath>)
        })
    }
}
