//! End-to-end tests that run the `cli` binary. Most of them compare it with the program that it replaces,
//! such as etcdctl.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod backup;
mod cfssl;
mod cluster;
mod cluster_login;
mod cluster_selection;
mod datapath;
mod demo;
mod docker_opts;
mod etcdctl;
mod etcdctl_3_7;
mod etcdctl_api;
mod etcdctl_v3;
mod help;
mod members;
mod migrate;
mod network_config;
mod pki;
mod printable;
mod services;
mod support;
mod usage;
