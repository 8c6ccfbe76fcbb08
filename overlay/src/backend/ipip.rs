//! `ipip`: packets in IP, without UDP. Firewalls between the hosts must let IP protocol 4 pass.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use serde_json::{Map, Value};

use super::device::inner_mtu;
use super::plan::KindSpec;
use super::routed::{RouteMode, Routed};
use super::tunnel::Tunnel;
use super::{Backend, BackendError, DataPath, DeviceError, HostSetup, no_ipv6, vxlan};
use crate::diagnosis::rounds::keepalive;
use crate::types::{Family, Vni, Wrapping};
use crate::wire::gojson;

const DEVICE: &str = "flannel.ipip";
/// The outer IPv4 header.
const OVERHEAD_BYTES: u16 = 20;

#[derive(Debug)]
pub(super) struct IpIp {
    /// `DirectRouting`: no tunnel to hosts in the same LAN.
    direct_routing: bool,
}

impl IpIp {
    pub(super) fn read(options: &Map<String, Value>) -> Result<Arc<dyn Backend>, BackendError> {
        let direct_routing = gojson::boolean(options, "DirectRouting");
        let direct_routing =
            direct_routing.map_err(|e| BackendError::Options { backend: "ipip", why: e.to_string() })?;
        Ok(Arc::new(Self { direct_routing: direct_routing.unwrap_or_default() }))
    }
}

impl Backend for IpIp {
    fn lease_type(&self) -> &'static str {
        "ipip"
    }

    fn wrapping(&self, _: Family) -> Wrapping {
        Wrapping::IpInIp
    }

    fn keepalive_turn(&self) -> Option<Duration> {
        Some(keepalive::IPIP_TURN)
    }

    fn lacks(&self, family: Family) -> Option<&'static str> {
        no_ipv6(family)
    }

    fn open(&self, host: HostSetup) -> BoxFuture<'_, Result<Box<dyn DataPath>, DeviceError>> {
        Box::pin(async move {
            let HostSetup { place, local, resumed, .. } = host;
            vxlan::end(resumed, &local);
            let mtu = inner_mtu(None, &place.external, ("IP in IP", OVERHEAD_BYTES))?;
            let kind = KindSpec::IpIp(place.external.address);
            let tunnel = Tunnel::open(&place, "ipip", (DEVICE, kind), mtu, 0).await?;
            let way = RouteMode::Far { direct: self.direct_routing };
            Ok(Box::new(Routed::new(place, Vni::DEFAULT, way, Some(Box::new(tunnel)))) as Box<dyn DataPath>)
        })
    }
}
