//! What integration tests, fuzz targets and `bench` use besides [`crate::api`]. No program uses it.

pub mod annotations {
    pub use crate::leases::kube::annotations::of_lease;
}

pub mod backend {
    pub use crate::backend::plan::PLAIN_ROUTES;
    pub use crate::backend::{DataPath, Place};
}

pub mod config {
    pub use crate::config::network::vxlan::VxlanConfig;
    pub use crate::config::{DatapathOptions, InterfaceChoice, UsageError};
}

pub mod containers {
    pub use crate::names::containers::file::{Follower, NoList};
}

pub mod diagnosis {
    pub use crate::diagnosis::rounds::round::ProbeRound;
}

pub mod filter {
    pub use crate::daemon::source_check::Checked;
    pub use crate::filter::SourceCheck;
}

pub mod host {
    pub use crate::host::underlay::iface::{External, select};
}

pub mod kube {
    pub use crate::leases::kube::{WatchEvent, WatchLine, Watched};
}

pub mod leases {
    use std::net::IpAddr;
    use std::time::Duration;

    use crate::config::Config;
    use crate::config::network::NetworkConfig;
    use crate::host::underlay::networks::HostNetworks;
    use crate::leases::KeeperSettings;
    pub use crate::leases::lease::alloc::choose;
    use crate::leases::registry::Registry;
    use crate::leases::source::{Leases as _, StoredNetwork};
    use crate::types::{HostId, Subnet, VtepMac};
    use crate::wire::lease::LeaseValue;

    /// Leases a subnet as a starting overlayd does, for a host that does not exist.
    ///
    /// # Errors
    /// When it gets none.
    pub async fn acquire(
        registry: &Registry,
        config: &Config,
        network: &NetworkConfig,
        address: IpAddr,
    ) -> anyhow::Result<Subnet> {
        let mac = VtepMac::locally_administered(rand::random());
        let settings = KeeperSettings {
            value: LeaseValue::vxlan(address, mac),
            id: HostId::Vtep(mac),
            network: network.network,
            range: network.range,
            host: HostNetworks::default(),
            previous: None,
            ipv6: None,
            has_moved: false,
            renew_margin: Duration::from_secs(3600),
            seed: rand::random(),
        };
        let stored = StoredNetwork { registry: registry.clone(), in_use: network.clone() };
        Ok(stored.acquire(config, settings).await?.0.subnet)
    }
}

pub mod names {
    pub use crate::names::answer::{Decision, decide};
    pub use crate::names::message::{Query, Transport};
    pub use crate::names::table::Table;
    pub use crate::names::{Publisher, follow};
}

pub mod records {
    pub use crate::names::records::{Records, container, dir, hosts, of_host};
}

pub mod registry {
    pub use crate::leases::registry::is_gap;
}

pub mod status_socket {
    pub use crate::diagnosis::status_socket::server::{Serving, StatusServer};
}

pub mod vxlan {
    pub use crate::backend::vxlan::kernel::KernelVxlan;
    pub use crate::backend::vxlan::userspace::{HostOptions, UserspaceVxlan};
    pub use crate::backend::vxlan::waiting::Waiting;
    pub use crate::backend::vxlan::{Vxlan, open, resume};
}

pub mod wire {
    pub use crate::wire::handover;
}
