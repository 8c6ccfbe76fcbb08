//! Small services of the operating system and the process: files, locks, name lookups, an HTTP port, systemd.

pub(crate) mod cost;
pub(crate) mod file;
pub(crate) mod http;
pub(crate) mod lookup;
pub(crate) mod mutex;
pub(crate) mod retry;
pub(crate) mod service_manager;
