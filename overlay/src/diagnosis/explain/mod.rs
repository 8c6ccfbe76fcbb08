//! Explains why probes were lost, from the kernel's traces and counters. No I/O: [`super::probe`] sends the probes and
//! collects the data.
//!
//! | file | says |
//! |---|---|
//! | [`drops`] | which probes ended at which rule, from a trace |
//! | [`rule`] | what such a rule does, and the command that lets the packets through |
//! | [`legacy`] | which rule of `iptables-legacy` has dropped something |
//! | [`interface`] | what to do where another host is reached by another interface than overlayd's |
//! | [`counters`] | what else the kernel has counted: a full table of connections, a way back that leads elsewhere |

pub(super) mod counters;
pub(super) mod drops;
pub(super) mod interface;
pub(super) mod legacy;
pub(super) mod rule;
