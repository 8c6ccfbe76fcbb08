//! Small operating system helpers for overlayd: safe file access, locks, retries, CPU time, name lookups, an
//! HTTP server, and systemd notifications.

pub(crate) mod async_fd;
pub(crate) mod backoff;
pub(crate) mod binary;
pub(crate) mod cpu_time;
pub(crate) mod file;
pub(crate) mod file_watch;
pub(crate) mod http;
pub(crate) mod lookup;
pub(crate) mod mutex;
pub(crate) mod retry;
pub(crate) mod service_manager;
pub(crate) mod state_file;
pub(crate) mod tasks;
pub(crate) mod tick;
pub(crate) mod unix_socket;
