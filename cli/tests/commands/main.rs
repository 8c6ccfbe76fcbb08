//! The commands of `cli` from outside, most of them beside the program that they replace.

mod cfssl;
mod cluster;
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
