//! Diagnosis.

pub mod exchange;
pub(crate) mod explain;
pub mod health;
pub(crate) mod last_report;
pub mod log;
pub mod probe;
pub(crate) mod reporter;
pub mod rounds;
pub mod status_socket;
