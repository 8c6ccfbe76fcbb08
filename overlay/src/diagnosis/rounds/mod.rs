//! Decides which probes to send, and what their answers show. No I/O: [`super::probe`] has the sockets and
//! passes the time.
//!
//! | file | tests |
//! |---|---|
//! | [`round`], [`heard`] | the path between two daemons, and which direction fails |
//! | [`crossing`], [`frames`] | the path of containers' packets, between stand-ins for containers |
//! | [`train`] | the shortcut |
//! | [`port_check`] | whether each host can start a flow through a stateful firewall |
//! | [`keepalive`] | the same without ports, or behind a closed one |
//! | [`obstacles`] | this host's packet filter, after the start and after changes |

pub(super) mod crossing;
pub(crate) mod frames;
pub(super) mod heard;
pub(super) mod keepalive;
pub(super) mod obstacles;
pub(super) mod port_check;
pub(crate) mod round;
pub(super) mod train;
