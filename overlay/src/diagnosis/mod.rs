//! Diagnosis.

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
