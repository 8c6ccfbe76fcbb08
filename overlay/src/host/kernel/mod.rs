//! Reads and changes the kernel's network state, mostly through [`netlink`]. [`state`] describes that state
//! as plain data. The callers decide what to change.
//!
//! | files | subject |
//! |---|---|
//! | [`apply`], [`requests`], [`bulk`], [`own_routes`] | changes to the overlay's device, routes and neighbours |
//! | [`notifications`], [`ruleset_watch`] | changes that other programs make to devices and to netfilter |
//! | [`activity`] | whether the host has any traffic |
//! | [`host`], [`arp`], [`neighbours`] | the host's own networks and addresses |
//! | [`bridge`], [`cni_bridge`], [`topology`], [`device_counts`], [`stale_neighbours`] | the containers' bridges and ports |
//! | [`traffic_control`], [`conntrack`], [`tcp_sockets`], [`offloads`], [`rule_effects`] | support for the eBPF fast path |
//! | [`captures`], [`packet_filter`], [`ipsets`] | the programs and sets that observe packets |
//! | [`nftables`], [`trace`] | nftables access, and tracing which rule drops a probe |
//! | [`flow_events`] | the events that `cli flows` shows |
//! | [`bridge_endpoints`], [`packet_queue`], [`container_sockets`] | support for network isolation |
//! | [`service_routes`], [`listeners`], [`challenge`] | support for service addresses and published ports |

pub(crate) mod activity;
mod advertisements;
mod apply;
pub(crate) mod arp;
pub(crate) mod bridge;
pub(crate) mod bridge_endpoints;
mod bulk;
pub(crate) mod captures;
pub(crate) mod challenge;
pub(crate) mod cni_bridge;
pub(crate) mod conntrack;
pub(crate) mod container_sockets;
mod decode;
pub(crate) mod device_counts;
pub(crate) mod flow_events;
mod host;
pub(crate) mod icmp;
mod ipsets;
pub(crate) mod listeners;
pub(crate) mod neighbours;
pub(crate) mod netlink;
pub(crate) mod nftables;
pub(crate) mod notifications;
pub(crate) mod offloads;
pub(crate) mod own_routes;
mod packet_filter;
pub(crate) mod packet_queue;
mod requests;
pub(crate) mod responses;
mod route_tags;
pub(crate) mod rule_effects;
mod ruleset_watch;
mod service_routes;
pub(crate) mod stale_neighbours;
pub(crate) mod state;
pub(crate) mod sysctl;
pub(crate) mod sysctl_record;
pub(crate) mod tcp_sockets;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
pub(crate) mod test_namespace;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
pub(crate) mod test_queue;
pub(crate) mod topology;
pub(crate) mod trace;
mod trace_events;
pub(crate) mod traced;
pub(crate) mod traffic_control;
pub(crate) mod wireguard;
