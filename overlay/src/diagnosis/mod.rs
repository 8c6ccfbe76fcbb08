//! What overlayd reports about itself and its paths to other hosts. A request of `cli` arrives through
//! [`exchange`]. [`probe`] or `reporter` answers it with a message of [`overlay_api::wire::mesh`]. Only `daemon`
//! depends on this subject.
//!
//! | module | job | pure |
//! |---|---|---|
//! | [`rounds`] | which probes to send, and what their answers show | yes |
//! | `explain` | why probes were lost, in words | yes |
//! | [`probe`] | sends and answers the probes of `cli ping-mesh`, and keepalives | |
//! | `reporter`, [`last_report`] | the report for `cli health`; why overlayd has ended | |
//! | [`exchange`] | carries requests and reports, through the store or Kubernetes | |
//! | [`status_socket`] | answers `cli overlay datapath` | |
//! | `health`, `log` | the health port with `/metrics`; the log | |

pub(crate) mod exchange;
mod explain;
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
