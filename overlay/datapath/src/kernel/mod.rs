//! BPF programs, TAP devices, UDP sockets, and the system calls below them. What happens to a packet is decided in
//! [`overlay_bpf`] and [`crate::packet`].

pub mod handover;
pub(crate) mod message;
pub mod observer;
mod port;
mod programs;
pub mod shared_files;
pub mod shortcut;
pub mod socket;
mod socket_abi;
pub mod socket_holder;
mod sys;
pub mod tap;
pub mod tunnel;
pub mod wait;
