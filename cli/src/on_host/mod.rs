//! What systemd units and container runtimes run on a host. The part of `cli cluster` that runs there is `cluster::host`.

pub(crate) mod cni_list;
pub(crate) mod docker_opts;
pub(crate) mod env_file;
pub(crate) mod flannel_plugin;
pub(crate) mod give_keys;
pub(crate) mod network;
pub(crate) mod runtime_api;
pub(crate) mod watch_containers;
