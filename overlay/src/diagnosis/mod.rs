//! Diagnostics: overlayd's reports about itself and its paths to other hosts. A request from `cli` arrives
//! through [`exchange`]. [`probe`] or `reporter` answers it with a message from [`overlay_api::wire::mesh`].
//! Only `daemon` depends on this module.
//!
//! | module | purpose | free of I/O |
//! |---|---|---|
//! | [`rounds`] | decides which probes to send, and evaluates the replies | yes |
//! | `explain` | explains why probes were lost | yes |
//! | [`probe`] | sends and answers the probes of `cli ping-mesh` and of the path monitor, and keepalives | |
//! | [`flows`] | watches connections for `cli flows` | |
//! | `reporter`, [`last_report`] | writes the report for `cli health`; records why overlayd exited | |
//! | [`crash_loop`] | reports repeated crashes of overlayd | |
//! | [`duplicate_addresses`] | finds containers that have the same address | |
//! | [`exchange`] | carries requests and reports, through the store or Kubernetes | |
//! | [`status_socket`] | answers `cli overlay datapath` | |
//! | `health`, `log` | serves the health port and `/metrics`; sets up logging | |

pub(crate) mod crash_loop;
mod docker;
pub(crate) mod duplicate_addresses;
pub(crate) mod exchange;
mod explain;
pub(crate) mod flows;
mod health;
pub(crate) mod last_report;
pub(crate) mod log;
pub(crate) mod probe;
mod reporter;
pub(crate) mod rounds;
pub(crate) mod status_socket;

pub(crate) use self::exchange::kube::Mailbox;
pub(crate) use self::exchange::{Exchange, StoreKeys};
pub(crate) use self::health::Health;
pub(crate) use self::reporter::Reporter;
