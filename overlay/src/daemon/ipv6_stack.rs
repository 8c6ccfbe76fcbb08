//! The additional start-up steps for IPv6 in a dual-stack network. [`super::leasing`] handles IPv4 itself,
//! and calls this module twice before it acquires the lease that covers both address families:
//!
//! 1. [`InspectedIpv6::inspect`] selects the underlay address and discovers the host's own IPv6 networks.
//! 2. [`InspectedIpv6::open_dual_stack`] opens the devices, and returns the IPv6 state as an [`OpenedIpv6`].
//!
//! An IPv6-only network does not use this module.

use std::net::IpAddr;

use overlay_api::config::Config;
use overlay_api::config::network::{BackendConfig, Range};
use overlay_api::host_networks::HostNetworks;
use overlay_api::wire::env::Previous;
use overlay_api::wire::lease::{Ipv6Endpoint, LeaseValue};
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
pub(super) struct InspectedIpv6 {
    host_watch: HostWatch,
    /// The underlay address to which peers send IPv6 container traffic. With WireGuard, this can be an IPv4
    /// address.
    public_ip: IpAddr,
    /// The constraints on the IPv6 subnet that this host may lease.
    settings: Ipv6Settings,
    /// The settings for opening the device.
    pub(super) setup: HostSetup,
}

impl InspectedIpv6 {
    /// Selects the underlay interface and address for IPv6 container traffic, and discovers the host's own
    /// IPv6 networks.
    ///
    /// - `network` is the IPv6 overlay network, and `range` is the part of it from which subnets are leased.
    /// - `previous_env` is the text of the previous run's `subnet.env`.
    /// - `host_options` holds this host's data path options, and `resumed` is the previous run's user-space
    ///   data path, if it was resumed.
    ///
    /// # Errors
    /// Fails if the host has no address that the backend can use.
    pub(super) async fn inspect(
        netlink: &Netlink,
        config: &Config,
        (network, range): (Subnet, Range),
        previous_env: &str,
        leases: &dyn Leases,
        backend: &BackendConfig,
        (host_options, resumed): (HostOptions, Option<UserspaceVxlan>),
    ) -> Result<Self, DaemonError> {
        // Try the backend's preferred underlay address family, and then its fallback, if it has one.
        let underlay_families = backend.underlays_of_ipv6();
        let mut underlay = HostWatch::with_underlay(netlink, config, Family::V6, underlay_families[0]).await;
        if let (Err(_), Some(fallback_family)) = (&underlay, underlay_families.get(1)) {
            underlay = HostWatch::with_underlay(netlink, config, Family::V6, *fallback_family).await;
        }
        let (mut host_watch, endpoint) = underlay?;
        let host_networks = host_watch
            .discover_networks(network, backend, &leases.endpoints(), leases.subnets_are_assigned())
            .await?
            .clone();
        host_watch.check().await?;
        let previous = Previous::parse_family(Family::V6, previous_env);
        let Endpoint { external, public_ip } = endpoint;
        let context = BackendContext {
            netlink: netlink.for_family(Family::V6),
            external,
            network,
            previous_network: previous.network.filter(|former| *former != network),
            key_file: config.key_file(),
            has_blackhole: config.blackhole_route,
        };
        // A new device reuses the MAC address of the previous run if the lease source has recorded it.
        let mac_seed = leases.former_mac(Family::V6).map_or_else(rand::random, VtepMac::octets);
        let setup = HostSetup { context, host_options, mac_seed, resumed, has_moved: false };
        let settings = Ipv6Settings { network, range, host_networks, previous: previous.subnet };
        Ok(Self { host_watch, public_ip, settings, setup })
    }

    /// Returns the host's own IPv6 networks that lie inside the overlay network.
    pub(super) fn host_networks(&self) -> &HostNetworks {
        &self.settings.host_networks
    }

    /// Opens the devices of both address families in one step, because the families may share a device or a
    /// UDP port. `lease_type` is the lease's `BackendType`. Returns the IPv4 data path and the IPv6 state.
    ///
    /// # Errors
    /// Returns the errors of [`Backend::open_dual_stack`].
    pub(super) async fn open_dual_stack(
        self,
        backend: &dyn Backend,
        lease_type: &str,
        ipv4_setup: HostSetup,
    ) -> Result<(Box<dyn DataPath>, OpenedIpv6), DaemonError> {
        let Self { host_watch, public_ip, settings, setup } = self;
        let [ipv4_datapath, datapath] = backend.open_dual_stack(ipv4_setup, setup).await?;
        let backend_type = lease_type.to_owned();
        let backend_data = datapath.lease_data();
        // This value is never stored. It only serves to parse the host ID from the backend data.
        let value = LeaseValue { public_ip, backend_type, backend_data, ipv6: None };
        let id = value.host_id().unwrap_or(HostId::Address);
        let lease_fields = Ipv6Endpoint {
            public_ip: Some(public_ip).filter(IpAddr::is_ipv6),
            backend_data: value.backend_data,
        };
        Ok((ipv4_datapath, OpenedIpv6 { host_watch, datapath, settings, lease_fields, id }))
    }
}

/// The IPv6 state of a dual-stack host after its device has been opened. The device has no address until the
/// lease is acquired.
pub(super) struct OpenedIpv6 {
    pub(super) host_watch: HostWatch,
    pub(super) datapath: Box<dyn DataPath>,
    /// The constraints on the IPv6 subnet that this host may lease.
    pub(super) settings: Ipv6Settings,
    /// The IPv6 fields to publish in this host's lease.
    pub(super) lease_fields: Ipv6Endpoint,
    /// This host's identity on the IPv6 overlay: its VTEP MAC address or WireGuard key, if the backend has
    /// one.
    pub(super) id: HostId,
}
