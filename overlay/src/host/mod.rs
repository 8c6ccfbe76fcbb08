//! This machine: its kernel, its own networks, its container runtimes and its files. The overlay must fit in
//! without hiding anything that the host reaches already. Nothing here talks to the store.
//!
//! | module | job | pure |
//! |---|---|---|
//! | [`underlay`] | which interface and address to use | yes |
//! | [`kernel`] | reads and changes devices, routes and settings | `state`, `traced` |
//! | [`watch`] | passes the kernel's state to `underlay`, and acts on its verdict | |
//! | [`claim`] | keeps two networks on one host from using the same VNI | |
//! | [`cni`], [`saved_subnet`], [`saved_config`] | the files for container runtimes and for the next start | |
//! | [`system`] | files, locks, name lookups, systemd | |

pub(crate) mod claim;
pub(crate) mod cni;
mod error;
pub(crate) mod kernel;
pub(crate) mod saved_config;
pub(crate) mod saved_subnet;
pub(crate) mod system;
pub(crate) mod underlay;
pub(crate) mod watch;

pub(crate) use self::error::HostError;
