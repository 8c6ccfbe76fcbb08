//! The parts of the daemon that run outside this crate: `daemon` is for overlayd's `main`, and the other
//! modules are for `cli-agent`.
//!
//! Code that the other crates of `cli` need belongs in `overlay-api`, so that an edit of the daemon does not
//! rebuild them.

pub mod daemon {
    pub use crate::daemon::handover::{is_handover_process, is_support_query, run_handover};
    pub use crate::daemon::supervision::supervise;
    pub use crate::daemon::{run, run_fallback_dns, set_saved_filter};
    pub use crate::diagnosis::log::Log;
    pub use crate::dns::free_port;
    pub use overlay_wireguard::process::run_if_requested as run_wireguard_if_requested;
}

pub mod host {
    pub use crate::host::kernel::arp::announce as announce_addresses;
    pub use crate::host::kernel::cni_bridge::{STOP_CONTAINERS, StaleAddress};
    pub use crate::host::kernel::netlink::{Netlink, NetlinkError};
    pub use crate::host::kernel::nftables::balanced_replicas;
    pub use crate::host::kernel::state::KindState;
    pub use crate::host::system::backoff::Backoff;
    pub use crate::host::underlay::endpoint::{EndpointFlags, choose};
}

pub mod leftovers {
    pub use crate::daemon::clean_up::{Devices, clean_up};
}

pub mod sysctl {
    pub use crate::host::kernel::sysctl::{forwarding, forwards};
}

pub mod wireguard {
    pub use crate::host::kernel::wireguard::is_in_kernel;
}
