//! The commands of `cli` from outside, most of them beside the program that they replace.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod backup;
mod cfssl;
mod cluster;
mod cluster_login;
mod datapath;
mod demo;
mod docker_opts;
mod etcdctl;
mod etcdctl_v3;
mod members;
mod migrate;
mod pki;
mod printable;
mod support;
