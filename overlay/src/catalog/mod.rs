//! The catalog of the containers on all hosts, which DNS, service addresses, isolation and discovery share.
//!
//! overlayd publishes this host's containers in the store, and watches the records of all hosts.
//! `docs/dev/dns.md` explains the design. The formats are in [`overlay_api::containers`] and
//! [`overlay_api::dns`].
//!
//! | module | purpose | free of I/O |
//! |---|---|---|
//! | [`table`] | holds the containers, with their names and addresses | yes |
//! | `private` | maps names to addresses in networks outside the overlay | yes |
//! | `reused_addresses` | holds back a container that has just received another application's address | yes |
//! | `expected` | remembers the labels that an unlisted local container may have | yes |
//! | `service` | starts the other parts | |
//! | `local` | follows this host's container list | |
//! | [`store`] | publishes this host's records and watches the records of all hosts | |
//! | [`checker`] | asks other hosts whether their containers are alive | |
//! | [`saved`], [`saved_registry`] | saves the table on disk, for a start without the store | |

pub(crate) mod checker;
mod expected;
mod local;
mod private;
mod reused_addresses;
pub(crate) mod saved;
pub(crate) mod saved_registry;
mod service;
pub(crate) mod store;
pub(crate) mod table;

pub(crate) use self::checker::{LivenessChecks, Scope};
pub(crate) use self::expected::ExpectedLabels;
pub(crate) use self::local::LocalList;
pub(crate) use self::reused_addresses::COOLDOWN_MS;
pub(crate) use self::service::Catalog;
pub use self::store::{Publisher, follow};
