//! The overlay network daemon `overlayd`, which is compatible with flannel, and the parts of it that `cli` uses.
//!
//! | module | what it does |
//! |---|---|
//! | [`daemon`] | starts everything in order, then runs the main loop |
//! | [`config`], [`netconf`] | parse flags and environment variables; parse the network config |
//! | [`registry`], [`kube`] | read and write leases, in the store or in Kubernetes' Nodes |
//! | [`lease`] | decides which subnet this host leases, when it renews the lease, and which leases are peers |
//! | [`underlay`] | decides which interface and address the overlay uses, and which subnets it leaves to the host |
//! | [`plan`], [`masq`] | decide what the kernel should hold: device, routes and neighbours; packet filter rules |
//! | [`net`] | reads and changes the kernel's state |
//! | [`backend`] | sets up and repairs the backend that the network config names: VXLAN, host-gw, ... |
//! | [`datapath`] | loads the BPF programs of [`overlay_bpf`], or carries VXLAN in user space on hosts without BPF |
//! | [`status_socket`] | answers `cli overlay datapath` |
//! | [`shortcut`] | attaches the BPF programs that let established flows bypass the bridge, packet filter and routing |
//! | [`runtimes`] | how Docker, podman and CNI share the host's subnet, and how each takes a new subnet or MTU |
//! | [`containers`] | the list of this host's containers, and their names |
//! | [`names`] | publishes this host's containers, and answers DNS queries for those of all hosts |
//! | [`mesh`] | the messages of `cli ping-mesh` and `cli health` |
//! | [`exchange`] | receives those requests and returns the reports, through the store or Kubernetes |
//! | [`probe`], `diagnosis` | send and answer the probes of `cli ping-mesh`; explain why probes were lost |
//! | [`health`] | the health port, with the metrics |
//! | `telemetry` | records warnings and repairs |
//! | `system` | files, locks, systemd |
//! | [`wire`], [`types`] | file and message formats; validated values |
//!
//! [`config`], [`lease`], [`masq`], [`mesh`], [`netconf`], [`plan`], [`runtimes`], [`types`], [`underlay`] and [`wire`] do no I/O and read no
//! clock.

#![deny(unsafe_code)]
#![allow(
    missing_docs,
    reason = "a comment that repeats a name says nothing; what a reader needs to know is there"
)]

pub mod api;
#[doc(hidden)]
pub mod testing;

mod backend;
mod config;
mod daemon;
mod diagnosis;
mod filter;
mod host;
mod leases;
mod names;
mod problem;
mod wire;

// Crates of their own, so that only the data path is compiled as one unit.
pub use {overlay_datapath as datapath, overlay_types as types};
