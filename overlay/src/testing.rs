//! Internals that integration tests, fuzz targets and `bench` need in addition to [`crate::exports`]. The
//! shipped binaries do not use this module.

pub mod backend {
    pub use crate::backend::plan::PLAIN_ROUTES;
    pub use crate::backend::{BackendContext, DataPath};
}

pub mod balancer {
    pub use crate::services::balancer::{Plan, Proxy, PublishedPort, Range, Service, Settings, run};
}

pub mod diagnosis {
    pub use crate::diagnosis::rounds::round::ProbeRound;
}

pub mod filter {
    pub use crate::daemon::source_check::SourceCheckStatus;
    pub use crate::host::kernel::nftables::owner::Nftables;
    pub use crate::netfilter::SourceCheck;
}

pub mod host {
    pub use crate::host::underlay::iface::{External, select};
}

pub mod leases {
    use std::net::IpAddr;
    use std::time::Duration;

    use overlay_api::config::Config;
    use overlay_api::config::network::NetworkConfig;
    use overlay_api::host_networks::HostNetworks;
    use overlay_api::wire::lease::LeaseValue;
    use overlay_types::{HostId, Subnet, VtepMac};

    use crate::leases::LeaseSettings;
    pub use crate::leases::lease::alloc::choose;
    pub use crate::leases::registry::Registry;
    use crate::leases::source::{Leases as _, StoredNetwork};

    /// Leases a subnet as a starting overlayd does, for a host that does not exist.
    ///
    /// # Errors
    /// Fails if no lease can be acquired.
    pub async fn acquire(
        registry: &Registry,
        config: &Config,
        network: &NetworkConfig,
        address: IpAddr,
    ) -> anyhow::Result<Subnet> {
        let mac = VtepMac::locally_administered(rand::random());
        let settings = LeaseSettings {
            value: LeaseValue::vxlan(address, mac),
            id: HostId::Vtep(mac),
            network: network.network,
            range: network.range,
            host_networks: HostNetworks::default(),
            previous: None,
            ipv6: None,
            has_moved: false,
            renew_margin: Duration::from_secs(3600),
            reserves: false,
            seed: rand::random(),
        };
        let stored = StoredNetwork::new(registry.clone(), network.clone(), config);
        Ok(stored.acquire(config, settings).await?.0.subnet)
    }
}

pub mod names {
    pub use crate::catalog::table::Table;
    pub use crate::catalog::{Publisher, follow};
    pub use crate::dns::answer::{Decision, decide};
    pub use overlay_api::dns::message::{Query, Transport};
}

pub mod status_socket {
    pub use crate::diagnosis::status_socket::server::{Serving, StatusServer};
}

pub mod vxlan {
    pub use crate::backend::vxlan::fd_store::FdStore;
    pub use crate::backend::vxlan::kernel::KernelVxlan;
    pub use crate::backend::vxlan::userspace::{HostOptions, UserspaceVxlan};
    pub use crate::backend::vxlan::{Vxlan, open, resume};
}
