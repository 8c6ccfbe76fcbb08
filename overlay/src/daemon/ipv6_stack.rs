//! Prepares the IPv6 half of a dual-stack network, up to the point where this host has its lease.

use std::net::IpAddr;

use overlay_api::config::Config;
use overlay_api::config::network::{BackendConfig, Range};
use overlay_api::host_networks::HostNetworks;
use overlay_api::wire::env::Previous;
use overlay_api::wire::lease::{Ipv6Half, LeaseValue};
use overlay_types::{Family, HostId, Subnet, VtepMac};

use super::DaemonError;
use crate::backend::vxlan::userspace::{HostOptions, UserspaceVxlan};
use crate::backend::{Backend, BackendContext, DataPath, HostSetup};
use crate::host::kernel::netlink::Netlink;
use crate::host::underlay::endpoint::Endpoint;
use crate::host::watch::HostWatch;
use crate::leases::Ipv6Settings;
use crate::leases::source::Leases;

/// The result of inspecting this host's IPv6 configuration.
pub(super) struct Ipv6Host {
    host_watch: HostWatch,
    public_ip: IpAddr,
    settings: Ipv6Settings,
    /// The settings for opening the device.
    pub(super) setup: HostSetup,
}

impl Ipv6Host {
    /// Inspects the host. `previous_env` is the `subnet.env` of the previous run.
    ///
    /// # Errors
    /// When the host has no address that the backend can use.
    pub(super) async fn find(
        netlink: &Netlink,
        config: &Config,
        (network, range): (Subnet, Range),
        previous_env: &str,
        leases: &dyn Leases,
        backend: &BackendConfig,
        (local, resumed): (HostOptions, Option<UserspaceVxlan>),
    ) -> Result<Self, DaemonError> {
        let underlays = backend.underlays_of_ipv6();
        let mut found = HostWatch::with_underlay(netlink, config, Family::V6, underlays[0]).await;
        if let (Err(_), Some(other)) = (&found, underlays.get(1)) {
            found = HostWatch::with_underlay(netlink, config, Family::V6, *other).await;
        }
        let (mut host_watch, endpoint) = found?;
        let host = host_watch
            .discover_networks(network, backend, &leases.endpoints(), leases.are_assigned())
            .await?
            .clone();
        host_watch.check().await?;
        let previous = Previous::parse_family(Family::V6, previous_env);
        let Endpoint { external, public_ip } = endpoint;
        let context = BackendContext {
            netlink: netlink.for_family(Family::V6),
            external,
            network,
            former: previous.network.filter(|former| *former != network),
            key_file: config.key_file(),
            has_blackhole: config.blackhole_route,
        };
        let random = leases.former_mac(Family::V6).map_or_else(rand::random, VtepMac::octets);
        let setup = HostSetup { context, local, random, resumed, has_moved: false };
        let settings = Ipv6Settings { network, range, host, previous: previous.subnet };
        Ok(Self { host_watch, public_ip, settings, setup })
    }

    /// The host's own IPv6 networks that lie inside the overlay network.
    pub(super) fn networks(&self) -> &HostNetworks {
        &self.settings.host
    }

    /// Opens the devices of both families. Returns the IPv4 data path and the IPv6 half.
    ///
    /// # Errors
    /// Returns the errors of [`Backend::open`].
    pub(super) async fn open(
        self,
        backend: &dyn Backend,
        lease_type: &str,
        ipv4: HostSetup,
    ) -> Result<(Box<dyn DataPath>, Ipv6Stack), DaemonError> {
        let Self { host_watch, public_ip, settings, setup } = self;
        let [first, datapath] = backend.open_dual_stack(ipv4, setup).await?;
        let backend_type = lease_type.to_owned();
        let backend_data = datapath.lease_data();
        let value = LeaseValue { public_ip, backend_type, backend_data, ipv6: None };
        let id = value.host_id().unwrap_or(HostId::Address);
        let half =
            Ipv6Half { public_ip: Some(public_ip).filter(IpAddr::is_ipv6), backend_data: value.backend_data };
        Ok((first, Ipv6Stack { host_watch, datapath, settings, half, id }))
    }
}

/// The IPv6 half once its device is open. The device has no address yet.
pub(super) struct Ipv6Stack {
    pub(super) host_watch: HostWatch,
    pub(super) datapath: Box<dyn DataPath>,
    /// Which subnets may be leased.
    pub(super) settings: Ipv6Settings,
    /// The IPv6 fields of the lease.
    pub(super) half: Ipv6Half,
    pub(super) id: HostId,
}
