//! Access to the local host: its kernel, its existing networks, its container runtimes and its files. The
//! overlay's routes must not shadow any network that the host already reaches. These modules do not contact
//! the store.
//!
//! | module | purpose | free of I/O |
//! |---|---|---|
//! | [`underlay`] | chooses the underlay interface and address | yes |
//! | [`kernel`] | reads and changes devices, routes and settings | `state`, `traced` |
//! | [`watch`] | passes the kernel's state to `underlay`, and acts on its verdict | |
//! | [`claim`] | keeps two networks on one host from using the same VNI | |
//! | `cloud_route` | the status of this host's route in AWS or GCE | yes |
//! | [`cni`], [`saved_subnet`], [`saved_config`] | manage the files for container runtimes and for the next start | |
//! | [`system`] | files, locks, name lookups, systemd | |

pub(crate) mod claim;
mod cloud_route;
pub(crate) mod cni;
mod error;
pub(crate) mod handover;
pub(crate) mod kernel;
pub(crate) mod saved_config;
pub(crate) mod saved_subnet;
pub(crate) mod system;
pub(crate) mod underlay;
pub(crate) mod watch;

pub(crate) use self::cloud_route::CloudRoute;
pub(crate) use self::error::HostError;
