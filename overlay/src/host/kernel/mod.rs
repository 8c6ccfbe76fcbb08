//! Reads and changes the kernel's network state. What to change is decided in [`crate::backend::plan`], [`super::underlay::iface`] and
//! [`crate::filter::rules`]; setting up and repairing the data path is the work of [`crate::backend`].

mod advertisements;
mod answers;
mod apply;
pub mod arp;
pub mod bridge;
mod bulk;
pub mod cni_bridge;
pub mod conntrack;
mod decode;
pub(crate) mod hooks;
mod host;
pub mod netlink;
pub(crate) mod nftables;
pub mod notifications;
pub mod own_routes;
pub(crate) mod probe_table;
mod requests;
mod sources;
pub mod state;
pub mod sysctl;
pub(crate) mod trace;
mod trace_events;
pub(crate) mod traced;
pub mod traffic_control;
mod tunnel;
pub mod wireguard;
pub mod wiring;
