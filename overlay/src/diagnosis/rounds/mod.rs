//! Decides which diagnostic probes to send, and evaluates the replies. This module performs no I/O:
//! [`super::probe`] owns the sockets and passes in the current time.
//!
//! | module | what it tests |
//! |---|---|
//! | [`round`], [`heard`] | the path between two daemons, and which direction fails |
//! | [`path_mtu`], [`frames`] | the path of containers' packets, between probe endpoints (emulated containers) |
//! | [`tcp_sink`] | whether TCP connections carry data |
//! | [`burst`] | the eBPF fast path |
//! | [`port_check`] | whether each host can start a flow through a stateful firewall |
//! | [`keepalive`] | whether an idle path stays open, if the tunnel has no port or its port is blocked |
//! | [`monitor`] | the paths to a few peers, continuously |
//! | [`handshakes`] | whether the peers answer WireGuard's handshakes |
//! | [`blockers`] | this host's firewall rules, after the start and after changes |

pub(super) mod blockers;
pub(super) mod burst;
pub(crate) mod frames;
pub(super) mod handshakes;
pub(super) mod heard;
pub(super) mod keepalive;
pub(super) mod monitor;
pub(super) mod path_mtu;
pub(super) mod port_check;
pub(crate) mod round;
pub(super) mod tcp_sink;
